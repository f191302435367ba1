//! Tests that objects are renamed without copying their bytes.

use meridian_object::{Condition, ObjectError, RenameOutcome, RenameRequest};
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
    stack.objects.rename(request).await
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

#[tokio::test(flavor = "multi_thread")]
async fn exactly_one_of_several_concurrent_renames_succeeds() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let bucket = stack.bucket("raced").await;
    for _ in 0..5 {
        stack.put(&bucket, "a", b"bytes").await.unwrap();
        let renames = ["b", "c", "d"].map(|to| rename(&stack, &bucket, "a", to, Condition::None));
        let outcomes = futures::future::join_all(renames).await;
        assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 1, "{outcomes:?}");
        let is_gone = |outcome: &Result<_, _>| matches!(outcome, Ok(_) | Err(ObjectError::NoSuchKey { .. }));
        assert!(outcomes.iter().all(is_gone), "{outcomes:?}");
    }
    stack.stop().await;
}
