//! One IAM or STS call, with its caller and parameters, and the helpers that several actions share. The helpers find
//! members, check permissions, and handle names, paths and tags. A member is a user, group, role or managed policy of
//! an account. Each member is one row in the catalog, the partition that stores buckets and users.

use meridian_object::{MemberKind, Objects, Profile, SourceKey, UserChange, UserRow, policy_arn};
use meridian_policy::{Context, UserCaller, decide_own};

use super::form::Form;
use super::page::page;
use super::response::{IamError, element, encoded_document, time};
use crate::protocol::context::Outcome;
use crate::protocol::principal::Principal;

/// The maximum lengths of names, as in AWS IAM.
pub(super) const USER_NAME_LENGTH_MAX: usize = 64;
pub(super) const NAME_LENGTH_MAX: usize = 128;

pub(super) struct Call<'a> {
    pub objects: &'a Objects,
    pub form: Form,
    pub principal: &'a Principal,
    /// The caller's long-lived access key. Sessions created by this call are valid only while that key is active.
    /// `None` if the caller's session is from single sign-on.
    pub source: Option<SourceKey>,
    pub caller: UserCaller,
    pub context: Context,
    pub outcome: &'a Outcome,
}

/// IAM's names for a kind of member.
#[derive(Debug, Clone, Copy)]
pub(super) struct Words {
    /// As in `UserName`.
    pub element: &'static str,
    /// As in ARNs and messages.
    pub word: &'static str,
    pub name_length_max: usize,
}

pub(super) fn words(kind: MemberKind) -> Words {
    let (element, word, name_length_max) = match kind {
        MemberKind::User => ("User", "user", USER_NAME_LENGTH_MAX),
        MemberKind::Group => ("Group", "group", NAME_LENGTH_MAX),
        MemberKind::Role => ("Role", "role", USER_NAME_LENGTH_MAX),
        MemberKind::Policy => ("Policy", "policy", NAME_LENGTH_MAX),
        MemberKind::Provider => ("OpenIDConnectProvider", "oidc-provider", NAME_LENGTH_MAX),
    };
    Words { element, word, name_length_max }
}

/// The IAM name of a row. A user created by an administrator has no separate IAM name, so the row's name is used.
pub(super) fn name_of(row: &UserRow) -> &str {
    if row.profile.is_member() { &row.profile.display_name } else { &row.name }
}

pub(super) fn path_of(row: &UserRow) -> &str {
    if row.profile.is_member() { &row.profile.path } else { "/" }
}

pub(super) fn arn_of(row: &UserRow) -> String {
    match row.profile.kind {
        MemberKind::Policy => policy_arn(row),
        _ if row.account() == row.profile.id => format!("arn:aws:iam::{}:root", row.account()),
        kind => format!("arn:aws:iam::{}:{}{}{}", row.account(), words(kind).word, path_of(row), name_of(row)),
    }
}

impl Call<'_> {
    pub fn account(&self) -> &str {
        &self.principal.identity.account
    }

    /// # Errors
    /// `AccessDenied`.
    pub fn may(&self, action: &str, resource: &str) -> Result<(), IamError> {
        self.may_with(action, resource, None)
    }

    /// Like `may`, for the creation of a member. Tags need their own action, because they can give rights.
    ///
    /// # Errors
    /// `AccessDenied`; those of `Form::tags`.
    pub fn may_create(&self, kind: MemberKind, action: &str, resource: &str) -> Result<(), IamError> {
        self.may(action, resource)?;
        match self.form.tags()?.is_empty() {
            true => Ok(()),
            false => self.may(&format!("iam:Tag{}", words(kind).element), resource),
        }
    }

    /// Like `may`, for an action on an existing row. The row's tags become condition keys for the policies.
    ///
    /// # Errors
    /// `AccessDenied`.
    pub fn may_with(&self, action: &str, resource: &str, row: Option<&UserRow>) -> Result<(), IamError> {
        let mut context = self.context.clone();
        self.form.add_keys(action, &mut context);
        for (key, value) in row.into_iter().flat_map(|row| &row.profile.tags) {
            context.add(&format!("aws:ResourceTag/{key}"), value.clone());
            context.add(&format!("iam:ResourceTag/{key}"), value.clone());
        }
        if decide_own(&self.caller, action, resource, &context) {
            return Ok(());
        }
        let who = self.principal.identity.arn();
        let text = format!("User: {who} is not authorized to perform: {action} on resource: {resource}");
        Err(IamError::new("AccessDenied", 403, text))
    }

    /// Looks up the member that the form names, and checks that the caller may perform `action` on it.
    ///
    /// # Errors
    /// `ValidationError`, `AccessDenied`, `NoSuchEntity`.
    pub async fn named(&self, kind: MemberKind, action: &str) -> Result<UserRow, IamError> {
        let Words { element, word, name_length_max } = words(kind);
        let name = self.form.name(&format!("{element}Name"), name_length_max)?;
        let found = self.find(kind, name).await?;
        let arn = match &found {
            Some(row) => arn_of(row),
            None => format!("arn:aws:iam::{}:{word}/{name}", self.account()),
        };
        self.may_with(action, &arn, found.as_ref())?;
        found.ok_or_else(|| IamError::no_such(word, name))
    }

    /// Like `named`, for a user. Returns the caller's own row if the form has no `UserName`.
    ///
    /// # Errors
    /// The same errors as `named`.
    pub async fn named_or_self(&self, action: &str) -> Result<UserRow, IamError> {
        if self.form.text("UserName").is_some() {
            return self.named(MemberKind::User, action).await;
        }
        let identity = &self.principal.identity;
        let own = self.own_row().await?;
        self.may_with(action, &identity.arn(), own.as_ref())?;
        own.ok_or_else(|| IamError::no_such("user", &identity.name))
    }

    /// `None` for a role's session, and for the built-in administrator.
    pub async fn own_row(&self) -> Result<Option<UserRow>, IamError> {
        let id = &self.principal.identity.id;
        let rows = self.objects.accounts().candidates(self.account(), MemberKind::User, id).await?;
        Ok(rows.into_iter().find(|row| row.profile.id == *id && row.account() == self.account()))
    }

    /// Finds a row by name. An ordinary caller can find only its own row and the members of its account. An
    /// administrator can find any row, by name or by id.
    pub async fn find(&self, kind: MemberKind, name: &str) -> Result<Option<UserRow>, IamError> {
        let mut rows = self.objects.accounts().candidates(self.account(), kind, name).await?;
        rows.retain(|row| (self.caller.admin || row.account() == self.account()) && reaches(&self.caller, row));
        let is_named = |row: &&UserRow| row.name == name || row.profile.id == name;
        let is_found = |row: &&UserRow| self.caller.admin || row.profile.id == self.caller.id;
        let is_own = |row: &&UserRow| row.profile.account.as_deref() == Some(self.account());
        let own = rows.iter().filter(is_own).find(|row| name_of(row).eq_ignore_ascii_case(name));
        Ok(own.or_else(|| rows.iter().filter(is_found).find(is_named)).cloned())
    }

    pub async fn change(&self, row: &UserRow, change: UserChange) -> Result<(), IamError> {
        Ok(self.objects.accounts().change_user(&row.name, change).await?)
    }

    /// ListUsers, ListGroups, ListRoles. For administrators, the list of users also contains all accounts.
    pub async fn list(&self, kind: MemberKind) -> Result<String, IamError> {
        let Words { element, word, .. } = words(kind);
        let prefix = self.form.text("PathPrefix").unwrap_or("/");
        self.may(&format!("iam:List{element}s"), &format!("arn:aws:iam::{}:{word}{prefix}", self.account()))?;
        let mut rows = self.objects.accounts().members(self.account(), kind).await?;
        if self.caller.admin && kind == MemberKind::User {
            let is_account = |row: &UserRow| row.account() == row.profile.id;
            rows.extend(self.objects.accounts().list_users("", None, usize::MAX, &is_account).await?);
        }
        if kind == MemberKind::Role {
            rows = self.with_trusted_names(rows).await?;
        }
        let wanted = rows.iter().filter(|row| path_of(row).starts_with(prefix));
        let items =
            wanted.map(|row| (name_of(row).to_lowercase(), format!("<member>{}</member>", described(row, false))));
        page(&self.form, &format!("{element}s"), items.collect())
    }

    /// UpdateUser, UpdateGroup.
    pub async fn rename(&self, kind: MemberKind) -> Result<String, IamError> {
        let Words { element, word, name_length_max } = words(kind);
        let action = format!("iam:Update{element}");
        let row = self.named(kind, &action).await?;
        let mut profile = self.changeable(&row)?;
        let new_name = format!("New{element}Name");
        if self.form.text(&new_name).is_some() {
            profile.display_name = self.form.name(&new_name, name_length_max)?.to_owned();
        }
        if self.form.text("NewPath").is_some() {
            profile.path = self.form.path("NewPath")?;
        }
        let renamed = format!("arn:aws:iam::{}:{word}{}{}", row.account(), profile.path, profile.display_name);
        self.may_with(&action, &renamed, Some(&row))?;
        let name = profile.display_name.clone();
        if kind == MemberKind::User && !row.profile.is_called(&name) && self.is_user_name_taken(&name).await? {
            return Err(IamError::exists(element, &name));
        }
        match self.change(&row, UserChange::Profile(profile)).await {
            Err(failure) if failure.code == "EntityAlreadyExists" => Err(IamError::exists(element, &name)),
            done => done.map(|()| String::new()),
        }
    }

    /// Returns the profile of a row if the row may be changed through the IAM API. Rows that administrators have
    /// created may not be changed this way.
    ///
    /// # Errors
    /// `UnmodifiableEntity`.
    pub fn changeable(&self, row: &UserRow) -> Result<Profile, IamError> {
        if row.profile.is_member() {
            return Ok(row.profile.clone());
        }
        Err(IamError::new(
            "UnmodifiableEntity",
            400,
            "This user was created by a cluster administrator and can't be changed through IAM.",
        ))
    }

    /// # Errors
    /// `AccessDenied`, `NoSuchEntity`.
    async fn tagged(&self, kind: MemberKind, action: &str) -> Result<UserRow, IamError> {
        match kind {
            MemberKind::Policy => self.own_policy(action).await,
            MemberKind::Provider => self.named_provider(action).await.map(|provider| provider.row),
            kind => self.named(kind, action).await,
        }
    }

    pub async fn tag(&self, kind: MemberKind) -> Result<String, IamError> {
        let row = self.tagged(kind, &format!("iam:Tag{}", words(kind).element)).await?;
        let mut profile = self.changeable(&row)?;
        profile.tags.extend(self.form.tags()?);
        Form::check_tag_count(profile.tags.len())?;
        self.change(&row, UserChange::Profile(profile)).await.map(|()| String::new())
    }

    pub async fn untag(&self, kind: MemberKind) -> Result<String, IamError> {
        let row = self.tagged(kind, &format!("iam:Untag{}", words(kind).element)).await?;
        let mut profile = self.changeable(&row)?;
        for key in self.form.members("TagKeys") {
            profile.tags.remove(key);
        }
        self.change(&row, UserChange::Profile(profile)).await.map(|()| String::new())
    }

    pub async fn list_tags(&self, kind: MemberKind) -> Result<String, IamError> {
        let row = self.tagged(kind, &format!("iam:List{}Tags", words(kind).element)).await?;
        let item = |(key, value): (&String, &String)| (key.clone(), member_tag(key, value));
        page(&self.form, "Tags", row.profile.tags.iter().map(item).collect())
    }
}

/// Whether IAM calls of this caller may read and change a row. The row of an account's root user can be accessed only
/// by that user and by administrators, whatever the policies say. The row of an administrator can be accessed only by
/// administrators. Without these restrictions, a caller could create an access key for a root user or an administrator,
/// and gain all rights of that user.
fn reaches(caller: &UserCaller, row: &UserRow) -> bool {
    let has_all_rights = row.account() == row.profile.id || row.profile.admin;
    caller.admin || row.profile.id == caller.id || (row.account() == caller.account && !has_all_rights)
}

fn member_tag(key: &str, value: &str) -> String {
    format!("<member>{}{}</member>", element("Key", key), element("Value", value))
}

pub(super) fn tags_element(row: &UserRow) -> String {
    if row.profile.tags.is_empty() {
        return String::new();
    }
    let members: String = row.profile.tags.iter().map(|(key, value)| member_tag(key, value)).collect();
    format!("<Tags>{members}</Tags>")
}

/// The description of a user, group or role in responses; `whole` adds its tags.
pub(super) fn described(row: &UserRow, whole: bool) -> String {
    let Words { element: kind, .. } = words(row.profile.kind);
    let mut text = [
        element("Path", path_of(row)),
        element(&format!("{kind}Name"), name_of(row)),
        element(&format!("{kind}Id"), &row.profile.id),
        element("Arn", &arn_of(row)),
        element("CreateDate", &time(row.profile.created_unix_ms)),
    ]
    .concat();
    if row.profile.kind == MemberKind::Role {
        text.push_str(&role_elements(row));
    }
    if whole {
        text.push_str(&tags_element(row));
    }
    text
}

/// The XML elements that only roles have: the trust policy, the description and the maximum session duration.
fn role_elements(row: &UserRow) -> String {
    let profile = &row.profile;
    let mut text =
        element("AssumeRolePolicyDocument", &encoded_document(profile.document.as_deref().unwrap_or_default()));
    text.extend(profile.description.iter().map(|description| element("Description", description)));
    text.push_str(&element("MaxSessionDuration", &profile.session_s_max.to_string()));
    text
}
