//! Tests of types that have grown, against the types that an older release has.

use proptest::prelude::{prop_assert_eq, proptest};
use serde::{Deserialize, Serialize};

use super::*;

const ARTIFICIAL: u16 = FeatureLevel::ARTIFICIAL.0;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Released {
    first: u8,
    last: u8,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Grown {
    first: u8,
    #[serde(with = "FieldSince::<2>")]
    added: Option<u8>,
    #[serde(with = "FieldSince::<ARTIFICIAL>")]
    added_later: u8,
    last: u8,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Choice {
    Released(Grown),
    Added(#[serde(serialize_with = "VariantSince::<2>::serialize")] u8),
    #[serde(serialize_with = "VariantSince::<2>::unit")]
    AddedUnit,
}

fn grown(added: Option<u8>, added_later: u8) -> Grown {
    Grown { first: 7, added, added_later, last: 9 }
}

fn versioned(value: &impl Serialize) -> Vec<u8> {
    append_versioned(Vec::new(), value)
}

#[test]
fn a_value_without_additions_has_the_bytes_of_the_older_release() {
    let released = versioned(&vec![Released { first: 7, last: 9 }]);
    assert_eq!(versioned(&vec![grown(None, 0)]), released);
    assert_eq!(decode_versioned::<Vec<Grown>>(&released), Ok(vec![grown(None, 0)]));
    assert_eq!(encode_message(&grown(None, 0)), [7, 9]);
}

#[test]
fn one_addition_at_any_depth_sets_the_level_of_the_whole_value() {
    assert_eq!(versioned(&[grown(None, 0), grown(Some(5), 0)]), [2, 7, 0, 9, 7, 1, 5, 9]);
    assert_eq!(versioned(&[grown(Some(5), 0), grown(None, 4)]), [200, 7, 1, 5, 0, 9, 7, 0, 4, 9]);
    assert_eq!(hex::encode(encode_message(&grown(Some(5), 0))), "ffffffffffffffffffff0207010509");
    assert_eq!(measure(&grown(Some(5), 0)), Measured { size_bytes: 4, level: FeatureLevel(2) });
}

#[test]
fn a_new_variant_has_its_level() {
    let cases = [
        (Choice::Released(grown(None, 0)), vec![1, 0, 7, 9]),
        (Choice::Added(5), vec![2, 1, 5]),
        (Choice::AddedUnit, vec![2, 2]),
    ];
    for (choice, bytes) in cases {
        assert_eq!(versioned(&choice), bytes);
        assert_eq!(decode_versioned(&bytes), Ok(choice));
    }
}

#[test]
fn a_value_can_carry_a_level_without_bytes() {
    for level in [FeatureLevel::FIRST, FeatureLevel::NEWEST, FeatureLevel::ARTIFICIAL] {
        let bytes = versioned(&(AtLevel(level), 7u8));
        assert_eq!(bytes, [level.as_byte(), 7]);
        assert_eq!(decode_versioned(&bytes), Ok((AtLevel(level), 7u8)));
    }
}

#[test]
fn unknown_levels_and_further_bytes_are_refused() {
    for found in [0, FeatureLevel::NEWEST.as_byte() + 1, u8::MAX] {
        assert_eq!(decode_versioned::<u8>(&[found, 7]), Err(DecodeError::Level { found }));
        assert_eq!(decode_message::<u8>(&[&MESSAGE_MARK[..], &[found, 7]].concat()), Err(DecodeError::Level { found }));
    }
    assert_eq!(decode_versioned::<u8>(&[1, 7, 7]), Err(DecodeError::Trailing(1)));
    assert_eq!(decode_versioned::<u8>(&[]), Err(DecodeError::Empty));
}

#[test]
fn the_greatest_number_is_not_taken_for_the_mark_of_a_message() {
    assert_eq!(take_message(&[encode_message(&u64::MAX), vec![0xff; 9]].concat()), Ok((u64::MAX, &[0xff; 9][..])));
}

#[test]
fn a_type_with_additions_is_refused_without_a_level() {
    postcard::to_stdvec(&grown(None, 0)).unwrap_err();
    postcard::from_bytes::<Grown>(&[7, 9]).unwrap_err();
}

#[test]
fn the_levels_of_a_call_are_reported() {
    let (_, seen) = watch_levels(|| (decode_versioned::<Grown>(&[2, 7, 0, 9]), versioned(&grown(None, 4))));
    assert_eq!(seen, LevelsSeen { read: FeatureLevel(2), written: FeatureLevel::ARTIFICIAL });
    assert_eq!(watch_levels(|| ()).1, LevelsSeen { read: FeatureLevel::FIRST, written: FeatureLevel::FIRST });
}

proptest! {
    #[test]
    fn values_of_any_level_round_trip(fields: Vec<(Option<u8>, bool)>, tail: Vec<u8>) {
        let value: Vec<Grown> = fields.into_iter().map(|(added, is_later)| grown(added, is_later.into())).collect();
        prop_assert_eq!(decode_versioned::<Vec<Grown>>(&versioned(&value)), Ok(value.clone()));
        let message = [encode_message(&value), tail.clone()].concat();
        prop_assert_eq!(take_message::<Vec<Grown>>(&message), Ok((value, &tail[..])));
    }
}
