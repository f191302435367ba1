//! The file API presents the objects of a bucket as files in directories. These are the same objects that S3 clients
//! see.
//!
//! ```text
//! GET              /buckets                        the buckets
//! GET              /buckets/B/DIRECTORY/           a listing: ?limit= &lastFileName= &namePattern=
//! GET HEAD         /buckets/B/PATH                 ?tagging for the tags
//! PUT POST         /buckets/B/PATH                 raw, or the first file of a form; ?ttl= &op=append &mv.from=
//!                                                  &cp.from=; ?tagging
//! DELETE           /buckets/B/PATH                 ?recursive=true; ?tagging
//! ```
//!
//! A write sends the content as the raw body, or as the first file of a form. `?op=append` appends the content to the
//! file. `?mv.from=` and `?cp.from=` name a path to move or copy from. With `?tagging`, a request reads, sets or
//! deletes the file's tags instead of its content.
//!
//! The path below `/buckets/B/` is the object key. A directory is a common prefix that ends with a slash. A directory
//! exists as long as some object key begins with that prefix. A PUT of a directory creates a marker object: an empty
//! object with the prefix as its key. Every request must be signed with SigV4, for the service name `meridian`, by an
//! access key that has the admin policy.
//!
//! Invariants: a request without a valid signature has no effect; a body is committed only if it matches the hash that
//! the signature covers.

mod listing;
mod moving;
mod path;
mod read;
mod responses;
mod session;
mod tagging;
mod write;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use axum::routing::get;
use meridian_object::ObjectError;

use crate::blob::{Authority, BlobState, NotAllowed, argument, refuse};
use path::FilePath;

pub(crate) fn routes(state: BlobState) -> Router {
    Router::new()
        .route("/buckets", get(file))
        .route("/buckets/", get(file))
        .route("/buckets/{*path}", get(file).put(file).post(file).delete(file))
        .with_state(state)
}

async fn file(State(state): State<BlobState>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let uri = &parts.uri;
    let authority = match state.signed(&parts).await {
        Ok(authority) => authority,
        Err(error @ (NotAllowed::TooMany(_) | NotAllowed::Unavailable(_))) => return error.response(uri),
        Err(NotAllowed::Unknown) => {
            let text =
                "sign the request with SigV4 (service `meridian`) by a key with the admin policy, within 15 minutes";
            return refuse(uri, StatusCode::FORBIDDEN, text);
        }
    };
    let path = match FilePath::parse(uri.path()) {
        Ok(path) => path,
        Err(reason) => return refuse(uri, StatusCode::BAD_REQUEST, &reason),
    };
    if let (FilePath::Root, &Method::PUT | &Method::POST | &Method::DELETE) = (&path, &parts.method) {
        let text = "buckets are made with `meridian bucket create` or by S3";
        return refuse(uri, StatusCode::METHOD_NOT_ALLOWED, text);
    }
    let run = |objects| {
        let mut state = state.clone();
        state.objects = objects;
        execute(state, path, &parts, body, authority)
    };
    session::in_session(&state.objects, &parts.method, uri, &parts.headers, run).await
}

/// Executes a request whose signature was verified.
async fn execute(
    state: BlobState,
    path: FilePath,
    parts: &Parts,
    body: Body,
    authority: Authority,
) -> Result<Response, ObjectError> {
    let uri = &parts.uri;
    let is_tagging = argument(uri, "tagging").is_some();
    match (&parts.method, path) {
        (&Method::GET | &Method::HEAD, FilePath::Root) => listing::buckets(&state.objects, uri).await,
        (&Method::GET | &Method::HEAD, FilePath::Directory(directory)) => {
            listing::list(&state.objects, &directory, uri).await
        }
        (&Method::GET, FilePath::File(file)) if is_tagging => tagging::get(&state.objects, &file, uri).await,
        (&Method::GET | &Method::HEAD, FilePath::File(file)) => read::read(&state.objects, file, parts).await,
        (&Method::PUT | &Method::POST, FilePath::File(file)) if is_tagging => {
            tagging::put(&state.objects, &file, parts, body, authority).await
        }
        (&Method::PUT | &Method::POST, path @ (FilePath::File(_) | FilePath::Directory(_))) => {
            write::write(&state.objects, path, parts, body, authority).await
        }
        (&Method::DELETE, FilePath::File(file)) if is_tagging => tagging::clear(&state.objects, &file).await,
        (&Method::DELETE, FilePath::File(file)) => moving::delete_file(&state.objects, file, uri).await,
        (&Method::DELETE, FilePath::Directory(directory)) => {
            moving::delete_directory(&state.objects, &directory, uri).await
        }
        _ => Ok(refuse(uri, StatusCode::METHOD_NOT_ALLOWED, "this path does not allow that method")),
    }
}
