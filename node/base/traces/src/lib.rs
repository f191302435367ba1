//! Traces: spans of a sampled request, from the gateway to the other datacenters.
//!
//! The spans are those of `tracing`, so the log lines inside a span carry its trace id. `tracing-opentelemetry` exports
//! them: the process adds [`layer`] to its subscriber. Each node has a [`Tracer`], which samples requests and sends
//! their spans by OTLP. Only this crate uses OpenTelemetry.
//!
//! Every span gets its [`Parent`] explicitly, because a trace continues in other tasks, in batches and in other
//! datacenters. A write to a partition carries the context of its span in the log entry.
//!
//! Invariants: if no OTLP endpoint is configured, or if a request is not sampled, no span is created. Spans never delay
//! a request, and are discarded if the OTLP receiver does not accept them in time.

mod exporter;
mod sampling;
mod span;

pub use exporter::{TracesConfig, TracesError, layer};
pub use span::{FILTER_DIRECTIVE, Parent, Traced, Tracer};
pub use tracing::{Instrument, Span};
