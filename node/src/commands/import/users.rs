//! `meridian import users`: imports the users, groups and policies of MinIO from an export file.

use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use http::Method;
use meridian_import::{MinioIam, MinioUser};
use meridian_object::ADMINISTRATOR;
use meridian_rest::{Created, KeyInfo, KeyRequest, UserRequest};
use serde::Serialize;
use serde_json::{Value, json};

use super::super::inspect::encode;
use super::super::user::show;
use crate::cli::ConnectionArgs;
use crate::client::AdminClient;

/// What was created. In a dry run, what a real run would create.
#[derive(Debug, Default, Serialize)]
struct UsersReport {
    users: Vec<String>,
    access_keys: usize,
    groups: Vec<String>,
    policies: Vec<String>,
    /// Items that can't be imported, and items that already existed.
    left_out: Vec<String>,
}

/// Creates the users, groups and policies that the export contains. The command may be repeated, because existing items
/// are not changed.
pub async fn import_users(connection: &ConnectionArgs, export: &Path, dry_run: bool) -> Result<ExitCode> {
    let archive = std::fs::read(export).with_context(|| format!("read {}", export.display()))?;
    let iam = MinioIam::read(&archive).with_context(|| format!("read {}", export.display()))?;
    let mut report = UsersReport {
        users: iam.users.iter().map(|user| user.name.clone()).collect(),
        access_keys: iam.users.iter().map(|user| user.keys.len()).sum(),
        groups: iam.groups.iter().map(|group| group.name.clone()).collect(),
        policies: iam.policies.keys().cloned().collect(),
        left_out: iam.left_out.clone(),
    };
    if !dry_run {
        let client = AdminClient::connect(connection)?;
        // The buckets of an import belong to the administrator. So the users are created in the administrator's
        // account, where their policies can give them access to these buckets.
        let mut creation = Creation { client: &client, iam: &iam, left_out: Vec::new() };
        creation.groups().await?;
        for user in &iam.users {
            creation.user(user).await?;
        }
        report.left_out.append(&mut creation.left_out);
    }
    show(connection, &report, || text_of(&report, dry_run))
}

struct Creation<'a> {
    client: &'a AdminClient,
    iam: &'a MinioIam,
    left_out: Vec<String>,
}

impl Creation<'_> {
    async fn groups(&mut self) -> Result<()> {
        let iam = self.iam;
        for group in &iam.groups {
            let created: Result<Value> =
                self.client.send(Method::POST, "/admin/v1/groups", Some(&json!({ "name": group.name }))).await;
            self.keep_existing(&format!("group {}", group.name), created)?;
            for policy in &group.policies {
                self.policy(&format!("/admin/v1/groups/{}", encode(&group.name)), policy).await;
            }
        }
        Ok(())
    }

    async fn user(&mut self, user: &MinioUser) -> Result<()> {
        let path = format!("/admin/v1/users/{}", encode(&user.name));
        let mut keys = user.keys.iter();
        let first = keys.next();
        let request = UserRequest {
            name: user.name.clone(),
            account: Some(ADMINISTRATOR.to_owned()),
            access_key: first.map(|key| key.access_key.clone()),
            secret_key: first.map(|key| key.secret_key.clone()),
            ..UserRequest::default()
        };
        let created: Result<Created> = self.client.send(Method::POST, "/admin/v1/users", Some(&request)).await;
        if !self.keep_existing(&format!("user {}", user.name), created)? {
            // The user exists. If it has the first access key of the exported user, an earlier import created it, so
            // continue. Otherwise it is a different user with the same name, and is left unchanged.
            let known: Vec<KeyInfo> = self.client.get(&format!("{path}/keys")).await.unwrap_or_default();
            if !known.iter().any(|known| first.is_some_and(|first| first.access_key == known.access_key)) {
                return Ok(());
            }
        }
        for key in keys {
            let request =
                KeyRequest { access_key: Some(key.access_key.clone()), secret_key: Some(key.secret_key.clone()) };
            let created: Result<Created> =
                self.client.send(Method::POST, &format!("{path}/keys"), Some(&request)).await;
            self.keep_existing(&format!("access key {}", key.access_key), created)?;
        }
        for key in user.keys.iter().filter(|key| !key.is_active) {
            let key_path = format!("{path}/keys/{}", encode(&key.access_key));
            self.client.send::<Value>(Method::PUT, &key_path, Some(&json!({ "active": false }))).await?;
        }
        // First attach the policies that contain a Deny statement, and stop if one of them can't be attached. Without
        // these policies, the user's other policies would allow more than they did in MinIO.
        let denies = |name: &String| self.iam.policies.get(name).is_some_and(|document| document.contains("\"Deny\""));
        let (denying, allowing): (Vec<&String>, Vec<&String>) = user.policies.iter().partition(|name| denies(name));
        for policy in denying {
            if !self.policy(&path, policy).await {
                self.left_out.push(format!("rights of user {}: Deny policy {policy} was not attached", user.name));
                return Ok(());
            }
        }
        for policy in allowing {
            self.policy(&path, policy).await;
        }
        for group in &user.groups {
            let nothing: Option<&()> = None;
            self.client.send::<Value>(Method::PUT, &format!("{path}/groups/{}", encode(group)), nothing).await?;
        }
        Ok(())
    }

    /// Attaches a policy to a user or a group. Returns `false` if the request fails. A policy that is not in the export
    /// is skipped, and the result is then `true`.
    async fn policy(&mut self, of: &str, name: &str) -> bool {
        let iam = self.iam;
        let Some(document) = iam.policies.get(name) else { return true };
        let path = format!("{of}/policies/{}", encode(name));
        let given = self.client.send::<Value>(Method::PUT, &path, Some(&json!({ "document": document }))).await;
        if let Err(error) = &given {
            self.left_out.push(format!("policy {name}: {error:#}"));
        }
        given.is_ok()
    }

    /// Returns whether the item was created. Two kinds of failure are only reported and do not stop the import: the
    /// item already exists, or its name or key is not valid here.
    fn keep_existing<T>(&mut self, what: &str, created: Result<T>) -> Result<bool> {
        match created {
            Ok(_) => Ok(true),
            Err(error)
                if ["choose another", "must be", "must hold"].iter().any(|it| format!("{error:#}").contains(it)) =>
            {
                self.left_out.push(format!("{what}: {error:#}"));
                Ok(false)
            }
            Err(error) => Err(error.context(format!("create {what}"))),
        }
    }
}

fn text_of(report: &UsersReport, dry_run: bool) -> String {
    let verb = if dry_run { "Would create" } else { "Created" };
    let mut text = format!(
        "{verb} {} users with {} access keys, {} groups and {} policies.",
        report.users.len(),
        report.access_keys,
        report.groups.len(),
        report.policies.len()
    );
    for what in &report.left_out {
        let _ = write!(text, "\nnot imported: {what}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_names_what_is_left_out() {
        let left_out = vec!["access key a: it expires".to_owned()];
        let report = UsersReport { users: vec!["ann".to_owned()], access_keys: 2, left_out, ..UsersReport::default() };
        let text = text_of(&report, true);
        assert_eq!(
            text,
            "Would create 1 users with 2 access keys, 0 groups and 0 policies.\nnot imported: access key a: it expires"
        );
    }
}
