//! The rows of users and members by their account and kind, so that no account has to read those of another.
//!
//! Invariant: `MEMBERS` has one entry for each active row of `USERS`, and `ACCOUNT_TOTALS` has the sums of these
//! entries (`indexes-equal-rows`).

use meridian_types::Stamp;
use serde::{Deserialize, Serialize};

use crate::creations::{self, Creation, Owned};
use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Overlay};
use crate::record::{Row, collect, count, decode, read, row};
use crate::tables::table::Table;
use crate::tables::user_fields;
use crate::tables::users::{GroupRow, MemberKind, Registers, UserRow, merge_group, merge_user, present};

/// The classes of rows that were not made through IAM. No class is zero, which would end the account in a key.
const ACCOUNT: u8 = 1;
const USER_IN_ACCOUNT: u8 = 2;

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

/// The providers of all accounts, sorted by the names of their rows.
pub(crate) fn providers(kv: &dyn KvRead) -> Result<Vec<UserRow>, IndexError> {
    rows(kv, &[class_of(MemberKind::Provider)], None)
}

/// The members that an account has made through IAM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccountTotals {
    /// By `MemberKind`.
    pub counts: [u32; 5],
    /// Of their records, in bytes.
    pub size: u64,
}

row!(AccountTotals, AccountTotalsRow);

fn totals_key(row: &UserRow) -> Vec<u8> {
    keys::join(keys::ACCOUNT_TOTALS, &[row.account().as_bytes()])
}

/// Whether the account of a member has room for `row`, whose record has `size` bytes. A row may always shrink.
pub(crate) fn has_room(kv: &dyn KvRead, row: &UserRow, size: u64) -> Result<bool, IndexError> {
    let totals: AccountTotals = read(kv, &totals_key(row))?.unwrap_or_default();
    let (before, kind) = (count(kv, &entry_of(row))?, row.profile.kind);
    let is_counted = before.is_some() || (totals.counts[kind as usize] as usize) < kind.in_account_max();
    let total = totals.size.saturating_sub(before.unwrap_or(0)) + size;
    Ok(before >= Some(size) || (is_counted && total <= crate::ACCOUNT_SIZE_MAX))
}

/// Sets the entry of a row in `MEMBERS` to a size, or removes it.
fn set_entry(view: &mut Overlay<'_>, row: &UserRow, size: Option<u64>) -> Result<(), IndexError> {
    if row.profile.is_member() {
        let mut totals: AccountTotals = read(view, &totals_key(row))?.unwrap_or_default();
        let (before, counted) = (count(view, &entry_of(row))?, &mut totals.counts[row.profile.kind as usize]);
        *counted = (*counted + u32::from(size.is_some())).saturating_sub(before.is_some().into());
        totals.size = (totals.size + size.unwrap_or(0)).saturating_sub(before.unwrap_or(0));
        match totals == AccountTotals::default() {
            true => view.delete(totals_key(row)),
            false => view.put(totals_key(row), totals.to_record()),
        }
    }
    match size {
        Some(size) => view.put(entry_of(row), size.to_be_bytes().to_vec()),
        None => view.delete(entry_of(row)),
    }
    Ok(())
}

impl Table for UserRow {
    const PREFIX: &'static [u8] = keys::USERS;
    const NAME: &'static str = "user";

    fn name(&self) -> &str {
        &self.name
    }

    fn updated(&self) -> Stamp {
        self.updated
    }

    fn stamps(&self) -> Vec<Stamp> {
        let keys = stamps_of(&self.access_keys).chain(stamps_of(&self.policies));
        let all = keys.chain(stamps_of(&self.attached)).chain(stamps_of(&self.groups));
        let created = self.creation.iter().flat_map(|creation| creation.lost_to.into_iter().chain([creation.stamp]));
        all.chain(created).chain([self.profile_changed, self.updated]).collect()
    }

    fn is_valid(&self) -> bool {
        [&self.name, &self.profile.id, self.account()].into_iter().all(is_valid_text)
            && self.access_keys.keys().all(|key| is_valid_text(key))
            && self.has_name_of_creation()
    }

    fn merged(&self, incoming: &Self) -> Self {
        match self.is_same(incoming) {
            true => merge_user(Some(self), incoming),
            false => std::cmp::max_by_key(self, incoming, |row| row.rank()).clone(),
        }
    }

    fn place(&self, view: &mut Overlay<'_>) -> Result<(), IndexError> {
        creations::place(view, self.clone(), |existing, incoming| merge_user(existing, &incoming))
    }

    fn index(&self, before: Option<&Self>, view: &mut Overlay<'_>) -> Result<(), IndexError> {
        before.into_iter().try_for_each(|before| unindex(view, before))?;
        present(&self.access_keys).for_each(|(key, _)| view.put(keys::access_key(key, &self.name), Vec::new()));
        user_fields::entries_of(self).into_iter().for_each(|entry| view.put(entry, Vec::new()));
        if self.is_active() {
            set_entry(view, self, Some(self.to_record().len() as u64))?;
        }
        count_user_change(view)
    }
}

fn unindex(view: &mut Overlay<'_>, row: &UserRow) -> Result<(), IndexError> {
    present(&row.access_keys).for_each(|(key, _)| view.delete(keys::access_key(key, &row.name)));
    user_fields::entries_of(row).into_iter().for_each(|entry| view.delete(entry));
    if row.is_active() { set_entry(view, row, None) } else { Ok(()) }
}

impl Owned for UserRow {
    /// The name of a driver's account must still begin with that of the driver.
    const STEM_LENGTH_MAX: usize = usize::MAX;

    fn stored_name(&self) -> &str {
        &self.name
    }

    fn creation(&self) -> Option<&Creation> {
        self.creation.as_ref()
    }

    fn first_level_turn(&self) -> (u32, Stamp) {
        (0, self.profile_changed)
    }

    fn renamed(self, name: &str, creation: Creation) -> Self {
        Self { name: name.to_owned(), creation: Some(creation), ..self }
    }

    fn read(kv: &dyn KvRead, name: &str) -> Result<Option<Self>, IndexError> {
        user_row(kv, name)
    }

    fn write(&self, view: &mut Overlay<'_>, before: Option<&Self>) -> Result<(), IndexError> {
        view.put(self.key(), self.to_record());
        self.index(before, view)
    }

    fn remove(&self, view: &mut Overlay<'_>) -> Result<(), IndexError> {
        view.delete(self.key());
        unindex(view, self)
    }
}

impl Table for GroupRow {
    const PREFIX: &'static [u8] = keys::GROUPS;
    const NAME: &'static str = "group";

    fn name(&self) -> &str {
        &self.name
    }

    fn updated(&self) -> Stamp {
        self.updated
    }

    fn stamps(&self) -> Vec<Stamp> {
        stamps_of(&self.policies).chain([self.state_changed, self.updated]).collect()
    }

    fn is_valid(&self) -> bool {
        is_valid_text(&self.name)
    }

    fn merged(&self, incoming: &Self) -> Self {
        merge_group(Some(self), incoming)
    }

    fn index(&self, _before: Option<&Self>, view: &mut Overlay<'_>) -> Result<(), IndexError> {
        count_user_change(view)
    }
}

fn stamps_of<T>(registers: &Registers<T>) -> impl Iterator<Item = Stamp> + '_ {
    registers.values().map(|register| register.changed)
}

fn count_user_change(view: &mut Overlay<'_>) -> Result<(), IndexError> {
    let count = user_changes(view)? + 1;
    view.put(keys::USER_CHANGES.to_vec(), count.to_be_bytes().to_vec());
    Ok(())
}

pub(crate) fn is_valid_text(text: &str) -> bool {
    !text.is_empty() && !text.contains('\0')
}

pub(crate) fn user_row(kv: &dyn KvRead, name: &str) -> Result<Option<UserRow>, IndexError> {
    UserRow::named(kv, name)
}

/// An active user by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn user(kv: &dyn KvRead, name: &str) -> Result<Option<UserRow>, IndexError> {
    Ok(user_row(kv, name)?.filter(UserRow::is_active))
}

/// The active user that has an access key. If two datacenters concurrently gave the same access key to two users, every
/// datacenter returns the user whose name sorts first.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn user_by_access_key(kv: &dyn KvRead, access_key: &str) -> Result<Option<UserRow>, IndexError> {
    if access_key.contains('\0') {
        // NUL ends the access key in a row key, so this text could match the rows of another access key.
        return Ok(None);
    }
    let start = keys::access_keys(access_key);
    let names = collect(kv, &start, &keys::successor(start.clone()), usize::MAX, |row, _| {
        keys::parse_user_name(row).ok_or_else(|| IndexError::key(row)).map(|name| Some(name.to_owned()))
    })?;
    for name in names {
        if let Some(user) = user(kv, &name)? {
            return Ok(Some(user));
        }
    }
    Ok(None)
}

/// All active rows of users, and of the groups, roles and policies that accounts have created.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn all_members(kv: &dyn KvRead) -> Result<Vec<UserRow>, IndexError> {
    collect(kv, keys::USERS, &keys::successor(keys::USERS.to_vec()), usize::MAX, |key, value| {
        let user: UserRow = decode(key, value)?;
        Ok(user.is_active().then_some(user))
    })
}

pub(crate) fn group_row(kv: &dyn KvRead, name: &str) -> Result<Option<GroupRow>, IndexError> {
    GroupRow::named(kv, name)
}

/// An active group by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn group(kv: &dyn KvRead, name: &str) -> Result<Option<GroupRow>, IndexError> {
    Ok(group_row(kv, name)?.filter(GroupRow::is_active))
}

/// All active groups, sorted by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn groups(kv: &dyn KvRead) -> Result<Vec<GroupRow>, IndexError> {
    collect(kv, keys::GROUPS, &keys::successor(keys::GROUPS.to_vec()), usize::MAX, |key, value| {
        let group: GroupRow = decode(key, value)?;
        Ok(group.is_active().then_some(group))
    })
}

/// How often users and groups have changed here: cached rows are valid while this number stays the same.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn user_changes(kv: &dyn KvRead) -> Result<u64, IndexError> {
    Ok(count(kv, keys::USER_CHANGES)?.unwrap_or(0))
}
