//! `meridian dc remove` and `dc forget`.
//!
//! Both commands end with the same steps. The remaining datacenters agree on how much of the departing datacenter's
//! data they have. Then they list the lost writes, revert the affected keys to older versions, and forget the
//! datacenter. Each step can be repeated, so an interrupted command can be started again.
//!
//! Invariant: no key is reverted before the list of lost writes is on disk.

pub(super) mod lost_writes;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use meridian_admin_api::{AdminApi, DepartureProgress, DepartureRequest, LeaveRequest, LostHistory, WaitRequest};
use meridian_admin_client::AdminClient;
use meridian_types::short_bytes;
use serde::Serialize;
use tokio::time::Instant;

use self::lost_writes::{LostList, time};
use super::secrets::advise_rotation;
use crate::arguments::ConnectionArgs;
use crate::arguments::datacenters::{ForgetDatacenterArgs, RemoveDatacenterArgs};
use crate::client::CALL_DEADLINE;
use crate::output::{remark, say, say_json};

/// How often the progress is requested, and how often it is printed.
const POLL: Duration = Duration::from_secs(1);
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long the final check is repeated while it still finds writes that are not fully replicated.
const MISSING_MAX: Duration = Duration::from_secs(30);
/// Timeout of one request that waits for the other datacenters to catch up.
const WAIT_STEP: Duration = Duration::from_secs(10);

/// The final `--json` output, which is also the last line of the list of lost writes.
#[derive(Debug, Serialize)]
struct Departure {
    datacenter: String,
    /// The state of the datacenter: `member`, `leaving`, `lost` (declared lost, but not forgotten yet) or `forgotten`.
    state: String,
    /// The number of writes whose bytes are missing or incomplete in every other datacenter. The list of lost writes
    /// has one line for each of these writes.
    lost_writes: u64,
    /// The lost writes whose keys were reverted to an older version.
    replaced_by_older: u64,
    /// The versions that can't be read because too few of their segments remain. They are listed too, and are kept.
    undecodable: u64,
    /// A time in milliseconds since the Unix epoch. The other datacenters know of every write that the departing
    /// datacenter acknowledged up to this time. Later writes may be lost without appearing in the list of lost writes.
    known_until_ms: u64,
    /// The minimum number of writes that were acknowledged after `known_until_ms` and reached no other datacenter. The
    /// number is based on the reports that the departing datacenter sent.
    unknown_writes: u64,
    /// Bytes of the departing datacenter's volumes that have only one copy left, on one disk of another datacenter.
    bytes_on_one_disk: u64,
    /// Buckets whose home was the departing datacenter. They accept no writes until they get another home.
    homes: Vec<String>,
    /// The virtual disks that it owns. They need a failover.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    vdisks: Vec<String>,
    /// The snapshots, forks and windows that include lost writes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    history: Vec<LostHistory>,
    report: Option<PathBuf>,
}

/// Removes a datacenter once all of its data is stored in other datacenters.
pub async fn remove(connection: &ConnectionArgs, args: &RemoveDatacenterArgs) -> Result<ExitCode> {
    let client = connection.client_beyond(std::slice::from_ref(&args.name))?;
    let request = LeaveRequest { name: args.name.clone(), cancel: args.cancel, dry_run: args.dry_run };
    let first = client.leave_datacenter(&request).await?;
    if args.cancel || args.dry_run {
        if connection.json {
            say_json(&first)?;
        } else if args.cancel {
            say(format!("{} stays", first.name))?;
        } else {
            let moved = short_bytes(first.bytes_left + first.mirrored_bytes);
            say(format!("{} would leave after {moved} of its data is copied to other datacenters", first.name))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    remark(format!("{} takes no more writes; this command can safely be interrupted and run again", args.name));
    let others = wait_until_stored_elsewhere(&client, &request).await?;
    if let [only] = &others[..] {
        remark(format!(
            "{only} is the only other datacenter, and will have one copy of the data of {0}, on one disk; \
             `meridian dc remove --cancel {0}` keeps {0}",
            args.name
        ));
    }
    wait_until_equal(&client, &args.name, &others).await?;
    check_nothing_is_missing(&client, &args.name).await?;
    let mut progress = Progress::new();
    let agreed = agree(&client, &args.name, &mut progress).await?;
    let listed = list_lost(&client, DepartureRequest::of(&args.name)).await?;
    if listed.lost > 0 {
        bail!(
            "{} writes of {} are not complete elsewhere, although it reported them as replicated; nothing was removed \
             from its disks. See them with: meridian dc forget {} --dry-run",
            listed.lost,
            args.name,
            args.name
        );
    }
    let forgotten = finish(&client, &args.name, &mut progress).await?;
    advise_rotation(&args.name);
    let departure = Departure::of(&args.name, &forgotten, &agreed, listed, None);
    if connection.json {
        say_json(&departure)?;
    } else {
        say(format!(
            "{} is removed, and all of its data is stored elsewhere; stop its nodes and delete their disks",
            args.name
        ))?;
        if let Some(warning) = on_one_disk(&departure) {
            say(warning)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until no data depends on a copy in the leaving datacenter. Returns the names of the other datacenters.
async fn wait_until_stored_elsewhere(client: &AdminClient, request: &LeaveRequest) -> Result<Vec<String>> {
    let mut progress = Progress::new();
    loop {
        let leaving = client.leave_datacenter(request).await?;
        if leaving.waits_for.is_empty() {
            let datacenters = client.datacenters().await?;
            let others = datacenters.into_iter().filter(|other| other.state == "member" && other.name != request.name);
            return Ok(others.map(|other| other.name).collect());
        }
        progress.show(&leaving.waits_for, Some(leaving.bytes_left + leaving.mirrored_bytes));
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until the remaining datacenters have every write that any datacenter has accepted so far.
async fn wait_until_equal(client: &AdminClient, name: &str, others: &[String]) -> Result<()> {
    if others.len() < 2 {
        // With one remaining datacenter, `wait_until_stored_elsewhere` has already waited for everything.
        return Ok(());
    }
    let mut progress = Progress::new();
    loop {
        let request = WaitRequest {
            until: "now".to_owned(),
            destinations: others.to_vec(),
            from: others.iter().cloned().chain([name.to_owned()]).collect(),
            timeout_ms: WAIT_STEP.as_millis() as u64,
        };
        let report = client.replication_wait(&request).await?;
        if report.met {
            return Ok(());
        }
        let reasons = report.failures.iter().map(|link| format!("{}→{}: {}", link.from, link.to, link.reason));
        progress.show(&reasons.collect::<Vec<_>>(), None);
    }
}

/// Searches for lost writes while the removal can still be cancelled. The next step declares the datacenter lost. After
/// that step, the datacenter can't return to the cluster.
async fn check_nothing_is_missing(client: &AdminClient, name: &str) -> Result<()> {
    let until = Instant::now() + MISSING_MAX;
    loop {
        let request = DepartureRequest { dry_run: true, ..DepartureRequest::of(name) };
        let listed = list_lost(client, request).await?;
        if listed.lost == 0 {
            return Ok(());
        }
        // The reported length of a mirror lags behind its real length, so retry before failing.
        if Instant::now() >= until {
            bail!(
                "{} writes of {name} are not complete elsewhere, although it reported them as replicated; it stays, \
                 and takes no writes. See them with: meridian dc forget {name} --dry-run; let it take writes again \
                 with: meridian dc remove --cancel {name}",
                listed.lost
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Runs `dc forget`, which permanently removes datacenters that will never return.
pub async fn forget(connection: &ConnectionArgs, args: &ForgetDatacenterArgs) -> Result<ExitCode> {
    let client = connection.client_beyond(&args.names)?;
    if !args.dry_run {
        // Forgetting a datacenter needs the agreement of all remaining datacenters, and a datacenter counts as
        // remaining until it is declared lost. So declare all named datacenters lost before forgetting any of them.
        for name in &args.names {
            let request = DepartureRequest { also_lost: args.names.clone(), ..DepartureRequest::of(name) };
            let _ = client.give_up_datacenter(&request).await?;
        }
    }
    for name in &args.names {
        let (departure, waits_for) =
            if args.dry_run { preview(&client, name, args).await? } else { forget_one(&client, name, args).await? };
        report(connection, &departure, &waits_for)?;
        if !args.dry_run {
            advise_rotation(name);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns what would be lost if the datacenter were forgotten now, and the reasons why that result may still change.
async fn preview(client: &AdminClient, name: &str, args: &ForgetDatacenterArgs) -> Result<(Departure, Vec<String>)> {
    let request = DepartureRequest { dry_run: true, ..DepartureRequest::of(name) };
    let state = client.give_up_datacenter(&request).await?;
    let path = args.report.is_some().then(|| list_path(name, args));
    let mut list = earlier_list(path.as_deref(), &state)?;
    list.fetch(client, request).await?;
    list.fetch_reverted(client, name).await?;
    list.fetch_undecodable(client, name, true).await?;
    if let Some(path) = &path {
        save(&list, path, &state)?;
    }
    let history = lost_history(client, &state, true).await?;
    Ok((Departure { history, ..Departure::of(name, &state, &state, Listed::of(&list), path) }, state.waits_for))
}

async fn lost_history(client: &AdminClient, state: &DepartureProgress, dry_run: bool) -> Result<Vec<LostHistory>> {
    let mut request = DepartureRequest { history: true, dry_run, ..DepartureRequest::of(&state.name) };
    let (mut found, mut has_more, mut printed) = (Vec::<LostHistory>::new(), true, Instant::now());
    while has_more {
        let page = client.lost_writes(&request).await?;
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
            remark(format!("searching for snapshots and forks with lost writes: {} so far", found.len()));
        }
        (has_more, request.after) = (page.next.is_some(), page.next);
    }
    Ok(found)
}

/// The writes that an earlier run of the command has listed in the file `path`.
fn earlier_list(path: Option<&Path>, state: &DepartureProgress) -> Result<LostList> {
    path.map_or_else(|| Ok(LostList::default()), |path| LostList::read(path, &state.name, state.known_until_ms))
}

fn save(list: &LostList, path: &Path, state: &DepartureProgress) -> Result<()> {
    list.save(path, &Departure::of(&state.name, state, state, Listed::of(list), None))
}

/// The file for the lost writes of a datacenter.
fn list_path(name: &str, args: &ForgetDatacenterArgs) -> PathBuf {
    let own = format!("{name}-lost.jsonl");
    match &args.report {
        Some(directory) if args.names.len() > 1 => directory.join(own),
        Some(file) => file.clone(),
        None => own.into(),
    }
}

async fn forget_one(client: &AdminClient, name: &str, args: &ForgetDatacenterArgs) -> Result<(Departure, Vec<String>)> {
    let mut progress = Progress::new();
    let agreed = agree(client, name, &mut progress).await?;
    let path = list_path(name, args);
    // A search does not find the writes that an interrupted run has already reverted. They are in the file of that run,
    // and in the records of the datacenter in which it ran.
    let mut list = earlier_list(Some(&path), &agreed)?;
    if agreed.state == "lost" {
        list.fetch(client, DepartureRequest::of(name)).await?;
        list.fetch_reverted(client, name).await?;
        save(&list, &path, &agreed)?;
        remark(format!("{} lost writes are listed in {}", list.count(), path.display()));
        fall_back(client, name, list.count()).await?;
    }
    list.fetch_reverted(client, name).await?;
    list.fetch_undecodable(client, name, false).await?;
    save(&list, &path, &agreed)?;
    let forgotten = finish(client, name, &mut progress).await?;
    let departure = Departure::of(name, &forgotten, &agreed, Listed::of(&list), Some(path));
    Ok((Departure { history: lost_history(client, &agreed, false).await?, ..departure }, Vec::new()))
}

/// Declares the datacenter lost, and waits until the remaining datacenters agree on how much of its data survives.
async fn agree(client: &AdminClient, name: &str, progress: &mut Progress) -> Result<DepartureProgress> {
    let request = DepartureRequest::of(name);
    loop {
        let state = client.give_up_datacenter(&request).await?;
        if state.waits_for.is_empty() {
            return Ok(state);
        }
        progress.show(&state.waits_for, None);
        tokio::time::sleep(POLL).await;
    }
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

/// Searches for lost writes, and counts them.
async fn list_lost(client: &AdminClient, request: DepartureRequest) -> Result<Listed> {
    let mut list = LostList::default();
    list.fetch(client, request).await?;
    Ok(Listed::of(&list))
}

/// Reverts the keys of lost writes to older versions, until no lost write is left.
async fn fall_back(client: &AdminClient, name: &str, lost: u64) -> Result<()> {
    let (mut replaced, mut printed) = (0, Instant::now());
    loop {
        let (mut request, mut in_pass) = (DepartureRequest::of(name), 0);
        loop {
            let page = client.fall_back(&request).await?;
            in_pass += page.replaced;
            if printed.elapsed() >= PROGRESS_INTERVAL {
                printed = Instant::now();
                remark(format!("{} of {lost} keys have been reverted", replaced + in_pass));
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

async fn finish(client: &AdminClient, name: &str, progress: &mut Progress) -> Result<DepartureProgress> {
    let request = DepartureRequest::of(name);
    loop {
        let state = client.forget_datacenter(&request).await?;
        if state.state == "forgotten" {
            return Ok(state);
        }
        progress.show(&state.waits_for, None);
        tokio::time::sleep(POLL).await;
    }
}

impl Departure {
    fn of(
        name: &str,
        now: &DepartureProgress,
        agreed: &DepartureProgress,
        listed: Listed,
        report: Option<PathBuf>,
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
            report,
        }
    }
}

fn report(connection: &ConnectionArgs, departure: &Departure, waits_for: &[String]) -> Result<()> {
    if connection.json {
        return say_json(departure).map(drop);
    }
    let Departure { datacenter, lost_writes, replaced_by_older, known_until_ms, unknown_writes, .. } = departure;
    let until = time(*known_until_ms);
    let would = if departure.state == "forgotten" { "" } else { "would be " };
    let mut text = format!(
        "{datacenter} {would}forgotten. {lost_writes} writes {would}lost with their bytes; {replaced_by_older} of \
         their keys have an older version again.\nThe other datacenters know of every write that {datacenter} \
         acknowledged until {until}. Later writes may be lost without a trace"
    );
    if *unknown_writes > 0 {
        text += &format!(", at least {unknown_writes} of them");
    }
    text.push('.');
    if departure.undecodable > 0 {
        text += &format!(
            "\n{} more objects can't be read, because too few of their segments remain. They are kept, and return \
             503 until segments return, or until they are overwritten or deleted.",
            departure.undecodable
        );
    }
    for LostHistory { bucket, hold, objects, unknown_writes } in &departure.history {
        text += &format!("\n{bucket}, {hold}: {objects} objects {would}lost");
        if *unknown_writes {
            text += ", and possibly unknown writes, so all reads fail. `meridian bucket fork` or `restore` with \
                     --allow-incomplete recovers the rest";
        }
    }
    if let Some(path) = &departure.report {
        text += &format!("\nThe list: {}", path.display());
    }
    text += &on_one_disk(departure).map(|warning| format!("\n{warning}")).unwrap_or_default();
    for bucket in &departure.homes {
        text += &format!("\n{bucket} takes no writes until it has another home: meridian bucket set {bucket} --home …");
    }
    for disk in &departure.vdisks {
        text += &format!("\nThe virtual disk {disk} belongs to it: use `meridian vdisk failover`, then delete {disk}");
    }
    for reason in waits_for {
        text += &format!("\nNot final: {reason}");
    }
    say(text).map(drop)
}

/// Returns a warning if some data of the departing datacenter has only one copy left.
fn on_one_disk(departure: &Departure) -> Option<String> {
    let (bytes, name) = (departure.bytes_on_one_disk, &departure.datacenter);
    let text = || {
        format!("{} of the data of {name} is on a single disk until another datacenter copies it", short_bytes(bytes))
    };
    (bytes > 0).then(text)
}

/// Periodically prints what the command waits for, with a time estimate if the remaining bytes decrease.
struct Progress {
    printed: Option<Instant>,
    /// The first reported number of remaining bytes, and when it was reported. The time estimate is based on it.
    first: Option<(u64, Instant)>,
}

impl Progress {
    fn new() -> Self {
        Self { printed: None, first: None }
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
        remark(format!("waiting: {}{}", waits_for.join("; "), estimate.unwrap_or_default()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            vdisks: Vec::new(),
        };
        let listed = Listed { lost: 7, replaced_by_older: 2, undecodable: 0 };
        let departure = Departure::of("dc-a", &state("forgotten"), &state("lost"), listed, None);
        let text = serde_json::to_value(&departure).unwrap();
        assert_eq!((&text["lost_writes"], &text["unknown_writes"]), (&7.into(), &3.into()));
        assert_eq!((&text["state"], &text["bytes_on_one_disk"]), (&"forgotten".into(), &4096.into()));
    }
}
