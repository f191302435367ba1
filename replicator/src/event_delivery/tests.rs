//! Tests of `event_delivery`, with a simulated log, a receiver that fails in every possible way, and leader changes.

use std::collections::BTreeSet;

use meridian_types::{Incarnation, Sequence};
use proptest::prelude::*;

use super::*;

fn at(sequence: u64) -> OriginCursor {
    OriginCursor { incarnation: Incarnation(0), sequence: Sequence(sequence) }
}

/// The result of a read that missed no entries. `after` is only used if entries were missed, so it is left at zero.
fn read(through: u64, events: usize) -> DeliveryEvent {
    DeliveryEvent::Read { after: at(0), through: at(through), events, missed: 0 }
}

fn refused() -> DeliveryEvent {
    DeliveryEvent::Refused { reason: "400".to_owned() }
}

fn failed() -> DeliveryEvent {
    DeliveryEvent::Failed { reason: "no response".to_owned() }
}

#[test]
fn the_cursor_moves_when_events_are_accepted() {
    let mut delivery = EventDelivery::new(DeliveryProgress::starting(at(3)));
    let first = DeliveryEffect::Read { after: at(3), events_max: EVENTS_IN_REQUEST_MAX };
    assert_eq!(delivery.step(0, DeliveryEvent::Tick), first);
    assert_eq!(delivery.step(0, read(9, 2)), DeliveryEffect::Send);
    assert_eq!(delivery.progress().through, at(3));
    let DeliveryEffect::Commit { progress } = delivery.step(5, DeliveryEvent::Accepted) else { panic!("no commit") };
    assert_eq!((progress.through, progress.accepted), (at(9), 2));
    let next = DeliveryEffect::Read { after: at(9), events_max: EVENTS_IN_REQUEST_MAX };
    assert_eq!(delivery.step(6, DeliveryEvent::Committed), next);
    // At the end of the log, the delivery waits for new entries.
    assert!(matches!(delivery.step(7, read(9, 0)), DeliveryEffect::Wait { for_entries: true, .. }));
}

#[test]
fn failed_requests_are_retried_indefinitely_with_growing_pauses() {
    let mut delivery = EventDelivery::new(DeliveryProgress::default());
    delivery.step(0, DeliveryEvent::Tick);
    assert_eq!(delivery.step(0, read(1, 1)), DeliveryEffect::Send);
    let (mut now_ms, mut last_ms) = (0, 0);
    for _ in 0..1000 {
        let DeliveryEffect::Wait { until_ms, for_entries: false } = delivery.step(now_ms, failed()) else {
            panic!("no pause")
        };
        assert!(until_ms - now_ms >= last_ms && until_ms - now_ms <= PAUSE_MS_MAX);
        assert!(matches!(delivery.step(now_ms, DeliveryEvent::Tick), DeliveryEffect::Wait { .. }), "pause ended early");
        last_ms = until_ms - now_ms;
        now_ms = until_ms;
        let again = DeliveryEffect::Read { after: at(0), events_max: EVENTS_IN_REQUEST_MAX };
        assert_eq!(delivery.step(now_ms, DeliveryEvent::Tick), again);
        assert_eq!(delivery.step(now_ms, read(1, 1)), DeliveryEffect::Send);
    }
    assert_eq!((last_ms, delivery.problem()), (PAUSE_MS_MAX, Some("no response")));
    delivery.step(now_ms, DeliveryEvent::Accepted);
    assert_eq!((delivery.progress().accepted, delivery.problem()), (1, None));
}

/// Advances the time to the next attempt, confirms a commit if one is due, and returns the next effect.
fn resume(delivery: &mut EventDelivery, now_ms: &mut u64) -> DeliveryEffect {
    *now_ms += PAUSE_MS_MAX;
    match delivery.step(*now_ms, DeliveryEvent::Tick) {
        DeliveryEffect::Commit { .. } => delivery.step(*now_ms, DeliveryEvent::Committed),
        other => other,
    }
}

#[test]
fn only_the_event_that_is_always_refused_is_skipped() {
    let (mut delivery, mut now_ms) = (EventDelivery::new(DeliveryProgress::default()), 0);
    resume(&mut delivery, &mut now_ms);
    assert_eq!(delivery.step(now_ms, read(3, 3)), DeliveryEffect::Send);
    delivery.step(now_ms, refused());
    let one = DeliveryEffect::Read { after: at(0), events_max: 1 };
    for _ in 0..REFUSALS_MAX {
        assert_eq!(delivery.progress().refused, 0);
        assert_eq!(resume(&mut delivery, &mut now_ms), one);
        assert_eq!(delivery.step(now_ms, read(1, 1)), DeliveryEffect::Send);
        delivery.step(now_ms, refused());
    }
    assert_eq!((delivery.progress().refused, delivery.progress().through), (1, at(1)));
    assert!(delivery.problem().is_some());
    assert_eq!(resume(&mut delivery, &mut now_ms), DeliveryEffect::Read { after: at(1), events_max: 1 });
    assert_eq!(delivery.step(now_ms, read(3, 0)), DeliveryEffect::Read { after: at(3), events_max: 100 });
    assert_eq!(delivery.problem(), None, "a problem is shown although no event is pending");
}

#[test]
fn entries_that_were_removed_unread_are_counted_once() {
    let mut delivery = EventDelivery::new(DeliveryProgress::default());
    delivery.step(0, DeliveryEvent::Tick);
    let removed = DeliveryEvent::Read { after: at(5), through: at(6), events: 1, missed: 5 };
    assert!(matches!(delivery.step(0, removed), DeliveryEffect::Commit { .. }));
    assert_eq!(delivery.step(0, DeliveryEvent::Committed), DeliveryEffect::Send);
    delivery.step(0, failed());
    let again = DeliveryEffect::Read { after: at(5), events_max: EVENTS_IN_REQUEST_MAX };
    assert_eq!(resume(&mut delivery, &mut 0), again);
    assert_eq!(delivery.progress().missed, 5);
}

#[test]
fn the_cursor_is_committed_rarely_while_the_log_entries_have_no_events() {
    let mut delivery = EventDelivery::new(DeliveryProgress::default());
    delivery.step(0, DeliveryEvent::Tick);
    let mut commits = 0;
    for second in 1..=300 {
        let mut effect = delivery.step(second * 1000, read(second, 0));
        if let DeliveryEffect::Commit { .. } = effect {
            commits += 1;
            effect = delivery.step(second * 1000, DeliveryEvent::Committed);
        }
        assert!(matches!(effect, DeliveryEffect::Read { .. }), "{effect:?}");
    }
    assert!((1..=11).contains(&commits), "{commits}");
}

/// What happens at one step.
#[derive(Debug, Clone, Copy)]
enum Luck {
    Good,
    Fails,
    /// The receiver has accepted the events, but its response is lost.
    ResponseLost,
    /// The leader is replaced before it learns the result.
    LeaderReplaced,
}

fn any_luck() -> impl Strategy<Value = Luck> {
    prop_oneof![
        5 => Just(Luck::Good),
        1 => Just(Luck::Fails),
        1 => Just(Luck::ResponseLost),
        1 => Just(Luck::LeaderReplaced),
    ]
}

proptest! {
    /// Each event is accepted at least once, or counted as refused. Apart from duplicates, the events arrive in the
    /// order of the log.
    #[test]
    fn every_event_arrives_at_least_once_and_in_order(
        is_event in prop::collection::vec(any::<bool>(), 1..300),
        poison in prop::collection::btree_set(1u64..300, 0..3),
        luck in prop::collection::vec(any_luck(), 1..200),
    ) {
        let events: BTreeSet<u64> =
            is_event.iter().zip(1u64..).filter(|(is_event, _)| **is_event).map(|(_, sequence)| sequence).collect();
        let end = is_event.len() as u64;
        let mut committed = DeliveryProgress::default();
        let mut delivery = EventDelivery::new(committed);
        let (mut now_ms, mut sent, mut arrived) = (0u64, Vec::new(), Vec::new());
        let mut effect = delivery.step(now_ms, DeliveryEvent::Tick);
        let mut luck = luck.into_iter().chain(std::iter::repeat(Luck::Good));
        for step in 0.. {
            prop_assert!(step < 20_000, "it does not end: {delivery:?}");
            now_ms += 7;
            let luck = luck.next().unwrap_or(Luck::Good);
            if let Luck::LeaderReplaced = luck {
                if effect == DeliveryEffect::Send && !sent.iter().any(|event| poison.contains(event)) {
                    arrived.extend(sent.iter().copied());
                }
                delivery = EventDelivery::new(committed);
                effect = delivery.step(now_ms, DeliveryEvent::Tick);
                continue;
            }
            let event = match effect {
                DeliveryEffect::Read { after, events_max } => {
                    sent = events.range(after.sequence.0 + 1..).copied().take(events_max).collect();
                    let through = if sent.len() == events_max { sent[events_max - 1] } else { end };
                    read(through, sent.len())
                }
                DeliveryEffect::Send => match luck {
                    Luck::Fails => failed(),
                    _ if sent.iter().any(|event| poison.contains(event)) => refused(),
                    _ => {
                        arrived.extend(sent.iter().copied());
                        if let Luck::ResponseLost = luck { failed() } else { DeliveryEvent::Accepted }
                    }
                },
                DeliveryEffect::Commit { progress } => {
                    prop_assert!(progress.through >= committed.through);
                    committed = progress;
                    if let Luck::ResponseLost = luck { DeliveryEvent::NotCommitted } else { DeliveryEvent::Committed }
                }
                DeliveryEffect::Wait { .. } if committed.through == at(end) => break,
                DeliveryEffect::Wait { until_ms, .. } => {
                    now_ms = now_ms.max(until_ms);
                    DeliveryEvent::Tick
                }
            };
            effect = delivery.step(now_ms, event);
        }
        let known: BTreeSet<u64> = arrived.iter().copied().collect();
        let refused: BTreeSet<u64> = events.intersection(&poison).copied().collect();
        prop_assert_eq!(&known | &refused, events.clone());
        prop_assert!(committed.refused >= refused.len() as u64);
        let mut last = 0;
        for event in arrived {
            prop_assert!(event <= last + 1 || events.range(last + 1..event).all(|skipped| refused.contains(skipped)));
            last = last.max(event);
        }
    }
}
