//! The buckets whose name another owner has taken (docs/design/names.md).

use std::collections::BTreeMap;

use meridian_boxed::boxed;
use meridian_index::query::{self, Query};
use meridian_index::{BucketRow, UserRow};
use meridian_rows::{ObjectError, meta_error};
use meridian_types::{BucketName, PartitionId};

use super::Buckets;

/// The most of these buckets that their owners reach under the requested name.
const REDIRECTED_MAX: usize = 1024;

/// The present names, by the requested name and the owner.
#[derive(Default)]
pub(super) struct AsideNames {
    /// The state of the catalog that they were read in.
    applied: Option<u64>,
    names: BTreeMap<(String, String), BucketName>,
}

impl Buckets {
    /// Up to `limit` buckets whose name another owner has taken, and the users of which that is true. They are read
    /// without a quorum if this node has the catalog.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn set_aside(&self, limit: usize) -> Result<(Vec<BucketRow>, Vec<UserRow>), ObjectError> {
        self.rows.meta().query_applied(PartitionId::CATALOG, query::SetAside { limit }).await.map_err(meta_error)
    }

    /// The present name of the bucket that `account` has created as `name`, if it is set aside. Uses only this node's
    /// replica of the catalog.
    pub fn aside_name_of(&self, name: &str, account: &str) -> Option<BucketName> {
        let applied = Some(self.rows.meta().applied(PartitionId::CATALOG).ok()?);
        let mut known = self.node.aside_names.lock();
        if known.applied != applied {
            let catalog = self.rows.local_view(PartitionId::CATALOG).ok()?;
            let (rows, _) = query::SetAside { limit: REDIRECTED_MAX }.run(&catalog).ok()?;
            let names = rows.into_iter().filter_map(|row| Some(((row.creation?.name, row.owner), row.name))).collect();
            *known = AsideNames { applied, names };
        }
        if known.names.is_empty() {
            return None;
        }
        known.names.get(&(name.to_owned(), account.to_owned())).cloned()
    }
}
