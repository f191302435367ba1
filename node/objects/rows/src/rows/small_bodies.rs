//! Proposes a PUT together with its small body (docs/design/metadata.md#small-writes).
//!
//! Only the first attempt carries the body. If the leader declines or does not respond, this node appends the body
//! itself, and goes on under the same request id (retry-under-request-id).

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::{Arc, Weak};

use meridian_boxed::boxed;
use meridian_chunks::{ChunkStore, EncodedChunk, HeldBody, ProposedChunks};
use meridian_index::{ChunkRef, Draft, Outcome, Refusal};
use meridian_partitions::{BodyStore, MetaError, SentBody, SettleNeedle};
use meridian_types::{FeatureLevel, PartitionId, RequestId, Timestamp, WriteCode};
use tokio::time::Instant;

use super::Rows;
use super::propose::Proposed;
use crate::error::{ObjectError, meta_error};

pub(super) struct PendingBody {
    held: HeldBody,
    /// The chunk that this node has appended, unless the row may have another one.
    appended: Option<ProposedChunks>,
}

/// The reference is weak, because the store owns the partitions.
struct Appender(Weak<ChunkStore>);

#[boxed]
impl BodyStore for Appender {
    async fn append(&self, body: SentBody) -> Option<(ChunkRef, SettleNeedle)> {
        let SentBody { code, data, plain_length, is_compressed, is_named } = body;
        let code = WriteCode { code, is_default: !is_named };
        let (chunk, proposed) =
            self.0.upgrade()?.append_sent(code, &EncodedChunk { data, plain_length, is_compressed }).await?;
        Some((chunk, Box::new(|is_used| if is_used { proposed.committed() } else { proposed.discard() })))
    }
}

impl Rows {
    /// Lets this node append the bodies that others send with their proposals.
    pub fn accept_bodies(&self, chunks: &Arc<ChunkStore>) {
        self.node.meta.attach_bodies(Appender(Arc::downgrade(chunks)));
    }

    /// Like `propose`, for a PUT whose only chunk is `held`. If the result has a chunk, this node has appended it, and
    /// the caller keeps or discards it according to the outcome.
    pub async fn propose_with_body(
        &self,
        partition: PartitionId,
        draft: Draft,
        seen: Timestamp,
        held: HeldBody,
    ) -> (Proposed, Option<ProposedChunks>) {
        let mut body = PendingBody { held, appended: None };
        (self.propose_draft(partition, draft, seen, Some(&mut body)).await, body.appended)
    }

    /// Makes the attempt with the body. If another has to follow, gives `draft` its chunk and raises `seen`. The result
    /// is then a time below the stamp of the first attempt, if that may have been applied. Without a request id, it
    /// only appends the body.
    pub(super) async fn send_or_append(
        &self,
        body: &mut PendingBody,
        (partition, request): (PartitionId, Option<RequestId>),
        (draft, seen): (&mut Draft, &mut Timestamp),
        deadline: Instant,
    ) -> ControlFlow<Proposed, Option<Timestamp>> {
        let mut in_doubt = None;
        if let Some(request) = request
            && let Ok(now) = self.node.clock.next()
        {
            let EncodedChunk { data, plain_length, is_compressed } = body.held.chunk.clone();
            let WriteCode { code, is_default } = body.held.code;
            let is_named = !is_default && self.node.meta.feature_level() > FeatureLevel::FIRST;
            let (sent, above) = (SentBody { code, data, plain_length, is_compressed, is_named }, now.max(*seen));
            let attempt = self.node.meta.propose_with_body(partition, request, draft.clone(), above, sent);
            match tokio::time::timeout_at(deadline, attempt).await.unwrap_or(Err(MetaError::Unknown { partition })) {
                Ok(Some((Outcome::Refused(Refusal::NoMandate), _))) => {}
                Ok(Some((outcome, volume))) => {
                    self.trace.note_volume(volume);
                    self.note_outcome(partition, &outcome).await;
                    return Break(Proposed { outcome: Ok(outcome), certain: true });
                }
                Err(error) if !error.is_certain() => in_doubt = Some(above),
                Ok(None) | Err(_) => {}
            }
        }
        let appended = tokio::time::timeout_at(deadline, Box::pin(body.held.append())).await;
        let late = |_| Err(ObjectError::unavailable("the bytes could not be stored in time"));
        let (chunk, proposed) = match appended.map_or_else(late, |appended| appended.map_err(ObjectError::from)) {
            Ok(appended) => appended,
            Err(error) => {
                let error = in_doubt.map_or(error, |_| meta_error(MetaError::Unknown { partition }));
                return Break(Proposed { outcome: Err(error), certain: in_doubt.is_none() });
            }
        };
        draft.chunks_of_put().expect("only a PUT has a held body").push(chunk);
        *seen = chunk.stamp.max(*seen);
        self.trace.note_volume(chunk.fid.volume);
        match in_doubt {
            // The outcome does not say which needle the row has. Dropping `proposed` leaves that to the search.
            Some(_) => self.trace.note_bytes_anywhere(),
            None => body.appended = Some(proposed),
        }
        Continue(in_doubt)
    }
}
