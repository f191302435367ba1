//! ListParts and ListMultipartUploads. Uploads are not replicated, so only those of this datacenter are listed
//! (upload-has-one-datacenter).
//!
//! Invariants: uploads are ordered by key and then by upload id; for each page, every partition is read at a raft read
//! index that was taken after the request arrived (listing-complete-or-error).

use meridian_boxed::boxed;
use meridian_index::{Attributes, Checksum, Part, UploadChecksum, UploadRow, query};
use meridian_rows::ObjectError;
use meridian_types::limits::LIST_PAGE_MAX;
use meridian_types::{BucketName, NameError, ObjectKey, Timestamp, UploadId};

use super::merge::{Fetched, Item, merge, share_of};
use super::upload::Uploads;

#[derive(Debug, Clone)]
pub struct ListPartsRequest {
    pub bucket: BucketName,
    pub key: ObjectKey,
    pub upload: UploadId,
    /// Only parts with a greater number are listed. 0 lists from the first part.
    pub after: u16,
    pub limit: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartInfo {
    pub number: u16,
    /// Bytes.
    pub size: u64,
    pub etag: String,
    pub stored: Timestamp,
    pub checksums: Vec<Checksum>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartsPage {
    pub attributes: Attributes,
    pub initiated: Timestamp,
    pub checksum: Option<UploadChecksum>,
    pub parts: Vec<PartInfo>,
    pub truncated: bool,
    /// The last part number of a truncated page.
    pub next: Option<u16>,
}

#[derive(Debug, Clone)]
pub struct ListUploadsRequest {
    pub bucket: BucketName,
    pub prefix: String,
    pub delimiter: Option<String>,
    /// The listing begins after this key or common prefix. If `after_upload` is given, the listing also includes the
    /// uploads of this key that follow `after_upload`.
    pub after_key: Option<String>,
    pub after_upload: Option<UploadId>,
    pub limit: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadInfo {
    pub key: ObjectKey,
    pub upload: UploadId,
    pub attributes: Attributes,
    pub initiated: Timestamp,
    pub checksum: Option<UploadChecksum>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadsPage {
    /// By key, then by upload id.
    pub uploads: Vec<UploadInfo>,
    pub common_prefixes: Vec<String>,
    pub truncated: bool,
    /// For a truncated page: the last key or common prefix.
    pub next_key: Option<String>,
    /// The id of the last upload, if the page is truncated and ends with an upload.
    pub next_upload: Option<UploadId>,
}

impl Uploads<'_> {
    /// # Errors
    /// `NoSuchUpload`, `UploadElsewhere`, `Unavailable`.
    #[boxed]
    pub async fn list_parts(&self, request: ListPartsRequest) -> Result<PartsPage, ObjectError> {
        let ListPartsRequest { bucket, key, upload, after, limit } = request;
        let bucket = self.objects.buckets.bucket_row(&bucket).await?.id;
        let limit = limit.min(LIST_PAGE_MAX);
        self.check_upload_here(upload)?;
        let (row, found) = self.upload_and_parts(bucket, &key, upload, after, limit + 1).await?;
        let row = row.ok_or_else(|| ObjectError::NoSuchUpload { key: key.clone(), upload })?;
        let truncated = limit > 0 && found.len() > limit;
        let parts: Vec<_> = found
            .into_iter()
            .take(limit)
            .map(|(number, part)| {
                let Part { size, etag, stored, checksums, .. } = part;
                PartInfo { number, size, etag, stored, checksums }
            })
            .collect();
        let next = if truncated { parts.last().map(|part| part.number) } else { None };
        let UploadRow { attributes, initiated, checksum, .. } = row;
        Ok(PartsPage { attributes, initiated, checksum, parts, truncated, next })
    }

    /// Incomplete uploads in this datacenter.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Unavailable`; `InvalidArgument` for a marker that is not a valid key.
    #[boxed]
    pub async fn list_uploads(&self, request: ListUploadsRequest) -> Result<UploadsPage, ObjectError> {
        let bucket = self.objects.buckets.bucket_row(&request.bucket).await?.id;
        let after = match request.after_key.as_deref().filter(|key| !key.is_empty()) {
            None => None,
            Some(key) => {
                let bad = |error: NameError| ObjectError::InvalidArgument {
                    argument: "key-marker",
                    reason: error.to_string(),
                };
                Some((key.parse::<ObjectKey>().map_err(bad)?, request.after_upload))
            }
        };
        let limit = request.limit.min(LIST_PAGE_MAX);

        let delimiter = request.delimiter.filter(|delimiter| !delimiter.is_empty());
        let listed_before = after.as_ref().map_or_else(String::new, |(key, _)| key.to_string());
        let share = share_of(limit, self.objects.rows.partitions().into());
        let first = query::Uploads { bucket, prefix: request.prefix.clone(), after, limit: share };
        let scan = UploadScan { prefix: request.prefix, delimiter, listed_before };
        let lanes = self.objects.rows.pages(first, move |query, rows| Ok(scan.items_of(query, rows))).await?;
        let (items, truncated) = merge(lanes, limit).await?;
        let (next_key, next_upload) = match items.last() {
            Some(last) if truncated => (Some(last.at.0.clone()), last.at.1),
            _ => (None, None),
        };
        let mut page =
            UploadsPage { uploads: Vec::new(), common_prefixes: Vec::new(), truncated, next_key, next_upload };
        for item in items {
            match item.value {
                Some(info) => page.uploads.push(info),
                None => page.common_prefixes.push(item.at.0),
            }
        }
        Ok(page)
    }
}

/// Groups the uploads of each partition by their common prefixes.
#[derive(Clone)]
struct UploadScan {
    prefix: String,
    delimiter: Option<String>,
    /// The key after which the page begins.
    listed_before: String,
}

impl UploadScan {
    /// Converts a partition's rows, and advances `query` past them.
    fn items_of(
        &self,
        query: &mut query::Uploads,
        rows: Vec<UploadRow>,
    ) -> Fetched<(String, Option<UploadId>), UploadInfo> {
        let more = rows.len() == query.limit;
        if let Some(last) = rows.last() {
            query.after = Some((last.key.clone(), Some(last.upload)));
        }
        let listed_before = self.listed_before.as_str();
        let mut items: Vec<Item<(String, Option<UploadId>), UploadInfo>> = Vec::with_capacity(rows.len());
        for row in rows {
            match self.common_prefix(row.key.as_str()) {
                Some(prefix) if prefix <= listed_before => {}
                Some(prefix) => {
                    if items.last().is_none_or(|last| last.at.0 != prefix) {
                        items.push(Item { at: (prefix.to_owned(), None), value: None });
                    }
                }
                None => {
                    let at = (row.key.as_str().to_owned(), Some(row.upload));
                    let UploadRow { key, upload, attributes, initiated, checksum } = row;
                    let info = UploadInfo { key, upload, attributes, initiated, checksum };
                    items.push(Item { at, value: Some(info) });
                }
            }
        }
        (items, more)
    }

    /// The key up to and including the first delimiter after the prefix.
    fn common_prefix<'k>(&self, key: &'k str) -> Option<&'k str> {
        let delimiter = self.delimiter.as_deref()?;
        let rest = key.strip_prefix(self.prefix.as_str())?;
        let found = rest.find(delimiter)?;
        Some(&key[..self.prefix.len() + found + delimiter.len()])
    }
}
