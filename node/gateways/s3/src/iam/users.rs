//! Users of an account.

use meridian_object::{MemberKind, NewMember, Profile, UserChange, present};

use super::call::{Call, USER_NAME_LENGTH_MAX, described, name_of, words};
use super::response::{IamError, element, time};

impl Call<'_> {
    pub async fn create_user(&self) -> Result<String, IamError> {
        let row = self.create(MemberKind::User, "iam:CreateUser", Profile::default()).await?;
        Ok(format!("<User>{}</User>", described(&row, true)))
    }

    /// Creates a user, group, role or managed policy in the caller's account, from the parameters in the request's
    /// form.
    ///
    /// # Errors
    /// `ValidationError`, `AccessDenied`, `EntityAlreadyExists`; `NotImplemented` if the form sets a
    /// permissions boundary, because Meridian does not enforce permissions boundaries.
    pub async fn create(
        &self,
        kind: MemberKind,
        action: &str,
        mut profile: Profile,
    ) -> Result<meridian_object::UserRow, IamError> {
        let words = words(kind);
        let name = self.form.name(&format!("{}Name", words.element), words.name_length_max)?.to_owned();
        let path = self.form.path("Path")?;
        self.may_create(kind, action, &format!("arn:aws:iam::{}:{}{path}{name}", self.account(), words.word))?;
        if self.form.text("PermissionsBoundary").is_some() {
            return Err(IamError::new("NotImplemented", 501, "PermissionsBoundary is not implemented here."));
        }
        if kind == MemberKind::User && self.is_user_name_taken(&name).await? {
            return Err(IamError::exists(words.element, &name));
        }
        if kind == MemberKind::Role {
            profile.document = Some(self.with_trusted_ids(profile.document.as_deref().unwrap_or_default()).await?);
        }
        let profile = Profile { display_name: name.clone(), path, tags: self.form.tags()?, ..profile };
        let new = NewMember { account: self.account().to_owned(), kind, profile };
        match self.objects.accounts().create_member(new).await.map_err(IamError::from) {
            Err(failure) if failure.code == "EntityAlreadyExists" => Err(IamError::exists(words.element, &name)),
            made => made,
        }
    }

    /// Whether the account has a user of this name. The check includes the name of the account itself, and the names of
    /// users that administrators have created. Policies refer to all these names in the same form, `user/NAME`.
    pub async fn is_user_name_taken(&self, name: &str) -> Result<bool, IamError> {
        let users = self.objects.accounts().rows_of(self.account(), MemberKind::User).await?;
        Ok(users.iter().any(|row| name_of(row).eq_ignore_ascii_case(name)))
    }

    /// Describes the user that the request names, or the caller if the request names no user. An account is described
    /// like IAM's root user.
    pub async fn get_user(&self) -> Result<String, IamError> {
        if self.form.text("UserName").is_none() {
            let identity = &self.principal.identity;
            if identity.is_account() {
                self.may("iam:GetUser", &identity.arn())?;
                let created = time(identity.created_unix_ms);
                let parts = [
                    element("Path", "/"),
                    element("UserName", &identity.name),
                    element("UserId", &identity.id),
                    element("Arn", &identity.arn()),
                    element("CreateDate", &created),
                ];
                return Ok(format!("<User>{}</User>", parts.concat()));
            }
        }
        let row = self.named_or_self("iam:GetUser").await?;
        Ok(format!("<User>{}</User>", described(&row, true)))
    }

    pub async fn delete_user(&self) -> Result<String, IamError> {
        self.form.name("UserName", USER_NAME_LENGTH_MAX)?;
        let row = self.named(MemberKind::User, "iam:DeleteUser").await?;
        if row.account() == row.profile.id {
            return Err(IamError::new(
                "UnmodifiableEntity",
                400,
                "An account is deleted by the cluster's administration.",
            ));
        }
        for (held, text) in [
            (present(&row.access_keys).count(), "Cannot delete entity, must delete access keys first."),
            (present(&row.policies).count(), "Cannot delete entity, must delete policies first."),
            (present(&row.attached).count(), "Cannot delete entity, must detach all policies first."),
            (present(&row.groups).count(), "Cannot delete entity, must remove users from group first."),
        ] {
            if held > 0 {
                return Err(IamError::conflict(text));
            }
        }
        self.change(&row, UserChange::Delete).await.map(|()| String::new())
    }

    /// Responds with an empty list if a request lists a kind of user resource that Meridian does not implement. Tools
    /// request these lists before they delete a user.
    pub async fn none_of_user(&self, action: &str, list: &str) -> Result<String, IamError> {
        self.named_or_self(&format!("iam:{action}")).await?;
        Ok(format!("<{list}/>{}", element("IsTruncated", "false")))
    }

    /// Responds with an empty list if a request lists a kind of account resource that Meridian does not implement.
    pub fn none_of_account(&self, action: &str, list: &str) -> Result<String, IamError> {
        self.may(&format!("iam:{action}"), "*")?;
        Ok(format!("<{list}/>{}", element("IsTruncated", "false")))
    }

    /// GetLoginProfile and DeleteLoginProfile. They always fail, because users have no passwords.
    pub async fn no_login_profile(&self, action: &str) -> Result<String, IamError> {
        let user = self.named(MemberKind::User, &format!("iam:{action}")).await?;
        let text = format!("Login Profile for User {} cannot be found.", name_of(&user));
        Err(IamError::new("NoSuchEntity", 404, text))
    }
}
