//! Tests that renames are atomic, and copy no bytes where they need not.

use meridian_object::{Condition, ObjectError, RenameOutcome, RenameRequest, Versioning};
use meridian_types::BucketName;

use crate::stack::{Stack, key};

async fn rename(
    stack: &Stack,
    bucket: &BucketName,
    from: &str,
    to: &str,
    condition: Condition,
) -> Result<RenameOutcome, ObjectError> {
    let request =
        RenameRequest { bucket: bucket.clone(), from: key(from), to: key(to), condition, source: Default::default() };
    stack.objects.renames().rename(request).await
}

fn needles(stack: &Stack) -> u64 {
    let volumes = stack.control.volumes();
    volumes.iter().filter_map(|record| stack.volumes.state(record.id)).map(|state| state.needles).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_gets_another_name_and_keeps_its_bytes() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let bucket = stack.bucket("renamed").await;
    // Use enough names to cover all partitions.
    for number in 0..12 {
        let (from, to, data) = (format!("from-{number}"), format!("to-{number}"), vec![number; 100_000]);
        let put = stack.put(&bucket, &from, &data).await.unwrap();
        let before = needles(&stack);
        let renamed = rename(&stack, &bucket, &from, &to, Condition::Absent).await.unwrap();
        assert_eq!((renamed.etag, needles(&stack)), (put.etag, before));
        assert_eq!(stack.get(&bucket, &to).await.unwrap(), data);
        assert!(matches!(stack.get(&bucket, &from).await, Err(ObjectError::NoSuchKey { .. })));
    }
    stack.put(&bucket, "other", b"other").await.unwrap();
    let refused = rename(&stack, &bucket, "other", "to-0", Condition::Absent).await;
    assert!(matches!(refused, Err(ObjectError::PreconditionFailed(_))), "{refused:?}");
    let again = rename(&stack, &bucket, "other", "to-0", Condition::None).await;
    assert!(!again.unwrap().is_copied, "the refused rename did not release the object's chunks");
    assert_eq!(stack.get(&bucket, "to-0").await.unwrap(), b"other");
    stack.stop().await;
}

/// A bucket in which renames leave the bytes in place, and one in which they copy them.
async fn buckets(stack: &Stack) -> [BucketName; 2] {
    let buckets = [stack.bucket("plain").await, stack.bucket("versioned").await];
    let change = meridian_index::SettingChange::Versioning(Versioning::Enabled);
    stack.objects.buckets().change_bucket(&buckets[1], change).await.unwrap();
    buckets
}

#[tokio::test(flavor = "multi_thread")]
async fn crossed_renames_leave_exactly_one_name() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    for bucket in buckets(&stack).await.iter().cycle().take(10) {
        for name in ["x", "y"] {
            stack.put(bucket, name, b"equal bytes").await.unwrap();
        }
        let renames = [("x", "y"), ("y", "x")].map(|(from, to)| rename(&stack, bucket, from, to, Condition::None));
        let outcomes = futures::future::join_all(renames).await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        assert_ne!(stack.get(bucket, "x").await.is_ok(), stack.get(bucket, "y").await.is_ok(), "in {bucket}");
    }
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_moves_to_another_bucket_unless_its_condition_fails() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let [plain, versioned] = buckets(&stack).await;
    stack.put(&plain, "a", b"moved").await.unwrap();
    stack.put(&versioned, "a", b"older").await.unwrap();
    for (condition, is_moved) in [(Condition::Absent, false), (Condition::None, true)] {
        let (bucket, source) = (plain.clone(), Default::default());
        let request = RenameRequest { bucket, from: key("a"), to: key("a"), condition, source };
        assert_eq!(stack.objects.renames().move_to(request, &versioned).await.is_ok(), is_moved);
        assert_eq!(stack.get(&plain, "a").await.is_err(), is_moved);
    }
    assert_eq!(stack.get(&versioned, "a").await.unwrap(), b"moved");
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_one_of_several_concurrent_renames_succeeds() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    for bucket in buckets(&stack).await.iter().cycle().take(10) {
        stack.put(bucket, "a", b"bytes").await.unwrap();
        let renames = ["b", "c", "d"].map(|to| rename(&stack, bucket, "a", to, Condition::None));
        let outcomes = futures::future::join_all(renames).await;
        assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 1, "{outcomes:?}");
        let is_gone = |outcome: &Result<_, _>| {
            matches!(outcome, Ok(_) | Err(ObjectError::NoSuchKey { .. } | ObjectError::DeleteMarker { .. }))
        };
        assert!(outcomes.iter().all(is_gone), "{outcomes:?}");
    }
    stack.stop().await;
}
