//! Copies the objects of a backup into a bucket, one page of the remote's listing at a time.
//!
//! Invariant: no object of the bucket is replaced, so a restore can be repeated.

use futures::{StreamExt, TryStreamExt, stream};
use meridian_admin_api::RestoredPage;
use meridian_index::{Condition, query};
use meridian_object::{
    BucketRow, ByteStream, ChosenPart, CompleteRequest, CreateUploadRequest, ObjectError, Objects, PutPartRequest,
    PutRequest, StreamError,
};
use meridian_remote::RemoteError;
use meridian_remote::object_store::list::PaginatedListOptions;
use meridian_remote::object_store::{GetOptions, GetRange, ObjectMeta};
use meridian_types::ObjectKey;

use crate::Destination;
use crate::decision::There;
use crate::destination::{Failure, Opened};
use crate::format::{LOST, Mark, attributes_of, key_of, part_sizes};

/// The most objects of one page, and how many of them are copied at once.
const PAGE_MAX: usize = 256;
const COPIES_MAX: usize = 16;

struct Restoring<'r> {
    objects: &'r Objects,
    bucket: &'r BucketRow,
    remote: Opened,
}

/// Restores the page that follows `after`, which is `next` of the previous one.
///
/// # Errors
/// `Unavailable` if the remote can't be listed.
pub async fn restore_page(
    objects: &Objects,
    bucket: &BucketRow,
    from: &Destination,
    after: Option<String>,
) -> Result<RestoredPage, ObjectError> {
    let unavailable = |error: RemoteError| ObjectError::unavailable(error.to_string());
    let restoring = Restoring { objects, bucket, remote: Opened::open(objects, from).await.map_err(unavailable)? };
    let (prefix, pages) = (restoring.remote.below(""), &restoring.remote.client.pages);
    let options = PaginatedListOptions { page_token: after, max_keys: Some(PAGE_MAX), ..Default::default() };
    let listed = pages.list_paginated(Some(prefix.as_str()).filter(|it| !it.is_empty()), options).await;
    let mut listed = listed.map_err(|error| unavailable(RemoteError::new(&from.remote, &error)))?;
    // The library lists `a/` as `a`. So two entries with one name are restored together.
    listed.result.objects.sort_by(|one, other| one.location.cmp(&other.location));
    let groups = listed.result.objects.chunk_by(|one, other| one.location == other.location);
    let copies: Vec<_> = groups.map(|entries| restoring.entries(&prefix, entries)).collect();
    let parts: Vec<_> = stream::iter(copies).buffered(COPIES_MAX).collect().await;
    let mut page = RestoredPage { next: listed.page_token, ..RestoredPage::default() };
    parts.into_iter().for_each(|part| page.add(part));
    Ok(page)
}

impl Restoring<'_> {
    async fn entries(&self, prefix: &str, entries: &[ObjectMeta]) -> RestoredPage {
        let mut page = RestoredPage::default();
        let Some(listed) = entries[0].location.as_ref().strip_prefix(prefix) else { return page };
        let mut is_found = false;
        for name in [listed.to_owned(), format!("{listed}/")] {
            let outcome = match self.remote.head(&name).await {
                Ok(None) => continue,
                Ok(Some(there)) => {
                    let is_listed_one = entries.len() == 1 && there.size > 0 && there.size == entries[0].size;
                    self.object(&name, &there, &mut page).await.map(|()| is_listed_one)
                }
                Err(failure) => Err(failure),
            };
            is_found = true;
            match outcome {
                Ok(true) => break,
                Ok(false) => {}
                Err(failure) => page.failures.push(format!("{name:?}: {}", self.remote.reason(failure))),
            }
        }
        if !is_found && entries.iter().any(|entry| entry.size > 0) {
            page.failures.push(format!("{listed:?}: the remote lists it, but can't find it"));
        }
        page
    }

    async fn object(&self, name: &str, there: &There, page: &mut RestoredPage) -> Result<(), Failure> {
        if Mark::of(&there.attributes).is_none() || format!("/{name}").contains(&format!("/{LOST}")) {
            page.foreign += u64::from(there.size > 0);
            return Ok(());
        }
        let Some(key) = key_of(name) else {
            return Err(Failure::Other(
                "it has no valid key below this folder; name the folder of its backup".to_owned(),
            ));
        };
        let current = self.objects.rows().row(self.bucket.id, &key, query::Which::Current).await?;
        if current.is_some_and(|row| row.kind.is_visible()) {
            page.existing += 1;
            return Ok(());
        }
        self.copy(name, key, there).await?;
        page.restored += 1;
        page.restored_bytes += there.size;
        Ok(())
    }

    async fn read(&self, name: &str, there: &There, range: Option<GetRange>) -> Result<ByteStream, Failure> {
        let options = GetOptions { range, ..GetOptions::default() };
        let found = self.remote.client.store.get_opts(&self.remote.path(name)?, options).await?;
        if found.meta.e_tag.as_deref().unwrap_or_default().trim_matches('"') != there.etag {
            return Err(Failure::Other("it has changed in the remote meanwhile".to_owned()));
        }
        let remote = self.remote.to.remote.clone();
        let failed = move |error| StreamError::Storage(RemoteError::new(&remote, &error).to_string());
        Ok(Box::pin(found.into_stream().map_err(failed)))
    }

    async fn copy(&self, name: &str, key: ObjectKey, there: &There) -> Result<(), Failure> {
        let (objects, bucket, attributes) = (self.objects, self.bucket.name.clone(), attributes_of(&there.attributes));
        let (sizes, condition) = (part_sizes(there.size, &[]), Condition::Absent);
        if sizes.is_empty() {
            let (body, length) = (self.read(name, there, None).await?, Some(there.size));
            let put = PutRequest { bucket, key, attributes, body, length, content_md5: None, condition, finish: None };
            return Ok(objects.put(put).await.map(drop)?);
        }
        let create = CreateUploadRequest { bucket: bucket.clone(), key: key.clone(), attributes, checksum: None };
        let upload = objects.uploads().create_upload(create).await?.upload;
        let sending = async {
            let (mut parts, mut offset) = (Vec::new(), 0);
            for (number, size) in (1..).zip(sizes) {
                let body = self.read(name, there, Some((offset..offset + size).into())).await?;
                let (bucket, key, length) = (bucket.clone(), key.clone(), Some(size));
                let part =
                    PutPartRequest { bucket, key, upload, number, body, length, content_md5: None, finish: None };
                parts.push(ChosenPart { number, etag: objects.uploads().put_part(part).await?.etag, checksum: None });
                offset += size;
            }
            let (bucket, key, checksums, size) = (bucket.clone(), key.clone(), Vec::new(), Some(there.size));
            let complete = CompleteRequest { bucket, key, upload, parts, condition, checksums, composite: None, size };
            Ok(objects.uploads().complete_upload(complete).await.map(drop)?)
        };
        let sent: Result<(), Failure> = sending.await;
        if sent.is_err() {
            let _ = objects.uploads().abort_upload(&bucket, &key, upload).await; // the first error is the cause
        }
        sent
    }
}
