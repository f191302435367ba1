//! Starts and stops the tasks of one kind of job.
//!
//! Invariant: after each round, exactly the wanted tasks run. One that has ended is started again if it is wanted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_rows::Rows;
use meridian_workers::{Next, WorkError, Worker, Workers};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

pub trait Dispatch: Send + 'static {
    /// A job, or its share in one partition.
    type Task: Ord + Clone + Send;
    /// In the list of workers.
    const NAME: &'static str;
    /// Between two rounds.
    const PAUSE: Duration;
    /// Whether a change of the catalog ends the pause.
    const FOLLOWS_CATALOG: bool = false;

    /// Changes `tasks` from those that run to those that this node should run. They also count after an error.
    fn choose(&mut self, tasks: &mut BTreeSet<Self::Task>) -> impl Future<Output = Result<(), WorkError>> + Send;

    /// The task is aborted when it is no longer chosen.
    fn start(&mut self, task: &Self::Task, workers: &Workers) -> JoinHandle<()>;
}

pub fn dispatch(kind: impl Dispatch, rows: &Rows, workers: &Workers) {
    let (rows, running) = (rows.clone(), BTreeMap::new());
    workers.spawn(Dispatcher { kind, rows, workers: workers.clone(), running, advanced: None });
}

struct Dispatcher<Kind: Dispatch> {
    kind: Kind,
    rows: Rows,
    workers: Workers,
    running: BTreeMap<Kind::Task, AbortOnDropHandle<()>>,
    advanced: Option<watch::Receiver<u64>>,
}

impl<Kind: Dispatch> Worker for Dispatcher<Kind> {
    fn name(&self) -> String {
        Kind::NAME.to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        self.advanced = self.rows.meta().catalog_advanced().filter(|_| Kind::FOLLOWS_CATALOG);
        self.advanced.iter_mut().for_each(watch::Receiver::mark_unchanged);
        self.running.retain(|_, task| !task.is_finished());
        let mut tasks = self.running.keys().cloned().collect();
        let outcome = self.kind.choose(&mut tasks).await;
        self.running.retain(|task, _| tasks.contains(task));
        for task in tasks {
            let start = |task: &_| AbortOnDropHandle::new(self.kind.start(task, &self.workers));
            self.running.entry(task).or_insert_with_key(start);
        }
        outcome.map(|()| Next::After(Kind::PAUSE))
    }

    async fn wait_for_work(&mut self) {
        if let Some(advanced) = &mut self.advanced
            && advanced.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}
