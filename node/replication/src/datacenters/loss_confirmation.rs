//! Checks whether a datacenter may be declared lost. This is allowed only if it is unreachable from every node of the
//! other members.
//!
//! Declaring a datacenter lost is final, and a single member can't distinguish a broken link from a lost datacenter. So
//! every other member must confirm the loss. A member does not have to confirm if the same request names that member as
//! lost too, or if that member was declared lost earlier. There are no other exceptions.
//!
//! A drill is not silence: a node with closed links still completes a TLS handshake (`Peers::runs`).

use std::collections::BTreeSet;

use futures::future::join_all;
use meridian_index::DatacenterState;
use meridian_types::DatacenterId;
use meridian_wire::call;
use meridian_wire::replication::DatacentersRequest;
use meridian_wire::replication::replication_client::ReplicationClient;
use tonic::transport::Channel;

use crate::datacenters::Datacenters;
use crate::error::reason_of;
use crate::peers::Source;

impl Datacenters {
    /// Returns the reason why the datacenter `name` must not be declared lost, or `None` if there is no such reason.
    /// The datacenters in `also_lost` are not queried.
    pub(crate) async fn reason_to_keep(
        &self,
        name: &str,
        lost: DatacenterId,
        also_lost: &BTreeSet<DatacenterId>,
    ) -> Option<String> {
        // A datacenter to which this node has not sent any request yet counts as responding.
        let responds = |id| self.peers.sources().get(id).is_some_and(|source| !source.is_silent());
        if let Some(other) = also_lost.iter().find(|other| **other != lost && responds(**other)) {
            let other = self.peers.sources().get(*other).map(|source| source.peer.name.to_string()).unwrap_or_default();
            return Some(format!("{other} is also named as lost, but it responds; leave it out"));
        }
        for other in also_lost.iter().filter(|other| **other != lost) {
            if self.peers.runs(*other).await {
                return Some(format!(
                    "{} is also named as lost, but it runs; leave it out",
                    self.peers.name_of(*other)
                ));
            }
        }
        if responds(lost) || self.peers.runs(lost).await {
            return Some(
                "it responds; stop its nodes if it is gone for good, or let it leave with `meridian dc remove`"
                    .to_owned(),
            );
        }
        let siblings = self.peers.siblings().iter().map(|sibling| async move {
            // If a sibling does not respond, assume that it can't reach `lost`.
            let reaches = self.may_reach(sibling.client(), lost).await.unwrap_or(false);
            reaches.then(|| format!("it responds to node {}, but not to this node", sibling.name))
        });
        if let Some(reason) = join_all(siblings).await.into_iter().flatten().next() {
            return Some(reason);
        }
        let others = self.peers.sources().all().into_iter().filter(|other| {
            let id = other.id();
            id != lost && !also_lost.contains(&id) && self.local.state_of(id) != DatacenterState::Lost
        });
        let requests = others.map(|other| async move { self.reason_of_member(name, lost, &other).await });
        join_all(requests).await.into_iter().flatten().next()
    }

    /// Returns a reason against declaring `name` lost if `member` can reach `name`, or if `member` does not respond.
    /// Every node of `member` is queried, because a single node may still have a working link.
    async fn reason_of_member(&self, name: &str, lost: DatacenterId, member: &Source) -> Option<String> {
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
                 command when {other} is back. If both are lost, run: meridian dc forget {name} {other} --lost"
            )
        })
    }

    /// Checks whether another node may still reach `datacenter`. Returns false only if that node reports the datacenter
    /// as silent, which means that its calls to all nodes of the datacenter have failed.
    async fn may_reach(
        &self,
        mut client: ReplicationClient<Channel>,
        datacenter: DatacenterId,
    ) -> Result<bool, String> {
        let request = DatacentersRequest { caller: self.local.caller(), probed: Some(datacenter.get().into()) };
        let deadline = self.local.config.limits.call_deadline + crate::peers::HANDSHAKE_WAIT;
        let reply = call(deadline, request, |request| async move { client.datacenters(request).await }).await;
        let reply = reply.map_err(|status| reason_of(&status))?;
        Ok(!reply.silent.contains(&u32::from(datacenter.get())))
    }
}
