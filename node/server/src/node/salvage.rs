//! Copies the objects that a node has acknowledged as a second store into the real one (`one-store`). For that, it runs
//! the second store in the same process. That goes on until the operator gives it up, so that the rest can be read.
//!
//! Invariant: no object of the real store is replaced. The clients of the second store saw empty buckets, so they may
//! have written a new first state under the keys of an old one, such as the first commit of a table.

use std::time::Duration;

use anyhow::Result;
use meridian_object::{
    Attributes, BucketRange, BucketRow, BucketSettings, Condition, GetRequest, ListRequest, ListedObject, ObjectError,
    Objects, PutRequest, RequestedEncryption,
};
use meridian_types::Timestamp;

use crate::config::NodeConfig;
use crate::node::second_store::SecondStore;
use crate::node::{ProcessMemory, RunningNode, old_disk};

const RETRY_PAUSE: Duration = Duration::from_secs(5);
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const KEYS_IN_PAGE: usize = 1000;

impl RunningNode {
    /// Returns when no second store is left in the data directory. Call it once the node is ready.
    pub async fn salvage(&self, memory: &ProcessMemory) {
        while let Err(error) = self.salvage_all(memory).await {
            tracing::error!(reason = format!("{error:#}"), "a second store can't be copied back yet");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn salvage_all(&self, memory: &ProcessMemory) -> Result<()> {
        for store in SecondStore::all_in(&self.as_configured.data)? {
            if store.is_kept() {
                let config = NodeConfig { data: store.path.clone(), ..self.as_configured.clone() };
                let second = tokio::select! {
                    second = Self::start(config, memory.clone()) => Some(second?),
                    () = given_up(&store) => None,
                };
                if let Some(second) = second {
                    tokio::select! {
                        () = self.take_over(&store, &second) => {}
                        () = given_up(&store) => {}
                    }
                    second.stop().await;
                }
            }
            meridian_env::spawn_blocking(move || store.erase()).await??;
        }
        Ok(())
    }

    /// Returns only if the second store has nothing that is missing here.
    async fn take_over(&self, store: &SecondStore, second: &RunningNode) {
        while !store.is_copied() {
            match self.copy_from(store, second).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(reason = format!("{error:#}"), "the copy of a second store is repeated");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
        std::future::pending().await
    }

    /// Returns whether the second store had no more than empty buckets.
    async fn copy_from(&self, store: &SecondStore, second: &RunningNode) -> Result<bool> {
        let from = &second.view.figures.objects;
        let to = &self.view.figures.objects;
        let mut copy = ObjectCopy { from, to, known_through: store.known_through, copied: 0, left: 0 };
        let buckets = from.buckets().list_buckets(BucketRange::default(), usize::MAX, &|_| true).await?;
        for bucket in &buckets {
            copy.bucket(bucket).await?;
        }
        let ObjectCopy { copied, left, .. } = copy;
        let is_empty = copied + left == 0
            && !second.has_siblings()
            && old_disk::own_lengths(&second.replication.local).is_empty()
            && buckets.iter().all(|bucket| bucket.settings == BucketSettings::default())
            && from.accounts().list_users("", None, 1, &|_| true).await?.is_empty();
        if !is_empty {
            let outcome = format!(
                "{copied} objects are copied back, and {left} are not (see the log). Those, and any blobs, older \
                 versions, users and settings, are at http://{}",
                second.view.config.member.s3
            );
            tracing::warn!(outcome, "a second store is copied back");
            store.note_copied(&outcome)?;
        }
        Ok(is_empty)
    }
}

async fn given_up(store: &SecondStore) {
    while store.is_kept() {
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// One pass over the objects of a second store.
struct ObjectCopy<'o> {
    from: &'o Objects,
    to: &'o Objects,
    known_through: Timestamp,
    copied: u64,
    left: u64,
}

impl ObjectCopy<'_> {
    async fn bucket(&mut self, bucket: &BucketRow) -> Result<(), ObjectError> {
        let is_usable = self.prepare(bucket).await?;
        let mut after = None;
        loop {
            let (prefix, limit) = (String::new(), KEYS_IN_PAGE);
            let request = ListRequest { bucket: bucket.name.clone(), prefix, delimiter: None, after, limit };
            let page = self.from.list_page(request, false).await?;
            let known_through = self.known_through;
            for object in page.entries.iter().filter(|object| object.stamp.timestamp > known_through) {
                let outcome = if is_usable { self.object(bucket, object).await } else { Ok(false) };
                let reason = match outcome {
                    Ok(true) => {
                        self.copied += 1;
                        continue;
                    }
                    Err(error @ (ObjectError::Unavailable { .. } | ObjectError::Busy(_))) => return Err(error),
                    Err(error) => error.to_string(),
                    Ok(false) if is_usable => "the cluster has another object under this key".to_owned(),
                    Ok(false) => "its bucket has another owner or kind, or was deleted".to_owned(),
                };
                tracing::warn!(bucket = %bucket.name, key = object.key.as_str(), reason, "it is not copied back");
                self.left += 1;
            }
            if !page.truncated {
                return Ok(());
            }
            after = page.next;
        }
    }

    /// Creates the bucket if it is new. Returns whether its objects belong into the real bucket of that name.
    async fn prepare(&self, bucket: &BucketRow) -> Result<bool, ObjectError> {
        let plain = BucketSettings::default();
        if bucket.settings.kind() != plain.kind() {
            return Ok(false);
        }
        let is_new = bucket.created.timestamp > self.known_through;
        match self.to.buckets().head_bucket(&bucket.name).await {
            Err(ObjectError::NoSuchBucket(_)) if is_new && bucket.owner == self.to.accounts().administrator().id => {
                self.to.buckets().create_bucket(&bucket.name, plain, &bucket.owner).await.map(|_| true)
            }
            Err(ObjectError::NoSuchBucket(_)) => Ok(false),
            found => Ok(found?.owner == bucket.owner),
        }
    }

    /// Returns whether the real store has this object afterwards.
    async fn object(&self, bucket: &BucketRow, object: &ListedObject) -> Result<bool, ObjectError> {
        let read = || GetRequest {
            bucket: bucket.name.clone(),
            key: object.key.clone(),
            version: None,
            range: None,
            part_number: None,
            preconditions: Default::default(),
        };
        let found = self.from.get(read()).await?;
        let encryption = match found.info.attributes.encryption {
            Some(_) => RequestedEncryption::Managed,
            None => RequestedEncryption::BucketDefault,
        };
        let put = PutRequest {
            bucket: bucket.name.clone(),
            key: object.key.clone(),
            attributes: Attributes { encryption: None, storage_class: None, ..found.info.attributes },
            body: found.body,
            length: Some(object.size),
            content_md5: None,
            condition: Condition::Absent,
            finish: None,
        };
        match self.to.put_with_key(put, encryption).await {
            Err(ObjectError::PreconditionFailed(_)) => Ok(self.to.head(read()).await?.info.etag == object.etag),
            stored => stored.map(|_| true),
        }
    }
}
