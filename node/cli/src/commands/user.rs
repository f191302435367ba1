//! `meridian user` and `meridian group`.

use std::fmt::Display;
use std::process::ExitCode;

use anyhow::{Context, Result};
use meridian_admin_api::{
    AccessExplanation, AccessQuestion, AccessStatement, ActiveRequest, AdminApi, Created, GroupInfo, GroupRequest,
    KeyInfo, KeyRequest, Pending, PolicyRequest, Revived, RightsChanged, UserInfo, UserRequest,
};
use meridian_admin_client::AdminClient;

use super::inspect::time_of;
use crate::arguments::{ConnectionArgs, GroupCommand, KeyCommand, PolicyCommand, UserCommand};
use crate::commands::usage::{self, HEADER};
use crate::output::{Table, remark, show, table};

/// The user name that `meridian user may` accepts for requests without a signature.
const ANONYMOUS: &str = "anonymous";
/// What holds in a datacenter that does not have a change yet.
const KEY_WORKS: &str = "the key still works";
const RIGHTS_HOLD: &str = "the old rights still hold";

pub async fn user(connection: &ConnectionArgs, command: UserCommand) -> Result<ExitCode> {
    let client = connection.client()?;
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
            let made = client.create_user(&request).await?;
            show(connection, &made, || created(&made))
        }
        UserCommand::List => {
            let users = client.all_users().await?;
            let note = "The administrator of ready.json, `admin`, has no row.";
            show(connection, &users, || format!("{}\n\n{note}", users_table(&users)))
        }
        UserCommand::Show { name } => {
            let user = client.show_user(&name).await?;
            show(connection, &user, || one_user(&user))
        }
        UserCommand::Set { name, quota, quota_objects } => {
            let quota = usage::changed(client.show_user(&name).await?.quota, quota, quota_objects);
            let user = client.set_user_quota(&name, &quota).await?;
            show(connection, &user, || one_user(&user))
        }
        UserCommand::Disable { name } => {
            if !connection.json {
                remark("Waiting about 11 s for the requests that have already begun ...");
            }
            let done = client.disable_user(&name).await?;
            show_change(connection, &done, "the user's keys still work", || {
                format!("Disabled user {name}. `meridian user enable {name}` enables it without its old keys.")
            })
        }
        UserCommand::Enable { name, keys, roles, providers } => {
            let named = [keys.as_slice(), &roles, &providers].concat().join(", ");
            let done = client.enable_user(&name, &Revived { keys, roles, providers }).await?;
            show_change(connection, &done, "the user is still disabled", || match named.is_empty() {
                true => format!("Enabled user {name}. Give it a new key with `meridian user key create {name}`."),
                false => format!("Enabled user {name}, with {named}."),
            })
        }
        UserCommand::Delete { name } => {
            let done = client.delete_user(&name).await?;
            show_change(connection, &done, "the user's keys still work", || {
                format!("Deleted user {name}; its buckets stay.")
            })
        }
        UserCommand::May { name, action, resource } => may(connection, &client, name, action, &resource).await,
        UserCommand::Key { command } => key(connection, &client, command).await,
        UserCommand::Policy { command } => policy(connection, &client, |name| Holder::User(name), command).await,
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
    let found = client.check_access(&question).await?;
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
            let made = client.create_key(&user, &KeyRequest { access_key, secret_key }).await?;
            if made.needs_enabling {
                let key = &made.access_key;
                remark(format!(
                    "warning: {user} or its account is disabled; run `meridian user enable NAME --key {key}`"
                ));
            }
            show(connection, &made, || created(&made))
        }
        KeyCommand::List { user } => {
            let keys = client.list_keys(&user).await?;
            show(connection, &keys, || keys_table(&keys))
        }
        KeyCommand::Disable { user, access_key } => set_active(connection, client, &user, &access_key, false).await,
        KeyCommand::Enable { user, access_key } => set_active(connection, client, &user, &access_key, true).await,
        KeyCommand::Delete { user, access_key } => {
            let done = client.delete_key(&user, &access_key).await?;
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
    let done = client.set_key(user, access_key, &ActiveRequest { active }).await?;
    let (state, still) = if active { ("enabled", "the key is still refused") } else { ("disabled", KEY_WORKS) };
    show_change(connection, &done, still, || format!("Access key {access_key} of user {user} is {state}."))
}

/// Who has a policy.
#[derive(Clone, Copy)]
pub(super) enum Holder<'a> {
    User(&'a str),
    Group(&'a str),
}

impl Holder<'_> {
    pub fn put_policy<'c>(self, client: &'c AdminClient, name: &str, document: String) -> Pending<'c, RightsChanged> {
        match self {
            Self::User(user) => client.put_user_policy(user, name, &PolicyRequest { document }),
            Self::Group(group) => client.put_group_policy(group, name, &PolicyRequest { document }),
        }
    }
}

async fn policy(
    connection: &ConnectionArgs,
    client: &AdminClient,
    holder: fn(&str) -> Holder<'_>,
    command: PolicyCommand,
) -> Result<ExitCode> {
    match command {
        PolicyCommand::Put { name, policy, file } => {
            let document = std::fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
            let done = holder(&name).put_policy(client, &policy, document).await?;
            show_change(connection, &done, RIGHTS_HOLD, || format!("{name} has policy {policy} now."))
        }
        PolicyCommand::Delete { name, policy } => {
            let done = match holder(&name) {
                Holder::User(user) => client.delete_user_policy(user, &policy).await?,
                Holder::Group(group) => client.delete_group_policy(group, &policy).await?,
            };
            show_change(connection, &done, RIGHTS_HOLD, || format!("{name} no longer has policy {policy}."))
        }
    }
}

pub async fn group(connection: &ConnectionArgs, command: GroupCommand) -> Result<ExitCode> {
    let client = connection.client()?;
    match command {
        GroupCommand::Create { name } => {
            let done = client.create_group(&GroupRequest { name: name.clone() }).await?;
            show(connection, &done, || format!("Created group {name}."))
        }
        GroupCommand::List => {
            let groups = client.list_groups().await?;
            show(connection, &groups, || groups_table(&groups))
        }
        GroupCommand::Delete { name } => {
            let done = client.delete_group(&name).await?;
            show_change(connection, &done, RIGHTS_HOLD, || format!("Deleted group {name}."))
        }
        GroupCommand::Add { name, user } => {
            let done = client.join_group(&user, &name).await?;
            show_change(connection, &done, RIGHTS_HOLD, || format!("User {user} is in group {name}."))
        }
        GroupCommand::Remove { name, user } => {
            let done = client.leave_group(&user, &name).await?;
            show_change(connection, &done, RIGHTS_HOLD, || format!("User {user} is no longer in group {name}."))
        }
        GroupCommand::Policy { command } => policy(connection, &client, |name| Holder::Group(name), command).await,
    }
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
