//! Trace spans for sampled writes that arrive from other datacenters. Each write has two spans. The first, "entry
//! arrives", lasts until the write's log entry is applied. The second, "bytes arrive", lasts until its bytes have
//! arrived too. The log entry carries the trace context of the original write.
//!
//! Invariants: An entry is decoded and measured only if a tracer is set and the entry has a trace context. The number
//! of writes that are traced at the same time is limited.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use meridian_replicator::{Batch, LogEntry};
use meridian_traces::{Span, Traced, Tracer};
use meridian_types::{PartitionId, Timestamp};
use meridian_workers::Workers;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::lanes::Lanes;
use crate::peers::Source;

/// The maximum number of open "bytes arrive" spans. Further writes get no such span.
const WAITS_MAX: usize = 64;
/// At most this many entries of one batch get spans.
const ENTRIES_IN_BATCH_MAX: usize = 16;
/// The longest wait for bytes, and the pause between checks.
const BYTES_WAIT: Duration = Duration::from_secs(60);
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// What a node needs for these spans.
pub(crate) struct ArrivalTraces {
    tracer: OnceLock<Tracer>,
    permits: Arc<Semaphore>,
}

impl Default for ArrivalTraces {
    fn default() -> Self {
        Self { tracer: OnceLock::new(), permits: Arc::new(Semaphore::new(WAITS_MAX)) }
    }
}

impl Lanes {
    /// Starts recording spans for sampled writes that arrive from other datacenters. Calls after the first have no
    /// effect.
    pub fn trace_arrivals(&self, tracer: Tracer) {
        let _ = self.arrival_traces.tracer.set(tracer);
    }
}

impl ArrivalTraces {
    /// Begins the spans of a batch that is about to be applied.
    pub fn begin(&self, partition: PartitionId, batch: &Batch) -> Arrivals {
        let Some(tracer) = self.tracer.get().filter(|tracer| tracer.is_on()) else { return Arrivals::default() };
        let traced = batch.entries.iter().filter(|entry| LogEntry::is_traced(entry)).take(ENTRIES_IN_BATCH_MAX);
        let spans = traced.filter_map(|entry| {
            let entry = LogEntry::decode(entry).ok()?;
            let span = tracer.continued("entry arrives", entry.trace?);
            span.set_number("meridian.partition", partition.0.into());
            Some((span, entry.stamp.timestamp))
        });
        Arrivals(spans.collect())
    }
}

/// The spans of one batch, with the times of their writes.
#[derive(Default)]
pub(crate) struct Arrivals(Vec<(Span, Timestamp)>);

impl Arrivals {
    /// Call this after the batch has been applied. Ends the spans of the batch, and begins a "bytes arrive" span for
    /// each write.
    pub fn applied(self, lanes: &Arc<Lanes>, source: &Arc<Source>, workers: &Workers) {
        for (span, written) in self.0 {
            let Ok(permit) = Arc::clone(&lanes.arrival_traces.permits).try_acquire_owned() else { continue };
            let bytes = span.parent().child("bytes arrive");
            let (lanes, source) = (Arc::clone(lanes), Arc::clone(source));
            workers.task("span of arriving bytes", async move {
                let began = Instant::now();
                while lanes.watermarks.of(&source).1 < written {
                    if began.elapsed() > BYTES_WAIT || lanes.local.is_stopping() {
                        bytes.fail("the bytes have not arrived in time");
                        break;
                    }
                    tokio::time::sleep(LOOK_INTERVAL).await;
                }
                drop((bytes, permit));
            });
        }
    }

    /// Marks the spans as failed, because the batch could not be applied.
    pub fn failed(self, reason: &str) {
        self.0.into_iter().for_each(|(span, _)| span.fail(reason));
    }
}
