//! Traces: spans of a sampled request, from the gateway to the other datacenters.
//!
//! A [`Tracer`] samples requests and sends their spans by OTLP. A [`Span`] measures an operation until the span goes
//! out of scope. A [`Parent`] is a handle for creating child spans. The handle is passed with the request. Inside one
//! task, [`current`] also returns the handle. A write to a partition carries the context of its span in the log entry,
//! so that other datacenters continue the trace.
//!
//! Only this crate uses OpenTelemetry. Spans are created explicitly, not derived from `tracing` spans, for two reasons.
//! A replica or another datacenter must continue a trace that began in another task. And a request that is not sampled
//! must cost nothing.
//!
//! Invariants: if no OTLP endpoint is configured, or if a request is not sampled, its spans allocate no memory and read
//! no clock. Spans never delay a request, and are discarded if the OTLP receiver does not accept them in time.

mod exporter;
mod sampling;
mod span;

pub use exporter::{TracesConfig, TracesError};
pub use span::{Parent, Span, Tracer, current};
