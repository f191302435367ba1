//! Last phase of a node's start. It starts the object operations, their background work, and the ports for clients.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, Result};
use meridian_backup::BackupJobs;
use meridian_blobs::Blobs;
use meridian_drives::Drives;
use meridian_env::local_disk;
use meridian_events::{Audit, AuditConfig, Events, EventsConfig};
use meridian_history::{ForkJobs, RestoreJobs, ScheduleJobs};
use meridian_import::{ImportJobs, Imports};
use meridian_index::{BucketSettings, query};
use meridian_jobs::Jobs;
use meridian_lifecycle::{Lifecycle, LifecycleCounts, LifecycleJobs, Mover};
use meridian_maintenance::Maintenance;
use meridian_object::{ObjectError, Objects, ObjectsConfig, Spool};
use meridian_replication::Replication;
use meridian_rest::{BlobAuth, NodeMetrics, NodeView, PublicAddresses, RestConfig};
use meridian_s3::{AccessCheck, GatewayLimits, RequestObserver, RequestReport, S3Config, WebsitePort};
use meridian_types::{BucketName, PartitionId};

use crate::client_ports::ClientPorts;
use crate::config::{BlobAuthSetting, NodeConfig};
use crate::figures::{Figures, lifecycle};
use crate::node::consensus::Consensus;
use crate::node::listeners::ClientListeners;
use crate::node::storage::Storage;
use crate::node::view::View;
use crate::node::workers::NodeWorkers;
use crate::node::{forwarding, traces};
use crate::secrets::SealedSearch;
use crate::secrets::key_list::KeyFile;
use crate::secrets::users::Users;

const CATALOG_POLL: Duration = Duration::from_millis(20);

/// Starts the S3 and REST servers. Returns the view from which the REST port reports this node's status.
pub(super) async fn serve(
    config: NodeConfig,
    mut ports: ClientPorts,
    storage: &Storage,
    consensus: &Consensus,
    replication: &Replication,
    maintenance: &Maintenance,
    listeners: ClientListeners,
    workers: &NodeWorkers,
) -> Result<Arc<View>> {
    let serving = &workers.serving;
    await_feature_level(consensus).await;
    let objects = objects(&config, storage, consensus, replication)?;
    consensus.secrets.attach(SealedSearch::new(objects.clone(), serving.clone()));
    consensus
        .replicas
        .layouts()
        .attach_remotes(objects.buckets().remote_stores().remotes(), consensus.secrets.keeper().cluster_keys());
    let blobs = Arc::new(Blobs::new(
        objects.rows().clone(),
        Arc::clone(objects.chunks()),
        consensus.replicas.clone(),
        consensus.control.clone(),
        replication.remote.clone(),
        consensus.secrets.keeper().cluster_keys(),
    ));
    meridian_history::start(&objects, consensus.control.clone(), serving);
    let drives = Drives::start(&objects, serving);
    let imports = Imports::new(&objects);
    imports.start_worker(serving);
    let lifecycle = Arc::new(LifecycleCounts::default());
    let (rules, control) = (lifecycle::config(config.lifecycle), consensus.control.clone());
    Mover::new(objects.clone(), rules.clone(), Arc::clone(&lifecycle)).start(serving);
    Lifecycle::new(objects.clone(), control, rules, Arc::clone(&lifecycle)).start(serving);
    objects.start_workers(serving);
    if crate::config::must_record_code(config.code) {
        serving.spawn(super::named_code::NamedCode { objects: objects.clone(), control: consensus.control.clone() });
    }
    serving.run("reload the files of client ports", |health| ports.clone().follow(health));
    let events = events(&config, consensus)?;
    events.start_worker(serving);
    meridian_backup::start(&objects, serving);
    if let Some(target) = config.exposure.audit.clone() {
        let (datacenter, node) = (config.datacenter.name.to_string(), config.member.name.to_string());
        let disk = config.mirrors.disk(local_disk());
        let audit = Audit::open(AuditConfig { directory: config.data.join("audit"), disk, target, datacenter, node })?;
        ports.audit.insert(audit).start_worker(serving);
    }

    match replication.full_copy.is_complete() {
        true => create_buckets(&objects, &config.buckets).await?,
        false => drop(serving.spawn(LateBuckets { objects: objects.clone(), names: config.buckets.clone() })),
    }

    let metrics = Arc::new(NodeMetrics::new());
    let users = Arc::new(Users::new(consensus.secrets.keeper().clone(), objects.clone()));
    let tracer = traces::tracer(&config)?;
    replication.lanes.trace_arrivals(tracer.clone());
    let stable = Arc::clone(&replication.progress.stable);
    let s3 = S3Config {
        forward: Some(Arc::new(forwarding::Elsewhere(replication.clone()))),
        door: consensus.forwarded.clone(),
        durable_everywhere: Some(Arc::new(move || stable.durable_everywhere())),
        tracer: tracer.clone(),
        ..s3_config(&config, Arc::clone(&users), &metrics, &ports)
    };
    tracing::info!(address = %config.member.s3.bind(), tls = s3.tls.is_some(), "S3 is served");
    let view = Arc::new(View {
        config,
        meta: consensus.meta.clone(),
        control: consensus.control.clone(),
        replication: replication.clone(),
        maintenance: maintenance.clone(),
        storage: storage.clone(),
        figures: Figures::new(Arc::clone(&metrics), lifecycle, ports.clone(), objects.clone(), drives.clone()),
        gossip: Arc::clone(&consensus.gossip),
        secrets: consensus.secrets.clone(),
        events,
        tracer,
        workers: workers.all.clone(),
        access: AccessCheck::new(objects.clone()),
        stopping: AtomicBool::new(false),
    });
    serving.spawn(super::findings::Announcer::new(&view));
    serving.spawn(super::dependencies::DependencyWatch::new(&view, &objects, &imports, &ports, serving));
    serving.spawn(super::failed_requests::FailedRequests::new(&view));
    let (readiness, exposure) = (Arc::downgrade(&view), &view.config.exposure);
    let is_ready = Arc::new(move || readiness.upgrade().is_some_and(|view| view.readiness().ready));
    let s3 = S3Config { is_ready: Some(is_ready), ..s3 };
    let website = listeners.website.zip(exposure.website.clone()).map(|(listener, section)| WebsitePort {
        listener,
        domains: section.domains,
        counts: Arc::clone(&ports.website),
    });
    serving.run_to_end("S3 port", |_| {
        let (objects, serving) = (objects.clone(), serving.clone());
        async move { meridian_s3::serve(s3, objects, &serving, (listeners.s3, website)).await }
    });
    let rest = RestConfig {
        addresses: PublicAddresses {
            s3_url: view.config.s3.public_url.clone(),
            s3_port: view.config.member.s3.port(),
            website_port: exposure.website.as_ref().map(|website| website.listen.port()),
            website_domain: exposure.website.as_ref().and_then(|website| website.domains.first().cloned()),
        },
        proxies: exposure.proxies.clone(),
        audit: ports.audit.clone(),
        traffic_file: view.config.data.join("traffic"),
        monitoring_token: exposure.monitoring_token.clone(),
        view: Arc::clone(&view) as Arc<dyn NodeView>,
        replication: replication.clone(),
        maintenance: maintenance.clone(),
        keys: users,
        objects,
        metrics,
        connections_max: view.config.limits.s3_connections_max,
        handshakes_max: view.config.limits.handshakes_max,
        tls: ports.tls.clone(),
        counts: Arc::clone(&ports.rest),
        access: ports.access.clone(),
        key_limits: Arc::clone(&ports.key_limits),
        unauthenticated: Arc::clone(&ports.unauthenticated),
        s3: forwarding::of_console(consensus.forwarded.clone()),
        imports,
        jobs: Jobs(Arc::new([
            Box::new(RestoreJobs),
            Box::new(ForkJobs),
            Box::new(ScheduleJobs),
            Box::new(ImportJobs),
            Box::new(BackupJobs),
            Box::new(LifecycleJobs),
        ])),
        drives,
        blobs,
        workers: serving.clone(),
        webdav: view.config.rest.webdav.unwrap_or(true),
        blob_auth: match view.config.rest.blob_auth {
            BlobAuthSetting::Token => BlobAuth::Token,
            BlobAuthSetting::Open => BlobAuth::Open,
        },
    };
    serving.run_to_end("REST port", |_| meridian_rest::serve(rest, listeners.rest));
    Ok(view)
}

/// Creates the buckets of a datacenter that is being rebuilt. That fails until its catalog is back.
struct LateBuckets {
    objects: Objects,
    names: Vec<BucketName>,
}

impl meridian_workers::Worker for LateBuckets {
    fn name(&self) -> String {
        "create the buckets of the start".to_owned()
    }

    async fn step(&mut self) -> Result<meridian_workers::Next, meridian_workers::WorkError> {
        create_buckets(&self.objects, &self.names).await.map_err(|error| format!("{error:#}"))?;
        Ok(meridian_workers::Next::Done)
    }
}

/// A new node learns the feature level from its replica of the catalog. Until then it would act like the first release,
/// and decide conditional writes by itself (`one-winner`). A node that has a replica does not wait for a majority.
async fn await_feature_level(Consensus { meta, control, .. }: &Consensus) {
    let is_new = !meta.is_here(PartitionId::CATALOG);
    while meta.feature_level() < control.feature_level() {
        let is_here = meta.is_here(PartitionId::CATALOG);
        // A read of the catalog returns when the replica has caught up.
        if is_here && (meta.query(PartitionId::CATALOG, query::Datacenters {}).await.is_ok() || !is_new) {
            return;
        }
        tokio::time::sleep(CATALOG_POLL).await;
    }
}

/// Creates the missing buckets for the administrator. Clients that have connected wait meanwhile, so none misses one.
async fn create_buckets(objects: &Objects, names: &[BucketName]) -> Result<()> {
    let owner = objects.accounts().administrator().id.clone();
    for name in names {
        let outcome = match objects.buckets().head_bucket(name).await {
            Err(ObjectError::NoSuchBucket(_)) => {
                objects.buckets().create_bucket(name, BucketSettings::default(), &owner).await.map(drop)
            }
            found => found.map(drop),
        };
        outcome.with_context(|| format!("create the bucket {name}"))?;
    }
    Ok(())
}

fn events(config: &NodeConfig, consensus: &Consensus) -> Result<Events> {
    let events = EventsConfig {
        datacenter: config.datacenter.id,
        region: config.datacenter.name.to_string(),
        webhooks: config.webhooks.clone(),
    };
    Ok(Events::new(events, consensus.meta.clone())?)
}

fn objects(
    config: &NodeConfig,
    storage: &Storage,
    consensus: &Consensus,
    replication: &Replication,
) -> Result<Objects> {
    let in_ms = |days: u64| Some(days.saturating_mul(meridian_lifecycle::DAY_MS));
    let objects = ObjectsConfig {
        cluster: config.cluster.to_string(),
        owner_limits: meridian_admin_api::OwnerLimits {
            window_ms_max: in_ms(config.limits.owner_window_days_max),
            snapshot_lock_ms_max: in_ms(config.limits.owner_snapshot_lock_days_max),
            retention_ms_max: in_ms(config.limits.owner_retention_days_max),
            ..Default::default()
        },
        datacenter: config.datacenter.id,
        partitions: config.partitions,
        region: config.datacenter.name.clone(),

        chunk_budget_bytes: config.limits.chunk_budget_mib << 20,
        cache_bytes: (config.limits.object_cache_mib as usize).saturating_mul(1 << 20),
        read_grace: Duration::from_millis(config.timing.read_grace_ms),
        spool: Spool::open(local_disk(), config.data.join("spool"))?,
        cluster_keys: consensus.secrets.keeper().cluster_keys(),
        kms: Arc::new(KeyFile::open(config.encryption.keys.clone(), config.encryption.make_keys)?),
        webhooks: config.webhooks.iter().map(|it| (it.name.clone(), it.accounts.clone())).collect(),
        account: config.account.clone(),
        transit: config.services.transit.clone(),
        sign_on: config.services.sign_on.clone(),
    };
    Ok(Objects::new(
        objects,
        consensus.meta.clone(),
        consensus.replicas.clone(),
        consensus.control.clone(),
        Arc::clone(&storage.clock),
        replication.remote.clone(),
        replication.remote.clone(),
    ))
}

fn s3_config(config: &NodeConfig, users: Arc<Users>, metrics: &Arc<NodeMetrics>, ports: &ClientPorts) -> S3Config {
    let (connections_max, handshakes_max) = (config.limits.s3_connections_max, config.limits.handshakes_max);
    let keep_alive_interval = Duration::from_millis(config.s3.keep_alive_ms);
    let limits = GatewayLimits { connections_max, handshakes_max, keep_alive_interval, ..GatewayLimits::default() };
    let observer: Arc<dyn RequestObserver> = Arc::new(S3Requests(Arc::clone(metrics)));
    let customer_keys_over_http = config.encryption.customer_keys_over_http;
    let ClientPorts { tls, s3: counts, access, key_limits, unauthenticated, .. } = ports.clone();
    let (domains, signature_v2) = (config.s3.domains.clone(), config.s3.signature_v2);
    let bucket_logs_interval = Duration::from_secs(config.s3.bucket_logs_seconds);
    S3Config {
        limits,
        domains,
        signature_v2,
        observer: Some(observer),
        customer_keys_over_http,
        tls,
        counts,
        access,
        key_limits,
        unauthenticated,
        bucket_logs_interval,
        proxies: config.exposure.proxies.clone(),
        audit: ports.audit.clone(),
        ..S3Config::new(users)
    }
}

/// Counts the S3 gateway's requests.
struct S3Requests(Arc<NodeMetrics>);

impl RequestObserver for S3Requests {
    fn observe(&self, report: &RequestReport<'_>) {
        let lengths = (report.request_bytes.unwrap_or(0), report.response_bytes.unwrap_or(0));
        self.0.s3_request(report.operation, report.status, report.latency, lengths);
    }

    fn observe_outage(&self, request: &str, cause: &str) {
        self.0.failures.note(tokio::time::Instant::now(), request, cause);
    }
}
