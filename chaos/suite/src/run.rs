//! Carries out a plan: starts the cluster, runs the rounds, lets the cluster heal and reclaim, and verifies everything.

use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use meridian_env::Random;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::data_disks::DataDisks;
use crate::faults::{inject, stop_for};
use crate::journal::{Journal, Violation};
use crate::operators::{Operator, safe_datacenters};
use crate::plan::{Action, NO_CACHE, Operation, Plan, SMALL_CACHE, Step, Workload};
use crate::requests::Request;
use crate::scenarios::{self, Script};
use crate::testbed::{Stop, Testbed};
use crate::workloads::Workloads;
use crate::{copies, served};

/// How often the replication status is read.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
/// After this time, no request that has timed out can take effect any more.
const QUIET_TIME: Duration = Duration::from_secs(15);
/// After the failure of its coordinator, a rename shows both names for about 25 s (docs/design/files.md).
const RENAME_RECOVERY_TIME: Duration = Duration::from_secs(30);

/// The result of a script that has passed, and has destroyed all copies of some data. The final checks are left out.
#[derive(Debug)]
pub struct Unrepairable;

impl std::fmt::Display for Unrepairable {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("the cluster can't heal")
    }
}

impl std::error::Error for Unrepairable {}

/// Returns the first violation. `script` runs first, while the nodes start.
pub async fn run(
    plan: &Plan,
    script: Option<Script>,
    testbed: Box<dyn Testbed>,
    journal: Journal,
) -> Option<Violation> {
    let outcome = async {
        let cluster = Cluster::create(plan.settings.clone(), testbed, journal).await?;
        let outcome = tokio::select! {
            biased; // a script may configure the nodes before they start
            outcome = Box::pin(exercise(&cluster, plan, script)) => outcome,
            failed = cluster.supervise() => failed,
        };
        cluster.note("the run ends");
        outcome
    };
    let error = outcome.await.err()?;
    Some(error.downcast().unwrap_or_else(|error| Violation::new("error", "", format!("{error:#}"))))
}

async fn exercise(cluster: &Cluster, plan: &Plan, script: Option<Script>) -> Result<()> {
    if let Some(script) = script {
        match scenarios::run(cluster, script).await {
            Err(error) if error.is::<Unrepairable>() => return Ok(()),
            outcome => outcome?,
        }
    }
    cluster.settle().await?;
    for _ in 1..plan.settings.first_disks {
        DataDisks(cluster, &cluster.nodes()[0]).add().await?;
    }
    let kinds = plan.steps().filter_map(|step| if let Action::Client(kind) = step.action { Some(kind) } else { None });
    let workloads = Workloads::create(cluster, kinds).await?;
    cluster.settle().await?;
    for round in &plan.rounds {
        tokio::select! {
            biased;
            outcome = Box::pin(run_round(cluster, &workloads, round)) => outcome?,
            failed = Box::pin(served::watch(cluster, &workloads.archive, Random::new(!round[0].seed))) => failed?,
        }
    }
    if let Some(moments) = &workloads.moments {
        moments.stop(cluster).await?;
    }
    sleep(QUIET_TIME).await;
    if let Some(vdisks) = &workloads.vdisks {
        Box::pin(vdisks.stop(cluster)).await?;
    }
    if workloads.has(Workload::Renames) || workloads.moments.is_some() {
        sleep(RENAME_RECOVERY_TIME - QUIET_TIME).await;
    }
    cluster.eventually("C13", "", async || is_reclaimed(cluster).await).await?;
    cluster.settle().await?;
    if plan.settings.is_plain || plan.settings.options.contains(&SMALL_CACHE) {
        cluster.nodes().iter().try_for_each(|node| node.machine.set(NO_CACHE))?;
        stop_for(cluster, &cluster.nodes(), Stop::Clean, Duration::ZERO).await?;
        cluster.settle().await?;
    }
    workloads.verify(cluster).await?;
    crate::backups::verify(cluster).await?;
    // The verification reports a lost version for as long as a hold shows it.
    let has_losses = !cluster.losses.borrow().is_empty();
    if has_losses {
        release_history(cluster, &workloads).await?;
        // The hold of a restore whose job was lost goes only after this time.
        let verified = cluster.command(Some(&cluster.nodes()[0]), "replication verify --now").await;
        if verified.is_err_and(|text| text.contains("(only in restore)")) {
            sleep(Duration::from_millis(2 * meridian_index::RESTORE_START_MS_MAX)).await;
        }
    }
    for node in cluster.entrances() {
        cluster.eventually("C13", "", async || cluster.command(Some(&node), "replication verify --now").await).await?;
        // Without one of its datacenters, a cluster may be too small for its replica code.
        let is_too_small = cluster.datacenters().len() as u64 <= cluster.remote_copies();
        if !(cluster.is_short_of_datacenters() || (cluster.has_shrunk.get() && is_too_small)) {
            cluster.eventually("C17", "", async || cluster.command(Some(&node), "replication status").await).await?;
        }
    }
    if has_losses { Ok(()) } else { release_history(cluster, &workloads).await }
}

async fn run_round(cluster: &Cluster, workloads: &Workloads, round: &[Step]) -> Result<()> {
    if round.iter().any(|step| matches!(step.action, Action::Operator(Operation::ChangeBackups))) {
        cluster.add_remote().await?;
    }
    workloads.archive.add_witnesses(cluster, &cluster.entrances()).await;
    let steps = try_join_all(round.iter().map(|step| Box::pin(perform(cluster, workloads, *step))));
    tokio::select! {
        outcome = steps => drop(outcome?),
        () = watch_status(cluster, Random::new(round[0].seed)) => {}
    }
    if round.iter().any(|step| matches!(step.action, Action::Operator(Operation::Transition))) {
        crate::transitions::end_round(cluster).await?;
    }
    cluster.settle().await?;
    crate::protection::segments_are_apart(cluster).await?;
    for datacenter in cluster.datacenters() {
        datacenter.site.update(|site| site.or_else(|| Some(cluster.new_number())));
    }
    copies::equal_those_of_init(cluster, &workloads.archive).await?;
    for datacenter in cluster.datacenters() {
        // An operation may have removed copies, so what the status showed before it no longer counts.
        datacenter.safe_until.take();
        datacenter.deletes_safe_until.take();
    }
    Ok(())
}

async fn release_history(cluster: &Cluster, workloads: &Workloads) -> Result<()> {
    if workloads.moments.is_none() && workloads.vdisks.is_none() {
        return Ok(());
    }
    if let Some(vdisks) = &workloads.vdisks {
        vdisks.release(cluster).await?;
    }
    if let Some(moments) = &workloads.moments {
        moments.release(cluster).await?;
    }
    cluster.eventually("C13", "", async || is_reclaimed(cluster).await).await
}

async fn perform(cluster: &Cluster, workloads: &Workloads, step: Step) -> Result<()> {
    sleep(step.begins).await;
    let _turn = if step.waits_its_turn() { Some(cluster.operator.lock().await) } else { None };
    let mut random = Random::new(step.seed);
    match step.action {
        Action::Client(kind) => workloads.run(cluster, kind, step.lasts, random).await,
        Action::Fault(fault) => inject(cluster, fault, step.lasts, &mut random).await,
        Action::Operator(operation) => Operator::new(cluster, workloads, random).perform(operation, step.lasts).await,
    }
}

/// Never returns.
async fn watch_status(cluster: &Cluster, mut random: Random) {
    loop {
        safe_datacenters(cluster, &cluster.any_node(&mut random)).await;
        sleep(STATUS_INTERVAL).await;
    }
}

/// Succeeds if no datacenter has replaced versions whose bytes it has yet to delete.
pub async fn is_reclaimed(cluster: &Cluster) -> Result<(), String> {
    let response = Request::rest("GET", "/admin/v1/replication/status").send(cluster, &cluster.nodes()[0]).await;
    let status = response.json();
    let mut datacenters = status["datacenters"].as_array().ok_or_else(|| response.summary())?.iter();
    let waiting = datacenters.find(|row| row["reclaim"]["rows"] != 0);
    waiting.map_or(Ok(()), |row| Err(format!("{} has not reclaimed {}", row["name"], row["reclaim"])))
}
