//! Administration of users and groups, for the commands `meridian user` and `meridian group`.
//!
//! ```text
//! GET POST          /admin/v1/users                          list; create, which returns the secret key once
//! GET DELETE        /admin/v1/users/{user}
//! PUT               /admin/v1/users/{user}/quota             {"bytes": 1073741824, "objects": null}; null: no limit
//! GET POST          /admin/v1/users/{user}/keys
//! PUT DELETE        /admin/v1/users/{user}/keys/{key}        {"active": false} deactivates it
//! PUT DELETE        /admin/v1/users/{user}/policies/{policy} {"document": "..."}
//! PUT DELETE        /admin/v1/users/{user}/groups/{group}
//! GET POST          /admin/v1/groups
//! DELETE            /admin/v1/groups/{group}
//! PUT DELETE        /admin/v1/groups/{group}/policies/{policy}
//! POST              /admin/v1/access                         {"user": "ann", "action": "s3:GetObject", "bucket": "b",
//!                                                            "key": "k"}: whether that is allowed, and why
//! ```
//!
//! The response to a change of a right lists in `not_confirmed_by` the datacenters that may not have the change yet.
//!
//! Invariants: a secret key is returned only once, in the response to the request that created it.

use std::collections::{BTreeMap, HashMap};

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use axum::{Json, Router};
use meridian_http_api::refuse;
use meridian_object::{
    GroupChange, GroupRow, NewKey, NewUser, ObjectError, Objects, PlainKey, Quota, Usage, UserChange, UserRefusal,
    UserRow, present,
};
use meridian_policy::{DocumentKind, Policy};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::AdminState;
use super::usage::{QuotaInfo, UsageInfo, known_usage};

/// A user; field names are part of the interface.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UserInfo {
    pub name: String,
    pub id: String,
    pub display_name: String,
    pub email: Option<String>,
    pub tenant: Option<String>,
    pub account: Option<String>,
    pub admin: bool,
    pub created_unix_ms: u64,
    pub access_keys: Vec<KeyInfo>,
    pub policies: BTreeMap<String, String>,
    pub groups: Vec<String>,
    /// The total usage of the user's buckets. It is `None` in the response that creates the user, and when the usage
    /// can't be read.
    #[serde(default)]
    pub usage: Option<UsageInfo>,
    #[serde(default)]
    pub quota: QuotaInfo,
}

/// An access key without its secret.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KeyInfo {
    pub access_key: String,
    pub active: bool,
    pub created_unix_ms: u64,
}

/// A group; field names are part of the interface.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GroupInfo {
    pub name: String,
    pub policies: BTreeMap<String, String>,
}

/// A new user or access key: the only response that contains a secret key.
#[derive(Serialize, Deserialize)]
pub struct Created {
    #[serde(flatten)]
    pub user: Option<UserInfo>,
    pub access_key: String,
    pub secret_key: String,
}

/// A request to create a user.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct UserRequest {
    pub name: String,
    pub id: Option<String>,
    pub display_name: Option<String>,
    pub email: Option<String>,
    pub tenant: Option<String>,
    pub account: Option<String>,
    pub admin: bool,
    pub access_key: Option<String>,
    pub secret_key: Option<String>,
}

/// A request to create an access key. Set both fields or neither. If neither is set, the server generates the access
/// key and its secret key.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct KeyRequest {
    pub access_key: Option<String>,
    pub secret_key: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ActiveRequest {
    active: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PolicyRequest {
    document: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GroupRequest {
    name: String,
}

pub(crate) fn routes() -> Router<AdminState> {
    Router::new()
        .route("/admin/v1/users", get(list_users).post(create_user))
        .route("/admin/v1/users/{user}", get(show_user).delete(delete_user))
        .route("/admin/v1/users/{user}/quota", put(change_quota))
        .route("/admin/v1/users/{user}/keys", get(list_keys).post(create_key))
        .route("/admin/v1/users/{user}/keys/{key}", put(set_key).delete(delete_key))
        .route("/admin/v1/users/{user}/policies/{policy}", put(put_policy).delete(delete_policy))
        .route("/admin/v1/users/{user}/groups/{group}", put(join_group).delete(leave_group))
        .route("/admin/v1/groups", get(list_groups).post(create_group))
        .route("/admin/v1/groups/{group}", delete(delete_group))
        .route("/admin/v1/groups/{group}/policies/{policy}", put(put_group_policy).delete(delete_group_policy))
        .route("/admin/v1/access", post(explain_access))
}

async fn explain_access(State(state): State<AdminState>, body: Bytes) -> Response {
    match parse::<serde_json::Value>(&body) {
        Ok(question) => json_outcome(state.view.explain_access(question).await),
        Err(refusal) => *refusal,
    }
}

async fn list_users(State(state): State<AdminState>) -> Response {
    let users = match state.objects.accounts().list_users().await {
        Ok(rows) => Ok(with_usage(&state.objects, rows).await),
        Err(error) => Err(error),
    };
    json_outcome(users)
}

async fn create_user(State(state): State<AdminState>, body: Bytes) -> Response {
    let request: UserRequest = match parse(&body) {
        Ok(request) => request,
        Err(refusal) => return *refusal,
    };
    let key = match new_key(request.access_key, request.secret_key) {
        Ok(key) => key,
        Err(refusal) => return *refusal,
    };
    let new = NewUser {
        name: request.name,
        id: request.id,
        display_name: request.display_name,
        email: request.email,
        tenant: request.tenant,
        account: request.account,
        admin: request.admin,
        key,
    };
    json_outcome(state.objects.accounts().create_user(new).await.map(|(user, key)| created(Some(user), key)))
}

async fn show_user(State(state): State<AdminState>, Path(user): Path<String>) -> Response {
    json_outcome(one_with_usage(&state.objects, state.objects.accounts().existing_user(&user).await).await)
}

async fn change_quota(State(state): State<AdminState>, Path(user): Path<String>, body: Bytes) -> Response {
    let quota: QuotaInfo = match parse(&body) {
        Ok(quota) => quota,
        Err(refusal) => return *refusal,
    };
    json_outcome(
        one_with_usage(&state.objects, state.objects.accounts().set_user_quota(&user, quota.into()).await).await,
    )
}

async fn one_with_usage(objects: &Objects, row: Result<UserRow, ObjectError>) -> Result<UserInfo, ObjectError> {
    Ok(with_usage(objects, vec![row?]).await.remove(0))
}

/// Converts user rows for a response, and adds the total usage of each user's buckets.
async fn with_usage(objects: &Objects, rows: Vec<UserRow>) -> Vec<UserInfo> {
    let (report, buckets) = (known_usage(objects).await, objects.buckets().list_buckets().await.unwrap_or_default());
    let mut by_owner: HashMap<&str, Usage> = HashMap::new();
    for bucket in &buckets {
        let usage = report.as_ref().and_then(|report| report.buckets.get(&bucket.id)).copied().unwrap_or_default();
        let sum = by_owner.entry(&bucket.owner).or_default();
        *sum = *sum + usage;
    }
    let info = |row: UserRow| {
        let mut user = UserInfo::from(row);
        let usage = by_owner.get(user.id.as_str()).copied().unwrap_or_default();
        user.usage = report.as_ref().map(|report| UsageInfo::new(usage, report.is_complete));
        user
    };
    rows.into_iter().map(info).collect()
}

async fn delete_user(State(state): State<AdminState>, Path(user): Path<String>) -> Response {
    change(&state, &user, UserChange::Delete).await
}

async fn list_keys(State(state): State<AdminState>, Path(user): Path<String>) -> Response {
    json_outcome(state.objects.accounts().existing_user(&user).await.map(|user| UserInfo::from(user).access_keys))
}

async fn create_key(State(state): State<AdminState>, Path(user): Path<String>, body: Bytes) -> Response {
    let request: KeyRequest = match parse(&body) {
        Ok(request) => request,
        Err(refusal) => return *refusal,
    };
    let key = match new_key(request.access_key, request.secret_key) {
        Ok(key) => key,
        Err(refusal) => return *refusal,
    };
    json_outcome(state.objects.accounts().create_access_key(&user, key).await.map(|key| created(None, Some(key))))
}

async fn set_key(
    State(state): State<AdminState>,
    Path((user, access_key)): Path<(String, String)>,
    body: Bytes,
) -> Response {
    match parse::<ActiveRequest>(&body) {
        Ok(ActiveRequest { active }) => {
            change(&state, &user, UserChange::SetAccessKeyActive { access_key, active }).await
        }
        Err(refusal) => *refusal,
    }
}

async fn delete_key(State(state): State<AdminState>, Path((user, access_key)): Path<(String, String)>) -> Response {
    change(&state, &user, UserChange::DeleteAccessKey { access_key }).await
}

async fn put_policy(
    State(state): State<AdminState>,
    Path((user, name)): Path<(String, String)>,
    body: Bytes,
) -> Response {
    match policy_document(&body) {
        Ok(document) => change(&state, &user, UserChange::Policy { name, document: Some(document) }).await,
        Err(refusal) => *refusal,
    }
}

async fn delete_policy(State(state): State<AdminState>, Path((user, name)): Path<(String, String)>) -> Response {
    change(&state, &user, UserChange::Policy { name, document: None }).await
}

async fn join_group(State(state): State<AdminState>, Path((user, name)): Path<(String, String)>) -> Response {
    change(&state, &user, UserChange::Group { name, member: true }).await
}

async fn leave_group(State(state): State<AdminState>, Path((user, name)): Path<(String, String)>) -> Response {
    change(&state, &user, UserChange::Group { name, member: false }).await
}

async fn list_groups(State(state): State<AdminState>) -> Response {
    let groups = state.objects.accounts().list_groups().await;
    json_outcome(groups.map(|groups| groups.into_iter().map(GroupInfo::from).collect::<Vec<_>>()))
}

async fn create_group(State(state): State<AdminState>, body: Bytes) -> Response {
    match parse::<GroupRequest>(&body) {
        Ok(GroupRequest { name }) => change_group(&state, &name, GroupChange::Create).await,
        Err(refusal) => *refusal,
    }
}

async fn delete_group(State(state): State<AdminState>, Path(group): Path<String>) -> Response {
    change_group(&state, &group, GroupChange::Delete).await
}

async fn put_group_policy(
    State(state): State<AdminState>,
    Path((group, name)): Path<(String, String)>,
    body: Bytes,
) -> Response {
    match policy_document(&body) {
        Ok(document) => change_group(&state, &group, GroupChange::Policy { name, document: Some(document) }).await,
        Err(refusal) => *refusal,
    }
}

async fn delete_group_policy(State(state): State<AdminState>, Path((group, name)): Path<(String, String)>) -> Response {
    change_group(&state, &group, GroupChange::Policy { name, document: None }).await
}

async fn change(state: &AdminState, user: &str, change: UserChange) -> Response {
    change_outcome(state, state.objects.accounts().change_user(user, change).await.map(|()| serde_json::json!({})))
        .await
}

async fn change_group(state: &AdminState, group: &str, change: GroupChange) -> Response {
    change_outcome(state, state.objects.accounts().change_group(group, change).await.map(|()| serde_json::json!({})))
        .await
}

/// The response to a change that may take a right away. Adds the field `not_confirmed_by` to a JSON object: the
/// datacenters in which the old rights may still hold.
pub(crate) async fn change_outcome(
    state: &AdminState,
    mut outcome: Result<serde_json::Value, ObjectError>,
) -> Response {
    if let Ok(fields) = &mut outcome {
        let behind = state.replication.inspection.datacenters_without_catalog_changes().await;
        fields["not_confirmed_by"] = behind.into();
    }
    json_outcome(outcome)
}

impl From<UserRow> for UserInfo {
    fn from(user: UserRow) -> Self {
        let key = |(access_key, key): (&str, &meridian_object::AccessKey)| KeyInfo {
            access_key: access_key.to_owned(),
            active: key.active,
            created_unix_ms: key.created_unix_ms,
        };
        UserInfo {
            usage: None,
            quota: Quota::of_user(&user).into(),
            access_keys: present(&user.access_keys).map(key).collect(),
            policies: present(&user.policies).map(|(name, text)| (name.to_owned(), text.clone())).collect(),
            groups: present(&user.groups).map(|(name, ())| name.to_owned()).collect(),
            name: user.name,
            id: user.profile.id,
            display_name: user.profile.display_name,
            email: user.profile.email,
            tenant: user.profile.tenant,
            account: user.profile.account,
            admin: user.profile.admin,
            created_unix_ms: user.profile.created_unix_ms,
        }
    }
}

impl From<GroupRow> for GroupInfo {
    fn from(group: GroupRow) -> Self {
        let policies = present(&group.policies).map(|(name, text)| (name.to_owned(), text.clone())).collect();
        GroupInfo { name: group.name, policies }
    }
}

fn created(user: Option<UserRow>, key: Option<PlainKey>) -> Created {
    let (access_key, secret_key) = key.map_or_else(Default::default, |key| (key.access_key, key.secret_key));
    Created { user: user.map(UserInfo::from), access_key, secret_key }
}

fn new_key(access_key: Option<String>, secret_key: Option<String>) -> Result<NewKey, Box<Response>> {
    match (access_key, secret_key) {
        (None, None) => Ok(NewKey::Generated),
        (Some(access_key), Some(secret_key)) => Ok(NewKey::Given(PlainKey { access_key, secret_key })),
        _ => {
            let text = "give an access key and its secret key, or neither";
            Err(Box::new(refuse(StatusCode::BAD_REQUEST, text)))
        }
    }
}

/// Parses the policy in a request. An invalid policy is refused here. If it were stored, it would grant no access, and
/// no error would show why.
fn policy_document(body: &Bytes) -> Result<String, Box<Response>> {
    let PolicyRequest { document } = parse(body)?;
    match Policy::parse(&document, DocumentKind::Identity) {
        Ok(_) => Ok(document),
        Err(failure) => Err(Box::new(refuse(StatusCode::BAD_REQUEST, &format!("the policy is malformed: {failure}")))),
    }
}

pub(crate) fn parse<T: DeserializeOwned>(body: &Bytes) -> Result<T, Box<Response>> {
    serde_json::from_slice(body)
        .map_err(|error| Box::new(refuse(StatusCode::BAD_REQUEST, &format!("the request is not valid: {error}"))))
}

pub(crate) fn json_outcome<T: Serialize>(outcome: Result<T, ObjectError>) -> Response {
    match outcome {
        Ok(value) => Json(value).into_response(),
        Err(error) => refuse(status_of(&error), &error.to_string()),
    }
}

fn status_of(error: &ObjectError) -> StatusCode {
    match error {
        ObjectError::UserRefused { refusal, .. } => match refusal {
            UserRefusal::NotFound
            | UserRefusal::NoSuchAccessKey
            | UserRefusal::NoSuchPolicy
            | UserRefusal::NoSuchGroup => StatusCode::NOT_FOUND,
            UserRefusal::Exists
            | UserRefusal::AccessKeyTaken
            | UserRefusal::IdTaken
            | UserRefusal::EmailTaken
            | UserRefusal::TooMany => StatusCode::CONFLICT,
            UserRefusal::Malformed => StatusCode::BAD_REQUEST,
        },
        ObjectError::NoSuchBucket(_) => StatusCode::NOT_FOUND,
        ObjectError::BucketAlreadyExists(_) | ObjectError::BucketAlreadyOwnedByYou(_) => StatusCode::CONFLICT,
        ObjectError::InvalidArgument { .. } | ObjectError::Refused { .. } => StatusCode::BAD_REQUEST,
        ObjectError::Storage(_) => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_keys_are_set_with_their_secret_or_not_at_all() {
        assert!(matches!(new_key(None, None), Ok(NewKey::Generated)));
        assert!(matches!(new_key(Some("a".into()), Some("s".into())), Ok(NewKey::Given(_))));
        assert_eq!(new_key(Some("a".into()), None).err().unwrap().status(), StatusCode::BAD_REQUEST);
    }

    #[test]
    fn unknown_fields_are_refused() {
        assert!(parse::<UserRequest>(&Bytes::from_static(b"{\"name\":\"a\",\"secret\":\"x\"}")).is_err());
        assert_eq!(parse::<UserRequest>(&Bytes::from_static(b"{\"name\":\"a\"}")).ok().unwrap().name, "a");
    }

    #[test]
    fn malformed_policies_are_refused() {
        let put =
            |document: &str| policy_document(&Bytes::from(serde_json::json!({ "document": document }).to_string()));
        let good = r#"{"Statement":{"Effect":"Allow","Action":"s3:*","Resource":"*"}}"#;
        assert_eq!(put(good).ok().as_deref(), Some(good));
        for bad in ["", "{}", r#"{"Statement":{"Effect":"Allow","Action":"s3:*"}}"#] {
            assert_eq!(put(bad).err().unwrap().status(), StatusCode::BAD_REQUEST, "{bad}");
        }
    }

    #[test]
    fn user_refusals_map_to_http_statuses() {
        let status = |refusal| status_of(&ObjectError::UserRefused { name: "a".into(), refusal }).as_u16();
        assert_eq!((status(UserRefusal::NotFound), status(UserRefusal::Exists)), (404, 409));
    }
}
