//! Has the views of a bucket chosen, and begins their reigns. `meridian_replicator::Election` counts the votes.
//!
//! Invariant (`standbys-have-decided-writes`): a reign begins in a partition only after its view is stored here.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use meridian_boxed::boxed;
use meridian_index::{BucketRow, TakeoverOperation, ViewCall, ViewReply, query};
use meridian_replicator::{Ballot, Count, Election, Outlook, Presence, Probed, View};
use meridian_rows::{ObjectError, Rows};
use meridian_types::{BucketId, DatacenterId, PartitionId, Timestamp};

use super::Buckets;

/// So many rounds of one election may be beaten by others.
const ROUNDS_MAX: usize = 4;

/// `None` if the member does not respond, or can't store a vote.
pub(super) async fn probe(rows: &Rows, member: DatacenterId) -> Option<Probed> {
    match rows.others().call_about_view(member, ViewCall::Probe).await {
        Ok(ViewReply::Probe(probed)) => Some(probed),
        _ => None,
    }
}

/// What one reply shows of a member, and the time up to which it has the writes of this datacenter.
pub(super) fn presence_of(rows: &Rows, member: DatacenterId, probed: &Probed) -> (Presence, Timestamp) {
    let arrived =
        probed.arrived.iter().find(|it| it.origin == rows.datacenter()).map_or(Timestamp::ZERO, |it| it.bytes);
    let lag_ms = if member == rows.datacenter() { 0 } else { rows.wall().ms_since(arrived) };
    (Presence { last: Some((probed.incarnation, lag_ms)), is_unfit: probed.is_unfit, ..Presence::default() }, arrived)
}

impl Buckets {
    /// Knows nothing about the mandates yet.
    pub(super) fn outlook(
        &self,
        row: &BucketRow,
        presence: &BTreeMap<DatacenterId, Presence>,
    ) -> Result<Outlook, ObjectError> {
        let (sites, decider) = (self.rows.sites()?, self.rows.decider_of(row)?);
        Ok(Outlook {
            own: self.rows.datacenter(),
            decider: decider.filter(|id| sites.is_member(*id)).unwrap_or_else(|| row.decider(&sites)),
            is_wanted: row.has_failover() && decider.is_some(),
            members: sites.taking_part().map(|id| (id, presence.get(&id).copied().unwrap_or_default())).collect(),
            copies: self.sites_with_copies(row)?,
            needed: BTreeSet::new(),
            is_agreed: false,
            caught_up: BTreeSet::new(),
        })
    }

    /// Stores and returns a view after `base`, which need not be `proposed`. `None` if no majority has voted.
    #[boxed]
    pub(super) async fn choose_view(
        &self,
        bucket: BucketId,
        outlook: &Outlook,
        base: Option<&View>,
        proposed: View,
    ) -> Result<Option<View>, ObjectError> {
        let (members, mut round) = (outlook.members.keys().copied().collect(), 1);
        for _ in 0..ROUNDS_MAX {
            let ballot = Ballot { round, datacenter: outlook.own };
            let mut election = Election::new(base.cloned(), proposed.clone(), ballot, &members);
            if !election.is_quorum(&(&members - &outlook.silent())) {
                break;
            }
            let mut count = Count::Promised;
            while count == Count::Promised {
                count = self.collect_votes(bucket, &mut election).await;
            }
            match count {
                Count::Chosen(view) => {
                    tracing::info!(%bucket, ?view, "a view was chosen");
                    return self.rows.learn_view(bucket, view.clone()).await.map(|()| Some(view));
                }
                Count::Beaten(other) => round = other + 1,
                Count::Open | Count::Promised => break,
            }
        }
        Ok(None)
    }

    async fn collect_votes(&self, bucket: BucketId, election: &mut Election) -> Count {
        let call = ViewCall::Vote(bucket, Box::new(election.motion().clone()));
        let call = &call;
        let ask = |voter| async move { (voter, self.rows.others().call_about_view(voter, call.clone()).await) };
        let mut votes: FuturesUnordered<_> = election.voters().map(ask).collect();
        while let Some((voter, reply)) = votes.next().await {
            let Ok(ViewReply::Vote(vote)) = reply else { continue };
            match election.count(voter, *vote) {
                Count::Open => {}
                count => return count,
            }
        }
        Count::Open
    }

    /// Takes the mandates of all partitions, unless that was done for this reign or a later one.
    pub(super) async fn begin_reign(&self, bucket: BucketId, view: &View) -> Result<(), ObjectError> {
        // The log of a datacenter that was given up may still arrive through a relay.
        let (sites, accepted) = (self.rows.sites()?, self.other_sites()?);
        let awaited: BTreeSet<_> = sites.taking_part().filter(|id| *id != self.rows.datacenter()).collect();
        let (reign, deposed) = (Some(view.reign.number), &view.reign.deposed | &(&awaited - &accepted));
        let partitions = self.rows.meta().partitions().filter(|partition| !partition.is_catalog()).collect();
        self.begin(partitions, TakeoverOperation::Begin { bucket, reign, deposed, awaited }).await
    }

    /// Begins a reign that deposes `from`, also if this datacenter is no standby. Returns false if the bucket's writes
    /// wait for no view.
    #[boxed]
    pub(super) async fn force_reign(&self, row: &BucketRow, from: DatacenterId) -> Result<bool, ObjectError> {
        for _ in 0..ROUNDS_MAX {
            let (view, _) = self.rows.query(PartitionId::CATALOG, query::ViewOf { bucket: row.id }).await?;
            let Some(view) = view.filter(|view| !view.is_off()) else { return Ok(false) };
            let members: Vec<_> = self.rows.sites()?.taking_part().filter(|id| *id != from).collect();
            let probes = members.into_iter().map(|id| async move {
                (id, probe(&self.rows, id).await.map(|it| presence_of(&self.rows, id, &it).0).unwrap_or_default())
            });
            let outlook = self.outlook(row, &join_all(probes).await.into_iter().collect())?;
            let forced = outlook.forced_view(Some(&view), [from].into());
            match self.choose_view(row.id, &outlook, Some(&view), forced.clone()).await? {
                Some(chosen) if chosen == forced => return self.begin_reign(row.id, &chosen).await.map(|()| true),
                Some(_) => {}
                None => break,
            }
        }
        Err(ObjectError::unavailable(format!(
            "the bucket has failover, and no majority of the datacenters has agreed: retry, or give up {} with \
             `meridian dc forget`",
            self.rows.name_of(from)
        )))
    }
}
