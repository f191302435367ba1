//! The list of the catalog's tables.

pub(crate) mod classes;
pub(crate) mod datacenters;
pub(crate) mod kms_keys;
pub(crate) mod members;
pub(crate) mod operations;
pub(crate) mod remotes;
pub(crate) mod table;
pub(crate) mod user_fields;
pub(crate) mod users;
pub(crate) mod views;

use meridian_types::Stamp;
use meridian_types::encoding::VariantSince;
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::kv::Overlay;
use crate::record::decode;
use crate::tables::classes::ClassRow;
use crate::tables::datacenters::DatacenterRow;
use crate::tables::kms_keys::KmsKeyRow;
use crate::tables::remotes::RemoteRow;
use crate::tables::table::Table;
use crate::tables::users::{GroupRow, UserRow};
use crate::tables::views::ViewRow;

macro_rules! tables {
    ($($variant:ident($(#[$since:meta])? $row:ty)),* $(,)?) => {
        /// A row of any table. Discriminants are on disk: add new tables at the end.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum TableRow {
            $($variant($(#[$since])? Box<$row>)),*
        }

        $(impl From<$row> for TableRow {
            fn from(row: $row) -> Self {
                Self::$variant(Box::new(row))
            }
        })*

        impl TableRow {
            pub(crate) const PREFIXES: &[&[u8]] = &[$(<$row>::PREFIX),*];

            /// Fails also if no table has the key.
            pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<Self, IndexError> {
                $(if key.starts_with(<$row>::PREFIX) {
                    return decode::<$row>(key, value).map(Self::from);
                })*
                Err(IndexError::key(key))
            }

            /// Like `in_words`, for the key of a row. `None` if no table has it.
            pub(crate) fn key_in_words(key: &[u8]) -> Option<String> {
                None$(.or_else(|| {
                    Some(format!("{} {}", <$row>::NOUN, <$row>::name_in_key(key.strip_prefix(<$row>::PREFIX)?)))
                }))*
            }

            /// For example `storage class COLD`.
            pub fn in_words(&self) -> String {
                match self { $(Self::$variant(row) => format!("{} {}", <$row>::NOUN, row.name())),* }
            }

            /// The name of the table in JSON, and the name of the row.
            pub fn kind_and_name(&self) -> (&'static str, &str) {
                match self { $(Self::$variant(row) => (<$row>::NAME, row.name())),* }
            }

            pub(crate) fn key(&self) -> Vec<u8> {
                match self { $(Self::$variant(row) => row.key()),* }
            }

            pub(crate) fn updated(&self) -> Stamp {
                match self { $(Self::$variant(row) => row.updated()),* }
            }

            pub(crate) fn stamps(&self) -> Vec<Stamp> {
                match self { $(Self::$variant(row) => row.stamps()),* }
            }

            pub(crate) fn is_valid(&self) -> bool {
                match self { $(Self::$variant(row) => row.is_valid()),* }
            }

            /// `None` for rows of different tables.
            pub(crate) fn merged(&self, other: &Self) -> Option<Self> {
                match (self, other) {
                    $((Self::$variant(one), Self::$variant(other)) => Some(one.merged(other).into()),)*
                    _ => None,
                }
            }

            pub(crate) fn place(&self, view: &mut Overlay<'_>) -> Result<(), IndexError> {
                match self { $(Self::$variant(row) => row.place(view)),* }
            }
        }
    };
}

tables! {
    User(UserRow),
    Group(GroupRow),
    KmsKey(KmsKeyRow),
    Class(ClassRow),
    Remote(RemoteRow),
    Datacenter(DatacenterRow),
    View(#[serde(serialize_with = "VariantSince::<2>::serialize")] ViewRow),
}
