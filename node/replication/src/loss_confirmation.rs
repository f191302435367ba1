//! Checks whether a datacenter may be declared lost. This is allowed only if it is unreachable from every node of the
//! other members.
//!
//! Declaring a datacenter lost is final, and from one side a broken link looks the same as a lost datacenter. So every
//! other member must confirm the loss. A member is exempt only if the same request names it as lost too, or if it was
//! declared lost earlier.

use std::collections::BTreeSet;

use futures::future::join_all;
use meridian_index::DatacenterState;
use meridian_types::DatacenterId;
use meridian_wire::call;
use meridian_wire::replication::DatacentersRequest;
use meridian_wire::replication::replication_client::ReplicationClient;
use tonic::transport::Channel;

use crate::driver::Inner;
use crate::error::reason_of;
use crate::sources::Source;

impl Inner {
    /// Returns the reason why the datacenter `name` may not be declared lost, or `None` if it may. The datacenters in
    /// `also_lost` are not queried.
    pub(crate) async fn reason_to_keep(
        &self,
        (name, lost): (&str, DatacenterId),
        also_lost: &BTreeSet<DatacenterId>,
    ) -> Option<String> {
        // A datacenter that has not been called yet counts as responding.
        let responds = |id| self.sources.get(id).is_some_and(|source| !source.is_silent());
        if let Some(other) = also_lost.iter().find(|other| **other != lost && responds(**other)) {
            let other = self.sources.get(*other).map(|source| source.peer.name.to_string()).unwrap_or_default();
            return Some(format!("{other} is also named as lost, but it responds; leave it out"));
        }
        if responds(lost) {
            return Some(
                "it responds; stop its nodes if it is gone for good, or let it leave with `meridian dc remove`"
                    .to_owned(),
            );
        }
        let siblings = self.siblings.iter().map(|sibling| async move {
            // A sibling that does not respond is assumed not to reach the datacenter either.
            let reaches = self.may_reach(sibling.client(), lost).await.unwrap_or(false);
            reaches.then(|| format!("it responds to node {}: its link to this node is down", sibling.name))
        });
        if let Some(reason) = join_all(siblings).await.into_iter().flatten().next() {
            return Some(reason);
        }
        let others = self.sources.all().into_iter().filter(|other| {
            let id = other.id();
            id != lost && !also_lost.contains(&id) && self.state_of(id) != DatacenterState::Lost
        });
        let requests = others.map(|other| async move { self.reason_of_member((name, lost), &other).await });
        join_all(requests).await.into_iter().flatten().next()
    }

    /// Returns a reason to keep the datacenter if `member` reaches it, or if `member` does not respond. Every node of
    /// `member` is queried, because a single node may still have a working link.
    async fn reason_of_member(&self, (name, lost): (&str, DatacenterId), member: &Source) -> Option<String> {
        let other = &member.peer.name;
        let nodes = member.links_in_turn().into_iter();
        let replies = join_all(nodes.map(|link| async move { self.may_reach(link.client(), lost).await })).await;
        if replies.contains(&Ok(true)) {
            return Some(format!("it responds to {other}: only its links to this datacenter are down"));
        }
        let silent = replies.iter().all(Result::is_err);
        silent.then(|| {
            let reason = replies.into_iter().find_map(Result::err).unwrap_or_default();
            format!(
                "{other} has to confirm that it can't reach {name}, but does not respond: {reason}. Repeat the \
                 command when {other} is back. If it is lost, too, name both: meridian dc forget {name} {other} --lost"
            )
        })
    }

    /// Checks whether another node may still reach `datacenter`. Returns false only if that node lists the datacenter
    /// as silent.
    async fn may_reach(
        &self,
        mut client: ReplicationClient<Channel>,
        datacenter: DatacenterId,
    ) -> Result<bool, String> {
        let (request, deadline) =
            (DatacentersRequest { caller: self.config.local.caller() }, self.config.limits.call_deadline);
        let reply = call(deadline, request, |request| async move { client.datacenters(request).await }).await;
        let reply = reply.map_err(|status| reason_of(&status))?;
        Ok(!reply.silent.contains(&u32::from(datacenter.get())))
    }
}
