//! The notices for conditional writes that each datacenter decides for itself (`one-winner`).

use meridian_admin_api::Notice;
use meridian_object::Objects;
use meridian_types::FeatureLevel;

/// The notice names at most so many buckets.
const NAMED_MAX: usize = 5;

/// Also `None` if the catalog can't be read, which has its own checks.
pub(super) fn decided_locally(objects: &Objects) -> Option<Notice> {
    let rows = objects.rows();
    if rows.others().others_count() == 0 {
        return None;
    }
    let (buckets, next_step) = if rows.meta().feature_level() == FeatureLevel::FIRST {
        ("all buckets without a home".to_owned(), "start all nodes of all datacenters with this release")
    } else {
        let names = objects.buckets().with_local_conditions().ok().filter(|names| !names.is_empty())?;
        let mut named: Vec<String> = names.iter().take(NAMED_MAX).map(ToString::to_string).collect();
        named.extend((names.len() > NAMED_MAX).then(|| format!("{} more buckets", names.len() - NAMED_MAX)));
        (named.join(", "), "name a decider with `meridian bucket set BUCKET --conditions DATACENTER`")
    };
    Some(Notice {
        id: "conditions-local".to_owned(),
        datacenter: rows.region().to_string(),
        text: format!("conditional writes in two datacenters can both succeed, in {buckets}"),
        next_step: next_step.to_owned(),
    })
}
