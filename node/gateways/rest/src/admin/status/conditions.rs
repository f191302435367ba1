//! The notice for conditional writes that each datacenter decides for itself (`one-winner`), and the check for a
//! failover that could not happen.

use meridian_admin_api::{Check, Notice};
use meridian_maintenance::CheckKind;
use meridian_object::Objects;
use meridian_types::{BucketName, FeatureLevel};

/// A text names at most so many buckets.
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
        (listed(&names), "name a decider with `meridian bucket set BUCKET --conditions DATACENTER`")
    };
    Some(Notice {
        id: "conditions-local".to_owned(),
        datacenter: rows.region().to_string(),
        text: format!("conditional writes in two datacenters can both succeed, in {buckets}"),
        next_step: next_step.to_owned(),
    })
}

pub(super) fn without_standby(objects: &Objects) -> Option<Check> {
    let (names, cause) = objects.buckets().without_standby().ok()??;
    let text = format!("no datacenter could take over the conditional writes of {}: {cause}", listed(&names));
    Some(CheckKind::NoStandby.of("", text, "remove the cause, or run `meridian bucket set BUCKET --failover off`"))
}

fn listed(names: &[BucketName]) -> String {
    let mut named: Vec<String> = names.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    named.extend((names.len() > NAMED_MAX).then(|| format!("{} more buckets", names.len() - NAMED_MAX)));
    named.join(", ")
}
