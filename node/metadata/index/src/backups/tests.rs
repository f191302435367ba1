//! Tests of the steps of a backup.

use super::*;
use crate::backups::planning::{BackupAttempt, BackupNews, BackupScope};
use crate::testing::{BUCKET, Group, dc, key, origin_at, put};
use crate::{Command, Operation, RecoveryOperation, Response};

fn scope() -> BackupScope {
    let (has_versions, is_write_back, is_inherited) = (false, false, false);
    BackupScope {
        id: 7,
        own: dc(1),
        bucket: BUCKET,
        prefix: String::new(),
        has_versions,
        has_rules: false,
        acknowledged_ms: 0,
        is_write_back,
        is_inherited,
        requests: 0,
    }
}

/// Takes all steps, and returns a successful attempt for each key that is due then.
fn run(group: &mut Group, now_ms: u64, mut attempts: Vec<BackupAttempt>) -> Vec<BackupAttempt> {
    let mut news = || BackupNews { now_ms, attempts: std::mem::take(&mut attempts), ..BackupNews::default() };
    while let Some(step) = scope().plan(&group.kv, news()).unwrap() {
        let command = Command::StepBackup { backup: 7, step: Some(Box::new(step)) };
        assert_eq!(group.apply(&command), Response::Progress { more: false });
        assert_eq!(group.apply(&command), Response::Progress { more: true }, "a step applies once");
    }
    let due = scope().due(&group.kv, now_ms, 100).unwrap();
    due.into_iter().map(|(key, entry)| BackupAttempt { key, entry, began_ms: now_ms, left: None }).collect()
}

fn is_confirmed(group: &Group, name: &str) -> bool {
    backed_up(&group.kv, dc(1), 7, BUCKET, &key(name)).unwrap().is_some()
}

#[test]
fn a_key_is_confirmed_only_by_an_attempt_that_began_after_its_last_change() {
    let (mut here, mut there) = (Group::new(1), Group::new(2));
    here.propose(put("a", 1));
    let first = run(&mut here, 0, Vec::new());
    there.propose(put("a", 2));
    here.pull(&there);
    run(&mut here, 0, Vec::new());
    let second = run(&mut here, 0, first);
    assert!(!is_confirmed(&here, "a"));
    assert!(run(&mut here, 0, second).is_empty() && is_confirmed(&here, "a"));
    assert_eq!(backlog(&here.kv, &scope()).unwrap(), BackupBacklog::default());
    here.propose(put("a", 3));
    assert!(!is_confirmed(&here, "a") && backlog(&here.kv, &scope()).unwrap().counts[0] == 1);
}

#[test]
fn a_failed_key_is_retried_and_checked_again_after_late_requests() {
    let mut group = Group::new(1);
    group.propose(put("a", 1));
    let mut attempts = run(&mut group, 0, Vec::new());
    attempts[0].left = Some((BackupState::Failed, "refused".to_owned()));
    assert!(run(&mut group, 0, attempts).is_empty());
    assert_eq!(backlog(&group.kv, &scope()).unwrap().problem.unwrap(), "\"a\": refused");
    for now_ms in [1000, 61_000] {
        assert!(!is_confirmed(&group, "a"));
        let attempts = run(&mut group, now_ms, Vec::new());
        assert!(run(&mut group, now_ms, attempts).is_empty());
    }
    assert!(is_confirmed(&group, "a"));
}

#[test]
fn a_gap_is_compared_page_by_page_and_a_dropped_backup_confirms_nothing() {
    let mut group = Group::new(1);
    run(&mut group, 0, Vec::new());
    (0..1200).for_each(|number| drop(group.propose(put(&format!("k{number}"), number))));
    while group.apply(&Command::CutLog { origin: dc(1), through: origin_at(1199) })
        == (Response::Progress { more: true })
    {}
    assert_eq!(backlog(&group.kv, &scope()).unwrap().oldest_ms, Some(0));
    let (mut attempts, mut seen) = (run(&mut group, 0, Vec::new()), std::collections::BTreeSet::new());
    while !attempts.is_empty() {
        seen.extend(attempts.iter().map(|attempt| attempt.key.clone()));
        attempts = run(&mut group, 0, attempts);
    }
    assert_eq!(seen.len(), 1200);
    (0..600).for_each(|number| drop(group.propose(put(&format!("k{number}"), 2000 + number))));
    run(&mut group, 0, Vec::new());
    while group.apply(&Command::StepBackup { backup: 7, step: None }) == (Response::Progress { more: true }) {
        assert!(!is_confirmed(&group, "k0"));
    }
    assert!(progress(&group.kv, 7).unwrap().is_none() && scope().due(&group.kv, 0, 9).unwrap().is_empty());
}

#[test]
fn a_gap_is_listed_as_a_miss_if_objects_may_have_expired_in_it() {
    for has_rules in [false, true] {
        let mut group = Group::new(1);
        run(&mut group, 0, Vec::new());
        (0..3).for_each(|number| drop(group.propose(put("a", number))));
        group.apply(&Command::CutLog { origin: dc(1), through: origin_at(2) });
        let step = BackupScope { has_rules, ..scope() }.plan(&group.kv, BackupNews::default()).unwrap().map(Box::new);
        group.apply(&Command::StepBackup { backup: 7, step });
        assert_eq!(backlog(&group.kv, &scope()).unwrap().counts[BackupState::Missed as usize], u64::from(has_rules));
    }
}

#[test]
fn the_removal_of_a_lost_version_differs_from_that_of_a_client_in_every_datacenter() {
    for (remover, is_lost) in [(0, true), (0, false), (1, true), (1, false)] {
        let (mut here, mut there) = (Group::new(1), Group::new(2));
        here.propose(crate::testing::put_in(crate::VersionMode::Versioned, "a", 1));
        there.pull(&here);
        let attempts = run(&mut here, 0, Vec::new());
        assert!(run(&mut here, 0, attempts).is_empty());
        let ObjectVersion { version, stamp: lost, .. } = here.object("a").unwrap();
        let revert = Operation::Recovery(RecoveryOperation::FallBack {
            bucket: BUCKET,
            key: key("a"),
            version,
            lost,
            to: None,
            lost_with: Some(dc(3)),
        });
        let group = if remover == 0 { &mut here } else { &mut there };
        group.propose(if is_lost { revert.marked_as_fall_back() } else { crate::testing::remove("a", version).into() });
        here.pull(&there);
        assert_eq!(may_follow_loss(&here.kv, &scope(), &key("a")).unwrap(), is_lost, "before the log is read");
        assert_eq!(run(&mut here, 0, Vec::new())[0].entry.follows_loss, is_lost);
    }
}

#[test]
fn golden_bytes() {
    assert_eq!(hex::encode(postcard::to_stdvec(&RequestKind::FallBack).unwrap()), "03");
    let entry = BackupEntry {
        state: BackupState::Failed,
        at_ms: 2,
        revision: 3,
        size: 4,
        failures: 5,
        has_open_request: true,
        follows_loss: false,
        removal: None,
        reason: "r".to_owned(),
    };
    let mut bytes = entry.to_record();
    assert_eq!(hex::encode(&bytes[..bytes.len() - 4]), "b50101020304050100000172");
    assert_eq!(BackupEntry::from_record(&bytes).unwrap(), entry);
    bytes[3] ^= 1;
    assert!(BackupEntry::from_record(&bytes).is_err());
    let comparison = Some(crate::BackupComparison { passed: (2, 3), is_routine: true, ..Default::default() });
    let bytes =
        BackupProgress { revision: 9, comparison, requests: 4, backlog_bytes: 5, ..Default::default() }.to_record();
    assert_eq!(hex::encode(&bytes[..bytes.len() - 4]), "b40109000001000203010000040000000000000500");
    assert_eq!(hex::encode(keys::backup_order(7, 1, 2, "a")), "4b000000000000000701000000000000000261");
}
