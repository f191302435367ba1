//! Tests that merges are commutative, associative and idempotent. Also tests which writes count as concurrent.

use meridian_types::{BucketId, BucketName, Stamp};
use proptest::prelude::{Just, Strategy, prop_assert_eq, prop_oneof, proptest};

use crate::buckets::merge::merge_bucket;
use crate::buckets::row::{
    BucketRow, BucketSettings, BucketState, DocumentKind, SettingName, SettingStamp, StoredBucket, Versioning,
};
use crate::objects::attributes::{Change, Retention, RetentionMode};
use crate::objects::merge::{Merge, merge};
use crate::objects::row::{ObjectVersion, Original, VersionKind};
use crate::tables::users::{
    AccessKey, GroupRow, Profile, Register, Registers, Secret, UserRow, UserState, merge_group, merge_user,
};
use crate::testing::{body, origin_at, seen, stamp, version};

/// Derives each version from its stamp. Real stamps are unique, so equal stamps must give equal versions.
fn any_version() -> impl Strategy<Value = ObjectVersion> {
    (1u64..6, 1u8..4).prop_map(|(raw, dc)| {
        let number = raw * 10 + u64::from(dc);
        let kind = match number % 4 {
            0 => VersionKind::Tombstone,
            1 => VersionKind::DeleteMarker,
            _ => VersionKind::Object(body(number)),
        };
        let version = version(stamp(raw, dc), raw, &[(dc % 3 + 1, number % 4)], kind);
        let original = number
            .is_multiple_of(3)
            .then(|| Box::new(Original { modified_ms: Some(raw), version_id: None, restored_at: None }));
        ObjectVersion { original, ..version }
    })
}

/// The versions of `any_version`, with some annotations (later changes of tags, ACL or locks). Each annotation is also
/// derived from its stamp.
fn any_annotated() -> impl Strategy<Value = ObjectVersion> {
    (any_version(), proptest::collection::vec((10u64..16, 1u8..4), 0..4)).prop_map(|(mut version, changes)| {
        let VersionKind::Object(body) = &mut version.kind else { return version };
        for (raw, dc) in changes {
            let change = match raw % 4 {
                0 => Change::Tags(vec![(format!("{raw}"), format!("{dc}"))]),
                1 => Change::LegalHold(dc == 1),
                2 => Change::Acl(Some(format!("{dc}"))),
                _ => {
                    let mode = if dc == 1 { RetentionMode::Governance } else { RetentionMode::Compliance };
                    Change::Retention(Some(Retention { mode, until_unix_ms: u64::from(dc) * 100 - raw }))
                }
            };
            body.annotations.get_or_insert_default().set(stamp(raw, dc), change);
        }
        version
    })
}

fn join(existing: Option<ObjectVersion>, incoming: ObjectVersion) -> ObjectVersion {
    match (merge(existing.as_ref(), &incoming), existing) {
        (Merge::Joined(joined), _) => *joined,
        (Merge::Incoming { .. }, _) | (_, None) => incoming,
        (Merge::Existing { .. } | Merge::Same, Some(existing)) => existing,
    }
}

/// Generates the creation or change of a bucket, as a datacenter would log it. The range of stamps is small, so that
/// equal stamps occur.
fn any_bucket() -> impl Strategy<Value = StoredBucket> {
    let state = prop_oneof![3 => Just(BucketState::Active), 1 => Just(BucketState::Deleted)];
    (0u32..2, state, 1u64..5, 0u64..3, 1u8..3, 1u8..3).prop_map(
        |(deletions, state, created, later, creator, changer)| {
            let name: BucketName = "photos".parse().unwrap();
            let created = stamp(created, creator);
            let updated = if later == 0 { created } else { stamp(created.timestamp.raw() + later, changer) };
            let deletions = deletions + u32::from(state == BucketState::Deleted);
            let incarnation = deletions - u32::from(state == BucketState::Deleted);
            let row = BucketRow {
                id: BucketId::derive(&name, incarnation),
                name,
                deletions,
                created,
                updated,
                owner: owner_of(created),
                state,
                settings: settings_of(updated),
                changes: changes_of(updated),
                creation: None,
                artificial: None,
            };
            StoredBucket { row, origin: origin_at(updated.timestamp.raw()), cursors: seen(&[(3 - changer, later)]) }
        },
    )
}

fn owner_of(created: Stamp) -> String {
    format!("owner-{created}")
}

fn settings_of(updated: Stamp) -> BucketSettings {
    let versioning =
        if updated.timestamp.raw().is_multiple_of(2) { Versioning::Enabled } else { Versioning::Suspended };
    let code = Some(format!("{}00", updated.datacenter).parse().unwrap());
    let mut settings = BucketSettings { versioning, code, ..BucketSettings::default() };
    if updated.timestamp.raw().is_multiple_of(3) {
        settings.documents.insert(DocumentKind::Policy, format!("policy of {updated}"));
    }
    settings
}

/// Derives from the stamp `updated` which settings were changed, so that the tests merge rows with different settings.
fn changes_of(updated: Stamp) -> std::collections::BTreeMap<SettingName, SettingStamp> {
    let raw = updated.timestamp.raw();
    let change = SettingStamp { stamp: updated, origin: origin_at(raw), cursors: seen(&[]) };
    let mut names = vec![SettingName::Versioning, SettingName::Code];
    if raw.is_multiple_of(3) || raw.is_multiple_of(5) {
        // If `raw` is not a multiple of 3, the settings have no policy, so this change is a removal.
        names.push(SettingName::Document(DocumentKind::Policy));
    }
    names.into_iter().map(|name| (name, change.clone())).collect()
}

/// Merges two buckets and normalizes the log positions of the result. This is necessary because generated rows with
/// equal stamps can have different log positions.
fn join_buckets(existing: StoredBucket, incoming: &StoredBucket) -> StoredBucket {
    let mut merged = merge_bucket(Some(&existing), incoming).merged;
    (merged.origin, merged.cursors) = (origin_at(merged.row.updated.timestamp.raw()), seen(&[]));
    merged
}

/// Generates registers: named values, each with the stamp of its last change. The ranges of names and stamps are small,
/// so that equal names and stamps occur. Each value is derived from its stamp.
fn any_registers() -> impl Strategy<Value = Registers<u64>> {
    proptest::collection::btree_map("[abc]", 1u64..9, 0..4).prop_map(|names| {
        let register = |raw: u64| Register { value: (!raw.is_multiple_of(3)).then_some(raw), changed: stamp(raw, 1) };
        names.into_iter().map(|(name, raw)| (name, register(raw))).collect()
    })
}

fn mapped<T>(registers: &Registers<u64>, value: impl Fn(u64) -> T) -> Registers<T> {
    let map = |register: &Register<u64>| Register { value: register.value.map(&value), changed: register.changed };
    registers.iter().map(|(name, register)| (name.clone(), map(register))).collect()
}

fn any_user() -> impl Strategy<Value = UserRow> {
    let registers = (any_registers(), any_registers(), any_registers(), any_registers());
    (1u64..9, registers).prop_map(|(raw, (keys, policies, attached, groups))| {
        let changed = |registers: &Registers<u64>| registers.values().map(|register| register.changed).max();
        let all = [changed(&keys), changed(&policies), changed(&attached), changed(&groups), Some(stamp(raw, 1))];
        UserRow {
            name: "a".to_owned(),
            profile: Profile { id: format!("{raw}"), ..Profile::default() },
            profile_changed: stamp(raw, 1),
            creation: None,
            access_keys: mapped(&keys, |raw| AccessKey {
                secret_key: Secret(raw.to_string()),
                active: true,
                created_unix_ms: raw,
                after: Vec::new(),
            }),
            standing: Register {
                value: Some(crate::Standing {
                    is_disabled: raw.is_multiple_of(2),
                    disabled: stamp(raw, 1),
                    revived: Default::default(),
                }),
                changed: stamp(raw, 1),
            },
            policies: mapped(&policies, |raw| raw.to_string()),
            attached: mapped(&attached, |_| ()),
            groups: mapped(&groups, |_| ()),
            updated: all.into_iter().flatten().max().unwrap(),
        }
    })
}

proptest! {
    #[test]
    fn merge_is_commutative_associative_and_idempotent(
        a in any_annotated(), b in any_annotated(), c in any_annotated()
    ) {
        let (ab, ba) = (join(Some(a.clone()), b.clone()), join(Some(b.clone()), a.clone()));
        prop_assert_eq!(&ab, &ba);
        let left = join(Some(ab.clone()), c.clone());
        let right = join(Some(a.clone()), join(Some(b.clone()), c.clone()));
        prop_assert_eq!(&left, &right);
        prop_assert_eq!(join(Some(a.clone()), a.clone()), a.clone());
        prop_assert_eq!(join(Some(ab.clone()), a), ab);
        // An imported row loses against every row that is not imported, regardless of stamps.
        let rank = |version: &ObjectVersion| (!version.is_imported(), version.stamp);
        prop_assert_eq!(rank(&left), rank(&b).max(rank(&c)).max(rank(&ba)));
    }

    #[test]
    fn conflict_detection_does_not_depend_on_the_order(a in any_version(), b in any_version()) {
        let concurrent = |outcome| match outcome {
            Merge::Incoming { concurrent } | Merge::Existing { concurrent } => concurrent,
            Merge::Same | Merge::Joined(_) => false,
        };
        prop_assert_eq!(concurrent(merge(Some(&a), &b)), concurrent(merge(Some(&b), &a)));
    }

    #[test]
    fn merge_bucket_is_commutative_associative_and_idempotent(a in any_bucket(), b in any_bucket(), c in any_bucket()) {
        let ab = join_buckets(a.clone(), &b);
        prop_assert_eq!(&ab, &join_buckets(b.clone(), &a));
        prop_assert_eq!(join_buckets(ab.clone(), &c).row, join_buckets(a.clone(), &join_buckets(b.clone(), &c)).row);
        prop_assert_eq!(&merge_bucket(Some(&a), &a).merged, &a);
        prop_assert_eq!(join_buckets(ab.clone(), &a).row, ab.row);
        prop_assert_eq!(merge_bucket(None, &a).merged, a);
    }

    #[test]
    fn lost_bucket_settings_do_not_depend_on_the_order(a in any_bucket(), b in any_bucket()) {
        let (ab, ba) = (merge_bucket(Some(&a), &b), merge_bucket(Some(&b), &a));
        prop_assert_eq!(ab.lost, ba.lost);
        prop_assert_eq!(ab.lost_settings, ba.lost_settings);
    }

    #[test]
    fn merge_user_is_commutative_associative_and_idempotent(a in any_user(), b in any_user(), c in any_user()) {
        let ab = merge_user(Some(&a), &b);
        prop_assert_eq!(&ab, &merge_user(Some(&b), &a));
        prop_assert_eq!(merge_user(Some(&ab), &c), merge_user(Some(&a), &merge_user(Some(&b), &c)));
        prop_assert_eq!(&merge_user(Some(&a), &a), &a);
        prop_assert_eq!(&merge_user(Some(&ab), &a), &ab);
        prop_assert_eq!(&merge_user(None, &a), &a);
        for (name, register) in &ab.access_keys {
            let either = [a.access_keys.get(name), b.access_keys.get(name)];
            prop_assert_eq!(either.into_iter().flatten().map(|one| one.changed).max(), Some(register.changed));
        }
    }

    #[test]
    fn merge_group_is_commutative_and_idempotent(
        a in any_registers(), b in any_registers(), x in 1u64..9, y in 1u64..9
    ) {
        let group = |policies: &Registers<u64>, raw: u64| GroupRow {
            name: "g".to_owned(),
            state: if raw.is_multiple_of(2) { UserState::Active } else { UserState::Deleted },
            state_changed: stamp(raw, 1),
            policies: mapped(policies, |raw| raw.to_string()),
            updated: stamp(9, 1),
        };
        let (a, b) = (group(&a, x), group(&b, y));
        let ab = merge_group(Some(&a), &b);
        prop_assert_eq!(&ab, &merge_group(Some(&b), &a));
        prop_assert_eq!(&merge_group(Some(&ab), &b), &ab);
        prop_assert_eq!(ab.state_changed, a.state_changed.max(b.state_changed));
    }
}

#[test]
fn writes_conflict_only_if_the_winner_had_not_seen_the_loser() {
    let object = || VersionKind::Object(body(1));
    let existing = version(stamp(10, 1), 7, &[], object());
    let knew = version(stamp(20, 2), 1, &[(1, 7)], object());
    let did_not = version(stamp(20, 2), 1, &[(1, 6)], object());
    assert_eq!(merge(Some(&existing), &knew), Merge::Incoming { concurrent: false });
    assert_eq!(merge(Some(&existing), &did_not), Merge::Incoming { concurrent: true });
    assert_eq!(merge(Some(&knew), &existing), Merge::Existing { concurrent: false });
    assert_eq!(merge(Some(&did_not), &existing), Merge::Existing { concurrent: true });
    let same_origin = version(stamp(20, 1), 8, &[], object());
    assert_eq!(merge(Some(&existing), &same_origin), Merge::Incoming { concurrent: false });
    let delete = |raw, dc| version(stamp(raw, dc), 1, &[], VersionKind::Tombstone);
    assert_eq!(merge(Some(&delete(1, 1)), &delete(2, 2)), Merge::Incoming { concurrent: false });
    assert_eq!(merge(Some(&existing), &delete(11, 2)), Merge::Incoming { concurrent: true });
}
