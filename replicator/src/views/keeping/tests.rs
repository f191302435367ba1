//! The views that a keeper proposes. The model `failover` in `chaos` tests their safety.

use super::*;

fn dc(id: u8) -> DatacenterId {
    DatacenterId::new(id).unwrap()
}

fn set(ids: &[u8]) -> BTreeSet<DatacenterId> {
    ids.iter().copied().map(dc).collect()
}

/// The decider is 1, and 3 keeps no copies.
fn outlook(own: u8, silent_ms: [u64; 3]) -> Outlook {
    let presence = |silent_ms| Presence { silent_ms, last: Some((Incarnation(0), 0)) };
    let (members, copies) = ((1..).map(dc).zip(silent_ms.map(presence)).collect(), set(&[1, 2]));
    let (own, decider, needed, caught_up) = (dc(own), dc(1), set(&[1]), set(&[]));
    Outlook { own, decider, is_wanted: true, members, copies, needed, is_agreed: true, caught_up }
}

fn ready() -> View {
    let (keeper, mut view) = (Outlook { caught_up: set(&[1, 2]), ..outlook(1, [0; 3]) }, None);
    while let Some(next) = keeper.next_view(view.as_ref()) {
        view = Some(next);
    }
    view.unwrap()
}

#[test]
fn the_decider_begins_when_all_members_respond() {
    assert_eq!(outlook(1, [0, 0, 1]).next_view(None), None);
    assert_eq!(outlook(2, [0; 3]).next_view(None), None);
    let view = ready();
    assert_eq!((view.reign.number, view.in_step, view.joining, view.voters.len()), (1, set(&[1, 2]), set(&[]), 3));
}

#[test]
fn the_decider_drops_its_standby_sooner_than_that_takes_over() {
    let view = ready();
    let dropped = outlook(1, [0, SILENT_MS, 0]).next_view(Some(&view)).unwrap();
    assert_eq!((&dropped.in_step, &dropped.reign), (&set(&[1]), &view.reign));
    assert_eq!(outlook(2, [SILENT_MS, 0, 0]).next_view(Some(&view)), None);
    let taken = outlook(2, [SUCCEED_MS, 0, 0]).next_view(Some(&view)).unwrap();
    assert_eq!((taken.in_step, taken.reign.heir, taken.reign.deposed), (set(&[2]), dc(2), set(&[1])));
    for (own, view) in [(2, &dropped), (3, &view)] {
        assert_eq!(outlook(own, [SUCCEED_MS, 0, 0]).next_view(Some(view)), None, "{own} is not in step");
    }
}

#[test]
fn a_standby_that_lags_or_has_lost_its_disks_is_not_in_step() {
    for (last, joining) in [((Incarnation(0), LAG_MS_MAX + 1), set(&[])), ((Incarnation(1), 0), set(&[2]))] {
        let mut keeper = outlook(1, [0; 3]);
        keeper.members.insert(dc(2), Presence { silent_ms: 0, last: Some(last) });
        let next = keeper.next_view(Some(&ready())).unwrap();
        assert_eq!((next.in_step, next.joining, next.voters[&dc(2)]), (set(&[1]), joining, last.0));
    }
}

#[test]
fn failover_ends_with_its_setting_or_with_the_third_datacenter() {
    let mut shrunk = outlook(1, [0; 3]);
    shrunk.members.remove(&dc(3));
    for keeper in [shrunk, Outlook { is_wanted: false, ..outlook(1, [0; 3]) }] {
        let off = keeper.next_view(Some(&ready())).unwrap();
        assert!(off.is_off() && keeper.next_view(Some(&off)).is_none());
    }
}
