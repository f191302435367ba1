//! Settings with which a bucket's owner disables public access and access control lists.

/// The four settings of S3's Block Public Access.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PublicAccessBlock {
    /// Refuse ACLs that grant public access.
    pub block_public_acls: bool,
    /// Ignore public grants in ACLs.
    pub ignore_public_acls: bool,
    /// Refuse public policies.
    pub block_public_policy: bool,
    /// A public policy grants nothing to other accounts.
    pub restrict_public_buckets: bool,
}

/// Decides who owns the objects that other accounts write to a bucket, and whether ACLs are in effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ownership {
    #[default]
    ObjectWriter,
    /// The bucket's owner owns objects written with `bucket-owner-full-control`.
    BucketOwnerPreferred,
    /// The bucket's owner owns everything, and ACLs are disabled.
    BucketOwnerEnforced,
}

impl Ownership {
    pub fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "ObjectWriter" => Self::ObjectWriter,
            "BucketOwnerPreferred" => Self::BucketOwnerPreferred,
            "BucketOwnerEnforced" => Self::BucketOwnerEnforced,
            _ => return None,
        })
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::ObjectWriter => "ObjectWriter",
            Self::BucketOwnerPreferred => "BucketOwnerPreferred",
            Self::BucketOwnerEnforced => "BucketOwnerEnforced",
        }
    }

    pub fn is_enforced(self) -> bool {
        self == Self::BucketOwnerEnforced
    }
}
