//! Writes a file. A write can replace the file or append to it.
//!
//! Invariants: a write creates one version of one object atomically, as in S3; an append fails if the file changes
//! meanwhile; an append keeps all attributes of the file, and its encryption.

use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::Response;
use futures::{StreamExt, TryStreamExt};
use meridian_files::media_type;
use meridian_http_api::preconditions;
use meridian_object::{
    Attributes, BodyFinish, ByteStream, Condition, ContentChange, EditRequest, GetRequest, ObjectError, ObjectInfo,
    Objects, Preconditions, PutRequest, RefusalCode,
};
use meridian_sigv4::{PayloadHash, PayloadHasher};
use meridian_types::limits::PART_SIZE_MAX;
use parking_lot::Mutex;

use super::directories::refuse_beside;
use super::path::{Directory, FileName, FilePath};
use super::responses::{Written, invalid, refused};
use crate::blob::{Authority, Upload, UploadRefused, argument, json_response, ttl};

const METADATA_PREFIX: &str = "x-amz-meta-";

pub(super) async fn write(
    objects: &Objects,
    path: FilePath,
    parts: &Parts,
    body: Body,
    authority: Authority,
) -> Result<Response, ObjectError> {
    let url_name = match &path {
        FilePath::File(file) => Some(file.name().to_owned()),
        _ => None,
    };
    let upload = Upload::take(parts, body, url_name.as_deref(), PART_SIZE_MAX).await;
    let upload = upload.map_err(|UploadRefused(status, reason)| match status {
        StatusCode::UNSUPPORTED_MEDIA_TYPE => refused(RefusalCode::UnsupportedMediaType, reason),
        StatusCode::PAYLOAD_TOO_LARGE => refused(RefusalCode::TooLarge, reason),
        _ => invalid("body", reason),
    })?;
    if upload.is_form && authority.sha256.is_some() {
        return Err(invalid(
            "x-amz-content-sha256",
            "send a form as UNSIGNED-PAYLOAD: the hash of a form can't be verified",
        ));
    }
    let file = match path {
        FilePath::File(file) if upload.is_form => refuse_beside(objects, &file).await.map(|()| file)?,
        FilePath::File(file) => file,
        FilePath::Directory(directory) if upload.is_form => {
            directory.file(&upload.name).map_err(|reason| invalid("file name", reason))?
        }
        FilePath::Directory(directory) => return make_directory(objects, directory, upload, parts).await,
        FilePath::Root => return Err(invalid("path", "it names no bucket")),
    };
    let name = file.name().to_owned();
    let ttl_ms = ttl(&parts.uri).map_err(|reason| invalid("ttl", reason))?;
    let (body, finish) = checked_body(upload.body, authority);
    let mut put = PutRequest {
        bucket: file.bucket.clone(),
        key: file.key.clone(),
        attributes: attributes(&parts.headers, &upload.content_type, &name),
        body,
        length: upload.length,
        content_md5: upload.content_md5,
        condition: condition(&parts.headers)?,
        finish,
    };
    if put.condition != Condition::None || argument(&parts.uri, "op").is_some() {
        objects.rows().trace().note_conditional(objects.rows().datacenter());
    }
    let current = match argument(&parts.uri, "op").as_deref() {
        None if parts.headers.contains_key(header::IF_UNMODIFIED_SINCE) => {
            return Err(invalid("If-Unmodified-Since", "only an append obeys it: use If-Match"));
        }
        None => None,
        Some("append") => prepare_append(objects, file, &mut put, preconditions(&parts.headers)).await?,
        Some(other) => return Err(invalid("op", format!("{other:?} is unknown; the only operation is append"))),
    };
    if let Some(ttl_ms) = ttl_ms {
        put.attributes = objects.expiring(put.attributes, ttl_ms);
    }
    // If the client has set no condition, the condition of an append is this gateway's own.
    let is_append = argument(&parts.uri, "op").is_some() && condition(&parts.headers)? == Condition::None;
    let stored = match current {
        None => objects.put(put).await,
        Some(current) => {
            let change = ContentChange::Append { offset: current.size };
            objects.edits().edit(EditRequest { put, read: current.attributes_to_keep(), change }).await
        }
    };
    if let (Err(_), Some(unknown)) = (&stored, upload.refused_trailer.get()) {
        return Err(invalid("body", unknown.to_string()));
    }
    let stored = stored.map_err(|error| match error {
        ObjectError::PreconditionFailed(_) if is_append => {
            refused(RefusalCode::Conflict, "the file was changed meanwhile: append again")
        }
        error => error,
    })?;
    let response = Written { count: None, etag: Some(stored.etag), name: Some(name), size: Some(stored.size) };
    Ok(json_response(&parts.uri, StatusCode::CREATED, &response))
}

/// Creates an empty object whose key is the directory's prefix, so that the directory exists before it has files.
async fn make_directory(
    objects: &Objects,
    directory: Directory,
    upload: Upload,
    parts: &Parts,
) -> Result<Response, ObjectError> {
    let key =
        directory.prefix.parse().map_err(|_| invalid("path", "buckets are made by `meridian bucket create` or S3"))?;
    let put = PutRequest {
        bucket: directory.bucket.clone(),
        key,
        attributes: Attributes::default(),
        body: upload.body,
        length: Some(0), // a body with bytes is refused
        content_md5: upload.content_md5,
        condition: Condition::None,
        finish: None,
    };
    objects.put(put).await.map_err(|error| match error {
        ObjectError::BodyTooLong { .. } => invalid("path", "a directory has no bytes: name a file, or send a form"),
        error => error,
    })?;
    let response = Written { name: Some(directory.path()), size: Some(0), ..Written::default() };
    Ok(json_response(&parts.uri, StatusCode::CREATED, &response))
}

/// Gives `put` the attributes and the condition of an append. Returns the file to append to, unless it must be created.
async fn prepare_append(
    objects: &Objects,
    file: FileName,
    put: &mut PutRequest,
    preconditions: Preconditions,
) -> Result<Option<ObjectInfo>, ObjectError> {
    if put.condition == Condition::Absent {
        return Ok(None);
    }
    let request = GetRequest {
        bucket: file.bucket,
        key: file.key,
        version: None,
        range: None,
        part_number: None,
        preconditions: Preconditions { if_none_match: None, if_modified_since_unix_ms: None, ..preconditions },
    };
    let current = match objects.head(request).await {
        Ok(current) => current.info,
        Err(ObjectError::NoSuchKey { .. } | ObjectError::DeleteMarker { .. }) if put.condition == Condition::None => {
            put.condition = Condition::Absent;
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    let encoding = put.attributes.content_encoding.as_ref().filter(|encoding| *encoding != "identity");
    if encoding.is_some() && encoding != current.attributes.content_encoding.as_ref() {
        return Err(invalid("Content-Encoding", "the file has another one, and keeps it: append bytes in that form"));
    }
    (put.attributes, put.condition) = (current.attributes_to_keep(), Condition::Etag(current.etag.clone()));
    Ok(Some(current))
}

/// Wraps the body so that it is hashed while it is read. Also returns a check that runs after the last byte. The check
/// compares the computed hash with the signed hash. Without a signed hash there is no check.
fn checked_body(body: ByteStream, authority: Authority) -> (ByteStream, Option<BodyFinish>) {
    let Some(signed) = authority.sha256 else { return (body, None) };
    let hasher = Arc::new(Mutex::new(Some(PayloadHasher::new())));
    let following = Arc::clone(&hasher);
    let body = body.inspect_ok(move |piece| {
        if let Some(hasher) = following.lock().as_mut() {
            hasher.update(piece);
        }
    });
    let finish: BodyFinish = Box::new(move || {
        let computed = hasher.lock().take().map(PayloadHasher::finish);
        let agrees = computed.is_some() && computed == PayloadHash::from_hex(&hex::encode(signed));
        if agrees { Ok(Vec::new()) } else { Err(invalid("x-amz-content-sha256", "the body does not match this hash")) }
    });
    (body.boxed(), Some(finish))
}

fn condition(headers: &HeaderMap) -> Result<Condition, ObjectError> {
    let value = |name| headers.get(name).and_then(|value| value.to_str().ok()).map(str::trim);
    match (value(header::IF_MATCH), value(header::IF_NONE_MATCH)) {
        (None, None) => Ok(Condition::None),
        (Some(etag), None) => Ok(Condition::Etag(etag.trim_matches('"').to_owned())),
        (None, Some("*")) => Ok(Condition::Absent),
        (None, Some(_)) => Err(invalid("If-None-Match", "a write accepts only the value *")),
        (Some(_), Some(_)) => Err(invalid("If-Match", "it can't be combined with If-None-Match")),
    }
}

fn attributes(headers: &HeaderMap, content_type: &str, name: &str) -> Attributes {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let metadata = headers.iter().filter_map(|(name, value)| {
        let name = name.as_str().strip_prefix(METADATA_PREFIX)?;
        Some((name.to_owned(), value.to_str().ok()?.to_owned()))
    });
    Attributes {
        content_type: Some(content_type).filter(|sent| !sent.is_empty()).or(media_type(name)).map(str::to_owned),
        cache_control: text(header::CACHE_CONTROL),
        content_disposition: text(header::CONTENT_DISPOSITION),
        content_encoding: text(header::CONTENT_ENCODING),
        content_language: text(header::CONTENT_LANGUAGE),
        expires: text(header::EXPIRES),
        user_metadata: metadata.collect(),
        ..Attributes::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bodies_must_match_the_signed_hash() {
        let hash = |text: &[u8]| {
            let mut bytes = [0; 32];
            hex::decode_to_slice(PayloadHash::of(text).to_string(), &mut bytes).unwrap();
            Authority { sha256: Some(bytes) }
        };
        for (signed, agrees) in [(&b"one two"[..], true), (b"one", false)] {
            let pieces = ["one ", "two"].map(|piece| Ok(bytes::Bytes::from(piece)));
            let (body, finish) = checked_body(futures::stream::iter(pieces).boxed(), hash(signed));
            assert_eq!(body.count().await, 2);
            assert_eq!(finish.unwrap()().is_ok(), agrees);
        }
    }

    #[test]
    fn unsupported_write_conditions_are_rejected() {
        let of = |pairs: &[(&'static str, &str)]| {
            let headers = pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            condition(&HeaderMap::from_iter(headers))
        };
        assert_eq!(of(&[]).unwrap(), Condition::None);
        assert_eq!(of(&[("if-match", "\"a\"")]).unwrap(), Condition::Etag("a".into()));
        assert_eq!(of(&[("if-none-match", "*")]).unwrap(), Condition::Absent);
        assert!(of(&[("if-none-match", "\"a\"")]).is_err());
        assert!(of(&[("if-match", "\"a\""), ("if-none-match", "*")]).is_err());
    }
}
