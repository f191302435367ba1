//! Tests writes to a bucket with a loss budget, which limits the time span of writes that may be lost with a
//! datacenter. The lag of the other datacenters determines whether a write is acknowledged at once, delayed or refused
//! (loss-within-budget).

use meridian_object::{
    Ack, BudgetEvent, DocumentKind, LossBudget, ObjectError, RequestTrace, SettingChange, WhenUnreachable,
};
use meridian_replicator::KnownCopy;
use meridian_types::{BucketName, Timestamp};
use tempfile::tempdir;

use crate::stack::{Stack, delete_item};

const BUDGET: LossBudget = LossBudget { max_loss_ms: 30_000, when_unreachable: WhenUnreachable::Refuse };

/// Reports that the other datacenter has all writes that are older than `behind_ms`.
fn copy(stack: &Stack, behind_ms: u64, is_reachable: bool) -> Vec<KnownCopy> {
    let now_ms = stack.objects.now_unix_ms();
    let durable_through = Timestamp::from_unix_ms(now_ms - behind_ms);
    vec![KnownCopy { durable_through, reported_at: Timestamp::from_unix_ms(now_ms), is_reachable }]
}

/// Deletes a key and waits for the acknowledgement. A delete is used because it has no bytes, and so needs no mirrors.
async fn delete(stack: &Stack, bucket: &BucketName) -> Result<(), ObjectError> {
    let trace = RequestTrace::new(Ack::Local);
    stack.objects.traced(&trace).delete(bucket, delete_item("k")).await?;
    assert!(trace.awaits_others());
    stack.objects.acks().await_ack(&trace).await
}

async fn set(stack: &Stack, bucket: &BucketName, budget: LossBudget) {
    let change = SettingChange::Document(DocumentKind::LossBudget, Some(budget.to_string()));
    stack.objects.buckets().change_bucket(bucket, change).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_wait_for_a_copy_when_the_budget_is_used_up() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let bucket = stack.bucket("guarded").await;
    let refused = stack.objects.buckets().set_loss_budget(&bucket, Some(BUDGET)).await;
    assert!(matches!(refused, Err(ObjectError::InvalidArgument { .. })), "a budget was set without a remote copy");
    set(&stack, &bucket, BUDGET).await;
    let events = || std::mem::take(&mut *stack.elsewhere.budget_events.lock());

    *stack.elsewhere.copies.lock() = copy(&stack, 5_000, true);
    delete(&stack, &bucket).await.unwrap();
    assert!(events().is_empty());
    *stack.elsewhere.copies.lock() = copy(&stack, 60_000, true);
    delete(&stack, &bucket).await.unwrap();
    assert_eq!(events(), [BudgetEvent::Waited]);
    *stack.elsewhere.unreachable.lock() = true;
    let late = delete(&stack, &bucket).await;
    assert!(matches!(late, Err(ObjectError::NotAcknowledged { .. })), "{late:?}");
    assert_eq!(events(), [BudgetEvent::Refused]);

    // No other datacenter responds: the write is refused before anything is stored.
    *stack.elsewhere.copies.lock() = copy(&stack, 60_000, false);
    let refused = delete(&stack, &bucket).await.unwrap_err();
    assert!(matches!(refused, ObjectError::Unavailable { .. }) && refused.to_string().contains("--when-unreachable"));
    assert_eq!(events(), [BudgetEvent::Refused]);
    set(&stack, &bucket, LossBudget { when_unreachable: WhenUnreachable::Accept, ..BUDGET }).await;
    delete(&stack, &bucket).await.unwrap();
    assert_eq!(events(), [BudgetEvent::Uncovered]);
    stack.stop().await;
}
