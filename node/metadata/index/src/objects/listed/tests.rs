//! An object listing decodes only some fields of a row. Checks that these fields have the same values as when the whole
//! row is decoded.

use proptest::prelude::{Just, Strategy, any, prop_assert_eq, prop_oneof, proptest};

use crate::ids::VersionId;
use crate::objects::attributes::{Attributes, Change, Retention, RetentionMode};
use crate::objects::encryption::{Encryption, EncryptionMethod};
use crate::objects::listed::{ListedKind, ListedVersion};
use crate::objects::row::{Checksum, ChecksumAlgorithm, ObjectBody, ObjectVersion, Original, PartSize, VersionKind};
use crate::record::Row;
use crate::testing::{chunk, key, origin_at, seen, stamp};

fn text() -> impl Strategy<Value = Option<String>> {
    proptest::option::of("[a-zé]{0,6}")
}

fn pairs() -> impl Strategy<Value = Vec<(String, String)>> {
    proptest::collection::vec(("[a-z]{1,4}", "[a-zé]{0,4}"), 0..3)
}

fn attributes() -> impl Strategy<Value = Attributes> {
    let texts = (text(), text(), text(), text(), text(), text());
    let more = (text(), text(), text(), text(), proptest::option::of(any::<bool>()), any::<bool>());
    (texts, pairs(), pairs(), more).prop_map(|(texts, user_metadata, tags, more)| Attributes {
        content_type: texts.0,
        cache_control: texts.1,
        content_disposition: texts.2,
        content_encoding: texts.3,
        content_language: texts.4,
        expires: texts.5,
        user_metadata,
        tags,
        website_redirect: more.0,
        storage_class: more.1,
        owner: more.2,
        acl: more.3,
        retention: more.4.map(|_| Retention { mode: RetentionMode::Governance, until_unix_ms: 1 << 40 }),
        legal_hold: more.4,
        encryption: more.5.then(|| {
            let method = EncryptionMethod::Managed { version: 3 };
            Box::new(Encryption { method, sealed_key: vec![5; 61], positions: Vec::new() })
        }),
    })
}

fn body() -> impl Strategy<Value = ObjectBody> {
    let etag = prop_oneof![Just("ab".repeat(16)), Just(format!("{}-12", "0d".repeat(16))), Just("odd".to_owned())];
    let part = (1u16..9, any::<u64>(), proptest::option::of(proptest::collection::vec(any::<u8>(), 0..9)))
        .prop_map(|(number, size, checksum)| PartSize { number, size, checksum });
    let algorithm = prop_oneof![Just(ChecksumAlgorithm::Crc32), Just(ChecksumAlgorithm::Sha256)];
    let checksum = (algorithm, proptest::collection::vec(any::<u8>(), 0..33), any::<bool>())
        .prop_map(|(algorithm, value, composite)| Checksum { algorithm, value, composite });
    let lists = (0u64..4, proptest::collection::vec(part, 0..3), proptest::collection::vec(checksum, 0..3));
    (any::<u64>(), etag, attributes(), lists, 0u8..3).prop_map(
        |(size, etag, attributes, (chunks, parts, checksums), annotated)| {
            let chunks = (0..chunks).map(|number| chunk(number, 9)).collect();
            let mut body = ObjectBody { size, etag, attributes, chunks, parts, checksums, annotations: None };
            if annotated > 0 {
                body.annotations.get_or_insert_default().set(stamp(7, 1), Change::LegalHold(true));
            }
            if annotated > 1 {
                let metadata = vec![("mode".to_owned(), "33188".to_owned())];
                body.annotations.get_or_insert_default().set(stamp(8, 1), Change::Metadata(metadata));
            }
            body
        },
    )
}

fn version() -> impl Strategy<Value = ObjectVersion> {
    let kind = prop_oneof![
        8 => body().prop_map(VersionKind::Object),
        1 => Just(VersionKind::DeleteMarker),
        1 => Just(VersionKind::Tombstone),
    ];
    let original = (proptest::option::of(any::<u64>()), text(), proptest::option::of(any::<u64>())).prop_map(
        |(modified_ms, version_id, restored)| {
            Box::new(Original { modified_ms, version_id, restored_at: restored.map(|raw| stamp(raw, 1)) })
        },
    );
    (any::<u32>(), any::<bool>(), proptest::option::of(original), kind).prop_map(|(raw, is_null, original, kind)| {
        let stamp = stamp(u64::from(raw), 2);
        let version = if is_null { VersionId::Null } else { VersionId::Stamp(stamp) };
        ObjectVersion {
            stamp,
            version,
            original,
            kind,
            origin: origin_at(3),
            cursors: seen(&[(1, 2)]),
            decided_in: None,
        }
    })
}

proptest! {
    #[test]
    fn header_decoding_matches_row_decoding(version in version(), flip in any::<proptest::sample::Index>()) {
        let row = version.to_record();
        let front = ListedVersion::from_row(&row).unwrap();
        prop_assert_eq!((front.stamp, front.modified_ms()), (version.stamp, version.modified_ms()));
        prop_assert_eq!(front.position(), version.position());
        match (front.kind, &version.kind) {
            (ListedKind::Object(front), VersionKind::Object(body)) => {
                let listed_object = front.into_listed(key("k"), version.stamp, version.modified_ms());
                let of = &body.attributes;
                prop_assert_eq!((listed_object.size, &listed_object.etag), (body.size, &body.etag));
                prop_assert_eq!(
                    (&listed_object.content_type, &listed_object.storage_class, &listed_object.owner),
                    (&of.content_type, &of.storage_class, &of.owner)
                );
                let checksums: Vec<_> = body.checksums.iter().map(|of| (of.algorithm, of.composite)).collect();
                let listed: Vec<_> = listed_object.checksums.iter().map(|of| (of.algorithm, of.composite)).collect();
                prop_assert_eq!(listed, checksums);
                prop_assert_eq!(listed_object.user_metadata, body.attributes_now().user_metadata);
            }
            (ListedKind::DeleteMarker, VersionKind::DeleteMarker)
            | (ListedKind::Tombstone, VersionKind::Tombstone) => {}
            (_, whole) => panic!("{whole:?} is listed as another kind"),
        }
        // Damage is detected anywhere in the row, even in fields that a listing does not decode.
        let mut damaged = row;
        let bit = flip.index(damaged.len() * 8);
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(ListedVersion::from_row(&damaged).is_err());
    }
}
