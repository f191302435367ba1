//! The body of a response at the bulk port. The body is either bytes in memory, or a stream. The stream is used when
//! this node's S3 gateway responds to a request that another datacenter has forwarded.
//!
//! An enum avoids boxing each body. This matters because the responses to replica appends are on the path of every
//! write.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::Full;
use meridian_workers::contain_blocking_panics;

use crate::requests::{BoxError, ForwardBody};

pub(crate) enum PortBody {
    Own(Full<Bytes>),
    Forwarded(ForwardBody),
}

impl Body for PortBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            Self::Own(body) => Pin::new(body).poll_frame(cx).map_err(|never| match never {}),
            Self::Forwarded(body) => contain_blocking_panics(|| Pin::new(body).poll_frame(cx)),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Own(body) => body.is_end_stream(),
            Self::Forwarded(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Own(body) => body.size_hint(),
            Self::Forwarded(body) => body.size_hint(),
        }
    }
}
