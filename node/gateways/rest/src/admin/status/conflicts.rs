//! The health check for conflicts that no operator has seen (`no-quiet-loser`).

use meridian_admin_api::Check;
use meridian_maintenance::CheckKind;
use meridian_object::Objects;

/// The check names at most so many buckets.
const NAMED_MAX: usize = 5;

/// Also `None` if a partition can't be read, which has its own checks.
pub(super) async fn unreviewed(objects: &Objects) -> Option<Check> {
    let counts = objects.buckets().unreviewed_conflicts().await.ok().filter(|counts| !counts.is_empty())?;
    let mut buckets: Vec<String> =
        counts.iter().take(NAMED_MAX).map(|(name, count)| format!("{count} in {name}")).collect();
    if counts.len() > NAMED_MAX {
        buckets.push(format!("and some in {} more buckets", counts.len() - NAMED_MAX));
    }
    let text = format!("changes have lost against concurrent ones of another datacenter: {}", buckets.join(", "));
    let step = "list them with `meridian replication conflicts --review`, and restore what is needed within a week";
    Some(CheckKind::ConflictsUnreviewed.of("", text, step))
}
