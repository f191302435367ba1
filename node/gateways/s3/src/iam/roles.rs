//! Roles. A role is an identity that can be assumed for a limited time. Its trust policy names the principals that may
//! assume it.

use meridian_object::{MemberKind, Profile, UserChange, UserRow, present};
use meridian_policy::{DocumentKind, with_ids, with_names};

use super::call::{Call, described};
use super::inline::{checked_document, counted};
use super::response::{IamError, element};
use crate::auth::principals::known_principals;

/// Session durations, in seconds (STS).
const SESSION_S_DEFAULT: u32 = 3600;
const SESSION_S_MAX: u32 = 12 * 3600;
/// Longest trust policy, in characters (IAM).
const TRUST_SIZE_MAX: usize = 2048;
/// Longest description, in characters (IAM).
const DESCRIPTION_LENGTH_MAX: usize = 1000;

impl Call<'_> {
    pub async fn create_role(&self) -> Result<String, IamError> {
        let profile = Profile {
            document: Some(self.trust_given("AssumeRolePolicyDocument")?),
            description: self.description_given()?,
            session_s_max: self.session_given()?.unwrap_or(SESSION_S_DEFAULT),
            ..Profile::default()
        };
        let row = self.create(MemberKind::Role, "iam:CreateRole", profile).await?;
        self.role_described(row).await
    }

    pub async fn get_role(&self) -> Result<String, IamError> {
        let row = self.named(MemberKind::Role, "iam:GetRole").await?;
        self.role_described(row).await
    }

    async fn role_described(&self, row: UserRow) -> Result<String, IamError> {
        let rows = self.with_trusted_names(vec![row]).await?;
        Ok(rows.iter().map(|row| format!("<Role>{}</Role>", described(row, true))).collect())
    }

    /// UpdateRole, UpdateRoleDescription.
    pub async fn update_role(&self, action: &str) -> Result<String, IamError> {
        let row = self.named(MemberKind::Role, &format!("iam:{action}")).await?;
        let mut profile = row.profile.clone();
        if let Some(description) = self.description_given()? {
            profile.description = Some(description);
        }
        if let Some(session_s) = self.session_given()? {
            profile.session_s_max = session_s;
        }
        let changed = UserRow { profile: profile.clone(), ..row.clone() };
        self.change(&row, UserChange::Profile(profile)).await?;
        Ok(match action {
            "UpdateRoleDescription" => self.role_described(changed).await?,
            _ => String::new(),
        })
    }

    pub async fn update_trust(&self) -> Result<String, IamError> {
        let row = self.named(MemberKind::Role, "iam:UpdateAssumeRolePolicy").await?;
        let document = self.with_trusted_ids(&self.trust_given("PolicyDocument")?).await?;
        let profile = Profile { document: Some(document), ..row.profile.clone() };
        self.change(&row, UserChange::Profile(profile)).await.map(|()| String::new())
    }

    pub async fn delete_role(&self) -> Result<String, IamError> {
        let row = self.named(MemberKind::Role, "iam:DeleteRole").await?;
        if present(&row.policies).next().is_some() {
            return Err(IamError::conflict("Cannot delete entity, must delete policies first."));
        }
        if present(&row.attached).next().is_some() {
            return Err(IamError::conflict("Cannot delete entity, must detach all policies first."));
        }
        self.change(&row, UserChange::Delete).await.map(|()| String::new())
    }

    /// Returns an empty list, because Meridian has no instance profiles. Clients request this list before they delete a
    /// role.
    pub async fn list_instance_profiles(&self) -> Result<String, IamError> {
        self.named(MemberKind::Role, "iam:ListInstanceProfilesForRole").await?;
        Ok(format!("<InstanceProfiles/>{}", element("IsTruncated", "false")))
    }

    /// Converts a trust policy to its stored form, which names principals by their unique ids.
    ///
    /// # Errors
    /// `MalformedPolicyDocument` for a policy that names a principal that does not exist.
    pub async fn with_trusted_ids(&self, document: &str) -> Result<String, IamError> {
        let stored =
            with_ids(document, &known_principals(self.objects, &[document], self.account()).await?, self.account());
        stored.map_err(|unknown| {
            IamError::malformed_policy(format!("Invalid principal in policy: \"AWS\":\"{unknown}\""))
        })
    }

    /// Replaces the ids of principals in the roles' trust policies with their names, for responses.
    pub async fn with_trusted_names(&self, mut rows: Vec<UserRow>) -> Result<Vec<UserRow>, IamError> {
        let documents: Vec<&str> = rows.iter().filter_map(|row| row.profile.document.as_deref()).collect();
        let known = known_principals(self.objects, &documents, self.account()).await?;
        for row in &mut rows {
            row.profile.document = row.profile.document.as_deref().map(|document| with_names(document, &known));
        }
        Ok(rows)
    }

    fn trust_given(&self, field: &str) -> Result<String, IamError> {
        let document = checked_document(self.form.required(field)?, DocumentKind::Trust)?;
        if counted(&document) > TRUST_SIZE_MAX {
            return Err(IamError::limit(format!("Cannot exceed quota for ACLSizePerRole: {TRUST_SIZE_MAX}")));
        }
        Ok(document)
    }

    fn description_given(&self) -> Result<Option<String>, IamError> {
        match self.form.text("Description") {
            Some(text) if text.chars().count() > DESCRIPTION_LENGTH_MAX => {
                Err(IamError::invalid("description", "must have at most 1000 characters"))
            }
            text => Ok(text.map(str::to_owned)),
        }
    }

    fn session_given(&self) -> Result<Option<u32>, IamError> {
        let Some(text) = self.form.text("MaxSessionDuration") else { return Ok(None) };
        let session_s = text.parse().ok().filter(|session_s| (SESSION_S_DEFAULT..=SESSION_S_MAX).contains(session_s));
        session_s.map(Some).ok_or_else(|| IamError::invalid("maxSessionDuration", "must be between 3600 and 43200"))
    }
}
