//! AWS managed policies. Every account can use them, and they have the same names and ARNs as in AWS. Their policy
//! documents are reduced to the services that Meridian provides: S3, IAM and STS.
//!
//! Source: <https://docs.aws.amazon.com/aws-managed-policy/latest/reference/policy-list.html>

/// The prefix of these policies' ARNs.
pub const MANAGED_ARN: &str = "arn:aws:iam::aws:policy/";

/// A policy that can't be changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ManagedPolicy {
    pub name: &'static str,
    pub id: &'static str,
    pub description: &'static str,
    pub document: &'static str,
}

/// All managed policies, sorted by name.
pub const MANAGED_POLICIES: [ManagedPolicy; 7] = [
    ManagedPolicy {
        name: "AdministratorAccess",
        id: "ANPAIWMBCKSKIEE64ZLYK",
        description: "Provides full access to AWS services and resources.",
        document: r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"*","Resource":"*"}]}"#,
    },
    ManagedPolicy {
        name: "AmazonS3FullAccess",
        id: "ANPAIFIR6V6BVTRAHWINE",
        description: "Provides full access to all buckets.",
        document: concat!(
            r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","#,
            r#""Action":["s3:*","s3-object-lambda:*"],"Resource":"*"}]}"#,
        ),
    },
    ManagedPolicy {
        name: "AmazonS3ReadOnlyAccess",
        id: "ANPAIZTJ4DXE7G6AGAE6M",
        description: "Provides read only access to all buckets.",
        document: concat!(
            r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","#,
            r#""Action":["s3:Get*","s3:List*","s3:Describe*","s3-object-lambda:Get*","s3-object-lambda:List*"],"#,
            r#""Resource":"*"}]}"#,
        ),
    },
    ManagedPolicy {
        name: "IAMFullAccess",
        id: "ANPAI7XKCFMBPM3QQRRVQ",
        description: "Provides full access to IAM.",
        document: r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"iam:*","Resource":"*"}]}"#,
    },
    ManagedPolicy {
        name: "IAMReadOnlyAccess",
        id: "ANPAJKSO7NDY4T57MWDSQ",
        description: "Provides read only access to IAM.",
        document: concat!(
            r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","#,
            r#""Action":["iam:Get*","iam:List*"],"Resource":"*"}]}"#,
        ),
    },
    ManagedPolicy {
        name: "PowerUserAccess",
        id: "ANPAJYRXTHIB4FOVS3ZXS",
        description: "Provides full access to AWS services and resources, but does not allow management of users and \
                      groups.",
        document: concat!(
            r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","#,
            r#""NotAction":["iam:*","organizations:*","account:*"],"Resource":"*"}]}"#,
        ),
    },
    ManagedPolicy {
        name: "ReadOnlyAccess",
        id: "ANPAILL3HVNFSB6DCOWYQ",
        description: "Provides read-only access to AWS services and resources.",
        document: concat!(
            r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","#,
            r#""Action":["s3:Get*","s3:List*","iam:Get*","iam:List*"],"Resource":"*"}]}"#,
        ),
    },
];

/// Returns the managed policy that has this ARN.
pub fn managed_policy(arn: &str) -> Option<&'static ManagedPolicy> {
    let name = arn.strip_prefix(MANAGED_ARN)?;
    MANAGED_POLICIES.iter().find(|policy| policy.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_are_found_by_arn() {
        assert_eq!(managed_policy("arn:aws:iam::aws:policy/IAMFullAccess").map(|one| one.name), Some("IAMFullAccess"));
        assert_eq!(managed_policy("arn:aws:iam::aws:policy/Nothing"), None);
        assert_eq!(managed_policy("IAMFullAccess"), None);
        assert!(MANAGED_POLICIES.is_sorted_by_key(|policy| policy.name));
    }
}
