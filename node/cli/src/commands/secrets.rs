//! `meridian secrets list` and `secrets rotate`.
//!
//! A new version of a secret is first sent to all nodes, and is used only when all nodes have it
//! (secrets-reach-all-first). The state of a rotation is on the nodes, so that the command can be interrupted at any
//! time and run again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use meridian_admin_api::{
    AdminApi, NewCertificate, NodeRef, REPORT_CONTEXT, SealedTexts, SecretKind, SecretsListing, SecretsStep, StepReport,
};
use meridian_admin_client::AdminClient;
use meridian_server::UsageError;
use meridian_server::private_files::write_atomically;
use meridian_server::secrets::pki::{Authority, Validity};
use meridian_server::setup::new_node::write_certificate;
use meridian_server::setup::read_ready;
use meridian_sigv4::Purpose;
use meridian_types::short_duration;
use tokio::time::Instant;

use crate::arguments::ConnectionArgs;
use crate::arguments::secrets::{RotateArgs, RotateCommand, SecretsCommand};
use crate::client::{find_ready, ready_path, with_keys};
use crate::output::{Table, remark, say, say_json, show, table};

const POLL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of certificates in one request, because the size of a request is limited.
const CERTIFICATES_IN_STEP: usize = 16;
/// Maximum number of attempts to install a certificate. An attempt fails if the node restarts, because the private key
/// that the node generated for the certificate is lost in the restart.
const ATTEMPTS_MAX: usize = 3;

/// What to do about the secrets on the disks of a node or datacenter that is no longer part of the cluster.
pub(super) fn advise_rotation(name: &str) {
    remark(format!(
        "the disks of {name} hold the administrator's keys, the gossip key and the cluster key; unless you erase these \
         disks, run `meridian secrets rotate admin --overlap 0s`, `meridian secrets rotate gossip --retire` and \
         `meridian secrets rotate cluster-key` after the removal"
    ));
}

pub async fn secrets(connection: &ConnectionArgs, command: SecretsCommand) -> Result<ExitCode> {
    if let SecretsCommand::ShowAdmin { config } = &command {
        let (access_key, secret_key) =
            meridian_server::secrets::admin_key_in_files(&meridian_server::config::NodeConfig::load(config)?)?;
        let keys = serde_json::json!({ "access_key": access_key, "secret_key": secret_key });
        return show(connection, &keys, || {
            format!("MERIDIAN_ACCESS_KEY={access_key}\nMERIDIAN_SECRET_KEY={secret_key}")
        });
    }
    let mut rotation = Rotation { client: connection.client()?, connection, args: None };
    match command {
        SecretsCommand::ShowAdmin { .. } => unreachable!("it needs no connection"),
        SecretsCommand::List => {
            let listing = rotation.listing().await?;
            show(connection, &listing, || rows_of(&listing))?;
            if !connection.json {
                say(format!("\n{}", certificates(&listing)))?;
            }
            return Ok(ExitCode::SUCCESS);
        }
        SecretsCommand::Rotate(command) => {
            let (RotateCommand::ClusterKey { args, .. }
            | RotateCommand::Gossip { args, .. }
            | RotateCommand::Certificates { args, .. }
            | RotateCommand::Admin { args, .. }) = &command;
            rotation.args = Some(args.clone());
            let listing = rotation.listing().await?;
            rotation.check_names(&listing)?;
            if args.dry_run {
                return rotation.plan(&listing);
            }
            match command {
                RotateCommand::ClusterKey { retire: true, end_sessions, .. } => {
                    rotation.retire_cluster_key(end_sessions).await?;
                }
                RotateCommand::ClusterKey { .. } => rotation.rotate(SecretKind::ClusterKey, None).await?,
                RotateCommand::Gossip { retire, .. } => {
                    rotation.rotate(SecretKind::Gossip, None).await?;
                    if retire {
                        rotation.retire(SecretKind::Gossip).await?;
                    }
                }
                RotateCommand::Admin { overlap, args } => {
                    rotation.rotate(SecretKind::Admin, Some(overlap)).await?;
                    if !args.without.is_empty() {
                        remark(format!(
                            "the old keys still work at {} until the change arrives",
                            args.without.join(", ")
                        ));
                    }
                }
                RotateCommand::Certificates { dir, new_ca, retire, days, .. } => {
                    let directory = directory(connection, dir)?;
                    rotation.renew(&directory, new_ca, retire, days).await?;
                }
            }
        }
    }
    let listing = rotation.listing().await?;
    if connection.json { say_json(&listing) } else { say("done; `meridian secrets list` shows all versions") }?;
    Ok(ExitCode::SUCCESS)
}

struct Rotation<'a> {
    client: AdminClient,
    connection: &'a ConnectionArgs,
    args: Option<RotateArgs>,
}

impl Rotation<'_> {
    async fn listing(&self) -> Result<SecretsListing> {
        Ok(self.client.secrets().await?)
    }

    async fn step(&self, step: &SecretsStep) -> Result<StepReport> {
        let sealed = hex::decode(self.client.change_secrets(step).await?.sealed).context("read a sealed response")?;
        let opened = self.client.api().signer().credentials().secret_key.sealer().open(
            Purpose::Response,
            REPORT_CONTEXT,
            &sealed,
        );
        Ok(serde_json::from_slice(&opened.context("open a sealed response")?)?)
    }

    fn without(&self) -> BTreeSet<&str> {
        self.args.iter().flat_map(|args| &args.without).map(String::as_str).collect()
    }

    fn check_names(&self, listing: &SecretsListing) -> Result<()> {
        let is_known = |name: &&&str| listing.nodes.iter().any(|node| node.node == **name);
        let without = self.without();
        match without.iter().find(|name| !is_known(name)) {
            Some(name) => Err(UsageError(format!("--without {name}: there is no such node")).into()),
            None => Ok(()),
        }
    }

    /// Shows what would block the rotation.
    fn plan(&self, listing: &SecretsListing) -> Result<ExitCode> {
        let without = self.without();
        let silent = listing.nodes.iter().filter(|node| node.problem.is_some());
        let missing: Vec<&str> = silent.map(|node| node.node.as_str()).filter(|name| !without.contains(name)).collect();
        if self.connection.json {
            say_json(&serde_json::json!({ "missing": missing }))?;
        } else if missing.is_empty() {
            say(format!("all {} nodes can take part", listing.nodes.len() - without.len()))?;
        } else {
            say(format!("missing: {}; start them, or name them with --without", missing.join(", ")))?;
        }
        Ok(ExitCode::from(u8::from(!missing.is_empty())))
    }

    /// Polls the listing until `missing` returns no nodes. Nodes named with `--without` are ignored. `what` describes
    /// the awaited event in messages.
    async fn wait(&self, what: &str, missing: impl Fn(&SecretsListing) -> Vec<String>) -> Result<()> {
        let (begun, mut printed) = (Instant::now(), Instant::now());
        let wait = self.args.as_ref().map_or(Duration::ZERO, |args| args.wait);
        loop {
            let without = self.without();
            let mut missing = missing(&self.listing().await?);
            missing.retain(|name| !without.contains(name.as_str()));
            if missing.is_empty() {
                return Ok(());
            }
            let names = missing.join(", ");
            if begun.elapsed() >= wait {
                bail!(
                    "{names}: still waiting for {what} after {}; start these nodes and run the command again, or name \
                     the stopped nodes with --without",
                    short_duration(wait.as_millis() as u64)
                );
            }
            if printed.elapsed() >= PROGRESS_INTERVAL {
                printed = Instant::now();
                remark(format!("waiting for {names}: {what}"));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Sends a new version to all nodes, and switches to that version when all nodes have it. If `overlap` is set, the
    /// other versions expire after that time.
    async fn rotate(&mut self, kind: SecretKind, overlap: Option<Duration>) -> Result<()> {
        let created = self.step(&SecretsStep::Create { kind }).await?;
        let version = created.version.context("the node's response contains no version")?;
        let find = |listing: &SecretsListing| {
            listing.versions.iter().find(|known| known.kind == kind && known.version == version).cloned()
        };
        let missing = |listing: &SecretsListing| match find(listing) {
            Some(known) => known.missing,
            None => vec!["the node that was called".to_owned()],
        };
        self.wait("the new version", missing).await?;
        if let Some(keys) = created.admin {
            self.keep_admin(keys)?;
        }
        let others_end_after_ms = overlap.map(|overlap| overlap.as_millis() as u64);
        self.step(&SecretsStep::Use { kind, version: version.clone(), others_end_after_ms }).await?;
        self.wait("the version switch", |listing| find(listing).map_or_else(Vec::new, |known| known.unused_by)).await
    }

    /// Expires all versions except the one in use.
    async fn retire(&self, kind: SecretKind) -> Result<()> {
        let listing = self.listing().await?;
        let in_use = listing.versions.iter().find(|known| known.kind == kind && known.state == "used");
        let version = in_use.context("the node reports no version in use")?.version.clone();
        self.step(&SecretsStep::Use { kind, version, others_end_after_ms: Some(0) }).await.map(drop)
    }

    /// Removes the oldest cluster key once nothing is encrypted under it. Prints the progress of the search for data
    /// that still uses the key.
    async fn retire_cluster_key(&self, end_sessions: bool) -> Result<()> {
        let (begun, mut printed) = (Instant::now(), Instant::now());
        let wait = self.args.as_ref().map_or(Duration::ZERO, |args| args.wait);
        loop {
            let report = self.step(&SecretsStep::Retire { end_sessions }).await?;
            if report.version.is_some() {
                return Ok(());
            }
            let partitions: u32 = report.sealed.values().map(|found| u32::from(found.partitions)).sum();
            let searched: u32 = report.sealed.values().map(|found| u32::from(found.partitions_searched)).sum();
            let is_waiting = searched < partitions || (begun.elapsed() < wait && !has_objects(&report.sealed));
            if !is_waiting {
                bail!("{}", left_under(&report.sealed));
            }
            if printed.elapsed() >= PROGRESS_INTERVAL {
                printed = Instant::now();
                let elapsed_ms = begun.elapsed().as_millis() as u64;
                let left = elapsed_ms * u64::from(partitions - searched) / u64::from(searched.max(1));
                remark(format!(
                    "searched {searched} of {partitions} partitions for data encrypted under the old key, about {} \
                     left",
                    short_duration(left)
                ));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Writes the administrator's new keys to the ready file (`ready.json`, from which commands read the cluster's
    /// endpoints and keys). Prints the keys if there is no ready file.
    fn keep_admin(&mut self, (access_key, secret_key): (String, String)) -> Result<()> {
        match ready_file(self.connection)? {
            Some(file) => {
                let mut ready = read_ready(&file)?;
                (ready.access_key, ready.secret_key) = (access_key.clone(), secret_key.clone());
                write_atomically(&file, &serde_json::to_vec_pretty(&ready)?)?;
                remark(format!("{} has the new keys; update all other copies of this file", file.display()));
            }
            None => remark(format!("access key  {access_key}\nsecret key  {secret_key}")),
        }
        self.client = with_keys(&self.client, access_key, secret_key);
        Ok(())
    }

    /// Replaces the certificates of all nodes, and revokes the old ones. With `new_ca`, also replaces the CA.
    async fn renew(&self, directory: &Path, new_ca: bool, retire: bool, days: u32) -> Result<()> {
        let ca = CaDirectory::open(directory, if new_ca { "ca.pem" } else { "ca.key" })?;
        let silent = |listing: &SecretsListing| {
            let silent = listing.nodes.iter().filter(|node| node.problem.is_some());
            silent.map(|node| node.node.clone()).collect()
        };
        self.wait("a response", silent).await?;
        if new_ca {
            let trusted = ca.prepare_next()?;
            let proof = ca.authority().and_then(|present| present.endorse(&trusted)).ok();
            let endorsement = proof.map(|proof| (proof.certificate_pem, proof.key_pem));
            self.install(&trusted, endorsement, &self.places().await?, None).await?;
            ca.take_next(&trusted)?;
        }
        let authority = ca.authority()?;
        // The new certificates must be the newest ones, even if this machine's clock is behind.
        let nodes = self.listing().await?.nodes;
        let newest = nodes.iter().filter_map(|node| node.certificate_issued_unix_ms).max().unwrap_or(0);
        let mut validity = Validity::from_now(days);
        validity.issued_unix_ms = validity.issued_unix_ms.max(newest.saturating_add(1));
        self.install(authority.certificate_pem(), None, &self.places().await?, Some((&authority, validity))).await?;
        if retire {
            let present = ca.present()?;
            self.install(&present, None, &self.places().await?, None).await?;
            ca.trust(&present)?;
        }
        // A node that loses its data directory falls back to the files in `tls`, which are about to be revoked.
        let authority = ca.authority()?;
        for node in &nodes {
            let home = directory.join(&node.datacenter).join(&node.node);
            if home.join("tls").is_dir() {
                write_certificate(&authority, &home, &node.node, &node.datacenter, validity)?;
            }
        }
        let without = nodes.into_iter().filter(|node| self.without().contains(node.node.as_str()));
        let without = without.map(|node| NodeRef { datacenter: node.datacenter, node: node.node }).collect();
        match self.revoke(validity.issued_unix_ms, without).await {
            // Retiring the CA has already locked the old certificates out.
            Err(error) if new_ca && retire => tracing::debug!(%error, "no revocation was stored"),
            revoked => revoked?,
        }
        remark(format!(
            "a node that loses its data directory needs its new `tls` from {}\nan old node key could fetch all secrets \
             until now: if one has leaked, rotate the other secrets next",
            directory.display()
        ));
        Ok(())
    }

    /// Makes all nodes refuse the certificates that were issued before a time, except those of the nodes `without`.
    async fn revoke(&self, issued_before_unix_ms: u64, without: Vec<NodeRef>) -> Result<()> {
        let spared: Vec<String> = without.iter().map(|place| place.node.clone()).collect();
        let report = self.step(&SecretsStep::Revoke { issued_before_unix_ms, without }).await?;
        if let Some((place, reason)) = report.problems.first() {
            bail!("{}: {reason}; it may still accept the old certificates; run the command again", place.node);
        }
        if !spared.is_empty() {
            remark(format!(
                "the old certificates of {} stay valid; run the command again when these nodes are up",
                spared.join(", ")
            ));
        }
        Ok(())
    }

    /// The nodes that take part in the rotation: all except those named with `--without`.
    async fn places(&self) -> Result<Vec<NodeRef>> {
        let without = self.without();
        let nodes = self.listing().await?.nodes.into_iter().filter(|node| !without.contains(node.node.as_str()));
        Ok(nodes.map(|node| NodeRef { datacenter: node.datacenter, node: node.node }).collect())
    }

    /// Installs the trusted CA certificates on the nodes. With a `signer`, also issues a new certificate to each node.
    async fn install(
        &self,
        trusted: &str,
        endorsement: Option<(String, String)>,
        places: &[NodeRef],
        signer: Option<(&Authority, Validity)>,
    ) -> Result<()> {
        let mut left = places.to_vec();
        let mut problems = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            problems.clear();
            for places in left.chunks(CERTIFICATES_IN_STEP) {
                let certificates = match signer {
                    None => places
                        .iter()
                        .map(|place| NewCertificate { place: place.clone(), certificate_pem: None })
                        .collect(),
                    Some((authority, validity)) => {
                        let made = self.step(&SecretsStep::NextKeys { nodes: places.to_vec() }).await?;
                        problems.extend(made.problems);
                        made.keys.into_iter().map(|made| sign(authority, made, validity)).collect::<Result<_>>()?
                    }
                };
                let (authorities_pem, endorsement) = (trusted.to_owned(), endorsement.clone());
                let installed = self.step(&SecretsStep::Install { authorities_pem, certificates, endorsement }).await?;
                problems.extend(installed.problems);
            }
            if problems.is_empty() {
                return Ok(());
            }
            left = problems.iter().map(|(place, _)| place.clone()).collect();
            tokio::time::sleep(POLL).await;
        }
        let problems: Vec<String> =
            problems.iter().map(|(place, reason)| format!("{}: {reason}", place.node)).collect();
        bail!(
            "the certificates could not be installed on these nodes; run the command again when the nodes are up\n{}",
            problems.join("\n")
        )
    }
}

fn has_objects(sealed: &BTreeMap<String, SealedTexts>) -> bool {
    sealed.values().any(|found| found.objects > 0)
}

/// Why a key can't be retired, and what to do.
fn left_under(sealed: &BTreeMap<String, SealedTexts>) -> String {
    let left = sealed.iter().filter(|(_, found)| !found.is_clear());
    let lines = left.map(|(datacenter, found)| {
        let SealedTexts { objects, superseded, access_keys, example, .. } = found;
        let example = example.as_ref().map_or_else(String::new, |example| format!(" such as {example}"));
        format!(
            "{datacenter}: {objects} objects and uploads{example}, {superseded} replaced versions, {access_keys} \
             access keys"
        )
    });
    let advice = match has_objects(sealed) {
        true => {
            "copy these objects onto themselves (`aws s3 cp` with the same source and target), delete their old \
             versions"
        }
        false => {
            "replaced versions are removed when all datacenters have their successors; writes that lost a conflict \
             (`meridian replication conflicts`) are removed after a week, or with their objects; wait until they are \
             removed"
        }
    };
    let lines: Vec<String> = lines.collect();
    let history = "snapshots, forks and windows keep replaced versions until they end; `meridian status` lists them";
    format!(
        "the oldest cluster key is still needed\n{}\n{history}\n{advice}, and run the command again",
        lines.join("\n")
    )
}

fn sign(authority: &Authority, (place, public_key): (NodeRef, String), validity: Validity) -> Result<NewCertificate> {
    let public_key = hex::decode(public_key).context("read a node's public key")?;
    let certificate = authority.sign(&place.node.parse()?, &place.datacenter.parse()?, public_key, validity)?;
    Ok(NewCertificate { place, certificate_pem: Some(certificate) })
}

/// The subdirectory `ca` of the directory that `meridian init` created. While one CA replaces another, `ca.pem`
/// contains the certificates of both CAs, and the new certificate comes first.
struct CaDirectory {
    path: PathBuf,
    cluster_name: String,
}

impl CaDirectory {
    fn open(directory: &Path, needed: &str) -> Result<Self> {
        let path = directory.join("ca");
        if !path.join(needed).exists() {
            let directory = directory.display();
            let advice = "run this command in the directory that `meridian init` created, or name it with --dir";
            return Err(UsageError(format!("{directory} has no ca/{needed}; {advice}")).into());
        }
        let nodes = meridian_server::setup::node_files(directory)?;
        let node = nodes.iter().find(|file| file.exists()).context("the directory has no node.toml of any node")?;
        let cluster_name = meridian_server::config::NodeConfig::load(node)?.cluster_name;
        Ok(Self { path, cluster_name })
    }

    fn read(&self, name: &str) -> Result<String> {
        let path = self.path.join(name);
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    fn authority(&self) -> Result<Authority> {
        Authority::load(&self.cluster_name, self.read("ca.pem")?, &self.read("ca.key")?)
    }

    /// Creates the next CA, or reuses one that was created earlier. Returns the certificates that nodes must trust
    /// during the rotation: those of the next CA and of the existing CAs.
    fn prepare_next(&self) -> Result<String> {
        if !self.path.join("next.pem").exists() {
            let next = Authority::create(&self.cluster_name)?;
            write_atomically(&self.path.join("next.key"), next.key_pem().as_bytes())?;
            write_atomically(&self.path.join("next.pem"), next.certificate_pem().as_bytes())?;
        }
        let (next, known) = (self.read("next.pem")?, self.read("ca.pem")?);
        Ok(if known.contains(next.trim()) { known } else { format!("{next}{known}") })
    }

    /// Makes the next CA the current one.
    fn take_next(&self, trusted: &str) -> Result<()> {
        // Trust the new certificate before replacing the key. Then `ca.key` belongs to a trusted certificate even if
        // the command is interrupted.
        self.trust(trusted)?;
        write_atomically(&self.path.join("ca.key"), self.read("next.key")?.as_bytes())?;
        std::fs::remove_file(self.path.join("next.pem")).context("finish the CA rotation")?;
        std::fs::remove_file(self.path.join("next.key")).context("finish the CA rotation")
    }

    /// Returns only the certificate of the current CA, which is the first one in `ca.pem`.
    fn present(&self) -> Result<String> {
        first_certificate(&self.read("ca.pem")?)
    }

    /// Writes the CA certificates `trusted` to `ca.pem`, so that new nodes trust them. Also adds the first certificate
    /// to the ready file, so that clients trust that CA. The ready file keeps its old CAs, because those CAs signed the
    /// certificates that the nodes present to clients.
    fn trust(&self, trusted: &str) -> Result<()> {
        write_atomically(&self.path.join("ca.pem"), trusted.as_bytes())?;
        let ready_file = self.path.with_file_name("ready.json");
        let mut ready = find_ready(Some(&ready_file))?;
        let present = first_certificate(trusted)?;
        match &mut ready.ca_pem {
            Some(known) if !known.contains(present.trim()) => *known = format!("{present}{known}"),
            _ => return Ok(()),
        }
        write_atomically(&ready_file, &serde_json::to_vec_pretty(&ready)?)
    }
}

fn first_certificate(pem: &str) -> Result<String> {
    const END: &str = "-----END CERTIFICATE-----";
    let (first, _) = pem.split_once(END).context("ca.pem has no certificate")?;
    Ok(format!("{first}{END}\n"))
}

/// The ready file that the command uses; `None` if only an endpoint is given.
fn ready_file(connection: &ConnectionArgs) -> Result<Option<PathBuf>> {
    match (&connection.ready_file, &connection.endpoint) {
        (None, Some(_)) => Ok(None),
        (named, _) => ready_path(named.as_deref()).map(Some),
    }
}

/// The directory with the CA key.
fn directory(connection: &ConnectionArgs, given: Option<PathBuf>) -> Result<PathBuf> {
    let beside = ready_file(connection)?.as_deref().and_then(Path::parent).map(Path::to_owned);
    Ok(given.or(beside).unwrap_or_else(|| PathBuf::from(".")))
}

fn rows_of(listing: &SecretsListing) -> Table {
    let mut rows = table(&["SECRET", "VERSION", "STATE", "SINCE", "ENDS", "MISSING ON"]);
    for known in &listing.versions {
        let kind = match known.kind {
            SecretKind::ClusterKey => "cluster-key",
            SecretKind::Gossip => "gossip",
            SecretKind::Admin => "admin",
            SecretKind::Revocation => "revocation",
        };
        let since = known.used_since_unix_ms.or(known.created_unix_ms).map_or_else(String::new, day_and_time);
        let ends = known.ends_unix_ms.map_or_else(String::new, day_and_time);
        let missing = known.missing.join(", ");
        rows.add_row(vec![kind.to_owned(), known.version.clone(), known.state.clone(), since, ends, missing]);
    }
    rows
}

fn certificates(listing: &SecretsListing) -> Table {
    let mut rows = table(&["NODE", "DATACENTER", "CERTIFICATE EXPIRES", "PROBLEM"]);
    for node in &listing.nodes {
        let expires = node.certificate_expires_unix_ms.map_or_else(|| "?".to_owned(), day_and_time);
        let problem = node.problem.clone().unwrap_or_default();
        rows.add_row(vec![node.node.clone(), node.datacenter.clone(), expires, problem]);
    }
    rows
}

fn day_and_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| "?".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M UTC").to_string())
}
