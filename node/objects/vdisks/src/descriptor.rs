//! What is stored about a disk, and how it may change (docs/formats/disk-descriptor.md).
//!
//! Invariants: generation and size only grow. A generation has one purpose: one attachment, one restore, or the
//! deletion.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use meridian_admin_api::{AttachVdisk, BLOCK_SIZE, DISK_SIZE_MAX, DetachVdisk, IMPORTER};
use meridian_index::{HoldId, Moment};
use meridian_object::{ObjectError, RefusalCode};
use meridian_types::{DatacenterId, Timestamp};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const VERSION: &str = "1 ";
const HOST_LENGTH_MAX: usize = 256;

/// The part that changes. It is in every snapshot and fork.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Descriptor {
    /// The id of the disk. A fork shows the descriptor of its parent at first, and may even copy it.
    pub disk: String,
    pub size: u64,
    pub owner: DatacenterId,
    pub generation: u64,
    pub state: State,
    /// The disk depends on the writes of earlier owners up to these times, also those of its ancestors' owners.
    pub needs: BTreeMap<DatacenterId, Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The disk has no descriptor of its own.
    Creating,
    Detached,
    Attached {
        host: String,
    },
    Restoring {
        snapshot: String,
        hold: HoldId,
    },
    /// It counts as `Detached` once the new owner has what the disk needs.
    Moving {
        from: DatacenterId,
    },
    Deleting,
}

/// The part that never changes. It is committed together with the bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub settings: Settings,
    pub source: Source,
    /// Applies until the disk has a descriptor.
    pub first: Descriptor,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub thick: bool,
    pub compressed: bool,
    pub encrypted: bool,
    pub kms_key: Option<String>,
    pub class: Option<String>,
    pub replica_code: Option<String>,
    pub remote_ack: bool,
    /// The failover datacenters and the first owner, or none.
    pub sites: BTreeSet<DatacenterId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    Empty,
    Clone { of: String },
    Failover { of: String, point_unix_ms: u64 },
}

impl Descriptor {
    pub fn new(size: u64, owner: DatacenterId) -> Self {
        Self { disk: String::new(), size, owner, generation: 0, state: State::Creating, needs: BTreeMap::new() }
    }

    pub fn with(&self, state: State) -> Self {
        Self { state, ..self.clone() }
    }

    pub fn attached(&self, request: &AttachVdisk, generation: u64) -> Result<Self, ObjectError> {
        let AttachVdisk { host, force, replaces, .. } = request;
        if !(1..=HOST_LENGTH_MAX).contains(&host.len()) || host.contains(char::is_control) {
            return Err(invalid("host", format!("use 1 to {HOST_LENGTH_MAX} bytes of printable text")));
        }
        match &self.state {
            State::Detached => {}
            _ if self.is_importing() && host != IMPORTER => return Err(self.busy()),
            State::Attached { host: old } if old == host || *force || *replaces == Some(self.generation) => {}
            _ => return Err(self.busy()),
        }
        Ok(Self { generation, ..self.with(State::Attached { host: host.clone() }) })
    }

    pub fn detached(&self, request: &DetachVdisk) -> Self {
        let is_meant = matches!(&self.state, State::Attached { host } if request.host.iter().all(|it| it == host))
            && request.generation.is_none_or(|it| it == self.generation);
        if is_meant { self.with(State::Detached) } else { self.clone() }
    }

    /// The greatest generation that must not write.
    pub fn ended_generation(&self) -> u64 {
        let is_open = matches!(self.state, State::Attached { .. } | State::Restoring { .. } | State::Deleting);
        self.generation.saturating_sub(is_open.into())
    }

    pub fn resized(&self, size: u64) -> Result<Self, ObjectError> {
        check_size(size, self.size)?;
        match self.state {
            State::Detached | State::Attached { .. } => Ok(Self { size, ..self.clone() }),
            _ => Err(self.busy()),
        }
    }

    /// Another restore is replaced only if it `is_stuck`. Otherwise two callers would cancel each other for ever.
    pub fn restoring(&self, state: State, generation: u64, is_stuck: bool) -> Result<Self, ObjectError> {
        match self.state {
            State::Detached => {}
            State::Restoring { .. } if is_stuck => {}
            _ => return Err(self.busy()),
        }
        Ok(Self { generation, ..self.with(state) })
    }

    /// `end` is above all writes of the disk.
    pub fn moved(&self, owner: DatacenterId, end: Timestamp) -> Result<Self, ObjectError> {
        self.check_detached()?;
        Ok(self.handed_to(owner, end).with(State::Moving { from: self.owner }))
    }

    /// `own` is not the owner only if the owner has left the cluster, together with its attachment.
    pub fn deleting(&self, own: DatacenterId, generation: u64) -> Result<Self, ObjectError> {
        match self.state {
            State::Attached { .. } | State::Moving { .. } if own == self.owner => Err(self.busy()),
            State::Deleting if own == self.owner => Ok(self.clone()),
            _ => Ok(Self { generation, owner: own, ..self.with(State::Deleting) }),
        }
    }

    /// The first descriptor of a fork at `moment`, which shows `self`.
    pub fn forked(&self, owner: DatacenterId, moment: &Moment) -> Self {
        // A new owner has written nothing while the descriptor is that of the move.
        let end = if matches!(self.state, State::Moving { .. }) { Timestamp::ZERO } else { moment.of(self.owner) };
        self.handed_to(owner, end).with(State::Creating)
    }

    fn handed_to(&self, owner: DatacenterId, end: Timestamp) -> Self {
        let mut next = Self { owner, ..self.clone() };
        next.needs.entry(self.owner).and_modify(|known| *known = end.max(*known)).or_insert(end);
        next
    }

    /// `watermark` is the time up to which the writes of a datacenter are present.
    pub fn has_needs(&self, watermark: impl Fn(DatacenterId) -> Timestamp) -> bool {
        self.needs.iter().all(|(writer, end)| watermark(*writer) >= *end)
    }

    /// The time up to which the writes of all owners are present. An owner writes only above `needs`.
    pub fn complete_through(&self, watermark: impl Fn(DatacenterId) -> Timestamp) -> Timestamp {
        let newest = self.needs.values().copied().fold(watermark(self.owner), Timestamp::max);
        let behind = self.needs.iter().filter(|(writer, end)| watermark(**writer) < **end);
        behind.map(|(writer, _)| watermark(*writer)).fold(newest, Timestamp::min)
    }

    /// Whether a moment that shows `self` shows a state that a crash could have left (`disks-are-never-mixed`).
    pub fn is_whole_at(&self, moment: &Moment) -> bool {
        self.check_settled().is_ok() && self.has_needs(|writer| moment.of(writer))
    }

    pub fn is_importing(&self) -> bool {
        matches!(&self.state, State::Attached { host } if host == IMPORTER)
    }

    pub fn check_settled(&self) -> Result<(), ObjectError> {
        match self.state {
            _ if self.is_importing() => Err(self.busy()),
            State::Detached | State::Attached { .. } | State::Moving { .. } => Ok(()),
            State::Creating | State::Restoring { .. } | State::Deleting => Err(self.busy()),
        }
    }

    pub fn check_detached(&self) -> Result<(), ObjectError> {
        if self.state == State::Detached { Ok(()) } else { Err(self.busy()) }
    }

    /// The refusal for a request that the state does not allow.
    pub fn busy(&self) -> ObjectError {
        conflict(match &self.state {
            State::Creating => "the disk is being created: repeat the command that created it".to_owned(),
            State::Detached => "the disk is detached".to_owned(),
            _ if self.is_importing() => {
                "the import of the disk is not complete: wait for it, repeat it, or detach and delete the disk"
                    .to_owned()
            }
            State::Attached { host } => format!("the disk is attached to {host}: see `meridian vdisk detach`"),
            State::Restoring { snapshot, .. } => {
                format!("the disk is being restored to {snapshot}: repeat `meridian vdisk restore` to finish that")
            }
            State::Moving { .. } => {
                "the disk is moving, and has not arrived completely: see `meridian replication status`".to_owned()
            }
            State::Deleting => "the disk is being deleted: repeat `meridian vdisk delete` to finish that".to_owned(),
        })
    }
}

pub fn check_size(size: u64, least: u64) -> Result<(), ObjectError> {
    if size == 0 || size > DISK_SIZE_MAX || !size.is_multiple_of(BLOCK_SIZE) {
        let reason = format!("use a multiple of {BLOCK_SIZE} bytes, up to {} TiB", DISK_SIZE_MAX >> 40);
        return Err(invalid("size", reason));
    }
    if size < least { Err(invalid("size", format!("a disk can't shrink: use at least {least} bytes"))) } else { Ok(()) }
}

/// The row that stores the text has the checksum.
pub fn encode(value: &impl Serialize) -> String {
    VERSION.to_owned() + &serde_json::to_string(value).expect("the keys of the maps are numbers")
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ObjectError> {
    let value = bytes.strip_prefix(VERSION.as_bytes()).and_then(|json| serde_json::from_slice(json).ok());
    value.ok_or_else(|| ObjectError::Storage("the descriptor of a disk is damaged, or from a newer release".to_owned()))
}

pub fn conflict(message: impl Into<String>) -> ObjectError {
    ObjectError::Refused { code: RefusalCode::OperationAborted, message: message.into() }
}

pub fn invalid(argument: &'static str, reason: impl ToString) -> ObjectError {
    ObjectError::InvalidArgument { argument, reason: reason.to_string() }
}
