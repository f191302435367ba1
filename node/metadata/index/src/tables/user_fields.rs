//! The index of active users and members by their fields, so that no request reads all of them.
//!
//! Invariant: the entries change in the write set of their row (`indexes-equal-rows`).

use std::collections::{BTreeMap, BTreeSet};

use crate::error::IndexError;
use crate::keys::{self, KEY_END, join};
use crate::kv::KvRead;
use crate::record::{collect, decode, read};
use crate::tables::users::{MemberKind, UserRow};

/// What a row can be found by.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Field<'t> {
    Id(&'t str),
    /// In any case.
    Email(&'t str),
    Tenant(&'t str),
    /// The name in an account, in any case. That of a member is its display name.
    Called {
        account: &'t str,
        kind: MemberKind,
        name: &'t str,
    },
    SetAside,
}

impl Field<'_> {
    /// The start of its entries. The numbers are on disk.
    fn start(self) -> Vec<u8> {
        let (number, text) = match self {
            Self::Id(id) => (1, id.to_owned()),
            Self::Email(email) => (2, email.to_lowercase()),
            Self::Tenant(tenant) => (3, tenant.to_owned()),
            Self::Called { account, kind, name } => (4 + kind as u8, format!("{account}\0{}", name.to_lowercase())),
            Self::SetAside => (32, String::new()),
        };
        // No text has the byte ff, so different texts stay different.
        let text: Vec<u8> = text.bytes().map(|byte| if byte == KEY_END { u8::MAX } else { byte }).collect();
        join(keys::USER_FIELDS, &[&[number], &text, &[KEY_END]])
    }
}

/// The keys of a row's entries.
pub(crate) fn entries_of(row: &UserRow) -> Vec<Vec<u8>> {
    let profile = &row.profile;
    let name = if profile.is_member() { &profile.display_name } else { &row.name };
    let called = Field::Called { account: row.account(), kind: profile.kind, name };
    let aside = row.is_set_aside().then_some(Field::SetAside);
    let optional = [profile.email.as_deref().map(Field::Email), profile.tenant.as_deref().map(Field::Tenant), aside];
    let fields = [Field::Id(&profile.id), called].into_iter().chain(optional.into_iter().flatten());
    fields.filter(|_| row.is_active()).map(|field| join(&field.start(), &[row.name.as_bytes()])).collect()
}

/// The active rows with a field, sorted by their names.
pub(crate) fn rows_with(kv: &dyn KvRead, field: Field<'_>) -> Result<Vec<UserRow>, IndexError> {
    let start = field.start();
    collect(kv, &start, &keys::successor(start.clone()), usize::MAX, |entry, _| {
        let row: Option<UserRow> = read(kv, &join(keys::USERS, &[&entry[start.len()..]]))?;
        Ok(row.filter(|row| entries_of(row).iter().any(|own| own == entry)))
    })
}

/// The active user with this canonical id. One that an administrator has made comes before a member.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn user_by_id(kv: &dyn KvRead, id: &str) -> Result<Option<UserRow>, IndexError> {
    let users = rows_with(kv, Field::Id(id))?.into_iter().filter(|row| row.profile.kind == MemberKind::User);
    Ok(users.max_by_key(|row| !row.profile.is_member()))
}

/// The active user with this e-mail address, in any case.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn user_by_email(kv: &dyn KvRead, email: &str) -> Result<Option<UserRow>, IndexError> {
    Ok(rows_with(kv, Field::Email(email))?.into_iter().rfind(|row| !row.profile.is_member()))
}

/// The first `limit` active users whose names begin with `prefix` and follow `after`, sorted by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn users_in(kv: &dyn KvRead, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<UserRow>, IndexError> {
    let first = join(keys::USERS, &[prefix.as_bytes()]);
    let behind = after.map(|after| join(keys::USERS, &[after.as_bytes(), &[0]])).unwrap_or_default();
    let (start, end) = (behind.max(first.clone()), keys::successor(first));
    if start >= end {
        return Ok(Vec::new());
    }
    collect(kv, &start, &end, limit, |key, value| {
        let row: UserRow = decode(key, value)?;
        Ok((row.is_active() && row.profile.kind == MemberKind::User).then_some(row))
    })
}

/// The active rows of a kind that have this name in the account, this name of the row, or this id.
pub(crate) fn candidates(
    kv: &dyn KvRead,
    account: &str,
    kind: MemberKind,
    name: &str,
) -> Result<Vec<UserRow>, IndexError> {
    let mut rows = rows_with(kv, Field::Called { account, kind, name })?;
    rows.extend(read(kv, &join(keys::USERS, &[name.as_bytes()]))?.filter(UserRow::is_active));
    rows.extend(rows_with(kv, Field::Id(name))?);
    rows.retain(|row| row.profile.kind == kind);
    Ok(rows)
}

/// The managed policies that these ARNs may name, sorted by the names of their rows. The caller compares the paths.
pub(crate) fn policies_named<'a>(
    kv: &dyn KvRead,
    arns: impl Iterator<Item = &'a str>,
) -> Result<Vec<UserRow>, IndexError> {
    let mut found = BTreeMap::new();
    for (account, path) in arns.filter_map(|arn| arn.strip_prefix("arn:aws:iam::")?.split_once(":policy/")) {
        let name = path.rsplit('/').next().unwrap_or(path);
        let rows = rows_with(kv, Field::Called { account, kind: MemberKind::Policy, name })?;
        found.extend(rows.into_iter().map(|row| (row.name.clone(), row)));
    }
    Ok(found.into_values().collect())
}

/// The users and roles that these principals of a policy may name, sorted by the names of their rows. Any part of a
/// principal is tried as an id, a name and a tenant, so the caller decides which rows really match. `owner` is the
/// account of the policy.
pub(crate) fn principals(kv: &dyn KvRead, texts: &BTreeSet<String>, owner: &str) -> Result<Vec<UserRow>, IndexError> {
    let (mut found, mut tried) = (BTreeMap::new(), BTreeSet::new());
    let mut add = |rows: Vec<UserRow>| found.extend(rows.into_iter().map(|row| (row.name.clone(), row)));
    for text in texts {
        let rest = ["arn:aws:iam::", "arn:aws:sts::"].into_iter().find_map(|arn| text.strip_prefix(arn));
        let (account, path) = rest.unwrap_or(text).split_once(':').unwrap_or((text, ""));
        let whole = [text.as_str(), account, rest.and_then(|rest| rest.strip_suffix(":root")).unwrap_or_default()];
        let account = if account.is_empty() { owner } else { account };
        for word in whole.into_iter().chain(path.rsplit('/').take(2)).filter(|word| !word.is_empty()) {
            if tried.insert(word) {
                add(read(kv, &join(keys::USERS, &[word.as_bytes()]))?.filter(UserRow::is_active).into_iter().collect());
                add(rows_with(kv, Field::Id(word))?);
                add(rows_with(kv, Field::Tenant(word))?);
            }
            for kind in [MemberKind::User, MemberKind::Role] {
                add(rows_with(kv, Field::Called { account, kind, name: word })?);
            }
        }
    }
    Ok(found.into_values().filter(|row| matches!(row.profile.kind, MemberKind::User | MemberKind::Role)).collect())
}
