//! The `AccessKey` resource: a user with one key and one policy, and a Secret.
//!
//! Invariants:
//! - A secret key is in its Secret before Meridian learns it. So no crash leaves a valid key that is in no Secret.
//! - The user and the access key are named after the resource's UID, which a namespace can't choose.
//! - A Secret is read or changed only if this resource is its owner.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use meridian_admin_api::{AdminApi, KeyRequest, PolicyRequest};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::admin::{Admin, key_of, new_secret_key, revoke};
use crate::buckets::owning_account;
use crate::policy::{self, Access};
use crate::status::{Problem, Reason};

/// The label of the Secrets that the operator watches.
pub(crate) const LABEL: [&str; 2] = ["app.kubernetes.io/managed-by", "meridian-operator"];
const POLICY: &str = "bucket";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const SECRET_KEY_LENGTHS: std::ops::RangeInclusive<usize> = 40..=256;

/// What every Secret contains beside its keys.
pub struct SecretConfig {
    /// The S3 address for pods.
    pub s3_url: String,
    /// The CA certificate for that address, in PEM.
    pub ca_pem: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct KeySpec {
    bucket: String,
    access: Access,
    secret_name: Option<String>,
}

/// One resource during a pass.
pub(crate) struct AccessKey<'a> {
    pub namespace: &'a str,
    pub owner: OwnerReference,
    pub spec: KeySpec,
    pub status: &'a Value,
}

impl AccessKey<'_> {
    /// Returns the fields of the status. Rights are taken away first, so that no later failure preserves them.
    pub async fn apply(&self, admin: &Admin, secrets: &Api<Secret>, config: &SecretConfig) -> Result<Value, Problem> {
        let (name, id, bucket) = (admin.user_name(self.namespace, &self.owner.uid), self.id(), &self.spec.bucket);
        let put_policy = |document: &str| {
            admin.client.put_user_policy(&name, POLICY, &PolicyRequest { document: document.to_owned() })
        };
        let user = admin.user(&name).await?;
        let account = owning_account(admin, self.namespace, bucket).await?;
        let policy = account.as_ref().map(|account| policy::document(self.spec.access, bucket, account));
        if user.as_ref().is_some_and(|user| user.policies.get(POLICY) != policy.as_ref()) {
            match &policy {
                Some(policy) => drop(put_policy(policy).await?),
                None => revoke(&name, admin.client.delete_user_policy(&name, POLICY)).await?,
            }
        }
        let key = user.as_ref().and_then(|user| key_of(user, &id));
        if key.is_some_and(|key| !key.active) {
            return Err(Reason::Disabled.because(format!("an administrator has disabled the key {id}")));
        }
        let found = secrets.get_opt(self.secret_name()).await?;
        // A key that an administrator has deleted may have leaked, so its secret is not used again.
        let kept = found.as_ref().filter(|secret| self.owns(secret)).and_then(secret_key_in);
        let kept = kept.filter(|kept| key.is_some() || self.status["secretVersion"] != version_of(kept));
        if key.is_some() && kept.is_none() {
            revoke(&name, admin.client.delete_key(&name, &id)).await?;
        }
        let Some((account, policy)) = account.zip(policy) else {
            return Err(Reason::NotOwned.because(format!("this namespace has no bucket {bucket:?}; create a Bucket")));
        };
        if user.as_ref().is_some_and(|user| user.account.as_ref() != Some(&account)) {
            admin.delete_user(&name).await?;
            return Err(Reason::Conflict.because("the account of this namespace is new, so the user is created again"));
        }

        let secret_key = kept.unwrap_or_else(new_secret_key);
        let wanted = self.secret(found.clone(), &secret_key, config)?;
        // Both writes fail if the Secret has changed since it was read.
        match found {
            Some(found) if found == wanted => {}
            Some(_) => drop(secrets.replace(self.secret_name(), &PostParams::default(), &wanted).await?),
            None => drop(secrets.create(&PostParams::default(), &wanted).await?),
        }
        let version = version_of(&secret_key);
        if user.is_none() {
            admin.create_user(&name, Some(&account), [&id, &secret_key]).await?;
            put_policy(&policy).await?;
        } else if key.is_none() || self.status["secretVersion"] != version {
            let request = KeyRequest { access_key: Some(id.clone()), secret_key: Some(secret_key) };
            admin.client.create_key(&name, &request).await?;
        }
        Ok(json!({ "user": name, "accessKeyId": id, "secretName": self.secret_name(), "secretVersion": version }))
    }

    fn id(&self) -> String {
        format!("K8S{}", self.owner.uid.replace('-', "").to_uppercase())
    }

    fn secret_name(&self) -> &str {
        self.spec.secret_name.as_deref().unwrap_or(&self.owner.name)
    }

    fn owns(&self, secret: &Secret) -> bool {
        secret.owner_references().iter().any(|owner| owner.uid == self.owner.uid && owner.controller == Some(true))
    }

    /// The Secret as it should be. Labels and annotations of others are kept.
    fn secret(&self, found: Option<Secret>, secret_key: &str, config: &SecretConfig) -> Result<Secret, Problem> {
        let mut secret = found.unwrap_or_else(|| {
            let mut secret = Secret::default();
            secret.metadata.name = Some(self.secret_name().to_owned());
            secret.owner_references_mut().push(self.owner.clone());
            secret
        });
        if !self.owns(&secret) {
            let advice = "delete it, or create the AccessKey again with another secretName";
            let message = format!("the Secret {} does not belong to this AccessKey; {advice}", self.secret_name());
            return Err(Reason::ForeignSecret.because(message));
        }
        let id = self.id();
        let entries = [
            ("AWS_ACCESS_KEY_ID", id.as_str()),
            (SECRET_KEY, secret_key),
            ("AWS_ENDPOINT_URL", &config.s3_url),
            // Meridian accepts every region, but many clients need one.
            ("AWS_REGION", "us-east-1"),
            ("BUCKET_NAME", &self.spec.bucket),
        ];
        let entries = entries.into_iter().chain(config.ca_pem.as_deref().map(|pem| ("ca.crt", pem)));
        secret.data = Some(entries.map(|(name, text)| (name.to_owned(), ByteString(text.into()))).collect());
        secret.labels_mut().insert(LABEL[0].to_owned(), LABEL[1].to_owned());
        Ok(secret)
    }
}

/// Identifies a secret key without revealing it. The version of its Secret would also change with a label.
fn version_of(secret_key: &str) -> Value {
    json!(hex::encode(blake3::derive_key("meridian operator secret version 1", secret_key.as_bytes())))
}

/// `None` if it is missing, or was edited into one that is short or invalid.
fn secret_key_in(secret: &Secret) -> Option<String> {
    let ByteString(bytes) = secret.data.as_ref()?.get(SECRET_KEY)?;
    let is_usable = SECRET_KEY_LENGTHS.contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_graphic);
    is_usable.then(|| String::from_utf8_lossy(bytes).into_owned())
}
