//! The rows of users and members by their account and kind, so that no account has to read those of another.
//!
//! Invariant: `MEMBERS` has one entry for each active row of `USERS`.

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::queries::{collect, user};
use crate::rows::user_rows::{MemberKind, UserRow};

/// The classes of rows that were not made through IAM. No class is zero, which would end the account in a key.
const ACCOUNT: u8 = 1;
const USER_IN_ACCOUNT: u8 = 2;
const KINDS: [MemberKind; 5] =
    [MemberKind::User, MemberKind::Group, MemberKind::Role, MemberKind::Policy, MemberKind::Provider];

fn class_of(kind: MemberKind) -> u8 {
    USER_IN_ACCOUNT + 1 + kind as u8
}

/// The key of a row's entry in `MEMBERS`.
pub(crate) fn entry_of(row: &UserRow) -> Vec<u8> {
    let class = match row.profile.is_member() {
        true => class_of(row.profile.kind),
        false if row.account() == row.profile.id => ACCOUNT,
        false => USER_IN_ACCOUNT,
    };
    [keys::members(class, Some(row.account())).as_slice(), row.name.as_bytes()].concat()
}

/// The names and sizes of the rows of a class.
fn entries(kv: &dyn KvRead, class: u8, account: Option<&str>) -> Result<Vec<(String, u64)>, IndexError> {
    if account.is_some_and(|account| account.contains('\0')) {
        return Ok(Vec::new());
    }
    let start = keys::members(class, account);
    collect(kv, &start, &keys::successor(start.clone()), usize::MAX, |row, value| {
        let size = <[u8; 8]>::try_from(value).ok().map(u64::from_be_bytes);
        let (name, size) = keys::parse_user_name(row).zip(size).ok_or_else(|| IndexError::key(row))?;
        Ok(Some((name.to_owned(), size)))
    })
}

fn rows(kv: &dyn KvRead, classes: &[u8], account: Option<&str>) -> Result<Vec<UserRow>, IndexError> {
    let mut rows = Vec::new();
    for &class in classes {
        for (name, _) in entries(kv, class, account)? {
            rows.extend(user(kv, &name)?);
        }
    }
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(rows)
}

/// The active row of the account with this canonical id. The built-in administrator has none.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn account(kv: &dyn KvRead, id: &str) -> Result<Option<UserRow>, IndexError> {
    Ok(rows(kv, &[ACCOUNT], Some(id))?.into_iter().next())
}

/// The active rows of one kind in an account, sorted by the names of the rows. The account's own row is not among them.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn members_of(kv: &dyn KvRead, account: &str, kind: MemberKind) -> Result<Vec<UserRow>, IndexError> {
    match kind {
        MemberKind::User => rows(kv, &[USER_IN_ACCOUNT, class_of(kind)], Some(account)),
        kind => rows(kv, &[class_of(kind)], Some(account)),
    }
}

/// All active users, sorted by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn users(kv: &dyn KvRead) -> Result<Vec<UserRow>, IndexError> {
    rows(kv, &[ACCOUNT, USER_IN_ACCOUNT, class_of(MemberKind::User)], None)
}

/// Like `users`, without those that accounts have made.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn users_of_administrator(kv: &dyn KvRead) -> Result<Vec<UserRow>, IndexError> {
    rows(kv, &[ACCOUNT, USER_IN_ACCOUNT], None)
}

/// Whether the account of a member has room for `row`, whose record has `size` bytes. A row may always shrink.
pub(crate) fn has_room(kv: &dyn KvRead, row: &UserRow, size: u64) -> Result<bool, IndexError> {
    let (mut others, mut total, mut before) = (0, size, None);
    for kind in KINDS {
        for (name, size) in entries(kv, class_of(kind), Some(row.account()))? {
            if name == row.name {
                before = Some(size);
            } else {
                others += usize::from(kind == row.profile.kind);
                total += size;
            }
        }
    }
    let is_counted = before.is_some() || others < row.profile.kind.in_account_max();
    Ok(before >= Some(size) || (is_counted && total <= crate::ACCOUNT_SIZE_MAX))
}
