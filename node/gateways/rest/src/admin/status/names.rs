//! The health check for buckets and users whose name another owner has taken (`no-shared-name`).

use meridian_admin_api::Check;
use meridian_maintenance::CheckKind;
use meridian_object::{Creation, Objects};

/// The status names at most so many buckets, and as many users.
const NAMED_MAX: usize = 20;

/// Empty if the catalog can't be read, which has its own checks.
pub(super) async fn taken_names(objects: &Objects) -> Vec<Check> {
    let (buckets, users) = objects.buckets().set_aside(NAMED_MAX).await.unwrap_or_default();
    let check = |kind: &str, name: &str, creation: Option<&Creation>, step: String| {
        let requested = creation.map_or("", |creation| &creation.name);
        let text = format!("NAME TAKEN: two datacenters created the {kind} {requested}; the later one is now {name}");
        CheckKind::NameTaken.of(name, text, step)
    };
    let of_buckets = buckets.iter().map(|row| {
        let step = format!("tell the account {}, which can copy the objects to a new bucket and delete it", row.owner);
        check("bucket", row.name.as_str(), row.creation.as_ref(), step)
    });
    let of_users = users.iter().take(NAMED_MAX).map(|row| {
        let step = "give its buckets to a new user with `meridian bucket set --owner`, and delete it".to_owned();
        check("user", &row.name, row.creation.as_ref(), step)
    });
    of_buckets.chain(of_users).collect()
}
