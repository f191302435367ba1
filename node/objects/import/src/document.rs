//! The import document of a bucket: the sealed secret key of the source store, and a text that describes the import.

use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_env::entropy;
use meridian_index::{BucketRow, DocumentKind, Having, SettingChange, SettingName, queries};
use meridian_object::Objects;
use meridian_rows::{ObjectError, index_error};
use meridian_sigv4::{NONCE_LENGTH, Purpose, key_version};
use meridian_types::{BucketName, PartitionId};

/// The encryption context of a source's secret key. A user's secret key is sealed with the access key as its context.
/// No access key equals this string, so a user's secret can't be opened as a source's secret.
const SEALING_CONTEXT: &str = "import/";

/// Whether every datacenter has applied the last change of a bucket's import document, the bucket setting that
/// describes the import. Until then, an S3 gateway in another datacenter may not know of the import. If that
/// gateway deleted an object, the import could later restore the object.
///
/// # Errors
/// `Unavailable`.
#[boxed]
pub async fn knows_import_everywhere(objects: &Objects, bucket: &BucketRow) -> Result<bool, ObjectError> {
    if objects.rows().others().others_count() == 0 {
        return Ok(true);
    }
    let Some(change) = bucket.changes.get(&SettingName::Document(DocumentKind::Import)) else { return Ok(true) };
    let view = objects.rows().local_view(PartitionId::CATALOG)?;
    let stable = queries::stable(&view).map_err(index_error)?;
    Ok(stable.meta >= change.stamp.timestamp)
}

/// Sets the import document of a bucket. The argument `import` is a pair: the secret key of the source, and a text
/// that describes the import. `None` ends the import. The document stores the sealed (encrypted) secret, followed
/// by the text.
///
/// # Errors
/// `NoSuchBucket`, `Busy`, `Unavailable`.
#[boxed]
pub async fn set_import(
    objects: &Objects,
    name: &BucketName,
    import: Option<(&str, &str)>,
) -> Result<Arc<BucketRow>, ObjectError> {
    let document = import.map(|(secret, text)| format!("{}\n{text}", sealed_secret(objects, secret)));
    objects.buckets().change_bucket(name, SettingChange::Document(DocumentKind::Import, document)).await?;
    objects.buckets().bucket_row_linearizable(name).await
}

/// Changes the text that `set_import` stored, and also the secret if a new one is given. `revise` gets the current
/// text, and returns the new text or `None` to change nothing. This function returns whether the document was
/// changed. An import that has ended meanwhile is not restarted.
///
/// # Errors
/// `NoSuchBucket`, `Busy`, `Unavailable`.
pub async fn revise_import(
    objects: &Objects,
    name: &BucketName,
    secret: Option<&str>,
    revise: impl Fn(&str) -> Option<String>,
) -> Result<bool, ObjectError> {
    let new = secret.map(|secret| sealed_secret(objects, secret));
    let revised = objects.buckets().revise_document(name, DocumentKind::Import, |document| {
        let (sealed, text) = document.and_then(|document| document.split_once('\n')).ok_or(())?;
        Ok(Some(format!("{}\n{}", new.as_deref().unwrap_or(sealed), revise(text).ok_or(())?)))
    });
    revised.await.map(|changed: Result<(), ()>| changed.is_ok())
}

fn sealed_secret(objects: &Objects, secret: &str) -> String {
    let keys = objects.buckets().cluster_keys();
    hex::encode(keys.seal(Purpose::SecretKey, SEALING_CONTEXT, secret.as_bytes(), entropy::secret::<NONCE_LENGTH>()))
}

/// Returns the secret key of the bucket's source store and the text that `set_import` stored, or `None` if the
/// bucket has no import.
///
/// # Errors
/// `Storage` if the secret was not sealed by this cluster.
pub fn import_of<'b>(objects: &Objects, bucket: &'b BucketRow) -> Result<Option<(String, &'b str)>, ObjectError> {
    let document = bucket.settings.document(DocumentKind::Import);
    let Some((sealed, text)) = document.and_then(|document| document.split_once('\n')) else { return Ok(None) };
    Ok(Some((opened_secret(objects, &bucket.name, sealed)?, text)))
}

fn opened_secret(objects: &Objects, bucket: &BucketName, sealed: &str) -> Result<String, ObjectError> {
    let failed = |error: String| ObjectError::Storage(format!("the import of bucket {bucket}: {error}"));
    let sealed = hex::decode(sealed).map_err(|error| failed(error.to_string()))?;
    let plain = objects.buckets().cluster_keys().open(Purpose::SecretKey, SEALING_CONTEXT, &sealed);
    let plain = plain.map_err(|error| failed(error.to_string()))?;
    String::from_utf8(plain.to_vec()).map_err(|error| failed(error.to_string()))
}

/// Reseals the secret key of each import source, if that secret is sealed under this version of the cluster key.
///
/// # Errors
/// Those of `reseal_import`.
pub async fn reseal_imports(objects: &Objects, version: u32) -> Result<(), ObjectError> {
    for row in
        objects.buckets().buckets_with(&Having::IMPORTS).await?.iter().filter(|row| is_sealed_under(row, version))
    {
        reseal_import(objects, &row.name).await?;
    }
    Ok(())
}

/// Seals the secret key of a bucket's source under the current version of the cluster key. A concurrent change of
/// the import is kept, and an import that has ended is not restarted.
///
/// # Errors
/// `Busy`, `Unavailable`; `Storage` if the secret was not sealed by this cluster.
#[boxed]
pub async fn reseal_import(objects: &Objects, name: &BucketName) -> Result<(), ObjectError> {
    let revised = objects.buckets().revise_document(name, DocumentKind::Import, |document| {
        let Some((sealed, text)) = document.and_then(|document| document.split_once('\n')) else {
            return Err(None);
        };
        Ok(Some(format!("{}\n{text}", sealed_secret(objects, &opened_secret(objects, name, sealed).map_err(Some)?))))
    });
    match revised.await {
        Ok(Ok(()) | Err(None)) | Err(ObjectError::NoSuchBucket(_)) => Ok(()),
        Ok(Err(Some(error))) | Err(error) => Err(error),
    }
}

/// Counts the secret keys of sources that are sealed under this version of the cluster key, in this node's catalog.
///
/// # Errors
/// `Unavailable`, `Storage`.
pub fn secrets_under(objects: &Objects, version: u32) -> Result<u64, ObjectError> {
    let buckets = queries::buckets_with(&objects.rows().local_view(PartitionId::CATALOG)?, &Having::IMPORTS)
        .map_err(index_error)?;
    Ok(buckets.iter().filter(|bucket| is_sealed_under(bucket, version)).count() as u64)
}

/// Whether the secret key of a bucket's source is sealed under this version of the cluster key.
fn is_sealed_under(bucket: &BucketRow, version: u32) -> bool {
    let sealed = bucket.settings.document(DocumentKind::Import).and_then(|document| document.split_once('\n'));
    let sealed = sealed.and_then(|(sealed, _)| hex::decode(sealed).ok());
    sealed.is_some_and(|sealed| key_version(&sealed) == Ok(version))
}
