//! The prefix of each kind of row, and the fields that follow it. The numbers in parentheses are lengths in bytes.
//!
//! Invariant: each kind has a prefix of its own, which is one byte long. So a scan of one kind meets no other.

macro_rules! prefixes {
    ($($(#[$comment:meta])* $name:ident = $prefix:literal;)*) => {
        $($(#[$comment])* pub(crate) const $name: &[u8] = $prefix;)*

        #[cfg(test)]
        const ALL: &[(&str, &[u8])] = &[$((stringify!($name), $name)),*];
    };
}

prefixes! {
    // The objects.

    /// `bucket(16) key 00 00`: the null version. `bucket(16) key 00 01 inverted stamp(9)`: a version, newest first.
    OBJECTS = b"o";
    /// As `OBJECTS`: a tombstone, outside the range that listings scan.
    TOMBSTONES = b"z";
    /// `stamp(9) row`: a tombstone whose log entry is gone, by its object's row key.
    DUE_TOMBSTONES = b"T";
    /// `bucket(16)`: the bucket holds versions here.
    VERSIONED = b"v";
    /// `bucket(16)`: a null version of the bucket has had a guard here.
    GUARDED_NULLS = b"G";
    /// `bucket(16) key 00 upload(16)`
    UPLOADS = b"u";
    /// `bucket(16) key 00 upload(16) number(2)`
    PARTS = b"p";
    /// `stamp(9) bucket(16) key 00`, then `00 superseded(9)` for a version, or `01 upload(16) number(2)` for a part.
    RECLAIM = b"q";
    /// `bucket(16) key 00 stamp(9)`: a superseded version whose last transition may be unknown in some datacenter.
    LATEST_LISTS = b"W";
    /// `loser(9) bucket(16) key 00`. The key is empty if a bucket row lost.
    CONFLICTS = b"k";
    /// `bucket(16) key 00 loser(9)`: no delete of the key has seen this loser.
    UNSEEN_LOSERS = b"*";
    /// `bucket(16)`: the number of conflicts that nobody has reviewed.
    UNREVIEWED = b"&";
    /// As `CONFLICTS`: a file of this datacenter that has lost, and is still to be copied beside the winner.
    LOST_FILES = b"!";
    /// `datacenter(1) stamp(9) bucket(16) key 00`: a write that was lost with this datacenter, and was reverted here.
    LOST_WRITES = b"X";
    /// `bucket(16)`: what the bucket stores here.
    USAGE = b"B";
    /// `bucket(16) minute(4)`: the writes and deletes of an earlier minute.
    ACTIVITY = b"<";
    /// `bucket(16)`: what lifecycle has found in the bucket's rows.
    LIFECYCLE_MARKS = b">";

    // The partition and its logs.

    /// The state of the partition.
    STATE = b"s";
    /// The stable times, and how far they have released rows.
    STABLE = b"t";
    /// The horizon of the search for unused needles.
    HORIZON = b"H";
    /// The last copy from another datacenter.
    COPY = b"F";
    /// `origin(1) incarnation(4) sequence(8)`: a log entry.
    LOGS = b"l";
    /// `origin(1)`: the last entry that was trimmed from a log.
    TRIMMED = b"r";
    /// `origin(1)`
    CURSORS = b"c";
    /// `request(16)`: the outcome of a request.
    REQUESTS = b"i";
    /// `slot(4)`: the ring that limits `REQUESTS`.
    REQUEST_SLOTS = b"j";
    /// `upload(16)`: the outcome of a completed upload.
    COMPLETIONS = b"m";
    /// `slot(4)`: the ring that limits `COMPLETIONS`.
    COMPLETION_SLOTS = b"n";

    // What refuses writes.

    /// `bucket(16)`
    WRITE_FREEZES = b"f";
    /// `bucket(16)`: the write freeze is open, and may still be lifted.
    OPEN_WRITE_FREEZES = b"e";
    /// The number of open write freezes.
    OPEN_WRITE_FREEZE_COUNT = b"Q";
    /// `bucket(16) datacenter(1)`: the bucket's home was taken over from that datacenter.
    TAKEOVERS = b"O";
    /// `bucket(16)`: the last handover of the right to decide conditional writes.
    MANDATES = b"#";
    /// How often `MANDATES` have changed here.
    MANDATE_CHANGES = b"$";
    /// `bucket(16)`: where the latest conditional writes came from.
    ASKER_RUNS = b"%";
    /// `bucket(16)`: the last restore that may no longer write.
    RESTORE_FENCES = b"[";
    /// `bucket(16)`: the fence of a virtual disk.
    VDISK_FENCES = b"]";

    // Renames.

    /// `bucket(16) key 00 stamp(9)`: the chunks of a version that is being renamed.
    PREPARED_MOVES = b"L";
    /// `bucket(16) key 00 stamp(9)`: the chunks of this version belong to another key.
    MOVED = b"M";
    /// `stamp(9) row`: the index of `MOVED` by the time of the move.
    MOVED_AT = b"N";
    /// `stamp(9) partition(2)`: whether the chunks of a prepared move were taken.
    DECISIONS = b"A";
    /// `datacenter(1) timestamp(8)`: the old names of the object that was written with this stamp.
    RENAMES = b"R";

    // History. A full copy sends rows in the order of their keys, and may continue from a later view. Changes and
    // retired chunks sort last, so that they cover the object rows and the reclaim queue that were sent before.

    /// The state of the partition's history.
    HISTORY_STATE = b"Y";
    /// `bucket(16) 00 timestamp(8) key`: a key to collect when the bucket's floor has reached this time.
    /// `bucket(16) 01 hold(16) key`: a key to collect when this hold is gone.
    COLLECTIONS = b"Z";
    /// As `OBJECTS`, followed by `inverted stamp(9)`.
    CHANGES = b"{";
    /// `bucket(16) key 00 volume(4) needle(8) n(1)`: retired chunks.
    RETIRED = b"|";
    /// `bucket(16) key`: the head of a key's history.
    HEADS = b"}";
    /// `stamp(9)`: the row key of the change that an open rename has written.
    OPEN_RENAMES = b"~";

    // Readers of the logs.

    /// `bucket(16) configuration`: how far a webhook has received the events of this partition.
    EVENT_PROGRESS = b"E";
    /// `backup(8)`
    BACKUP_PROGRESS = b"J";
    /// `backup(8) ff key`: a key that the backup has listed. `backup(8) state(1) time(8) key`: its place in the queue.
    BACKUP_KEYS = b"K";

    // The catalog. Holds sort after buckets, so that a full copy never brings the hold of a fork before the fork.

    /// `datacenter(1)`
    DATACENTERS = b"D";
    /// `name`
    BUCKETS = b"b";
    /// `bucket(16) name`: the name of a bucket by its id.
    BUCKET_NAMES = b"d";
    /// `set(1) owner 00 name`: a bucket of a set. `00 set(1) owner 00`: the size of the set.
    BUCKET_SETS = b"_";
    /// `name`: the fork that has the best claim to this name.
    FORK_CLAIMS = b"I";
    /// `name`: the same for virtual disks.
    VDISK_CLAIMS = b"V";
    /// `digest(1)`: the names that are reserved for a creation.
    RESERVATIONS = b"@";
    /// `bucket(16) hold(16)`: a hold, a window or a schedule.
    HOLDS = b"h";
    /// `bucket(16)`
    OPEN_RESTORES = b"U";
    /// `bucket(16)`: the last restore that has ended.
    ENDED_RESTORES = b"a";
    /// `name`
    USERS = b"w";
    /// `access key 00 user name`
    ACCESS_KEYS = b"y";
    /// `class(1) account 00 name`: an active row of `USERS`, with its size.
    MEMBERS = b"^";
    /// `field(1) text 00 name`: an active row of `USERS` with this id, e-mail address, tenant or name in its account.
    USER_FIELDS = b"`";
    /// `account`: the number and the size of its members.
    ACCOUNT_TOTALS = b"=";
    /// `name`
    GROUPS = b"g";
    /// How often users and groups have changed here.
    USER_CHANGES = b"x";
    /// `id`
    KMS_KEYS = b"P";
    /// `name`: a storage class.
    CLASSES = b"C";
    /// `name`: a remote store.
    REMOTES = b"S";
    /// `bucket`, in hex: the latest view of a bucket with failover.
    VIEWS = b"(";
    /// `bucket(16)`: the votes of this datacenter for the next view.
    VOTES = b")";
}

#[cfg(test)]
mod tests {
    use super::ALL;
    use crate::COPY_END;
    use crate::keys::successor;

    #[test]
    fn no_range_contains_another() {
        for (name, prefix) in ALL {
            let range = prefix.to_vec()..successor(prefix.to_vec());
            assert!(prefix.len() == 1 && range.end.as_slice() < COPY_END, "{name}");
            let inside: Vec<_> = ALL.iter().filter(|(_, other)| range.contains(&other.to_vec())).collect();
            assert_eq!(inside, [&(*name, *prefix)]);
        }
    }

    #[test]
    fn golden_bytes() {
        let all: Vec<u8> = ALL.iter().map(|(_, prefix)| prefix[0]).collect();
        assert_eq!(all, b"ozTvGupqWk*&!XB<>stHFlrcijmnfeQO#$%[]LMNARYZ{|}~EJKDbd_IV@hUawy^`=gxPCS()");
    }
}
