//! Copying, moving and deleting files and whole directories.
//!
//! A directory is moved file by file. A file is renamed without copying its bytes if the store can do that.
//! Otherwise its bytes are copied first. In both cases the move of one file is atomic. During the move,
//! readers find some files in the old directory and some in the new one. Before the first file moves, the names, the
//! encryption keys and the quota are checked for all files. If a file fails after all, the moved files return.
//!
//! Invariants: a move does not delete a file that was changed after the copy; the number of keys in one page of a
//! directory listing and the number of concurrent copies are limited.

use axum::body::Body;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use meridian_object::{
    Attributes, Condition, CopyRequest, CopySource, DELETES_IN_REQUEST_MAX, DeleteItem, Directive, EtagMatch,
    FailedCondition, GetRequest, ListRequest, ObjectError, ObjectInfo, Objects, Preconditions, RefusalCode,
    RenameRequest, RequestedEncryption, Stored, Versioning,
};
use meridian_types::{BucketName, ObjectKey};

use super::path::{Directory, FileName, FilePath};
use super::responses::{Written, invalid, refused};
use crate::blob::{argument, json_response};

/// Maximum number of files of one directory that are copied at the same time.
const COPIES_IN_FLIGHT_MAX: usize = 8;
/// A move of a directory that fails is undone only if it has moved at most this many files.
const RETURNED_MAX: usize = 100_000;

pub(super) async fn transfer(
    objects: &Objects,
    from: FilePath,
    to: FilePath,
    is_move: bool,
    uri: &Uri,
) -> Result<Response, ObjectError> {
    let count = match (from, to) {
        (FilePath::File(from), FilePath::File(to)) => {
            transfer_file(objects, &from, to, is_move, Condition::None).await?;
            1
        }
        (FilePath::File(from), FilePath::Directory(to)) => {
            let to = to.file(from.name()).map_err(|reason| invalid("path", reason))?;
            transfer_file(objects, &from, to, is_move, Condition::None).await?;
            1
        }
        (FilePath::Directory(from), FilePath::Directory(to)) => {
            transfer_directory(objects, &from, &to, is_move).await?
        }
        (FilePath::Directory(_), FilePath::File(_)) => {
            return Err(invalid("path", "the destination must be a directory: end the path with a slash"));
        }
        (FilePath::Root, _) | (_, FilePath::Root) => return Err(invalid("path", "it names no bucket")),
    };
    Ok(json_response(uri, StatusCode::CREATED, &Written { count: Some(count), ..Written::default() }))
}

/// `condition` applies to the destination.
async fn transfer_file(
    objects: &Objects,
    from: &FileName,
    to: FileName,
    is_move: bool,
    condition: Condition,
) -> Result<(), ObjectError> {
    if is_move {
        let (bucket, from, source) = (from.bucket.clone(), from.key.clone(), Preconditions::default());
        let request = RenameRequest { bucket, from, to: to.key, condition, source };
        return objects.renames().move_to(request, &to.bucket).await.map(drop);
    }
    let ObjectInfo { attributes: stored, etag, written_class, .. } = objects.head(read_of(from)).await?.info;
    let encryption = RequestedEncryption::like(stored.encryption.as_deref())?;
    let attributes =
        Attributes { storage_class: written_class, website_redirect: stored.website_redirect, ..Attributes::default() };
    // If the file is replaced meanwhile, the new content must not get this version's encryption.
    let preconditions = Preconditions { if_match: Some(EtagMatch::OneOf(vec![etag])), ..Preconditions::default() };
    let source = CopySource { bucket: from.bucket.clone(), key: from.key.clone(), version: None, preconditions };
    let request = CopyRequest {
        source,
        bucket: to.bucket,
        key: to.key,
        metadata: Directive::Copy,
        tags: Directive::Copy,
        attributes,
        condition,
        changes: false,
        digest: None,
    };
    objects.copy_with_keys(request, None, encryption).await.map(drop).map_err(|error| match error {
        ObjectError::PreconditionFailed(FailedCondition::SourceIfMatch) => {
            refused(RefusalCode::Conflict, format!("{} was changed meanwhile: repeat the request", from.key))
        }
        error => error,
    })
}

pub(super) fn read_of(file: &FileName) -> GetRequest {
    let (bucket, key, preconditions) = (file.bucket.clone(), file.key.clone(), Preconditions::default());
    GetRequest { bucket, key, version: None, range: None, part_number: None, preconditions }
}

/// The file with this key below `from`, and its name below `to`. The marker of `from`, whose key is exactly the prefix,
/// becomes the marker of `to`.
fn names(key: ObjectKey, from: &Directory, to: &Directory) -> Result<(FileName, FileName), ObjectError> {
    let target = to.file(&key.as_str()[from.prefix.len()..]).map_err(|reason| invalid("path", reason))?;
    // When `a/` moves into its parent, `a/a/x` would replace `a/x`, which may not have moved yet.
    if target.bucket == from.bucket && target.key.as_str().starts_with(&from.prefix) {
        let reason = format!("{key} would become {}, which is inside the source: use another directory", target.key);
        return Err(refused(RefusalCode::Conflict, reason));
    }
    Ok((FileName { bucket: from.bucket.clone(), key }, target))
}

pub(super) fn is_missing(error: &ObjectError) -> bool {
    matches!(error, ObjectError::NoSuchKey { .. } | ObjectError::DeleteMarker { .. })
}

async fn transfer_directory(
    objects: &Objects,
    from: &Directory,
    to: &Directory,
    is_move: bool,
) -> Result<usize, ObjectError> {
    if from.bucket == to.bucket && to.prefix.starts_with(&from.prefix) {
        return Err(invalid("path", "a directory can't be moved or copied into itself"));
    }
    let stored = check_files(objects, from, to).await?;
    if stored.count == 0 {
        let key = from.prefix.parse().map_err(|error| invalid("path", format!("{error}")))?;
        return Err(ObjectError::NoSuchKey { bucket: from.bucket.clone(), key });
    }
    let target = objects.buckets().head_bucket(&to.bucket).await?;
    if is_move && (from.bucket != to.bucket || target.settings.versioning == Versioning::Enabled) {
        objects.quotas().check_room(&target, stored).await?;
    }
    let mut done = Transferred::default();
    let Err(error) = transfer_files(objects, from, to, is_move, &mut done).await else { return Ok(done.count) };
    if is_move && let Err(cause) = return_files(objects, from, to, done).await {
        let reason = format!("the directory is partly moved ({error}), and that can't be undone ({cause})");
        return Err(refused(RefusalCode::Incomplete, format!("{reason}: repeat the request")));
    }
    Err(error)
}

/// Checks that each file has a valid new name and can be decrypted. Returns the number and the size of the files.
async fn check_files(objects: &Objects, from: &Directory, to: &Directory) -> Result<Stored, ObjectError> {
    let (mut stored, mut after) = (Stored::default(), None);
    loop {
        let (keys, next) = page(objects, &from.bucket, &from.prefix, after).await?;
        let checks = keys.into_iter().map(|key| async move {
            match objects.head_with_key(read_of(&names(key, from, to)?.0), None).await {
                Ok(head) => Ok(Stored { count: 1, bytes: head.info.size }),
                Err(error) if is_missing(&error) => Ok(Stored::default()), // deleted since the listing, or expired
                Err(error) => Err(error),
            }
        });
        let files: Vec<Stored> = stream::iter(checks).buffer_unordered(COPIES_IN_FLIGHT_MAX).try_collect().await?;
        stored = files.into_iter().fold(stored, |sum, file| sum + file);
        match next {
            Some(next) => after = Some(next),
            None => return Ok(stored),
        }
    }
}

/// The files of a directory that have been moved or copied.
#[derive(Default)]
struct Transferred {
    count: usize,
    /// The old keys of the first `RETURNED_MAX` files.
    keys: Vec<ObjectKey>,
}

/// After an error, returns only when all transfers that have begun have ended, so that `done` is complete.
async fn transfer_files(
    objects: &Objects,
    from: &Directory,
    to: &Directory,
    is_move: bool,
    done: &mut Transferred,
) -> Result<(), ObjectError> {
    let mut after = None;
    loop {
        let (keys, next) = page(objects, &from.bucket, &from.prefix, after).await?;
        for keys in keys.chunks(COPIES_IN_FLIGHT_MAX) {
            let mut transfers = Vec::new();
            for key in keys {
                let (source, target) = names(key.clone(), from, to)?;
                transfers.push(async move { transfer_file(objects, &source, target, is_move, Condition::None).await });
            }
            let (outcomes, mut failure) = (join_all(transfers).await, None);
            for (key, outcome) in keys.iter().zip(outcomes) {
                match outcome {
                    Ok(()) => {
                        done.count += 1;
                        done.keys.extend((done.count <= RETURNED_MAX).then(|| key.clone()));
                    }
                    Err(error) if is_missing(&error) => {}
                    Err(error) => failure = Some(error),
                }
            }
            failure.map_or(Ok(()), Err)?;
        }
        match next {
            Some(next) => after = Some(next),
            None => return Ok(()),
        }
    }
}

/// Gives moved files their old names back. Nothing is replaced.
async fn return_files(
    objects: &Objects,
    from: &Directory,
    to: &Directory,
    done: Transferred,
) -> Result<(), ObjectError> {
    if done.count > done.keys.len() {
        return Err(refused(RefusalCode::TooLarge, format!("more than {RETURNED_MAX} files were moved")));
    }
    for key in done.keys {
        let (old, new) = names(key, from, to)?;
        match transfer_file(objects, &new, old, true, Condition::Absent).await {
            Err(error) if !is_missing(&error) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

pub(super) async fn delete_file(objects: &Objects, file: FileName) -> Result<Response, ObjectError> {
    objects.delete(&file.bucket, delete_item(file.key, Condition::None)).await?;
    Ok(no_content())
}

pub(super) async fn delete_directory(
    objects: &Objects,
    directory: &Directory,
    uri: &Uri,
) -> Result<Response, ObjectError> {
    if !is_recursive(uri) {
        let (keys, more) = page(objects, &directory.bucket, &directory.prefix, None).await?;
        if more.is_some() || keys.iter().any(|key| key.as_str() != directory.prefix) {
            return Err(refused(
                RefusalCode::Conflict,
                "the directory is not empty: ?recursive=true deletes all that is in it",
            ));
        }
    }
    delete_below(objects, &directory.bucket, &directory.prefix).await?;
    Ok(no_content())
}

/// Deletes all keys below a prefix, page by page. Objects that are created meanwhile may remain.
async fn delete_below(objects: &Objects, bucket: &BucketName, prefix: &str) -> Result<(), ObjectError> {
    let mut after = None;
    loop {
        let (keys, next) = page(objects, bucket, prefix, after).await?;
        let items = keys.into_iter().map(|key| delete_item(key, Condition::None)).collect();
        for outcome in objects.delete_many(bucket, items).await? {
            outcome?;
        }
        match next {
            Some(next) => after = Some(next),
            None => return Ok(()),
        }
    }
}

/// A page of the keys below a prefix, and the position of the next page.
async fn page(
    objects: &Objects,
    bucket: &BucketName,
    prefix: &str,
    after: Option<String>,
) -> Result<(Vec<ObjectKey>, Option<String>), ObjectError> {
    let (bucket, prefix) = (bucket.clone(), prefix.to_owned());
    let request = ListRequest { bucket, prefix, delimiter: None, after, limit: DELETES_IN_REQUEST_MAX };
    let page = objects.list(request).await?;
    Ok((page.entries.into_iter().map(|info| info.key).collect(), page.next))
}

fn delete_item(key: ObjectKey, condition: Condition) -> DeleteItem {
    DeleteItem { key, version: None, condition, bypass_governance: false }
}

pub(super) fn is_recursive(uri: &Uri) -> bool {
    argument(uri, "recursive").is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

fn no_content() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
