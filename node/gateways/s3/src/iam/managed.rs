//! Managed policies. An account can create its own policies, and every account can use the built-in policies.

use meridian_object::{
    MANAGED_ARN, MANAGED_POLICIES, ManagedPolicy, MemberKind, Objects, Profile, UserChange, UserRow, managed_policy,
    policy_arn, present,
};
use meridian_policy::DocumentKind;

use super::call::{Call, arn_of, name_of, path_of, tags_element, words};
use super::inline::{check_size, checked_document, no_such_policy};
use super::page::page;
use super::response::{IamError, element, time};
use super::versions::Versions;

/// The creation time that responses show for built-in policies.
const MANAGED_SINCE_UNIX_MS: u64 = 1_423_242_000_000;

/// A managed policy as responses show it. It is either an account's own policy or a built-in one.
pub(super) struct PolicyDescription {
    name: String,
    id: String,
    pub arn: String,
    path: String,
    description: Option<String>,
    created_unix_ms: u64,
    updated_unix_ms: u64,
    pub versions: Versions,
    tags: String,
}

impl PolicyDescription {
    pub fn of_row(row: &UserRow) -> Self {
        Self {
            name: name_of(row).to_owned(),
            id: row.profile.id.clone(),
            arn: policy_arn(row),
            path: path_of(row).to_owned(),
            description: row.profile.description.clone(),
            created_unix_ms: row.profile.created_unix_ms,
            updated_unix_ms: row.updated.timestamp.unix_ms(),
            versions: Versions::of(row),
            tags: tags_element(row),
        }
    }

    fn of_managed(policy: &ManagedPolicy) -> Self {
        Self {
            name: policy.name.to_owned(),
            id: policy.id.to_owned(),
            arn: format!("{MANAGED_ARN}{}", policy.name),
            path: "/".to_owned(),
            description: Some(policy.description.to_owned()),
            created_unix_ms: MANAGED_SINCE_UNIX_MS,
            updated_unix_ms: MANAGED_SINCE_UNIX_MS,
            versions: Versions::single(policy.document, MANAGED_SINCE_UNIX_MS),
            tags: String::new(),
        }
    }

    fn elements(&self, attachments: usize, whole: bool) -> String {
        let mut text = [
            element("PolicyName", &self.name),
            element("PolicyId", &self.id),
            element("Arn", &self.arn),
            element("Path", &self.path),
            element("DefaultVersionId", &format!("v{}", self.versions.default)),
            element("AttachmentCount", &attachments.to_string()),
            element("PermissionsBoundaryUsageCount", "0"),
            element("IsAttachable", "true"),
            element("CreateDate", &time(self.created_unix_ms)),
            element("UpdateDate", &time(self.updated_unix_ms)),
        ]
        .concat();
        if whole {
            text.extend(self.description.iter().map(|description| element("Description", description)));
            text.push_str(&self.tags);
        }
        text
    }
}

/// Finds the policy with this ARN among the policies of `account`.
pub(super) async fn find_policy(objects: &Objects, account: &str, arn: &str) -> Result<Option<UserRow>, IamError> {
    let rows = objects.accounts().members(account, MemberKind::Policy).await?;
    Ok(rows.into_iter().find(|row| policy_arn(row) == arn))
}

impl Call<'_> {
    /// # Errors
    /// `InvalidInput` for a text that is not the ARN of a policy.
    pub fn policy_arn_given(&self) -> Result<&str, IamError> {
        let arn = self.form.required("PolicyArn")?;
        if arn.starts_with("arn:aws:iam::") && arn.contains(":policy/") {
            return Ok(arn);
        }
        Err(IamError::new("InvalidInput", 400, format!("ARN {arn} is not valid.")))
    }

    /// Searches the caller's account for the policy given by the parameter `PolicyArn`. Checks that the caller may
    /// perform `action` on that policy.
    ///
    /// # Errors
    /// `AccessDenied`, `NoSuchEntity`; `AccessDenied` also for built-in policies, which can't be changed.
    pub async fn own_policy(&self, action: &str) -> Result<UserRow, IamError> {
        let arn = self.policy_arn_given()?;
        let found = find_policy(self.objects, self.account(), arn).await?;
        self.may_with(action, arn, found.as_ref())?;
        if managed_policy(arn).is_some() {
            return Err(IamError::new("AccessDenied", 403, format!("{action} can't be done with {arn}.")));
        }
        found.ok_or_else(|| no_such_policy(arn))
    }

    pub async fn shown_policy(&self, action: &str) -> Result<PolicyDescription, IamError> {
        let arn = self.policy_arn_given()?;
        let found = find_policy(self.objects, self.account(), arn).await?;
        self.may_with(action, arn, found.as_ref())?;
        if let Some(policy) = managed_policy(arn) {
            return Ok(PolicyDescription::of_managed(policy));
        }
        found.as_ref().map(PolicyDescription::of_row).ok_or_else(|| no_such_policy(arn))
    }

    pub async fn create_policy(&self) -> Result<String, IamError> {
        let document = checked_document(self.form.required("PolicyDocument")?, DocumentKind::Identity)?;
        check_size(&document)?;
        let description = self.form.text("Description").map(str::to_owned);
        let profile = Profile { document: Some(document), description, ..Profile::default() };
        let row = self.create(MemberKind::Policy, "iam:CreatePolicy", profile).await?;
        Ok(format!("<Policy>{}</Policy>", PolicyDescription::of_row(&row).elements(0, true)))
    }

    pub async fn get_policy(&self) -> Result<String, IamError> {
        let policy = self.shown_policy("iam:GetPolicy").await?;
        let attachments = self.attachments(&policy.arn).await?.len();
        Ok(format!("<Policy>{}</Policy>", policy.elements(attachments, true)))
    }

    pub async fn list_policies(&self) -> Result<String, IamError> {
        self.may("iam:ListPolicies", &format!("arn:aws:iam::{}:policy/", self.account()))?;
        let scope = self.form.text("Scope").unwrap_or("All");
        let prefix = self.form.text("PathPrefix").unwrap_or("/");
        let only_attached = self.form.text("OnlyAttached") == Some("true");
        let own = self.objects.accounts().members(self.account(), MemberKind::Policy).await?;
        let mut policies: Vec<PolicyDescription> = Vec::new();
        if matches!(scope, "All" | "Local") {
            policies.extend(own.iter().map(PolicyDescription::of_row));
        }
        if matches!(scope, "All" | "AWS") {
            policies.extend(MANAGED_POLICIES.iter().map(PolicyDescription::of_managed));
        }
        if !matches!(scope, "All" | "Local" | "AWS") {
            return Err(IamError::invalid("scope", "must be All, AWS or Local"));
        }
        let attached = self.all_attached().await?;
        let count = |policy: &PolicyDescription| attached.iter().filter(|arn| **arn == policy.arn).count();
        let wanted =
            policies.iter().filter(|policy| policy.path.starts_with(prefix) && (!only_attached || count(policy) > 0));
        let item = |policy: &PolicyDescription| {
            (policy.arn.clone(), format!("<member>{}</member>", policy.elements(count(policy), false)))
        };
        page(&self.form, "Policies", wanted.map(item).collect())
    }

    pub async fn delete_policy(&self) -> Result<String, IamError> {
        let row = self.own_policy("iam:DeletePolicy").await?;
        if !self.attachments(&arn_of(&row)).await?.is_empty() {
            return Err(IamError::conflict("Cannot delete a policy attached to entities."));
        }
        if Versions::of(&row).known.len() > 1 {
            return Err(IamError::conflict(
                "This policy has more than one version. Before you delete a policy, you must delete the \
                 policy's versions. The default version is deleted with the policy.",
            ));
        }
        self.change(&row, UserChange::Delete).await.map(|()| String::new())
    }

    pub async fn list_entities_for_policy(&self) -> Result<String, IamError> {
        let policy = self.shown_policy("iam:ListEntitiesForPolicy").await?;
        let rows = self.attachments(&policy.arn).await?;
        let list = |kind: MemberKind| {
            let label = words(kind).element;
            let of_kind = rows.iter().filter(|row| row.profile.kind == kind);
            let one = |row: &UserRow| {
                let parts =
                    [element(&format!("{label}Name"), name_of(row)), element(&format!("{label}Id"), &row.profile.id)];
                format!("<member>{}</member>", parts.concat())
            };
            format!("<Policy{label}s>{}</Policy{label}s>", of_kind.map(one).collect::<String>())
        };
        let lists = [list(MemberKind::Group), list(MemberKind::User), list(MemberKind::Role)].concat();
        Ok(format!("{lists}{}", element("IsTruncated", "false")))
    }

    /// The users, groups and roles to which the policy `arn` is attached. Only the caller's account is searched.
    async fn attachments(&self, arn: &str) -> Result<Vec<UserRow>, IamError> {
        let mut rows = self.holders().await?;
        rows.retain(|row| present(&row.attached).any(|(known, ())| known == arn));
        Ok(rows)
    }

    async fn all_attached(&self) -> Result<Vec<String>, IamError> {
        let rows = self.holders().await?;
        Ok(rows.iter().flat_map(|row| present(&row.attached).map(|(arn, ())| arn.to_owned())).collect())
    }

    /// The rows of the caller's account to which policies can be attached.
    async fn holders(&self) -> Result<Vec<UserRow>, IamError> {
        let mut rows = Vec::new();
        for kind in [MemberKind::User, MemberKind::Group, MemberKind::Role] {
            rows.extend(self.objects.accounts().rows_of(self.account(), kind).await?);
        }
        Ok(rows)
    }
}
