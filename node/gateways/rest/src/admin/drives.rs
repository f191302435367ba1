//! What the administration of buckets adds for cloud drives.

use meridian_admin_api::DriveInfo;
use meridian_backup::Drive;
use meridian_object::BucketRow;

pub(super) const CACHE_SIZE_BYTES_DEFAULT: u64 = 10 << 30;

pub(super) fn drive_info(row: &BucketRow) -> Option<DriveInfo> {
    let Drive { remote, bucket, cache_size_bytes, opaque_etags, .. } = Drive::of(row)?;
    Some(DriveInfo { remote: format!("{remote}/{bucket}"), cache_size_bytes, opaque_etags, usage: None })
}
