//! Creates, changes and deletes users and groups in the catalog (the partition that stores buckets and users).
//!
//! This module does not check permissions. The gateways do that before proposing a change.
//!
//! Invariants:
//! - Names and access keys contain no NUL, because they are parts of row keys.
//! - An access key is refused if, as far as this datacenter knows, another user already has it.
//! - Every change of a row increments `USER_CHANGES`. Caches use this counter to detect that they are outdated.

use meridian_types::{FeatureLevel, Planted, Stamp};

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::command::Outcome;
use crate::creations::Creation;
use crate::log::mutations::Mutation;
use crate::record::Row;
use crate::sizes::outgrows_limit;
use crate::tables::members::{self, has_room};
use crate::tables::table::Table;
use crate::tables::user_fields::{Field, rows_with};
use crate::tables::users::{
    AccessKey, GroupChange, GroupRow, MemberKind, Profile, REGISTERS_MAX, Register, Registers, Standing, UserChange,
    UserRefusal, UserRow, UserState,
};

type Refused<T> = Result<Result<T, UserRefusal>, MachineError>;

pub(super) fn change_user(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    name: String,
    change: UserChange,
) -> Result<Outcome, MachineError> {
    // Taking a right away needs no room, although its new stamp may be a byte longer.
    let may_grow = matches!(
        change,
        UserChange::Create { .. }
            | UserChange::Profile(_)
            | UserChange::PutAccessKey { .. }
            | UserChange::Policy { document: Some(_), .. }
            | UserChange::Group { member: true, .. }
            | UserChange::Attach { attached: true, .. }
    );
    let existing = members::user_row(apply.view, &name)?;
    let row = match changed_user(apply, stamp, name, existing.as_ref(), change)? {
        Ok(row) => row,
        Err(refusal) => return Ok(Outcome::User(Err(refusal))),
    };
    if !row.is_valid() {
        return Ok(Outcome::User(Err(UserRefusal::Malformed)));
    }
    if outgrows_limit(apply.level(), existing.as_ref(), &row, may_grow) {
        return Ok(Outcome::User(Err(UserRefusal::TooLarge)));
    }
    if may_grow && row.profile.is_member() && !has_room(apply.view, &row, row.to_record().len() as u64)? {
        return Ok(Outcome::User(Err(UserRefusal::AccountFull)));
    }
    row.place(apply.view)?;
    apply.append_log(stamp, Mutation::Table(row.into()).encode());
    Ok(Outcome::User(Ok(())))
}

fn changed_user(
    apply: &Apply<'_, '_>,
    stamp: Stamp,
    name: String,
    existing: Option<&UserRow>,
    change: UserChange,
) -> Refused<UserRow> {
    let active = existing.filter(|row| row.is_active()).cloned();
    let change = match change {
        UserChange::Create { profile, access_key } => {
            return match active {
                Some(_) => Ok(Err(UserRefusal::Exists)),
                None => created_user(apply, stamp, name, existing.cloned(), profile, access_key),
            };
        }
        change => change,
    };
    let Some(mut row) = active else { return Ok(Err(UserRefusal::NotFound)) };
    row.updated = stamp;
    let done = match change {
        UserChange::Create { .. } => unreachable!("taken above"),
        UserChange::Profile(profile) => {
            let Profile { id, created_unix_ms, account, kind, after, .. } = row.profile.clone();
            let profile = Profile { id, created_unix_ms, account, kind, after, state: UserState::Active, ..profile };
            if let Err(refusal) = check_identity(apply, &row.name, &profile)? {
                return Ok(Err(refusal));
            }
            row.profile = profile;
            row.profile_changed = stamp;
            Ok(())
        }
        UserChange::PutAccessKey { access_key, key } => {
            if is_taken(apply, &access_key, &row.name)? {
                return Ok(Err(UserRefusal::AccessKeyTaken));
            }
            set(&mut row.access_keys, stamp, access_key, Some(key))
        }
        UserChange::SetAccessKeyActive { access_key, active } => match value(&row.access_keys, &access_key) {
            Some(key) => set(&mut row.access_keys, stamp, access_key, Some(AccessKey { active, ..key })),
            None => Err(UserRefusal::NoSuchAccessKey),
        },
        UserChange::ResealAccessKey { access_key, from, to } => match row.access_keys.get_mut(&access_key) {
            Some(Register { value: Some(key), changed }) if key.secret_key == from => {
                key.secret_key = to;
                // Resealing only re-encrypts the secret, so the new value gets a stamp directly above the stamp of
                // the old value. A concurrent change of the access key in another datacenter then has a later
                // stamp, and wins.
                *changed = Stamp::new(changed.timestamp.next(), stamp.datacenter);
                Ok(())
            }
            _ => Err(UserRefusal::NoSuchAccessKey),
        },
        UserChange::DeleteAccessKey { access_key } => match value(&row.access_keys, &access_key) {
            Some(_) => set(&mut row.access_keys, stamp, access_key, None),
            None => Err(UserRefusal::NoSuchAccessKey),
        },
        UserChange::Policy { name, document: None } if value(&row.policies, &name).is_none() => {
            Err(UserRefusal::NoSuchPolicy)
        }
        UserChange::Policy { name, document } => set(&mut row.policies, stamp, name, document),
        UserChange::Group { name, member } if member && !is_group(apply, &name)? => Err(UserRefusal::NoSuchGroup),
        UserChange::Group { name, member } => set(&mut row.groups, stamp, name, member.then_some(())),
        UserChange::Attach { arn, attached: false } if value(&row.attached, &arn).is_none() => {
            Err(UserRefusal::NoSuchPolicy)
        }
        UserChange::Attach { arn, attached } => set(&mut row.attached, stamp, arn, attached.then_some(())),
        UserChange::Disable => {
            let standing = Standing { is_disabled: true, disabled: stamp, revived: Default::default() };
            row.standing = Register { value: Some(standing), changed: stamp };
            Ok(())
        }
        UserChange::Enable { revived } => {
            if let Some(standing) = &mut row.standing.value {
                standing.is_disabled = false;
                standing.revived.extend(revived);
                row.standing.changed = stamp;
            }
            Ok(())
        }
        UserChange::Delete => {
            row.profile.state = UserState::Deleted;
            // The row stays, and no longer counts for its account.
            (row.profile.tags, row.profile.description, row.profile.document) = Default::default();
            row.profile_changed = stamp;
            Ok(())
        }
    };
    Ok(done.map(|()| row))
}

fn created_user(
    apply: &Apply<'_, '_>,
    stamp: Stamp,
    name: String,
    before: Option<UserRow>,
    profile: Profile,
    access_key: Option<(String, AccessKey)>,
) -> Refused<UserRow> {
    if let Err(refusal) = check_identity(apply, &name, &profile)? {
        return Ok(Err(refusal));
    }
    let profile = Profile { state: UserState::Active, ..profile };
    let is_first_level = apply.level() == FeatureLevel::FIRST && before.iter().all(|row| row.creation.is_none());
    let creation = (!is_first_level && !profile.is_member() && !Planted::OwnersMerged.is_enabled()).then(|| {
        let owner = format!("{}/{}", profile.account.as_deref().unwrap_or(&profile.id), profile.id);
        Creation::new(&name, before.as_ref().map_or(0, UserRow::next_turn), owner, stamp)
    });
    let mut row = UserRow {
        name,
        profile,
        profile_changed: stamp,
        access_keys: Registers::new(),
        policies: Registers::new(),
        attached: Registers::new(),
        groups: Registers::new(),
        standing: Register { value: None, changed: stamp },
        updated: stamp,
        creation,
    };
    if let Some(before) = before.filter(|_| row.creation.is_none()) {
        // It merges with the earlier user of this name, but must not inherit its access keys, policies and groups.
        row.access_keys = cleared(before.access_keys, stamp);
        row.policies = cleared(before.policies, stamp);
        row.attached = cleared(before.attached, stamp);
        row.groups = cleared(before.groups, stamp);
    }
    if let Some((access_key, key)) = access_key {
        if is_taken(apply, &access_key, &row.name)? {
            return Ok(Err(UserRefusal::AccessKeyTaken));
        }
        if let Err(refusal) = set(&mut row.access_keys, stamp, access_key, Some(key)) {
            return Ok(Err(refusal));
        }
    }
    Ok(Ok(row))
}

fn is_group(apply: &Apply<'_, '_>, name: &str) -> Result<bool, MachineError> {
    let of_account = members::user(apply.view, name)?.is_some_and(|row| row.profile.kind == MemberKind::Group);
    Ok(of_account || members::group(apply.view, name)?.is_some())
}

/// Checks that the id and the e-mail address are unique among all users. For rows that were created with the IAM
/// API, also checks that the name is unique among the account's rows of the same `MemberKind`.
fn check_identity(apply: &Apply<'_, '_>, name: &str, profile: &Profile) -> Refused<()> {
    let account = profile.account.as_deref().filter(|_| profile.is_member());
    let called = account.map(|account| Field::Called { account, kind: profile.kind, name: &profile.display_name });
    let mut others = Vec::new();
    for field in called.into_iter().chain([Field::Id(&profile.id)]).chain(profile.email.as_deref().map(Field::Email)) {
        others.extend(rows_with(apply.view, field)?);
    }
    for user in others.iter().filter(|user| user.name != name) {
        let is_beside = user.profile.account == profile.account && user.profile.kind == profile.kind;
        let by_name = user.profile.is_member() && profile.is_member();
        if is_beside && by_name && user.profile.is_called(&profile.display_name) {
            return Ok(Err(UserRefusal::Exists));
        }
        if user.profile.id == profile.id {
            return Ok(Err(UserRefusal::IdTaken));
        }
        if profile.email.is_some() && user.profile.email == profile.email {
            return Ok(Err(UserRefusal::EmailTaken));
        }
    }
    Ok(Ok(()))
}

fn is_taken(apply: &Apply<'_, '_>, access_key: &str, name: &str) -> Result<bool, MachineError> {
    Ok(members::user_by_access_key(apply.view, access_key)?.is_some_and(|holder| holder.name != name))
}

pub(super) fn change_group(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    name: String,
    change: GroupChange,
) -> Result<Outcome, MachineError> {
    let existing = members::group_row(apply.view, &name)?;
    let active = existing.clone().filter(GroupRow::is_active);
    let may_grow = matches!(change, GroupChange::Create | GroupChange::Policy { document: Some(_), .. });
    let changed = match (change, active) {
        (GroupChange::Create, Some(_)) => Err(UserRefusal::Exists),
        (GroupChange::Create, None) => {
            let policies = existing.clone().map_or_else(Registers::new, |before| cleared(before.policies, stamp));
            Ok(GroupRow { name, state: UserState::Active, state_changed: stamp, policies, updated: stamp })
        }
        (_, None) => Err(UserRefusal::NoSuchGroup),
        (GroupChange::Policy { name, document: None }, Some(row)) if value(&row.policies, &name).is_none() => {
            Err(UserRefusal::NoSuchPolicy)
        }
        (GroupChange::Policy { name, document }, Some(mut row)) => {
            row.updated = stamp;
            set(&mut row.policies, stamp, name, document).map(|()| row)
        }
        (GroupChange::Delete, Some(row)) => {
            Ok(GroupRow { state: UserState::Deleted, state_changed: stamp, updated: stamp, ..row })
        }
    };
    let row = match changed {
        Ok(row) if row.is_valid() => row,
        Ok(_) => return Ok(Outcome::User(Err(UserRefusal::Malformed))),
        Err(refusal) => return Ok(Outcome::User(Err(refusal))),
    };
    if outgrows_limit(apply.level(), existing.as_ref(), &row, may_grow) {
        return Ok(Outcome::User(Err(UserRefusal::TooLarge)));
    }
    row.place(apply.view)?;
    apply.append_log(stamp, Mutation::Table(row.into()).encode());
    Ok(Outcome::User(Ok(())))
}

fn value<T: Clone>(registers: &Registers<T>, name: &str) -> Option<T> {
    registers.get(name)?.value.clone()
}

fn set<T>(registers: &mut Registers<T>, stamp: Stamp, name: String, value: Option<T>) -> Result<(), UserRefusal> {
    if registers.len() >= REGISTERS_MAX && !registers.contains_key(&name) {
        return Err(UserRefusal::TooMany);
    }
    registers.insert(name, Register { value, changed: stamp });
    Ok(())
}

/// Marks all values in `registers` as removed at `stamp`. A register is a value with the stamp of its last change.
fn cleared<T>(registers: Registers<T>, stamp: Stamp) -> Registers<T> {
    registers.into_keys().map(|name| (name, Register { value: None, changed: stamp })).collect()
}
