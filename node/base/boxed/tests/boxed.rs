//! A boxed function behaves like the `async fn` from which it was made.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use meridian_boxed::boxed;

struct Text<'t>(&'t str);

/// Attributes and visibility are kept.
#[boxed]
pub(crate) async fn sum(
    mut sum: u32,
    a: &u32,
    b: &'static u32,
    text: Text<'_>,
) -> Result<u32, std::num::ParseIntError> {
    sum += a + b;
    Ok(sum + text.0.parse::<u32>()?)
}

#[boxed]
async fn count(calls: &mut Cell<u32>) {
    calls.set(calls.get() + 1);
}

fn poll<T>(mut future: Pin<Box<dyn Future<Output = T> + Send + '_>>) -> Poll<T> {
    future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn arguments_may_borrow() {
    let (two, four) = (2, "4".to_owned());
    assert_eq!(poll(sum(1, &two, &3, Text(&four))), Poll::Ready(Ok(10)));
    assert!(matches!(poll(sum(1, &two, &3, Text("x"))), Poll::Ready(Err(_))));
}

#[test]
fn nothing_runs_before_the_first_poll() {
    let mut calls = Cell::new(0);
    drop(count(&mut calls));
    assert_eq!(poll(count(&mut calls)), Poll::Ready(()));
    assert_eq!(calls.get(), 1);
}
