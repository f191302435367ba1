//! Tests of `stream`.

use bytes::Bytes;
use meridian_types::{DatacenterId, EntryHash, Incarnation, LogPosition, Sequence, Stamp, Timestamp};
use proptest::prelude::*;

use super::*;
use crate::{CursorVector, LogEntry, LogHead};

fn origin() -> DatacenterId {
    DatacenterId::new(1).unwrap()
}

/// Entry `sequence` of the origin's log, stamped with ten times its number.
fn entry(sequence: u64) -> Bytes {
    let entry = LogEntry {
        stamp: Stamp::new(Timestamp::from_raw(sequence * 10), origin()),
        incarnation: Incarnation(1),
        sequence: Sequence(sequence),
        cursors: CursorVector::new(),
        mutation: Bytes::from_static(b"m"),
        trace: None,
        requester: None,
        is_decided: false,
    };
    Bytes::from(entry.encode())
}

/// The cursor after the first `count` entries.
fn cursor(count: u64) -> Cursor {
    if count == 0 {
        return Cursor::start(origin());
    }
    let hash = (1..=count).fold(EntryHash::START, |hash, sequence| hash.chain(&entry(sequence)));
    let position = LogPosition { origin: origin(), incarnation: Incarnation(1), sequence: Sequence(count), hash };
    Cursor { position, applied_through: Timestamp::from_raw(count * 10) }
}

/// Entries `after + 1 ..= through` of a log that ends at `through`.
fn batch(after: u64, through: u64) -> Batch {
    let head = LogHead { position: cursor(through).position, closed: cursor(through).applied_through };
    Batch::new(origin(), cursor(after).position, (after + 1..=through).map(entry).collect(), &head).unwrap()
}

fn step(stream: &mut Stream, now_ms: u64, event: Event) -> Vec<Effect> {
    let mut effects = vec![];
    stream.step(now_ms, event, &mut effects);
    effects
}

/// A stream that has applied `count` entries and is pulling the next batch.
fn pulling(count: u64) -> Stream {
    let mut stream = Stream::new();
    step(&mut stream, 0, Event::Started { cursor: cursor(count) });
    stream
}

/// A stream that applies entries `count + 1 ..= through` as its first proposal, and is pulling the next batch.
fn applying(count: u64, through: u64) -> Stream {
    let mut stream = pulling(count);
    let effects = step(&mut stream, 0, Event::Pulled(batch(count, through)));
    assert_eq!(effects, [propose(0, count, through), pull(through), Effect::Report(StreamState::Applying)]);
    stream
}

fn propose(number: u64, after: u64, through: u64) -> Effect {
    Effect::Propose { number, batch: batch(after, through) }
}

fn applied(number: u64, count: u64) -> Event {
    Event::Applied { number, cursor: cursor(count) }
}

fn pull(count: u64) -> Effect {
    Effect::Pull { cursor: cursor(count) }
}

fn failed(reason: &str) -> Event {
    Event::PullFailed { reason: reason.to_owned() }
}

#[test]
fn streams_pull_the_next_batch_while_applying() {
    let mut stream = Stream::new();
    assert_eq!((stream.state(), stream.cursor()), (&StreamState::Stopped, None));
    let effects = step(&mut stream, 0, Event::Started { cursor: cursor(0) });
    assert_eq!(effects, [pull(0), Effect::Report(StreamState::Pulling)]);
    let effects = step(&mut stream, 1, Event::Pulled(batch(0, 3)));
    assert_eq!(effects, [propose(0, 0, 3), pull(3), Effect::Report(StreamState::Applying)]);
    let effects = step(&mut stream, 2, Event::Pulled(batch(3, 5)));
    assert_eq!(effects, [propose(1, 3, 5), pull(5)]);
    assert_eq!((stream.cursor(), stream.pulling()), (Some(&cursor(0)), Some(&cursor(5))));
    assert_eq!(step(&mut stream, 3, applied(0, 3)), []);
    assert_eq!(stream.cursor(), Some(&cursor(3)));
    assert_eq!(step(&mut stream, 4, applied(1, 5)), [Effect::Report(StreamState::Pulling)]);
    assert_eq!((stream.cursor(), stream.pulling()), (Some(&cursor(5)), Some(&cursor(5))));
}

#[test]
fn pending_batches_are_bounded_in_number() {
    let mut stream = pulling(0);
    let most = BATCHES_IN_FLIGHT_MAX as u64;
    for count in 0..most {
        let effects = step(&mut stream, 1, Event::Pulled(batch(count, count + 1)));
        assert_eq!(effects[0], propose(count, count, count + 1));
        assert_eq!(effects.contains(&pull(count + 1)), count + 1 < most, "{count}");
    }
    assert_eq!(stream.pulling(), None);
    assert_eq!(step(&mut stream, 2, Event::Pulled(batch(most, most + 1))), [], "no pull was in flight");
    assert_eq!(step(&mut stream, 3, applied(0, 1)), [pull(most)]);
}

#[test]
fn pending_batches_are_bounded_in_bytes() {
    let large = |sequence: u64| {
        let entry = LogEntry {
            stamp: Stamp::new(Timestamp::from_raw(sequence * 10), origin()),
            incarnation: Incarnation(1),
            sequence: Sequence(sequence),
            cursors: CursorVector::new(),
            mutation: Bytes::from(vec![0; LOG_BATCH_SIZE_MAX]),
            trace: None,
            requester: None,
            is_decided: false,
        };
        Bytes::from(entry.encode())
    };
    let mut stream = pulling(0);
    let first = Batch { entries: vec![large(1)], ..batch(0, 0) };
    let reached = check_batch(&cursor(0), &first).unwrap().cursor;
    let effects = step(&mut stream, 1, Event::Pulled(first));
    assert_eq!(effects[1], Effect::Pull { cursor: reached });
    let second = Batch { after: reached.position, entries: vec![large(2)], ..batch(0, 0) };
    let effects = step(&mut stream, 2, Event::Pulled(second));
    assert_eq!(effects.len(), 1, "pulled although the byte limit is reached: {effects:?}");
    let effects = step(&mut stream, 3, Event::Applied { number: 0, cursor: reached });
    assert!(matches!(effects[..], [Effect::Pull { .. }]), "{effects:?}");
}

#[test]
fn responses_to_proposals_may_arrive_out_of_order() {
    let mut stream = applying(0, 3);
    step(&mut stream, 1, Event::Pulled(batch(3, 5)));
    assert_eq!(step(&mut stream, 2, applied(1, 5)), [Effect::Report(StreamState::Pulling)], "must cover batch 0");
    assert_eq!(step(&mut stream, 3, applied(0, 3)), []);
    assert_eq!(stream.cursor(), Some(&cursor(5)));
}

#[test]
fn after_a_rejected_batch_the_stream_returns_to_the_committed_cursor() {
    let mut stream = applying(0, 3);
    step(&mut stream, 1, Event::Pulled(batch(3, 5)));
    step(&mut stream, 1, Event::Pulled(batch(5, 6)));
    step(&mut stream, 2, applied(0, 3));
    let effects = step(&mut stream, 3, Event::Rejected { number: 1, reason: "unknown version".into() });
    assert_eq!(effects[0], Effect::Retry { after_ms: HELD_RETRY_MS });
    assert_eq!((stream.cursor(), stream.pulling()), (Some(&cursor(3)), None));
    // `apply` ignores the batch after the rejected one. Then the response to the earlier pull arrives late.
    assert_eq!(step(&mut stream, 4, applied(2, 3)), []);
    assert_eq!(step(&mut stream, 5, Event::Pulled(batch(6, 7))), []);
    let until = 3 + HELD_RETRY_MS;
    assert_eq!(step(&mut stream, until, Event::Tick), [pull(3)]);
    assert_eq!(step(&mut stream, until, Event::Pulled(batch(3, 5))), [propose(3, 3, 5)], "must not pull ahead");
    let effects = step(&mut stream, until, applied(3, 5));
    assert_eq!(effects, [pull(5), Effect::Report(StreamState::Pulling)]);
}

#[test]
fn a_batch_that_was_applied_despite_a_reported_failure_is_not_pulled_again() {
    let mut stream = applying(0, 3);
    step(&mut stream, 1, Event::Pulled(batch(3, 5)));
    let effects = step(&mut stream, 2, Event::ApplyFailed { number: 0, reason: "its outcome is unknown".into() });
    assert_eq!(effects[0], Effect::Retry { after_ms: BACKOFF_MS_MIN });
    assert_eq!(step(&mut stream, 3, applied(1, 5)), [], "a late result must cause no effect while the stream waits");
    assert_eq!(step(&mut stream, 2 + BACKOFF_MS_MIN, Event::Tick), [pull(5)]);
}

#[test]
fn after_a_change_of_history_the_stream_pulls_from_the_committed_cursor() {
    let mut stream = applying(0, 3);
    let mut other = batch(3, 5);
    other.after.hash = EntryHash([7; 16]);
    step(&mut stream, 1, Event::Pulled(other));
    assert!(matches!(stream.state(), StreamState::Held { reason: HoldReason::BadEntry(_), .. }), "{stream:?}");
    step(&mut stream, 2, applied(0, 3));
    assert_eq!(step(&mut stream, 1 + HELD_RETRY_MS, Event::Tick), [pull(3)]);

    // The source has lost entries that the stream has received but not applied yet. So the source refuses the next
    // pull, which starts after these entries.
    let mut stream = applying(0, 3);
    let effects = step(&mut stream, 1, Event::Refused { reason: "beyond the head".into() });
    assert_eq!(effects[0], Effect::Retry { after_ms: HELD_RETRY_MS });
    assert_eq!(step(&mut stream, 1 + HELD_RETRY_MS, Event::Tick), [pull(0)]);
}

#[test]
fn a_failed_pull_does_not_cancel_pending_proposals() {
    let mut stream = applying(0, 3);
    step(&mut stream, 1, failed("unreachable"));
    step(&mut stream, 2, applied(0, 3));
    assert_eq!(step(&mut stream, 1 + BACKOFF_MS_MIN, Event::Tick), [pull(3)]);
}

#[test]
fn an_empty_batch_is_proposed_only_if_it_advances_the_closed_timestamp() {
    let mut stream = pulling(3);
    assert_eq!(step(&mut stream, 5, Event::Pulled(batch(3, 3))), [pull(3)]);
    let closed = Batch { closed: Timestamp::from_raw(99), ..batch(3, 3) };
    let effects = step(&mut stream, 6, Event::Pulled(closed.clone()));
    assert_eq!(effects[0], Effect::Propose { number: 0, batch: closed });
}

#[test]
fn unexpected_events_are_ignored() {
    let mut stopped = Stream::new();
    let mut pulls = pulling(3);
    for event in [Event::Tick, Event::Pulled(batch(3, 5)), failed("late"), Event::NeedsFullSync, applied(0, 5)] {
        assert_eq!(step(&mut stopped, 1, event.clone()), [], "{event:?}");
    }
    let skewed = Event::Skewed { number: 0, ahead_ms: 9 };
    let rejected = Event::Rejected { number: 0, reason: "late".into() };
    for event in [Event::Tick, applied(0, 3), skewed, rejected] {
        assert_eq!(step(&mut pulls, 1, event.clone()), [], "{event:?}");
    }
}

#[test]
fn lost_leadership_stops_the_stream_until_it_is_restarted() {
    let mut stream = applying(3, 5);
    assert_eq!(step(&mut stream, 1, Event::LeadershipLost), [Effect::Report(StreamState::Stopped)]);
    assert_eq!(stream.cursor(), None);
    assert_eq!(step(&mut stream, 2, applied(0, 5)), [], "a late response must be ignored");
    let effects = step(&mut stream, 3, Event::Started { cursor: cursor(4) });
    assert_eq!(effects[0], pull(4));
    let late = Event::Rejected { number: 0, reason: "from before the restart".into() };
    for event in [applied(0, 9), late] {
        assert_eq!(step(&mut stream, 4, event), []);
    }
    assert_eq!(step(&mut stream, 5, Event::Pulled(batch(4, 6)))[0], propose(1, 4, 6));
}

#[test]
fn failed_pulls_are_retried_with_exponential_backoff() {
    let mut stream = pulling(3);
    let mut now_ms = 0;
    let mut waits = vec![];
    for attempts in 1..=8 {
        let effects = step(&mut stream, now_ms, failed("unreachable"));
        let Effect::Retry { after_ms } = effects[0] else { panic!("{effects:?}") };
        let shown = StreamState::Backoff { retry_at_ms: now_ms + after_ms, attempts, reason: "unreachable".into() };
        assert_eq!(effects[1..], [Effect::Report(shown)]);
        waits.push(after_ms);
        now_ms += after_ms;
        assert_eq!(step(&mut stream, now_ms, Event::Tick), [pull(3)], "a retry must not clear the shown failure");
    }
    assert_eq!(waits, [100, 200, 400, 800, 1600, 2000, 2000, 2000]);
    let effects = step(&mut stream, now_ms, Event::Pulled(batch(3, 3)));
    assert_eq!(effects, [pull(3), Effect::Report(StreamState::Pulling)]);
    let effects = step(&mut stream, now_ms, failed("again"));
    assert_eq!(effects[0], Effect::Retry { after_ms: 100 }, "a success must reset the backoff");
}

#[test]
fn early_ticks_wait_for_the_remaining_time() {
    let mut stream = pulling(3);
    step(&mut stream, 1000, failed("unreachable"));
    assert_eq!(step(&mut stream, 1099, Event::Tick), [Effect::Retry { after_ms: 1 }]);
    assert_eq!(step(&mut stream, 1100, Event::Tick), [pull(3)]);
}

#[test]
fn proposals_with_an_unknown_outcome_are_pulled_and_proposed_again() {
    let mut stream = applying(3, 5);
    let effects = step(&mut stream, 0, Event::ApplyFailed { number: 0, reason: "leader lost".into() });
    assert_eq!(effects[0], Effect::Retry { after_ms: 100 });
    assert_eq!(step(&mut stream, 100, Event::Tick), [pull(3)]);
    assert_eq!(step(&mut stream, 101, Event::Pulled(batch(3, 5))), [propose(1, 3, 5)]);
    // The batch had been applied: `apply` ignores the duplicate and returns its cursor (entry-never-skipped).
    let effects = step(&mut stream, 102, applied(1, 5));
    assert_eq!(effects, [pull(5), Effect::Report(StreamState::Pulling)]);
}

#[test]
fn batches_without_progress_are_retried_with_backoff() {
    let mut stream = applying(3, 5);
    let effects = step(&mut stream, 0, applied(0, 3));
    assert_eq!(effects[0], Effect::Retry { after_ms: 100 });
    assert!(matches!(stream.state(), StreamState::Backoff { attempts: 1, .. }));
}

#[test]
fn a_skewed_stamp_holds_the_stream_and_reports_the_difference() {
    let mut stream = applying(3, 5);
    let effects = step(&mut stream, 0, Event::Skewed { number: 0, ahead_ms: 700 });
    let reason = HoldReason::Skewed { ahead_ms: 700 };
    let held = StreamState::Held { retry_at_ms: 700, reason };
    assert_eq!(effects, [Effect::Retry { after_ms: 700 }, Effect::Report(held.clone())]);
    assert_eq!(step(&mut stream, 700, Event::Tick), [pull(3)]);
    assert_eq!(step(&mut stream, 701, Event::Pulled(batch(3, 5))), [propose(1, 3, 5)]);
    assert_eq!(stream.state(), &held, "a retry alone must not clear the hold");
    let effects = step(&mut stream, 702, applied(1, 5));
    assert_eq!(effects[1..], [Effect::Report(StreamState::Pulling)]);
}

#[test]
fn the_retry_delay_is_bounded_for_any_clock_skew() {
    let mut stream = applying(3, 5);
    let effects = step(&mut stream, 0, Event::Skewed { number: 0, ahead_ms: u64::MAX });
    assert_eq!(effects[0], Effect::Retry { after_ms: HELD_RETRY_MS });
    let mut stream = applying(3, 5);
    let effects = step(&mut stream, 0, Event::Skewed { number: 0, ahead_ms: 0 });
    assert_eq!(effects[0], Effect::Retry { after_ms: BACKOFF_MS_MIN });
}

#[test]
fn a_gap_holds_the_stream_and_is_not_proposed() {
    let mut stream = pulling(3);
    let effects = step(&mut stream, 0, Event::Pulled(batch(4, 6)));
    assert_eq!(effects[0], Effect::Retry { after_ms: HELD_RETRY_MS });
    assert!(matches!(stream.state(), StreamState::Held { reason: HoldReason::Gap(_), .. }), "{stream:?}");

    let mut stream = pulling(3);
    let mut with_hole = batch(3, 6);
    with_hole.entries.remove(1);
    step(&mut stream, 0, Event::Pulled(with_hole));
    assert!(matches!(stream.state(), StreamState::Held { reason: HoldReason::Gap(_), .. }), "{stream:?}");
}

#[test]
fn late_responses_to_an_older_pull_cause_a_new_pull() {
    let mut stream = pulling(3);
    let effects = step(&mut stream, 0, Event::Pulled(batch(1, 3)));
    assert_eq!(effects[0], Effect::Retry { after_ms: BACKOFF_MS_MIN });
    assert_eq!(step(&mut stream, 100, Event::Tick), [pull(3)]);
}

#[test]
fn a_damaged_entry_or_a_diverged_history_holds_the_stream() {
    let mut damaged = batch(3, 5);
    damaged.entries[1] = Bytes::from_static(b"\x02\x01nonsense");
    let mut other_history = batch(3, 5);
    other_history.after.hash = EntryHash([1; 16]);
    for bad in [damaged, other_history] {
        let mut stream = pulling(3);
        let effects = step(&mut stream, 0, Event::Pulled(bad));
        assert_eq!(effects[0], Effect::Retry { after_ms: HELD_RETRY_MS });
        assert!(matches!(stream.state(), StreamState::Held { reason: HoldReason::BadEntry(_), .. }), "{stream:?}");
        step(&mut stream, HELD_RETRY_MS, Event::Tick);
        let effects = step(&mut stream, HELD_RETRY_MS, Event::Pulled(batch(3, 5)));
        assert_eq!(effects, [propose(0, 3, 5)], "a valid batch must be proposed on the retry");
    }
}

#[test]
fn rejections_by_apply_or_the_source_hold_the_stream_with_their_reason() {
    let mut stream = applying(3, 5);
    step(&mut stream, 0, Event::Rejected { number: 0, reason: "unknown version".into() });
    let reason = HoldReason::BadEntry("unknown version".into());
    assert_eq!(stream.state(), &StreamState::Held { retry_at_ms: HELD_RETRY_MS, reason });
    for (event, reason) in [
        (Event::Refused { reason: "beyond the head".into() }, HoldReason::Refused("beyond the head".into())),
        (Event::NeedsFullSync, HoldReason::NeedsFullSync),
    ] {
        let mut stream = pulling(3);
        step(&mut stream, 0, event);
        assert_eq!(stream.state(), &StreamState::Held { retry_at_ms: HELD_RETRY_MS, reason });
    }
}

#[test]
fn link_failures_do_not_replace_the_reason_of_a_held_stream() {
    let mut stream = pulling(3);
    step(&mut stream, 0, Event::NeedsFullSync);
    step(&mut stream, 5_000, Event::Tick);
    step(&mut stream, 5_001, failed("unreachable"));
    assert_eq!(stream.state(), &StreamState::Held { retry_at_ms: 10_001, reason: HoldReason::NeedsFullSync });
}

/// What happens when the test performs the stream's next effect, such as a pull or a proposal.
#[derive(Debug, Clone, Copy)]
enum Fate {
    Works,
    Fails,
    /// Applied, but the response is lost.
    ResponseLost,
    Restart,
    Refuse,
}

proptest! {
    /// Despite failures, lost responses, reordered batches and restarts, every entry is applied once and in order. The
    /// stream reaches the head once nothing fails any more, and at most one pull is in flight.
    #[test]
    fn every_entry_is_applied_once_and_in_order(
        fates in prop::collection::vec(
            (
                prop_oneof![
                    6 => Just(Fate::Works), 1 => Just(Fate::Fails), 1 => Just(Fate::ResponseLost),
                    1 => Just(Fate::Restart), 1 => Just(Fate::Refuse)
                ],
                0..8usize,
            ),
            0..80,
        ),
        batch_length in 1..4u64,
    ) {
        const HEAD: u64 = 24;
        let mut stream = Stream::new();
        let mut committed = cursor(0);
        let mut applied: Vec<u64> = vec![];
        let mut now_ms = 0;
        let mut fates = fates.into_iter();
        let mut under_way = step(&mut stream, now_ms, Event::Started { cursor: committed });
        for _ in 0..2000 {
            under_way.retain(|effect| !matches!(effect, Effect::Report(_)));
            let count = |is: fn(&Effect) -> bool| under_way.iter().filter(|effect| is(effect)).count();
            prop_assert!(count(|effect| matches!(effect, Effect::Pull { .. })) <= 1, "{:?}", under_way);
            if committed.position.sequence.0 == HEAD && fates.len() == 0 {
                break;
            }
            prop_assert!(!under_way.is_empty(), "the stream is stuck: {stream:?}");
            let (fate, which) = fates.next().unwrap_or((Fate::Works, 0));
            let event = match (under_way.remove(which % under_way.len()), fate) {
                (_, Fate::Restart) => {
                    // Responses to calls in flight are lost; some of the batches may still be applied.
                    under_way.clear();
                    step(&mut stream, now_ms, Event::LeadershipLost);
                    Event::Started { cursor: committed }
                }
                (Effect::Pull { .. }, Fate::Fails | Fate::ResponseLost) => failed("unreachable"),
                (Effect::Pull { .. }, Fate::Refuse) => Event::Refused { reason: "not today".into() },
                (Effect::Pull { cursor }, Fate::Works) => {
                    let after = cursor.position.sequence.0;
                    Event::Pulled(batch(after, (after + batch_length).min(HEAD)))
                }
                (Effect::Propose { number, .. }, Fate::Fails) => {
                    Event::ApplyFailed { number, reason: "no leader".into() }
                }
                (Effect::Propose { number, .. }, Fate::Refuse) => Event::Skewed { number, ahead_ms: 600 },
                (Effect::Propose { number, batch }, fate) => {
                    if let Ok(checked) = check_batch(&committed, &batch) {
                        applied.extend(checked.entries.iter().map(|(entry, ..)| entry.sequence.0));
                        committed = checked.cursor;
                    }
                    match fate {
                        Fate::ResponseLost => Event::ApplyFailed { number, reason: "reply lost".into() },
                        _ => Event::Applied { number, cursor: committed },
                    }
                }
                (Effect::Retry { after_ms }, _) => {
                    now_ms += after_ms;
                    Event::Tick
                }
                (Effect::Report(_), _) => unreachable!("filtered above"),
            };
            let effects = step(&mut stream, now_ms, event);
            if effects.iter().any(|effect| matches!(effect, Effect::Retry { .. })) {
                // The stream has returned to its committed cursor, so the test discards the pull in flight.
                under_way.retain(|effect| !matches!(effect, Effect::Pull { .. }));
            }
            under_way.extend(effects);
        }
        prop_assert_eq!(applied, (1..=HEAD).collect::<Vec<_>>());
    }
}
