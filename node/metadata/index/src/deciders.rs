//! Which datacenter decides the conditional writes of a bucket (docs/design/conditions.md).
//!
//! The catalog names the *decider*, where requests are sent. In each partition, one datacenter holds the bucket's
//! *mandate*, and only there `apply` accepts conditional writes.
//!
//! Invariant (`one-winner`): a mandate leaves a datacenter only through an entry of its own log, by a takeover, or when
//! that datacenter is forgotten. So the next holder has all writes that were decided before and will take effect.

pub(crate) mod askers;
pub(crate) mod copies;
pub(crate) mod takeovers;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use meridian_replicator::CursorVector;
use meridian_types::{BucketId, DatacenterId, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::buckets::row::{BucketRow, DocumentKind, SettingChange, SettingName};
use crate::deciders::takeovers::Takeover;
use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::{collect, count, decode, read, row};
use crate::tables::datacenters::{DatacenterState, datacenters};

/// The text of `DocumentKind::LocalConditions`.
const LOCAL: &str = "true";
/// The texts of `DocumentKind::Failover`.
const ON: &str = "on";
const OFF: &str = "off";
/// After so many milliseconds, the entries that a holder still waits for are taken to have no relay.
const NEEDS_WAIT_MS: u64 = 30_000;

/// All datacenters that the cluster has or had.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sites(BTreeMap<DatacenterId, DatacenterState>);

impl Sites {
    /// `members` has at least this datacenter. Those without a row are initial datacenters.
    ///
    /// # Errors
    /// `IndexError` when the store fails or a row is damaged.
    pub fn read(catalog: &dyn KvRead, members: impl Iterator<Item = DatacenterId>) -> Result<Self, IndexError> {
        let rows = datacenters(catalog)?.into_iter().map(|row| (row.id, row.state));
        Ok(members.map(|id| (id, DatacenterState::Member)).chain(rows).collect())
    }

    pub fn is_member(&self, datacenter: DatacenterId) -> bool {
        self.0.get(&datacenter) == Some(&DatacenterState::Member)
    }

    /// The datacenters that have been neither given up nor forgotten.
    pub fn accepted(&self) -> impl Iterator<Item = DatacenterId> + '_ {
        self.0.iter().filter(|(_, state)| state.is_accepted()).map(|(id, _)| *id)
    }

    /// The datacenters that have not been forgotten.
    pub fn taking_part(&self) -> impl Iterator<Item = DatacenterId> + '_ {
        self.0.iter().filter(|(_, state)| state.takes_part()).map(|(id, _)| *id)
    }

    /// The state after the datacenters that were given up have been forgotten.
    #[must_use]
    pub fn without_lost(mut self) -> Self {
        self.0.values_mut().filter(|state| !state.is_accepted()).for_each(|state| *state = DatacenterState::Forgotten);
        self
    }

    fn first(&self, is_wanted: impl Fn(DatacenterState) -> bool) -> Option<DatacenterId> {
        self.0.iter().find(|(_, state)| is_wanted(**state)).map(|(id, _)| *id)
    }
}

impl FromIterator<(DatacenterId, DatacenterState)> for Sites {
    fn from_iter<I: IntoIterator<Item = (DatacenterId, DatacenterState)>>(states: I) -> Self {
        Self(states.into_iter().collect())
    }
}

impl BucketRow {
    /// Whether each datacenter decides the conditions of the requests that it receives.
    pub fn has_local_conditions(&self) -> bool {
        self.settings.document(DocumentKind::LocalConditions).is_some()
    }

    pub fn has_failover(&self) -> bool {
        self.settings.document(DocumentKind::Failover) == Some(ON)
    }

    /// Whether failover has ever been set, so that the bucket may have a view.
    pub fn may_have_view(&self) -> bool {
        self.settings.document(DocumentKind::Failover).is_some()
    }

    /// The datacenter that should hold the mandates. If the named one leaves or is lost, this is the first member.
    pub fn decider(&self, sites: &Sites) -> DatacenterId {
        let named =
            self.settings.document(DocumentKind::Decider).and_then(|id| DatacenterId::new(id.parse().ok()?).ok());
        let named = named.unwrap_or(self.created.datacenter);
        let is_gone = sites.0.get(&named).is_some_and(|state| !is_staying(*state));
        sites.first(|state| state == DatacenterState::Member).filter(|_| is_gone).unwrap_or(named)
    }

    /// When the decider was named.
    pub fn decider_since(&self) -> Timestamp {
        let change = self.changes.get(&SettingName::Document(DocumentKind::Decider));
        change.map_or(self.created, |change| change.stamp).timestamp
    }

    pub fn succession(&self, sites: &Sites) -> Succession {
        let first = self.created.datacenter;
        let forgotten = sites.0.iter().filter(|(_, state)| !state.takes_part()).map(|(id, _)| *id).collect();
        let heir = sites.first(DatacenterState::takes_part).unwrap_or(first);
        Succession { bucket: self.id, first, forgotten, heir }
    }
}

fn is_staying(state: DatacenterState) -> bool {
    matches!(state, DatacenterState::Joining | DatacenterState::Member)
}

impl SettingChange {
    pub fn decider(datacenter: DatacenterId) -> Self {
        Self::Document(DocumentKind::Decider, Some(datacenter.get().to_string()))
    }

    pub fn local_conditions(is_local: bool) -> Self {
        Self::Document(DocumentKind::LocalConditions, is_local.then(|| LOCAL.to_owned()))
    }

    pub fn failover(is_on: bool) -> Self {
        Self::Document(DocumentKind::Failover, Some(if is_on { ON } else { OFF }.to_owned()))
    }
}

/// What a partition needs from the catalog to find the holder of a mandate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Succession {
    pub bucket: BucketId,
    /// The holder of a mandate that was never handed over: the datacenter that has created the bucket.
    pub first: DatacenterId,
    pub forgotten: Vec<DatacenterId>,
    /// The holder in place of a forgotten one: the datacenter with the lowest id that is not forgotten. Ids only rise,
    /// and all survivors have the same logs of a forgotten datacenter. So there is one heir, and it misses nothing.
    pub heir: DatacenterId,
}

impl Succession {
    pub fn holder(&self, mandate: Option<&Mandate>) -> DatacenterId {
        let holder = mandate.map_or(self.first, |mandate| mandate.to);
        if self.forgotten.contains(&holder) { self.heir } else { holder }
    }
}

/// Marks the proposal of a conditional write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    pub succession: Succession,
    /// The datacenter that the client has sent its request to.
    pub asker: DatacenterId,
    /// The reign whose standbys will confirm the write; 0 if the bucket has no view. That of the partition must be
    /// equal.
    pub reign: u64,
}

/// The operation that gives a mandate to another datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOver {
    pub succession: Succession,
    pub to: DatacenterId,
}

/// The last handover of a bucket's mandate in a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mandate {
    /// The stamp of its log entry. Between two takeovers, each handover has seen the one before.
    pub given: Stamp,
    pub to: DatacenterId,
    /// What the earlier holders had applied. `to` decides nothing before it has applied the same.
    pub needs: CursorVector,
    pub takeover: Option<Box<Takeover>>,
}

impl Mandate {
    /// Merges the row of another datacenter. The result does not depend on the order of arrival.
    pub(crate) fn joined(mut self, other: &Self) -> Self {
        let began = |mandate: &Self| mandate.takeover.as_ref().map(|takeover| (takeover.reign, takeover.began));
        match began(&self).cmp(&began(other)) {
            Ordering::Greater => return self,
            Ordering::Less => return other.clone(),
            Ordering::Equal => {}
        }
        (self.given, self.to) = (self.given, self.to).max((other.given, other.to));
        self.needs = self.needs.iter().chain(other.needs.iter()).collect();
        if let Some((own, other)) = self.takeover.as_mut().zip(other.takeover.as_ref()) {
            own.join(other);
        }
        self
    }

    /// The number of the last reign that has begun in a partition, or 0.
    pub fn reign(mandate: Option<&Self>) -> u64 {
        mandate.and_then(|mandate| mandate.takeover.as_ref()).map_or(0, |takeover| takeover.reign)
    }

    /// The datacenters whose entries `own` must still apply before it decides, if it has applied `applied`.
    pub(crate) fn unmet<'m>(
        &'m self,
        succession: &'m Succession,
        own: DatacenterId,
        applied: &'m CursorVector,
    ) -> impl Iterator<Item = DatacenterId> + 'm {
        let unmet = self.needs.iter().filter(|(origin, position)| applied.get(*origin) < *position);
        unmet.map(|(origin, _)| origin).filter(move |origin| *origin != own && !succession.forgotten.contains(origin))
    }

    /// Whether a takeover waits for the agreement of this datacenter.
    pub fn awaits(&self, datacenter: DatacenterId) -> bool {
        self.takeover.as_ref().is_some_and(|takeover| takeover.awaited.contains(&datacenter))
    }
}

row!(Mandate, MandateRow);

pub(crate) fn mandate(kv: &dyn KvRead, bucket: BucketId) -> Result<Option<Mandate>, IndexError> {
    read(kv, &keys::mandate(bucket))
}

/// What the decisions of a datacenter in one partition depend on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reliance {
    pub reign: u64,
    pub holder: DatacenterId,
    /// The datacenters whose agreement is missing, or whose entries are overdue.
    pub missing: BTreeSet<DatacenterId>,
}

pub(crate) fn reliance(
    kv: &dyn KvRead,
    succession: &Succession,
    own: DatacenterId,
    now: Timestamp,
) -> Result<Reliance, IndexError> {
    let (known, applied) = (mandate(kv, succession.bucket)?, crate::partition::state(kv)?.cursors);
    let mut missing = BTreeSet::new();
    if let Some(known) = &known {
        missing.extend(known.takeover.iter().flat_map(|takeover| takeover.missing(&succession.forgotten)));
        let is_overdue = now.ms_since(known.given.timestamp) > NEEDS_WAIT_MS;
        missing.extend(known.unmet(succession, own, &applied).filter(|_| is_overdue));
    }
    Ok(Reliance { reign: Mandate::reign(known.as_ref()), holder: succession.holder(known.as_ref()), missing })
}

/// The buckets whose mandate in this partition was last handed to `datacenter`, or awaits its agreement.
pub(crate) fn concerning(kv: &dyn KvRead, datacenter: DatacenterId) -> Result<Vec<BucketId>, IndexError> {
    collect(kv, keys::MANDATES, &keys::successor(keys::MANDATES.to_vec()), usize::MAX, |key, value| {
        let bucket = keys::parse_bucket_row(key).ok_or_else(|| IndexError::key(key))?;
        let mandate: Mandate = decode(key, value)?;
        Ok((mandate.to == datacenter || mandate.awaits(datacenter)).then_some(bucket))
    })
}

/// A number that changes with each mandate of the partition.
pub(crate) fn mandate_changes(kv: &dyn KvRead) -> Result<u64, IndexError> {
    Ok(count(kv, keys::MANDATE_CHANGES)?.unwrap_or(0))
}
