//! A drill: cuts a datacenter off for a while, and measures what happens.
//!
//! It calls the REST ports of every datacenter, because their own links are closed meanwhile. The drill simulates
//! the loss of one datacenter. That datacenter closes its links to the other datacenters, which are called the
//! survivors. The links stay closed as long as the drill renews a lease. If the drill dies, the links open again
//! after `LEASE_MS`.
//!
//! Invariants: the links are always opened again, even if the drill fails or is interrupted. While the links are
//! closed, the drill determines which writes would have been lost. It uses the data that the survivors have at that
//! time.

mod forecast;
mod losses;
mod report;
mod traffic;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::{join_all, try_join_all};
use meridian_admin_api::{
    AdminApi, AdminError, DrillPosition, LinksReport, LinksRequest, LogPoint, PositionQuery, ReplicationStatus,
    WaitRequest, WritesRequest,
};
use meridian_types::short_duration;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::forecast::lag;
use self::losses::{Losses, Saved, doubtful_from};
use self::report::{DatacenterResult, Sample};
use self::traffic::Traffic;
use crate::AdminClient;

pub use self::forecast::Forecast;
pub use self::report::{DrillReport, DrillResult, file_name, time};

/// The links open automatically this long after the last renewal.
const LEASE_MS: u32 = 15_000;
/// The pause between two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of samples in a report. A longer drill increases the sample interval to stay within this limit.
const SAMPLES_MAX: u32 = 3_600;
/// Once the survivors' log positions have not changed for this long, the drill assumes that the survivors have
/// applied everything that they received.
const SETTLED_AFTER: Duration = Duration::from_secs(3);
const SETTLE_MAX: Duration = Duration::from_secs(60);
const SETTLE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of partitions in one request, because the size of a request body is limited.
const PARTITIONS_MAX: usize = 1_000;
/// The total time that the datacenters may take to catch up. The drill waits with a series of requests, each with a
/// timeout of `CATCH_UP_STEP`.
const CATCH_UP_MAX: Duration = Duration::from_secs(3600);
const CATCH_UP_STEP: Duration = Duration::from_secs(10);

/// A datacenter, with the client through which the drill calls it.
pub struct Site {
    pub name: String,
    pub client: AdminClient,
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

pub enum DrillEvent {
    Remark(String),
    /// The links have been closed for this long.
    CutOff(Duration),
    /// The links are open again. The text says what is still missing.
    CatchingUp(String),
}

/// The cluster during a drill.
pub struct Drill<'a> {
    /// Gets the progress.
    observer: &'a (dyn Fn(DrillEvent) + Sync),
    lost: Site,
    survivors: Vec<Site>,
}

/// The number of conflicts that the responding datacenter has recorded.
fn conflicts(status: &ReplicationStatus) -> u64 {
    status.datacenters.iter().find(|row| row.name == status.asked).map_or(0, |row| row.conflicts)
}

impl<'a> Drill<'a> {
    /// `survivors` may include datacenters that have left.
    ///
    /// # Errors
    /// If no survivor is a member of the cluster.
    pub async fn new(lost: Site, mut survivors: Vec<Site>, observer: &'a (dyn Fn(DrillEvent) + Sync)) -> Result<Self> {
        // A forecast also works if the lost datacenter is down.
        if let Ok(status) = lost.status().await {
            survivors.retain(|site| status.datacenters.iter().any(|row| row.name == site.name));
        }
        ensure!(!survivors.is_empty(), "{} can't be cut off: all other datacenters have left", lost.name);
        Ok(Self { observer, lost, survivors })
    }

    /// Says what a drill of this length would do. It changes nothing.
    pub async fn forecast(&self, length: Duration) -> Result<DrillReport> {
        let mut asked = Err(anyhow::anyhow!("there is no other datacenter"));
        for site in &self.survivors {
            asked = async {
                let (status, mut buckets) = (site.status().await?, site.client.all_buckets().await?);
                buckets.extend(site.client.buckets_of_vdisks().await?);
                anyhow::Ok((status, buckets))
            }
            .await;
            if asked.is_ok() {
                break;
            }
        }
        let lost = &self.lost.name;
        let (status, buckets) = asked.with_context(|| {
            format!("no datacenter but {lost} responds, so all would stop with it; see `meridian replication status`")
        })?;
        Ok(DrillReport {
            form: 1,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            forecast: Forecast::new(&self.lost.name, &status, &buckets),
            cluster: status.cluster,
            lost: self.lost.name.clone(),
            survivors: self.survivors.iter().map(|site| site.name.clone()).collect(),
            planned_ms: length.as_millis() as u64,
            result: None,
        })
    }

    fn remark(&self, text: String) {
        (self.observer)(DrillEvent::Remark(text));
    }

    fn sites(&self) -> impl Iterator<Item = &Site> {
        std::iter::once(&self.lost).chain(&self.survivors)
    }

    /// Cuts the datacenter off and takes the measurements. Then opens its links again, even if a measurement failed.
    /// A notification through `stop` ends the cut early, or else the wait after it.
    pub async fn run(&self, length: Duration, stop: &Notify) -> Result<DrillResult> {
        let before = conflicts(&self.survivors[0].status().await?);
        let mut traffic: BTreeMap<&str, Traffic> = BTreeMap::new();
        self.look(&mut traffic).await;
        let cut = self.lost.set_links(LEASE_MS, false).await.context("close the links")?;
        let measured = async {
            ensure!(cut.silent.is_empty(), "{} did not respond: their links are open", cut.silent.join(", "));
            tokio::select! {
                measured = self.measure(&cut, length, &mut traffic, stop) => measured,
                () = self.keep_closed() => bail!("the links are no longer kept closed"),
            }
        };
        let measured = measured.await;
        let healed = self.open_links().await;
        let mut result = measured?;
        result.healed_at_ms = healed?.at_ms;
        let opened = Instant::now();
        self.remark(format!(
            "the links of {} are open again; waiting until every datacenter has everything (Ctrl-C ends the wait)",
            self.lost.name
        ));
        let is_caught_up = tokio::select! {
            is_caught_up = self.caught_up(opened) => is_caught_up,
            () = stop.notified() => false,
        };
        result.caught_up_after_ms = is_caught_up.then(|| opened.elapsed().as_millis() as u64);
        if let Ok(status) = self.survivors[0].status().await {
            result.conflicts = conflicts(&status).saturating_sub(before);
        }
        Ok(result)
    }

    async fn open_links(&self) -> Result<LinksReport> {
        let opened = match self.lost.set_links(0, false).await {
            Ok(report) if report.silent.is_empty() => return Ok(report),
            opened => opened,
        };
        let by_itself = format!("the links open by themselves within {}", short_duration(LEASE_MS.into()));
        self.remark(match &opened {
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
        stop: &Notify,
    ) -> Result<DrillResult> {
        let began = Instant::now();
        let through_ms = meridian_types::Timestamp::from_raw(cut.through).unix_ms();
        self.remark(format!("the links of {} have been closed since {}", self.lost.name, time(cut.at_ms)));
        let (losses, heads) = self.losses(cut.through).await?;
        let others = try_join_all(self.survivors.iter().map(|site| site.position(&site.name))).await?;
        let mut result = DrillResult { cut_at_ms: through_ms, losses, ..DrillResult::default() };
        let interval = SAMPLE_INTERVAL.max(length / SAMPLES_MAX);
        while let Some(left) = length.checked_sub(began.elapsed()).filter(|left| !left.is_zero()) {
            (self.observer)(DrillEvent::CutOff(began.elapsed()));
            tokio::select! {
                () = tokio::time::sleep(interval.min(left)) => {}
                () = stop.notified() => {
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
                Ok(report) => self.remark(format!("{} did not respond; its links may open", report.silent.join(", "))),
                Err(error) => self.remark(format!("{} did not respond: {}", self.lost.name, error.message)),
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
            for points in after.chunks(PARTITIONS_MAX) {
                heads.extend(points.iter().map(|point| (point.0, *point)));
                let request = WritesRequest { after: points.to_vec(), through };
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
        (self.observer)(DrillEvent::CatchingUp(String::new()));
        while since.elapsed() < CATCH_UP_MAX {
            match self.survivors[0].client.replication_wait(&request).await {
                Ok(report) if report.met => return true,
                Ok(report) => {
                    let failure = report.failures.first().map(|failure| failure.reason.clone()).unwrap_or_default();
                    (self.observer)(DrillEvent::CatchingUp(failure));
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
