//! Converts the lists of a node's files to and from their messages.

use meridian_types::{Epoch, FileGeneration, NodeId, Timestamp, VolumeId};
use meridian_wire::fields;
use meridian_wire::replication::{self as wire, NodeChanges, NodeVersion, RemovedFile, ToldLag};

use crate::peers::file_list::{Changes, NodeFacts, NodeVolume, Version};

pub(crate) fn file_message(volume: VolumeId, sequence: u64, file: &NodeVolume) -> wire::NodeVolume {
    wire::NodeVolume {
        volume: volume.get(),
        generation: file.generation.0,
        committed_bytes: file.committed,
        closed: file.closed.raw(),
        mirror: file.mirror,
        sealed: file.sealed,
        live_bytes: file.live_bytes,
        occupied_bytes: file.occupied_bytes,
        code: file.code.encode(),
        epoch: file.epoch.0,
        needles: file.needles,
        deletes: file.deletes,
        sequence,
    }
}

fn file_of(message: &wire::NodeVolume) -> Result<NodeVolume, String> {
    Ok(NodeVolume {
        generation: FileGeneration(message.generation),
        epoch: Epoch(message.epoch),
        code: fields::code("code", &message.code).map_err(|error| error.to_string())?,
        committed: message.committed_bytes,
        closed: Timestamp::from_raw(message.closed),
        mirror: message.mirror,
        sealed: message.sealed,
        live_bytes: message.live_bytes,
        occupied_bytes: message.occupied_bytes,
        needles: message.needles,
        deletes: message.deletes,
    })
}

fn volume_of(raw: u32) -> Result<VolumeId, String> {
    fields::volume("volume", raw).map_err(|error| error.to_string())
}

pub(crate) fn version_message(node: NodeId, Version { boot_counter, sequence }: Version) -> NodeVersion {
    NodeVersion { node: node.0, boot_counter, sequence }
}

pub(crate) fn version_of(message: &NodeVersion) -> (NodeId, Version) {
    (NodeId(message.node), Version { boot_counter: message.boot_counter, sequence: message.sequence })
}

pub(crate) fn changes_message(node: NodeId, changes: &Changes, lags: Vec<ToldLag>) -> NodeChanges {
    let (mut files, mut removed) = (Vec::new(), Vec::new());
    for (volume, sequence, file) in &changes.files {
        match file {
            Some(file) => files.push(file_message(*volume, *sequence, file)),
            None => removed.push(RemovedFile { volume: volume.get(), sequence: *sequence }),
        }
    }
    let (after, forgotten, version) = (changes.after, changes.forgotten, Some(version_message(node, changes.version)));
    let NodeFacts { has_failed_disk, deletes_token } = changes.facts;
    NodeChanges { version, after, forgotten, files, removed, has_failed_disk, deletes_token, lags }
}

pub(crate) fn changes_of(message: &NodeChanges) -> Result<(NodeId, Changes), String> {
    let (node, version) = version_of(message.version.as_ref().ok_or("the changes of a node have no version")?);
    let files = message.files.iter().map(|file| (file.volume, file.sequence, Some(file_of(file))));
    let files = files.chain(message.removed.iter().map(|file| (file.volume, file.sequence, None)));
    let files = files.map(|(volume, sequence, file)| match (1..=version.sequence).contains(&sequence) {
        true => Ok((volume_of(volume)?, sequence, file.transpose()?)),
        false => Err(format!("a file of node {node} has the sequence {sequence}, outside its list")),
    });
    let facts = NodeFacts { has_failed_disk: message.has_failed_disk, deletes_token: message.deletes_token };
    let files = files.collect::<Result<_, _>>()?;
    Ok((node, Changes { version, after: message.after, forgotten: message.forgotten, facts, files }))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn changes_have_fixed_bytes_and_invalid_ones_are_refused() {
        let bytes = b"\x0a\x06\x08\x07\x10\x02\x18\x09\x10\x04\x18\x03\x22\x0d\x08\x81\x02\x18\x40\
            \x4a\x03000\xb0\x01\x09\x2a\x05\x08\x81\x04\x10\x05\x30\x01\x39\x0b\0\0\0\0\0\0\0";
        let message = NodeChanges::decode(&bytes[..]).unwrap();
        let (node, changes) = changes_of(&message).unwrap();
        assert_eq!((node, changes.version), (NodeId(7), Version { boot_counter: 2, sequence: 9 }));
        assert_eq!((changes.after, changes.forgotten, changes.facts.deletes_token), (4, 3, 11));
        let files: Vec<_> = changes.files.iter().map(|it| (it.0.get(), it.1, it.2.map(|it| it.committed))).collect();
        assert_eq!(files, [(0x101, 9, Some(64)), (0x201, 5, None)]);
        assert_eq!(changes_message(node, &changes, Vec::new()).encode_to_vec(), bytes);
        assert!(changes_of(&NodeChanges { version: None, ..message.clone() }).is_err());
        for (volume, sequence) in [(0, 5), (0x201, 0), (0x201, 10)] {
            let removed = vec![RemovedFile { volume, sequence }];
            assert!(changes_of(&NodeChanges { removed, ..message.clone() }).is_err());
        }
    }
}
