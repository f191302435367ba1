//! Tests of `reconcile` with arbitrary version histories at the source (the store that is imported) and in Meridian
//! ("here").

use meridian_object::imported_position;
use proptest::prelude::{Strategy, any, prop_assert, prop_assert_eq, proptest};

use super::*;

fn source(id: &str, modified_ms: u64, etag: Option<&str>) -> SourceVersion {
    let id = (id != "null").then(|| long(id));
    SourceVersion { id, modified_ms, etag: etag.map(str::to_owned), size: 10 }
}

/// Pads a version id to the length that other stores use. The import preserves an id of this length, but not a short
/// id.
fn long(id: &str) -> String {
    format!("{id:.>32}")
}

fn written(modified_ms: u64, etag: Option<&str>) -> HereVersion {
    let etag = etag.map(str::to_owned);
    HereVersion { version: VersionId::Null, modified_ms, etag, size: 7, is_imported: false, id: None }
}

/// Applies the steps of an import to the local versions, as `import_version` and `remove_import` do.
fn perform(here: &mut Vec<HereVersion>, steps: &[Step]) {
    for step in steps {
        match step {
            Step::Import { source, slot } => {
                let (modified_ms, etag, size) = (source.modified_ms, source.etag.clone(), source.size);
                let mut slot = *slot;
                while let ImportedSlot::Version { rank } = slot
                    && here.iter().any(|there| there.version == slot.version_id(modified_ms))
                {
                    slot = ImportedSlot::Version { rank: rank + 1 };
                }
                let version = slot.version_id(modified_ms);
                here.retain(|there| there.version != version);
                let id = source.id.as_deref().and_then(ImportedVersion::kept_id);
                here.push(HereVersion { version, modified_ms, etag, size, is_imported: true, id });
            }
            Step::Remove { version } => here.retain(|there| there.version != *version),
            Step::WriteBack { .. } | Step::DeleteBack { .. } => {}
        }
    }
    here.sort_by_key(|version| {
        let place = match version.version {
            VersionId::Stamp(place) => place,
            VersionId::Null if version.is_imported => imported_position(version.modified_ms, 0),
            VersionId::Null => imported_position(u64::MAX, u16::MAX),
        };
        std::cmp::Reverse(place)
    });
}

#[test]
fn versions_with_the_same_time_keep_their_order() {
    let versions =
        [source("d", 9, None), source("c", 5, Some("3")), source("b", 5, Some("2")), source("null", 5, None)];
    let slots = slots(&versions, &[]);
    let version = |rank| ImportedSlot::Version { rank };
    assert_eq!(slots, [version(1), version(2), version(1), ImportedSlot::Null]);
    let ids: Vec<_> = slots.iter().map(|slot| slot.version_id(5)).collect();
    assert!(matches!((ids[1], ids[2]), (VersionId::Stamp(newer), VersionId::Stamp(older)) if newer > older));
}

#[test]
fn a_new_version_sorts_first_even_if_an_older_version_with_the_same_time_was_removed() {
    let mut here = Vec::new();
    let all = [source("c", 5, Some("3")), source("b", 5, Some("2")), source("a", 5, Some("1"))];
    let steps = reconcile(&all[1..], &here, false);
    perform(&mut here, &steps);
    let steps = reconcile(&all[..2], &here, false);
    assert!(matches!(&steps[..], [Step::Import { .. }, Step::Remove { .. }]), "{steps:?}");
    perform(&mut here, &steps);
    assert_eq!(here.iter().map(|it| it.etag.as_deref().unwrap()).collect::<String>(), "32");
}

#[test]
fn a_deleted_key_is_never_visible_while_its_versions_are_imported() {
    let versions = [source("c", 5, None), source("b", 5, Some("2")), source("a", 4, Some("1"))];
    let mut here = Vec::new();
    for step in reconcile(&versions, &[], false) {
        perform(&mut here, &[step]);
        assert_eq!(here[0].etag, None);
    }
    assert_eq!(here.len(), versions.len());
}

#[test]
fn an_unversioned_object_follows_its_source_until_it_is_written_here() {
    let (old, new) = ([source("null", 5, Some("a"))], [source("null", 6, Some("b"))]);
    let mut here = Vec::new();
    let steps = reconcile(&old, &here, false);
    perform(&mut here, &steps);
    assert_eq!((here.len(), reconcile(&old, &here, false)), (1, Vec::new()));
    assert!(matches!(&reconcile(&new, &here, false)[..], [Step::Import { .. }]));
    assert_eq!(reconcile(&[], &here, false), [Step::Remove { version: VersionId::Null }]);
    for here in [[written(7, Some("c"))], [written(7, None)]] {
        assert_eq!((reconcile(&new, &here, false), reconcile(&[], &here, false)), (Vec::new(), Vec::new()));
    }
}

#[test]
fn seaweedfs_lists_large_objects_with_another_etag() {
    let here = |etag: &str| [HereVersion { is_imported: true, size: 10, ..written(5, Some(etag)) }];
    let there = |etag| [source("null", 5, Some(etag))];
    assert_eq!(reconcile(&there("aa-3"), &here("bb"), false), []);
    assert_eq!(reconcile(&there("aa-3"), &here("bb-3"), false).len(), 1);
    assert_eq!(reconcile(&there("aa"), &here("bb"), false).len(), 1);
}

#[test]
fn local_writes_and_deletes_are_written_back_to_the_source_once() {
    let there = [source("null", 5, Some("a"))];
    let write_back = |is_newer| [Step::WriteBack { size: 7, is_newer }];
    assert_eq!(reconcile(&there, &[written(7, Some("c"))], true), write_back(true));
    assert_eq!(reconcile(&[], &[written(7, Some("c"))], true), write_back(true));
    let written_back = [SourceVersion { size: 7, ..source("null", 8, Some("c")) }];
    assert_eq!(reconcile(&written_back, &[written(7, Some("c"))], true), []);
    // The source's object looks newer, but it may be an earlier local version whose write-back arrived late.
    assert_eq!(reconcile(&written_back, &[written(7, Some("d"))], true), write_back(false));
    assert_eq!(reconcile(&there, &[written(7, None)], true), [Step::DeleteBack { is_newer: true }]);
    assert_eq!(reconcile(&written_back, &[written(7, None)], true), [Step::DeleteBack { is_newer: false }]);
    assert_eq!(reconcile(&[], &[written(7, None)], true), []);
    let markers = [source("m", 8, None), source("v", 5, None)];
    let steps = reconcile(&markers, &[written(7, None)], true);
    assert!(matches!(&steps[..], [Step::Import { source, .. }] if *source == markers[1]), "{steps:?}");
}

/// If the source is a Meridian cluster, the import can't preserve the source's version ids. Versions are then
/// identified by content.
#[test]
fn removing_the_older_of_two_versions_with_the_same_time_keeps_the_newer() {
    let version = |id: &str, etag| SourceVersion { id: Some(id.to_owned()), ..source("", 5, Some(etag)) };
    let all = [version("2", "b"), version("1", "a")];
    let mut here = Vec::new();
    let steps = reconcile(&all, &here, false);
    perform(&mut here, &steps);
    let steps = reconcile(&all[..1], &here, false);
    assert!(matches!(&steps[..], [Step::Remove { .. }]), "{steps:?}");
    perform(&mut here, &steps);
    assert_eq!(here[0].etag.as_deref(), Some("b"));
}

fn any_source() -> impl Strategy<Value = Vec<SourceVersion>> {
    let version = (0u64..4, any::<bool>(), 0u8..4);
    (proptest::collection::vec(version, 0..6), any::<[bool; 2]>()).prop_map(|(versions, [has_null, has_long_ids])| {
        let mut versions: Vec<SourceVersion> = versions
            .into_iter()
            .enumerate()
            .map(|(number, (modified_ms, is_marker, etag))| SourceVersion {
                id: Some(if has_long_ids { long(&format!("v{number}")) } else { number.to_string() })
                    .filter(|_| number > 0 || !has_null),
                modified_ms,
                etag: (!is_marker).then(|| etag.to_string()),
                size: 3,
            })
            .collect();
        versions.sort_by_key(|version| std::cmp::Reverse(version.modified_ms));
        versions
    })
}

proptest! {
    #[test]
    fn local_versions_match_the_source_after_the_steps_are_applied(
        all in any_source(), some in any::<[bool; 6]>(), new in 0usize..6
    ) {
        let mut here = Vec::new();
        // Three states of the source: without its newest versions, complete, and with random versions removed.
        let left = all.iter().zip(some).filter(|(_, is_left)| *is_left).map(|(version, _)| version.clone());
        for source in [&all[new.min(all.len())..], &all[..], &left.collect::<Vec<_>>()[..]] {
            let steps = reconcile(source, &here, false);
            perform(&mut here, &steps);
            prop_assert_eq!(reconcile(source, &here, false), []);
            prop_assert_eq!(here.len(), source.len());
            let etags: Vec<_> = source.iter().map(|version| version.etag.clone()).collect();
            let is_versioned = source.iter().all(|version| version.id.is_some());
            prop_assert!(!is_versioned || etags == here.iter().map(|it| it.etag.clone()).collect::<Vec<_>>());
        }
    }

    #[test]
    fn nothing_that_was_written_here_is_changed(source in any_source(), is_marker in any::<bool>()) {
        let mut here = vec![written(99, (!is_marker).then_some("own"))];
        let steps = reconcile(&source, &here, false);
        perform(&mut here, &steps);
        prop_assert_eq!(&here[0], &written(99, (!is_marker).then_some("own")));
    }
}
