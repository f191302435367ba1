//! Buckets that are being imported: imported objects, concurrent changes by clients, and reads of objects that are
//! still in the source store (the S3 store that is the source of the import).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use meridian_boxed::boxed;
use meridian_import::base::{self, Here, OldObject, SourceStore, There};
use meridian_import::document;
use meridian_import::versions::{self, ImportOutcome, ImportedSlot, ImportedVersion};
use meridian_index::{BucketRow, imported_position};
use meridian_object::{
    Attributes, BaseBytes, ByteStream, Condition, CopiedBody, DefaultMethod, DeleteItem, GetRequest, ListPage,
    ListRequest, ListVersionsRequest, ObjectError, ObjectInfo, Objects, PartSize, PutRequest, VersionId, VersionName,
    VersionsPage,
};
use meridian_types::{BucketName, ObjectKey};
use tempfile::tempdir;

use crate::stack::{Stack, body, collect, delete_item, get_request, key, md5_of, put_request};

const MODIFIED_MS: u64 = 1_500_000_000_000;
const ID: &str = "0a1b6c1e-24a5-4b4f-9c4e-1de1a4bd5f6c";

fn version(name: &str, slot: ImportedSlot, modified_ms: u64, data: &[u8]) -> ImportedVersion {
    let body = CopiedBody {
        attributes: Attributes::default(),
        bytes: body(data),
        encryption: None,
        size: data.len() as u64,
        etag: "kept-1".to_owned(),
        md5: Some(md5_of(data)),
        parts: Vec::new(),
        finish: Box::new(|| Ok(Vec::new())),
    };
    ImportedVersion { key: key(name), slot, modified_ms, version_id: Some(ID.to_owned()), body: Some(body) }
}

async fn importing(stack: &Stack, name: &str) -> (BucketName, Arc<BucketRow>) {
    let bucket = stack.bucket(name).await;
    let row = document::set_import(&stack.objects, &bucket, Some(("secret", "{}"))).await.unwrap();
    (bucket, row)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_preserves_metadata_and_never_overwrites_client_changes() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let (bucket, row) = importing(&stack, "imported").await;
    assert_eq!(document::import_of(&stack.objects, &row).unwrap().unwrap(), ("secret".to_owned(), "{}"));
    let import = async |name, modified_ms, data: &[u8]| {
        let version = version(name, ImportedSlot::Null, modified_ms, data);
        versions::import_version(&stack.objects, &row, version).await.unwrap()
    };
    assert_eq!(import("a", MODIFIED_MS, b"old").await, ImportOutcome::Stored);
    let info = stack.objects.head(get_request(&bucket, "a")).await.unwrap().info;
    assert_eq!((info.etag.as_str(), info.last_modified_unix_ms), ("kept-1", MODIFIED_MS));
    assert_eq!(import("a", MODIFIED_MS, b"old").await, ImportOutcome::Kept);
    assert_eq!(import("a", MODIFIED_MS + 5, b"newer").await, ImportOutcome::Stored);

    stack.put(&bucket, "a", b"client").await.unwrap();
    stack.objects.delete(&bucket, delete_item("b")).await.unwrap();
    for name in ["a", "b"] {
        assert_eq!(import(name, MODIFIED_MS + 9, b"newest").await, ImportOutcome::Kept);
    }
    assert_eq!(stack.get(&bucket, "a").await.unwrap(), b"client");
    assert!(stack.objects.head(get_request(&bucket, "b")).await.is_err());

    let wrong = ImportedVersion { body: None, ..version("c", ImportedSlot::Null, MODIFIED_MS, b"") };
    assert_eq!(
        versions::import_version(&stack.objects, &row, wrong).await.unwrap(),
        ImportOutcome::Stored,
        "a delete marker"
    );
    let mut damaged = version("d", ImportedSlot::Null, MODIFIED_MS, b"data");
    damaged.body.as_mut().unwrap().md5 = Some([0; 16]);
    assert!(matches!(versions::import_version(&stack.objects, &row, damaged).await, Err(ObjectError::BadDigest)));
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_keeps_encryption_and_never_drops_a_lock() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let (bucket, row) = importing(&stack, "protected").await;
    let mut encrypted = version("a", ImportedSlot::Null, MODIFIED_MS, b"secret");
    encrypted.body.as_mut().unwrap().encryption = Some(DefaultMethod::Managed);
    versions::import_version(&stack.objects, &row, encrypted).await.unwrap();
    assert!(stack.objects.head(get_request(&bucket, "a")).await.unwrap().info.attributes.encryption.is_some());
    assert_eq!(stack.get(&bucket, "a").await.unwrap(), b"secret");
    let mut held = version("b", ImportedSlot::Null, MODIFIED_MS, b"held");
    held.body.as_mut().unwrap().attributes.legal_hold = Some(true);
    assert!(matches!(versions::import_version(&stack.objects, &row, held).await, Err(ObjectError::Refused { .. })));
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resealing_keeps_the_newest_import_and_restarts_none() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let (bucket, _) = importing(&stack, "resealed").await;
    for import in [Some(("newer", "{ }")), None] {
        let changed = document::set_import(&stack.objects, &bucket, import);
        let (resealed, changed) = tokio::join!(document::reseal_import(&stack.objects, &bucket), changed);
        resealed.and(changed).unwrap();
        document::reseal_import(&stack.objects, &bucket).await.unwrap();
        let row =
            stack.objects.buckets().list_buckets(Default::default(), usize::MAX, &|_| true).await.unwrap().remove(0);
        let found = document::import_of(&stack.objects, &row).unwrap();
        assert_eq!(found, import.map(|(secret, text)| (secret.to_owned(), text)));
    }
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_that_a_client_removes_does_not_return() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let (bucket, row) = importing(&stack, "removed").await;
    let slot = ImportedSlot::Version { rank: 1 };
    let import =
        async || versions::import_version(&stack.objects, &row, version("a", slot, MODIFIED_MS, b"x")).await.unwrap();
    assert_eq!(import().await, ImportOutcome::Stored);
    assert_eq!(slot.version_id(MODIFIED_MS), VersionId::Stamp(imported_position(MODIFIED_MS, 1)));
    let removal = DeleteItem { version: Some(VersionName::Original(ID.to_owned())), ..delete_item("a") };
    assert!(stack.objects.delete(&bucket, removal.clone()).await.unwrap().existed);
    assert!(!stack.objects.delete(&bucket, removal).await.unwrap().existed);
    assert_eq!(import().await, ImportOutcome::Kept);
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_deleted_at_the_source_is_removed_and_can_be_imported_again() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let (bucket, row) = importing(&stack, "gone").await;
    let import = async || {
        let version = version("a", ImportedSlot::Null, MODIFIED_MS, b"old");
        versions::import_version(&stack.objects, &row, version).await.unwrap()
    };
    for _ in 0..2 {
        assert_eq!(import().await, ImportOutcome::Stored);
        versions::remove_import(&stack.objects, &row, &key("a"), VersionId::Null).await.unwrap();
        assert!(matches!(stack.get(&bucket, "a").await, Err(ObjectError::NoSuchKey { .. })));
    }
    stack.put(&bucket, "a", b"client").await.unwrap();
    versions::remove_import(&stack.objects, &row, &key("a"), VersionId::Null).await.unwrap();
    assert_eq!(stack.get(&bucket, "a").await.unwrap(), b"client");
    // During an import, a delete leaves a delete marker. These markers are removed when the import ends.
    stack.objects.delete(&bucket, delete_item("a")).await.unwrap();
    let ended = document::set_import(&stack.objects, &bucket, None).await.unwrap();
    versions::remove_import_marker(&stack.objects, &ended, &key("a")).await.unwrap();
    let late =
        versions::import_version(&stack.objects, &row, version("b", ImportedSlot::Null, MODIFIED_MS, b"old")).await;
    assert!(matches!(late, Err(ObjectError::Unavailable { .. })), "a version was not refused after the import ended");
    stack.objects.buckets().delete_bucket(&bucket).await.unwrap();
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_with_the_same_time_and_rank_are_stored_separately() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let (_, row) = importing(&stack, "moments").await;
    let slot = ImportedSlot::Version { rank: 1 };
    let import = async |id: char| {
        let version_id = Some(id.to_string().repeat(32));
        let version = ImportedVersion { version_id, ..version("a", slot, MODIFIED_MS, &[id as u8]) };
        versions::import_version(&stack.objects, &row, version).await.unwrap()
    };
    assert_eq!((import('x').await, import('x').await), (ImportOutcome::Stored, ImportOutcome::Kept));
    assert_eq!(import('y').await, ImportOutcome::Stored, "y must be stored although it has the same rank as x");
    assert_eq!((import('x').await, import('y').await), (ImportOutcome::Kept, ImportOutcome::Kept));
    stack.stop().await;
}

/// An source store with one small and one large object.
struct Fake {
    objects: Objects,
    is_down: AtomicBool,
}

struct LargeBytes;

#[boxed]
impl BaseBytes for LargeBytes {
    async fn parts(&self) -> Result<Vec<PartSize>, ObjectError> {
        Ok([3, 2].into_iter().zip(1..).map(|(size, number)| PartSize { number, size, checksum: None }).collect())
    }

    async fn open(self: Arc<Self>, range: Range<u64>) -> Result<ByteStream, ObjectError> {
        Ok(body(&b"large"[range.start as usize..range.end as usize]))
    }
}

#[boxed]
impl SourceStore for Fake {
    async fn look(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        _: Option<&VersionName>,
        here: &Here,
        _: bool,
    ) -> Result<There, ObjectError> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err(ObjectError::unavailable("it is down"));
        }
        match key.as_str() {
            "small" if *here == Here::Nothing => {
                let version = version("small", ImportedSlot::Null, MODIFIED_MS, b"small");
                versions::import_version(&self.objects, bucket, version).await?;
                Ok(There::Arrived)
            }
            "large" => {
                let info = ObjectInfo {
                    written_class: None,
                    key: key.clone(),
                    size: 5,
                    etag: "e".to_owned(),
                    attributes: Attributes::default(),
                    stamp: imported_position(MODIFIED_MS, 0),
                    version: VersionId::Null,
                    shown_version: None,
                    last_modified_unix_ms: MODIFIED_MS,
                    parts: Vec::new(),
                    checksums: Vec::new(),
                };
                Ok(There::Object(Box::new(OldObject {
                    info,
                    encryption: Some(DefaultMethod::Managed),
                    bytes: Arc::new(LargeBytes),
                })))
            }
            _ => Ok(There::Same),
        }
    }

    async fn list(&self, _: &BucketRow, _: &ListRequest) -> Result<Option<ListPage>, ObjectError> {
        Ok(None)
    }

    async fn list_versions(&self, _: &BucketRow, _: &ListVersionsRequest) -> Result<Option<VersionsPage>, ObjectError> {
        Ok(None)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_not_yet_imported_are_read_from_the_source() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let fake = Arc::new(Fake { objects: stack.objects.here_only(), is_down: AtomicBool::new(false) });
    base::set_source_store(&stack.objects, Arc::clone(&fake) as Arc<dyn SourceStore>);
    let (bucket, _) = importing(&stack, "reads").await;
    let read = async |name: &str| {
        let found = stack.objects.get(get_request(&bucket, name)).await?;
        Ok::<_, ObjectError>(collect(found.body).await.unwrap())
    };
    assert_eq!((read("small").await.unwrap(), read("large").await.unwrap()), (b"small".to_vec(), b"large".to_vec()));
    assert!(matches!(read("missing").await, Err(ObjectError::NoSuchKey { .. })));
    let large = stack.objects.head(get_request(&bucket, "large")).await.unwrap().info;
    assert!(large.attributes.encryption.is_some(), "an object must show its encryption before it is imported");
    let part = GetRequest { part_number: Some(2), ..get_request(&bucket, "large") };
    assert_eq!(stack.objects.head(part).await.unwrap().range, 3..5);
    let exclusive = PutRequest { condition: Condition::Absent, ..put_request(&bucket, "small", b"x") };
    assert!(matches!(stack.objects.put(exclusive).await, Err(ObjectError::PreconditionFailed(_))));

    fake.is_down.store(true, Ordering::Relaxed);
    assert_eq!(read("small").await.unwrap(), b"small", "an imported object must not need the source store");
    assert!(matches!(read("missing").await, Err(ObjectError::Unavailable { .. })), "a miss must be Unavailable");
    stack.put(&bucket, "large", b"client").await.unwrap();
    stack.objects.delete(&bucket, delete_item("small")).await.unwrap();
    assert_eq!(read("large").await.unwrap(), b"client");
    assert!(read("small").await.is_err());
    stack.stop().await;
}
