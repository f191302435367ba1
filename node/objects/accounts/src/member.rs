//! Members: the users, groups, roles and policies that an account creates with the IAM API. They belong to that account
//! and own no resources themselves.
//!
//! Checking permissions and handling IAM's formats is left to the S3 gateway. Invariants: a member's row is stored
//! under its unique id, which is never reused. The member's name is unique among the account's members of the same
//! kind, ignoring case, unless two datacenters create it during a cut.

use meridian_boxed::boxed;
use meridian_env::entropy;
use meridian_index::{MemberKind, Profile, UserChange, UserRow, query};
use meridian_rows::ObjectError;
use meridian_types::PartitionId;

use crate::accounts::Accounts;
use crate::disabling::Standings;

/// The characters of unique ids.
const ID_ALPHABET: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
/// The length of the random part of an id. It follows the four letters that identify the kind.
const ID_RANDOM_LENGTH: usize = 17;

/// A member to be created.
#[derive(Debug, Clone)]
pub struct NewMember {
    pub account: String,
    pub kind: MemberKind,
    /// The member's profile. `create_member` overwrites its id, account, kind and creation time.
    pub profile: Profile,
}

impl Accounts {
    /// # Errors
    /// `UserRefused` when the account already has a member of that name; `Busy`, `Unavailable`.
    #[boxed]
    pub async fn create_member(&self, new: NewMember) -> Result<UserRow, ObjectError> {
        let id = unique_id(new.kind);
        let profile = Profile {
            id: id.clone(),
            after: Standings::new(&self.account(&new.account).await?).ended(),
            account: Some(new.account),
            kind: new.kind,
            created_unix_ms: self.rows.now_unix_ms(),
            ..new.profile
        };
        self.change_user(&id, UserChange::Create { profile, access_key: None }).await?;
        self.existing_user(&id).await
    }

    /// The members of one kind in an account, sorted by name. This includes users that the administrator created in the
    /// account.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn members(&self, account: &str, kind: MemberKind) -> Result<Vec<UserRow>, ObjectError> {
        let query = query::MembersOf { account: account.to_owned(), kind };
        let mut rows = self.rows.query(PartitionId::CATALOG, query).await?;
        rows.sort_by_cached_key(|row| row.profile.display_name.to_lowercase());
        Ok(rows)
    }

    /// The row of the account with this canonical id. The built-in administrator has none.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn account(&self, id: &str) -> Result<Option<UserRow>, ObjectError> {
        self.rows.query(PartitionId::CATALOG, query::Account { id: id.to_owned() }).await
    }

    /// Like `members`, with the account's own row among the users.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn rows_of(&self, account: &str, kind: MemberKind) -> Result<Vec<UserRow>, ObjectError> {
        let mut rows = self.members(account, kind).await?;
        if kind == MemberKind::User {
            rows.extend(self.account(account).await?);
        }
        Ok(rows)
    }

    /// The rows of a kind that have this name in the account, and those of any account that have it as their id or as
    /// the name of the row. A row may occur twice.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn candidates(&self, account: &str, kind: MemberKind, name: &str) -> Result<Vec<UserRow>, ObjectError> {
        let (account, name) = (account.to_owned(), name.to_owned());
        self.rows.query(PartitionId::CATALOG, query::Candidates { account, kind, name }).await
    }
}

/// Generates an id such as `AIDAQ3EGRVBLJ4DJ5C7RG`. As in IAM, the first four letters identify the kind.
fn unique_id(kind: MemberKind) -> String {
    let letters = match kind {
        MemberKind::User => "AIDA",
        MemberKind::Group => "AGPA",
        MemberKind::Role => "AROA",
        MemberKind::Policy => "ANPA",
        MemberKind::Provider => "AIDP",
    };
    format!("{letters}{}", unique_digits::<ID_RANDOM_LENGTH>())
}

/// Random letters and digits.
pub(crate) fn unique_digits<const N: usize>() -> String {
    entropy::secret::<N>().iter().map(|byte| char::from(ID_ALPHABET[usize::from(byte % 32)])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_ids_are_prefixed_by_kind_and_differ() {
        let (one, other) = (unique_id(MemberKind::User), unique_id(MemberKind::User));
        assert!(one.starts_with("AIDA") && one.len() == 21 && one != other, "{one} {other}");
        assert!(unique_id(MemberKind::Role).starts_with("AROA"));
    }
}
