//! Sends a reply of any size as a stream of parts (no-message-grows-with-the-store).
//!
//! Invariant: the caller gets the whole reply or an error. The deadline applies to each part, so a long reply arrives
//! over a slow link too.

use std::future::Future;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use prost::Message;
use tonic::codegen::{BoxStream, tokio_stream};
use tonic::{Request, Response, Status, Streaming};

use crate::channel::call;
use crate::limits::{JOINED_REPLY_SIZE_MAX, page_size};
use crate::replication::ReplyPart;

/// The response of a call that replies in parts.
pub type Parts = BoxStream<ReplyPart>;

/// The response that carries `reply`.
pub fn in_parts(reply: &impl Message) -> Response<Parts> {
    Response::new(Box::pin(tokio_stream::iter(split(reply.encode_to_vec().into()).into_iter().map(Ok))))
}

fn split(mut encoded: Bytes) -> Vec<ReplyPart> {
    let mut parts = Vec::new();
    while parts.is_empty() || !encoded.is_empty() {
        let part = encoded.split_to(encoded.len().min(page_size()));
        parts.push(ReplyPart { encoded: part, is_last: encoded.is_empty() });
    }
    parts
}

/// Like `call`, for a reply in parts.
///
/// # Errors
/// The call's own status. DEADLINE_EXCEEDED if a part is late, DATA_LOSS if the reply is cut short or does not decode,
/// and RESOURCE_EXHAUSTED above `JOINED_REPLY_SIZE_MAX`.
pub async fn call_in_parts<M, R: Message + Default, F>(
    deadline: Duration,
    message: M,
    make: impl FnOnce(Request<M>) -> F,
) -> Result<R, Status>
where
    F: Future<Output = Result<Response<Streaming<ReplyPart>>, Status>>,
{
    let encoded = join(call(deadline, message, make).await?, deadline).await?;
    R::decode(encoded).map_err(|error| Status::data_loss(format!("the reply does not decode: {error}")))
}

async fn join(mut parts: Streaming<ReplyPart>, deadline: Duration) -> Result<Bytes, Status> {
    let (mut encoded, mut is_whole) = (BytesMut::new(), false);
    let late = |_| Status::deadline_exceeded(format!("the reply has stopped for {} ms", deadline.as_millis()));
    while let Some(part) = tokio::time::timeout(deadline, parts.message()).await.map_err(late)?? {
        if encoded.len() + part.encoded.len() > JOINED_REPLY_SIZE_MAX {
            return Err(Status::resource_exhausted(format!("the reply exceeds {JOINED_REPLY_SIZE_MAX} bytes")));
        }
        encoded.extend_from_slice(&part.encoded);
        is_whole = part.is_last;
    }
    if is_whole { Ok(encoded.freeze()) } else { Err(Status::data_loss("the reply is cut short")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::PAGE_SIZE_MAX;

    #[test]
    fn a_reply_of_any_size_is_split_into_small_parts() {
        for (size, count) in [(0, 1), (PAGE_SIZE_MAX, 1), (PAGE_SIZE_MAX + 1, 2), (70 * PAGE_SIZE_MAX, 70)] {
            let parts = split(vec![7; size].into());
            assert_eq!((parts.len(), parts.iter().map(|part| part.encoded.len()).sum()), (count, size));
            assert_eq!(parts.iter().position(|part| part.is_last), Some(count - 1));
            assert!(parts.iter().all(|part| part.encoded_len() < 1 << 20));
        }
    }
}
