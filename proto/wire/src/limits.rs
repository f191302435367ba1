//! Limits of the internal protocol, in bytes unless the name says otherwise. If a message exceeds its limit, the
//! receiver responds with RESOURCE_EXHAUSTED without reading the message.

use meridian_types::limits::LOG_ENTRY_SIZE_MAX;

/// Largest raft message: some small entries, and one with the largest row. Above tonic's 4 MiB default.
pub const RAFT_MESSAGE_SIZE_MAX: usize = 128 << 20;
/// Largest message of the replication service: the batches of many partitions in one response.
pub const REPLICATION_MESSAGE_SIZE_MAX: usize = 128 << 20;
/// Maximum size of the entries that a pull (one datacenter's request for the log entries of another) may request in one
/// response. A response may exceed this size by one entry, and still fits into a message.
pub const PULL_SIZE_MAX: usize = 16 << 20;
/// Maximum size of the `EntryBlock` in one partition's batch, before compression. It has room for the largest entry and
/// the framing. An entry is always sent whole, even if it exceeds the size limit of a batch.
pub const ENTRIES_SIZE_MAX: usize = LOG_ENTRY_SIZE_MAX + (1 << 20);
/// The size at which a page of a list, or a part of a reply, ends. A page may exceed it by one row.
pub const PAGE_SIZE_MAX: usize = 512 << 10;
/// Largest reply that arrives in parts: the mirrors of more than ten million volumes.
pub const JOINED_REPLY_SIZE_MAX: usize = 1 << 30;
/// Longest text for an operator (a refusal, a reason) that is accepted from a peer.
pub const DETAIL_LENGTH_MAX: usize = 512;

/// HTTP/2 flow-control window of one stream: 8 MiB sustain 40 MB/s at a round-trip time of 200 ms.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// HTTP/2 flow-control window of one connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Maximum number of connections at the gRPC port. Every other node of the cluster needs a few.
pub const CONNECTIONS_MAX: usize = 1024;
/// Maximum number of TLS handshakes in progress, at the gRPC port and at the bulk port each.
pub const HANDSHAKES_MAX: usize = CONNECTIONS_MAX / 2;
/// Maximum number of requests that one connection may have open at a server.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 1024;
/// Largest header list of an internal request.
pub const HEADER_LIST_SIZE_MAX: u32 = 16 << 10;

const _: () = assert!(PULL_SIZE_MAX + ENTRIES_SIZE_MAX < REPLICATION_MESSAGE_SIZE_MAX);
const _: () = assert!(PULL_SIZE_MAX + ENTRIES_SIZE_MAX < RAFT_MESSAGE_SIZE_MAX);

/// The size of the next page. In a simulation it is small and random, because the lists there are short.
pub fn page_size() -> usize {
    if meridian_env::simulation::is_simulated() { 64 << meridian_env::entropy::below(9) } else { PAGE_SIZE_MAX }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    /// What limits each repeated field, other than the size of the store (no-message-grows-with-the-store).
    const BOUNDS: [(&str, &str); 6] = [
        (
            "the datacenters, nodes or partitions",
            "BacklogRequest.arrived BacklogReply.partitions CopyPartitionReply.logs DatacentersReply.rows \
             DatacentersReply.silent RemainsReply.applied PullLogsRequest.cursors PullLogsReply.batches \
             KnownLists.versions VolumesReply.deletes_tokens VolumeInfo.stored_in VolumeInfo.coded_in \
             VolumeInfo.filling_in NodeVolumesReply.lags NodeVolumesReply.changes NodeChanges.lags StatusReply.sources \
             StatusReply.heads StatusReply.mirrored_to StatusReply.bytes_to_mirror RebuildStatus.missing \
             MissingVolumes.mirrors SourceStatus.durable SourceStatus.applied WriteFreezeReply.positions \
             WriteFreezeReply.applied OwedMirrorsReply.owed",
        ),
        (
            "a page",
            "ListPage.rows ReadViewReply.rows ConflictsReply.conflicts EntryBlock.entries Frames.frames \
             CompareNeedlesRequest.bounds CompareNeedlesReply.counts CompareNeedlesReply.sums CompareNeedlesReply.keys \
             CompareNeedlesReply.offsets",
        ),
        (
            "its reply is sent in parts",
            "RemainsReply.mirrors MirrorsReply.mirrors NodeVolumesReply.volumes NodeChanges.files NodeChanges.removed",
        ),
        ("one volume", "VolumeFiles.files UsedNeedles.key_steps"),
        ("the volumes that are or were open", "VolumesReply.volumes SweepReply.doubts"),
        ("the buckets with a loss budget", "StatusReply.budget_events"),
    ];

    #[test]
    fn every_repeated_field_has_a_known_bound() {
        let files = [
            include_str!("../proto/common.proto"),
            include_str!("../proto/comparison.proto"),
            include_str!("../proto/raft.proto"),
            include_str!("../proto/recovery.proto"),
            include_str!("../proto/replication.proto"),
            include_str!("../proto/secrets.proto"),
            include_str!("../proto/streams.proto"),
        ];
        let (mut found, mut message) = (BTreeSet::new(), "");
        for line in files.iter().flat_map(|file| file.lines()) {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["message", name, ..] => message = name,
                ["repeated", _, field, ..] => _ = found.insert(format!("{message}.{field}")),
                _ => {}
            }
        }
        let known = BOUNDS.iter().flat_map(|(_, fields)| fields.split_whitespace());
        assert_eq!(found, known.map(str::to_owned).collect());
    }
}
