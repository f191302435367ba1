//! `meridian drill`: cuts a datacenter off for a while, measures what happens, and writes a report.
//!
//! The command calls every datacenter at the REST port that the ready file (`ready.json`) lists. The drill simulates
//! the loss of one datacenter. That datacenter closes its links to the other datacenters, which are called the
//! survivors. The links stay closed as long as the command renews a lease. If the command dies, the links open again
//! after `LEASE_MS`.
//!
//! Invariants: the links are always opened again, even if the drill fails or is interrupted. While the links are
//! closed, the command determines which writes would have been lost. It uses the data that the survivors have at that
//! time.

mod forecast;
mod losses;
mod report;
mod traffic;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::{join_all, try_join_all};
use indicatif::{ProgressBar, ProgressStyle};
use meridian_admin_api::{
    AdminApi, AdminError, DrillPosition, LinksReport, LinksRequest, LogPoint, PositionQuery, ReplicationStatus,
    WaitRequest, WritesRequest,
};
use meridian_admin_client::AdminClient;
use meridian_server::UsageError;
use meridian_types::short_duration;
use tokio::time::Instant;

use self::forecast::{Forecast, lag};
use self::losses::{Losses, Saved, doubtful_from};
use self::report::{DatacenterResult, DrillReport, DrillResult, Sample, file_name, time};
use self::traffic::Traffic;
use crate::arguments::ConnectionArgs;
use crate::arguments::drill::DrillArgs;
use crate::client::find_ready;
use crate::output::{remark, say, say_json};
use crate::signals::StopSignals;

/// The links open automatically this long after the last renewal.
const LEASE_MS: u32 = 15_000;
/// The pause between two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of samples in a report. A longer drill increases the sample interval to stay within this limit.
const SAMPLES_MAX: u32 = 3_600;
/// Once the survivors' log positions have not changed for this long, the command assumes that the survivors have
/// applied everything that they received.
const SETTLED_AFTER: Duration = Duration::from_secs(3);
const SETTLE_MAX: Duration = Duration::from_secs(60);
const SETTLE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of partitions in one request, because the size of a request body is limited.
const PLACES_MAX: usize = 1_000;
/// The total time that the datacenters may take to catch up. The command waits with a series of requests, each with a
/// timeout of `CATCH_UP_STEP`.
const CATCH_UP_MAX: Duration = Duration::from_secs(3600);
const CATCH_UP_STEP: Duration = Duration::from_secs(10);

/// A datacenter, with the client through which the command calls it.
struct Site {
    name: String,
    client: AdminClient,
}

impl Site {
    /// Returns how far this datacenter has received the writes of the datacenter named `of`.
    async fn position(&self, of: &str) -> Result<DrillPosition> {
        let position = self.client.get_drill_position(&PositionQuery { of: of.to_owned() }).await;
        position.with_context(|| format!("read the position of {}", self.name))
    }

    async fn set_links(&self, for_ms: u32, renews: bool) -> Result<LinksReport, AdminError> {
        self.client.set_drill_links(&LinksRequest { for_ms, renews }).await
    }

    async fn status(&self) -> Result<ReplicationStatus, AdminError> {
        self.client.replication_status().await
    }
}

/// The cluster during a drill.
struct Drill {
    lost: Site,
    survivors: Vec<Site>,
}

pub async fn drill(connection: &ConnectionArgs, args: &DrillArgs) -> Result<ExitCode> {
    let mut drill = Drill::connect(connection, &args.lose)?;
    // The ready file still lists datacenters that have left. A dry run also works if this datacenter is down.
    if let Ok(status) = drill.lost.status().await {
        drill.survivors.retain(|site| status.datacenters.iter().any(|row| row.name == site.name));
        ensure!(!drill.survivors.is_empty(), "{} can't be cut off: all other datacenters have left", args.lose);
    }
    let status = drill.survivors[0].status().await?;
    let buckets = drill.survivors[0].client.list_buckets().await?;
    let forecast = Forecast::new(&args.lose, &status, &buckets);
    let is_degraded = forecast.is_degraded;
    let mut report = DrillReport {
        form: 1,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: status.cluster.clone(),
        lost: args.lose.clone(),
        survivors: drill.survivors.iter().map(|site| site.name.clone()).collect(),
        planned_ms: args.length.as_millis() as u64,
        forecast,
        result: None,
    };
    if !args.dry_run {
        report.forecast.expected.iter().for_each(remark);
        if is_degraded && !args.force {
            bail!("{}; fix that first, or start anyway with --force", status.summary);
        }
        let conflicts = conflicts(&status);
        let mut result = drill.run(args.length).await?;
        if let Ok(status) = drill.survivors[0].status().await {
            result.conflicts = self::conflicts(&status).saturating_sub(conflicts);
        }
        report.result = Some(result);
        remark(format!("report: {}", write_report(&args.dir, &report)?));
    }
    match (connection.json, &report.result) {
        (true, _) => say_json(&report)?,
        (false, None) => say(report.markdown())?,
        (false, Some(result)) => say(summary(&report, result))?,
    };
    let is_whole = report.result.as_ref().is_none_or(|result| result.caught_up_after_ms.is_some());
    Ok(ExitCode::from(if is_whole { 0 } else { 1 }))
}

/// The number of conflicts that the responding datacenter has recorded.
fn conflicts(status: &ReplicationStatus) -> u64 {
    status.datacenters.iter().find(|row| row.name == status.asked).map_or(0, |row| row.conflicts)
}

fn summary(report: &DrillReport, result: &DrillResult) -> String {
    let refused: u64 = result.datacenters.iter().map(|row| row.requests_refused).sum();
    let caught_up = result.caught_up_after_ms.map_or("not while the command waited".to_owned(), short_duration);
    format!(
        "{} was cut off for {}. Requests refused: {refused}. Writes that would have been lost: {}. Caught up after: \
         {caught_up}.",
        report.lost,
        short_duration(result.healed_at_ms.saturating_sub(result.cut_at_ms)),
        result.losses.writes,
    )
}

/// Writes the report as Markdown and as JSON, and returns both paths.
fn write_report(directory: &Path, report: &DrillReport) -> Result<String> {
    std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    let name = file_name(report);
    let write = |ending: &str, text: String| {
        let path = directory.join(format!("{name}.{ending}"));
        std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        anyhow::Ok(path.display().to_string())
    };
    let (json, markdown) = (write("json", serde_json::to_string_pretty(report)?)?, write("md", report.markdown())?);
    Ok(format!("{markdown}, {json}"))
}

impl Drill {
    fn connect(connection: &ConnectionArgs, lose: &str) -> Result<Self> {
        if connection.endpoint.is_some() {
            let text = "a drill contacts every datacenter: use --ready-file instead of --endpoint";
            return Err(UsageError(text.to_owned()).into());
        }
        let ready = find_ready(connection.ready_file.as_deref())?;
        let names: Vec<&str> = ready.datacenters.iter().map(|datacenter| datacenter.name.as_str()).collect();
        if !names.contains(&lose) || names.len() < 2 {
            let text = format!("{lose:?} can't be cut off: the datacenters of this cluster are {}", names.join(", "));
            return Err(UsageError(text).into());
        }
        let site = |name: &str| {
            let client = connection.client_in(name)?;
            anyhow::Ok(Site { name: name.to_owned(), client })
        };
        let survivors = names.iter().filter(|name| **name != lose).map(|name| site(name)).collect::<Result<_>>()?;
        Ok(Self { lost: site(lose)?, survivors })
    }

    fn sites(&self) -> impl Iterator<Item = &Site> {
        std::iter::once(&self.lost).chain(&self.survivors)
    }

    /// Cuts the datacenter off and takes the measurements. Then opens its links again, even if a measurement failed.
    async fn run(&self, length: Duration) -> Result<DrillResult> {
        let mut stop = StopSignals::listen()?;
        let mut traffic: BTreeMap<&str, Traffic> = BTreeMap::new();
        self.look(&mut traffic).await;
        let cut = self.lost.set_links(LEASE_MS, false).await.context("close the links")?;
        let measured = async {
            ensure!(cut.silent.is_empty(), "{} did not respond: their links are open", cut.silent.join(", "));
            tokio::select! {
                measured = self.measure(&cut, length, &mut traffic, &mut stop) => measured,
                () = self.keep_closed() => bail!("the links are no longer kept closed"),
            }
        };
        let measured = measured.await;
        let healed = self.open_links().await;
        let mut result = measured?;
        result.healed_at_ms = healed?.at_ms;
        let opened = Instant::now();
        remark(format!(
            "the links of {} are open again; waiting until every datacenter has everything (Ctrl-C ends the wait)",
            self.lost.name
        ));
        let is_caught_up = tokio::select! {
            is_caught_up = self.caught_up(opened) => is_caught_up,
            () = stop.received() => false,
        };
        result.caught_up_after_ms = is_caught_up.then(|| opened.elapsed().as_millis() as u64);
        Ok(result)
    }

    async fn open_links(&self) -> Result<LinksReport> {
        let opened = match self.lost.set_links(0, false).await {
            Ok(report) if report.silent.is_empty() => return Ok(report),
            opened => opened,
        };
        let by_itself = format!("the links open by themselves within {}", short_duration(LEASE_MS.into()));
        remark(match &opened {
            Ok(report) => format!("{} did not respond: {by_itself}", report.silent.join(", ")),
            Err(error) => format!("{} does not respond ({}): {by_itself}", self.lost.name, error.message),
        });
        tokio::time::sleep(Duration::from_millis(LEASE_MS.into())).await;
        self.lost.set_links(0, false).await.context("open the links")
    }

    /// Takes all measurements while the links are closed.
    async fn measure<'s>(
        &'s self,
        cut: &LinksReport,
        length: Duration,
        traffic: &mut BTreeMap<&'s str, Traffic>,
        stop: &mut StopSignals,
    ) -> Result<DrillResult> {
        let began = Instant::now();
        let through_ms = meridian_types::Timestamp::from_raw(cut.through).unix_ms();
        remark(format!("the links of {} have been closed since {}", self.lost.name, time(cut.at_ms)));
        let (losses, heads) = self.losses(cut.through).await?;
        let others = try_join_all(self.survivors.iter().map(|site| site.position(&site.name))).await?;
        let mut result = DrillResult { cut_at_ms: through_ms, losses, ..DrillResult::default() };
        let bar = ProgressBar::new(length.as_secs()).with_message(format!("{} is cut off", self.lost.name));
        bar.set_style(ProgressStyle::with_template("{msg} {bar:30} {elapsed} ({eta} left)")?);
        let interval = SAMPLE_INTERVAL.max(length / SAMPLES_MAX);
        while let Some(left) = length.checked_sub(began.elapsed()).filter(|left| !left.is_zero()) {
            bar.set_position(began.elapsed().as_secs());
            tokio::select! {
                () = tokio::time::sleep(interval.min(left)) => {}
                () = stop.received() => {
                    result.is_interrupted = true;
                    break;
                }
            }
            let ((), status) = tokio::join!(self.look(traffic), self.survivors[0].status());
            let behind_ms = status.ok().and_then(|status| lag(&self.lost.name, &status));
            result.behind_ms_max = result.behind_ms_max.max(behind_ms.unwrap_or_default());
            let sum = |figure: fn(&Traffic) -> u64| -> u64 { traffic.values().map(figure).sum() };
            result.samples.push(Sample {
                at_ms: cut.at_ms + began.elapsed().as_millis() as u64,
                requests_served: sum(Traffic::served),
                requests_refused: sum(Traffic::refused),
                behind_ms,
            });
        }
        bar.finish_and_clear();
        self.look(traffic).await;
        let heads = std::iter::once(heads).chain(others.into_iter().map(|position| position.applied));
        for (site, before) in self.sites().zip(heads) {
            let traffic = traffic.get(site.name.as_str()).cloned().unwrap_or_default();
            result.datacenters.push(DatacenterResult {
                name: site.name.clone(),
                writes_accepted: behind(&before, &site.position(&site.name).await?.applied),
                requests_served: traffic.served(),
                requests_refused: traffic.refused(),
                refusals: traffic.refusals(),
            });
        }
        Ok(result)
    }

    /// Renews the lease in an endless loop. If renewals keep failing, the links open automatically, and the samples
    /// show it.
    async fn keep_closed(&self) {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            match self.lost.set_links(LEASE_MS, true).await {
                Ok(report) if report.silent.is_empty() => {}
                Ok(report) => remark(format!("{} did not respond; its links may open", report.silent.join(", "))),
                Err(error) => remark(format!("{} did not respond: {}", self.lost.name, error.message)),
            }
        }
    }

    /// Reads the counters of all nodes.
    async fn look<'s>(&'s self, traffic: &mut BTreeMap<&'s str, Traffic>) {
        let looks = self.sites().map(|site| async move { (site.name.as_str(), site.client.texts("/metrics").await) });
        for (name, texts) in join_all(looks).await {
            traffic.entry(name).or_default().look(texts);
        }
    }

    /// Examines the logs of the disconnected datacenter up to the timestamp `through`. Returns the writes that are
    /// missing on the survivors, and the position of each partition's log at that timestamp.
    async fn losses(&self, through: u64) -> Result<(Losses, Vec<LogPoint>)> {
        let positions = self.settled().await?;
        let saved = Saved::new(&positions);
        let (mut losses, mut heads) = (Losses::default(), BTreeMap::new());
        let mut after = doubtful_from(&positions);
        while !after.is_empty() {
            let mut next = Vec::new();
            for places in after.chunks(PLACES_MAX) {
                heads.extend(places.iter().map(|place| (place.0, *place)));
                let request = WritesRequest { after: places.to_vec(), through };
                let found = self.lost.client.list_drill_writes(&request).await?;
                heads.extend(found.writes.iter().map(|write| (write.place.0, write.place)));
                next.extend(found.next);
                losses.add(&saved, found.writes);
            }
            after = next;
        }
        Ok((losses, heads.into_values().collect()))
    }

    /// Waits until the survivors have applied everything that they received, and returns their log positions.
    async fn settled(&self) -> Result<Vec<DrillPosition>> {
        let until = Instant::now() + SETTLE_MAX;
        let positions = || try_join_all(self.survivors.iter().map(|site| site.position(&self.lost.name)));
        let (mut last, mut changed) = (positions().await?, Instant::now());
        loop {
            tokio::time::sleep(SETTLE_INTERVAL).await;
            let now = positions().await?;
            if Saved::new(&now) != Saved::new(&last) {
                changed = Instant::now();
            }
            if changed.elapsed() >= SETTLED_AFTER || Instant::now() >= until {
                return Ok(now);
            }
            last = now;
        }
    }

    /// Waits until every datacenter has every write.
    async fn caught_up(&self, since: Instant) -> bool {
        let request = WaitRequest {
            until: "now".to_owned(),
            destinations: self.sites().map(|site| site.name.clone()).collect(),
            from: Vec::new(),
            timeout_ms: CATCH_UP_STEP.as_millis() as u64,
        };
        let spinner = ProgressBar::new_spinner().with_message("catching up");
        if std::io::stderr().is_terminal() {
            spinner.enable_steady_tick(Duration::from_millis(100));
        }
        while since.elapsed() < CATCH_UP_MAX {
            match self.survivors[0].client.replication_wait(&request).await {
                Ok(report) if report.met => {
                    spinner.finish_and_clear();
                    return true;
                }
                Ok(report) => {
                    let failure = report.failures.first().map(|failure| failure.reason.clone()).unwrap_or_default();
                    spinner.set_message(format!("catching up: {failure}"));
                }
                // The call may fail shortly after the links have opened, so try again.
                Err(_) => tokio::time::sleep(SAMPLE_INTERVAL).await,
            }
        }
        false
    }
}

/// The number of entries that were appended to the logs between `before` and `after`.
fn behind(before: &[LogPoint], after: &[LogPoint]) -> u64 {
    let before: BTreeMap<u16, u64> = before.iter().map(|(partition, _, sequence)| (*partition, *sequence)).collect();
    let grown = after
        .iter()
        .map(|(partition, _, sequence)| sequence.saturating_sub(before.get(partition).copied().unwrap_or(*sequence)));
    grown.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_writes_are_counted_from_the_growth_of_the_logs() {
        assert_eq!(behind(&[(0, 0, 5), (1, 0, 7)], &[(0, 0, 9), (1, 1, 7), (2, 0, 40)]), 4);
    }
}
