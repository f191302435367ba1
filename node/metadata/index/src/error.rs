//! Why a row cannot be read. The cause is a store failure, damage or missing history, never a client.

use meridian_types::RecordError;

use crate::kv::KvError;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error("row {key}: {source}")]
    Row {
        /// The row's key, with bytes that are not printable ASCII escaped.
        key: String,
        #[source]
        source: RecordError,
    },
    /// A key that does not match the layout.
    #[error("key {key} does not match the key layout")]
    Key { key: String },
    #[error("the history of this datacenter can't be read, because {0}")]
    NoHistory(&'static str),
}

impl IndexError {
    pub(crate) fn row(key: &[u8], source: RecordError) -> Self {
        Self::Row { key: key.escape_ascii().to_string(), source }
    }

    pub(crate) fn key(key: &[u8]) -> Self {
        Self::Key { key: key.escape_ascii().to_string() }
    }
}
