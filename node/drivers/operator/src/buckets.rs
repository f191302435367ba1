//! The `Bucket` resource. It has the name of its bucket, so two resources of a namespace never share a bucket.

use meridian_types::BucketName;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::admin::Admin;
use crate::status::{Problem, Reason};

/// A setting that is `None` is left as it is.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct BucketSpec {
    class: Option<String>,
    replication: Option<String>,
    quota: Option<Quota>,
    deletion_policy: DeletionPolicy,
}

#[derive(Deserialize, PartialEq)]
enum DeletionPolicy {
    Retain,
    DeleteIfEmpty,
}

#[derive(Serialize, Deserialize, PartialEq)]
struct Quota {
    bytes: Option<u64>,
    objects: Option<u64>,
}

#[derive(Deserialize)]
struct Bucket {
    name: String,
    owner: String,
    class: Option<String>,
    replication: Option<String>,
    quota: Quota,
}

/// Creates the bucket or changes its settings. Returns the fields of the status.
pub(crate) async fn apply(admin: &Admin, namespace: &str, name: &str, spec: BucketSpec) -> Result<Value, Problem> {
    let path = path_of(name).ok_or_else(|| Reason::Invalid.because(format!("{name:?} is not a bucket name")))?;
    let account = admin.ensure_account(namespace).await?;
    let request = json!({ "name": name, "owner": account.name, "class": spec.class, "replication": spec.replication });
    let bucket: Bucket = match admin.get(&path).await? {
        Some(bucket) => bucket,
        None => admin.post("buckets", request).await?,
    };
    if !bucket.is(name, &account.id) {
        return Err(Reason::NotOwned.because(format!("the bucket {name} has another owner; choose another name")));
    }
    if let Some(quota) = spec.quota.filter(|quota| *quota != bucket.quota) {
        admin.put(&format!("{path}/quota"), json!(quota)).await?;
    }
    if let Some(class) = spec.class.filter(|class| class != bucket.class.as_deref().unwrap_or("STANDARD")) {
        admin.put(&format!("{path}/class"), json!({ "class": class })).await?;
    }
    if spec.replication.is_some() && spec.replication != bucket.replication {
        admin.put(&path, json!({ "replication": spec.replication })).await?;
    }
    Ok(json!({ "account": account.name }))
}

pub(crate) async fn remove(admin: &Admin, namespace: &str, name: &str, spec: BucketSpec) -> Result<(), Problem> {
    if spec.deletion_policy == DeletionPolicy::Retain || owning_account(admin, namespace, name).await?.is_none() {
        return Ok(());
    }
    admin.delete(&format!("buckets/{name}")).await.map_err(|problem| match problem.reason {
        Reason::Conflict => Reason::Conflict.because(format!("{problem}; empty it, or set deletionPolicy to Retain")),
        _ => problem,
    })
}

/// The id of the namespace's account, if the bucket exists and belongs to it.
pub(crate) async fn owning_account(admin: &Admin, namespace: &str, name: &str) -> Result<Option<String>, Problem> {
    let owner = async {
        let account = admin.user(&admin.account_name(namespace)).await?;
        let Some((account, path)) = account.zip(path_of(name)) else { return Ok(None) };
        let bucket = admin.get::<Bucket>(&path).await?;
        Ok::<_, Problem>(bucket.is_some_and(|bucket| bucket.is(name, &account.id)).then_some(account.id))
    };
    match owner.await {
        Err(problem) if matches!(problem.reason, Reason::NotOwned | Reason::Invalid) => Ok(None),
        outcome => outcome,
    }
}

impl Bucket {
    /// The name is compared too, because that of a snapshot must not stand for its bucket.
    fn is(&self, name: &str, owner: &str) -> bool {
        self.name == name && self.owner == owner
    }
}

fn path_of(name: &str) -> Option<String> {
    name.parse::<BucketName>().ok().map(|name| format!("buckets/{name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_can_not_change_a_path_or_widen_a_policy() {
        assert_eq!(path_of("photos").as_deref(), Some("buckets/photos"));
        for name in ["../users/ann", "photos?x", "photos/quota", "photo*", "${aws:username}", ""] {
            assert_eq!(path_of(name), None, "{name}");
        }
    }
}
