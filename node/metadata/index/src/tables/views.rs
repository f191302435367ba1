//! The views of the buckets with failover, and the calls about them (docs/design/failover.md).
//!
//! Invariant: a row has a view that was chosen, and a merge keeps the later one.

use meridian_replicator::{Arrived, Confirmation, Motion, Probed, View, Vote, Votes};
use meridian_types::{BucketId, Stamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::row;
use crate::tables::table::Table;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewRow {
    /// The id of the bucket, in hex.
    pub bucket: String,
    pub view: View,
    /// When a datacenter has last stored a view. Several may store the same one.
    pub updated: Stamp,
}

impl Table for ViewRow {
    const PREFIX: &'static [u8] = keys::VIEWS;
    const NAME: &'static str = "view";
    const NOUN: &'static str = "view of bucket";

    fn name(&self) -> &str {
        &self.bucket
    }

    fn updated(&self) -> Stamp {
        self.updated
    }

    fn is_valid(&self) -> bool {
        (1..=self.view.epoch).contains(&self.view.reign.number)
    }

    fn merged(&self, other: &Self) -> Self {
        let view = (&self.view).max(&other.view).clone();
        Self { bucket: self.bucket.clone(), view, updated: self.updated.max(other.updated) }
    }
}

row!(ViewRow, ViewRow);
row!(Votes, VotesRow);

/// The latest view of a bucket that this datacenter knows.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn view_of(kv: &dyn KvRead, bucket: BucketId) -> Result<Option<View>, IndexError> {
    Ok(ViewRow::named(kv, &bucket.to_string())?.map(|row| row.view))
}

/// A request to a datacenter. Its reply is the variant of `ViewReply` with the same name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ViewCall {
    Probe,
    Vote(BucketId, Box<Motion>),
    /// Waits a moment for these writes.
    Confirm(BucketId, Vec<Arrived>),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ViewReply {
    Probe(Probed),
    Vote(Box<Vote>),
    Confirm(Box<Confirmation>),
}

#[cfg(test)]
mod tests {
    use meridian_replicator::{Ballot, Reign};
    use meridian_types::Incarnation;

    use super::*;
    use crate::record::Row;
    use crate::testing::{BUCKET, Group, dc, stamp};
    use crate::{CatalogOperation, Outcome};

    fn view(epoch: u64) -> View {
        let reign = Reign { number: 1, heir: dc(2), deposed: [dc(1)].into() };
        let voters = [1, 2].map(|id| (dc(id), Incarnation(0))).into();
        View { epoch, reign, in_step: [dc(2)].into(), joining: [dc(1)].into(), voters }
    }

    #[test]
    fn golden_bytes() {
        let (row, mut votes) =
            (ViewRow { bucket: "ab".to_owned(), view: view(3), updated: stamp(9, 2) }, Votes::default());
        let motion = Motion { base: None, ballot: Ballot { round: 5, datacenter: dc(2) }, view: Some(view(1)) };
        votes.vote(dc(1), Incarnation(0), None, &motion);
        let unsummed = |record: Vec<u8>| hex::encode(&record[..record.len() - 4]);
        assert_eq!(unsummed(row.to_record()), "d70102616203010201010102010102010002000902");
        assert_eq!(unsummed(votes.to_record()), "d801010105020105020101020101010201010201000200");
        assert_eq!(
            (ViewRow::from_record(&row.to_record()), Votes::from_record(&votes.to_record())),
            (Ok(row), Ok(votes))
        );
    }

    #[test]
    fn views_travel_in_the_log_and_votes_stay() {
        let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
        let vote = |group: &mut Group, base| {
            let motion = Motion { base: Some(view(base)), ballot: Ballot { round: 1, datacenter: dc(1) }, view: None };
            let outcome = group.propose(CatalogOperation::Vote { bucket: BUCKET, motion: Box::new(motion) });
            let Outcome::Voted(vote) = outcome else { panic!("{outcome:?}") };
            *vote
        };
        assert_eq!(vote(&mut a, 3), Vote::Granted(None));
        assert!(matches!(vote(&mut a, 3), Vote::Refused(_)));
        for _ in 0..5 {
            b.propose(CatalogOperation::LearnView { bucket: BUCKET, view: Box::new(view(2)) });
        }
        b.pull(&a);
        a.pull(&b);
        assert_eq!([&a, &b].map(|group| view_of(&group.kv, BUCKET).unwrap()), [Some(view(3)), Some(view(3))]);
        assert_eq!([2, 3].map(|base| vote(&mut b, base)), [Vote::Outdated(view(3)), Vote::Granted(None)]);
    }
}
