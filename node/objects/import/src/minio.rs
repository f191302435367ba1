//! Reads users, groups, access keys and policies from the files that MinIO exports, so that clients can keep their
//! access keys.
//!
//! `mc admin cluster iam export` writes `iam-assets/*.json`, with all secret keys; `mc admin cluster bucket export`
//! writes the configuration of each bucket. The formats are those of MinIO 2025 (docs/migrate.md).
//!
//! Each access key of MinIO's root user is imported as a separate user. An access key with a policy of its own is also
//! imported as a separate user, but only if the key's owner has unrestricted access to objects.
//!
//! Invariants: no user gets more rights than before. Anything that can't be expressed in Meridian is omitted and listed
//! in `left_out`. Anything that has another effect here is listed in `changes`.

mod policies;

use std::collections::{BTreeMap, BTreeSet};

use meridian_policy::{DocumentKind, Policy};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub use self::policies::minio_bucket_policy;
use self::policies::{Rewritten, defaults, statements, texts, user_policy};
use crate::archive::{ZipError, files};
use crate::object_head::unix_ms;

const DIRECTORY: &str = "iam-assets/";
/// The policy that every imported user gets. See `defaults`.
const DEFAULTS_POLICY: &str = "minio-defaults";
/// The policy of access keys that have all rights of the root user.
const ROOT_POLICY: &str = "minio-root";
/// The claims that an access key can have if it belongs to a local user or to the root user. Keys from external
/// identity providers, such as LDAP, have additional claims.
const LOCAL_CLAIMS: [&str; 5] = ["accessKey", "parent", "sa-policy", "sessionPolicy", "sessionPolicy-extracted"];

#[derive(Debug, thiserror::Error)]
pub enum MinioError {
    #[error(transparent)]
    Archive(#[from] ZipError),
    #[error("{file} is not in MinIO's export format: {source}")]
    File { file: &'static str, source: serde_json::Error },
    #[error("there are no users in this file; write it with `mc admin cluster iam export`")]
    NoUsers,
    #[error("there are no buckets in this file; write it with `mc admin cluster bucket export`")]
    NoBuckets,
}

/// Everything that can be imported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MinioIam {
    pub users: Vec<MinioUser>,
    pub groups: Vec<MinioGroup>,
    /// The documents of all policies that are attached to a user or group, by policy name.
    pub policies: BTreeMap<String, String>,
    /// The names of the policies that contain a `Deny`. A user must get no access key without all of these.
    pub denying: BTreeSet<String>,
    /// What is left out, and why.
    pub left_out: Vec<String>,
    /// What has another effect here than in MinIO.
    pub changes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MinioUser {
    pub name: String,
    pub keys: Vec<MinioKey>,
    /// Names of policies.
    pub policies: Vec<String>,
    pub groups: Vec<String>,
    /// The user had all administrative rights and unrestricted access to objects.
    pub admin: bool,
}

#[derive(Clone, PartialEq, Eq)]
pub struct MinioKey {
    pub access_key: String,
    pub secret_key: String,
    pub is_active: bool,
}

impl std::fmt::Debug for MinioKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MinioKey").field("access_key", &self.access_key).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MinioGroup {
    pub name: String,
    /// Names of policies.
    pub policies: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct User {
    secret_key: String,
    #[serde(default)]
    status: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ServiceAccount {
    parent: String,
    access_key: String,
    secret_key: String,
    /// Limits this access key to a subset of the rights of its owner, `parent`.
    #[serde(default)]
    session_policy: Option<Value>,
    #[serde(default)]
    claims: BTreeMap<String, Value>,
    #[serde(default)]
    status: String,
    #[serde(default)]
    expiration: Option<String>,
}

#[derive(Deserialize)]
struct Group {
    #[serde(default)]
    status: String,
    #[serde(default)]
    members: Vec<String>,
}

#[derive(Deserialize)]
struct Mapping {
    /// Separated by commas.
    #[serde(default)]
    policy: String,
}

impl MinioIam {
    /// Reads the archive of `mc admin cluster iam export`.
    ///
    /// # Errors
    /// `MinioError` if the file is not such an archive.
    pub fn read(archive: &[u8]) -> Result<Self, MinioError> {
        let files = files(archive)?;
        if !files.contains_key("iam-assets/users.json") {
            return Err(MinioError::NoUsers);
        }
        let users: BTreeMap<String, User> = read(&files, "users.json")?;
        let accounts: BTreeMap<String, ServiceAccount> = read(&files, "svcaccts.json")?;
        let groups: BTreeMap<String, Group> = read(&files, "groups.json")?;
        let mut policies: BTreeMap<String, Value> = read(&files, "policies.json")?;
        let of_users: BTreeMap<String, Mapping> = read(&files, "user_mappings.json")?;
        let of_groups: BTreeMap<String, Mapping> = read(&files, "group_mappings.json")?;

        let mut iam = Self::default();
        for (name, user) in users {
            let groups: Vec<_> = groups.iter().filter(|(_, group)| group.members.contains(&name)).collect();
            // MinIO denies everything to the members of a disabled group, whatever other policies they have.
            let disabled = groups.iter().find(|(_, group)| group.status == "disabled");
            if let Some((group, _)) = disabled {
                iam.changes.push(format!("user {name}: its access keys are disabled, because group {group} is"));
            }
            let is_active = is_enabled(&user.status) && disabled.is_none();
            let groups = groups.iter().map(|(group, _)| (*group).clone()).collect();
            let key = MinioKey { access_key: name.clone(), secret_key: user.secret_key, is_active };
            let policies = names(of_users.get(&name));
            iam.users.push(MinioUser { name, keys: vec![key], policies, groups, admin: false });
        }
        // A disabled group keeps its policies. They are needed if an operator enables the keys of a member.
        for name in groups.into_keys() {
            iam.groups.push(MinioGroup { policies: names(of_groups.get(&name)), name });
        }
        for position in 0..iam.users.len() {
            let statements = iam.statements_of(&iam.users[position], &policies);
            iam.users[position].admin = iam.users[position].keys[0].is_active && is_administrator(&statements);
        }
        // The export does not name the root user. It is the only local parent of access keys that is not in the export.
        let is_user = |name: &String| iam.users.iter().any(|user| user.name == *name);
        let others = accounts.values().filter(|account| account.is_local() && !is_user(&account.parent));
        let others: BTreeSet<String> = others.map(|account| account.parent.clone()).collect();
        let root = others.first().filter(|_| others.len() == 1);
        let (local_users, mut parents) = (iam.users.len(), BTreeMap::new());
        for account in accounts.into_values() {
            let position = iam.users[..local_users].iter().position(|user| user.name == account.parent);
            let (is_of_root, what) =
                (root == Some(&account.parent), format!("{} of {}", account.access_key, account.parent));
            if let Err(reason) = iam.add_account(account, position, is_of_root, &mut policies, &mut parents) {
                iam.left_out.push(format!("access key {what}: {reason}; create a user for it"));
            }
        }
        iam.add_policies(&policies, &parents);
        Ok(iam)
    }

    /// Adds a service account, which is MinIO's name for an additional access key of a user (the parent). The key is
    /// added to the parent, whose position in `users` is `position`, or imported as a separate user. The policy of a
    /// separate user is added to `all`, and `parents` maps the name of that policy to the parent.
    ///
    /// # Errors
    /// The reason why the key can't be imported.
    fn add_account(
        &mut self,
        account: ServiceAccount,
        position: Option<usize>,
        is_of_root: bool,
        all: &mut BTreeMap<String, Value>,
        parents: &mut BTreeMap<String, String>,
    ) -> Result<(), &'static str> {
        let is_local = account.is_local();
        let ServiceAccount { parent, access_key, secret_key, session_policy, claims, status, expiration } = account;
        if expiration.is_some_and(|date| !date.starts_with("0001-") && unix_ms(&date) != Some(0)) {
            return Err("it expires");
        }
        let policy = session_policy.filter(|policy| !policy.is_null());
        if policy.is_none() && claims.get("sa-policy").is_some_and(|kind| kind == "embedded-policy") {
            return Err("the export does not contain its policy");
        }
        let user = position.map(|position| &self.users[position]);
        // The access keys of a disabled user are disabled too.
        let is_active = is_enabled(&status) && user.is_none_or(|user| user.keys[0].is_active);
        let key = MinioKey { access_key: access_key.clone(), secret_key, is_active };
        let is_of_admin = user.is_none_or(|user| user.admin);
        match (position, &policy) {
            // A key is active for a moment when it is created, and an administrator has its rights from the start.
            (Some(_), None) if is_of_admin && !is_active => return Err("it is a disabled key of an administrator"),
            (Some(position), None) => {
                self.users[position].keys.push(key);
                return Ok(());
            }
            // MinIO allows a request only if the key's policy and the user's policies allow it. If the user is
            // unrestricted, the key's policy fully describes the key's rights.
            (Some(position), Some(_)) if !may_everything(&self.statements_of(&self.users[position], all)) => {
                return Err("its policy restricts the rights of its user");
            }
            (None, _) if !is_local => return Err("it belongs to an external identity provider"),
            (None, _) if !is_of_root => return Err("its user is not in the export"),
            _ => {}
        }
        let name = if policy.is_some() { format!("{access_key}-policy") } else { ROOT_POLICY.to_owned() };
        let document = policy.unwrap_or_else(everything);
        let name = if all.get(&name) == Some(&document) { name } else { unused(name, all) };
        let admin = is_of_admin && is_active && is_administrator(&statements(&document));
        all.insert(name.clone(), document);
        parents.insert(name.clone(), parent);
        self.users.push(MinioUser { name: access_key, keys: vec![key], policies: vec![name], groups: vec![], admin });
        Ok(())
    }

    /// The names of the policies of a user and of its groups.
    fn policies_of<'i>(&'i self, user: &'i MinioUser) -> impl Iterator<Item = &'i String> {
        let groups = self.groups.iter().filter(move |group| user.groups.contains(&group.name));
        user.policies.iter().chain(groups.flat_map(|group| &group.policies))
    }

    fn statements_of(&self, user: &MinioUser, all: &BTreeMap<String, Value>) -> Vec<Value> {
        self.policies_of(user).filter_map(|name| all.get(name)).flat_map(statements).collect()
    }

    /// Adds the policy documents that users and groups need. A document without any S3 action is dropped. If a document
    /// with a `Deny` is not valid here, its users are dropped too.
    fn add_policies(&mut self, all: &BTreeMap<String, Value>, parents: &BTreeMap<String, String>) {
        let of_groups = self.groups.iter().flat_map(|group| &group.policies);
        let used: BTreeSet<String> =
            self.users.iter().flat_map(|user| &user.policies).chain(of_groups).cloned().collect();
        let mut lost_denials: BTreeSet<String> = BTreeSet::new();
        for name in used {
            let parent = parents.get(&name).map(String::as_str);
            let Rewritten { document, denies, changes } =
                all.get(&name).map(|document| user_policy(document, parent)).unwrap_or_default();
            self.changes.extend(changes.iter().map(|change| format!("policy {name}: {change}")));
            let Some(document) = document else {
                self.left_out.push(format!("policy {name}: it allows no action that Meridian supports"));
                continue;
            };
            if let Err(error) = Policy::parse(&document, DocumentKind::Identity) {
                self.left_out.push(format!("policy {name}: {error}"));
                lost_denials.extend(denies.then_some(name));
                continue;
            }
            self.denying.extend(denies.then(|| name.clone()));
            self.policies.insert(name, document);
        }
        let defaults_name = unused(DEFAULTS_POLICY.to_owned(), all);
        for mut user in std::mem::take(&mut self.users) {
            let lost = self.policies_of(&user).find(|name| lost_denials.contains(*name)).cloned();
            if let Some(lost) = lost {
                self.left_out.push(format!("user {}: it would have more rights without policy {lost}", user.name));
                continue;
            }
            let administers = |statement: &Value| {
                let actions = texts(&statement["Action"]);
                statement["Effect"] == "Allow" && actions.iter().any(|action| action.starts_with("admin:"))
            };
            if !user.admin && self.statements_of(&user, all).iter().any(administers) {
                self.changes.push(format!("user {}: it keeps none of its administrative rights", user.name));
            }
            user.policies.retain(|name| self.policies.contains_key(name));
            user.policies.push(defaults_name.clone());
            self.policies.entry(defaults_name.clone()).or_insert_with(defaults);
            self.users.push(user);
        }
        for group in &mut self.groups {
            group.policies.retain(|name| self.policies.contains_key(name));
        }
        self.left_out.sort();
        self.changes.sort();
        self.changes.dedup();
    }
}

impl ServiceAccount {
    fn is_local(&self) -> bool {
        self.claims.keys().all(|claim| LOCAL_CLAIMS.contains(&claim.as_str()))
    }
}

/// An unknown status counts as disabled.
fn is_enabled(status: &str) -> bool {
    matches!(status, "" | "enabled" | "on")
}

/// Whether the statements give unrestricted access to objects.
fn may_everything(statements: &[Value]) -> bool {
    let is_for_all = |statement: &Value| {
        has(statement, "Action", &["s3:*", "*"]) && has(statement, "Resource", &["arn:aws:s3:::*", "*"])
    };
    statements.iter().all(|statement| statement["Effect"] == "Allow") && statements.iter().any(is_for_all)
}

/// Whether the statements allow all that an administrator can do here, to whom no policy applies.
fn is_administrator(statements: &[Value]) -> bool {
    may_everything(statements) && statements.iter().any(|statement| has(statement, "Action", &["admin:*"]))
}

/// Whether a statement has no condition, and has one of these texts in a field.
fn has(statement: &Value, field: &str, any: &[&str]) -> bool {
    statement.get("Condition").is_none() && texts(&statement[field]).iter().any(|text| any.contains(text))
}

/// Extends a name until no policy of the export has it.
fn unused(mut name: String, all: &BTreeMap<String, Value>) -> String {
    while all.contains_key(&name) {
        name.push_str("-imported");
    }
    name
}

fn read<T: DeserializeOwned + Default>(files: &BTreeMap<String, Vec<u8>>, file: &'static str) -> Result<T, MinioError> {
    match files.get(&format!("{DIRECTORY}{file}")) {
        None => Ok(T::default()),
        Some(content) => serde_json::from_slice(content).map_err(|source| MinioError::File { file, source }),
    }
}

fn names(mapping: Option<&Mapping>) -> Vec<String> {
    let names = mapping.map(|mapping| mapping.policy.split(',')).into_iter().flatten().map(str::trim);
    names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

fn everything() -> Value {
    json!({ "Statement": [{ "Effect": "Allow", "Action": ["s3:*", "admin:*"], "Resource": "arn:aws:s3:::*" }] })
}

/// Reads the bucket quotas, in bytes, from the archive of `mc admin cluster bucket export`. Buckets without a quota are
/// omitted. The other settings in the archive are ignored, because they can be read through the S3 API.
///
/// # Errors
/// `MinioError` if the file is not such an archive.
pub fn bucket_quotas(archive: &[u8]) -> Result<BTreeMap<String, u64>, MinioError> {
    /// Newer releases of MinIO write `size`, older ones `quota`.
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Quota {
        quota: u64,
        size: u64,
    }
    const FILE: &str = "quota.json";
    let mut quotas = BTreeMap::new();
    for (path, content) in files(archive)? {
        let Some((bucket, FILE)) = path.split_once('/') else { continue };
        let Quota { quota, size } =
            serde_json::from_slice(&content).map_err(|source| MinioError::File { file: FILE, source })?;
        quotas.insert(bucket.to_owned(), if size > 0 { size } else { quota });
    }
    if quotas.is_empty() {
        return Err(MinioError::NoBuckets);
    }
    quotas.retain(|_, bytes| *bytes > 0);
    Ok(quotas)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::tests::archive;

    /// As MinIO 2025-01-20 writes it.
    fn export() -> Vec<u8> {
        archive(&[
            ("iam-assets/users.json", r#"{"alice":{"secretKey":"alicealice","status":"enabled"}}"#),
            (
                "iam-assets/svcaccts.json",
                r#"{"svc1":{"parent":"alice","accessKey":"svc1","secretKey":"s1","groups":null,
                    "claims":{"accessKey":"svc1","parent":"alice","sa-policy":"inherited-policy"},"sessionPolicy":null,
                    "status":"on","name":"","description":"","expiration":"1970-01-01T00:00:00Z"},
                    "svc2":{"parent":"alice","accessKey":"svc2","secretKey":"s2",
                    "sessionPolicy":{"Version":"2012-10-17"},
                    "status":"on","expiration":"1970-01-01T00:00:00Z"},
                    "svc3":{"parent":"root","accessKey":"svc3","secretKey":"s3","sessionPolicy":null,"status":"on"},
                    "svc4":{"parent":"root","accessKey":"svc4","secretKey":"s4","sessionPolicy":{"Statement":[{
                    "Effect":"Allow","Action":["s3:GetObject"],"Resource":["arn:aws:s3:::plain/*"]}]},"status":"off"},
                    "svc5":{"parent":"uid=x,dc=y","accessKey":"svc5","secretKey":"s5","claims":{"ldapUser":"x"}}}"#,
            ),
            (
                "iam-assets/groups.json",
                r#"{"devs":{"version":1,"status":"enabled","members":["alice"],"updatedAt":"2026-12-24T05:27:08Z"}}"#,
            ),
            (
                "iam-assets/policies.json",
                r#"{"diagnostics":{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":["admin:Profiling"],
                    "Resource":["arn:aws:s3:::*"]}]},"plainrw":{"Version":"2012-10-17","Statement":[{"Effect":"Allow",
                    "Action":["s3:*","admin:*"],"Resource":["arn:aws:s3:::plain/*"]}]},"consoleAdmin":{"Version":
                    "2012-10-17","Statement":[{"Effect":"Allow","Action":["admin:*"]},
                    {"Effect":"Allow","Action":["s3:*"]}]}}"#,
            ),
            ("iam-assets/user_mappings.json", r#"{"alice":{"version":0,"policy":"plainrw,diagnostics"}}"#),
            ("iam-assets/group_mappings.json", r#"{"devs":{"version":0,"policy":"consoleAdmin"}}"#),
            ("iam-assets/stsuser_mappings.json", "{}"),
        ])
    }

    #[test]
    fn users_keep_their_keys_and_policies() {
        let iam = MinioIam::read(&export()).unwrap();
        let alice = &iam.users[0];
        let keys: Vec<_> = alice.keys.iter().map(|key| (&*key.access_key, &*key.secret_key, key.is_active)).collect();
        assert_eq!(keys, [("alice", "alicealice", true), ("svc1", "s1", true)]);
        assert_eq!(
            (&alice.policies[..], &alice.groups[..]),
            (&["plainrw", DEFAULTS_POLICY].map(str::to_owned)[..], &["devs".to_owned()][..])
        );
        assert_eq!(iam.groups, [MinioGroup { name: "devs".to_owned(), policies: vec!["consoleAdmin".to_owned()] }]);
        assert_eq!(iam.left_out.len(), 3, "expected svc2, svc5 and one policy: {:?}", iam.left_out);
        let admins: Vec<_> = iam.users.iter().filter(|user| user.admin).map(|user| &*user.name).collect();
        assert_eq!(admins, ["svc3"]);
        let of_root: Vec<_> = iam.users[1..].iter().map(|user| (&*user.name, &*user.policies[0])).collect();
        assert_eq!(of_root, [("svc3", "minio-root"), ("svc4", "svc4-policy")]);
        assert!(!iam.users[2].keys[0].is_active && iam.policies["svc4-policy"].contains("s3:GetObject"));
        let policy: Value = serde_json::from_str(&iam.policies["plainrw"]).unwrap();
        assert_eq!(policy["Statement"][0]["Action"], json!(["s3:*"]), "MinIO's own actions must be dropped");
        let admin: Value = serde_json::from_str(&iam.policies["consoleAdmin"]).unwrap();
        assert_eq!(
            admin["Statement"],
            json!([{ "Effect": "Allow", "Action": ["s3:*"], "Resource": "arn:aws:s3:::*" }])
        );
        assert!(!format!("{iam:?}").contains("alicealice"), "the debug output contains a secret");
    }

    #[test]
    fn no_user_gets_more_than_it_had() {
        let all = json!({ "Effect": "Allow", "Action": ["s3:*"], "Resource": ["arn:aws:s3:::*"] });
        let admin = json!({ "Effect": "Allow", "Action": ["admin:*"] });
        let deny = json!({ "Effect": "Deny", "Action": ["s3:GetObject"], "Resource": ["arn:aws:s3:::hr/*"] });
        let odd =
            json!({ "Effect": "Deny", "Action": ["s3:*"], "Resource": "*", "Condition": { "Odd": { "a:b": 1 } } });
        let policies = json!({
            "admin": { "Statement": [admin, all] }, "no-hr": { "Statement": [deny] }, "odd": { "Statement": [odd] },
            "minio-root": { "Statement": [deny] },
        });
        let user = json!({ "secretKey": "secret", "status": "enabled" });
        let users = json!({ "boss": user, "limited": user, "locked": user, "member": user });
        let groups =
            json!({ "off": { "status": "disabled", "members": ["locked"] }, "odd": { "members": ["member"] } });
        let [admin, limited] = ["admin", "admin,no-hr,minio-root"].map(|names| json!({ "policy": names }));
        let of_users = json!({ "boss": admin, "limited": limited, "locked": admin, "member": admin });
        let accounts = json!({ "key": { "parent": "root", "accessKey": "key", "secretKey": "secret" } });
        let iam = MinioIam::read(&archive(&[
            ("iam-assets/users.json", &users.to_string()),
            ("iam-assets/groups.json", &groups.to_string()),
            ("iam-assets/policies.json", &policies.to_string()),
            ("iam-assets/svcaccts.json", &accounts.to_string()),
            ("iam-assets/user_mappings.json", &of_users.to_string()),
            ("iam-assets/group_mappings.json", r#"{"odd":{"policy":"odd"}}"#),
        ]))
        .unwrap();
        let found: Vec<_> = iam.users.iter().map(|user| (&*user.name, user.admin, user.keys[0].is_active)).collect();
        let expected = [("boss", true, true), ("limited", false, true), ("locked", false, false), ("key", true, true)];
        assert_eq!(found, expected, "{:?}", iam.left_out);
        assert!(iam.left_out.iter().any(|what| what.starts_with("user member")), "{:?}", iam.left_out);
        assert!(iam.changes.iter().any(|what| what.starts_with("user limited")), "{:?}", iam.changes);
        assert_eq!(Vec::from_iter(&iam.denying), ["minio-root", "no-hr"]);
    }

    #[test]
    fn other_files_are_refused() {
        assert!(matches!(MinioIam::read(&archive(&[("plain/policy.json", "{}")])), Err(MinioError::NoUsers)));
        assert!(matches!(MinioIam::read(b"text"), Err(MinioError::Archive(_))));
        let wrong = archive(&[("iam-assets/users.json", "[]")]);
        assert!(matches!(MinioIam::read(&wrong), Err(MinioError::File { file: "users.json", .. })));
        assert!(matches!(bucket_quotas(&export()), Err(MinioError::NoBuckets)));
    }

    #[test]
    fn buckets_keep_their_quotas() {
        let export = archive(&[
            ("older/quota.json", r#"{"quota":1024,"size":0,"rate":0,"requests":0,"quotatype":"hard"}"#),
            ("older/tagging.xml", "<Tagging/>"),
            ("newer/quota.json", r#"{"quota":0,"size":2048,"quotatype":"hard"}"#),
            ("unlimited/quota.json", r#"{"quota":0,"size":0,"rate":0,"requests":0}"#),
        ]);
        assert_eq!(bucket_quotas(&export).unwrap(), [("newer".to_owned(), 2048), ("older".to_owned(), 1024)].into());
    }
}
