//! Estimates the requests to remotes that a change of a class causes. It does no I/O.

use meridian_admin_api::{LayoutListing, TierEstimate};
use meridian_coding::REMOTE_PART_SIZE;
use meridian_types::LayoutRule;
use meridian_volume::STRIPE_SIZE;

use super::converter::REMOTE_SEGMENT_SIZE;

/// `rules` are sorted by age. `None` if they name no remote, and no data of the class is in one.
pub fn tier_estimate(listing: &LayoutListing, class: &str, rules: &[LayoutRule]) -> Option<TierEstimate> {
    let all = listing.datacenters.iter().flat_map(|it| &it.nodes).flat_map(|node| &node.volumes);
    let mut sum = TierEstimate { silent: listing.silent.keys().cloned().collect(), ..TierEstimate::default() };
    for volumes in all.filter(|volumes| volumes.class == class) {
        let (mut place, bytes) = (&volumes.remote, volumes.bytes);
        let reached = rules.iter().position(|rule| place.is_some() && rule.remote == *place).unwrap_or(0);
        for next in rules[reached..].iter().map(|rule| &rule.remote).chain(rules.is_empty().then_some(&None)) {
            if place != next && place.is_some() {
                let readers = if next.is_some() { 1 } else { volumes.copies };
                sum.downloaded_bytes += readers * bytes;
                sum.read_requests += readers * (bytes / STRIPE_SIZE as u64 + volumes.count);
            }
            if place != next && next.is_some() {
                let segments = volumes.count + bytes / REMOTE_SEGMENT_SIZE;
                let parts = bytes / REMOTE_PART_SIZE + segments;
                (sum.uploaded_bytes, sum.downloaded_bytes) = (sum.uploaded_bytes + bytes, sum.downloaded_bytes + bytes);
                // An upload is begun and completed, and a probe is written, read and deleted.
                sum.write_requests += parts + 2 * segments + 2 * volumes.count;
                // Each copy reads the index, and a needle before it confirms and before it is deleted.
                sum.read_requests += parts + volumes.count + 3 * segments * volumes.copies;
            }
            place = next;
        }
    }
    (sum.read_requests > 0 || rules.iter().any(|rule| rule.remote.is_some())).then_some(sum)
}
