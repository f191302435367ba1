//! Golden bytes of a segment, and what damage does to them.

use meridian_types::LayoutId;

use super::*;

fn name() -> SegmentName {
    let layout = LayoutId { shared: 1, local: 2, random: 0x0a0b };
    SegmentName { volume: VolumeId::from_raw(769).unwrap(), layout, index: 3 }
}

fn needles(count: u64) -> Vec<IndexedNeedle> {
    (0..count).map(|at| IndexedNeedle::new(NeedleKey(10 + 2 * at), 4096 + at * 128, at * 128, 7)).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn the_header_has_golden_bytes_and_detects_every_flipped_bit() {
    let index = SegmentIndex { name: name(), needles: 5, position: 640 };
    let header = SegmentHeader { index, generation: FileGeneration(9), length: 4748, hash: [0xee; 32] };
    let bytes = header.encode();
    let fields = "6d65726964736567 01000000 01030000 09000000 01000000 02000000 03000000 \
                  0b0a000000000000 0500000000000000 8002000000000000 8c12000000000000";
    assert_eq!(hex(&bytes), format!("{}{}{}22132707", fields.replace(' ', ""), "ee".repeat(32), "00".repeat(28)));
    assert_eq!(SegmentHeader::decode(name(), &bytes), Some(header));
    assert_eq!(SegmentHeader::decode(SegmentName { index: 4, ..name() }, &bytes), None);
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(SegmentHeader::decode(name(), &damaged), None, "{bit}");
    }
}

#[test]
fn a_name_round_trips() {
    assert_eq!(name().to_string(), "769.1.2.0000000000000a0b.3");
    assert_eq!(SegmentName::parse(&name().to_string()), Some(name()));
}

#[test]
fn the_index_has_golden_bytes() {
    let bytes = SegmentIndex { name: name(), needles: 1, position: 128 }.encode(&needles(1));
    assert_eq!(hex(&bytes[..ENTRY_SIZE]), "0a00000000000000000200000000000007000000");
    assert_eq!(hex(&bytes[PAGE_SIZE - 4..]), "67d9be610a000000000000001df7690d");
}

#[test]
fn a_reference_has_golden_bytes_and_is_covered_by_the_checksum_of_its_needle() {
    use crate::format::needle::{NeedleHeader, encode_front, verify};
    let identity = FileIdentity { volume: name().volume, generation: FileGeneration(1) };
    let whole = |entry: &IndexedNeedle, data: &[u8; 7]| {
        let (cookie, stamp) = (Cookie(1), Timestamp::ZERO);
        let header = NeedleHeader { key: entry.key, cookie, length: 7, stamp, batch_first: false };
        Bytes::from([&encode_front(identity, entry.in_volume().start, &header, &[], data)[..], data, &[0]].concat())
    };
    let [other, original, mut copy] = needles(3)[..] else { unreachable!() };
    let bytes = whole(&copy, b"content");
    let reference = copy.refer_to(&original, &bytes);
    assert_eq!(hex(&reference), format!("{}1000000000000000", hex(&bytes[..32])));
    let index = SegmentIndex { name: name(), needles: 1, position: 0 };
    let page = index.encode(&[copy]);
    assert_eq!(hex(&page[..ENTRY_SIZE]), "0e00000000000000200200002000000007000080");
    assert_eq!(index.find(0, &page[..PAGE_SIZE], copy.key), Some(Some(copy)));
    assert_eq!((copy.reference(), copy.resolved(&reference).in_segment()), (256..296, original.in_segment()));
    assert_eq!(IndexedNeedle::with_header(&reference, whole(&original, b"content")), bytes);
    let misled = IndexedNeedle::with_header(&reference, whole(&other, b"another"));
    assert!(verify(identity, copy.in_volume().start, &misled).is_err());
}

#[test]
fn the_index_finds_each_key_unless_it_is_damaged_or_of_another_layout() {
    for count in [0, 1, PAGE_ENTRIES as u64, PAGE_ENTRIES as u64 + 1, 1000] {
        let (needles, index) = (needles(count), SegmentIndex { name: name(), needles: count, position: 0 });
        let bytes = index.encode(&needles);
        let part = |range: Range<u64>| &bytes[range.start as usize..range.end as usize];
        let first_keys = index.decode_first_keys(part(index.first_keys())).unwrap();
        for key in (0..2 * count + 20).map(NeedleKey) {
            let found = index.page_of(&first_keys, key).and_then(|it| index.find(it.start, part(it), key).unwrap());
            assert_eq!(found.as_ref(), needles.iter().find(|needle| needle.key == key));
        }
        if count > 0 {
            let layout = LayoutId { random: 1, ..name().layout };
            let other = SegmentIndex { name: SegmentName { layout, ..name() }, ..index };
            assert_eq!(other.find(0, &bytes[..PAGE_SIZE], NeedleKey(10)), None);
            let damaged = [&[bytes[0] ^ 1], &bytes[1..PAGE_SIZE]].concat();
            assert_eq!(index.find(0, &damaged, NeedleKey(10)), None);
        }
    }
}
