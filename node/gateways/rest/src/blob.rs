//! The blob API: clients obtain file ids (fids), and then write, read and delete blobs by URL. A fid consists of a
//! volume id, a needle key (the number of the blob in the volume) and a random number called the cookie.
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
mod understood;
mod upload;
mod write;

use std::sync::Arc;

use axum::handler::Handler;
use axum::http::Method;
use meridian_blobs::BlobNode;
use meridian_object::Objects;
use meridian_sigv4::Verifier;
use serde_json::Value;

use crate::admin::{AdminKeys, NodeView, SIGV4_SERVICE};
use crate::blob::picture::Pictures;
use crate::openapi::{Description, JSON, NOT_FOUND, Routes, UNAVAILABLE};
use crate::operations::BlobOperation;

pub use assign::Assigned;
pub use authority::BlobAuth;
pub(crate) use authority::{Authority, NotAllowed};
pub(crate) use frequent::FrequentCall;
pub(crate) use responses::{argument, arguments, indentable, json_response, refuse, refuse_unknown};
pub(crate) use upload::{Refused as UploadRefused, Upload, is_form, with_upload};
pub(crate) use write::ttl;

/// The state that the handlers share.
#[derive(Clone)]
pub(crate) struct BlobState {
    pub(crate) objects: Objects,
    pub(crate) blobs: Arc<meridian_blobs::Blobs>,
    pub(crate) keys: Arc<dyn AdminKeys>,
    pub(crate) view: Arc<dyn NodeView>,
    pub(crate) verifier: Arc<Verifier>,
    pub(crate) auth: BlobAuth,
    /// The URL scheme of this port: `http` or `https`. Redirects to other nodes use it too, because all nodes are
    /// configured alike.
    pub(crate) scheme: &'static str,
    /// The host at which clients reach this node's own ports, if it is known.
    public_host: Option<Arc<str>>,
    pictures: Pictures,
}

impl BlobState {
    pub(crate) fn new(
        objects: Objects,
        blobs: Arc<meridian_blobs::Blobs>,
        keys: Arc<dyn AdminKeys>,
        view: Arc<dyn NodeView>,
        auth: BlobAuth,
        secure: bool,
        public_host: Option<Arc<str>>,
    ) -> Self {
        // Clients can protect an unsigned body with Content-MD5.
        let verifier = Arc::new(Verifier::new(SIGV4_SERVICE).allow_unsigned_payload());
        let scheme = if secure { "https" } else { "http" };
        Self { objects, blobs, keys, view, verifier, auth, scheme, public_host, pictures: Pictures::default() }
    }

    /// The address of a node's REST port for clients. In a datacenter of several nodes, the public host may be that of
    /// a load balancer for S3 alone, so each node is named by its own address.
    fn public_address(&self, node: &BlobNode) -> String {
        match (&self.public_host, node.rest.rsplit_once(':')) {
            (Some(host), Some((_, port))) if self.blobs.blob_nodes().len() == 1 => format!("{host}:{port}"),
            _ => node.rest.clone(),
        }
    }
}

/// The forms of a blob's path, each with the ending of its operations' ids.
const BLOB_PATHS: [(&str, &str); 3] =
    [("/{fid}", ""), ("/{volume}/{fid}", "_slash"), ("/{volume}/{fid}/{name}", "_name")];

pub(crate) fn routes() -> Routes<BlobState> {
    BlobOperation::ALL.iter().copied().fold(Routes::new("blob"), with_route)
}

fn with_route(routes: Routes<BlobState>, operation: BlobOperation) -> Routes<BlobState> {
    let status = |id, summary| indentable(Description::new(id, summary)).response::<Value>(200, JSON, "Success");
    let missing = |id, summary, (parameter, text), reason| {
        indentable(Description::new(id, summary)).query::<String>(parameter, text).errors(&[(501, reason)])
    };
    match operation {
        BlobOperation::Assign => get_and_post(routes, "/dir/assign", assign::assign, assign::assign_description()),
        BlobOperation::Lookup => get_and_post(routes, "/dir/lookup", assign::lookup, assign::lookup_description()),
        BlobOperation::Grow => get_and_post(routes, "/vol/grow", assign::grow, assign::grow_description()),
        BlobOperation::Vacuum => {
            let reason = "No vacuum is needed: space is returned automatically";
            let vacuum = missing("vacuum", "Compact volumes: not implemented", ("garbageThreshold", "Ignored"), reason);
            get_and_post(routes, "/vol/vacuum", status::vacuum, vacuum)
        }
        BlobOperation::DeleteCollection => {
            let (summary, reason) = ("Delete a collection: not implemented", "Volumes have no collections yet");
            let delete = missing("deleteCollection", summary, ("collection", "Its name"), reason);
            get_and_post(routes, "/col/delete", status::delete_collection, delete)
        }
        BlobOperation::DirectoryStatus => {
            let directory = status("directoryStatus", "List nodes and writable volumes");
            routes.add(Method::GET, "/dir/status", status::directory, directory)
        }
        BlobOperation::VolumeStatus => {
            routes.add(Method::GET, "/vol/status", status::volumes, status("volumeStatus", "List volumes by node"))
        }
        BlobOperation::ClusterStatus => {
            let cluster = status("clusterStatus", "List the nodes that assign fids, which are all nodes");
            routes.add(Method::GET, "/cluster/status", status::cluster, cluster)
        }
        BlobOperation::Read => {
            let read = read::description();
            let routes = of_blob(routes, Method::GET, read::read, &read, "");
            of_blob(routes, Method::HEAD, read::read, &read.named("headBlob"), "")
        }
        BlobOperation::Write => {
            let routes = of_blob(routes, Method::POST, write::write, &write::description(), "_post");
            of_blob(routes, Method::PUT, write::write, &write::description(), "_put")
        }
        BlobOperation::Delete => of_blob(routes, Method::DELETE, write::delete, &write::delete_description(), ""),
    }
}

/// Adds an operation whose parameters are in the query, or in a form.
fn get_and_post<T: 'static>(
    routes: Routes<BlobState>,
    path: &str,
    handler: impl Handler<T, BlobState>,
    description: Description,
) -> Routes<BlobState> {
    let post = description.variant("_post").body::<Value>("application/x-www-form-urlencoded");
    routes.add(Method::GET, path, handler.clone(), description.variant("_get")).add(Method::POST, path, handler, post)
}

/// Adds an operation for each form of a blob's path. `ending` ends their ids.
fn of_blob<T: 'static>(
    routes: Routes<BlobState>,
    method: Method,
    handler: impl Handler<T, BlobState>,
    description: &Description,
    ending: &str,
) -> Routes<BlobState> {
    BLOB_PATHS.into_iter().fold(routes, |routes, (path, form)| {
        let description = description.variant(&format!("{form}{ending}")).errors(&[NOT_FOUND, UNAVAILABLE]).paths(
            path,
            &[
                ("volume", "The id of the volume"),
                ("fid", "Such as 3,01637037d6, without the volume if that precedes it; _N and .jpg may follow"),
                ("name", "A file name, which determines the media type"),
            ],
        );
        routes.add(method.clone(), path, handler.clone(), description)
    })
}
