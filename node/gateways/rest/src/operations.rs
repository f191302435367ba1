//! The operations of the file API and of the blob API.
//!
//! Invariant: these APIs serve a request only through one of these operations. So the test that runs every operation
//! against every protection (`tests/tests/s3/protections.rs`) does not compile until it knows a new one.

macro_rules! operations {
    ($(#[$doc:meta])* $list:ident: $($name:ident)*) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $list {
            $($name,)*
        }

        impl $list {
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

operations! {
    /// An operation of the file API. `Write` also creates directories and appends.
    FileOperation: ListBuckets List Read Write Copy Move Delete GetTags PutTags DeleteTags
}

operations! {
    /// An operation of the blob API.
    BlobOperation: Assign Lookup Grow Vacuum DeleteCollection DirectoryStatus VolumeStatus ClusterStatus
        Read Write Delete
}
