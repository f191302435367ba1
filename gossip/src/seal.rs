//! The sealed (encrypted and authenticated) datagram: its format, and the checks on reception (datagram-taken-once;
//! docs/formats/gossip.md).
//!
//! ```text
//! nonce 12 | AES-256-GCM( header 48 | a part of the message ) | tag 16
//!
//! header: version u8 | part u8 | parts u8 | datacenter u8 | node u32 | cluster 16 | boot counter u64
//!         | sequence u64 | sent at u64                                     (all numbers little-endian)
//! ```
//!
//! Everything except the nonce is encrypted, so an outsider learns neither which nodes communicate nor how often a node
//! has started. The version is first in the header, so that later versions may change the remaining fields. A message
//! that does not fit one datagram is sent in parts, each of which is sealed separately and has its own sequence number.
//!
//! This module reads no clock: the time is passed in. Invariants: the checks run in the order of `DropReason`, the
//! cheap ones first, and nothing is trusted before it is decrypted and authenticated; a sequence number is never reused
//! within one boot of a node.

use std::collections::BTreeMap;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::rand;
use meridian_types::{ClusterId, DatacenterId, NodeId, Timestamp};

use crate::counters::DropReason;
use crate::key::GossipKey;
use crate::replay::ReplayWindow;

const VERSION: u8 = 1;
const TAG_LENGTH: usize = 16;
const HEADER_LENGTH: usize = 48;
/// The bytes that the seal adds to a part of a message.
const OVERHEAD: usize = NONCE_LEN + HEADER_LENGTH + TAG_LENGTH;
/// The largest datagram, sent or accepted. It is half of UDP's maximum. A higher limit would gain little, because large
/// datagrams are split into IP fragments anyway. A datagram above the limit is dropped before decryption.
pub(crate) const DATAGRAM_SIZE_MAX: usize = 32 << 10;
const PART_SIZE_MAX: usize = DATAGRAM_SIZE_MAX - OVERHEAD;
/// Maximum number of parts of a message. This is enough for the gossip library chitchat, whose messages have at most
/// 65,507 bytes.
const PARTS_MAX: u8 = 3;
/// Largest message.
pub(crate) const MESSAGE_SIZE_MAX: usize = PART_SIZE_MAX * PARTS_MAX as usize;
/// Maximum number of senders whose replay windows are kept. A replay window records which sequence numbers were already
/// received. Beyond this number of senders, the sender that has been silent longest is evicted.
const SENDERS_MAX: usize = 4096;

/// Identifies the sender of a datagram: a node, and the number of times that this node has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sender {
    pub datacenter: DatacenterId,
    pub node: NodeId,
    pub boot_counter: u64,
}

impl Sender {
    fn id(&self) -> (DatacenterId, NodeId) {
        (self.datacenter, self.node)
    }
}

/// The fields that precede the message. They are encrypted together with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Header {
    part: u8,
    parts: u8,
    sender: Sender,
    cluster: ClusterId,
    sequence: u64,
    sent_at: Timestamp,
}

impl Header {
    fn encode(&self) -> [u8; HEADER_LENGTH] {
        let mut bytes = [0; HEADER_LENGTH];
        bytes[..4].copy_from_slice(&[VERSION, self.part, self.parts, self.sender.datacenter.get()]);
        bytes[4..8].copy_from_slice(&self.sender.node.0.to_le_bytes());
        bytes[8..24].copy_from_slice(&self.cluster.0);
        bytes[24..32].copy_from_slice(&self.sender.boot_counter.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.sent_at.raw().to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER_LENGTH]) -> Result<Self, DropReason> {
        if bytes[0] != VERSION {
            return Err(DropReason::Version);
        }
        let (part, parts) = (bytes[1], bytes[2]);
        if parts == 0 || parts > PARTS_MAX || part >= parts {
            return Err(DropReason::Malformed);
        }
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        Ok(Self {
            part,
            parts,
            sender: Sender {
                datacenter: DatacenterId::new(bytes[3]).map_err(|_| DropReason::Malformed)?,
                node: NodeId(u32::from_le_bytes(bytes[4..8].try_into().expect("four bytes"))),
                boot_counter: u64_at(24),
            },
            cluster: ClusterId(bytes[8..24].try_into().expect("sixteen bytes")),
            sequence: u64_at(32),
            sent_at: Timestamp::from_raw(u64_at(40)),
        })
    }
}

fn aead(key: &GossipKey) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.bytes()).expect("a GossipKey has the length of an AES-256 key"))
}

/// Why a message could not be sealed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SealError {
    #[error("a gossip message of {size_bytes} bytes is above the limit of {MESSAGE_SIZE_MAX}")]
    TooLarge { size_bytes: usize },
    #[error("the system's random number generator failed")]
    Randomness,
}

/// Seals the messages of this node in this boot.
pub(crate) struct Sealer {
    aead: LessSafeKey,
    cluster: ClusterId,
    sender: Sender,
    last_sequence: u64,
}

impl Sealer {
    pub(crate) fn new(key: &GossipKey, cluster: ClusterId, sender: Sender) -> Self {
        Self { aead: aead(key), cluster, sender, last_sequence: 0 }
    }

    /// Seals with another key from now on.
    pub(crate) fn use_key(&mut self, key: &GossipKey) {
        self.aead = aead(key);
    }

    /// Returns the datagrams of a message, to be sent in order.
    ///
    /// # Errors
    /// `TooLarge` above `MESSAGE_SIZE_MAX`, `Randomness`.
    #[allow(clippy::disallowed_methods, reason = "this crate can't use node/base/env, which is in a higher layer")]
    pub(crate) fn seal(&mut self, now: Timestamp, message: &[u8]) -> Result<Vec<Vec<u8>>, SealError> {
        if message.len() > MESSAGE_SIZE_MAX {
            return Err(SealError::TooLarge { size_bytes: message.len() });
        }
        let parts = message.len().div_ceil(PART_SIZE_MAX).max(1) as u8;
        (0..parts)
            .map(|part| {
                let start = usize::from(part) * PART_SIZE_MAX;
                let end = message.len().min(start + PART_SIZE_MAX);
                let mut nonce = [0; NONCE_LEN];
                rand::fill(&mut nonce).map_err(|_| SealError::Randomness)?;
                self.last_sequence += 1;
                let header = Header {
                    part,
                    parts,
                    sender: self.sender,
                    cluster: self.cluster,
                    sequence: self.last_sequence,
                    sent_at: now,
                };
                Ok(self.seal_part(nonce, &header, &message[start..end]))
            })
            .collect()
    }

    fn seal_part(&self, nonce: [u8; NONCE_LEN], header: &Header, part: &[u8]) -> Vec<u8> {
        let mut datagram = Vec::with_capacity(part.len() + OVERHEAD);
        datagram.extend_from_slice(&nonce);
        datagram.extend_from_slice(&header.encode());
        datagram.extend_from_slice(part);
        let tag = self
            .aead
            .seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut datagram[NONCE_LEN..])
            .expect("a datagram is far below the limit of AES-GCM");
        datagram.extend_from_slice(tag.as_ref());
        datagram
    }
}

/// The state kept for one sender: its replay window, and its partly received message, if any.
struct SenderState {
    window: ReplayWindow,
    /// The value of the datagram counter `Opener::taken` when this sender's last datagram arrived. The sender with the
    /// lowest value is evicted first.
    last: u64,
    pending: Option<Pending>,
}

struct Pending {
    next_sequence: u64,
    next_part: u8,
    parts: u8,
    message: Vec<u8>,
}

/// Opens (decrypts and checks) the datagrams that this node receives.
pub(crate) struct Opener {
    /// Holds several keys during a key rotation.
    aeads: Vec<LessSafeKey>,
    cluster: ClusterId,
    own: (DatacenterId, NodeId),
    clock_difference_ms_max: u64,
    senders: BTreeMap<(DatacenterId, NodeId), SenderState>,
    taken: u64,
}

impl Opener {
    pub(crate) fn new(key: &GossipKey, cluster: ClusterId, own: Sender, clock_difference_ms_max: u64) -> Self {
        let (aeads, senders) = (vec![aead(key)], BTreeMap::new());
        Self { aeads, cluster, own: own.id(), clock_difference_ms_max, senders, taken: 0 }
    }

    /// From now on, accepts datagrams that are sealed with any of these keys.
    pub(crate) fn use_keys(&mut self, keys: &[GossipKey]) {
        self.aeads = keys.iter().map(aead).collect();
    }

    /// Returns the message of a datagram; `None` for a part that is not the last. Overwrites `datagram`.
    ///
    /// # Errors
    /// `DropReason` says why the datagram is dropped.
    pub(crate) fn open(&mut self, now: Timestamp, datagram: &mut [u8]) -> Result<Option<Vec<u8>>, DropReason> {
        if datagram.len() > DATAGRAM_SIZE_MAX {
            return Err(DropReason::Oversize);
        }
        if datagram.len() < OVERHEAD {
            return Err(DropReason::Truncated);
        }
        let (nonce, sealed) = datagram.split_at_mut(NONCE_LEN);
        let nonce = || Nonce::try_assume_unique_for_key(nonce).expect("twelve bytes are a nonce");
        let (last, others) = self.aeads.split_last().expect("there is a key");
        // A failed attempt destroys the ciphertext, so every key but the last is tried on a copy.
        let opens = |aead: &&LessSafeKey| aead.open_in_place(nonce(), Aad::empty(), &mut sealed.to_vec()).is_ok();
        let aead = others.iter().find(opens).unwrap_or(last);
        let plain = aead.open_in_place(nonce(), Aad::empty(), sealed).map_err(|_| DropReason::Unsealed)?;
        let (header, part) = plain.split_first_chunk::<HEADER_LENGTH>().ok_or(DropReason::Truncated)?;
        let header = Header::decode(header)?;
        if header.cluster != self.cluster {
            return Err(DropReason::WrongCluster);
        }
        if header.sent_at.ms_since(now) > self.clock_difference_ms_max {
            return Err(DropReason::Future);
        }
        if now.ms_since(header.sent_at) > self.clock_difference_ms_max {
            return Err(DropReason::Stale);
        }
        if header.sender.id() == self.own {
            return Err(DropReason::Replayed); // someone has sent our own datagram back to us
        }
        let sender = self.sender(header.sender.id());
        if !sender.window.take(header.sender.boot_counter, header.sequence) {
            return Err(DropReason::Replayed);
        }
        assemble(&mut sender.pending, &header, part)
    }

    fn sender(&mut self, id: (DatacenterId, NodeId)) -> &mut SenderState {
        if self.senders.len() >= SENDERS_MAX && !self.senders.contains_key(&id) {
            let silent = self.senders.iter().min_by_key(|(_, sender)| sender.last).map(|(id, _)| *id);
            silent.map(|id| self.senders.remove(&id));
        }
        self.taken += 1;
        let sender = self.senders.entry(id).or_insert_with(|| SenderState {
            window: ReplayWindow::new(),
            last: 0,
            pending: None,
        });
        sender.last = self.taken;
        sender
    }
}

/// Adds a part to its message. If parts arrive out of order the message is lost, as any datagram may be; the next round
/// of gossip repeats it.
fn assemble(pending: &mut Option<Pending>, header: &Header, part: &[u8]) -> Result<Option<Vec<u8>>, DropReason> {
    if header.parts == 1 {
        return Ok(Some(part.to_vec()));
    }
    let mut message = match pending.take() {
        _ if header.part == 0 => Vec::with_capacity(part.len() * usize::from(header.parts)),
        Some(before)
            if (before.next_sequence, before.next_part, before.parts)
                == (header.sequence, header.part, header.parts) =>
        {
            before.message
        }
        _ => return Err(DropReason::Incomplete),
    };
    message.extend_from_slice(part);
    if header.part + 1 == header.parts {
        return Ok(Some(message));
    }
    *pending = Some(Pending {
        next_sequence: header.sequence.saturating_add(1),
        next_part: header.part + 1,
        parts: header.parts,
        message,
    });
    Ok(None)
}

#[cfg(test)]
mod tests;
