//! The rule that a client reads long lists in pages. One response with 100,000 users takes longer than a call may.

use crate::layout::shipped_crates;
use crate::{demand_none, shown};

const READER: &str = "node/clients/admin/src/lists.rs";

#[test]
fn no_client_requests_all_users_or_buckets_at_once() {
    let mut problems = Vec::new();
    for file in shipped_crates().flat_map(|(_, files)| files) {
        let place = shown(&file.path);
        let is_call = |words: &[String]| {
            words[0] == "." && ["list_users", "list_buckets"].contains(&words[1].as_str()) && words[2..] == ["(", "&"]
        };
        let is_client = ["node/cli/", "node/clients/", "node/drivers/"].iter().any(|folder| place.starts_with(folder));
        if is_client && place != READER && file.tokens.windows(4).any(is_call) {
            problems.push(place);
        }
    }
    demand_none("these files should call `all_users` or `all_buckets`", &problems);
}
