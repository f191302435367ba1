//! The archive of the newest release has every kind of row, except those that `tests/releases/README.md` names.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use meridian_index::kv::Step;
use meridian_store::{GroupId, SharedMemory, Store};
use meridian_types::PartitionId;

const PREFIXES: &str = include_str!("../../../node/metadata/index/src/keys/prefixes.rs");
const PARTITIONS: [PartitionId; 3] = [PartitionId(0), PartitionId(1), PartitionId::CATALOG];

#[test]
fn the_archive_of_the_newest_release_has_every_kind_of_row() -> Result<()> {
    let (releases, directory) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("releases"), tempfile::tempdir()?);
    let archive = releases.join("0.1.0.tar.gz");
    ensure!(Command::new("tar").arg("xf").arg(archive).current_dir(&directory).status()?.success());
    let mut found = BTreeSet::new();
    for node in ["dc-a/dc-a-1", "dc-b/dc-b-1"] {
        let meta = directory.path().join("cluster").join(node).join("data/meta");
        let store = Store::open(&meta, &SharedMemory::new(8 << 20, 8 << 20))?;
        for partition in PARTITIONS {
            store.view(GroupId::partition(partition)).scan_from(b"", &mut |row, _| {
                found.extend(row.first().copied());
                Step::Next
            })?;
        }
    }
    let kinds = PREFIXES.lines().filter_map(|line| line.trim().split_once(" = b\""));
    let missing: BTreeSet<_> =
        kinds.filter(|(_, prefix)| !found.contains(&prefix.as_bytes()[0])).map(|it| it.0).collect();
    let readme = std::fs::read_to_string(releases.join("README.md"))?;
    let is_kind = |word: &&str| word.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
    let named: BTreeSet<_> = readme.split('`').skip(1).step_by(2).filter(is_kind).collect();
    ensure!(missing == named && found.len() > named.len(), "these kinds are missing: {missing:?}");
    Ok(())
}
