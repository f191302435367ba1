//! Tests of the supervisor. They run in simulated time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use meridian_env::Backoff;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::{Next, WorkError, Worker, WorkerState, Workers};

const SECOND: Duration = Duration::from_secs(1);

/// Records in which seconds something happened.
#[derive(Clone)]
struct Times(Instant, Arc<Mutex<Vec<u64>>>);

impl Times {
    fn new() -> Self {
        Self(Instant::now(), Arc::default())
    }

    fn note(&self) {
        self.1.lock().push(self.0.elapsed().as_secs());
    }

    fn seconds(&self) -> Vec<u64> {
        self.1.lock().clone()
    }
}

/// Returns prepared outcomes, and notes when each step ends.
struct Scripted {
    outcomes: VecDeque<Result<Next, &'static str>>,
    step_time: Duration,
    is_interruptible: bool,
    work: Arc<Notify>,
    times: Times,
}

fn scripted(outcomes: &[Result<Next, &'static str>], times: &Times) -> Scripted {
    let (outcomes, times) = (outcomes.iter().copied().collect(), times.clone());
    Scripted { outcomes, step_time: Duration::ZERO, is_interruptible: true, work: Arc::default(), times }
}

impl Worker for Scripted {
    fn name(&self) -> String {
        "scripted".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        sleep(self.step_time).await;
        self.times.note();
        Ok(self.outcomes.pop_front().unwrap_or(Ok(Next::Done))?)
    }

    async fn wait_for_work(&mut self) {
        self.work.notified().await;
    }

    fn status(&self) -> Option<String> {
        Some(format!("{} left", self.outcomes.len()))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(SECOND, 4 * SECOND)
    }

    fn is_interruptible(&self) -> bool {
        self.is_interruptible
    }
}

#[tokio::test(start_paused = true)]
async fn steps_follow_the_requested_pace_and_new_work_ends_a_pause() {
    let (workers, times) = (Workers::for_tests(), Times::new());
    let worker = scripted(&[Next::Now, Next::After(SECOND), Next::Idle, Next::After(99 * SECOND)].map(Ok), &times);
    let work = Arc::clone(&worker.work);
    let running = workers.spawn(worker);
    for _ in 0..2 {
        sleep(10 * SECOND).await;
        assert_eq!(workers.list()[0].state, WorkerState::Idle);
        work.notify_one();
    }
    running.await.unwrap();
    assert_eq!(times.seconds(), [0, 0, 1, 10, 20]);
    assert_eq!(workers.list(), []);
}

#[tokio::test(start_paused = true)]
async fn failures_are_listed_and_lengthen_the_pause_until_a_success() {
    let (workers, times) = (Workers::for_tests(), Times::new());
    let full = Err("disk full");
    workers.spawn(scripted(&[full, full, full, full, Ok(Next::Now), Err("timeout"), Ok(Next::Idle)], &times));
    sleep(5 * SECOND).await;
    let report = workers.list().remove(0);
    assert!(report.keeps_failing());
    assert_eq!((report.state, report.status.as_deref()), (WorkerState::Retrying, Some("4 left")));
    assert_eq!((report.last_error.as_deref(), report.last_error_age_ms), (Some("disk full"), Some(2000)));
    sleep(60 * SECOND).await;
    let report = workers.list().remove(0);
    assert_eq!((report.failures, report.consecutive_failures, report.last_error.as_deref()), (5, 0, Some("timeout")));
    assert_eq!(times.seconds(), [0, 1, 3, 7, 11, 11, 12]);
}

#[tokio::test(start_paused = true)]
async fn periodic_jobs_keep_their_pace_when_they_fail() {
    let (workers, early, late) = (Workers::for_tests(), Times::new(), Times::new());
    let job = |times: Times| {
        move || {
            times.note();
            async { Err("no".into()) }
        }
    };
    workers.now_and_every("early", 2 * SECOND, job(early.clone()));
    workers.every("late", 2 * SECOND, job(late.clone()));
    sleep(7 * SECOND).await;
    assert_eq!((early.seconds(), late.seconds()), (vec![0, 2, 4, 6], vec![2, 4, 6]));
}

#[tokio::test]
async fn every_panic_reaches_the_handler() {
    let messages = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&messages);
    let workers = Workers::new(move |message| seen.lock().push(message.to_owned())).group();
    workers.now_and_every("job", SECOND, || async { panic!("one") }).await.unwrap();
    workers.task("task", async { panic!("{}", SECOND.as_secs() + 1) }).await.unwrap();
    workers.thread("thread", || panic!("three")).unwrap().join().unwrap();
    let expected = [("job", "one"), ("task", "2"), ("thread", "three")];
    assert_eq!(*messages.lock(), expected.map(|(name, text)| format!("the worker \"{name}\" panicked: {text}")));
    assert_eq!(workers.list(), []);
}

#[tokio::test(start_paused = true)]
async fn a_group_stops_alone_or_with_its_parent_and_releases_what_it_owns() {
    let (workers, owned) = (Workers::for_tests(), Arc::new(()));
    let groups = ["a", "b", "c", "d"].map(|name| {
        let (group, owned) = (workers.group(), Arc::clone(&owned));
        let running = group.run(name, |_| async move {
            std::future::pending::<()>().await;
            drop(owned);
        });
        (group, running)
    });
    groups[0].0.shutdown().await;
    assert_eq!(Arc::strong_count(&owned), 4);
    drop(groups[1].0.stop_on_drop());
    groups[2].1.abort();
    sleep(SECOND).await;
    assert_eq!(workers.list().into_iter().map(|report| report.name).collect::<Vec<_>>(), ["d"]);
    workers.shutdown().await;
    assert_eq!(Arc::strong_count(&owned), 1);
    workers.task("late", async { unreachable!() }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_graceful_workers_until_the_grace_time_is_over() {
    let (workers, times) = (Workers::for_tests(), Times::new());
    workers.spawn(Scripted { step_time: 2 * SECOND, ..scripted(&[], &times) });
    workers.spawn(Scripted { step_time: 3 * SECOND, is_interruptible: false, ..scripted(&[Ok(Next::Now)], &times) });
    for seconds in [4, 99] {
        let (stopped, times) = (workers.stopped(), times.clone());
        workers.group().run_to_end("server", |_| async move {
            stopped.await;
            sleep(seconds * SECOND).await;
            times.note();
        });
    }
    sleep(SECOND).await;
    assert!(!workers.shutdown_within(10 * SECOND).await);
    assert_eq!((times.seconds(), times.0.elapsed().as_secs()), (vec![3, 5], 11));
    assert_eq!(workers.list(), []);
}
