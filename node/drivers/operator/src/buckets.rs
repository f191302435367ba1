//! The `Bucket` resource. It has the name of its bucket, so two resources of a namespace never share a bucket.

use meridian_admin_api::{AdminApi, BucketChangeRequest, BucketClassRequest, BucketInfo, BucketRequest, QuotaInfo};
use meridian_types::BucketName;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::admin::{Admin, if_present};
use crate::status::{Problem, Reason};

/// A setting that is `None` is left as it is.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct BucketSpec {
    class: Option<String>,
    replication: Option<String>,
    quota: Option<QuotaInfo>,
    deletion_policy: DeletionPolicy,
}

#[derive(Deserialize, PartialEq)]
enum DeletionPolicy {
    Retain,
    DeleteIfEmpty,
}

/// Creates the bucket or changes its settings. Returns the fields of the status.
pub(crate) async fn apply(admin: &Admin, namespace: &str, name: &str, spec: BucketSpec) -> Result<Value, Problem> {
    if !is_valid(name) {
        return Err(Reason::Invalid.because(format!("{name:?} is not a bucket name")));
    }
    let (account, client) = (admin.ensure_account(namespace).await?, &admin.client);
    let (owner, class, replication) = (Some(account.name.clone()), spec.class.clone(), spec.replication.clone());
    let request = BucketRequest { name: name.to_owned(), owner, class, replication, ..BucketRequest::default() };
    let bucket = match if_present(client.show_bucket(name)).await? {
        Some(bucket) => bucket,
        None => client.create_bucket(&request).await?,
    };
    if !is_owned(&bucket, name, &account.id) {
        return Err(Reason::NotOwned.because(format!("the bucket {name} has another owner; choose another name")));
    }
    if let Some(quota) = spec.quota.filter(|quota| *quota != bucket.quota) {
        client.set_bucket_quota(name, &quota).await?;
    }
    if let Some(class) = spec.class.filter(|class| class != bucket.class.as_deref().unwrap_or("STANDARD")) {
        client.set_bucket_class(name, &BucketClassRequest { class }).await?;
    }
    if spec.replication.is_some() && spec.replication != bucket.replication {
        client.change_bucket(name, &BucketChangeRequest { replication: spec.replication }).await?;
    }
    Ok(json!({ "account": account.name }))
}

pub(crate) async fn remove(admin: &Admin, namespace: &str, name: &str, spec: BucketSpec) -> Result<(), Problem> {
    if spec.deletion_policy == DeletionPolicy::Retain || owning_account(admin, namespace, name).await?.is_none() {
        return Ok(());
    }
    if_present(admin.client.delete_bucket(name)).await.map(drop).map_err(|problem| match problem.reason {
        Reason::Conflict => Reason::Conflict.because(format!("{problem}; empty it, or set deletionPolicy to Retain")),
        _ => problem,
    })
}

/// The id of the namespace's account, if the bucket exists and belongs to it.
pub(crate) async fn owning_account(admin: &Admin, namespace: &str, name: &str) -> Result<Option<String>, Problem> {
    let owner = async {
        let account = admin.user(&admin.account_name(namespace)).await?;
        let Some(account) = account.filter(|_| is_valid(name)) else { return Ok(None) };
        let bucket = if_present(admin.client.show_bucket(name)).await?;
        Ok::<_, Problem>(bucket.is_some_and(|bucket| is_owned(&bucket, name, &account.id)).then_some(account.id))
    };
    match owner.await {
        Err(problem) if matches!(problem.reason, Reason::NotOwned | Reason::Invalid) => Ok(None),
        outcome => outcome,
    }
}

/// The name is compared too, because that of a snapshot must not stand for its bucket.
fn is_owned(bucket: &BucketInfo, name: &str, owner: &str) -> bool {
    bucket.name == name && bucket.owner == owner
}

fn is_valid(name: &str) -> bool {
    name.parse::<BucketName>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_can_not_change_a_path_or_widen_a_policy() {
        assert!(is_valid("photos"));
        for name in ["../users/ann", "photos?x", "photos/quota", "photo*", "${aws:username}", ""] {
            assert!(!is_valid(name), "{name}");
        }
    }
}
