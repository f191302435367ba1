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
//! in `left_out`.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::object_head::unix_ms;
use crate::zip::{ZipError, files};

const DIRECTORY: &str = "iam-assets/";
/// The prefixes of the actions that Meridian's policies support.
const KNOWN_ACTIONS: [&str; 2] = ["s3:", "sts:"];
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
    /// What is left out, and why.
    pub left_out: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MinioUser {
    pub name: String,
    pub keys: Vec<MinioKey>,
    /// Names of policies.
    pub policies: Vec<String>,
    pub groups: Vec<String>,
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
            let groups = groups.iter().filter(|(_, group)| group.members.contains(&name));
            let groups = groups.map(|(group, _)| group.clone()).collect();
            let is_active = user.status != "disabled";
            let key = MinioKey { access_key: name.clone(), secret_key: user.secret_key, is_active };
            let policies = names(of_users.get(&name));
            iam.users.push(MinioUser { name, keys: vec![key], policies, groups });
        }
        for (name, group) in groups {
            if group.status == "disabled" {
                iam.left_out.push(format!("policies of group {name}: it is disabled"));
                iam.groups.push(MinioGroup { name, policies: Vec::new() });
                continue;
            }
            let policies = names(of_groups.get(&name));
            iam.groups.push(MinioGroup { name, policies });
        }
        for account in accounts.into_values() {
            iam.add_account(account, &mut policies);
        }
        iam.add_policies(&policies);
        Ok(iam)
    }

    /// Adds a service account, which is MinIO's name for an additional access key of a user (the parent). The key is
    /// added to the parent, or imported as a separate user.
    fn add_account(&mut self, account: ServiceAccount, all: &mut BTreeMap<String, Value>) {
        let ServiceAccount { parent, access_key, secret_key, session_policy, claims, status, expiration } = account;
        let expires = expiration.as_deref().and_then(unix_ms).is_some_and(|expires_ms| expires_ms > 0);
        let policy = session_policy.filter(|policy| !policy.is_null());
        let is_local = claims.keys().all(|claim| LOCAL_CLAIMS.contains(&claim.as_str()));
        let place = self.users.iter().position(|user| user.name == parent);
        // The access keys of a disabled user are disabled too.
        let is_active = status != "off" && place.is_none_or(|place| self.users[place].keys[0].is_active);
        let key = MinioKey { access_key: access_key.clone(), secret_key, is_active };
        let reason = match (place, policy) {
            _ if expires => "it expires",
            (Some(place), None) => {
                self.users[place].keys.push(key);
                return;
            }
            (Some(place), Some(_)) if !self.may_everything(place, all) => "its policy restricts the rights of its user",
            (None, _) if !is_local => "it belongs to an external identity provider",
            (_, policy) => {
                let name = if policy.is_some() { format!("{access_key}-policy") } else { ROOT_POLICY.to_owned() };
                all.insert(name.clone(), policy.unwrap_or_else(everything));
                self.users.push(MinioUser { name: access_key, keys: vec![key], policies: vec![name], groups: vec![] });
                return;
            }
        };
        self.left_out.push(format!("access key {access_key} of {parent}: {reason}; create a user for it"));
    }

    /// Whether a user has unrestricted access to objects. In MinIO, an access key can have its own policy. A request
    /// with that key must be allowed both by the key's policy and by the user's policies. If the user is unrestricted,
    /// the key's policy fully describes the key's rights.
    fn may_everything(&self, user: usize, all: &BTreeMap<String, Value>) -> bool {
        let user = &self.users[user];
        let groups = self.groups.iter().filter(|group| user.groups.contains(&group.name));
        let names = user.policies.iter().chain(groups.flat_map(|group| &group.policies));
        let documents = names.filter_map(|name| all.get(name)).flat_map(statements);
        let (mut is_allowed, mut is_denied) = (false, false);
        for statement in documents {
            let has = |field: &str, any: &[&str]| texts(&statement[field]).iter().any(|text| any.contains(text));
            is_denied |= statement["Effect"] != "Allow";
            is_allowed |= has("Action", &["s3:*", "*"])
                && has("Resource", &["arn:aws:s3:::*", "*"])
                && statement.get("Condition").is_none();
        }
        is_allowed && !is_denied
    }

    /// Adds the policy documents that users and groups need. A document without any S3 action is dropped.
    fn add_policies(&mut self, all: &BTreeMap<String, Value>) {
        let of_users = self.users.iter_mut().map(|user| &mut user.policies);
        for names in of_users.chain(self.groups.iter_mut().map(|group| &mut group.policies)) {
            names.retain(|name| {
                let Some(document) = all.get(name).and_then(policy_of) else {
                    self.left_out.push(format!("policy {name}: it allows no action that Meridian supports"));
                    return false;
                };
                self.policies.insert(name.clone(), document);
                true
            });
        }
        self.left_out.sort();
        self.left_out.dedup();
    }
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
    json!({ "Statement": [{ "Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::*" }] })
}

fn statements(document: &Value) -> Vec<Value> {
    match &document["Statement"] {
        Value::Array(statements) => statements.clone(),
        Value::Null => Vec::new(),
        statement => vec![statement.clone()],
    }
}

/// The strings of a JSON field that is either a string or an array of strings.
fn texts(field: &Value) -> Vec<&str> {
    match field {
        Value::Array(texts) => texts.iter().filter_map(Value::as_str).collect(),
        text => text.as_str().into_iter().collect(),
    }
}

/// Returns the policy without its MinIO-specific actions, or `None` if no statement is left.
fn policy_of(document: &Value) -> Option<String> {
    let mut kept = Vec::new();
    for mut statement in statements(document) {
        let is_known = |action: &&str| {
            *action == "*" || KNOWN_ACTIONS.iter().any(|known| action.to_ascii_lowercase().starts_with(known))
        };
        let actions: Vec<Value> = texts(&statement["Action"]).into_iter().filter(is_known).map(Value::from).collect();
        // `NotAction` would match a different set of actions here than in MinIO. MinIO's own export refuses such
        // policies, too.
        if statement.get("NotAction").is_some() {
            return None;
        }
        let statement = statement.as_object_mut().filter(|_| !actions.is_empty());
        let Some(statement) = statement else { continue };
        statement.insert("Action".to_owned(), Value::Array(actions));
        if !statement.contains_key("NotResource") {
            statement.entry("Resource").or_insert_with(|| json!("arn:aws:s3:::*"));
        }
        kept.push(Value::Object(statement.clone()));
    }
    let version = document.get("Version").cloned().unwrap_or_else(|| json!("2012-10-17"));
    (!kept.is_empty()).then(|| json!({ "Version": version, "Statement": kept }).to_string())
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
    use crate::zip::tests::archive;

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
        assert_eq!((&alice.policies[..], &alice.groups[..]), (&["plainrw".to_owned()][..], &["devs".to_owned()][..]));
        assert_eq!(iam.groups, [MinioGroup { name: "devs".to_owned(), policies: vec!["consoleAdmin".to_owned()] }]);
        assert_eq!(iam.left_out.len(), 3, "expected svc2, svc5 and one policy: {:?}", iam.left_out);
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
