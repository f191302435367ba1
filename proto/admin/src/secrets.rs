//! The secrets of the cluster, and the named keys of SSE-KMS.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::users::RightsChanged;

/// A request to change a KMS key.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KmsKeyRequest {
    pub id: String,
    pub change: KmsKeyAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum KmsKeyAction {
    Create,
    Rotate,
    Disable,
    Enable,
}

/// A key after a change.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct KmsKeyChanged {
    pub disabled: bool,
    pub id: String,
    #[serde(flatten)]
    pub change: RightsChanged,
    pub versions: u32,
}

/// A secret that all nodes share. Nodes store the index of the variant, so add new variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SecretKind {
    /// Seals the secret keys of users, the data keys that encrypt objects, and tokens.
    ClusterKey,
    /// Seals gossip.
    Gossip,
    /// The access key and the secret key of the administrator.
    Admin,
    /// Not a secret: the certificates that a rotation has revoked. They travel with the secrets, so that a node that
    /// has a newer secret also refuses the older certificates.
    Revocation,
}

/// The versions of the secrets and their state on the nodes. Field names are part of the API. Versions are 8 hex
/// digits.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct SecretsListing {
    pub versions: Vec<VersionListing>,
    pub nodes: Vec<NodeSecrets>,
}

/// One version of a secret. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct VersionListing {
    pub kind: SecretKind,
    pub version: String,
    /// One of `new` (not used yet), `used` (the current version), `accepted` (replaced, but still valid) and `ended`
    /// (no longer valid).
    pub state: String,
    /// None for the version that the cluster was created with.
    pub created_unix_ms: Option<u64>,
    pub used_since_unix_ms: Option<u64>,
    pub ends_unix_ms: Option<u64>,
    /// Nodes that do not have this version, or do not respond.
    pub missing: Vec<String>,
    /// Nodes that do not know yet that this version is in use.
    pub unused_by: Vec<String>,
}

/// The secrets of one node.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct NodeSecrets {
    pub node: String,
    pub datacenter: String,
    /// Why the node does not respond, or can't store the secrets that it receives.
    pub problem: Option<String>,
    pub certificate_expires_unix_ms: Option<u64>,
    /// `None` if the node does not respond, or its certificate does not state the time.
    #[serde(default)]
    pub certificate_issued_unix_ms: Option<u64>,
}

/// Names a node of any datacenter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeRef {
    pub datacenter: String,
    pub node: String,
}

/// One step of a rotation. Every step can safely be repeated.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(tag = "step", rename_all = "kebab-case", deny_unknown_fields)]
pub enum SecretsStep {
    /// Creates a new version and sends it to all nodes. If an earlier `Create` left a version that is not in use yet,
    /// that version is sent again instead. The administrator's keys are always created anew.
    Create { kind: SecretKind },
    /// Makes `version` the current version. If `others_end_after_ms` is set, older versions expire after that time.
    Use { kind: SecretKind, version: String, others_end_after_ms: Option<u64> },
    /// Makes each listed node create a key pair for its next certificate.
    NextKeys { nodes: Vec<NodeRef> },
    /// Replaces the CA certificates that the listed nodes trust. Also replaces a node's own certificate if a new one is
    /// given. A new CA needs an `endorsement`: a certificate and its key, which the present CA has issued for that.
    Install {
        authorities_pem: String,
        certificates: Vec<NewCertificate>,
        #[serde(default)]
        #[schema(value_type = Option<Vec<String>>)]
        endorsement: Option<(String, String)>,
    },
    /// Removes the oldest version of the cluster key, if nothing in any datacenter is sealed under it. Repeat the step
    /// until the report shows one of two results: the version was removed, or some data is still sealed under it.
    /// Normally, the version is removed only after all temporary credentials issued under it have expired. If
    /// `end_sessions` is true, the step does not wait for these credentials to expire.
    Retire { end_sessions: bool },
    /// Revokes all certificates that were issued before a time, except those of the nodes `without`. Refused unless
    /// every other node responds and has a newer certificate.
    Revoke { issued_before_unix_ms: u64, without: Vec<NodeRef> },
}

/// A certificate for the key that a node created in the last `NextKeys` step.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewCertificate {
    pub place: NodeRef,
    /// `None` keeps the node's current certificate.
    pub certificate_pem: Option<String>,
}

/// A `StepReport` as JSON, sealed under the signer's secret key, in hex digits.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct SealedReport {
    pub sealed: String,
}

/// The state of one key. Field names are part of the API and of `kms.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KmsKey {
    pub id: String,
    /// At least 1.
    pub versions: u32,
    #[serde(default)]
    pub disabled: bool,
}

impl KmsKey {
    /// An enabled key with one version.
    pub fn new(id: &str) -> Self {
        Self { id: id.to_owned(), versions: 1, disabled: false }
    }
}

/// The outcome of a step.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StepReport {
    /// After `Create`: the new version, or the unused version that was sent again. After `Retire`: the removed version.
    pub version: Option<String>,
    /// The administrator's new access key and secret key, if the step created them.
    pub admin: Option<(String, String)>,
    /// The public key that each node created in a `NextKeys` step, in hex digits.
    pub keys: Vec<(NodeRef, String)>,
    /// The nodes where the step failed, and why.
    pub problems: Vec<(NodeRef, String)>,
    /// After `Retire`: how much data in each datacenter is still sealed under the oldest version of the cluster key.
    #[serde(default)]
    pub sealed: BTreeMap<String, SealedTexts>,
}

/// Counts the data in a datacenter that is sealed under one version of the cluster key. The counts cover only the
/// partitions that have been searched so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedTexts {
    pub partitions: u16,
    pub partitions_searched: u16,
    /// Versions of objects, and uploads in progress.
    pub objects: u64,
    /// Object versions that were replaced or deleted. They are kept until all datacenters have the writes that replaced
    /// or deleted them.
    pub superseded: u64,
    /// Secret keys of users.
    pub access_keys: u64,
    /// BUCKET/KEY of one of the objects.
    pub example: Option<String>,
}

impl SealedTexts {
    pub fn is_searched(&self) -> bool {
        self.partitions_searched >= self.partitions
    }

    /// Whether it is known that nothing is sealed under the version.
    pub fn is_clear(&self) -> bool {
        self.is_searched() && (self.objects, self.superseded, self.access_keys) == (0, 0, 0)
    }
}

/// The context string with which the report of a step is sealed (encrypted). The command needs the same string to
/// decrypt the report.
pub const REPORT_CONTEXT: &str = "secrets";
