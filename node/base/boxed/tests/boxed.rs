//! A boxed function behaves like the `async fn` from which it was made.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use async_trait::async_trait;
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

#[async_trait]
trait Words {
    type Count;
    fn separator(&self) -> char;
    async fn count(&self, text: &mut Text<'_>, range: (usize, usize)) -> Self::Count;
    async fn pause(&mut self, held: Arc<()>);
}

struct SplitAt<'s>(&'s char);

#[boxed]
impl Words for SplitAt<'_> {
    type Count = usize;

    fn separator(&self) -> char {
        *self.0
    }

    async fn count(&self, text: &mut Text<'_>, (start, end): (usize, usize)) -> Self::Count {
        text.0 = &text.0[start..end];
        text.0.split(self.separator()).count()
    }

    async fn pause(&mut self, _: Arc<()>) {
        std::future::pending().await
    }
}

#[test]
fn an_implementation_fits_a_trait_of_async_trait() {
    let (words, mut text): (&dyn Words<Count = usize>, _) = (&SplitAt(&' '), Text("a b c d"));
    assert_eq!(poll(words.count(&mut text, (2, 7))), Poll::Ready(3));
    assert_eq!(text.0, "b c d");
}

#[test]
fn the_future_of_a_trait_method_owns_an_argument_that_it_does_not_use() {
    let (mut words, held) = (SplitAt(&' '), Arc::new(()));
    let mut future = words.pause(Arc::clone(&held));
    assert!(future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    assert_eq!(Arc::strong_count(&held), 2);
    drop(future);
    assert_eq!(Arc::strong_count(&held), 1);
}
