//! A leaving datacenter accepts no more writes, and is removed when all of its data is stored elsewhere.
//!
//! Three kinds of data have to move. First, other datacenters mirror the leaving datacenter's own volumes, even those
//! whose replica code requires no remote copy. Second, the mirrors that the leaving datacenter holds are moved
//! elsewhere (`filling`). Third, its mirrors of the volumes of forgotten datacenters are copied
//! (`Survivors::further_mirrors`). The other datacenters then forget the leaving datacenter with the same procedure as
//! for a lost datacenter (`forgetting`). In this case, the procedure finds no lost writes.
//!
//! Invariants: every count of writes or bytes comes from the report of the datacenter that stores the bytes
//! (status-from-destination); the data counts as stored elsewhere only after every node of the leaving datacenter
//! refuses new writes and has finished the writes that it had accepted.

use std::collections::BTreeMap;

use futures::future::join_all;
use meridian_admin_api::{LeaveRequest, LeavingDatacenter};
use meridian_index::DatacenterState;
use meridian_types::{DatacenterId, short_bytes};
use meridian_wire::call;
use meridian_wire::replication::DatacentersRequest;

use crate::datacenters::Datacenters;
use crate::error::{ReplicationError, reason_of};

/// How long the last step of a removal waits for the reports to agree with those that the command has seen.
const HANDOVER_WAIT: std::time::Duration = std::time::Duration::from_secs(5);

impl Datacenters {
    /// Marks a datacenter as leaving, or cancels that. A repeated call returns the progress.
    ///
    /// # Errors
    /// `NoSuchDatacenter`; `BadDatacenter` if the datacenter is the last member, or is already lost or forgotten.
    pub async fn leave_datacenter(&self, request: &LeaveRequest) -> Result<LeavingDatacenter, ReplicationError> {
        let (name, (row, _)) = (request.name.as_str(), self.row_of(&request.name).await?);
        let refused =
            |reason: String| ReplicationError::BadDatacenter { name: name.to_owned(), reason, is_conflict: true };
        if !row.state.is_accepted() {
            return Err(refused(format!(
                "it is {}; `meridian dc forget {name} --lost` takes the last steps",
                row.state
            )));
        }
        let others = self
            .peers
            .sources()
            .all()
            .into_iter()
            .filter(|source| source.id() != row.id && self.local.state_of(source.id()) == DatacenterState::Member);
        let has_others = others.count() > 0 || row.id != self.local.own();
        if !has_others && !request.cancel {
            return Err(refused("it is the last member of the cluster".to_owned()));
        }
        if !request.dry_run {
            let state = if request.cancel { DatacenterState::Member } else { DatacenterState::Leaving };
            self.set_datacenter_state(name, state).await?;
        }
        let mut leaving = Vec::new();
        if !request.dry_run && !request.cancel {
            // The counts in the replication status are final only after all writes have ended. So check for running
            // writes before reading the status.
            leaving = self.nodes_that_write(row.id).await;
        }
        self.leaving(name, row.id, leaving).await
    }

    /// Refuses to give up a leaving datacenter that something still depends on (`protected-bytes-wait`).
    pub(super) async fn check_handed_over(&self, name: &str, id: DatacenterId) -> Result<(), ReplicationError> {
        let until = tokio::time::Instant::now() + HANDOVER_WAIT;
        loop {
            let waits_for = self.leaving(name, id, self.nodes_that_write(id).await).await?.waits_for;
            if waits_for.is_empty() {
                return Ok(());
            }
            if tokio::time::Instant::now() >= until {
                return Err(Self::conflict(name, format!("it has not left yet: {}", waits_for.join("; "))));
            }
            tokio::time::sleep(HANDOVER_WAIT / 10).await;
        }
    }

    async fn leaving(
        &self,
        name: &str,
        id: DatacenterId,
        mut waits_for: Vec<String>,
    ) -> Result<LeavingDatacenter, ReplicationError> {
        let screen = self.inspection.status().await; // renews the reports of the others
        let exposure = screen.exposure.iter().find(|row| row.datacenter == name);
        let missing = exposure.map_or(0, |row| row.missing.iter().map(|to| to.bytes).sum::<u64>());
        let (writes_left, bytes_left) =
            exposure.map_or((0, 0), |row| (row.writes_without_copy, missing + row.unmirrored_bytes));
        let mirrored_bytes = self.mirrored_in(id).await + self.inherited_by(id, &mut waits_for).await?;
        // A datacenter that is being rebuilt may not know yet which of its data only the leaving datacenter has.
        let rebuilt = screen.datacenters.iter().filter(|row| row.rebuild.is_some());
        waits_for.extend(rebuilt.map(|row| format!("{} is being rebuilt; see `meridian status`", row.name)));
        if exposure.is_none_or(|row| row.stale) {
            waits_for.push(format!("{name} does not respond; if it will not return: meridian dc forget {name} --lost"));
        }
        if writes_left > 0 || bytes_left > 0 {
            waits_for.push(format!("{writes_left} writes and {} are only in {name}", short_bytes(bytes_left)));
        }
        // The figures above come from watermarks and plans. This one comes from the files (`count-what-exists`).
        if let Some(row) = exposure.filter(|row| row.only_here_bytes > 0) {
            waits_for.push(format!("{} can't be read without {name}", short_bytes(row.only_here_bytes)));
        }
        if let Some(row) = exposure.filter(|row| row.deletes_without_copy > 0) {
            waits_for.push(format!("{} deletes of {name} have not reached a mirror", row.deletes_without_copy));
        }
        let coded = self.layouts.coded_in(id).await;
        if coded > 0 {
            waits_for.push(format!(
                "{coded} volumes with segments in {name} return to whole copies; see `meridian volume status`"
            ));
        }
        let assumed = exposure.into_iter().flat_map(|row| &row.assumed_copies);
        waits_for.extend(assumed.map(|other| format!("{other} can't be reached, so its copies can't be counted")));
        if mirrored_bytes > 0 {
            waits_for
                .push(format!("{name} still mirrors {} of data for other datacenters", short_bytes(mirrored_bytes)));
        }
        if let [first, others @ ..] = &self.homes_in(id).await?[..] {
            let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            waits_for.push(format!(
                "{name} is the home of bucket {first}{more}; choose another home: meridian bucket set {first} --home …"
            ));
        }
        let stays = |other: &DatacenterId| *other != id && self.local.state_of(*other) == DatacenterState::Member;
        for class in &self.local.meta.classes().unwrap_or_default().0 {
            let (named, class) = (&class.settings.datacenters, &class.name);
            if named.contains(&id) && !named.iter().any(stays) {
                waits_for.push(format!(
                    "class {class} has no other datacenter; run this in one that stays: meridian class set {class} \
                     --datacenters {name},…"
                ));
            }
        }
        let state = self.local.state_of(id).name().to_owned();
        Ok(LeavingDatacenter {
            name: name.to_owned(),
            state,
            writes_left,
            bytes_left,
            mirrored_bytes,
            waits_for,
            no_longer_survives: self.no_longer_survived_without(id),
        })
    }

    /// What the cluster survives with the datacenter `id`, and not without it.
    pub(super) fn no_longer_survived_without(&self, id: DatacenterId) -> Vec<String> {
        let all = self.peers.sources().ids().into_iter().chain([self.local.own()]);
        let staying = all.filter(|other| *other != id && self.local.state_of(*other) == DatacenterState::Member);
        meridian_topology::datacenters_no_longer_survived(self.local.control.default_code(), staying.count())
    }

    /// The bytes of forgotten datacenters that `datacenter` must still hand over. A datacenter that does not report its
    /// mirrors is added to `waits_for`.
    async fn inherited_by(
        &self,
        datacenter: DatacenterId,
        waits_for: &mut Vec<String>,
    ) -> Result<u64, ReplicationError> {
        let mut leaving = self.peers.leaving_datacenters();
        leaving.insert(datacenter); // in a dry run it is still a member
        let forgotten = self.forgotten_datacenters().await?;
        let reports = join_all(forgotten.into_iter().map(|owner| self.peers.survivors_of(owner))).await;
        let silent: BTreeMap<_, _> = reports.iter().flat_map(|(_, reasons)| reasons).collect();
        waits_for
            .extend(silent.into_iter().map(|(id, why)| format!("{} does not respond: {why}", self.peers.name_of(*id))));
        let classes = self.local.meta.classes().unwrap_or_default();
        Ok(reports.iter().map(|(it, _)| it.bytes_to_hand_over(&leaving, &|code, id| classes.allows(code, id))).sum())
    }

    /// The bytes that the other datacenters mirror to `datacenter`, according to their own reports.
    async fn mirrored_in(&self, datacenter: DatacenterId) -> u64 {
        let own = self.reporter.own_report().await;
        let reports = self.peers.reports();
        // The last report of a forgotten datacenter is still cached. Its mirrors are counted by `inherited_by`.
        let others =
            reports.iter().filter(|(other, _)| **other != datacenter && self.peers.sources().contains(**other));
        let others = others.map(|(_, report)| report);
        let all = others.chain((self.local.own() != datacenter).then_some(&own));
        let to = u32::from(datacenter.get());
        all.flat_map(|report| &report.mirrored_to).filter(|bytes| bytes.datacenter == to).map(|to| to.bytes).sum()
    }

    /// Returns one message for each node of the leaving datacenter that may still commit a client's write.
    async fn nodes_that_write(&self, leaving: DatacenterId) -> Vec<String> {
        let finishes = |node: &str| format!("{node} is finishing the writes that it has accepted");
        if leaving == self.local.own() {
            // Checking this node is enough here. The last steps of the removal always run in another datacenter, which
            // queries all nodes of the leaving datacenter.
            let is_done = self.peers.departures().takes_no_writes();
            return if is_done { Vec::new() } else { vec![finishes(self.local.config.datacenter_name.as_str())] };
        }
        let Some(source) = self.peers.sources().get(leaving) else { return Vec::new() };
        let source = &source;
        let requests = source.links_in_turn().into_iter().map(|link| async move {
            let (mut client, request) =
                (link.client(), DatacentersRequest { caller: self.local.caller(), probed: None });
            let deadline = self.local.config.limits.call_deadline;
            let reply = call(deadline, request, |request| async move { client.datacenters(request).await }).await;
            let name = source.node_name(link.node).unwrap_or_default();
            match reply {
                Ok(reply) if reply.takes_no_writes => None,
                Ok(_) => Some(finishes(&name)),
                Err(status) => Some(format!(
                    "{name} may still take writes, and does not respond: {}; start it, or remove it with \
                     `meridian node remove`",
                    reason_of(&status)
                )),
            }
        });
        join_all(requests).await.into_iter().flatten().collect()
    }
}
