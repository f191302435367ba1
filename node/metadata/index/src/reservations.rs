//! The names that a creator asks the other datacenters for, and their reservations (docs/design/names.md).
//!
//! Invariants (`creators-ask-first`): a reservation is local to one catalog, and can only delay a creation. The rows of
//! reservations are at most 256.

use md5::{Digest, Md5};
use meridian_types::encoding::encode_message;
use meridian_types::{BucketName, DatacenterId, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::buckets::names::bucket;
use crate::buckets::row::BucketRow;
use crate::buckets::vdisks::names::disk;
use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Overlay};
use crate::record::{Row, read, row};
use crate::tables::kms_keys::KmsKeyRow;
use crate::tables::members;
use crate::tables::table::Table;
use crate::tables::user_fields::{Field, rows_with};
use crate::tables::users::MemberKind;

/// How long a reservation lasts, in milliseconds.
pub const RESERVATION_MS: u64 = 5_000;

/// A name that only one row of the catalog may have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UniqueName {
    /// Also that of a fork.
    Bucket(BucketName),
    Vdisk(BucketName),
    User(String),
    Group(String),
    /// `name` is in lower case.
    Member {
        account: String,
        kind: MemberKind,
        name: String,
    },
    KmsKey(String),
}

/// What a catalog knows of a name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameUse {
    pub holder: Option<NameHolder>,
    /// The number of deletions, as far as it is known. The reservation for a deleted row does not delay the next one.
    pub turn: u32,
}

/// The active row that has a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameHolder {
    /// The write that has given it the name, or a later one.
    pub since: Stamp,
    /// The owner of a bucket.
    pub account: Option<String>,
}

impl UniqueName {
    /// What identifies the reservation of this name.
    pub fn digest(&self, turn: u32) -> [u8; 16] {
        Md5::digest(encode_message(&(self, turn))).into()
    }

    pub(crate) fn use_in(&self, kv: &dyn KvRead) -> Result<NameUse, IndexError> {
        let of_bucket = |row: BucketRow, turn: u32| {
            let holder = row.is_active().then_some(NameHolder { since: row.created, account: Some(row.owner) });
            NameUse { holder, turn }
        };
        let since = |stamp: Stamp| NameUse { holder: Some(NameHolder { since: stamp, account: None }), turn: 0 };
        let found = match self {
            Self::Bucket(name) => bucket(kv, name)?.map(|row| (row.deletions, row)).map(|(n, row)| of_bucket(row, n)),
            Self::Vdisk(name) => disk(kv, name)?.map(|disk| of_bucket(disk.row, disk.label.turn + 1)),
            Self::User(name) => members::user_row(kv, name)?.map(|row| match row.is_active() {
                true => since(row.profile_changed),
                false => NameUse { holder: None, turn: row.next_turn() },
            }),
            Self::Group(name) => members::group(kv, name)?.map(|row| since(row.state_changed)),
            Self::Member { account, kind, name } => {
                let rows = rows_with(kv, Field::Called { account, kind: *kind, name })?;
                rows.iter().find(|row| row.profile.is_member()).map(|row| since(row.profile_changed))
            }
            Self::KmsKey(id) => KmsKeyRow::named(kv, id)?.map(|row| since(row.updated)),
        };
        Ok(found.unwrap_or_default())
    }
}

/// The reservations whose digests begin with the same byte: each with its datacenter and its end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reservations(pub(crate) Vec<([u8; 16], DatacenterId, Timestamp)>);

row!(Reservations, ReservationsRow);

/// Reserves a name for a datacenter. Returns false while another one has it.
pub(crate) fn reserve(
    view: &mut Overlay<'_>,
    digest: [u8; 16],
    by: DatacenterId,
    now: Timestamp,
) -> Result<bool, IndexError> {
    let row_key = keys::join(keys::RESERVATIONS, &[&digest[..1]]);
    let Reservations(mut all) = read(view, &row_key)?.unwrap_or_default();
    all.retain(|(name, holder, end)| *end > now && (*name, *holder) != (digest, by));
    let is_free = all.iter().all(|(name, ..)| *name != digest);
    if is_free {
        all.push((digest, by, now.plus_ms(RESERVATION_MS)));
        view.put(row_key, Reservations(all).to_record());
    }
    Ok(is_free)
}
