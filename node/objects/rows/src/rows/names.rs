//! Asks the other datacenters before a name is created (docs/design/names.md).
//!
//! Invariants (`creators-ask-first`): a datacenter that does not respond delays a creation only briefly, and never
//! prevents it. A creation is refused only because of a row that another datacenter has committed.

use std::time::Duration;

use meridian_boxed::boxed;
use meridian_env::entropy;
use meridian_index::{
    BucketOperation, CatalogOperation, KmsKeyRefusal, NameHolder, Operation, Outcome, RESERVATION_MS, UniqueName,
    UserRefusal, query,
};
use meridian_partitions::{Meta, MetaError};
use meridian_types::{DatacenterId, PartitionId, Planted, Stamp, Timestamp};
use tokio::time::{Instant, sleep, timeout};

use super::Rows;
use crate::error::ObjectError;
use crate::foreign::{NAME_WAIT, NameReply};

/// How long a row of another datacenter may take to arrive here.
const ARRIVAL_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Reserves a name in this datacenter for a creation in `by`, and tells which row has the name here. `turn` is that of
/// `NameUse` in `by`.
///
/// # Errors
/// `MetaError` if the catalog does not respond.
#[boxed]
pub async fn reserve_name(meta: &Meta, name: &UniqueName, turn: u32, by: DatacenterId) -> Result<NameReply, MetaError> {
    let reservation = CatalogOperation::ReserveName { digest: name.digest(turn), by };
    let is_blocked = match meta.propose(PartitionId::CATALOG, entropy::request_id(), reservation, Timestamp::ZERO).await
    {
        Ok(outcome) => outcome == Outcome::NameReserved { is_granted: false },
        Err(MetaError::NotInForce(_)) => false,
        Err(error) => return Err(error),
    };
    let holder = meta.query(PartitionId::CATALOG, query::UseOfName { name: name.clone() }).await?.holder;
    Ok(NameReply { holder, is_blocked })
}

impl Rows {
    /// The result of a creation that must not be proposed, because another datacenter has the name. If that row arrives
    /// in time, this returns `None` too, and the catalog gives its usual outcome.
    #[boxed]
    pub(super) async fn refusal_of_name(
        &self,
        operation: &Operation,
        name: UniqueName,
    ) -> Option<Result<Outcome, ObjectError>> {
        let holder = self.holder_elsewhere(&name).await?;
        if timeout(ARRIVAL_WAIT, self.arrival_of(holder.since)).await.is_ok() {
            return None;
        }
        match (name, operation) {
            // The buckets of one owner merge.
            (_, Operation::Bucket(BucketOperation::Create { owner, .. })) if holder.account.as_ref() == Some(owner) => {
                None
            }
            (UniqueName::Bucket(name) | UniqueName::Vdisk(name), _) => {
                Some(Err(ObjectError::BucketAlreadyExists(name)))
            }
            (UniqueName::User(_) | UniqueName::Group(_) | UniqueName::Member { .. }, _) => {
                Some(Ok(Outcome::User(Err(UserRefusal::Exists))))
            }
            (UniqueName::KmsKey(_), _) => Some(Ok(Outcome::KmsKey(Err(KmsKeyRefusal::Exists)))),
        }
    }

    /// The row that has the name in another datacenter, and has not arrived here. Waits while the name is reserved for
    /// another datacenter.
    async fn holder_elsewhere(&self, name: &UniqueName) -> Option<NameHolder> {
        let (own, until) = (self.datacenter(), Instant::now() + Duration::from_millis(RESERVATION_MS));
        loop {
            let asked = query::UseOfName { name: name.clone() };
            let here = timeout(NAME_WAIT, self.query(PartitionId::CATALOG, asked)).await.ok()?.ok()?;
            if here.holder.is_some() {
                return None;
            }
            let (reply, mut replies) = tokio::join!(
                biased;
                timeout(NAME_WAIT, reserve_name(self.meta(), name, here.turn, own)),
                self.others().reserve_name(name, here.turn),
            );
            for holder in replies.values().filter_map(|reply| reply.holder.as_ref()) {
                // Otherwise the row is deleted here, or it has just arrived.
                if !self.has_applied(holder.since).await {
                    return Some(holder.clone());
                }
            }
            // All creators that reach the same datacenters follow the reservations of the same one.
            replies.extend(reply.ok().and_then(Result::ok).map(|reply| (own, reply)));
            let is_blocked = replies.first_key_value().is_some_and(|(_, reply)| reply.is_blocked);
            if !is_blocked || Instant::now() >= until || Planted::ReservationIgnored.is_enabled() {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn arrival_of(&self, write: Stamp) {
        while !self.has_applied(write).await {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// True also if the catalog does not respond, because the creation then fails with that cause.
    async fn has_applied(&self, write: Stamp) -> bool {
        let covers = |last: &Stamp| last.datacenter == write.datacenter && last.timestamp >= write.timestamp;
        let stamps = self.query(PartitionId::CATALOG, query::LastStamps { own: self.datacenter() }).await;
        write.datacenter == self.datacenter() || stamps.ok().is_none_or(|stamps| stamps.iter().any(covers))
    }
}
