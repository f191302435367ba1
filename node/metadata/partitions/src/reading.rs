//! A query whose state is chosen, and whose reply can be fetched.
//!
//! A read has two steps, so that callers can limit the wait for a leader without limiting the time of a long query, and
//! can run the queries of many partitions on one thread.

use std::time::Duration;

use futures::FutureExt;
use meridian_index::query::{Effort, Query, QueryError, decode_reply};
use meridian_raft::ReadAt;
use meridian_store::GroupView;
use meridian_types::PartitionId;

use crate::MetaError;

/// A query, bound to a state of a partition on this node or on the partition's leader.
pub struct Reading<Q> {
    partition: PartitionId,
    query: Q,
    at: ReadAt,
}

impl<Q: Query> Reading<Q> {
    pub(crate) fn new(partition: PartitionId, query: Q, at: ReadAt) -> Self {
        Self { partition, query, at }
    }

    /// A query of a state that the caller has already.
    pub fn of_view(partition: PartitionId, query: Q, view: GroupView) -> Self {
        Self::new(partition, query, ReadAt::Here(view))
    }

    /// The state, if it is on this node.
    pub fn view(&self) -> Option<&GroupView> {
        match &self.at {
            ReadAt::Here(view) => Some(view),
            ReadAt::There(_) | ReadAt::Replied(_) => None,
        }
    }

    /// Runs the query, or waits for the leader's reply. Only a lookup runs on the calling thread.
    ///
    /// # Errors
    /// `Damaged` if a row can't be read, `Unavailable` if the leader's reply does not arrive.
    pub async fn reply(self) -> Result<Q::Reply, MetaError> {
        let Self { partition, query, at } = self;
        let effort = query.effort();
        match at {
            ReadAt::Here(view) if effort == Effort::Lookup => run(partition, &query, &view),
            ReadAt::Here(view) => on_blocking_thread(partition, move || run(partition, &query, &view)).await?,
            ReadAt::Replied(reply) => decode_reply::<Q>(&reply).map_err(|error| failure(partition, error)),
            ReadAt::There(sent) => {
                let reply = sent.reply(deadline(effort)).boxed().await;
                let reply = reply.map_err(|error| MetaError::Unavailable { partition, reason: error.to_string() })?;
                decode_reply::<Q>(&reply).map_err(|error| failure(partition, error))
            }
        }
    }

    /// The replies of `readings`, in their order. The queries on this node share one blocking thread.
    ///
    /// # Errors
    /// The first error of `reply`.
    pub async fn replies(readings: Vec<Self>) -> Result<Vec<Q::Reply>, MetaError> {
        let Some(partition) = readings.first().map(|first| first.partition) else { return Ok(Vec::new()) };
        let is_here: Vec<bool> = readings.iter().map(|reading| reading.view().is_some()).collect();
        let (here, there): (Vec<Self>, Vec<Self>) = readings.into_iter().partition(|reading| reading.view().is_some());
        let here = on_blocking_thread(partition, move || {
            let replies = here.iter().filter_map(|it| Some(run(it.partition, &it.query, it.view()?)));
            replies.collect::<Result<Vec<_>, _>>()
        });
        let there = futures::future::try_join_all(there.into_iter().map(Self::reply));
        let (here, there) = futures::future::try_join(here, there).await?;
        let (mut here, mut there) = (here?.into_iter(), there.into_iter());
        Ok(is_here.into_iter().filter_map(|is_here| if is_here { here.next() } else { there.next() }).collect())
    }
}

/// How long the leader may take for a query. The channel notices a dead leader much sooner.
fn deadline(effort: Effort) -> Duration {
    Duration::from_secs(match effort {
        Effort::Lookup => 5,
        Effort::Range => 60,
        Effort::Partition => 3600,
    })
}

fn run<Q: Query>(partition: PartitionId, query: &Q, view: &GroupView) -> Result<Q::Reply, MetaError> {
    query.run(view).map_err(|error| failure(partition, error.into()))
}

fn failure(partition: PartitionId, error: QueryError) -> MetaError {
    match error {
        QueryError::NoHistory(reason) => MetaError::Unavailable { partition, reason },
        QueryError::Unreadable(reason) => MetaError::Damaged { partition, reason },
    }
}

async fn on_blocking_thread<T: Send + 'static>(
    partition: PartitionId,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, MetaError> {
    meridian_env::spawn_blocking(work).await.map_err(|error| match error.is_panic() {
        true => MetaError::Damaged { partition, reason: error.to_string() },
        false => MetaError::Stopped,
    })
}
