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
    let presence = |silent_ms| Presence { silent_ms, last: Some((Incarnation(0), 0)), ..Presence::default() };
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
fn the_last_standby_may_lag_but_not_stall_fill_up_or_lose_its_disks() {
    let lagging = Presence { last: Some((Incarnation(0), LAG_MS_MAX + 1)), ..Presence::default() };
    let next = |presence, copies: &[u8]| {
        let (mut keeper, view) = (outlook(1, [0; 3]), View { in_step: set(copies), ..ready() });
        keeper.members.insert(dc(2), presence);
        let next = Outlook { copies: set(copies), ..keeper }.next_view(Some(&view));
        next.map(|next| (next.in_step, next.joining, next.voters[&dc(2)].0))
    };
    assert_eq!(next(lagging, &[1, 2]), None);
    assert_eq!(next(lagging, &[1, 2, 3]), Some((set(&[1, 3]), set(&[]), 0)));
    let healthy = Presence { last: Some((Incarnation(0), 0)), ..lagging };
    for dropped in [Presence { stalled_ms: STALL_MS_MAX + 1, ..lagging }, Presence { is_unfit: true, ..healthy }] {
        assert_eq!(next(dropped, &[1, 2]), Some((set(&[1]), set(&[]), 0)));
    }
    let rebuilt = Presence { last: Some((Incarnation(1), 0)), ..healthy };
    assert_eq!(next(rebuilt, &[1, 2]), Some((set(&[1]), set(&[2]), 1)));
}

#[test]
fn an_unfit_decider_is_relieved_by_a_fit_standby() {
    let relief = |unfit: &[u8]| {
        let mut keeper = outlook(1, [0; 3]);
        keeper.members.iter_mut().for_each(|(id, presence)| presence.is_unfit = set(unfit).contains(id));
        keeper.relief(&ready())
    };
    assert_eq!([relief(&[]), relief(&[1]), relief(&[1, 2])], [None, Some(dc(2)), None]);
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
