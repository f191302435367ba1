//! The blob API: clients obtain file ids (fids), and then write, read and delete blobs by URL. A fid consists of a
//! volume id, a needle key (the number of the blob in the volume) and a random number called the cookie.
//!
//! ```text
//! GET POST              /dir/assign    ?count= &collection= &replication= &ttl= &dataCenter= &rack= &dataNode=
//! GET POST              /dir/lookup    ?volumeId= or ?fileId=
//! GET                   /dir/status, /vol/status, /cluster/status
//! GET POST              /vol/grow      ?replication= &count=
//! GET POST              /vol/vacuum, /col/delete    not implemented: respond with 501
//! GET HEAD POST PUT DELETE   /3,01637037d6  /3,01637037d6_1  /3,01637037d6.jpg  /3/01637037d6  /3/01637037d6/name.jpg
//! ```
//!
//! Every response except a blob is JSON. The parameter `?pretty=y` requests indented JSON. A read needs no credentials,
//! because the random cookie makes the fid impossible to guess. The module `authority` describes the credentials that a
//! write needs.

mod address;
mod assign;
mod authority;
mod frequent;
mod picture;
mod read;
mod responses;
mod status;
mod upload;
mod write;

use std::sync::Arc;

use axum::Router;
use axum::routing::{MethodRouter, delete, get, post};
use meridian_object::Objects;
use meridian_sigv4::Verifier;

use crate::admin::{AdminKeys, SIGV4_SERVICE};
use crate::operations::BlobOperation;
pub use authority::BlobAuth;
pub(crate) use authority::{Authority, NotAllowed};
pub(crate) use frequent::FrequentCall;
pub(crate) use responses::{argument, json_response, refuse};
pub(crate) use upload::{Refused as UploadRefused, Upload};
pub(crate) use write::ttl;

/// The state that the handlers share.
#[derive(Clone)]
pub(crate) struct BlobState {
    pub(crate) objects: Objects,
    pub(crate) keys: Arc<dyn AdminKeys>,
    pub(crate) verifier: Arc<Verifier>,
    pub(crate) auth: BlobAuth,
    /// The URL scheme of this port: `http` or `https`. Redirects to other nodes use it too, because all nodes are
    /// configured alike.
    pub(crate) scheme: &'static str,
    pictures: picture::Pictures,
}

impl BlobState {
    pub(crate) fn new(objects: Objects, keys: Arc<dyn AdminKeys>, auth: BlobAuth, secure: bool) -> Self {
        // Clients can protect an unsigned body with Content-MD5.
        let verifier = Arc::new(Verifier::new(SIGV4_SERVICE).allow_unsigned_payload());
        let scheme = if secure { "https" } else { "http" };
        Self { objects, keys, verifier, auth, scheme, pictures: picture::Pictures::default() }
    }
}

pub(crate) fn routes(state: BlobState) -> Router {
    BlobOperation::ALL.iter().copied().fold(Router::new(), with_route).with_state(state)
}

fn with_route(router: Router<BlobState>, operation: BlobOperation) -> Router<BlobState> {
    let of_blob = |router: Router<BlobState>, handler: MethodRouter<BlobState>| {
        let router = router.route("/{fid}", handler.clone()).route("/{volume}/{fid}", handler.clone());
        router.route("/{volume}/{fid}/{name}", handler)
    };
    match operation {
        BlobOperation::Assign => router.route("/dir/assign", get(assign::assign).post(assign::assign)),
        BlobOperation::Lookup => router.route("/dir/lookup", get(assign::lookup).post(assign::lookup)),
        BlobOperation::Grow => router.route("/vol/grow", get(assign::grow).post(assign::grow)),
        BlobOperation::Vacuum => router.route("/vol/vacuum", get(status::vacuum).post(status::vacuum)),
        BlobOperation::DeleteCollection => {
            router.route("/col/delete", get(status::delete_collection).post(status::delete_collection))
        }
        BlobOperation::DirectoryStatus => router.route("/dir/status", get(status::directory)),
        BlobOperation::VolumeStatus => router.route("/vol/status", get(status::volumes)),
        BlobOperation::ClusterStatus => router.route("/cluster/status", get(status::cluster)),
        BlobOperation::Read => of_blob(router, get(read::read)),
        BlobOperation::Write => of_blob(router, post(write::write).put(write::write)),
        BlobOperation::Delete => of_blob(router, delete(write::delete)),
    }
}
