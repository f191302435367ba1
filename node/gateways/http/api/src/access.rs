//! Whether a user may do something: a question to the REST port, which the S3 gateway evaluates.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The access to check. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AccessQuestion {
    /// `None` for requests without a signature.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The action as it is written in policies, such as `s3:GetObject`.
    pub action: String,
    pub bucket: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// Whether the access is allowed, and why. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessExplanation {
    pub allowed: bool,
    /// The reason for the decision, in one sentence.
    pub reason: String,
    /// All statements that apply. A statement that denies overrides all others.
    pub statements: Vec<AccessStatement>,
}

/// A statement that applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessStatement {
    /// The policy that contains the statement, such as `policy readers of group staff`, or `bucket policy`.
    pub policy: String,
    /// The statement's `Sid`, or its position in the policy if it has no `Sid`.
    pub statement: String,
    /// `allow` or `deny`.
    pub effect: String,
}
