//! Reads the lists of all users and all buckets in pages, so that no call grows with their number.

use meridian_admin_api::{AdminApi, AdminError, BucketInfo, PageQuery, UserInfo};
use meridian_types::BucketName;

use crate::client::AdminClient;

/// The entries of one page. A node needs about a tenth of a second for them.
const PAGE_ENTRIES: usize = 1000;
/// The name of each virtual disk's bucket begins with this text.
const VDISK_PREFIX: &str = "d--";

impl AdminClient {
    /// The users that the caller may see, sorted by name. One that is created or deleted meanwhile may be missing.
    ///
    /// # Errors
    /// The error of the first page that fails.
    pub async fn all_users(&self) -> Result<Vec<UserInfo>, AdminError> {
        read_pages(|page| async move { self.list_users(&page).await }, |user| &user.name).await
    }

    /// Like `all_users`, for the buckets. It omits those of virtual disks.
    ///
    /// # Errors
    /// The error of the first page that fails.
    pub async fn all_buckets(&self) -> Result<Vec<BucketInfo>, AdminError> {
        read_pages(|page| async move { self.list_buckets(&page).await }, |bucket| &bucket.name).await
    }

    /// The buckets that `all_buckets` omits.
    pub(crate) async fn buckets_of_vdisks(&self) -> Result<Vec<BucketInfo>, AdminError> {
        let query = PageQuery { contains: Some(VDISK_PREFIX.to_owned()), ..PageQuery::default() };
        let mut buckets = self.list_buckets(&query).await?;
        buckets.retain(|bucket| bucket.name.parse::<BucketName>().is_ok_and(|name| name.is_of_vdisk()));
        Ok(buckets)
    }
}

async fn read_pages<T, Page: Future<Output = Result<Vec<T>, AdminError>>>(
    read: impl Fn(PageQuery) -> Page,
    name: fn(&T) -> &String,
) -> Result<Vec<T>, AdminError> {
    let mut all = Vec::new();
    loop {
        let after = all.last().map(name).cloned();
        let page = read(PageQuery { after, contains: None, limit: Some(PAGE_ENTRIES) }).await?;
        let is_last = page.len() < PAGE_ENTRIES;
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_entry_is_read_once() {
        for count in [0, 1, PAGE_ENTRIES, PAGE_ENTRIES + 1, 3 * PAGE_ENTRIES - 1] {
            let names: Vec<String> = (0..count).map(|number| format!("{number:05}")).collect();
            let read = |page: PageQuery| {
                assert_eq!(page.limit, Some(PAGE_ENTRIES));
                std::future::ready(Ok(page.select(names.clone(), String::as_str)))
            };
            assert_eq!(read_pages(read, |name| name).await.unwrap(), names);
        }
    }

    #[test]
    fn the_prefix_finds_the_buckets_of_virtual_disks() {
        assert!(BucketName::of_vdisk([7; 6]).as_str().starts_with(VDISK_PREFIX));
    }
}
