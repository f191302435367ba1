//! Administration of users and groups, for the commands `meridian user` and `meridian group`.
//!
//! Invariants: a secret key is returned only once, in the response to the request that created it.

use std::collections::{BTreeMap, HashMap};

use axum::extract::Path;
use axum::http::StatusCode;
use axum::{Extension, Json};
use meridian_admin_api::{
    AccessExplanation, AccessQuestion, ActiveRequest, Created, GroupInfo, GroupRequest, KeyInfo, KeyRequest, PageQuery,
    PolicyRequest, QuotaInfo, Revived, RightsChanged, UserInfo, UserRequest,
};
use meridian_object::{
    GroupChange, GroupRow, NewKey, NewUser, Objects, PlainKey, Quota, Standings, Usage, UserChange, UserRow, present,
};
use meridian_policy::{DocumentKind, Policy};

use super::AdminState;
use super::audit::Audited;
use super::handlers::{Refusal, Reply, Sent, routes};
use super::usage::{known_usage, quota_info, quota_of, usage_info};
use crate::admin::permit::Permit;
use crate::openapi::QueryResult;

/// Call this after the change.
pub(super) async fn rights_changed(state: &AdminState) -> RightsChanged {
    RightsChanged { not_confirmed_by: state.replication.inspection.datacenters_without_catalog_changes().await }
}

routes! {
    list_users create_user show_user delete_user disable_user enable_user set_user_quota list_keys create_key set_key
    delete_key put_user_policy delete_user_policy join_group leave_group list_groups create_group delete_group
    put_group_policy delete_group_policy check_access
}

/// The two parameters of a path.
type Names = Path<(String, String)>;

async fn check_access(state: AdminState, question: Sent<AccessQuestion>) -> Reply<AccessExplanation> {
    Ok(Json(state.view.explain_access(&question.read_as("request")?, false).await?))
}

async fn list_users(state: AdminState, permit: Permit, page: QueryResult<PageQuery>) -> Reply<Vec<UserInfo>> {
    let (page, accounts) = (page?.0, state.objects.accounts());
    let rows = match permit.driver() {
        Some(driver) => {
            let mut rows = accounts.users_of_driver(&driver.name).await?;
            let managed = driver.accounts_among(&rows);
            rows.retain(|row| managed.contains(row.account()));
            page.select(rows, |row| &row.name)
        }
        None => {
            let limit = page.limit.unwrap_or(usize::MAX);
            accounts.list_users("", page.after.clone(), limit, &|row| page.matches(&row.name)).await?
        }
    };
    Ok(Json(with_usage(&state.objects, rows).await?))
}

async fn create_user(
    state: AdminState,
    Extension(audited): Extension<Audited>,
    request: Sent<UserRequest>,
) -> Reply<Created> {
    let UserRequest { name, id, display_name, email, tenant, account, admin, driver, access_key, secret_key } =
        request.read_as("request")?;
    if driver && (admin || account.is_some()) {
        return Err(Refusal::bad_request("a driver is an account of its own, and no administrator"));
    }
    let new = NewUser {
        name,
        id,
        display_name,
        email,
        tenant,
        account,
        admin,
        driver,
        key: unused_key(&state, access_key, secret_key)?,
    };
    let (user, key) = state.objects.accounts().create_user(new).await?;
    if let Some(key) = &key {
        audited.note("access_key", &key.access_key);
    }
    let standings = state.objects.accounts().standings(&user).await?;
    Ok(Json(created(Some(user_info(user, &standings)), key, &standings)))
}

async fn show_user(state: AdminState, Path(user): Path<String>) -> Reply<UserInfo> {
    let row = state.objects.accounts().existing_user(&user).await?;
    Ok(Json(with_usage(&state.objects, vec![row]).await?.remove(0)))
}

async fn set_user_quota(state: AdminState, Path(user): Path<String>, quota: Sent<QuotaInfo>) -> Reply<UserInfo> {
    let row = state.objects.accounts().set_user_quota(&user, quota_of(quota.read_as("request")?)).await?;
    Ok(Json(with_usage(&state.objects, vec![row]).await?.remove(0)))
}

/// Converts user rows for a response, and adds the total usage of each user's buckets.
async fn with_usage(objects: &Objects, rows: Vec<UserRow>) -> Result<Vec<UserInfo>, Refusal> {
    let mut accounts: BTreeMap<String, Option<UserRow>> = BTreeMap::new();
    for row in &rows {
        if row.account() != row.profile.id && !accounts.contains_key(row.account()) {
            accounts.insert(row.account().to_owned(), objects.accounts().account(row.account()).await?);
        }
    }
    let mut buckets = Vec::new();
    for row in rows.iter().filter(|row| row.account() == row.profile.id) {
        buckets.extend(objects.buckets().buckets_of(&row.profile.id).await?);
    }
    let report = known_usage(objects, &buckets).await;
    let mut by_owner: HashMap<&str, Usage> = HashMap::new();
    for bucket in &buckets {
        let usage = report.as_ref().and_then(|report| report.buckets.get(&bucket.id)).copied().unwrap_or_default();
        let sum = by_owner.entry(&bucket.owner).or_default();
        *sum = *sum + usage;
    }
    let info = |row: UserRow| {
        let standings = Standings::new(accounts.get(row.account()).into_iter().flatten().chain([&row]));
        let mut user = user_info(row, &standings);
        let account = user.account.as_ref().and_then(|id| objects.accounts().identity_by_id(id).ok()?);
        user.account_name = account.map(|account| account.name.clone());
        let usage = by_owner.get(user.id.as_str()).copied().unwrap_or_default();
        user.usage = report.is_some().then(|| usage_info(usage));
        user
    };
    Ok(rows.into_iter().map(info).collect())
}

/// Returns when no request of the user can change anything any more, except in the datacenters that it names.
async fn disable_user(state: AdminState, Path(user): Path<String>) -> Reply<RightsChanged> {
    let mut confirmed = change(&state, &user, UserChange::Disable).await?;
    let row = state.objects.accounts().existing_user(&user).await?;
    if row.profile.driver {
        // It may have given itself keys of its accounts. A request that has begun may still create one more account.
        state.objects.rows().outlast_proposals().await?;
        let users = state.objects.accounts().users_of_driver(&row.name).await?;
        for account in users.iter().filter(|it| it.is_account_of_driver(&row.name)) {
            confirmed = change(&state, &account.name, UserChange::Disable).await?;
        }
    }
    state.objects.rows().outlast_proposals().await.map_err(|error| {
        Refusal::unavailable(format!("{user} is disabled, but its earlier writes may still commit ({error}); repeat"))
    })?;
    Ok(confirmed)
}

async fn enable_user(state: AdminState, Path(user): Path<String>, request: Sent<Revived>) -> Reply<RightsChanged> {
    state.objects.accounts().enable_user(&user, request.read_as("request")?).await?;
    Ok(Json(rights_changed(&state).await))
}

async fn delete_user(state: AdminState, Path(user): Path<String>) -> Reply<RightsChanged> {
    change(&state, &user, UserChange::Delete).await
}

async fn list_keys(state: AdminState, Path(user): Path<String>) -> Reply<Vec<KeyInfo>> {
    let row = state.objects.accounts().existing_user(&user).await?;
    let standings = state.objects.accounts().standings(&row).await?;
    Ok(Json(user_info(row, &standings).access_keys))
}

async fn create_key(
    state: AdminState,
    Extension(audited): Extension<Audited>,
    Path(user): Path<String>,
    request: Sent<KeyRequest>,
) -> Reply<Created> {
    let KeyRequest { access_key, secret_key } = request.read_as("request")?;
    let accounts = state.objects.accounts();
    let standings = accounts.standings(&accounts.existing_user(&user).await?).await?;
    let key = accounts.create_access_key(&user, unused_key(&state, access_key, secret_key)?).await?;
    audited.note("access_key", &key.access_key);
    Ok(Json(created(None, Some(key), &standings)))
}

async fn set_key(
    state: AdminState,
    Path((user, access_key)): Names,
    request: Sent<ActiveRequest>,
) -> Reply<RightsChanged> {
    let ActiveRequest { active } = request.read_as("request")?;
    let accounts = state.objects.accounts();
    accounts.set_key_active(&accounts.existing_user(&user).await?, access_key, active).await?;
    Ok(Json(rights_changed(&state).await))
}

async fn delete_key(state: AdminState, Path((user, access_key)): Names) -> Reply<RightsChanged> {
    change(&state, &user, UserChange::DeleteAccessKey { access_key }).await
}

async fn put_user_policy(
    state: AdminState,
    Path((user, name)): Names,
    request: Sent<PolicyRequest>,
) -> Reply<RightsChanged> {
    let document = Some(checked_policy(request.read_as("request")?.document)?);
    change(&state, &user, UserChange::Policy { name, document }).await
}

async fn delete_user_policy(state: AdminState, Path((user, name)): Names) -> Reply<RightsChanged> {
    change(&state, &user, UserChange::Policy { name, document: None }).await
}

async fn join_group(state: AdminState, Path((user, name)): Names) -> Reply<RightsChanged> {
    change(&state, &user, UserChange::Group { name, member: true }).await
}

async fn leave_group(state: AdminState, Path((user, name)): Names) -> Reply<RightsChanged> {
    change(&state, &user, UserChange::Group { name, member: false }).await
}

async fn list_groups(state: AdminState) -> Reply<Vec<GroupInfo>> {
    Ok(Json(state.objects.accounts().list_groups().await?.into_iter().map(group_info).collect()))
}

async fn create_group(state: AdminState, request: Sent<GroupRequest>) -> Reply<RightsChanged> {
    change_group(&state, &request.read_as("request")?.name, GroupChange::Create).await
}

async fn delete_group(state: AdminState, Path(group): Path<String>) -> Reply<RightsChanged> {
    change_group(&state, &group, GroupChange::Delete).await
}

async fn put_group_policy(
    state: AdminState,
    Path((group, name)): Names,
    request: Sent<PolicyRequest>,
) -> Reply<RightsChanged> {
    let document = Some(checked_policy(request.read_as("request")?.document)?);
    change_group(&state, &group, GroupChange::Policy { name, document }).await
}

async fn delete_group_policy(state: AdminState, Path((group, name)): Names) -> Reply<RightsChanged> {
    change_group(&state, &group, GroupChange::Policy { name, document: None }).await
}

async fn change(state: &AdminState, user: &str, change: UserChange) -> Reply<RightsChanged> {
    state.objects.accounts().change_user(user, change).await?;
    Ok(Json(rights_changed(state).await))
}

async fn change_group(state: &AdminState, group: &str, change: GroupChange) -> Reply<RightsChanged> {
    state.objects.accounts().change_group(group, change).await?;
    Ok(Json(rights_changed(state).await))
}

fn user_info(user: UserRow, standings: &Standings) -> UserInfo {
    let key = |(access_key, key): (&str, &meridian_object::AccessKey)| KeyInfo {
        access_key: access_key.to_owned(),
        active: key.active && standings.admit_key(access_key, key),
        created_unix_ms: key.created_unix_ms,
    };
    UserInfo {
        account_name: None,
        disabled: standings.is_disabled(),
        usage: None,
        quota: quota_info(Quota::of_user(&user)),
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
        driver: user.profile.driver,
        created_unix_ms: user.profile.created_unix_ms,
    }
}

fn group_info(group: GroupRow) -> GroupInfo {
    let policies = present(&group.policies).map(|(name, text)| (name.to_owned(), text.clone())).collect();
    GroupInfo { name: group.name, policies }
}

fn created(user: Option<UserInfo>, key: Option<PlainKey>, standings: &Standings) -> Created {
    let (access_key, secret_key) = key.map_or_else(Default::default, |key| (key.access_key, key.secret_key));
    Created { user, needs_enabling: standings.is_disabled(), access_key, secret_key }
}

fn new_key(access_key: Option<String>, secret_key: Option<String>) -> Result<NewKey, Refusal> {
    match (access_key, secret_key) {
        (None, None) => Ok(NewKey::Generated),
        (Some(access_key), Some(secret_key)) => Ok(NewKey::Given(PlainKey { access_key, secret_key })),
        _ => Err(Refusal::bad_request("give an access key and its secret key, or neither")),
    }
}

/// Like `new_key`, but refuses the keys of the first administrator, which the catalog does not know.
fn unused_key(state: &AdminState, access_key: Option<String>, secret_key: Option<String>) -> Result<NewKey, Refusal> {
    if access_key.as_ref().is_some_and(|access_key| state.keys.is_administrators(access_key)) {
        return Err(Refusal::new(StatusCode::CONFLICT, "this access key is in use; choose another".to_owned()));
    }
    new_key(access_key, secret_key)
}

/// Refuses an invalid policy. If it were stored, it would grant no access, and no error would show why.
fn checked_policy(document: String) -> Result<String, Refusal> {
    match Policy::parse(&document, DocumentKind::Identity) {
        Ok(_) => Ok(document),
        Err(failure) => Err(Refusal::bad_request(format!("the policy is malformed: {failure}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_keys_are_set_with_their_secret_or_not_at_all() {
        assert!(matches!(new_key(None, None), Ok(NewKey::Generated)));
        assert!(matches!(new_key(Some("a".into()), Some("s".into())), Ok(NewKey::Given(_))));
        assert_eq!(new_key(Some("a".into()), None).err().unwrap().status.as_u16(), 400);
    }

    #[test]
    fn unknown_fields_are_refused() {
        assert!(serde_json::from_str::<UserRequest>("{\"name\":\"a\",\"secret\":\"x\"}").is_err());
        assert_eq!(serde_json::from_str::<UserRequest>("{\"name\":\"a\"}").ok().unwrap().name, "a");
    }

    #[test]
    fn malformed_policies_are_refused() {
        let put = |document: &str| checked_policy(document.to_owned());
        let good = r#"{"Statement":{"Effect":"Allow","Action":"s3:*","Resource":"*"}}"#;
        assert_eq!(put(good).ok().as_deref(), Some(good));
        for bad in ["", "{}", r#"{"Statement":{"Effect":"Allow","Action":"s3:*"}}"#] {
            assert_eq!(put(bad).err().unwrap().status.as_u16(), 400, "{bad}");
        }
    }
}
