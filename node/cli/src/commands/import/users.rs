//! `meridian import users`: imports the users, groups and policies of MinIO from an export file.
//!
//! Invariant (import-never-weakens): a user gets its working access keys last, when every policy with a `Deny` applies
//! to it. So it never has more rights than in MinIO, even if this command fails or is interrupted.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use http::StatusCode;
use meridian_admin_api::{
    ActiveRequest, AdminApi, AdminError, GroupInfo, GroupRequest, KeyRequest, UserInfo, UserRequest,
};
use meridian_admin_client::AdminClient;
use meridian_env::entropy;
use meridian_import::{MinioGroup, MinioIam, MinioUser};
use meridian_object::ADMINISTRATOR;
use serde::Serialize;

use crate::arguments::ConnectionArgs;
use crate::commands::user::Holder;
use crate::output::show;

/// What was created. In a dry run, what a real run would create.
#[derive(Debug, Clone, Default, Serialize)]
pub struct UsersReport {
    users: Vec<String>,
    access_keys: usize,
    groups: Vec<String>,
    policies: Vec<String>,
    /// Items that can't be imported, and items that already existed.
    left_out: Vec<String>,
    /// What has another effect here than in MinIO.
    changes: Vec<String>,
}

/// What `import_users` would create.
pub fn plan_users(export: &Path) -> Result<UsersReport> {
    Ok(UsersReport::of(&read(export)?))
}

/// Creates the users, groups and policies that the export contains. The command may be repeated. Users and groups that
/// it has not created are not changed.
pub async fn import_users(connection: &ConnectionArgs, export: &Path, dry_run: bool) -> Result<ExitCode> {
    let mut iam = read(export)?;
    if !dry_run {
        let client = connection.client()?;
        let known = client.all_users().await?;
        let mut creation = Creation { client: &client, iam: &iam, known, groups: HashMap::new(), left_out: Vec::new() };
        let groups = client.list_groups().await?;
        for group in &iam.groups {
            creation.group(group, groups.iter().find(|known| known.name == group.name)).await?;
        }
        let mut created = Vec::new();
        for user in &iam.users {
            if creation.user(user).await? {
                created.push(user.clone());
            }
        }
        let (left_out, remaining) = (creation.left_out, remaining_rights(&iam, &creation.known, &groups));
        iam.changes.extend(remaining);
        iam.left_out.extend(left_out);
        iam.users = created;
    }
    let report = UsersReport::of(&iam);
    show(connection, &report, || report.text(dry_run))
}

fn read(export: &Path) -> Result<MinioIam> {
    let archive = std::fs::read(export).with_context(|| format!("read {}", export.display()))?;
    MinioIam::read(&archive).with_context(|| format!("read {}", export.display()))
}

struct Creation<'a> {
    client: &'a AdminClient,
    iam: &'a MinioIam,
    /// The users that existed before.
    known: Vec<UserInfo>,
    groups: HashMap<&'a str, Membership<'a>>,
    left_out: Vec<String>,
}

/// How the members of an exported group get its policies.
#[derive(Clone, Copy)]
enum Membership<'a> {
    Join,
    /// The group's name is not valid here, or belongs to another group. The members get these policies directly.
    Copy(&'a [String]),
    /// This policy has a `Deny`, and could not be attached.
    Without(&'a str),
}

impl<'a> Creation<'a> {
    async fn group(&mut self, group: &'a MinioGroup, known: Option<&GroupInfo>) -> Result<()> {
        let is_usable = match known {
            // Joining another group of this name would add its rights, and changing it would add to its members'.
            Some(known) => {
                let is_imported = |here: &UserInfo| self.iam.users.iter().any(|user| is_same_user(user, here));
                known.policies.keys().all(|name| group.policies.contains(name))
                    && self.known.iter().filter(|user| user.groups.contains(&group.name)).all(is_imported)
            }
            None => {
                let created = self.client.create_group(&GroupRequest { name: group.name.clone() }).await;
                self.keep_existing(&format!("group {}", group.name), created)?
            }
        };
        let membership = if is_usable {
            self.policies(Holder::Group(&group.name), &group.policies)
                .await
                .map_or(Membership::Join, Membership::Without)
        } else {
            self.left_out
                .push(format!("group {}: its name can't be used, so its members get its policies", group.name));
            Membership::Copy(&group.policies)
        };
        self.groups.insert(&group.name, membership);
        Ok(())
    }

    /// Returns whether the user has got its access keys.
    async fn user(&mut self, user: &'a MinioUser) -> Result<bool> {
        let placeholder = placeholder_of(user);
        let known = self.known.iter().find(|known| is_same_user(user, known));
        let had: Vec<String> = known.iter().flat_map(|it| &it.access_keys).map(|key| key.access_key.clone()).collect();
        let is_new = had.is_empty();
        if is_new {
            let mut secret = [0; 20];
            entropy::fill(&mut secret);
            let request = UserRequest {
                name: user.name.clone(),
                // The buckets of an import belong to the administrator. So the users are created in the administrator's
                // account, where their policies can give them access to these buckets.
                account: Some(ADMINISTRATOR.to_owned()),
                admin: user.admin,
                access_key: Some(placeholder.clone()),
                secret_key: Some(hex::encode(secret)),
                ..UserRequest::default()
            };
            let created = self.client.create_user(&request).await;
            if !self.keep_existing(&format!("user {}", user.name), created)? {
                return Ok(false);
            }
        }
        // A new key is active, so the disabled keys are added while the user has no rights.
        self.keys(user, false, &had).await?;
        if let Some(policy) = self.rights(user).await? {
            for key in user.keys.iter().filter(|key| had.contains(&key.access_key)) {
                self.disable(user, &key.access_key).await?;
            }
            self.left_out.push(format!(
                "access keys of user {}: policy {policy} has a Deny and was not attached; correct that, and repeat \
                 this command",
                user.name
            ));
            return Ok(false);
        }
        self.keys(user, true, &had).await?;
        if is_new || had.contains(&placeholder) {
            self.client.delete_key(&user.name, &placeholder).await?;
        }
        Ok(true)
    }

    /// Adds the user's active keys, or its disabled ones. `had` lists the keys that it has already.
    async fn keys(&mut self, user: &MinioUser, are_active: bool, had: &[String]) -> Result<()> {
        for key in user.keys.iter().filter(|key| key.is_active == are_active) {
            if !had.contains(&key.access_key) {
                let request =
                    KeyRequest { access_key: Some(key.access_key.clone()), secret_key: Some(key.secret_key.clone()) };
                let created = self.client.create_key(&user.name, &request).await;
                if !self.keep_existing(&format!("access key {}", key.access_key), created)? {
                    continue;
                }
            }
            if !are_active {
                self.disable(user, &key.access_key).await?;
            }
        }
        Ok(())
    }

    async fn disable(&self, user: &MinioUser, access_key: &str) -> Result<(), AdminError> {
        self.client.set_key(&user.name, access_key, &ActiveRequest { active: false }).await.map(drop)
    }

    /// Gives a user its policies and groups. Stops at a policy with a `Deny` that can't be attached, and returns it.
    async fn rights(&mut self, user: &'a MinioUser) -> Result<Option<&'a str>> {
        if let Some(missing) = self.policies(Holder::User(&user.name), &user.policies).await {
            return Ok(Some(missing));
        }
        for group in &user.groups {
            let missing = match self.groups.get(group.as_str()).copied() {
                Some(Membership::Without(policy)) => Some(policy),
                Some(Membership::Copy(policies)) => self.policies(Holder::User(&user.name), policies).await,
                Some(Membership::Join) | None => {
                    self.client.join_group(&user.name, group).await?;
                    None
                }
            };
            if missing.is_some() {
                return Ok(missing);
            }
        }
        Ok(None)
    }

    /// Attaches policies to a user or a group, those with a `Deny` first. Stops at such a policy if it can't be
    /// attached, and returns it.
    async fn policies(&mut self, of: Holder<'_>, names: &'a [String]) -> Option<&'a str> {
        let (denying, allowing): (Vec<&String>, Vec<&String>) =
            names.iter().partition(|name| self.iam.denying.contains(*name));
        for name in denying {
            if !self.policy(of, name).await {
                return Some(name.as_str());
            }
        }
        for name in allowing {
            self.policy(of, name).await;
        }
        None
    }

    /// Attaches a policy to a user or a group. Returns `false` if the request fails. A policy that is not in the export
    /// is skipped, and the result is then `true`.
    async fn policy(&mut self, of: Holder<'_>, name: &str) -> bool {
        let iam = self.iam;
        let Some(document) = iam.policies.get(name) else { return true };
        let given = of.put_policy(self.client, name, document.clone()).await;
        if let Err(error) = &given {
            self.left_out.push(format!("policy {name}: {error:#}"));
        }
        given.is_ok()
    }

    /// Returns whether the item was created. Two kinds of failure are only reported and do not stop the import: the
    /// item already exists or exceeds a limit, or its name or key is not valid here.
    fn keep_existing<T>(&mut self, what: &str, created: Result<T, AdminError>) -> Result<bool> {
        match created {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.status, Some(StatusCode::CONFLICT | StatusCode::BAD_REQUEST)) => {
                self.left_out.push(format!("{what}: {error:#}"));
                Ok(false)
            }
            Err(error) => Err(error).context(format!("create {what}")),
        }
    }
}

/// The access key that a user has until its rights are complete. Nobody knows its secret. It lets a repeated command
/// recognise a user that an interrupted command has created.
fn placeholder_of(user: &MinioUser) -> String {
    format!("importing-{}", user.name)
}

fn is_of_administrator(user: &UserInfo) -> bool {
    user.account_name.as_ref().is_some_and(|name| name == ADMINISTRATOR)
}

/// Whether an earlier import has created `known` for `user`. Otherwise it is another user, even if it has that name.
fn is_same_user(user: &MinioUser, known: &UserInfo) -> bool {
    let is_own = |key: &String| *key == placeholder_of(user) || user.keys.iter().any(|own| own.access_key == *key);
    known.name == user.name && is_of_administrator(known) && known.access_keys.iter().any(|key| is_own(&key.access_key))
}

/// What imported users have here although the export does not give it to them. A repeated import takes nothing away,
/// because an administrator may have given it here. `users` and `groups` are those from before this import.
fn remaining_rights(iam: &MinioIam, users: &[UserInfo], groups: &[GroupInfo]) -> Vec<String> {
    let exported = |here: &UserInfo| iam.users.iter().find(|user| is_same_user(user, here));
    if users.iter().all(|here| exported(here).is_none()) {
        return Vec::new(); // this is the first import
    }
    let mut found = Vec::new();
    for here in users.iter().filter(|here| is_of_administrator(here)) {
        let Some(user) = exported(here) else {
            found.push(format!("user {} is not in the export, and keeps its rights", here.name));
            continue;
        };
        let of_groups = iam.groups.iter().filter(|group| user.groups.contains(&group.name));
        let given: Vec<&String> = of_groups.flat_map(|group| &group.policies).chain(&user.policies).collect();
        let joined = groups.iter().filter(|group| here.groups.contains(&group.name));
        let policies = joined.flat_map(|group| group.policies.keys()).chain(here.policies.keys());
        let policies = policies.filter(|name| !given.contains(name)).map(|name| format!("policy {name}"));
        let is_exported =
            |key: &String| *key == placeholder_of(user) || user.keys.iter().any(|it| it.access_key == *key);
        let keys = here.access_keys.iter().filter(|key| key.active && !is_exported(&key.access_key));
        let keys = keys.map(|key| format!("access key {}", key.access_key));
        let role = (here.admin && !user.admin).then(|| "the role of an administrator".to_owned());
        let kept: Vec<String> = policies.chain(keys).chain(role).collect();
        if !kept.is_empty() {
            let (name, kept) = (&here.name, kept.join(", "));
            found.push(format!(
                "user {name} keeps what the export does not give it: {kept}; see `meridian user --help`"
            ));
        }
    }
    found
}

impl UsersReport {
    fn of(iam: &MinioIam) -> Self {
        Self {
            users: iam.users.iter().map(|user| user.name.clone()).collect(),
            access_keys: iam.users.iter().map(|user| user.keys.len()).sum(),
            groups: iam.groups.iter().map(|group| group.name.clone()).collect(),
            policies: iam.policies.keys().cloned().collect(),
            left_out: iam.left_out.clone(),
            changes: iam.changes.clone(),
        }
    }

    pub fn text(&self, dry_run: bool) -> String {
        let verb = if dry_run { "Would create" } else { "Created" };
        let mut text = format!(
            "{verb} {} users with {} access keys, {} groups and {} policies.",
            self.users.len(),
            self.access_keys,
            self.groups.len(),
            self.policies.len()
        );
        for what in &self.left_out {
            let _ = write!(text, "\nnot imported: {what}");
        }
        for what in &self.changes {
            let _ = write!(text, "\nchanges: {what}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use meridian_import::MinioKey;

    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_report_names_what_is_left_out() {
        let left_out = vec!["access key a: it expires".to_owned()];
        let report = UsersReport { users: vec!["ann".to_owned()], access_keys: 2, left_out, ..UsersReport::default() };
        let text = report.text(true);
        assert_eq!(
            text,
            "Would create 1 users with 2 access keys, 0 groups and 0 policies.\nnot imported: access key a: it expires"
        );
    }

    #[test]
    fn a_repeated_import_names_the_rights_that_the_export_no_longer_gives() {
        let key = |name: &str| json!({ "access_key": name, "active": true, "created_unix_ms": 0 });
        let here = |name: &str, keys: Value, policies: Value| {
            let user = json!({
                "name": name, "id": name, "display_name": name, "account": ADMINISTRATOR, "admin": false,
                "created_unix_ms": 0, "access_keys": keys, "policies": policies, "groups": [],
                "account_name": ADMINISTRATOR,
            });
            serde_json::from_value::<UserInfo>(user).unwrap()
        };
        let user = |name: &str| MinioUser {
            name: name.to_owned(),
            keys: vec![MinioKey { access_key: name.to_owned(), secret_key: String::new(), is_active: true }],
            policies: vec!["ro".to_owned()],
            groups: Vec::new(),
            admin: false,
        };
        let iam = MinioIam { users: vec![user("ann"), user("bob")], ..MinioIam::default() };
        let users = [
            here("ann", json!([key("ann"), key("leaked")]), json!({ "rw": "" })),
            here("bob", json!([key("bob")]), json!({ "ro": "" })),
            here("cat", json!([key("cat")]), json!({})),
        ];
        let found = remaining_rights(&iam, &users, &[]);
        assert!(found.len() == 2 && found[0].contains("policy rw, access key leaked;"), "{found:?}");
        assert!(found[1].starts_with("user cat is not in the export"), "{found:?}");
        assert!(remaining_rights(&iam, &users[2..], &[]).is_empty());
    }
}
