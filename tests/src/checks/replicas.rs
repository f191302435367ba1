//! Compares the volume files of a datacenter's replicas byte for byte. Gaps are ignored. A gap is a byte range that
//! held deleted needles (blobs) and was returned to the file system.
//!
//! Invariants: the comparison fails if a volume is neither open (accepting appends) nor sealed (closed at its final
//! length), if a file is missing, or if a sealed file is too short; the error names the difference.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::cluster::{Cluster, wait_until};

/// How long the sealing and repair of volumes may take on a busy machine.
const SETTLE_DEADLINE: Duration = Duration::from_secs(90);
const FILE_HEADER_SIZE: usize = 64;
/// The size of the header of a needle or of a gap.
const HEADER_SIZE: usize = 32;

/// The volumes of a datacenter, as listed by a node.
///
/// # Errors
/// The node does not respond.
pub fn volumes(cluster: &Cluster, node: &str) -> Result<Vec<Value>> {
    let output = cluster.cli_at(node, &["volume", "list", "--json"])?;
    ensure!(output.status.success(), "volume list: {}", String::from_utf8_lossy(&output.stderr));
    let listed: Value = serde_json::from_slice(&output.stdout)?;
    Ok(listed.as_array().context("a list of volumes")?.clone())
}

/// The data file of a volume on a node.
///
/// # Errors
/// The node has no data file for this volume.
pub fn data_file(cluster: &Cluster, node: &str, volume: &Value) -> Result<PathBuf> {
    let directory = cluster.node_directory(node).join("data").join("volumes");
    let stem = format!("{volume}-");
    let files = std::fs::read_dir(&directory)?.filter_map(|entry| Some(entry.ok()?.path()));
    let is_of_volume = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.starts_with(&stem) && name.ends_with(".data")
    };
    let found = files.into_iter().find(is_of_volume);
    found.with_context(|| format!("{node} has no file of volume {volume}"))
}

/// Waits until every volume of the node's datacenter is open or sealed, and all replicas of each volume have the same
/// bytes. Sealed volumes are compared completely, and open ones up to the length of the shortest replica. No client may
/// write during the wait. Returns the number of pairs of replicas that were compared.
///
/// # Errors
/// Some replicas still differ after the timeout.
pub async fn replicas_become_equal(cluster: &Cluster, node: &str) -> Result<usize> {
    let (mut compared, mut differs) = (0, None);
    let waited = wait_until("equal replicas", SETTLE_DEADLINE, async || match compare(cluster, node) {
        Ok(count) => {
            compared = count;
            true
        }
        Err(error) => {
            differs = Some(error);
            false
        }
    });
    match (waited.await, differs) {
        (Ok(()), _) => Ok(compared),
        (Err(error), differs) => bail!("{error}: {differs:?}"),
    }
}

fn little_endian(bytes: &[u8]) -> usize {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte))
}

/// The bytes of a volume file as if it had not been packed: each packed run of needles is at its offset, and there are
/// gaps between the runs. See docs/formats/volume.md for the format.
fn unpacked(data_file: &Path) -> Result<Vec<u8>> {
    const PAGE_SIZE: usize = 4096;
    let mut bytes = std::fs::read(data_file)?;
    let places = ["a", "b"].into_iter().filter_map(|name| {
        let places = std::fs::read(data_file.with_extension(format!("places-{name}1"))).ok()?;
        Some((little_endian(places.get(104..112)?), name, places))
    });
    let Some((through, name, places)) = places.max() else { return Ok(bytes) };
    let packed = std::fs::read(data_file.with_extension(format!("packed-{name}")))?;
    bytes.resize(bytes.len().max(through), 0);
    let entries = places.chunks_exact(PAGE_SIZE).skip(1).flat_map(|page| page[16..].chunks_exact(16));
    let runs = entries
        .take(little_endian(&places[72..80]))
        .map(|entry| (little_endian(&entry[..8]), little_endian(&entry[8..12]) * 8, little_endian(&entry[12..])));
    let mut at = FILE_HEADER_SIZE;
    for (offset, place, length) in runs.chain([(through, 0, 0)]) {
        if at < offset {
            bytes[at + 4..at + 6].copy_from_slice(b"Mg");
            bytes[at + 8..at + 16].copy_from_slice(&(offset as u64).to_le_bytes());
        }
        at = offset + length;
        bytes[offset..at].copy_from_slice(packed.get(place..place + length).context("the packed file is too short")?);
    }
    Ok(bytes)
}

/// If a byte range is a gap in any of the files, sets that range to zero in all files. Gaps differ between replicas,
/// because each node frees the space of deleted needles independently.
fn clear_gaps(files: &mut [(String, Vec<u8>)]) {
    let gaps: Vec<Range<usize>> = files.iter().flat_map(|(_, bytes)| gaps(bytes)).collect();
    for (_, bytes) in files {
        for gap in &gaps {
            let end = gap.end.min(bytes.len());
            bytes[gap.start.min(end)..end].fill(0);
        }
    }
}

/// The byte ranges of the gaps in a volume file. See docs/formats/volume.md for the format.
fn gaps(bytes: &[u8]) -> Vec<Range<usize>> {
    const BLOCK_SIZE: usize = 64 << 10;
    let (mut at, mut gaps) = (FILE_HEADER_SIZE, Vec::new());
    while let Some(header) = bytes.get(at..at + HEADER_SIZE) {
        let number = |field: Range<usize>| little_endian(&header[field]);
        at = match &header[4..6] {
            b"Mg" => {
                gaps.push(at..number(8..16));
                number(8..16)
            }
            b"Mn" => {
                let length = number(20..24);
                let table = if length > BLOCK_SIZE { length.div_ceil(BLOCK_SIZE) * 4 } else { 0 };
                at + (HEADER_SIZE + table + length).next_multiple_of(8)
            }
            _ => return gaps,
        };
    }
    gaps
}

fn compare(cluster: &Cluster, node: &str) -> Result<usize> {
    let mut compared = 0;
    for volume in volumes(cluster, node)? {
        let sealed = volume["state"] == "sealed";
        ensure!(sealed || volume["state"] == "open", "the volume is neither open nor sealed: {volume:#}");
        let mut files: Vec<(String, Vec<u8>)> = Vec::new();
        for copy in volume["copies"].as_array().context("copies")?.iter().filter(|copy| copy["role"] != "mirror") {
            let name = copy["node"].as_str().context("a copy has a node")?;
            files.push((name.to_owned(), unpacked(&data_file(cluster, name, &volume["volume"])?)?));
        }
        let shortest = files.iter().map(|(_, bytes)| bytes.len()).min().context("a volume has a replica")?;
        if sealed {
            let ended = volume["committed"].as_u64().context("a sealed volume has a length")?;
            ensure!(shortest as u64 == ended, "a file has {shortest} bytes: {volume:#}");
            ensure!(files.iter().all(|(_, bytes)| bytes.len() == shortest), "the lengths differ: {volume:#}");
        }
        clear_gaps(&mut files);
        for (name, bytes) in &files[1..] {
            let equal = bytes[..shortest] == files[0].1[..shortest];
            ensure!(equal, "{name} and {} differ: {volume:#}", files[0].0);
            compared += 1;
        }
    }
    Ok(compared)
}
