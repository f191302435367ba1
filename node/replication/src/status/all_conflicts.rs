//! Lists the writes that lost against a concurrent write. The records of all datacenters are merged, so every
//! datacenter returns the same list.
//!
//! The write that lost is called the loser, and the other write is the winner. A datacenter records a loser only if it
//! already has one of the two writes when it applies the other. It records nothing if it receives both writes in one
//! batch, or if it receives only the winner. So every datacenter is queried, and the result names the datacenters that
//! were unreachable.
//!
//! Invariants: The list is ordered by the loser's stamp, oldest first. If a loser has several records, the record with
//! the newest winner is shown. The result therefore does not depend on which datacenter the client asks.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use meridian_admin_api::{CONFLICTS_PAGE_MAX, Conflict, ConflictPage, WrittenAt};
use meridian_types::{DatacenterId, Stamp, Timestamp};
use meridian_wire::replication::{Conflict as ConflictMessage, ConflictsReply, ConflictsRequest};
use meridian_wire::{call, fields};

use crate::error::{ReplicationError, reason_of};
use crate::status::conflicts::token_of;
use crate::status::{ConflictQuery, Inspection};

/// Identifies a conflict: the loser's stamp, the bucket, the key, and the kind of the lost write.
type ConflictKey = (Stamp, String, String, String);

/// A conflict with the stamps of its loser and its winner.
type Stamped = (Stamp, Stamp, Conflict);

/// The merged conflicts of several datacenters.
#[derive(Default)]
struct Merged {
    found: BTreeMap<ConflictKey, (Stamp, Conflict)>,
    /// The merged list is complete up to this stamp. A datacenter that has more pages has reported its conflicts only
    /// up to the last stamp of its page. This field is the smallest of those stamps, or `None` if no datacenter has
    /// more pages.
    complete_through: Option<Stamp>,
}

impl Merged {
    /// Adds one datacenter's page. `more` is true if the datacenter has further conflicts after this page.
    fn add(&mut self, conflicts: Vec<Stamped>, more: bool) {
        if let Some((last, ..)) = conflicts.last().filter(|_| more) {
            self.complete_through = Some(self.complete_through.map_or(*last, |through| through.min(*last)));
        }
        for (loser, winner, conflict) in conflicts {
            let conflict_key = (loser, conflict.bucket.clone(), conflict.key.clone(), conflict.lost.clone());
            match self.found.get(&conflict_key) {
                Some((known, _)) if *known >= winner => {}
                known => {
                    // The restore id is the argument of `meridian replication restore`. Only local records have one, so
                    // keep the id when a remote record replaces a local record.
                    let restore_id = conflict.restore_id.clone().or_else(|| known?.1.restore_id.clone());
                    self.found.insert(conflict_key, (winner, Conflict { restore_id, ..conflict }));
                }
            }
        }
    }

    /// Removes the restore id from losers that can't be restored. `recorded` is the list of losers that `datacenter`
    /// has recorded. If `datacenter` wrote a loser that is missing from this list, it overwrote the loser before it
    /// knew of the conflict. `datacenter` treats that as a normal overwrite, and will delete the loser's bytes.
    fn check_restore_ids(&mut self, datacenter: DatacenterId, recorded: &[Stamped]) {
        let recorded: BTreeSet<Stamp> = recorded.iter().map(|(loser, ..)| *loser).collect();
        for ((loser, ..), (_, conflict)) in &mut self.found {
            if loser.datacenter == datacenter && !recorded.contains(loser) {
                conflict.restore_id = None;
            }
        }
    }

    /// Up to `limit` conflicts, and the token of the next page. The conflicts of one loser are never split between
    /// pages, so that none is skipped.
    fn page(self, limit: usize) -> (Vec<Conflict>, Option<String>) {
        let (mut page, mut last) = (Vec::new(), None);
        for ((loser, ..), (_, conflict)) in self.found {
            let is_beyond = self.complete_through.is_some_and(|through| loser > through);
            if is_beyond || (page.len() >= limit && last != Some(loser)) {
                return (page, last.map(token_of));
            }
            page.push(conflict);
            last = Some(loser);
        }
        (page, self.complete_through.and(last).map(token_of))
    }
}

impl Inspection {
    /// A page of the losers that any datacenter has recorded, oldest first.
    ///
    /// # Errors
    /// An unknown bucket, an invalid token, or a partition here that can't be read. An unreachable datacenter is not an
    /// error: it is listed in the result.
    pub async fn conflicts(&self, query: &ConflictQuery) -> Result<ConflictPage, ReplicationError> {
        let limit = query.limit.clamp(1, CONFLICTS_PAGE_MAX);
        let requests = self.peers.sources().all().into_iter().map(|source| async move {
            let request = ConflictsRequest {
                caller: self.local.caller(),
                bucket: query.bucket.as_ref().map_or(String::new(), ToString::to_string),
                since_ms: query.since_ms.unwrap_or(0),
                after: query.after.clone().unwrap_or_default(),
                limit: limit as u32,
            };
            let mut client = source.client();
            let deadline = self.local.config.limits.call_deadline;
            let reply = call(deadline, request, |request| async move { client.conflicts(request).await }).await;
            (source, reply)
        });
        let (own, others) = futures::join!(self.own_conflicts(query), join_all(requests));
        let (own, mut merged, mut not_asked) = (own?, Merged::default(), Vec::new());
        let stamped = own
            .conflicts
            .into_iter()
            .filter_map(|conflict| Some((self.stamp_of(&conflict.loser)?, self.stamp_of(&conflict.winner)?, conflict)));
        merged.add(stamped.collect(), own.next.is_some());
        for (source, reply) in others {
            let listed = reply.map_err(|status| reason_of(&status)).and_then(|reply| self.decode(reply));
            match listed {
                Ok((conflicts, more)) => {
                    merged.check_restore_ids(source.id(), &conflicts);
                    merged.add(conflicts, more);
                }
                Err(reason) => {
                    tracing::debug!(datacenter = %source.peer.name, reason, "a datacenter did not list its conflicts");
                    not_asked.push(source.peer.name.to_string());
                }
            }
        }
        let (conflicts, next) = merged.page(limit);
        Ok(ConflictPage { conflicts, next, not_asked })
    }

    /// This datacenter's records, as sent to a peer.
    pub(crate) async fn reported_conflicts(&self, query: &ConflictQuery) -> Result<ConflictsReply, ReplicationError> {
        let page = match self.own_conflicts(query).await {
            // The bucket was just created in another datacenter and does not exist here yet, so it has no conflicts
            // here.
            Err(ReplicationError::NoSuchBucket { .. }) => return Ok(ConflictsReply::default()),
            page => page?,
        };
        let message = |conflict: Conflict| {
            let (loser, winner) = (self.stamp_of(&conflict.loser)?, self.stamp_of(&conflict.winner)?);
            Some(ConflictMessage {
                bucket: conflict.bucket,
                key: conflict.key,
                lost: conflict.lost,
                lost_size: conflict.lost_size,
                lost_etag: conflict.lost_etag,
                loser: loser.timestamp.raw(),
                loser_datacenter: u32::from(loser.datacenter.get()),
                winner: winner.timestamp.raw(),
                winner_datacenter: u32::from(winner.datacenter.get()),
            })
        };
        let more = page.next.is_some();
        Ok(ConflictsReply { conflicts: page.conflicts.into_iter().filter_map(message).collect(), more })
    }

    fn decode(&self, reply: ConflictsReply) -> Result<(Vec<Stamped>, bool), String> {
        let stamp = |datacenter: u32, raw: u64| -> Result<Stamp, String> {
            let datacenter = fields::datacenter("datacenter", datacenter).map_err(|error| error.to_string())?;
            Ok(Stamp::new(Timestamp::from_raw(raw), datacenter))
        };
        let conflicts = reply.conflicts.into_iter().map(|row| -> Result<_, String> {
            let loser = stamp(row.loser_datacenter, row.loser)?;
            let winner = stamp(row.winner_datacenter, row.winner)?;
            let conflict = Conflict {
                bucket: row.bucket,
                key: row.key,
                lost: row.lost,
                lost_size: row.lost_size,
                lost_etag: row.lost_etag,
                loser: self.written_at(loser),
                winner: self.written_at(winner),
                restore_id: None,
            };
            Ok((loser, winner, conflict))
        });
        Ok((conflicts.collect::<Result<Vec<_>, String>>()?, reply.more))
    }

    /// Converts `at` back to a stamp. Returns `None` if its datacenter is unknown.
    fn stamp_of(&self, at: &WrittenAt) -> Option<Stamp> {
        let own = (self.local.config.datacenter_name.to_string() == at.datacenter).then(|| self.local.own());
        let mut others = self.peers.sources().all().into_iter().chain(self.peers.adopted().all());
        let mut other = || others.find(|source| source.peer.name.to_string() == at.datacenter);
        let datacenter = own.or_else(|| other().map(|source| source.id()))?;
        Some(Stamp::new(Timestamp::from_raw(at.timestamp), datacenter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(raw: u64, datacenter: u8) -> Stamp {
        Stamp::new(Timestamp::from_raw(raw), DatacenterId::new(datacenter).unwrap())
    }

    fn lost(loser: u64, winner: u64, key: &str) -> Stamped {
        let at = |timestamp| WrittenAt { datacenter: "dc".to_owned(), at_ms: 0, timestamp };
        let conflict = Conflict {
            bucket: "photos".to_owned(),
            key: key.to_owned(),
            lost: "write".to_owned(),
            lost_size: None,
            lost_etag: None,
            loser: at(loser),
            winner: at(winner),
            restore_id: None,
        };
        (stamp(loser, 1), stamp(winner, 2), conflict)
    }

    fn shown(page: &[Conflict]) -> Vec<(u64, u64)> {
        page.iter().map(|conflict| (conflict.loser.timestamp, conflict.winner.timestamp)).collect()
    }

    #[test]
    fn conflicts_are_listed_once_with_their_greatest_winner() {
        let mut merged = Merged::default();
        merged.add(vec![lost(5, 8, "a"), lost(7, 9, "b")], false);
        merged.add(vec![lost(5, 11, "a"), lost(6, 8, "c")], false);
        let (page, next) = merged.page(10);
        assert_eq!((shown(&page), next), (vec![(5, 11), (6, 8), (7, 9)], None));
    }

    #[test]
    fn a_loser_can_be_restored_only_if_the_writing_datacenter_recorded_the_conflict() {
        let kept = |(loser, winner, conflict): Stamped| {
            (loser, winner, Conflict { restore_id: Some(token_of(loser)), ..conflict })
        };
        let (mut merged, of_writer) = (Merged::default(), vec![lost(7, 11, "b")]);
        merged.add(vec![kept(lost(5, 8, "a")), kept(lost(7, 9, "b"))], false);
        merged.check_restore_ids(stamp(0, 1).datacenter, &of_writer);
        merged.add(of_writer, false);
        let ids: Vec<Option<String>> = merged.page(10).0.into_iter().map(|conflict| conflict.restore_id).collect();
        assert_eq!(ids, [None, Some(token_of(stamp(7, 1)))]);
    }

    #[test]
    fn a_merged_page_ends_at_the_last_stamp_of_a_datacenter_with_more_pages() {
        let mut merged = Merged::default();
        merged.add(vec![lost(5, 8, "a"), lost(6, 8, "b")], true);
        merged.add(vec![lost(9, 12, "c")], false);
        let (page, next) = merged.page(10);
        assert_eq!((shown(&page), next), (vec![(5, 8), (6, 8)], Some(token_of(stamp(6, 1)))));
        let mut merged = Merged::default();
        merged.add(vec![lost(5, 8, "a"), lost(5, 8, "b"), lost(6, 8, "c")], false);
        let (page, next) = merged.page(1);
        assert_eq!((shown(&page), next), (vec![(5, 8), (5, 8)], Some(token_of(stamp(5, 1)))), "one stamp is not split");
    }
}
