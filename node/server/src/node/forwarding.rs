//! Connects the S3 gateway with the links to other datacenters. The gateway can then forward client requests to other
//! datacenters, and handle the requests that other datacenters forward to this one.

use std::net::SocketAddr;
use std::sync::Arc;

use http::{Request, Response};
use meridian_boxed::boxed;
use meridian_http_listener::{Peer, TlsVersion};
use meridian_object::{ForeignError, WrittenPositions};
use meridian_replication::{ForwardHandler, ForwardedClient, Replication};
use meridian_rest::S3Handler;
use meridian_s3::{Forward, ForwardBody, ForwardedRequests};
use meridian_types::DatacenterId;

/// The other datacenters, as targets of forwarded requests.
pub(crate) struct Elsewhere(pub(crate) Replication);

#[boxed]
impl Forward for Elsewhere {
    fn is_other_member(&self, datacenter: DatacenterId) -> bool {
        self.0.forwarding.is_other_member(datacenter)
    }

    fn stand_in(&self) -> Option<DatacenterId> {
        self.0.full_copy.stand_in()
    }

    async fn forward(
        &self,
        to: DatacenterId,
        request: Request<ForwardBody>,
        client: Option<Peer>,
    ) -> Result<Response<ForwardBody>, ForeignError> {
        let address = client.map(|client| client.address.ip());
        let tls = client.and_then(|client| client.tls).map(|version| version.name().to_owned());
        self.0.forwarding.forward(to, request, &ForwardedClient { address, tls }).await
    }

    async fn await_written(&self, origin: DatacenterId, written: WrittenPositions) -> bool {
        self.0.progress.waits.await_written(origin, written).await
    }
}

/// Handles S3 requests of the web console, which arrive at the REST port.
pub(crate) fn of_console(door: ForwardedRequests) -> S3Handler {
    Arc::new(move |request, peer| {
        let door = door.clone();
        Box::pin(async move { door.respond_to_client(request, peer).await })
    })
}

/// Handles client requests that other datacenters have forwarded. They arrive at the bulk port, over which datacenters
/// also exchange the bytes of objects.
pub(crate) fn through(door: ForwardedRequests) -> ForwardHandler {
    Arc::new(move |request, client| {
        let door = door.clone();
        let tls = client.tls.as_deref().and_then(TlsVersion::named);
        let client = client.address.map(|address| Peer { address: SocketAddr::new(address, 0), tls });
        Box::pin(async move { door.respond(request, client).await })
    })
}
