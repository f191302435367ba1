//! Tests versions, tags and object locks on a complete single-node stack.

use crate::stack::{PARTITIONS, Stack, collect, delete_item, get_request, key, pattern, put_request};
use meridian_index::{Condition, ImportOperation, ObjectBody, Operation, Original, VersionMode};
use meridian_object::{
    Attributes, Change, ChangeRequest, CopyRequest, CopySource, DefaultRetention, DeleteItem, Directive, GetRequest,
    ListVersionsRequest, ObjectError, ObjectLock, PutRequest, Retention, RetentionMode, VersionId, VersionName,
    Versioning,
};
use meridian_types::{BucketName, RequestId, Timestamp, partition_of};
use tempfile::tempdir;

async fn set(stack: &Stack, bucket: &BucketName, versioning: Versioning) {
    stack.objects.buckets().change_bucket(bucket, meridian_index::SettingChange::Versioning(versioning)).await.unwrap();
}

async fn read(stack: &Stack, bucket: &BucketName, version: Option<VersionId>) -> Result<Vec<u8>, ObjectError> {
    let version = version.map(Into::into);
    let outcome = stack.objects.get(GetRequest { version, ..get_request(bucket, "k") }).await?;
    Ok(collect(outcome.body).await.unwrap())
}

fn change(bucket: &BucketName, version: Option<VersionId>, change: Change) -> ChangeRequest {
    let version = version.map(Into::into);
    ChangeRequest { bucket: bucket.clone(), key: key("k"), version, change, bypass_governance: false }
}

fn removal(version: VersionId) -> DeleteItem {
    DeleteItem { version: Some(version.into()), ..delete_item("k") }
}

fn list(bucket: &BucketName, after: Option<(String, VersionId)>, limit: usize) -> ListVersionsRequest {
    let (after_key, after_version) = after.map_or((None, None), |(key, version)| (Some(key), Some(version.into())));
    let (bucket, prefix, delimiter) = (bucket.clone(), String::new(), None);
    ListVersionsRequest { bucket, prefix, delimiter, after_key, after_version, limit }
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_are_written_read_hidden_and_deleted() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let bucket = stack.bucket("versions").await;
    let unversioned = stack.put(&bucket, "k", b"zero").await.unwrap();
    assert_eq!(unversioned.version, None, "a bucket without versioning must show no version id");
    set(&stack, &bucket, Versioning::Enabled).await;
    let mut versions = vec![VersionId::Null];
    for data in [b"one".as_slice(), b"two"] {
        versions.push(stack.put(&bucket, "k", data).await.unwrap().version.unwrap());
    }
    assert_eq!(read(&stack, &bucket, None).await.unwrap(), b"two");
    for (version, data) in versions.iter().zip([b"zero".as_slice(), b"one", b"two"]) {
        assert_eq!(read(&stack, &bucket, Some(*version)).await.unwrap(), data);
    }
    let deleted = stack.objects.delete(&bucket, delete_item("k")).await.unwrap();
    let marker = deleted.version.unwrap();
    assert!(deleted.marker);
    assert!(matches!(
        read(&stack, &bucket, None).await,
        Err(ObjectError::DeleteMarker { named: false, version, .. }) if version == marker.into()
    ));
    assert!(matches!(read(&stack, &bucket, Some(marker)).await, Err(ObjectError::DeleteMarker { named: true, .. })));

    let page = stack.objects.list_versions(list(&bucket, None, 10)).await.unwrap();
    let seen: Vec<_> = page.versions.iter().map(|info| (info.version, info.is_latest, info.object.is_some())).collect();
    let expected = [(marker, true, false), (versions[2], false, true), (versions[1], false, true)];
    assert_eq!(seen, [&expected[..], &[(VersionId::Null, false, true)]].concat());
    let mut paged = Vec::new();
    let mut after = None;
    loop {
        let page = stack.objects.list_versions(list(&bucket, after.take(), 1)).await.unwrap();
        paged.extend(page.versions.iter().map(|info| (info.version, info.is_latest, info.object.is_some())));
        if !page.truncated {
            break;
        }
        after = Some((page.next_key.unwrap(), page.next_version.unwrap()));
    }
    assert_eq!(paged, seen, "pages of one version each gave a different listing");

    let removed = stack.objects.delete(&bucket, removal(marker)).await.unwrap();
    assert!(removed.marker && removed.version == Some(marker));
    assert_eq!(read(&stack, &bucket, None).await.unwrap(), b"two", "removing the marker must restore the object");
    for version in &versions {
        assert!(stack.objects.delete(&bucket, removal(*version)).await.unwrap().existed);
        assert!(matches!(read(&stack, &bucket, Some(*version)).await, Err(ObjectError::NoSuchVersion { .. })));
    }
    assert!(matches!(read(&stack, &bucket, None).await, Err(ObjectError::NoSuchKey { .. })));
    stack.objects.buckets().delete_bucket(&bucket).await.unwrap();
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn suspended_versioning_keeps_versions_and_replaces_the_null_version() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let bucket = stack.bucket("suspended").await;
    set(&stack, &bucket, Versioning::Enabled).await;
    let kept = stack.put(&bucket, "k", b"kept").await.unwrap().version.unwrap();
    set(&stack, &bucket, Versioning::Suspended).await;
    for data in [b"a".as_slice(), b"b"] {
        assert_eq!(stack.put(&bucket, "k", data).await.unwrap().version, Some(VersionId::Null));
    }
    let deleted = stack.objects.delete(&bucket, delete_item("k")).await.unwrap();
    assert_eq!((deleted.version, deleted.marker), (Some(VersionId::Null), true));
    let page = stack.objects.list_versions(list(&bucket, None, 10)).await.unwrap();
    let seen: Vec<_> = page.versions.iter().map(|info| (info.version, info.object.is_some())).collect();
    assert_eq!(seen, [(VersionId::Null, false), (kept, true)]);
    assert_eq!(read(&stack, &bucket, Some(kept)).await.unwrap(), b"kept");
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_versions_are_found_by_their_original_id() {
    const ID: &str = "0a1b6c1e-24a5-4b4f-9c4e-1de1a4bd5f6c";
    const MODIFIED_MS: u64 = 1_500_000_000_000;
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let bucket = stack.bucket("imported").await;
    set(&stack, &bucket, Versioning::Enabled).await;
    let id = stack.objects.buckets().head_bucket(&bucket).await.unwrap().id;
    let operation = Operation::Import(ImportOperation::Put {
        bucket: id,
        key: key("k"),
        mode: VersionMode::Versioned,
        body: Some(Box::new(ObjectBody { etag: "e".to_owned(), ..ObjectBody::default() })),
        original: Box::new(Original {
            modified_ms: Some(MODIFIED_MS),
            version_id: Some(ID.to_owned()),
            restored_at: None,
        }),
        condition: Condition::None,
        upload: None,
    });
    let partition = partition_of(id, &key("k"), PARTITIONS);
    stack.meta.propose(partition, RequestId([9; 16]), operation, Timestamp::ZERO).await.unwrap();
    let newest = stack.put(&bucket, "k", b"new").await.unwrap().version.unwrap();

    let name: VersionName = ID.parse().unwrap();
    let request = GetRequest { version: Some(name.clone()), ..get_request(&bucket, "k") };
    let info = stack.objects.head(request.clone()).await.unwrap().info;
    assert_eq!((info.last_modified_unix_ms, info.shown_version), (MODIFIED_MS, Some(name.clone())));
    let page = stack.objects.list_versions(list(&bucket, None, 10)).await.unwrap();
    let seen: Vec<_> = page.versions.iter().map(|info| info.shown_version.to_string()).collect();
    assert_eq!(seen, [newest.to_string(), ID.to_owned()]);
    assert_eq!(page.versions[1].last_modified_unix_ms, MODIFIED_MS);
    let after =
        ListVersionsRequest { after_version: Some(name.clone()), ..list(&bucket, Some(("k".to_owned(), newest)), 9) };
    assert!(stack.objects.list_versions(after).await.unwrap().versions.is_empty());

    let tags = Change::Tags(vec![("a".to_owned(), "b".to_owned())]);
    stack
        .objects
        .edits()
        .change(ChangeRequest { version: Some(name.clone()), ..change(&bucket, None, tags) })
        .await
        .unwrap();
    assert_eq!(stack.objects.head(request.clone()).await.unwrap().info.attributes.tags.len(), 1);
    let removal = DeleteItem { version: Some(name), ..delete_item("k") };
    assert!(stack.objects.delete(&bucket, removal.clone()).await.unwrap().existed);
    assert!(matches!(stack.objects.head(request).await, Err(ObjectError::NoSuchVersion { .. })));
    assert!(!stack.objects.delete(&bucket, removal).await.unwrap().existed, "removed twice");
    assert_eq!(read(&stack, &bucket, None).await.unwrap(), b"new");
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tags_change_without_rewriting_the_object_and_survive_a_restart() {
    let directory = tempdir().unwrap();
    let mut stack = Stack::start(directory.path()).await;
    let bucket = stack.bucket("tags").await;
    let missing = stack.objects.edits().change(change(&bucket, None, Change::Tags(Vec::new()))).await;
    assert!(matches!(missing, Err(ObjectError::NoSuchKey { .. })));
    let data = pattern(100_000, 3);
    let put = stack.put(&bucket, "k", &data).await.unwrap();
    let tags = vec![("a".to_owned(), "b".to_owned())];
    stack.objects.edits().change(change(&bucket, None, Change::Tags(tags.clone()))).await.unwrap();
    stack.stop().await;
    stack = Stack::start_with(directory.path(), crate::stack::Settings::default(), 2).await;
    let info = stack.objects.head(get_request(&bucket, "k")).await.unwrap().info;
    assert_eq!((info.attributes.tags, info.stamp, info.etag), (tags, put.stamp, put.etag));
    assert!(stack.get(&bucket, "k").await.unwrap() == data);
    stack.put(&bucket, "k", b"new").await.unwrap();
    let info = stack.objects.head(get_request(&bucket, "k")).await.unwrap().info;
    assert!(info.attributes.tags.is_empty(), "the new object inherited the old tags");
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn default_retention_applies_to_writes_and_copies() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let (bucket, plain) = (stack.bucket("locked").await, stack.bucket("plain").await);
    let mode = RetentionMode::Governance;
    set(&stack, &bucket, Versioning::Enabled).await;
    let lock = ObjectLock { default: Some(DefaultRetention { mode, days: 1, years: 0 }) };
    stack.objects.buckets().change_bucket(&bucket, meridian_index::SettingChange::ObjectLock(lock)).await.unwrap();
    let version = stack.put(&bucket, "k", b"locked").await.unwrap().version.unwrap();
    let retention = stack.objects.head(get_request(&bucket, "k")).await.unwrap().info.attributes.retention.unwrap();
    assert_eq!(retention.mode, mode);
    assert!(matches!(stack.objects.delete(&bucket, removal(version)).await, Err(ObjectError::Locked)));
    assert!(stack.objects.delete(&bucket, delete_item("k")).await.unwrap().marker, "a lock must allow a marker");
    let shorter = Some(Retention { until_unix_ms: retention.until_unix_ms - 1, ..retention });
    let shorten = change(&bucket, Some(version), Change::Retention(shorter));
    assert!(matches!(stack.objects.edits().change(shorten.clone()).await, Err(ObjectError::Locked)));
    stack.objects.edits().change(ChangeRequest { bypass_governance: true, ..shorten }).await.unwrap();
    let source = CopySource {
        bucket: bucket.clone(),
        key: key("k"),
        version: Some(version.into()),
        preconditions: Default::default(),
    };
    let copy = CopyRequest {
        source,
        bucket: plain.clone(),
        key: key("k"),
        metadata: Directive::Copy,
        tags: Directive::Copy,
        attributes: Attributes::default(),
        condition: Default::default(),
        changes: false,
        digest: None,
    };
    stack.objects.copy(copy).await.unwrap();
    let copied = stack.objects.head(get_request(&plain, "k")).await.unwrap().info;
    assert_eq!(copied.attributes.retention, None, "the lock was copied");
    let attributes = Attributes { legal_hold: Some(true), ..Attributes::default() };
    let refused = stack.objects.put(PutRequest { attributes, ..put_request(&plain, "k", b"x") }).await;
    assert!(matches!(refused, Err(ObjectError::NoObjectLock)));
    let bypassed = DeleteItem { bypass_governance: true, ..removal(version) };
    assert!(stack.objects.delete(&bucket, bypassed).await.unwrap().existed);
    stack.stop().await;
}
