//! The state of one request, from the arrival of its headers to its access-log line. The state is stored in the
//! request's extensions, and the library s3s passes the extensions to the operation.
//!
//! Invariants: each field is set once, by the stage that determines it; if reading the body fails several times, only
//! the first failure is kept.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::Extensions;
use meridian_events::AuditEntry;
use meridian_http_listener::{ClientSlot, Connection, KeyLimits, KeyPermit, Peer};
use meridian_object::{Attributes, BucketRow, RequestTrace};
use meridian_types::{DatacenterId, TraceParent};
use meridian_upload_bodies::{ChunkedError, Trailers};
use parking_lot::Mutex;
use s3s::S3Error;
use tokio::sync::Notify;

use crate::protocol::logged_head::{LoggedDeletion, LoggedHead};
use crate::protocol::principal::Principal;
use crate::protocol::target::Target;
use crate::protocol::trailers::TrailerFault;

/// Why a request's body could not be read to its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BodyFault {
    /// The client sent no byte for longer than the idle timeout.
    Idle,
    /// Fewer bytes than announced, or no terminal chunk.
    Incomplete,
    /// The `aws-chunked` frames or trailers can't be parsed.
    Framing,
    Trailer(TrailerFault),
    /// More bytes than announced.
    TooLong,
    PayloadHash,
    ChunkSignature,
    /// The connection broke.
    Disconnected(String),
}

impl From<ChunkedError> for BodyFault {
    fn from(error: ChunkedError) -> Self {
        match error {
            ChunkedError::Incomplete => Self::Incomplete,
            ChunkedError::Framing => Self::Framing,
            ChunkedError::Signature => Self::ChunkSignature,
        }
    }
}

/// One request.
#[derive(Debug)]
pub(crate) struct RequestContext {
    pub id: String,
    /// The bucket and key that the request names.
    pub target: Target,
    operation: OnceLock<&'static str>,
    principal: OnceLock<Arc<Principal>>,
    /// The client's IP address.
    pub peer: Option<IpAddr>,
    /// The client's address, and whether its connection uses TLS.
    pub client: Option<Peer>,
    /// Whether the request came over TLS.
    pub secure: bool,
    /// Records what the request reads and writes.
    trace: OnceLock<RequestTrace>,
    /// The span that identifies the request in a distributed trace. If the request is sampled here, this is the
    /// gateway's own span. Otherwise it is the span that the client sent.
    trace_parent: OnceLock<TraceParent>,
    /// The connection of the request.
    pub connection: Connection,
    pub body: BodyState,
    pub granted: Granted,
    pub log: BucketLogFields,
    pub outcome: Outcome,
    slots: Slots,
}

impl RequestContext {
    #[cfg(test)]
    pub fn new(id: String, peer: Option<Peer>) -> Arc<Self> {
        Self::on(Connection::default(), id, peer, Target::default())
    }

    /// The context of a request that came on this connection.
    pub fn on(connection: Connection, id: String, peer: Option<Peer>, target: Target) -> Arc<Self> {
        Arc::new(Self {
            id,
            target,
            connection,
            peer: peer.map(|peer| peer.address.ip()),
            client: peer,
            secure: peer.is_some_and(|peer| peer.is_secure()),
            trace: OnceLock::new(),
            trace_parent: OnceLock::new(),
            operation: OnceLock::new(),
            principal: OnceLock::new(),
            body: BodyState::default(),
            granted: Granted::default(),
            log: BucketLogFields::default(),
            outcome: Outcome::default(),
            slots: Slots::default(),
        })
    }

    /// `"-"` until the request is routed.
    pub fn operation(&self) -> &'static str {
        self.operation.get().copied().unwrap_or("-")
    }

    pub fn set_operation(&self, name: &'static str) {
        let _ = self.operation.set(name);
    }

    pub fn principal(&self) -> Option<&Arc<Principal>> {
        self.principal.get()
    }

    pub fn set_principal(&self, principal: Arc<Principal>) {
        let _ = self.principal.set(principal);
    }

    /// The request's trace. Before `set_trace`, this is a trace that records nothing.
    pub fn trace(&self) -> RequestTrace {
        self.trace.get().cloned().unwrap_or_default()
    }

    pub fn set_trace(&self, trace: RequestTrace) {
        let _ = self.trace.set(trace);
    }

    /// `None` if neither the client nor this gateway traces the request.
    pub fn trace_parent(&self) -> Option<TraceParent> {
        self.trace_parent.get().copied()
    }

    pub fn set_trace_parent(&self, parent: TraceParent) {
        let _ = self.trace_parent.set(parent);
    }

    /// The id of the distributed trace as 32 hex digits, for logs and error messages.
    pub fn trace_id(&self) -> Option<String> {
        self.trace_parent().map(|parent| parent.context.trace_id())
    }

    /// The request's slot in the concurrency limit of its access key, once its signature was verified.
    pub fn key_permit(&self) -> Option<&Arc<KeyPermit>> {
        self.slots.permit.get()
    }

    /// Acquires a slot in the concurrency limit of an access key, after the request's signature was verified. Returns
    /// false if the access key has no free slot, or if the port's remaining connection slots are reserved for
    /// administrators.
    pub fn take_permit(&self, limits: &Arc<KeyLimits>, access_key: &str, principal: &Principal) -> bool {
        let account = (!principal.is_admin()).then(|| principal.owner());
        if !self.connection.authenticated(account) {
            return false;
        }
        let Some(permit) = limits.acquire(access_key, account) else { return false };
        let _ = self.slots.permit.set(Arc::new(permit));
        if let Some(slot) = self.slots.unauthenticated.get() {
            slot.leave();
        }
        true
    }

    /// Stores the request's slot in the concurrency limit for requests that are not authenticated yet.
    pub fn set_unauthenticated(&self, slot: ClientSlot) {
        let _ = self.slots.unauthenticated.set(slot);
    }

    /// Records how many bytes of an unauthenticated body are in memory. Returns false if there is no room for these
    /// bytes.
    pub fn hold(&self, bytes: usize) -> bool {
        self.slots.unauthenticated.get().is_some_and(|slot| slot.hold(bytes))
    }
}

/// What is known about the body of a request.
#[derive(Debug, Default)]
pub(crate) struct BodyState {
    /// The XML body, for decisions that depend on it.
    xml: OnceLock<Bytes>,
    /// The trailers of an `aws-chunked` body.
    trailers: OnceLock<Trailers>,
    fault: OnceLock<BodyFault>,
    ended: AtomicBool,
}

impl BodyState {
    pub fn xml(&self) -> Option<&Bytes> {
        self.xml.get()
    }

    pub fn set_xml(&self, body: Bytes) {
        let _ = self.xml.set(body);
    }

    /// The value of a trailer, once the body has been read.
    pub fn trailer(&self, wanted: &str) -> Option<&str> {
        self.trailers.get()?.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
    }

    pub fn set_trailers(&self, trailers: Trailers) {
        let _ = self.trailers.set(trailers);
    }

    pub fn fault(&self) -> Option<&BodyFault> {
        self.fault.get()
    }

    /// The first fault is kept: later ones are its consequences.
    pub fn set_fault(&self, fault: BodyFault) {
        let _ = self.fault.set(fault);
    }

    /// Whether the body was read to its end.
    pub fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    pub fn set_ended(&self) {
        self.ended.store(true, Ordering::Release);
    }
}

/// What the authorisation of a request has found and decided.
#[derive(Debug, Default)]
pub(crate) struct Granted {
    /// The bucket that the request is authorised for.
    bucket: OnceLock<Arc<BucketRow>>,
    /// The attributes of the current version, if the request keeps them (`auth::kept`).
    kept: OnceLock<Box<Attributes>>,
    /// For DeleteObjects: the positions, in the request's list, of the keys that the sender may not delete.
    denied: OnceLock<HashSet<usize>>,
    /// For ListBuckets: the only buckets that the sender may see. Not set if it may see all buckets of its account.
    usable_buckets: OnceLock<HashSet<String>>,
    /// Set if the requester pays.
    charged: AtomicBool,
    concealer: OnceLock<Concealer>,
}

/// Removes the attributes of an object that the sender may not see.
pub(crate) struct Concealer(pub Box<dyn Fn(&mut Attributes) + Send + Sync>);

impl std::fmt::Debug for Concealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Concealer")
    }
}

impl Granted {
    pub fn bucket(&self) -> Option<&Arc<BucketRow>> {
        self.bucket.get()
    }

    pub fn set_bucket(&self, row: Arc<BucketRow>) {
        let _ = self.bucket.set(row);
    }

    pub fn kept(&self) -> Option<&Attributes> {
        self.kept.get().map(Box::as_ref)
    }

    pub fn set_kept(&self, attributes: Attributes) {
        let _ = self.kept.set(Box::new(attributes));
    }

    /// Whether the key at this position of a DeleteObjects may not be deleted.
    pub fn is_denied(&self, position: usize) -> bool {
        self.denied.get().is_some_and(|denied| denied.contains(&position))
    }

    pub fn set_denied(&self, places: HashSet<usize>) {
        let _ = self.denied.set(places);
    }

    pub fn usable_buckets(&self) -> Option<&HashSet<String>> {
        self.usable_buckets.get()
    }

    pub fn set_usable_buckets(&self, names: HashSet<String>) {
        let _ = self.usable_buckets.set(names);
    }

    pub fn set_concealer(&self, concealer: Concealer) {
        let _ = self.concealer.set(concealer);
    }

    /// Removes what a GET or HEAD must not show to its sender.
    pub fn conceal(&self, attributes: &mut Attributes) {
        if let Some(Concealer(conceal)) = self.concealer.get() {
            conceal(attributes);
        }
    }

    /// Whether the requester has agreed to pay.
    pub fn is_charged(&self) -> bool {
        self.charged.load(Ordering::Relaxed)
    }

    pub fn set_charged(&self) {
        self.charged.store(true, Ordering::Relaxed);
    }
}

/// What the access log of the request's bucket needs.
#[derive(Debug, Default)]
pub(crate) struct BucketLogFields {
    /// The request's fields for the bucket's access log. It is set only if the bucket has such a log.
    head: OnceLock<LoggedHead>,
    /// The keys of a DeleteObjects, for the bucket's access log.
    deletions: OnceLock<Vec<LoggedDeletion>>,
}

impl BucketLogFields {
    pub fn head(&self) -> Option<&LoggedHead> {
        self.head.get()
    }

    pub fn set_head(&self, head: LoggedHead) {
        let _ = self.head.set(head);
    }

    pub fn deletions(&self) -> &[LoggedDeletion] {
        self.deletions.get().map_or(&[], Vec::as_slice)
    }

    pub fn set_deletions(&self, deletions: Vec<LoggedDeletion>) {
        let _ = self.deletions.set(deletions);
    }
}

/// What an operation reports to the stages that send its response.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The header name of the precondition that failed.
    condition: OnceLock<&'static str>,
    /// Notified when a potentially slow operation has begun.
    working: Notify,
    /// Set if the request's causal token (a record of the writes that the client has seen) covers writes that have not
    /// arrived here yet. The value is the datacenter that accepted those writes.
    behind: OnceLock<DatacenterId>,
    /// The error of the operation. It is stored here, because s3s would keep only its code and message.
    failure: Mutex<Option<S3Error>>,
    audited: Mutex<Option<Box<AuditEntry>>>,
}

impl Outcome {
    pub fn condition(&self) -> Option<&'static str> {
        self.condition.get().copied()
    }

    pub fn set_condition(&self, header: &'static str) {
        let _ = self.condition.set(header);
    }

    /// Signals that the request has been authorised and read, and that the operation may take long.
    /// `server::keep_alive` may then begin the response before the result is known.
    pub fn set_working(&self) {
        self.working.notify_one();
    }

    /// Waits for `set_working`. Only one caller may wait.
    pub async fn working(&self) {
        self.working.notified().await;
    }

    pub fn behind(&self) -> Option<DatacenterId> {
        self.behind.get().copied()
    }

    pub fn set_behind(&self, datacenter: DatacenterId) {
        let _ = self.behind.set(datacenter);
    }

    pub fn set_audited(&self, entry: AuditEntry) {
        *self.audited.lock() = Some(Box::new(entry));
    }

    /// Adds a detail to the request's record in the audit trail, if it has one.
    pub fn note_result(&self, name: &str, value: &str) {
        if let Some(entry) = self.audited.lock().as_mut() {
            entry.note(name, value);
        }
    }

    pub fn take_audited(&self) -> Option<Box<AuditEntry>> {
        self.audited.lock().take()
    }

    pub fn take_failure(&self) -> Option<S3Error> {
        self.failure.lock().take()
    }

    pub fn set_failure(&self, failure: S3Error) {
        *self.failure.lock() = Some(failure);
    }
}

/// The request's slots in the limits on concurrent requests.
#[derive(Debug, Default)]
struct Slots {
    /// The request's slot in the concurrency limit of the access key that signed it.
    permit: OnceLock<Arc<KeyPermit>>,
    /// The request's slot in the concurrency limit for requests that are not authenticated yet, if it has such a slot.
    unauthenticated: OnceLock<ClientSlot>,
}

/// The context that `server::respond` attached to the request.
pub(crate) fn context_of(extensions: &Extensions) -> Option<&Arc<RequestContext>> {
    extensions.get::<Arc<RequestContext>>()
}

/// Signals the start of an operation that may take long.
pub(crate) fn set_working(extensions: &Extensions) {
    if let Some(context) = context_of(extensions) {
        context.outcome.set_working();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_body_fault_is_kept() {
        let context = RequestContext::new("1".to_owned(), None);
        context.body.set_fault(BodyFault::Idle);
        context.body.set_fault(BodyFault::Incomplete);
        assert_eq!((context.body.fault(), context.operation()), (Some(&BodyFault::Idle), "-"));
    }
}
