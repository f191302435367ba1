//! The client of a destination, and the name that a key has there.
//!
//! Invariant: a key has at most one name, and keeps it for as long as its copy exists.

use crate::Destination;
use crate::format::{escaped_name, name_of, plain_path, request_path};
use futures::future::try_join_all;
use meridian_object::{ObjectError, Objects};
use meridian_remote::object_store::list::PaginatedListOptions;
use meridian_remote::object_store::path::Path;
use meridian_remote::object_store::{self, GetOptions};
use meridian_remote::{Client, ErrorResponse, RemoteError};

use crate::decision::There;

/// A HEAD of this name shows whether the remote works at all.
const PROBE: &str = ".meridian/probe";
/// Every store accepts names of this many bytes.
const SAFE_NAME_LENGTH: usize = 255;

pub(crate) struct Opened {
    pub client: Client,
    pub to: Destination,
}

pub(crate) enum Failure {
    Remote(object_store::Error),
    /// The store can have no object of this name, for this reason.
    Name(&'static str),
    Other(String),
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        Self::Remote(error)
    }
}

impl From<ObjectError> for Failure {
    fn from(error: ObjectError) -> Self {
        Self::Other(format!("it has failed in this cluster: {error}"))
    }
}

impl Opened {
    pub async fn open(objects: &Objects, to: &Destination) -> Result<Self, RemoteError> {
        let client = objects.buckets().remote_stores().remotes().open_client(&to.remote, to.bucket.as_deref()).await?;
        Ok(Self { client, to: to.clone() })
    }

    pub fn is_azure(&self) -> bool {
        self.client.store.to_string().contains("MicrosoftAzure")
    }

    pub fn reason(&self, failure: Failure) -> String {
        match failure {
            Failure::Remote(error) => RemoteError::new(&self.to.remote, &error).to_string(),
            Failure::Name(reason) => reason.to_owned(),
            Failure::Other(reason) => reason,
        }
    }

    pub fn path(&self, name: &str) -> Result<Path, Failure> {
        let path = plain_path(&self.to.prefix, name).ok_or(Failure::Name("its name can't be sent to a remote"))?;
        Ok(request_path(&*self.client.store, path))
    }

    pub async fn is_up(&self) -> bool {
        self.try_head(PROBE).await.is_ok()
    }

    pub async fn head(&self, name: &str) -> Result<Option<There>, Failure> {
        let found = self.try_head(name).await;
        // The response to a HEAD has no error code.
        let is_refused = matches!(&found, Err(Failure::Remote(error)) if ErrorResponse::of(error).status == Some(400));
        if is_refused && self.to.prefix.len() + name.len() >= SAFE_NAME_LENGTH && self.is_up().await {
            return Err(Failure::Name("its name is too long for the remote"));
        }
        found
    }

    async fn try_head(&self, name: &str) -> Result<Option<There>, Failure> {
        let options = GetOptions { head: true, ..GetOptions::default() };
        let found = match self.client.store.get_opts(&self.path(name)?, options).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            found => found?,
        };
        let etag = found.meta.e_tag.as_deref().unwrap_or_default().trim_matches('"').to_owned();
        let modified_ms = u64::try_from(found.meta.last_modified.timestamp_millis()).unwrap_or(0);
        Ok(Some(There { size: found.meta.size, etag, modified_ms, attributes: found.attributes }))
    }

    /// The name under which the copy of `key` is, with that copy. Without a copy, it is the usual name.
    pub async fn find(&self, key: &str) -> Result<(String, Option<There>), Failure> {
        let (quirks, escaped) = (self.client.quirks, escaped_name(key));
        // MinIO stores `a/` as `a__XLDIR__`.
        let is_changed = (quirks.drops_final_slash && key.ends_with('/')) || key.contains("__XLDIR__");
        let name = if is_changed { escaped.clone() } else { name_of(key) };
        let there = self.head(&name).await?;
        if there.is_none() && quirks.has_folders && name != escaped {
            match self.head(&escaped).await {
                Ok(Some(there)) => return Ok((escaped, Some(there))),
                Ok(None) | Err(Failure::Name(_)) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok((name, there))
    }

    /// Whether an object has the name of a folder of `key`, or has `key` as a folder.
    pub async fn has_collision(&self, key: &str) -> Result<bool, Failure> {
        let (inside, one) =
            (self.below(&format!("{key}/")), PaginatedListOptions { max_keys: Some(1), ..Default::default() });
        let listed = async {
            if key.ends_with('/') {
                return Ok(Vec::new()); // it is the folder itself
            }
            Ok(self.client.pages.list_paginated(Some(&inside), one).await?.result.objects)
        };
        let (listed, above) = futures::try_join!(listed, try_join_all(folders_of(key).map(|name| self.head(name))))?;
        Ok(!listed.is_empty() || above.iter().any(Option::is_some))
    }

    /// The key of `name` in the remote's bucket.
    pub fn below(&self, name: &str) -> String {
        if self.to.prefix.is_empty() { name.to_owned() } else { format!("{}/{name}", self.to.prefix) }
    }
}

/// `a` and `a/b` for `a/b/c`.
pub(crate) fn folders_of(key: &str) -> impl Iterator<Item = &str> {
    key.match_indices('/').map(move |(at, _)| &key[..at])
}
