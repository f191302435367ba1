//! What a key may do. No key may grant rights to others, because such a grant would outlive the key.

use serde::Deserialize;
use serde_json::json;

#[derive(Clone, Copy, Deserialize)]
pub(crate) enum Access {
    ReadOnly,
    ReadWrite,
    Manage,
}

const READ: &[&str] = &["s3:Get*", "s3:List*"];
const WRITE: &[&str] =
    &["s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload", "s3:PutObjectTagging", "s3:DeleteObjectTagging"];
const MANAGE: &[&str] = &[
    "s3:DeleteObjectVersion",
    "s3:PutBucketVersioning",
    "s3:PutLifecycleConfiguration",
    "s3:PutEncryptionConfiguration",
    "s3:PutBucketCORS",
    "s3:PutBucketTagging",
];

/// The policy for one bucket. It holds only while `account` owns the bucket, because the name may be used again.
pub(crate) fn document(access: Access, bucket: &str, account: &str) -> String {
    let allow = |actions: &[&str]| {
        json!({
            "Effect": "Allow",
            "Action": actions,
            "Resource": [format!("arn:aws:s3:::{bucket}"), format!("arn:aws:s3:::{bucket}/*")],
            "Condition": { "StringEquals": { "aws:ResourceAccount": account } },
        })
    };
    // Many clients send one of these ACLs with every upload.
    let mut private = allow(&["s3:PutObjectAcl"]);
    private["Condition"]["StringEquals"]["s3:x-amz-acl"] = json!(["private", "bucket-owner-full-control"]);
    let statements = match access {
        Access::ReadOnly => vec![allow(READ)],
        Access::ReadWrite => vec![allow(&[READ, WRITE].concat()), private],
        Access::Manage => vec![allow(&[READ, WRITE, MANAGE].concat()), private],
    };
    json!({ "Version": "2012-10-17", "Statement": statements }).to_string()
}
