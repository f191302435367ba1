//! `History`, the handle for the moments, holds and forks of buckets. It also serves the object layer as its
//! `Retainer`.

pub(crate) mod forks;
pub(crate) mod held_space;
pub(crate) mod layers;
pub(crate) mod moments;
pub(crate) mod schedules;
mod snapshots;

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use meridian_boxed::boxed;
use meridian_control::Control;
use meridian_index::{BucketRow, ObjectVersion};
use meridian_object::{BucketEvent, Buckets, Retainer};
use meridian_rows::{ObjectError, Rows};
use meridian_types::BucketId;

/// Cheap to clone. Each handle belongs to the request of its `buckets`.
#[derive(Clone)]
pub struct History {
    buckets: Buckets,
    node: Arc<Node>,
    is_by_admin: bool,
}

/// What all requests of a node share.
struct Node {
    control: Control,
    grace_ms: u64,
    moments: moments::MomentCache,
    scans: held_space::Scans,
}

impl History {
    pub(crate) fn attach(buckets: &Buckets, control: Control, read_grace: Duration) -> Self {
        let (grace_ms, (moments, scans)) = (read_grace.as_millis() as u64, Default::default());
        buckets.set_retainer(Arc::new(Attached(Arc::new(Node { control, grace_ms, moments, scans }))));
        Self::of(buckets)
    }

    /// The handle for the request of `buckets`.
    ///
    /// # Panics
    /// Before `start`.
    pub fn of(buckets: &Buckets) -> Self {
        let attached = buckets.retainer().and_then(|retainer| (retainer as &dyn Any).downcast_ref());
        let Attached(node) = attached.expect("history is started before the first request");
        Self { buckets: buckets.clone(), node: Arc::clone(node), is_by_admin: false }
    }

    /// With `is_by_admin`, the holds, windows and schedules of the new handle are those of an administrator, who has no
    /// ceilings.
    #[must_use]
    pub fn by_admin(&self, is_by_admin: bool) -> Self {
        Self { is_by_admin, ..self.clone() }
    }

    fn rows(&self) -> &Rows {
        self.buckets.rows()
    }
}

struct Attached(Arc<Node>);

#[boxed]
impl Retainer for Attached {
    async fn follow(&self, buckets: &Buckets, bucket: &BucketRow, event: BucketEvent) -> Result<(), ObjectError> {
        let history = History::of(buckets);
        match event {
            BucketEvent::Created => history.inherit_protection(bucket).await,
            BucketEvent::Deleting => history.keep_settings(bucket).await,
            BucketEvent::OwnerChanged => history.follow_owner(bucket).await,
        }
    }

    async fn shows_nothing(&self, buckets: &Buckets, bucket: &BucketRow) -> Result<bool, ObjectError> {
        History::of(buckets).is_fork_empty(bucket).await
    }

    async fn retains_for(&self, buckets: &Buckets, owner: &str) -> Result<bool, ObjectError> {
        Ok(!History::of(buckets).held_buckets(&[], &[owner.to_owned()].into()).await?.is_empty())
    }

    async fn retained_bytes(
        &self,
        buckets: &Buckets,
        ids: &[BucketId],
        owners: &BTreeSet<String>,
        is_exact: bool,
    ) -> Result<u64, ObjectError> {
        History::of(buckets).held_bytes(ids, owners, is_exact).await
    }

    async fn would_retain(
        &self,
        buckets: &Buckets,
        id: BucketId,
        version: &ObjectVersion,
    ) -> Result<bool, ObjectError> {
        History::of(buckets).would_keep(id, version).await
    }
}
