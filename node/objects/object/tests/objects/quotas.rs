//! Tests usage counting and quotas on a complete single-node stack.

use meridian_object::{BucketSettings, NewKey, NewUser, ObjectError, Quota, Stored};
use meridian_types::BucketName;
use tempfile::tempdir;

use crate::stack::{Stack, delete_item};

fn quota(bytes: u64) -> Quota {
    Quota { bytes: Some(bytes), objects: None }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_above_the_quota_is_refused_until_there_is_room() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("small").await;
    let id = stack.objects.buckets().head_bucket(&name).await.unwrap().id;
    stack.put(&name, "a", &[1; 600]).await.unwrap();
    let usage = stack.objects.buckets().usage(&[id]).await.unwrap();
    assert_eq!(usage.buckets[&id].objects, Stored { count: 1, bytes: 600 });

    stack.objects.buckets().set_bucket_quota(&name, quota(1000)).await.unwrap();
    let refused = stack.put(&name, "b", &[1; 401]).await;
    assert!(matches!(refused, Err(ObjectError::QuotaExceeded(_))), "{refused:?}");
    stack.put(&name, "b", &[1; 400]).await.unwrap();
    stack.put(&name, "a", &[1; 500]).await.unwrap();
    stack.objects.delete(&name, delete_item("b")).await.unwrap();
    stack.put(&name, "b", &[1; 500]).await.unwrap();
    // The bucket now exceeds its lowered quota. An overwrite that does not increase the usage is still allowed.
    stack.objects.buckets().set_bucket_quota(&name, quota(1)).await.unwrap();
    stack.put(&name, "b", &[2; 500]).await.unwrap();
    assert!(matches!(stack.put(&name, "c", &[1]).await, Err(ObjectError::QuotaExceeded(_))));
    stack.objects.buckets().set_bucket_quota(&name, Quota::default()).await.unwrap();
    stack.put(&name, "c", &[1; 5000]).await.unwrap();
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_quota_covers_all_buckets_of_the_user_and_cannot_be_set_on_an_account_member() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let new = |name: &str, account: Option<&str>| NewUser {
        name: name.to_owned(),
        id: Some(format!("{name}-id")),
        account: account.map(str::to_owned),
        key: NewKey::None,
        ..NewUser::default()
    };
    stack.objects.accounts().create_user(new("ann", None)).await.unwrap();
    stack.objects.accounts().create_user(new("reader", Some("ann-id"))).await.unwrap();
    let names: [BucketName; 2] = ["first", "second"].map(|name| name.parse().unwrap());
    for name in &names {
        stack.objects.buckets().create_bucket(name, BucketSettings::default(), "ann-id").await.unwrap();
    }
    let user = stack.objects.accounts().set_user_quota("ann", quota(1000)).await.unwrap();
    assert_eq!(Quota::of_user(&user), quota(1000));
    stack.put(&names[0], "k", &[1; 600]).await.unwrap();
    let Err(ObjectError::QuotaExceeded(reason)) = stack.put(&names[1], "k", &[1; 600]).await else { panic!() };
    assert!(reason.contains("user ann stores 600 B of at most 1000 B"), "{reason}");
    let refused = stack.objects.accounts().set_user_quota("reader", quota(1)).await;
    assert!(matches!(refused, Err(ObjectError::InvalidArgument { argument: "quota", .. })), "{refused:?}");
    stack.stop().await;
}
