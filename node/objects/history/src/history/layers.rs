//! Reads the rows of a bucket at a moment, and those of a fork through its ancestors (docs/design/forks.md).
//!
//! Invariants: a key without a row in a fork, or with a tombstone, shows the inherited object. The past is checked
//! after it was read, because its rows may be reclaimed meanwhile. If a layer can't be read, the read fails.

use meridian_boxed::boxed;
use meridian_index::query::{self, Which};
use meridian_index::{
    BucketRow, Condition, Fork, ForkState, LayerItem, LayeredListing, ListQuery, ObjectVersion, VersionId, VersionKind,
    VersionMode,
};
use meridian_rows::{ObjectError, RefusalCode, expires_unix_ms, expiry_in};
use meridian_types::{BucketId, ObjectKey, Planted};

use super::History;
use super::forks::DEPTH_MAX;
use super::moments::Past;

/// The rows of one bucket, now or at a moment.
pub struct Layer {
    bucket: BucketId,
    at: Option<Past>,
    /// Set if another layer is below this one.
    fork: Option<Fork>,
    is_inherited: bool,
}

/// A row, and where it was found.
#[derive(Debug, Clone)]
pub struct ShownRow {
    pub row: ObjectVersion,
    /// The bucket that has the chunks, and to which the data key is bound. An ancestor, if the object is inherited.
    pub bucket: BucketId,
    /// The moment at which that bucket was read.
    pub at: Option<Past>,
}

impl Layer {
    pub fn bucket(&self) -> BucketId {
        self.bucket
    }

    fn top(bucket: &BucketRow, at: Option<Past>) -> Self {
        let fork = Fork::of(bucket).filter(|fork| fork.inherits_at(at.as_ref().map(|past| &past.moment)));
        Self { bucket: bucket.id, at, fork, is_inherited: false }
    }
}

impl History {
    /// The object that a key shows now, or showed at a moment. In a fork, it may be inherited.
    ///
    /// # Errors
    /// `Unavailable`; those of `check_readable`.
    #[boxed]
    pub async fn shown_row(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        at: Option<&Past>,
    ) -> Result<Option<ShownRow>, ObjectError> {
        Ok(self.shown_version(bucket, key, Which::Current, at).await?.filter(|shown| shown.row.kind.is_visible()))
    }

    /// Like `shown_row`, for any version. Outside of forks, it may be a delete marker.
    pub(crate) async fn shown_version(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        which: Which,
        at: Option<&Past>,
    ) -> Result<Option<ShownRow>, ObjectError> {
        let top = Layer::top(bucket, at.cloned());
        if !bucket.settings.may_inherit() {
            return self.topmost_row(top, key, which).await;
        }
        if !matches!(which, Which::Current | Which::Version(VersionId::Null)) {
            return Ok(None);
        }
        let found = self.topmost_row(top, key, Which::Current).await?.filter(|shown| shown.row.kind.is_visible());
        Ok(found.filter(|shown| shown.bucket == bucket.id || !is_expired(&shown.row, self.unix_ms_at(at))))
    }

    /// The time against which a read compares the expiry of objects, in milliseconds since 1970.
    pub(crate) fn unix_ms_at(&self, at: Option<&Past>) -> u64 {
        at.map_or_else(|| self.rows().now_unix_ms(), |past| past.moment.time.unix_ms())
    }

    /// The mode in which a key is deleted. A fork needs a delete marker only for an inherited key.
    ///
    /// # Errors
    /// `Unavailable`.
    pub(crate) async fn removal_mode(&self, bucket: &BucketRow, key: &ObjectKey) -> Result<VersionMode, ObjectError> {
        let Some(fork) = Fork::of(bucket).map(Box::new) else {
            return Ok(bucket.settings.version_mode());
        };
        // A covered fork still needs markers, because another datacenter may not know yet that it is covered.
        let hides = fork.state != ForkState::Released && self.inherited(&fork, key).await?.is_some();
        Ok(if hides && !Planted::ForkDeleteLeavesNoMarker.is_enabled() {
            VersionMode::Suspended
        } else {
            VersionMode::Null
        })
    }

    /// The condition to propose, so that it also applies to an inherited object. Call it just before the proposal.
    ///
    /// # Errors
    /// `Unavailable`.
    pub(crate) async fn fork_condition(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        condition: Condition,
    ) -> Result<Condition, ObjectError> {
        Ok(match self.inherited_now(bucket.id, key).await? {
            Some(object) => condition.inheriting(&object),
            None => condition,
        })
    }

    /// Reads the fork's row again, because it may have been released during a long upload.
    #[boxed]
    async fn inherited_now(&self, fork: BucketId, key: &ObjectKey) -> Result<Option<ObjectVersion>, ObjectError> {
        let Some(fork) = Layer::top(&self.fork_row(fork).await?, None).fork else { return Ok(None) };
        Ok(self.inherited(&fork, key).await?.filter(|object| !is_expired(object, self.rows().now_unix_ms())))
    }

    /// The object that a fork inherits under a key, whether or not the fork hides it.
    #[boxed]
    async fn inherited(&self, fork: &Fork, key: &ObjectKey) -> Result<Option<ObjectVersion>, ObjectError> {
        let found = self.topmost_row(self.parent_layer(fork).await?, key, Which::Current).await?;
        Ok(found.map(|shown| shown.row).filter(|row| row.kind.is_visible()))
    }

    async fn topmost_row(&self, top: Layer, key: &ObjectKey, which: Which) -> Result<Option<ShownRow>, ObjectError> {
        let mut layer = top;
        for _ in 0..=DEPTH_MAX {
            let (bucket, key, which) = (layer.bucket, key.clone(), which.clone());
            let partition = self.rows().partition(bucket, &key);
            let row = match layer.at.as_ref().map(|past| past.moment.clone()) {
                None => self.rows().query_noted(partition, query::Row { bucket, key, which }).await?,
                Some(moment) => self.rows().query(partition, query::RowAt { bucket, key, which, moment }).await?,
            };
            self.check_layer(&layer).await?;
            if let Some(row) = row.filter(|row| row.kind != VersionKind::Tombstone) {
                let row = if layer.is_inherited { row.inherited() } else { row };
                return Ok(Some(ShownRow { row, bucket, at: layer.at }));
            }
            let Some(fork) = layer.fork else { return Ok(None) };
            layer = self.parent_layer(&fork).await?;
        }
        Err(too_deep())
    }

    /// The bucket, and then the ancestors from which it inherits.
    ///
    /// # Errors
    /// Those of `held_past`.
    pub async fn layers(&self, bucket: &BucketRow, at: Option<Past>) -> Result<Vec<Layer>, ObjectError> {
        let mut layers = vec![Layer::top(bucket, at)];
        for depth in 0..=DEPTH_MAX {
            let Some(fork) = &layers[depth].fork else { return Ok(layers) };
            let parent = self.parent_layer(fork).await?;
            layers.push(parent);
        }
        Err(too_deep())
    }

    #[boxed]
    async fn parent_layer(&self, fork: &Fork) -> Result<Layer, ObjectError> {
        let at = Some(self.held_past(fork.parent, fork.hold).await.map_err(parent_error)?);
        Ok(match fork.depth {
            1 => Layer { bucket: fork.parent, at, fork: None, is_inherited: true },
            _ => Layer { is_inherited: true, ..Layer::top(&self.fork_row(fork.parent).await?, at) },
        })
    }

    async fn check_layer(&self, layer: &Layer) -> Result<(), ObjectError> {
        let Some(past) = &layer.at else { return Ok(()) };
        let checked = self.check_readable(layer.bucket, past).await;
        if layer.is_inherited { checked.map_err(parent_error) } else { checked }
    }

    /// One page of what the layers show together. No worker deletes an inherited object when it expires, so those that
    /// have expired at `unix_ms` are left out. `wanted.limit` is at least 1.
    ///
    /// # Errors
    /// Those of `check_readable`.
    #[boxed]
    pub async fn list_layers(
        &self,
        layers: &[Layer],
        wanted: ListQuery,
        unix_ms: u64,
    ) -> Result<LayeredListing, ObjectError> {
        let partitions = usize::from(self.rows().partitions());
        let mut listing = LayeredListing::new(wanted, partitions);
        while let Some(next) = listing.next_query() {
            let mut all = Vec::with_capacity(layers.len());
            for layer in layers {
                let (at, hides) = (layer.at.as_ref().map(|past| past.moment.clone()), layer.fork.is_some());
                let list = query::ListLayer { bucket: layer.bucket, query: next.clone(), at, hides };
                let mut pages = self.rows().query_all(vec![list; partitions]).await?;
                if layer.is_inherited {
                    pages.iter_mut().flat_map(|page| page.items.values_mut()).for_each(|item| inherit(item, unix_ms));
                }
                self.check_layer(layer).await?;
                all.push(pages);
            }
            listing.take(all);
        }
        Ok(listing)
    }

    /// Whether a fork shows no object, neither its own nor an inherited one.
    pub(super) async fn is_fork_empty(&self, fork: &BucketRow) -> Result<bool, ObjectError> {
        let (layers, first) = (self.layers(fork, None).await?, ListQuery { limit: 1, ..ListQuery::default() });
        Ok(self.list_layers(&layers, first, self.rows().trusted_unix_ms()).await?.page.entries.is_empty())
    }
}

fn inherit(item: &mut LayerItem, unix_ms: u64) {
    let LayerItem::Object(object) = item else { return };
    object.owner = None;
    if expiry_in(&object.user_metadata).is_some_and(|expires| expires <= unix_ms) {
        *item = LayerItem::Marker;
    }
}

fn is_expired(row: &ObjectVersion, unix_ms: u64) -> bool {
    row.body().and_then(|body| expires_unix_ms(&body.attributes)).is_some_and(|expires| expires <= unix_ms)
}

/// A hold that has not arrived must not look like a missing bucket.
fn parent_error(error: ObjectError) -> ObjectError {
    match error {
        ObjectError::Refused { code: RefusalCode::NoSuchBucket, message } => {
            ObjectError::unavailable(format!("the parent of the fork can't be read: {message}"))
        }
        error => error,
    }
}

fn too_deep() -> ObjectError {
    ObjectError::Storage(format!("a fork has more than {DEPTH_MAX} ancestors"))
}
