//! Implements `replication backlog`, which lists the writes that a datacenter has not received yet, oldest first.
//!
//! The destination reports up to which position it has received the writes (status-from-destination). The writes after
//! that position are read from the local logs. Every datacenter keeps copies of the logs of all datacenters, so any
//! datacenter can be queried. Each node lists the writes in the partitions that it leads.
//!
//! Invariant: a page omits no write between its first write and its last; writes with the same time are never split
//! between pages.

use futures::future::join_all;
use meridian_admin_api::{BACKLOG_PAGE_MAX, BacklogPage, MissingWrite};
use meridian_index::{Unarrived, unarrived};
use meridian_types::{DatacenterId, Timestamp};
use meridian_wire::comparison::{ArrivedThrough, BacklogRequest};
use meridian_wire::{call, fields};

use crate::error::{ReplicationError, reason_of};
use crate::status::Inspection;

/// Which writes to list.
#[derive(Debug, Clone)]
pub struct BacklogQuery {
    /// The name of the datacenter that is missing the writes.
    pub to: String,
    /// The value of `next` from the previous page.
    pub after: Option<String>,
    pub limit: usize,
}

/// One node's part of a page.
pub struct LedBacklog {
    pub writes: Vec<MissingWrite>,
    /// Whether more writes follow.
    pub more: bool,
    /// The partitions that were read.
    pub partitions: Vec<u32>,
}

impl Inspection {
    /// Returns one page of missing writes from the partitions that this node leads.
    pub async fn led_backlog(&self, request: &BacklogRequest) -> Result<LedBacklog, String> {
        let led: Vec<_> =
            self.local.meta.partitions().filter(|partition| self.local.meta.serving(*partition)).collect();
        let partitions = led.iter().map(|partition| u32::from(partition.0)).collect();
        let (meta, request) = (self.local.meta.clone(), request.clone());
        let limit = (request.limit as usize).clamp(1, BACKLOG_PAGE_MAX);
        let read = move || {
            let (mut found, mut complete_through) = (Vec::new(), Timestamp::MAX);
            for partition in led {
                let view = meta.local_view(partition).map_err(|error| error.to_string())?;
                for ArrivedThrough { origin, metadata, data } in &request.arrived {
                    let origin = fields::datacenter("origin", *origin).map_err(|error| error.to_string())?;
                    let above = Timestamp::from_raw((*data).min(*metadata).max(request.after));
                    // Read one write more than the limit. If that write exists, there are more pages, and the result is
                    // complete only up to its timestamp.
                    let writes = unarrived(&view, origin, above, limit + 1).map_err(|error| error.to_string())?;
                    if let Some(last) = writes.get(limit) {
                        complete_through = complete_through.min(last.stamp.timestamp);
                    }
                    found.extend(writes.into_iter().map(|write| (write, *metadata)));
                }
            }
            Ok::<_, String>((found, complete_through))
        };
        let read = meridian_env::spawn_blocking(read).await.map_err(|error| error.to_string())?;
        let (found, complete_through) = read?;
        // Writes with the same timestamp as the first omitted write belong to the next page.
        let listed = found.into_iter().filter(|(write, _)| write.stamp.timestamp < complete_through);
        let writes = listed.map(|(write, metadata)| self.missing(write, metadata)).collect();
        let (writes, is_cut) = page(writes, limit);
        Ok(LedBacklog { writes, more: is_cut || complete_through < Timestamp::MAX, partitions })
    }

    fn missing(&self, write: Unarrived, metadata: u64) -> MissingWrite {
        let Unarrived { stamp, bucket, key, is_delete, bytes } = write;
        MissingWrite {
            bucket: bucket.map(|bucket| self.local.bucket_name(bucket)),
            key,
            written_in: self.datacenter_name(stamp.datacenter),
            written_ms: stamp.timestamp.unix_ms(),
            timestamp: stamp.timestamp.raw(),
            what: if is_delete {
                "delete"
            } else if bytes > 0 {
                "write"
            } else {
                "change"
            }
            .to_owned(),
            bytes,
            only_bytes: stamp.timestamp.raw() <= metadata,
        }
    }

    fn datacenter_name(&self, id: DatacenterId) -> String {
        match self.peers.sources().get(id) {
            Some(source) => source.peer.name.to_string(),
            None if id == self.local.own() => self.local.config.datacenter_name.to_string(),
            None => id.to_string(),
        }
    }
}

/// Returns the `limit` oldest writes, and whether any writes were omitted. Writes with the same time stay together.
fn page(mut writes: Vec<MissingWrite>, limit: usize) -> (Vec<MissingWrite>, bool) {
    writes.sort_by(|one, other| {
        (one.timestamp, &one.written_in, &one.key).cmp(&(other.timestamp, &other.written_in, &other.key))
    });
    let Some(last) = limit.checked_sub(1).and_then(|last| writes.get(last)).map(|write| write.timestamp) else {
        return (writes, false);
    };
    let end = writes.partition_point(|write| write.timestamp <= last);
    let is_cut = end < writes.len();
    writes.truncate(end);
    (writes, is_cut)
}

impl Inspection {
    /// A page of the writes that a datacenter does not have.
    ///
    /// # Errors `NoSuchDatacenter` or `BadToken`. If a node does not respond or can't read a partition, the call still
    /// succeeds, and the node is listed in `BacklogPage::silent`.
    pub async fn backlog(&self, query: &BacklogQuery) -> Result<BacklogPage, ReplicationError> {
        let after = match &query.after {
            None => 0,
            Some(text) => text.parse().map_err(|_| ReplicationError::BadToken { text: text.clone() })?,
        };
        let status = self.status().await;
        let names = || status.datacenters.iter().map(|datacenter| datacenter.name.clone()).collect::<Vec<_>>();
        if !names().contains(&query.to) {
            return Err(ReplicationError::NoSuchDatacenter { name: query.to.clone(), members: names().join(", ") });
        }
        let cells = status.lag.iter().filter(|cell| cell.to == query.to);
        let arrived = cells.clone().filter_map(|cell| {
            let origin = status.datacenters.iter().find(|datacenter| datacenter.name == cell.from)?;
            Some(ArrivedThrough { origin: u32::from(origin.id), metadata: cell.meta, data: cell.data })
        });
        let limit = query.limit.clamp(1, BACKLOG_PAGE_MAX);
        let request =
            BacklogRequest { caller: self.local.caller(), arrived: arrived.collect(), after, limit: limit as u32 };
        let requests = self.peers.siblings().iter().map(|sibling| {
            let request = request.clone();
            async move {
                let (mut client, deadline) = (sibling.comparison_client(), self.local.config.limits.call_deadline);
                let reply = call(deadline, request, |request| async move { client.backlog(request).await }).await;
                let listed = reply.map_err(|status| reason_of(&status)).and_then(|reply| {
                    let writes = serde_json::from_str::<Vec<MissingWrite>>(&reply.writes);
                    let writes = writes.map_err(|error| error.to_string())?;
                    Ok(LedBacklog { writes, more: reply.more, partitions: reply.partitions })
                });
                listed.map_err(|reason| format!("{}: {reason}", sibling.name))
            }
        });
        let (own, others) = futures::join!(self.led_backlog(&request), join_all(requests));
        let (mut parts, mut silent) = (Vec::new(), Vec::new());
        let mut unread: Vec<u32> = self.local.meta.partitions().map(|partition| u32::from(partition.0)).collect();
        let own = own.map_err(|reason| format!("this node: {reason}"));
        for part in others.into_iter().chain([own]) {
            match part {
                Ok(part) => {
                    unread.retain(|partition| !part.partitions.contains(partition));
                    parts.push((part.writes, part.more));
                }
                Err(reason) => silent.push(reason),
            }
        }
        match unread.len() {
            0 => silent.clear(),
            count => silent.push(format!("{count} partitions have no leader that responds")),
        }
        let (writes, more) = merge(parts, limit);
        let next = writes.last().filter(|_| more).map(|last| last.timestamp.to_string());
        let stale = cells.clone().any(|cell| cell.stale);
        let bytes = writes.iter().map(|write| write.bytes).sum();
        Ok(BacklogPage { to: query.to.clone(), writes, bytes, next, stale, silent })
    }
}

/// Merges the lists of several nodes into one page. If a node has more writes than it listed, the page ends no later
/// than that node's last listed write.
fn merge(parts: Vec<(Vec<MissingWrite>, bool)>, limit: usize) -> (Vec<MissingWrite>, bool) {
    let ends = parts.iter().filter(|(_, more)| *more).filter_map(|(writes, _)| writes.last());
    let complete_through = ends.map(|last| last.timestamp).min();
    let mut writes: Vec<MissingWrite> = parts.into_iter().flat_map(|(writes, _)| writes).collect();
    if let Some(through) = complete_through {
        writes.retain(|write| write.timestamp <= through);
    }
    let (writes, is_cut) = page(writes, limit);
    (writes, is_cut || complete_through.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writes(times: &[u64]) -> Vec<MissingWrite> {
        times.iter().map(|timestamp| MissingWrite { timestamp: *timestamp, ..MissingWrite::default() }).collect()
    }

    fn times(writes: &[MissingWrite]) -> Vec<u64> {
        writes.iter().map(|write| write.timestamp).collect()
    }

    #[test]
    fn a_page_has_the_oldest_writes_of_all_nodes_and_keeps_equal_timestamps_together() {
        let (merged, more) = merge(vec![(writes(&[1, 5, 9]), false), (writes(&[2, 5, 6]), false)], 3);
        assert_eq!((times(&merged), more), (vec![1, 2, 5, 5], true));
        let (merged, more) = merge(vec![(writes(&[1, 9]), false), (writes(&[2, 4]), true)], 10);
        assert_eq!((times(&merged), more), (vec![1, 2, 4], true), "what follows 4 is not known yet");
        let (merged, more) = merge(vec![(writes(&[1, 2]), false)], 2);
        assert_eq!((times(&merged), more), (vec![1, 2], false));
        assert_eq!(merge(vec![], 2), (vec![], false));
    }
}
