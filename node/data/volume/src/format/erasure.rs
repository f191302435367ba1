//! Reed-Solomon over GF(2^8), with the matrix of docs/formats/segments.md. Only this module knows the library.
//!
//! Each segment is a weighted sum of any `data` others. Encoding, decoding and repair all compute such a sum. Its
//! terms can be added in any order, so another datacenter adds up its own and sends a single piece.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_types::Ratio;
use parking_lot::Mutex;
use rustfs_erasure_codec::CodecOptions;
use rustfs_erasure_codec::galois_8::{ReedSolomon, mul_slice_xor};

/// The matrix of each ratio that was used. There are fewer than 500 ratios.
static CODECS: Mutex<BTreeMap<Ratio, Arc<ReedSolomon>>> = Mutex::new(BTreeMap::new());

/// The weight of each of `sources` in the sum that is the segment `target`. `None` unless `sources` are `data`
/// different segments of `ratio`.
pub fn weights(ratio: Ratio, sources: &[u8], target: u8) -> Option<Vec<u8>> {
    // One job, because the library would otherwise start threads of its own.
    let options = CodecOptions { max_parallel_jobs: 1, ..CodecOptions::default() };
    let new = || Arc::new(ReedSolomon::with_options(ratio.data(), ratio.parity(), options).expect("a ratio is valid"));
    let codec = Arc::clone(CODECS.lock().entry(ratio).or_insert_with(new));
    // If the sources are the unit vectors, the result is the vector of their weights.
    let mut segments: Vec<Option<Vec<u8>>> = vec![None; ratio.segments()];
    for (at, source) in sources.iter().enumerate() {
        *segments.get_mut(usize::from(*source))? = Some((0..sources.len()).map(|it| u8::from(it == at)).collect());
    }
    codec.reconstruct(&mut segments).ok().filter(|()| sources.len() == ratio.data())?;
    segments.get_mut(usize::from(target))?.take()
}

/// Adds `weight` times `piece` to `sum`. A shorter piece counts as padded with zeros, and a longer one is cut off.
pub fn add_weighted(sum: &mut [u8], weight: u8, piece: &[u8]) {
    let length = sum.len().min(piece.len());
    if length > 0 {
        mul_slice_xor(weight, &piece[..length], &mut sum[..length]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(ratio: Ratio, pieces: &[Vec<u8>], sources: &[u8], target: u8) -> Vec<u8> {
        let mut sum = vec![0; pieces[0].len()];
        for (source, weight) in sources.iter().zip(weights(ratio, sources, target).unwrap()) {
            add_weighted(&mut sum, weight, &pieces[usize::from(*source)]);
        }
        sum
    }

    fn encode(ratio: Ratio, mut pieces: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
        let data: Vec<u8> = (0..ratio.data() as u8).collect();
        (ratio.data()..ratio.segments()).for_each(|at| pieces.push(segment(ratio, &pieces, &data, at as u8)));
        pieces
    }

    /// The first vector is that of the test `testOneEncode` of Backblaze's JavaReedSolomon.
    #[test]
    fn the_matrix_is_fixed() {
        let pieces = encode(Ratio::new(5, 5).unwrap(), [[0, 1], [4, 5], [2, 3], [6, 7], [8, 9]].map(Vec::from).into());
        assert_eq!(pieces[5..], [[12, 13], [10, 11], [14, 15], [90, 91], [94, 95]]);
        let parity = |target| weights(Ratio::new(4, 2).unwrap(), &[0, 1, 2, 3], target).unwrap();
        assert_eq!([parity(4), parity(5)], [[27, 28, 18, 20], [28, 27, 20, 18]]);
    }

    #[test]
    fn every_loss_of_each_default_ratio_is_decoded() {
        for text in ["2+1", "3+2", "4+2", "6+3", "10+4", "5+4", "7+5"] {
            let ratio: Ratio = text.parse().unwrap();
            let data = (0..ratio.data()).map(|at| (0..67).map(|it| (it * 131 + at * 29 + it * at) as u8).collect());
            let pieces = encode(ratio, data.collect());
            for kept in (0..1_u32 << ratio.segments()).filter(|kept| kept.count_ones() as usize == ratio.data()) {
                let (sources, lost): (Vec<u8>, Vec<u8>) = (0..pieces.len() as u8).partition(|at| kept >> at & 1 == 1);
                for target in lost {
                    assert_eq!(
                        segment(ratio, &pieces, &sources, target),
                        pieces[usize::from(target)],
                        "{text} {kept:b}"
                    );
                }
            }
        }
    }

    #[test]
    fn sources_that_do_not_determine_a_segment_are_refused() {
        let ratio = Ratio::new(3, 2).unwrap();
        for (sources, target) in
            [(&[0, 1][..], 4), (&[0, 1, 1], 4), (&[0, 1, 5], 4), (&[0, 1, 2], 5), (&[0, 1, 2, 3], 4)]
        {
            assert_eq!(weights(ratio, sources, target), None, "{sources:?} {target}");
        }
    }
}
