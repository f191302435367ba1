//! What a user may do with each bucket. Every cell is a decision of the code that authorises requests.
//!
//! Rights to objects can depend on the key. So one key is tried that no policy names, and one for each pattern of keys
//! in the user's and the bucket's policies.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::{Path, Query};
use meridian_admin_api::{AccessQuestion, BucketRights, PageQuery, Right};
use meridian_object::DocumentKind;

use super::AdminState;
use super::handlers::{Refusal, Reply, routes};
use super::permit::Permit;
use crate::openapi::QueryResult;

const BUCKET_ACTIONS: [&str; 3] = ["s3:ListBucket", "s3:PutBucketPolicy", "s3:DeleteBucket"];
const OBJECT_ACTIONS: [&str; 3] = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"];
const BUCKETS_MAX: usize = 25;
const PATTERNS_MAX: usize = 16;
/// It stands for the wildcards of a pattern, and is the key that no policy names.
const ANY: &str = "~";

routes! {
    list_rights
}

async fn list_rights(
    state: AdminState,
    Path(user): Path<String>,
    query: QueryResult<PageQuery>,
) -> Reply<Vec<BucketRights>> {
    let Query(query) = query?;
    let page = PageQuery { limit: Some(query.limit.unwrap_or(BUCKETS_MAX).min(BUCKETS_MAX)), ..query };
    let identity = state.objects.accounts().explained_user(&user).await?.identity;
    let mut all = Vec::new();
    for row in super::buckets::page_of(&state, &Permit::Administrator, &page).await? {
        let own = row.settings.documents.get(&DocumentKind::Policy).map(String::as_str);
        let policies = identity.policies.iter().map(|text| &**text).chain(own);
        let patterns: BTreeSet<&str> = policies.flat_map(|text| key_patterns(text, row.name.as_str())).collect();
        let ask = async |action: &str, key: Option<String>| {
            let (user, bucket) = (Some(user.clone()), row.name.to_string());
            state.view.explain_access(&AccessQuestion { user, action: action.to_owned(), bucket, key }, true).await
        };
        let mut rights = BTreeMap::new();
        for action in BUCKET_ACTIONS.into_iter().chain(OBJECT_ACTIONS) {
            let is_on_objects = OBJECT_ACTIONS.contains(&action);
            let usual = match ask(action, is_on_objects.then(|| ANY.to_owned())).await.map_err(Refusal::from) {
                Ok(usual) => usual,
                // The bucket's kind does not have this action, or the bucket was just deleted.
                Err(refusal) if refusal.status.is_client_error() => continue,
                Err(refusal) => return Err(refusal),
            };
            let mut except = Vec::new();
            for pattern in patterns.iter().filter(|_| is_on_objects).take(PATTERNS_MAX) {
                let key = pattern.replace("${aws:username}", &identity.name).replace(['*', '?'], ANY);
                except.extend((ask(action, Some(key)).await?.allowed != usual.allowed).then(|| (*pattern).to_owned()));
            }
            let is_complete = !is_on_objects || patterns.len() <= PATTERNS_MAX;
            rights
                .insert(action.to_owned(), Right { allowed: usual.allowed, reason: usual.reason, except, is_complete });
        }
        all.push(BucketRights { bucket: row.name.to_string(), rights });
    }
    Ok(Json(all))
}

/// The patterns of keys in the resources of a policy that may concern `bucket`.
fn key_patterns<'p>(policy: &'p str, bucket: &'p str) -> impl Iterator<Item = &'p str> {
    let resources = policy.split("arn:aws:s3:::").skip(1).filter_map(|rest| rest.split('"').next()?.split_once('/'));
    let may_match = move |name: &str| {
        name == bucket || name.find(['*', '?', '$']).is_some_and(|at| bucket.starts_with(&name[..at]))
    };
    resources.filter(move |(name, keys)| may_match(name) && !["", "*"].contains(keys)).map(|(_, keys)| keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_of_other_buckets_and_of_all_keys_are_not_tried() {
        let policy = r#"["arn:aws:s3:::logs", "arn:aws:s3:::logs/*", "arn:aws:s3:::logs/in/*", "arn:aws:s3:::l*/*.key",
            "arn:aws:s3:::other/x"]"#;
        assert_eq!(key_patterns(policy, "logs").collect::<Vec<_>>(), ["in/*", "*.key"]);
    }
}
