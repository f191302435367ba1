//! Serves the calls under `/v1/replica/` at the bulk port, which carries volume data between nodes. Only nodes of this
//! datacenter may call.
//!
//! Invariants: a call is processed only after its certificate, cluster, datacenter and destination node are checked.
//! The size of each body is bounded, and so is the total size of all bodies.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use meridian_streams::{Handler, PeerStreams};
use meridian_types::encoding::take_message;
use meridian_types::{Fid, NodeId};
use meridian_volume::{DELETES_IN_MESSAGE_MAX, ReplicaRole, VolumeError, VolumeLayout, VolumeStatus, encode_deletes};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use serde::Serialize;
use tonic::Status;

use crate::call::{AppendedResponse, Call, Verb};
use crate::deleting::decode_keys;
use crate::directory::Stage;
use crate::error::{Refusal, ReplicaError};
use crate::primary_replica::BATCH_SIZE_MAX;
use crate::protocol::secondary::Refused;
use crate::reading::has_all;
use crate::replicas::{Inner, Replicas};
use crate::secondary_replica::SecondaryCall;

/// Largest range of a volume in one response.
const RANGE_SIZE_MAX: u64 = 2 * meridian_volume::NEEDLE_SPAN_MAX;

/// An append can arrive before this node has applied the change to the volume registry that opens the volume. The
/// append then waits at most `OPENED_WAIT`, and checks the registry every `OPENED_PAUSE`.
const OPENED_WAIT: Duration = Duration::from_secs(1);
const OPENED_PAUSE: Duration = Duration::from_millis(10);

/// Handles a request at the bulk port, given the caller's certificate.
pub type PeerHandler = Arc<
    dyn Fn(Option<CertificateDer<'static>>, Request<Incoming>) -> BoxFuture<'static, Response<Full<Bytes>>>
        + Send
        + Sync,
>;

/// The data of a call.
enum CallBody {
    Unread(Incoming),
    /// The stream limits the memory of these.
    Received(Bytes),
}

impl Replicas {
    /// From now on, small calls to and from other nodes use `streams`.
    pub fn use_streams(&self, streams: &PeerStreams) {
        self.inner.peers.streams.get_or_init(|| streams.clone());
        let inner = Arc::downgrade(&self.inner);
        let handler: Handler = Arc::new(move |from, message| {
            let inner = inner.upgrade();
            Box::pin(async move {
                let replicas = Replicas { inner: inner.ok_or_else(|| Status::unavailable("the node has stopped"))? };
                let reply = replicas.reply_on_stream(from, message).await;
                reply.map_err(|refusal| Status::aborted(serde_json::to_string(&refusal).unwrap_or_default()))
            })
        });
        streams.handle(meridian_streams::Method::Volume, handler);
    }

    async fn reply_on_stream(&self, from: NodeId, message: Bytes) -> Result<Bytes, Refusal> {
        let (call, data) = take_message::<Call>(&message).map_err(|error| Refusal::Call(error.to_string()))?;
        self.inner.check_caller(&call, call.from == from)?;
        self.inner.perform(call, CallBody::Received(message.slice_ref(data)), self).await
    }

    /// The handler of the bulk port for requests under `PATH_PREFIX`.
    pub fn handler(&self) -> PeerHandler {
        let replicas = self.clone();
        Arc::new(move |certificate, request| {
            let replicas = replicas.clone();
            Box::pin(async move {
                match replicas.inner.reply(certificate, request, &replicas).await {
                    Ok(bytes) => Response::new(Full::new(bytes)),
                    Err(refusal) => {
                        let mut response = json_of(&refusal)
                            .map_or_else(|_| Response::default(), |bytes| Response::new(Full::new(bytes)));
                        *response.status_mut() = StatusCode::CONFLICT;
                        response
                    }
                }
            })
        })
    }
}

fn json_of<T: Serialize>(reply: &T) -> Result<Bytes, Refusal> {
    serde_json::to_vec(reply).map(Bytes::from).map_err(|error| Refusal::Failed(error.to_string()))
}

impl Inner {
    async fn reply(
        &self,
        certificate: Option<CertificateDer<'static>>,
        request: Request<Incoming>,
        replicas: &Replicas,
    ) -> Result<Bytes, Refusal> {
        if request.method() != Method::POST {
            return Err(Refusal::Call("only POST".to_owned()));
        }
        let call = Call::parse(request.uri().path(), request.uri().query().unwrap_or(""))?;
        self.check_caller(&call, certificate.is_some_and(|certificate| self.is_of(&certificate, call.from)))?;
        self.perform(call, CallBody::Unread(request.into_body()), replicas).await
    }

    async fn perform(&self, call: Call, body: CallBody, replicas: &Replicas) -> Result<Bytes, Refusal> {
        let Call { volume, generation, epoch, verb, .. } = call;
        let fid = |key, cookie| Fid { volume, key, cookie };
        if verb != Verb::Create && verb != Verb::Segment {
            self.status(&call)?;
        }
        match verb {
            Verb::Create => {
                let placement = self.peers.placement(volume).ok_or(Refusal::NoSuchVolume(volume))?;
                // seal-keeps-acknowledged: a lost replica is never replaced by an empty file.
                if placement.stage != Stage::Creating {
                    return Err(Refusal::CreationEnded(volume));
                }
                if (placement.epoch, placement.generation) != (epoch, generation) {
                    return Err(Refusal::Failed(format!("volume {volume} has another epoch or generation")));
                }
                self.create_here(&placement).await.map_err(|error| Refusal::from(&error))?;
                json_of(&())
            }
            Verb::Begin { session } => self.call_secondary(&call, SecondaryCall::Begin { session }).await,
            Verb::Notify { session, committed } => {
                self.call_secondary(&call, SecondaryCall::Notify { session, committed }).await
            }
            Verb::Write { session, offset, committed } => {
                let (data, _budget) = self.body(body).await?;
                self.call_secondary(&call, SecondaryCall::Append { session, offset, committed, data }).await
            }
            Verb::Append { key, cookie } => {
                let (data, _budget) = self.body(body).await?;
                self.append_here(replicas, &call, key, cookie, data).await
            }
            Verb::Read { key, cookie, start, end } => {
                let fid = fid(key, cookie);
                self.layouts.read(fid, start..end).await.map_err(|error| self.unread(fid, &error))
            }
            Verb::Size { key, cookie } => {
                let fid = fid(key, cookie);
                json_of(&self.layouts.needle_size(fid).await.map_err(|error| self.unread(fid, &error))?)
            }
            Verb::Delete { key, cookie } => {
                let fid = fid(key, cookie);
                self.layouts.delete(fid).await.map_err(|error| match error {
                    VolumeError::NoSuchNeedle(_) if self.is_unfinished_move(volume) => Refusal::NoSuchNeedle,
                    error => self.unread(fid, &error),
                })?;
                json_of(&())
            }
            Verb::DeleteAll { end } => {
                let (body, _budget) = self.body(body).await?;
                let keys = decode_keys(&body).ok_or_else(|| Refusal::Call("its body is not a key list".to_owned()))?;
                self.volumes.delete_keys(volume, keys, end).await.map_err(|error| Refusal::from(&error))?;
                json_of(&())
            }
            Verb::Range { offset, length } => {
                let size = length.min(RANGE_SIZE_MAX) as usize;
                self.layouts.stream(volume, generation, offset, size).await.map_err(|error| Refusal::from(&error))
            }
            Verb::Deletes { skip } => {
                let skip = usize::try_from(skip).unwrap_or(usize::MAX);
                let deletes = self.volumes.deletes(volume, generation, skip, DELETES_IN_MESSAGE_MAX).await;
                deletes.map(|deletes| encode_deletes(&deletes)).map_err(|error| Refusal::from(&error))
            }
            Verb::Segment => {
                let (message, _budget) = self.body(body).await?;
                Ok(self.layouts.serve_node(message).await?)
            }
            Verb::Fence => json_of(&self.fence_here(volume, epoch).await.map_err(|error| Refusal::from(&error))?),
            Verb::End { length } => {
                let placement = self.peers.placement(volume).ok_or(Refusal::NoSuchVolume(volume))?;
                let placement = crate::Placement { epoch, ..placement };
                self.end_here(&placement, length).await.map_err(|error| Refusal::from(&error))?;
                json_of(&())
            }
        }
    }

    fn check_caller(&self, call: &Call, has_certificate: bool) -> Result<(), Refusal> {
        let local = &self.config.local;
        if call.cluster != local.cluster {
            return Err(Refusal::OtherCluster);
        }
        if call.datacenter != local.datacenter {
            return Err(Refusal::OtherDatacenter(call.datacenter));
        }
        if call.to != local.node {
            return Err(Refusal::OtherNode(call.to));
        }
        if has_certificate {
            return Ok(());
        }
        Err(Refusal::OtherCertificate(call.from))
    }

    /// Whether a certificate belongs to `node` of this datacenter. The TLS handshake has already verified the
    /// certificate.
    fn is_of(&self, certificate: &CertificateDer<'_>, node: NodeId) -> bool {
        let Some(address) = self.peers.directory().and_then(|directory| directory.node(node)) else { return false };
        let (Ok(parsed), Ok(name)) =
            (ParsedCertificate::try_from(certificate), ServerName::try_from(address.server_name))
        else {
            return false;
        };
        verify_server_name(&parsed, &name).is_ok()
    }

    fn status(&self, call: &Call) -> Result<VolumeStatus, Refusal> {
        let status = self.volumes.state(call.volume).ok_or(Refusal::NoSuchVolume(call.volume))?;
        let current = status.header.generation;
        if current == call.generation { Ok(status) } else { Err(Refusal::WrongGeneration { current }) }
    }

    async fn call_secondary(&self, call: &Call, wanted: SecondaryCall) -> Result<Bytes, Refusal> {
        if let Some(placement) = self.peers.placement(call.volume)
            && placement.primary != call.from
        {
            return Err(Refusal::NotPrimary(call.from));
        }
        let secondary = self.secondary(call.volume).map_err(|error| match error {
            // The replica accepts no more appends, because the volume is sealed or being sealed. Sealing raises the
            // volume's epoch, so the refusal reports the current epoch.
            VolumeError::Sealed(_) => match self.volumes.state(call.volume) {
                Some(status) => Refusal::WrongEpoch { current: status.header.epoch, requested: call.epoch },
                None => Refusal::NoSuchVolume(call.volume),
            },
            error => Refusal::from(&error),
        })?;
        match secondary.call(call.epoch, wanted).await {
            Ok(end) => json_of(&end),
            Err(Refused::WrongEpoch { current, requested }) => Err(Refusal::WrongEpoch { current, requested }),
            Err(refused) => Err(Refusal::Protocol(refused)),
        }
    }

    async fn append_here(
        &self,
        replicas: &Replicas,
        call: &Call,
        key: meridian_types::NeedleKey,
        cookie: meridian_types::Cookie,
        data: Bytes,
    ) -> Result<Bytes, Refusal> {
        let status = self.status(call)?;
        if status.header.epoch != call.epoch {
            return Err(Refusal::WrongEpoch { current: status.header.epoch, requested: call.epoch });
        }
        if !matches!(status.role, ReplicaRole::Sole | ReplicaRole::Primary) {
            return Err(Refusal::NotPrimary(self.config.local.node));
        }
        self.opened(call).await;
        let _open = replicas.begin_write();
        let appended = replicas.append(call.volume, key, cookie, data).await.map_err(|error| match error {
            ReplicaError::Volume(error) => Refusal::from(&error),
            error if error.take_another() => Refusal::TakeAnother(error.to_string()),
            error => Refusal::Failed(error.to_string()),
        })?;
        // Only the calling node learns whether a metadata row refers to the appended blob (needle). The volume must
        // therefore be searched later for unreferenced needles (see `known_writes`).
        replicas.write_is_unknown(call.volume);
        json_of(&AppendedResponse { end_offset: appended.end_offset, stamp: appended.stamp.raw() })
    }

    /// Waits briefly for a volume that is being opened: the caller's registry may be ahead of the local one.
    async fn opened(&self, call: &Call) {
        let deadline = tokio::time::Instant::now() + OPENED_WAIT;
        while self.peers.placement(call.volume).is_some_and(|placement| placement.stage == Stage::Creating)
            && tokio::time::Instant::now() < deadline
        {
            tokio::time::sleep(OPENED_PAUSE).await;
        }
    }

    fn unread(&self, fid: Fid, error: &VolumeError) -> Refusal {
        let all = self.volumes.state(fid.volume).is_some_and(|status| has_all(&status));
        match error {
            VolumeError::NoSuchNeedle(_) if all => Refusal::NoSuchNeedle,
            error => Refusal::Failed(error.to_string()),
        }
    }

    /// Reads the whole body. The body counts against the memory limit until the returned permit is dropped.
    async fn body(&self, body: CallBody) -> Result<(Bytes, Option<tokio::sync::OwnedSemaphorePermit>), Refusal> {
        let mut body = match body {
            CallBody::Unread(body) => body,
            CallBody::Received(data) => return Ok((data, None)),
        };
        let size = body.size_hint().exact().ok_or_else(|| Refusal::Call("Content-Length is missing".to_owned()))?;
        if size > BATCH_SIZE_MAX as u64 {
            return Err(Refusal::Call(format!("the body is larger than {BATCH_SIZE_MAX} bytes")));
        }
        let kib = (size / 1024 + 1) as u32;
        let budget = Arc::clone(&self.bodies).acquire_many_owned(kib).await;
        let budget = budget.map_err(|error| Refusal::Failed(error.to_string()))?;
        let mut bytes = BytesMut::with_capacity(size as usize);
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Refusal::Call(format!("its body is truncated: {error}")))?;
            if let Ok(data) = frame.into_data() {
                bytes.extend_from_slice(&data);
            }
        }
        Ok((bytes.freeze(), Some(budget)))
    }
}
