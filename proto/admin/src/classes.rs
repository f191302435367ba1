//! Storage classes, remote stores and tiers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A storage class. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ClassInfo {
    pub name: String,
    /// Three digits, or `auto`. `None`: the code of the bucket.
    pub replication: Option<String>,
    /// The digits that `replication` now stands for in this datacenter.
    #[serde(default)]
    pub present_code: Option<String>,
    /// The only datacenters that store its bytes. `None`: any.
    pub datacenters: Option<Vec<String>>,
    pub disk_type: Option<String>,
    /// `off`, `unencrypted` or `all`.
    pub compression: String,
    /// How sealed volumes are stored, by age: `CODE[,after=AGE][,scope=SCOPE][,disk-type=TAG]` or
    /// `remote=NAME[,after=AGE]`.
    #[serde(default)]
    pub layouts: Vec<String>,
    /// For each layout, what it costs and survives.
    #[serde(default)]
    pub effects: Vec<String>,
    /// The live bytes that the responding datacenter has written: one copy, after compression.
    #[serde(default)]
    pub data_bytes: u64,
    /// The number of volumes that the responding datacenter has written.
    pub volumes: u64,
    /// The space that the reported copies of these volumes occupy, by datacenter.
    pub occupied_bytes: BTreeMap<String, u64>,
    /// In the response to a change of layouts that concerns a remote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub estimate: Option<TierEstimate>,
}

/// The settings of a class. Absent ones keep their present or default values.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ClassRequest {
    #[schema(required = true)]
    pub name: String,
    pub replication: Option<String>,
    pub datacenters: Option<Vec<String>>,
    /// A type of disks, or `any`.
    pub disk_type: Option<String>,
    /// `off`, `unencrypted` or `all`.
    pub compression: Option<String>,
    /// Replaces all layouts. An empty list, or `none`, means whole files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layouts: Option<Vec<String>>,
    /// Checks the change and describes its result, without making it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// A remote store. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RemoteInfo {
    pub name: String,
    pub location: String,
    /// `None`: the address of the provider.
    pub url: Option<String>,
    pub region: Option<String>,
    pub storage_class: Option<String>,
    pub access_key: Option<String>,
    /// `active`; `unconfirmed` until every datacenter has it; `removed` if a use began at the time of its removal.
    pub state: String,
    pub used_by: Vec<String>,
    /// How the store differs from Amazon S3, in words.
    pub quirks: Vec<String>,
}

/// The settings of a remote. Absent ones keep their present or default values. An empty text restores the default.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RemoteRequest {
    #[schema(required = true)]
    pub name: String,
    /// `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`. It never changes.
    pub location: Option<String>,
    /// The address of the store. It never changes.
    pub url: Option<String>,
    pub region: Option<String>,
    /// CA certificates in PEM form.
    pub ca: Option<String>,
    pub storage_class: Option<String>,
    /// For Azure, the storage account.
    pub access_key: Option<String>,
    /// For Google, the JSON key of a service account.
    pub secret_key: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoteName {
    pub name: String,
}

/// How long the steps of a successful check have taken.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RemoteCheck {
    pub write_ms: u64,
    pub read_ms: u64,
    pub list_ms: u64,
    pub delete_ms: u64,
}

/// What it takes to bring the present data of a class into its last layout. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TierEstimate {
    pub uploaded_bytes: u64,
    pub write_requests: u64,
    /// Each upload is read back, and a recall is downloaded for each copy.
    pub downloaded_bytes: u64,
    pub read_requests: u64,
    /// The datacenters and nodes whose data is not counted, because they did not respond.
    pub silent: Vec<String>,
}

/// What the volumes of all datacenters have in one remote, as the responding datacenter knows it. Field names are part
/// of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TierStatus {
    pub remote: String,
    pub volumes: u64,
    pub stored_bytes: u64,
    /// An upper bound for the bytes that can't be read without the remote.
    pub only_there_bytes: u64,
    /// The segments that were found to be missing or damaged.
    pub damaged_segments: u64,
    /// The bytes that are no longer used, and wait for their deletion.
    pub retired_bytes: u64,
    /// The part of `retired_bytes` that waits for `meridian remote confirm-deletes`.
    pub unconfirmed_bytes: u64,
}
