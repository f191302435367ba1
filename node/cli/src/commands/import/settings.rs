//! Copies the settings of a bucket from the other store, and describes what has another effect here.
//!
//! Invariant (import-never-weakens): if a setting that protects objects is refused, the import does not begin.

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_admin_client::AdminClient;
use meridian_import::{Source, SourceError, minio_bucket_policy};
use meridian_s3_client::xml;
use meridian_types::BucketName;

use crate::client::s3;

/// A setting that both stores have.
struct Setting {
    /// Its name in the query of a request.
    name: &'static str,
    /// The setting is copied only if its document contains this text. Some stores return defaults or empty documents.
    used: &'static str,
    /// A document with this text protects objects.
    protects: Option<&'static str>,
}

/// In the order in which the import applies them. A policy can deny the settings before it, and a public access block
/// can refuse a policy.
const SETTINGS: [Setting; 10] = [
    Setting { name: "versioning", used: "<Status>", protects: Some(">Enabled<") },
    Setting { name: "object-lock", used: "", protects: Some(">Enabled<") },
    Setting { name: "ownershipControls", used: ">BucketOwnerEnforced<", protects: Some(">BucketOwnerEnforced<") },
    Setting { name: "requestPayment", used: ">Requester<", protects: Some(">Requester<") },
    Setting { name: "cors", used: "", protects: None },
    Setting { name: "tagging", used: "", protects: None },
    Setting { name: "encryption", used: "", protects: Some("SSEAlgorithm>") },
    Setting { name: "lifecycle", used: "", protects: None },
    Setting { name: "policy", used: "", protects: Some("\"Deny\"") },
    Setting { name: "publicAccessBlock", used: ">true<", protects: Some(">true<") },
];
/// Settings that are not imported because they refer to other systems. Each entry has the name of the setting, an XML
/// fragment, and a description for the user. The fragment is used to detect whether a bucket uses the setting.
const LEFT_OUT: [(&str, &str, &str); 2] = [
    ("notification", "Configuration>", "its notifications: their targets belong to the other store"),
    ("replication", "<Rule>", "its replication to another store"),
];
/// The settings that are lists, with the element of an entry. Without an entry, less expires and less is allowed, so
/// one that is refused here is left out alone.
const LISTS: [(&str, &str); 3] = [("lifecycle", "Rule"), ("cors", "CORSRule"), ("tagging", "Tag")];
/// The elements that MinIO adds to lifecycle rules, and what their absence means.
const MINIO_ACTIONS: [(&str, &str); 2] = [
    ("ExpiredObjectAllVersions", "expires only the current version; add a NoncurrentVersionExpiration for the others"),
    ("DelMarkerExpiration", "keeps the versions of deleted objects; add a NoncurrentVersionExpiration for them"),
];
/// MinIO accepts the header `x-amz-acl: public-read` and ignores it. With this setting, Meridian does the same.
const IGNORE_PUBLIC_ACLS: &str =
    "<PublicAccessBlockConfiguration><IgnorePublicAcls>true</IgnorePublicAcls></PublicAccessBlockConfiguration>";

/// The settings of a bucket of the other store, in the form in which they are applied here.
#[derive(Default)]
pub struct Settings {
    documents: Vec<(&'static Setting, String)>,
    /// The settings that can't be imported.
    pub left_out: Vec<String>,
    /// What has another effect here than in the other store.
    pub changes: Vec<String>,
}

impl Settings {
    /// # Errors
    /// If the other store does not respond, or does not let the access key read a setting.
    pub async fn read(source: &Source, bucket: &str) -> Result<Self> {
        let traits = source.traits().await.with_context(|| format!("read the versioning of {bucket}"))?;
        let mut settings = Self::default();
        for setting in &SETTINGS {
            let text = match source.setting(setting.name).await {
                // A store that does not know the setting may ignore the query, and list the bucket.
                Ok(text) if text.contains("<ListBucketResult") => String::new(),
                Ok(text) => text,
                // The setting is not set, or the other store does not support it.
                Err(error) if error.is_missing() || error.is_unknown_request() => String::new(),
                Err(SourceError::Refused { status: StatusCode::BAD_REQUEST, .. }) if !setting.used.is_empty() => {
                    String::new()
                }
                Err(error) => return Err(error).context(format!("read the {} of {bucket}", setting.name)),
            };
            let (text, change) = adapted(setting.name, text, traits.is_minio, traits.is_tree_ordered);
            let (text, changes) = if setting.name == "lifecycle" { plain_lifecycle(&text) } else { (text, Vec::new()) };
            let changes = change.map(str::to_owned).into_iter().chain(changes);
            settings.changes.extend(changes.map(|change| format!("{bucket}: {change}")));
            // These name the other bucket or its keys.
            if bucket.contains('=') && !text.is_empty() && ["policy", "lifecycle"].contains(&setting.name) {
                settings.left_out.push(format!("{bucket}: its {}, because the names differ here", setting.name));
            } else if !text.is_empty() && text.contains(setting.used) {
                settings.documents.push((setting, text));
            }
        }
        for (setting, mark, what) in LEFT_OUT {
            match source.setting(setting).await {
                // Even an empty configuration can contain `mark` twice: in the start and end tags of its outer element.
                Ok(text) if text.matches(mark).count() > 2 || (mark == "<Rule>" && text.contains(mark)) => {
                    settings.left_out.push(format!("{bucket}: {what}"));
                }
                Ok(_) | Err(SourceError::Refused { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(settings)
    }

    /// Creates the bucket in this cluster with these settings. A setting that is refused is added to `left_out`.
    ///
    /// # Errors
    /// If a setting that protects objects is refused, and an operator has not set one of that kind here.
    pub async fn apply(&mut self, client: &AdminClient, bucket: &str) -> Result<()> {
        // The other store has chosen the name, and the name becomes part of a path.
        bucket.parse::<BucketName>().with_context(|| format!("{bucket:?} can't be the name of a bucket here"))?;
        let has = |name: &str| self.documents.iter().any(|(setting, _)| setting.name == name);
        let lock: &[(&str, &str)] =
            if has("object-lock") { &[("x-amz-bucket-object-lock-enabled", "true")] } else { &[] };
        let (status, text) = s3(client, Method::PUT, &format!("/{bucket}"), lock, Bytes::new()).await?;
        if !status.is_success() && xml::text(&text, "Code").as_deref() != Some("BucketAlreadyOwnedByYou") {
            bail!("create bucket {bucket}: {status} {text}");
        }
        let here = async |name: &str| {
            let (status, text) = s3(client, Method::GET, &format!("/{bucket}?{name}"), &[], Bytes::new()).await?;
            anyhow::Ok(status.is_success().then_some(text))
        };
        if !has("policy") && here("policy").await?.is_some() {
            self.changes.push(format!("{bucket}: it already has a policy here, which applies to the imported objects"));
        }
        for (Setting { name, protects, .. }, text) in &self.documents {
            // A public access block that an operator has set may be stricter.
            if text == IGNORE_PUBLIC_ACLS && here(name).await?.is_some() {
                continue;
            }
            let (status, refusal) =
                s3(client, Method::PUT, &format!("/{bucket}?{name}"), &[], text.clone().into()).await?;
            if status.is_success() {
                continue;
            }
            if let Some(mark) = protects.filter(|mark| text.contains(mark))
                && !here(name).await?.is_some_and(|text| text.contains(mark))
            {
                bail!(
                    "the import has not begun, because the {name} of bucket {bucket} protects its objects and is \
                     refused here: {refusal}\nCorrect it in the other store, or give the bucket {bucket} of this \
                     cluster a {name} that protects them. Then repeat this command"
                );
            }
            let Some((_, element)) = LISTS.iter().find(|(list, _)| list == name) else {
                self.left_out.push(format!("{bucket}: its {name}: {refusal}"));
                continue;
            };
            let ((start, entries, end), mut accepted) = (split(text, element), String::new());
            if entries.is_empty() {
                self.left_out.push(format!("{bucket}: its {name}: {refusal}"));
            }
            for entry in entries {
                let (path, longer) = (format!("/{bucket}?{name}"), [start, &accepted, entry, end].concat());
                match s3(client, Method::PUT, &path, &[], longer.into()).await? {
                    (status, _) if status.is_success() => accepted.push_str(entry),
                    (_, refusal) => {
                        let why = xml::text(&refusal, "Message").unwrap_or(refusal);
                        self.left_out.push(format!("{bucket}: of its {name}, {entry}: {why}"));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Returns the document to apply here, and what its users should know. An empty text means that there is no document.
fn adapted(name: &str, text: String, is_minio: bool, is_seaweedfs: bool) -> (String, Option<&'static str>) {
    let change = match name {
        "publicAccessBlock" if is_minio && text.is_empty() => return (IGNORE_PUBLIC_ACLS.to_owned(), None),
        "policy" if is_minio && !text.is_empty() => {
            let change = "MinIO applied its policy only to unsigned requests, here it applies to users too; a request \
                          for a version needs an action such as s3:GetObjectVersion";
            return (minio_bucket_policy(&text), Some(change));
        }
        "versioning" if text.contains(">Enabled<") && text.contains("<Exclude") => {
            let text = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
            return (text.to_owned(), Some("versioning applies to all of its keys, without the excluded prefixes"));
        }
        "versioning" if is_seaweedfs && text.contains("<Status>") => {
            "only its current versions are imported; older versions are not, even if they are locked"
        }
        "object-lock" if !text.is_empty() => {
            "a retention or legal hold that is set in the other store after a version was imported is not copied"
        }
        "encryption" if text.contains("aws:kms") => {
            "its KMS key is created here; unsigned requests can't use its objects, and users need kms:Decrypt and \
             kms:GenerateDataKey, which `meridian import users` grants"
        }
        _ => return (text, None),
    };
    (text, Some(change))
}

/// The text before the first `element` of a document, all these elements, and the text after the last.
fn split<'t>(text: &'t str, element: &str) -> (&'t str, Vec<&'t str>, &'t str) {
    let (open, close) = (format!("<{element}>"), format!("</{element}>"));
    let (start, mut rest) = text.split_at(text.find(&open).unwrap_or(text.len()));
    let mut entries = Vec::new();
    while let Some(from) = rest.find(&open)
        && let Some(length) = rest[from..].find(&close)
    {
        let (entry, behind) = rest[from..].split_at(length + close.len());
        entries.push(entry);
        rest = behind;
    }
    (start, entries, rest)
}

fn without(text: &str, element: &str) -> String {
    let (start, _, end) = split(text, element);
    [start, end].concat()
}

/// A lifecycle configuration without MinIO's additions, and what its users should know. Empty if no rule is left.
fn plain_lifecycle(text: &str) -> (String, Vec<String>) {
    let text = without(text, "ExpiryUpdatedAt");
    let ((start, rules, end), mut kept, mut changes) = (split(&text, "Rule"), String::new(), Vec::new());
    for rule in rules {
        let (id, mut plain) = (xml::text(rule, "ID").unwrap_or_default(), rule.to_owned());
        for (element, change) in MINIO_ACTIONS {
            if xml::text(rule, element).is_some_and(|value| value != "false") {
                changes.push(format!("its lifecycle rule {id} {change}"));
            }
            plain = without(&plain, element);
        }
        for class in xml::texts(rule, "StorageClass") {
            changes.push(format!("its lifecycle rule {id} is imported only if the storage class {class} exists here"));
        }
        if plain == rule || ["Expiration>", "Transition>", "Upload>"].iter().any(|action| plain.contains(action)) {
            kept.push_str(&plain);
        }
    }
    (if kept.is_empty() { kept } else { [start, &kept, end].concat() }, changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_addition_of_minio_costs_no_other_action() {
        let rule = |id: &str, actions: &str| format!("<Rule><ID>{id}</ID>{actions}</Rule>");
        let (days, markers) = ("<Days>7</Days>", "<DelMarkerExpiration><Days>1</Days></DelMarkerExpiration>");
        let plain = format!("<Expiration>{days}</Expiration>");
        let all = format!("<Expiration>{days}<ExpiredObjectAllVersions>true</ExpiredObjectAllVersions></Expiration>");
        let rules = [rule("a", &all), rule("b", markers), rule("c", &(plain.clone() + markers)), rule("d", &plain)];
        let (text, changes) =
            plain_lifecycle(&format!("<L>{}<ExpiryUpdatedAt>0</ExpiryUpdatedAt></L>", rules.concat()));
        assert_eq!(text, format!("<L>{}</L>", ["a", "c", "d"].map(|id| rule(id, &plain)).concat()));
        assert_eq!(changes.iter().map(|change| &change[19..20]).collect::<Vec<_>>(), ["a", "b", "c"]);
        assert_eq!(plain_lifecycle(&format!("<L>{}</L>", rules[1])).0, "");
    }
}
