//! Finds out which data of a datacenter the other datacenters, its survivors, still have (`one-adopter`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_index::{DatacenterState, query};
use meridian_replicator::{Remains, Survivors};
use meridian_types::{DatacenterId, Planted, ReplicaCode, Timestamp, VolumeId};
use meridian_wire::common::PartitionPosition;
use meridian_wire::replication::{MirrorCopy, RemainsReply, RemainsRequest};
use meridian_wire::{call_in_parts, fields};

use crate::error::reason_of;
use crate::peers::{Peers, Source};

/// The deadline for a survivor's report. It is long because the survivor reads every partition.
const REMAINS_DEADLINE: Duration = Duration::from_secs(10);

impl Peers {
    /// Reports which data of `datacenter` is stored in the local datacenter. Fails while the length of a mirror is not
    /// known. If such a mirror were reported as empty, intact objects would count as lost.
    pub(crate) async fn remains(&self, datacenter: DatacenterId) -> Result<Remains, String> {
        let is_given_up = self.departures.is_given_up(datacenter);
        let is_ending = is_given_up && self.local.state_of(datacenter) == DatacenterState::Lost;
        if is_ending && !Planted::SurvivorReportsEarly.is_enabled() {
            // This command changes nothing, but is applied after a batch that has waited long for a disk.
            self.local.meta.close_all(Timestamp::ZERO).await.map_err(|error| error.to_string())?;
        }
        let cursors = self.local.meta.partitions().map(|partition| async move {
            let cursor = self
                .local
                .meta
                .query(partition, query::Applied { origin: datacenter })
                .await
                .map_err(|error| error.to_string())?;
            Ok::<_, String>((partition, cursor))
        });
        let cursors = try_join_all(cursors).await?;
        let (mut mirrors, mut codes, former) = (BTreeMap::new(), BTreeMap::new(), self.former_holders());
        for (volume, node) in self.mirrors_held(datacenter) {
            let nodes = former.get(&volume).into_iter().flatten().copied().chain([node]);
            codes.extend(nodes.clone().find_map(|node| with_code(volume, &self.header_at(node, volume)?.0)));
            let length = self.longest_mirror(volume, nodes).map_err(|node| {
                format!(
                    "node {node} has a copy of volume {volume}, but has not reported it yet; start the node, or \
                     remove the node if it is lost"
                )
            })?;
            let coded = self.coded_length(volume);
            let is_ignored = coded > 0 && Planted::ForgetIgnoresLayouts.is_enabled();
            mirrors.insert(volume, if is_ignored { 0 } else { length.max(coded) });
        }
        self.check_disks()?;
        Ok(Remains {
            is_given_up,
            through: cursors.iter().map(|(_, cursor)| cursor.applied_through).min().unwrap_or(Timestamp::ZERO),
            applied: cursors.into_iter().map(|(partition, cursor)| (partition, cursor.position)).collect(),
            mirrors,
            codes,
        })
    }

    /// Queries one datacenter for the data that it has from `datacenter`.
    pub(crate) async fn remains_at(&self, source: &Source, datacenter: DatacenterId) -> Result<Remains, String> {
        let mut client = source.client();
        let request = RemainsRequest { caller: self.local.caller(), datacenter: u32::from(datacenter.get()) };
        let reply =
            call_in_parts(REMAINS_DEADLINE, request, |request| async move { client.remains(request).await }).await;
        from_wire(&reply.map_err(|status| reason_of(&status))?)
    }

    /// Queries each survivor for the data that it has from `datacenter`. The survivors are all datacenters except
    /// `datacenter` and those that are lost. If a survivor delivers no report, the returned map contains the reason.
    pub(crate) async fn survivors_of(&self, datacenter: DatacenterId) -> (Survivors, BTreeMap<DatacenterId, String>) {
        self.survivors_without(datacenter, None).await
    }

    /// Like `survivors_of`, but the datacenter `gone` does not count as a survivor either.
    pub(crate) async fn survivors_without(
        &self,
        datacenter: DatacenterId,
        gone: Option<DatacenterId>,
    ) -> (Survivors, BTreeMap<DatacenterId, String>) {
        let survives = |id| id != datacenter && Some(id) != gone && self.local.state_of(id).is_accepted();
        let others = self.sources.all().into_iter().filter(|source| survives(source.id()));
        let requests = others.map(|source| async move { (source.id(), self.remains_at(&source, datacenter).await) });
        let (own, others) = futures::join!(self.remains(datacenter), join_all(requests));
        let (mut survivors, mut reasons) = (Survivors::default(), BTreeMap::new());
        for (survivor, remains) in
            others.into_iter().chain([(self.local.own(), own)]).filter(|(id, _)| Some(*id) != gone)
        {
            let remains = remains.map_err(|reason| reasons.insert(survivor, reason)).ok();
            survivors.0.insert(survivor, remains);
        }
        (survivors, reasons)
    }

    /// Whether the local copy of the log of `datacenter` is final. The copy is final if `datacenter` is forgotten, or
    /// if it is lost and all survivors have the same entries of its log.
    pub(crate) async fn has_final_log(&self, datacenter: DatacenterId) -> bool {
        match self.local.state_of(datacenter) {
            DatacenterState::Forgotten => true,
            DatacenterState::Lost => self.survivors_of(datacenter).await.0.differences().is_empty(),
            DatacenterState::Joining | DatacenterState::Member | DatacenterState::Leaving => false,
        }
    }
}

/// An entry of `Remains::codes`.
fn with_code(volume: VolumeId, code: &str) -> Option<(VolumeId, ReplicaCode)> {
    Some((volume, ReplicaCode::decode(code).ok()?))
}

pub(crate) fn remains_to_wire(remains: Remains) -> RemainsReply {
    let applied = remains.applied.into_iter().map(PartitionPosition::from);
    let mirrors = remains.mirrors.into_iter();
    RemainsReply {
        is_given_up: remains.is_given_up,
        applied: applied.collect(),
        applied_through: remains.through.raw(),
        mirrors: mirrors
            .map(|(volume, length_bytes)| MirrorCopy {
                volume: volume.get(),
                length_bytes,
                code: remains.codes.get(&volume).map(|code| code.encode()).unwrap_or_default(),
                ..MirrorCopy::default()
            })
            .collect(),
    }
}

fn from_wire(reply: &RemainsReply) -> Result<Remains, String> {
    let applied = reply.applied.iter().map(|position| position.try_into().map_err(|error: fields::FieldError| error));
    let applied = applied.collect::<Result<BTreeMap<_, _>, _>>().map_err(|error| error.to_string())?;
    let mirrors = reply.mirrors.iter().map(|copy| Ok((fields::volume("volume", copy.volume)?, copy.length_bytes)));
    let mirrors = mirrors.collect::<Result<BTreeMap<VolumeId, u64>, fields::FieldError>>();
    Ok(Remains {
        is_given_up: reply.is_given_up,
        codes: reply.mirrors.iter().filter_map(|it| with_code(VolumeId::from_raw(it.volume).ok()?, &it.code)).collect(),
        applied,
        through: Timestamp::from_raw(reply.applied_through),
        mirrors: mirrors.map_err(|error| error.to_string())?,
    })
}

#[cfg(test)]
mod tests {
    use meridian_types::{EntryHash, Incarnation, LogPosition, PartitionId, Sequence};

    use super::*;

    #[test]
    fn survivor_reports_round_trip_through_the_wire_format() {
        let origin = DatacenterId::new(1).unwrap();
        let position =
            LogPosition { origin, incarnation: Incarnation(2), sequence: Sequence(7), hash: EntryHash([3; 16]) };
        let remains = Remains {
            is_given_up: true,
            applied: [(PartitionId(0), position), (PartitionId::CATALOG, position)].into(),
            through: Timestamp::from_raw(99),
            mirrors: [(VolumeId::from_raw(0x101).unwrap(), 4096)].into(),
            codes: with_code(VolumeId::from_raw(0x101).unwrap(), "100@7").into_iter().collect(),
        };
        assert_eq!(from_wire(&remains_to_wire(remains.clone())), Ok(remains));
    }
}
