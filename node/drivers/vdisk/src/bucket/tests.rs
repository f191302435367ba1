//! Tests of the decisions of `BucketStore`. tests/clients/test_vdisks.py sends its requests to real nodes.

use super::*;

#[test]
fn only_a_node_can_say_that_an_object_is_missing_or_a_generation_has_ended() {
    let error = |status: u16, body: &'static str| {
        error_of(&Response::builder().status(status).body(Bytes::from(body)).unwrap(), true)
    };
    assert_eq!(error(404, "<Error><Code>NoSuchKey</Code></Error>"), StoreError::NotFound);
    assert_eq!(error(404, "<Error><Code>NoSuchBucket</Code></Error>"), StoreError::Fenced);
    assert_eq!(error(409, "<Error><Code>GenerationEnded</Code></Error>"), StoreError::Fenced);
    assert!(matches!(error(403, "<Error><Code>AccessDenied</Code></Error>"), StoreError::Refused(_)));
    for (status, body) in [(404, "<html/>"), (409, ""), (403, "<Error><Code>QuotaExceeded</Code></Error>")] {
        assert!(matches!(error(status, body), StoreError::Unavailable(_)), "{status}");
    }
    let alone = "<Error><Code>InvalidArgument</Code><ArgumentName>x-meridian-ack</ArgumentName></Error>";
    assert!(matches!(error(400, alone), StoreError::Unavailable(_)));
    assert!(document(b"<Error/>", "ListBucketResult").is_err());
}

#[test]
fn timeouts_move_on_once_and_lengthen_the_deadline_for_a_while() {
    let (now, timeout) = (Instant::now(), SendError::Timeout(DEADLINE_MIN));
    let first = Route { turn: 0, deadline: DEADLINE_MIN, needed: now };
    let mut route = first;
    (0..8).for_each(|_| route.note(first, Err(&timeout), now, now));
    route.note(route, Ok(true), now, now);
    assert_eq!((route.turn, route.deadline), (1, DEADLINE_MIN * 2));
    let later = now + DEADLINE_KEPT * 2;
    route.note(route, Ok(true), later, later);
    assert_eq!((route.turn, route.deadline), (1, DEADLINE_MIN));
    (0..20).for_each(|_| route.note(route, Err(&timeout), later, later));
    assert_eq!((route.turn, route.deadline), (21, DEADLINE_MAX));
}
