//! Removes a datacenter from the cluster, or forgets one that is lost.
//!
//! Both end with the same steps. The remaining datacenters agree on how much of the departing datacenter's
//! data they have. Then they list the lost writes, revert the affected keys to older versions, and forget the
//! datacenter. Each step can be repeated, so an interrupted procedure can be started again.
//!
//! Invariant: no key is reverted before the list of lost writes is saved.

mod lost_list;

use std::fmt::Display;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use meridian_admin_api::{AdminApi, DepartureProgress, DepartureRequest, LeaveRequest, LostHistory, WaitRequest};
use serde::Serialize;
use tokio::time::Instant;

use crate::Remark;

pub use self::lost_list::LostList;

/// How often the progress is requested, and how often it is reported.
const POLL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long the final check is repeated while it still finds writes that are not fully replicated.
const MISSING_MAX: Duration = Duration::from_secs(30);
/// Timeout of one request that waits for the other datacenters to catch up.
const WAIT_STEP: Duration = Duration::from_secs(10);

/// The result. It is also the last line of the list of lost writes.
#[derive(Debug, Default, Serialize)]
pub struct Departure {
    pub datacenter: String,
    /// The state of the datacenter: `member`, `leaving`, `lost` (declared lost, but not forgotten yet) or `forgotten`.
    pub state: String,
    /// The number of writes whose bytes are missing or incomplete in every other datacenter. The list of lost writes
    /// has one line for each of these writes.
    pub lost_writes: u64,
    /// The lost writes whose keys were reverted to an older version.
    pub replaced_by_older: u64,
    /// The versions that can't be read because too few of their segments remain. They are listed too, and are kept.
    pub undecodable: u64,
    /// A time in milliseconds since the Unix epoch. The other datacenters know of every write that the departing
    /// datacenter acknowledged up to this time. Later writes may be lost without appearing in the list of lost writes.
    pub known_until_ms: u64,
    /// The minimum number of writes that were acknowledged after `known_until_ms` and reached no other datacenter. The
    /// number is based on the reports that the departing datacenter sent.
    pub unknown_writes: u64,
    /// Bytes of the departing datacenter's volumes that have only one copy left, on one disk of another datacenter.
    pub bytes_on_one_disk: u64,
    /// Buckets whose home was the departing datacenter. They accept no writes until they get another home.
    pub homes: Vec<String>,
    /// The virtual disks that it owns. They need a failover.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub vdisks: Vec<String>,
    /// The snapshots, forks and windows that include lost writes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<LostHistory>,
    /// In a preview: the failures that the cluster will not survive without the datacenter.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub no_longer_survives: Vec<String>,
    /// Where the list of lost writes is.
    pub report: Option<String>,
}

/// Keeps the list of lost writes beyond an interruption. It is displayed as its location.
pub trait ListStore: Display + Sync {
    /// The writes that an earlier run has listed for this loss.
    fn read(&self, loss: &DepartureProgress) -> Result<LostList>;
    /// Replaces the list, atomically and durably.
    fn save(&self, list: &LostList, summary: &Departure) -> Result<()>;
}

/// Runs departures through a datacenter that stays. Each method fails if a call fails, and can then be repeated.
pub struct Departures<'a> {
    pub admin: &'a dyn AdminApi,
    pub remark: Remark<'a>,
}

impl Departures<'_> {
    /// Removes a datacenter once all of its data is stored in other datacenters.
    pub async fn remove(&self, name: &str) -> Result<Departure> {
        let request = LeaveRequest { name: name.to_owned(), cancel: false, dry_run: false };
        self.admin.leave_datacenter(&request).await?;
        (self.remark)(format!("{name} takes no more writes; this command can safely be interrupted and run again"));
        let others = self.wait_until_stored_elsewhere(&request).await?;
        if let [only] = &others[..] {
            (self.remark)(format!(
                "{only} is the only other datacenter, and will have the only copies of the data of {name}; \
                 `meridian dc remove --cancel {name}` keeps {name}"
            ));
        }
        self.wait_until_equal(name, &others).await?;
        self.check_nothing_is_missing(name).await?;
        let mut progress = Progress::new(self.remark);
        let agreed = self.agree(name, &mut progress).await?;
        let listed = self.list_lost(DepartureRequest::of(name)).await?;
        ensure!(
            listed.lost == 0,
            "{} writes of {name} are not complete elsewhere, although it reported them as replicated; nothing was \
             removed from its disks. See them with: meridian dc forget {name} --dry-run",
            listed.lost
        );
        Ok(Departure::of(name, &self.finish(name, &mut progress).await?, &agreed, listed, None))
    }

    /// Declares datacenters lost. Forgetting one needs the agreement of all that remain, and a datacenter remains until
    /// it is declared lost. So call this with all of them before `forget`.
    pub async fn give_up(&self, names: &[String]) -> Result<()> {
        for name in names {
            let request = DepartureRequest { also_lost: names.to_vec(), ..DepartureRequest::of(name) };
            self.admin.give_up_datacenter(&request).await?;
        }
        Ok(())
    }

    /// Returns what would be lost if the datacenter were forgotten now, and the reasons why that may still change.
    pub async fn preview(&self, name: &str, store: Option<&dyn ListStore>) -> Result<(Departure, Vec<String>)> {
        let request = DepartureRequest { dry_run: true, ..DepartureRequest::of(name) };
        let state = self.admin.give_up_datacenter(&request).await?;
        let mut list = store.map(|store| store.read(&state)).transpose()?.unwrap_or_default();
        self.fetch(&mut list, request).await?;
        self.fetch_reverted(&mut list, name).await?;
        self.fetch_undecodable(&mut list, name, true).await?;
        store.map(|store| save(store, &list, &state)).transpose()?;
        let departure = Departure::of(name, &state, &state, Listed::of(&list), store.map(ToString::to_string));
        let history = self.lost_history(&state, true).await?;
        Ok((Departure { history, no_longer_survives: state.no_longer_survives, ..departure }, state.waits_for))
    }

    /// Lists the writes that are lost with a datacenter, reverts their keys, and forgets the datacenter.
    pub async fn forget(&self, name: &str, store: &dyn ListStore) -> Result<Departure> {
        let mut progress = Progress::new(self.remark);
        let agreed = self.agree(name, &mut progress).await?;
        // A search does not find the writes that an interrupted run has already reverted. They are in the list of that
        // run, and in the records of the datacenter in which it ran.
        let mut list = store.read(&agreed)?;
        if agreed.state == "lost" {
            self.fetch(&mut list, DepartureRequest::of(name)).await?;
            self.fetch_reverted(&mut list, name).await?;
            save(store, &list, &agreed)?;
            (self.remark)(format!("{} lost writes are listed in {store}", list.count()));
            self.fall_back(name, list.count()).await?;
        }
        self.fetch_reverted(&mut list, name).await?;
        self.fetch_undecodable(&mut list, name, false).await?;
        save(store, &list, &agreed)?;
        let forgotten = self.finish(name, &mut progress).await?;
        let departure = Departure::of(name, &forgotten, &agreed, Listed::of(&list), Some(store.to_string()));
        Ok(Departure { history: self.lost_history(&agreed, false).await?, ..departure })
    }

    /// Adds the writes from all pages of a request.
    async fn fetch(&self, list: &mut LostList, mut request: DepartureRequest) -> Result<()> {
        let mut printed = Instant::now();
        loop {
            let page = self.admin.lost_writes(&request).await?;
            page.writes.into_iter().for_each(|write| list.add(write));
            if page.next.is_none() {
                return Ok(());
            }
            if printed.elapsed() >= PROGRESS_INTERVAL {
                printed = Instant::now();
                (self.remark)(format!("searching for lost writes: {} so far", list.count()));
            }
            request.after = page.next;
        }
    }

    /// Adds the writes that were lost with the datacenter `name`, and that the called datacenter has reverted.
    pub async fn fetch_reverted(&self, list: &mut LostList, name: &str) -> Result<()> {
        self.fetch(list, DepartureRequest { reverted: true, ..DepartureRequest::of(name) }).await
    }

    /// Replaces the kept versions by those that can't be decoded now, or without `name` if `dry_run` is set.
    pub async fn fetch_undecodable(&self, list: &mut LostList, name: &str, dry_run: bool) -> Result<()> {
        list.drop_kept();
        self.fetch(list, DepartureRequest { undecodable: true, dry_run, ..DepartureRequest::of(name) }).await
    }

    /// Waits until no data depends on a copy in the leaving datacenter. Returns the names of the other datacenters.
    async fn wait_until_stored_elsewhere(&self, request: &LeaveRequest) -> Result<Vec<String>> {
        let mut progress = Progress::new(self.remark);
        loop {
            let leaving = self.admin.leave_datacenter(request).await?;
            if leaving.waits_for.is_empty() {
                let datacenters = self.admin.datacenters().await?;
                let others =
                    datacenters.into_iter().filter(|other| other.state == "member" && other.name != request.name);
                return Ok(others.map(|other| other.name).collect());
            }
            progress.show(&leaving.waits_for, Some(leaving.bytes_left + leaving.mirrored_bytes));
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until the remaining datacenters have every write that any datacenter has accepted so far.
    async fn wait_until_equal(&self, name: &str, others: &[String]) -> Result<()> {
        if others.len() < 2 {
            // With one remaining datacenter, `wait_until_stored_elsewhere` has already waited for everything.
            return Ok(());
        }
        let mut progress = Progress::new(self.remark);
        loop {
            let request = WaitRequest {
                until: "now".to_owned(),
                destinations: others.to_vec(),
                from: others.iter().cloned().chain([name.to_owned()]).collect(),
                timeout_ms: WAIT_STEP.as_millis() as u64,
            };
            let report = self.admin.replication_wait(&request).await?;
            if report.met {
                return Ok(());
            }
            let reasons = report.failures.iter().map(|link| format!("{}→{}: {}", link.from, link.to, link.reason));
            progress.show(&reasons.collect::<Vec<_>>(), None);
        }
    }

    /// Searches for lost writes while the removal can still be cancelled. The next step declares the datacenter lost.
    /// After that step, the datacenter can't return to the cluster.
    async fn check_nothing_is_missing(&self, name: &str) -> Result<()> {
        let until = Instant::now() + MISSING_MAX;
        loop {
            let request = DepartureRequest { dry_run: true, ..DepartureRequest::of(name) };
            let listed = self.list_lost(request).await?;
            if listed.lost == 0 {
                return Ok(());
            }
            // The reported length of a mirror lags behind its real length, so retry before failing.
            if Instant::now() >= until {
                bail!(
                    "{} writes of {name} are not complete elsewhere, although it reported them as replicated; it \
                     stays, and takes no writes. See them with: meridian dc forget {name} --dry-run; let it take \
                     writes again with: meridian dc remove --cancel {name}",
                    listed.lost
                );
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn lost_history(&self, state: &DepartureProgress, dry_run: bool) -> Result<Vec<LostHistory>> {
        let mut request = DepartureRequest { history: true, dry_run, ..DepartureRequest::of(&state.name) };
        let (mut found, mut has_more, mut printed) = (Vec::<LostHistory>::new(), true, Instant::now());
        while has_more {
            let page = self.admin.lost_writes(&request).await?;
            for lost in page.history {
                match found.iter_mut().find(|known| known.bucket == lost.bucket && known.hold == lost.hold) {
                    Some(known) => {
                        known.objects += lost.objects;
                        known.unknown_writes |= lost.unknown_writes;
                    }
                    None => found.push(lost),
                }
            }
            if printed.elapsed() >= PROGRESS_INTERVAL {
                printed = Instant::now();
                (self.remark)(format!("searching for snapshots and forks with lost writes: {} so far", found.len()));
            }
            (has_more, request.after) = (page.next.is_some(), page.next);
        }
        Ok(found)
    }

    /// Declares the datacenter lost, and waits until the remaining datacenters agree on how much of its data survives.
    async fn agree(&self, name: &str, progress: &mut Progress<'_>) -> Result<DepartureProgress> {
        let request = DepartureRequest::of(name);
        loop {
            let state = self.admin.give_up_datacenter(&request).await?;
            if state.waits_for.is_empty() {
                return Ok(state);
            }
            progress.show(&state.waits_for, None);
            tokio::time::sleep(POLL).await;
        }
    }

    /// Searches for lost writes, and counts them.
    async fn list_lost(&self, request: DepartureRequest) -> Result<Listed> {
        let mut list = LostList::default();
        self.fetch(&mut list, request).await?;
        Ok(Listed::of(&list))
    }

    /// Reverts the keys of lost writes to older versions, until no lost write is left.
    async fn fall_back(&self, name: &str, lost: u64) -> Result<()> {
        let (mut replaced, mut printed) = (0, Instant::now());
        loop {
            let (mut request, mut in_pass) = (DepartureRequest::of(name), 0);
            loop {
                let page = self.admin.fall_back(&request).await?;
                in_pass += page.replaced;
                if printed.elapsed() >= PROGRESS_INTERVAL {
                    printed = Instant::now();
                    (self.remark)(format!("{} of {lost} keys have been reverted", replaced + in_pass));
                }
                request.after = page.next;
                if request.after.is_none() {
                    break;
                }
            }
            replaced += in_pass;
            if in_pass == 0 {
                // A whole pass has reverted nothing, so no lost write is left.
                return Ok(());
            }
        }
    }

    async fn finish(&self, name: &str, progress: &mut Progress<'_>) -> Result<DepartureProgress> {
        let request = DepartureRequest::of(name);
        loop {
            let state = self.admin.forget_datacenter(&request).await?;
            if state.state == "forgotten" {
                return Ok(state);
            }
            progress.show(&state.waits_for, None);
            tokio::time::sleep(POLL).await;
        }
    }
}

fn save(store: &dyn ListStore, list: &LostList, state: &DepartureProgress) -> Result<()> {
    store.save(list, &Departure::of(&state.name, state, state, Listed::of(list), None))
}

#[derive(Debug)]
struct Listed {
    lost: u64,
    replaced_by_older: u64,
    undecodable: u64,
}

impl Listed {
    fn of(list: &LostList) -> Self {
        Self { lost: list.count(), replaced_by_older: list.replaced_by_older(), undecodable: list.kept() }
    }
}

impl Departure {
    fn of(
        name: &str,
        now: &DepartureProgress,
        agreed: &DepartureProgress,
        listed: Listed,
        report: Option<String>,
    ) -> Self {
        Self {
            datacenter: name.to_owned(),
            state: now.state.clone(),
            lost_writes: listed.lost,
            replaced_by_older: listed.replaced_by_older,
            undecodable: listed.undecodable,
            known_until_ms: agreed.known_until_ms,
            unknown_writes: agreed.unknown_writes,
            bytes_on_one_disk: agreed.bytes_on_one_disk,
            homes: now.homes.clone(),
            vdisks: now.vdisks.clone(),
            history: Vec::new(),
            no_longer_survives: Vec::new(),
            report,
        }
    }
}

/// Periodically reports what the procedure waits for, with a time estimate if the remaining bytes decrease.
struct Progress<'a> {
    remark: Remark<'a>,
    printed: Option<Instant>,
    /// The first reported number of remaining bytes, and when it was reported. The time estimate is based on it.
    first: Option<(u64, Instant)>,
}

impl<'a> Progress<'a> {
    fn new(remark: Remark<'a>) -> Self {
        Self { remark, printed: None, first: None }
    }

    fn show(&mut self, waits_for: &[String], bytes_left: Option<u64>) {
        if self.printed.is_some_and(|printed| printed.elapsed() < PROGRESS_INTERVAL) {
            return;
        }
        self.printed = Some(Instant::now());
        let estimate = bytes_left.and_then(|left| {
            let (first, at) = *self.first.get_or_insert((left, Instant::now()));
            let moved = first.checked_sub(left).filter(|moved| *moved > 0)?;
            let seconds = at.elapsed().as_secs_f64() * left as f64 / moved as f64;
            Some(format!(", about {} left", meridian_types::short_duration((seconds * 1e3) as u64)))
        });
        (self.remark)(format!("waiting: {}{}", waits_for.join("; "), estimate.unwrap_or_default()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_admin_api::DepartureProgress;

    #[test]
    fn the_summary_names_what_may_be_lost_without_a_trace() {
        let state = |state: &str| DepartureProgress {
            name: "dc-a".to_owned(),
            state: state.to_owned(),
            waits_for: Vec::new(),
            known_until_ms: 1_800_000_000_000,
            unknown_writes: 3,
            bytes_on_one_disk: 4096,
            homes: vec!["photos".to_owned()],
            ..DepartureProgress::default()
        };
        let listed = Listed { lost: 7, replaced_by_older: 2, undecodable: 0 };
        let departure = Departure::of("dc-a", &state("forgotten"), &state("lost"), listed, None);
        let text = serde_json::to_value(&departure).unwrap();
        assert_eq!((&text["lost_writes"], &text["unknown_writes"]), (&7.into(), &3.into()));
        assert_eq!((&text["state"], &text["bytes_on_one_disk"]), (&"forgotten".into(), &4096.into()));
    }
}
