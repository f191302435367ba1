//! `meridian user` and `meridian group`.

use std::fmt::Display;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use http::Method;
use meridian_admin_api::{
    AccessExplanation, AccessQuestion, AccessStatement, ActiveRequest, Created, GroupInfo, GroupRequest, KeyInfo,
    KeyRequest, PolicyRequest, Revived, RightsChanged, UserInfo, UserRequest,
};
use serde::Serialize;

use super::inspect::{encode, time_of};
use crate::arguments::{ConnectionArgs, GroupCommand, KeyCommand, PolicyCommand, UserCommand};
use crate::client::AdminClient;
use crate::commands::usage::{self, HEADER};
use crate::output::{Table, remark, say, say_json, table};

const NO_BODY: Option<&()> = None;
/// The user name that `meridian user may` accepts for requests without a signature.
const ANONYMOUS: &str = "anonymous";
/// The node waits for the other datacenters, for earlier requests, and then perhaps for an election.
const DISABLE_DEADLINE: Duration = Duration::from_secs(60);
/// What holds in a datacenter that does not have a change yet.
const KEY_WORKS: &str = "the key still works";
const RIGHTS_HOLD: &str = "the old rights still hold";

pub async fn user(connection: &ConnectionArgs, command: UserCommand) -> Result<ExitCode> {
    let client = AdminClient::connect(connection)?;
    match command {
        UserCommand::Create(args) => {
            let request = UserRequest {
                name: args.name,
                id: args.id,
                display_name: args.display_name,
                email: args.email,
                tenant: args.tenant,
                account: args.account,
                admin: args.admin,
                driver: args.driver,
                access_key: args.access_key,
                secret_key: args.secret_key,
            };
            let made: Created = client.send(Method::POST, "/admin/v1/users", Some(&request)).await?;
            show(connection, &made, || created(&made))
        }
        UserCommand::List => {
            let users: Vec<UserInfo> = client.get("/admin/v1/users").await?;
            show(connection, &users, || users_table(&users))
        }
        UserCommand::Show { name } => {
            let user: UserInfo = client.get(&user_path(&name)).await?;
            show(connection, &user, || one_user(&user))
        }
        UserCommand::Set { name, quota, quota_objects } => {
            let path = user_path(&name);
            let known = client.get::<UserInfo>(&path).await?.quota;
            let user: UserInfo = usage::set_quota(&client, &path, known, quota, quota_objects).await?;
            show(connection, &user, || one_user(&user))
        }
        UserCommand::Disable { name } => {
            if !connection.json {
                remark("Waiting about 11 s for the requests that have already begun ...");
            }
            let done = client.post(&format!("{}/disable", user_path(&name)), &(), DISABLE_DEADLINE).await?;
            show_change(connection, &done, "the user's keys still work", || {
                format!("Disabled user {name}. `meridian user enable {name}` enables it without its old keys.")
            })
        }
        UserCommand::Enable { name, keys, roles, providers } => {
            let named = [keys.as_slice(), &roles, &providers].concat().join(", ");
            let (path, revived) = (format!("{}/enable", user_path(&name)), Revived { keys, roles, providers });
            let done = client.send(Method::POST, &path, Some(&revived)).await?;
            show_change(connection, &done, "the user is still disabled", || match named.is_empty() {
                true => format!("Enabled user {name}. Give it a new key with `meridian user key create {name}`."),
                false => format!("Enabled user {name}, with {named}."),
            })
        }
        UserCommand::Delete { name } => {
            let done: RightsChanged = client.send(Method::DELETE, &user_path(&name), NO_BODY).await?;
            show_change(connection, &done, "the user's keys still work", || {
                format!("Deleted user {name}; its buckets stay.")
            })
        }
        UserCommand::May { name, action, resource } => may(connection, &client, name, action, &resource).await,
        UserCommand::Key { command } => key(connection, &client, command).await,
        UserCommand::Policy { command } => policy(connection, &client, "users", command).await,
    }
}

async fn may(
    connection: &ConnectionArgs,
    client: &AdminClient,
    name: String,
    action: String,
    resource: &str,
) -> Result<ExitCode> {
    let (bucket, key) = resource.split_once('/').map_or((resource, None), |(bucket, key)| (bucket, Some(key)));
    let user = (name != ANONYMOUS).then_some(name);
    let question = AccessQuestion { user, action, bucket: bucket.to_owned(), key: key.map(str::to_owned) };
    let found: AccessExplanation = client.send(Method::POST, "/admin/v1/access", Some(&question)).await?;
    show(connection, &found, || explained(&found))?;
    Ok(if found.allowed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn explained(found: &AccessExplanation) -> String {
    let decision = format!("{}: {}", if found.allowed { "allowed" } else { "denied" }, found.reason);
    if found.statements.is_empty() {
        return decision;
    }
    let mut rows = table(&["EFFECT", "POLICY", "STATEMENT"]);
    for AccessStatement { effect, policy, statement } in &found.statements {
        rows.add_row(vec![effect.clone(), policy.clone(), statement.clone()]);
    }
    format!("{decision}\n\n{rows}")
}

async fn key(connection: &ConnectionArgs, client: &AdminClient, command: KeyCommand) -> Result<ExitCode> {
    match command {
        KeyCommand::Create { user, access_key, secret_key } => {
            let path = format!("{}/keys", user_path(&user));
            let request = KeyRequest { access_key, secret_key };
            let made: Created = client.send(Method::POST, &path, Some(&request)).await?;
            if made.needs_enabling {
                let key = &made.access_key;
                remark(format!(
                    "warning: {user} or its account is disabled; run `meridian user enable NAME --key {key}`"
                ));
            }
            show(connection, &made, || created(&made))
        }
        KeyCommand::List { user } => {
            let keys: Vec<KeyInfo> = client.get(&format!("{}/keys", user_path(&user))).await?;
            show(connection, &keys, || keys_table(&keys))
        }
        KeyCommand::Disable { user, access_key } => set_active(connection, client, &user, &access_key, false).await,
        KeyCommand::Enable { user, access_key } => set_active(connection, client, &user, &access_key, true).await,
        KeyCommand::Delete { user, access_key } => {
            let path = format!("{}/keys/{}", user_path(&user), encode(&access_key));
            let done: RightsChanged = client.send(Method::DELETE, &path, NO_BODY).await?;
            show_change(connection, &done, KEY_WORKS, || format!("Deleted access key {access_key} of user {user}."))
        }
    }
}

async fn set_active(
    connection: &ConnectionArgs,
    client: &AdminClient,
    user: &str,
    access_key: &str,
    active: bool,
) -> Result<ExitCode> {
    let path = format!("{}/keys/{}", user_path(user), encode(access_key));
    let done: RightsChanged = client.send(Method::PUT, &path, Some(&ActiveRequest { active })).await?;
    let (state, still) = if active { ("enabled", "the key is still refused") } else { ("disabled", KEY_WORKS) };
    show_change(connection, &done, still, || format!("Access key {access_key} of user {user} is {state}."))
}

async fn policy(
    connection: &ConnectionArgs,
    client: &AdminClient,
    holders: &str,
    command: PolicyCommand,
) -> Result<ExitCode> {
    let path = |name: &str, policy: &str| format!("/admin/v1/{holders}/{}/policies/{}", encode(name), encode(policy));
    match command {
        PolicyCommand::Put { name, policy, file } => {
            let document = std::fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
            let request = PolicyRequest { document };
            let done: RightsChanged = client.send(Method::PUT, &path(&name, &policy), Some(&request)).await?;
            show_change(connection, &done, RIGHTS_HOLD, || format!("{name} has policy {policy} now."))
        }
        PolicyCommand::Delete { name, policy } => {
            let done: RightsChanged = client.send(Method::DELETE, &path(&name, &policy), NO_BODY).await?;
            show_change(connection, &done, RIGHTS_HOLD, || format!("{name} no longer has policy {policy}."))
        }
    }
}

pub async fn group(connection: &ConnectionArgs, command: GroupCommand) -> Result<ExitCode> {
    let client = AdminClient::connect(connection)?;
    let member = |group: &str, user: &str| format!("{}/groups/{}", user_path(user), encode(group));
    match command {
        GroupCommand::Create { name } => {
            let done: RightsChanged =
                client.send(Method::POST, "/admin/v1/groups", Some(&GroupRequest { name: name.clone() })).await?;
            show(connection, &done, || format!("Created group {name}."))
        }
        GroupCommand::List => {
            let groups: Vec<GroupInfo> = client.get("/admin/v1/groups").await?;
            show(connection, &groups, || groups_table(&groups))
        }
        GroupCommand::Delete { name } => {
            let path = format!("/admin/v1/groups/{}", encode(&name));
            let done: RightsChanged = client.send(Method::DELETE, &path, NO_BODY).await?;
            show_change(connection, &done, RIGHTS_HOLD, || format!("Deleted group {name}."))
        }
        GroupCommand::Add { name, user } => {
            let done: RightsChanged = client.send(Method::PUT, &member(&name, &user), NO_BODY).await?;
            show_change(connection, &done, RIGHTS_HOLD, || format!("User {user} is in group {name}."))
        }
        GroupCommand::Remove { name, user } => {
            let done: RightsChanged = client.send(Method::DELETE, &member(&name, &user), NO_BODY).await?;
            show_change(connection, &done, RIGHTS_HOLD, || format!("User {user} is no longer in group {name}."))
        }
        GroupCommand::Policy { command } => policy(connection, &client, "groups", command).await,
    }
}

fn user_path(name: &str) -> String {
    format!("/admin/v1/users/{}", encode(name))
}

/// Prints `value` as JSON if `--json` was given. Otherwise prints the result of `text`.
pub fn show<T: Display>(
    connection: &ConnectionArgs,
    value: &impl Serialize,
    text: impl FnOnce() -> T,
) -> Result<ExitCode> {
    if connection.json { say_json(value) } else { say(text()) }?;
    Ok(ExitCode::SUCCESS)
}

/// Like `show`, for the response `done` to a change of rights.
pub(super) fn show_change<T: Display>(
    connection: &ConnectionArgs,
    done: &RightsChanged,
    still: &str,
    text: impl FnOnce() -> T,
) -> Result<ExitCode> {
    let code = show(connection, done, text)?;
    warn_unconfirmed(done, still);
    Ok(code)
}

/// If other datacenters have not confirmed a change, warns that `still` holds there.
pub(super) fn warn_unconfirmed(done: &RightsChanged, still: &str) {
    if !done.not_confirmed_by.is_empty() {
        let names = done.not_confirmed_by.join(",");
        remark(format!(
            "warning: not confirmed by {names}: {still} there until the change arrives; wait for it with `meridian \
             replication wait --until now --in {names}`"
        ));
    }
}

fn created(made: &Created) -> String {
    let user =
        made.user.as_ref().map_or(String::new(), |user| format!("Created user {} ({}).\n\n", user.name, user.id));
    let keys = format!("access key  {}\nsecret key  {}", made.access_key, made.secret_key);
    format!("{user}{keys}\n\nThe secret key is not shown again.")
}

fn users_table(users: &[UserInfo]) -> Table {
    let [objects, size, quota] = HEADER;
    let mut rows = table(&["NAME", "ID", "DISPLAY NAME", "EMAIL", "TENANT", objects, size, quota, "KEYS", "ADMIN"]);
    for user in users {
        let [objects, size, quota] = usage::cells(user.usage.as_ref(), &user.quota);
        rows.add_row(vec![
            user.name.clone(),
            user.id.clone(),
            user.display_name.clone(),
            user.email.clone().unwrap_or_default(),
            user.tenant.clone().unwrap_or_default(),
            objects,
            size,
            quota,
            if user.disabled { "disabled".to_owned() } else { user.access_keys.len().to_string() },
            if user.admin {
                "yes"
            } else if user.driver {
                "driver"
            } else {
                ""
            }
            .to_owned(),
        ]);
    }
    rows
}

fn one_user(user: &UserInfo) -> String {
    let or_none = |names: Vec<&str>| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    format!(
        "{}\n\n groups    {}\n policies  {}\n\n{}",
        users_table(std::slice::from_ref(user)),
        or_none(user.groups.iter().map(String::as_str).collect()),
        or_none(user.policies.keys().map(String::as_str).collect()),
        keys_table(&user.access_keys)
    )
}

fn keys_table(keys: &[KeyInfo]) -> Table {
    let mut rows = table(&["ACCESS KEY", "STATE", "CREATED"]);
    for key in keys {
        let state = if key.active { "active" } else { "disabled" };
        rows.add_row(vec![key.access_key.clone(), state.to_owned(), time_of(key.created_unix_ms)]);
    }
    rows
}

fn groups_table(groups: &[GroupInfo]) -> Table {
    let mut rows = table(&["NAME", "POLICIES"]);
    for group in groups {
        rows.add_row(vec![group.name.clone(), group.policies.keys().cloned().collect::<Vec<_>>().join(", ")]);
    }
    rows
}
