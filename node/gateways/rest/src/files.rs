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

mod directories;
mod listing;
mod moving;
mod path;
mod permissions;
mod read;
mod responses;
mod session;
mod tagging;
mod understood;
mod write;

use std::collections::BTreeMap;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use meridian_object::ObjectError;

use crate::blob::{Authority, BlobState, NotAllowed, argument, indentable, refuse, refuse_unknown, with_upload};
use crate::openapi::{ANY, BAD_REQUEST, Content, Description, JSON, NOT_FOUND, Routes, UNAVAILABLE};
use crate::operations::FileOperation;
use directories::Transfer;
use listing::Page;
use path::{FileName, FilePath};
use responses::Written;
use understood::check_file_request;

/// The parameters that name the source of a move and of a copy.
const MOVE_FROM: &str = "mv.from";
const COPY_FROM: &str = "cp.from";

const FILE_PATH: &str = "/buckets/{*path}";

pub(crate) fn routes() -> Routes<BlobState> {
    let signed = |id, summary| indentable(Description::new(id, summary)).signed().errors(&[BAD_REQUEST, UNAVAILABLE]);
    let of_path = |id, summary| {
        let path = ("path", "BUCKET/KEY; with a slash at its end, a directory");
        signed(id, summary).paths("{path}", &[path]).errors(&[NOT_FOUND])
    };
    let listing = |description: Description, page| {
        description
            .query::<usize>("limit", "The entries of a page, 1 to 1000")
            .query::<String>("lastFileName", "LastFileName of the previous page")
            .query::<String>("namePattern", "A name, with * and ?")
            .response::<Page>(200, JSON, page)
    };
    let root = listing(signed("listRoot", "List the buckets as directories"), "A page");
    let read = listing(of_path("readFile", "Read a file, its tags, or a directory"), "The file, or a page")
        .query::<String>("tagging", "The tags of the file")
        .response::<Content>(200, ANY, "")
        .response::<Content>(206, ANY, "A range of the file")
        .status(304, "Not modified")
        .errors(&[(412, "If-Match does not hold"), (416, "The range lies outside of the file")]);
    let write = with_upload(of_path("writeFile", "Write, append to, copy or move a file, or set its tags"))
        .body::<BTreeMap<String, String>>(JSON)
        .query::<String>("ttl", "How long the file lives, such as 3m, 4h, 5d, 6w, 7M, 8y")
        .query::<String>("op", "append")
        .query::<String>(COPY_FROM, "/buckets/BUCKET/KEY to copy")
        .query::<String>(MOVE_FROM, "/buckets/BUCKET/KEY to move")
        .query::<String>("tagging", "The body is JSON, and holds the tags")
        .response::<Written>(201, JSON, "The files are stored")
        .status(204, "The tags are set")
        .errors(&[(405, "The path names no bucket"), (409, "The file was changed, or is a directory")])
        .errors(&[(412, "A condition does not hold"), (413, "Too large"), (415, "The body is of another type")]);
    let delete = of_path("deleteFile", "Delete a file, a directory, or the tags of a file")
        .query::<String>("recursive", "true: all that is in the directory")
        .query::<String>("tagging", "Only the tags")
        .status(204, "It is deleted")
        .errors(&[(409, "The directory is not empty")]);
    Routes::new("file")
        .add(Method::GET, "/buckets", file, root.variant("_get"))
        .add(Method::HEAD, "/buckets", file, root.variant("_head"))
        .add(Method::GET, "/buckets/", file, root.variant("_slash_get"))
        .add(Method::HEAD, "/buckets/", file, root.variant("_slash_head"))
        .add(Method::GET, FILE_PATH, file, read.clone())
        .add(Method::HEAD, FILE_PATH, file, read.named("headFile"))
        .add(Method::PUT, FILE_PATH, file, write.variant("_put"))
        .add(Method::POST, FILE_PATH, file, write.variant("_post"))
        .add(Method::DELETE, FILE_PATH, file, delete)
}

async fn file(State(state): State<BlobState>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let uri = &parts.uri;
    let authority = match state.signed(&parts).await {
        Ok(authority) => authority,
        Err(error @ (NotAllowed::TooMany(_) | NotAllowed::Unavailable(_) | NotAllowed::UsersUnavailable(_))) => {
            return error.response(uri);
        }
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
    session::in_session(&state, &parts, run).await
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
    let not_allowed = || Ok(refuse(uri, StatusCode::METHOD_NOT_ALLOWED, "this path does not allow that method"));
    let Some(operation) = operation_of(parts, &path) else { return not_allowed() };
    if let Err(unknown) = check_file_request(operation, matches!(path, FilePath::Directory(_)), parts) {
        return Ok(refuse_unknown(uri, &unknown));
    }
    if matches!(operation, FileOperation::Move | FileOperation::Copy) {
        return Box::pin(transfer(&state, parts, operation, path, body)).await;
    }
    Box::pin(permissions::check(&state, parts, operation, [Some(&path), None])).await?;
    match (operation, path) {
        (FileOperation::ListBuckets, _) => listing::buckets(&state.objects, uri).await,
        (FileOperation::List, FilePath::Directory(directory)) => listing::list(&state.objects, &directory, uri).await,
        (FileOperation::Read, FilePath::File(file)) => read_or_list(&state, parts, file).await,
        (FileOperation::Write, path) => write::write(&state.objects, path, parts, body, authority).await,
        (FileOperation::Delete, FilePath::File(file)) => Box::pin(delete_named(&state, parts, file)).await,
        (FileOperation::Delete, FilePath::Directory(directory)) => {
            moving::delete_directory(&state.objects, &directory, uri).await
        }
        (FileOperation::GetTags, FilePath::File(file)) => tagging::get(&state.objects, &file, uri).await,
        (FileOperation::PutTags, FilePath::File(file)) => {
            tagging::put(&state.objects, &file, parts, body, authority).await
        }
        (FileOperation::DeleteTags, FilePath::File(file)) => tagging::clear(&state.objects, &file).await,
        _ => not_allowed(),
    }
}

/// Reads a file, or else lists the directory of that name.
async fn read_or_list(state: &BlobState, parts: &Parts, file: FileName) -> Result<Response, ObjectError> {
    let missing = match read::read(&state.objects, file.clone(), parts).await {
        Err(error) if moving::is_missing(&error) => error,
        outcome => return outcome,
    };
    let directory = directories::named_like(&state.objects, &file).await?.ok_or(missing)?;
    let path = FilePath::Directory(directory.clone());
    Box::pin(permissions::check(state, parts, FileOperation::List, [Some(&path), None])).await?;
    listing::list(&state.objects, &directory, &parts.uri).await
}

/// Deletes a file, or else the directory of that name. A recursive request deletes both.
async fn delete_named(state: &BlobState, parts: &Parts, file: FileName) -> Result<Response, ObjectError> {
    let is_recursive = moving::is_recursive(&parts.uri);
    let directory = match is_recursive {
        true => directories::named_like(&state.objects, &file).await?,
        false => directories::instead_of(&state.objects, &file).await?,
    };
    if let Some(directory) = directory {
        let path = FilePath::Directory(directory.clone());
        permissions::check(state, parts, FileOperation::Delete, [Some(&path), None]).await?;
        let response = moving::delete_directory(&state.objects, &directory, &parts.uri).await?;
        if !is_recursive {
            return Ok(response);
        }
    }
    moving::delete_file(&state.objects, file).await
}

/// Copies or moves to the path `to`.
async fn transfer(
    state: &BlobState,
    parts: &Parts,
    operation: FileOperation,
    to: FilePath,
    body: Body,
) -> Result<Response, ObjectError> {
    let is_move = operation == FileOperation::Move;
    let parameter = if is_move { MOVE_FROM } else { COPY_FROM };
    if body.size_hint().lower() > 0 {
        return Err(responses::invalid(parameter, "the body would not be stored: send it in a request of its own"));
    }
    let from = source_of(&parts.uri, parameter)?;
    permissions::check(state, parts, operation, [Some(&to), Some(&from)]).await?;
    let is_named_as_file = matches!(from, FilePath::File(_));
    let Transfer { from, to } = Transfer { from, to }.resolved(&state.objects).await?;
    if is_named_as_file && matches!(from, FilePath::Directory(_)) {
        permissions::check(state, parts, operation, [Some(&to), Some(&from)]).await?;
    }
    moving::transfer(&state.objects, from, to, is_move, &parts.uri).await
}

fn source_of(uri: &axum::http::Uri, name: &'static str) -> Result<FilePath, ObjectError> {
    FilePath::of_text(&argument(uri, name).unwrap_or_default()).map_err(|reason| responses::invalid(name, reason))
}

/// The operation of a request; `None` if the path does not allow the method.
fn operation_of(parts: &Parts, path: &FilePath) -> Option<FileOperation> {
    let has = |name| argument(&parts.uri, name).is_some();
    let is_tagging = has("tagging") && matches!(path, FilePath::File(_));
    Some(match (&parts.method, path) {
        (&Method::GET | &Method::HEAD, FilePath::Root) => FileOperation::ListBuckets,
        (_, FilePath::Root) => return None,
        (&Method::GET | &Method::HEAD, FilePath::Directory(_)) => FileOperation::List,
        (&Method::GET, _) if is_tagging => FileOperation::GetTags,
        (&Method::GET | &Method::HEAD, _) => FileOperation::Read,
        (&Method::PUT | &Method::POST, _) if is_tagging => FileOperation::PutTags,
        (&Method::PUT | &Method::POST, _) if has(MOVE_FROM) => FileOperation::Move,
        (&Method::PUT | &Method::POST, _) if has(COPY_FROM) => FileOperation::Copy,
        (&Method::PUT | &Method::POST, _) => FileOperation::Write,
        (&Method::DELETE, _) if is_tagging => FileOperation::DeleteTags,
        (&Method::DELETE, _) => FileOperation::Delete,
        _ => return None,
    })
}
