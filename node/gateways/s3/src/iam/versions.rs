//! Versions of a managed policy. A policy has up to five versions, and its default version is in force.
//!
//! Each managed policy has its own row in the catalog, which stores the cluster's buckets, users and policies. The
//! versions are stored in that row, in the map `UserRow::policies`. (Users, groups and roles keep their inline policies
//! in that map.) The entries of the map are called registers. A managed policy uses the following registers:
//!
//! ```text
//! default   "3 7"           the number of the default version, and the highest number assigned so far
//! 0 … 4     "7 {…}"         a version's number and its text; deleting the version frees the register
//! ```
//!
//! Invariants: the document that is in force is `UserRow::profile.document`, and it equals the document of the default
//! version. A row without the registers above has one version, `v1`. No version number is used twice.
//!
//! Source: <https://docs.aws.amazon.com/IAM/latest/UserGuide/access_policies_managed-versioning.html>

use std::collections::BTreeMap;

use meridian_object::{MemberKind, Profile, UserChange, UserRow, policy_arn, present};
use meridian_policy::DocumentKind;

use super::call::Call;
use super::inline::{check_size, checked_document, no_such_policy};
use super::page::page;
use super::response::{IamError, element, encoded_document, time};

/// The maximum number of versions of one policy, as in AWS IAM.
const VERSIONS_MAX: usize = 5;
const DEFAULT: &str = "default";

/// One version of a policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Version {
    pub document: String,
    pub created_unix_ms: u64,
}

/// All versions of one policy by their numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Versions {
    pub default: u32,
    last: u32,
    pub known: BTreeMap<u32, Version>,
    /// The name of the register that stores each version. The default version may have no register, because its
    /// document is also in the row's profile.
    slots: BTreeMap<u32, String>,
}

impl Versions {
    /// The only version of a built-in policy.
    pub fn single(document: &str, created_unix_ms: u64) -> Self {
        let version = Version { document: document.to_owned(), created_unix_ms };
        Self { default: 1, last: 1, known: [(1, version)].into(), slots: BTreeMap::new() }
    }

    pub fn of(row: &UserRow) -> Self {
        let text = row.profile.document.as_deref().unwrap_or_default();
        let mut found = Self::single(text, row.profile.created_unix_ms);
        let numbers = present(&row.policies).find(|(name, _)| *name == DEFAULT);
        let Some((default, last)) = numbers.and_then(|(_, numbers)| numbers.split_once(' ')) else { return found };
        let (Ok(default), Ok(last)) = (default.parse(), last.parse()) else { return found };
        (found.default, found.last) = (default, last);
        found.known.clear();
        for (slot, register) in &row.policies {
            let text = register.value.as_deref().filter(|_| slot != DEFAULT);
            let Some((number, document)) = text.and_then(|text| text.split_once(' ')) else { continue };
            let Ok(number) = number.parse() else { continue };
            let created_unix_ms = register.changed.timestamp.unix_ms();
            found.known.insert(number, Version { document: document.to_owned(), created_unix_ms });
            found.slots.insert(number, slot.clone());
        }
        let in_force = found.known.entry(default);
        let created_unix_ms = row.profile.created_unix_ms;
        in_force.or_insert(Version { document: String::new(), created_unix_ms }).document = text.to_owned();
        found
    }

    /// Returns the name of an unused register, for a new version.
    fn free_slot(&self) -> Option<String> {
        let mut slots = (0..VERSIONS_MAX).map(|slot| slot.to_string());
        slots.find(|slot| !self.slots.values().any(|taken| taken == slot))
    }

    fn named(&self, id: &str) -> Option<(u32, &Version)> {
        let number = id.strip_prefix('v')?.parse().ok()?;
        self.known.get(&number).map(|version| (number, version))
    }

    fn element(&self, number: u32, version: &Version, with_document: bool) -> String {
        let document = match with_document {
            true => element("Document", &encoded_document(&version.document)),
            false => String::new(),
        };
        let is_default = if number == self.default { "true" } else { "false" };
        [
            document,
            element("VersionId", &format!("v{number}")),
            element("IsDefaultVersion", is_default),
            element("CreateDate", &time(version.created_unix_ms)),
        ]
        .concat()
    }
}

impl Call<'_> {
    pub async fn get_policy_version(&self) -> Result<String, IamError> {
        let policy = self.shown_policy("iam:GetPolicyVersion").await?;
        let id = self.form.required("VersionId")?;
        let (number, version) = policy.versions.named(id).ok_or_else(|| no_such_version(&policy.arn, id))?;
        Ok(format!("<PolicyVersion>{}</PolicyVersion>", policy.versions.element(number, version, true)))
    }

    pub async fn list_policy_versions(&self) -> Result<String, IamError> {
        let versions = self.shown_policy("iam:ListPolicyVersions").await?.versions;
        let item = |(number, version): (&u32, &Version)| {
            let inside = versions.element(*number, version, false);
            // The sort key is inverted, so that the newest version comes first.
            (format!("{:010}", u32::MAX - number), format!("<member>{inside}</member>"))
        };
        page(&self.form, "Versions", versions.known.iter().map(item).collect())
    }

    pub async fn create_policy_version(&self) -> Result<String, IamError> {
        let row = self.own_policy("iam:CreatePolicyVersion").await?;
        let document = checked_document(self.form.required("PolicyDocument")?, DocumentKind::Identity)?;
        check_size(&document)?;
        let mut versions = Versions::of(&row);
        if versions.known.len() >= VERSIONS_MAX {
            return Err(IamError::limit(format!(
                "A managed policy can have up to {VERSIONS_MAX} versions. Before you create a new version, you \
                 must delete an existing version."
            )));
        }
        self.keep_default(&row, &mut versions).await?;
        let number = versions.last + 1;
        let slot = versions.free_slot().ok_or_else(|| IamError::limit("A managed policy has no room for versions."))?;
        self.set(&row, &slot, Some(format!("{number} {document}"))).await?;
        let is_default = self.form.text("SetAsDefault") == Some("true");
        let default = if is_default { number } else { versions.default };
        if is_default {
            self.put_in_force(&row, &document).await?;
        }
        self.set(&row, DEFAULT, Some(format!("{default} {number}"))).await?;
        versions.default = default;
        let version = Version { document, created_unix_ms: self.objects.now_unix_ms() };
        Ok(format!("<PolicyVersion>{}</PolicyVersion>", versions.element(number, &version, false)))
    }

    pub async fn set_default_policy_version(&self) -> Result<String, IamError> {
        let row = self.own_policy("iam:SetDefaultPolicyVersion").await?;
        let id = self.form.required("VersionId")?;
        let mut versions = Versions::of(&row);
        let (number, document) = match versions.named(id) {
            Some((number, version)) => (number, version.document.clone()),
            None => return Err(no_such_version(&policy_arn(&row), id)),
        };
        if number != versions.default {
            self.keep_default(&row, &mut versions).await?;
            self.put_in_force(&row, &document).await?;
            self.set(&row, DEFAULT, Some(format!("{number} {}", versions.last))).await?;
        }
        Ok(String::new())
    }

    pub async fn delete_policy_version(&self) -> Result<String, IamError> {
        let row = self.own_policy("iam:DeletePolicyVersion").await?;
        let id = self.form.required("VersionId")?;
        let versions = Versions::of(&row);
        let (number, _) = versions.named(id).ok_or_else(|| no_such_version(&policy_arn(&row), id))?;
        if number == versions.default {
            return Err(IamError::conflict("Cannot delete the default version of a policy."));
        }
        match versions.slots.get(&number) {
            Some(slot) => self.set(&row, slot, None).await.map(|()| String::new()),
            // This is not expected: only the default version can be without a register, and a request to delete the
            // default version was refused above.
            None => Err(no_such_policy(id)),
        }
    }

    /// Copies the version in force to a register of its own, so that another version can become the default.
    async fn keep_default(&self, row: &UserRow, versions: &mut Versions) -> Result<(), IamError> {
        let number = versions.default;
        if versions.slots.contains_key(&number) {
            return Ok(());
        }
        let (Some(slot), Some(version)) = (versions.free_slot(), versions.known.get(&number)) else { return Ok(()) };
        self.set(row, &slot, Some(format!("{number} {}", version.document))).await?;
        versions.slots.insert(number, slot);
        Ok(())
    }

    async fn put_in_force(&self, row: &UserRow, document: &str) -> Result<(), IamError> {
        let profile = Profile { document: Some(document.to_owned()), ..row.profile.clone() };
        self.change(row, UserChange::Profile(profile)).await
    }

    async fn set(&self, row: &UserRow, slot: &str, text: Option<String>) -> Result<(), IamError> {
        debug_assert_eq!(row.profile.kind, MemberKind::Policy, "only the row of a managed policy has versions");
        self.change(row, UserChange::Policy { name: slot.to_owned(), document: text }).await
    }
}

fn no_such_version(arn: &str, id: &str) -> IamError {
    let text = format!("Policy {arn} version {id} does not exist or is not attachable.");
    IamError::new("NoSuchEntity", 404, text)
}
