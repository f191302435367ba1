//! The commands for snapshots, and the arguments that name moments.

use clap::Subcommand;
use meridian_env::{Clock, SystemClock};
use meridian_history::{compact_form, compact_time, parse_time};

use crate::arguments::{Limit, parse_duration};

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot. S3 clients read it as the bucket BUCKET--at-NAME.
    Create {
        bucket: String,
        /// Small letters, digits and hyphens. With the name of the bucket, at most 58 characters.
        name: String,
        /// Lock it, as `snapshot lock` does.
        #[arg(long, value_name = "DATE|AGE", value_parser = parse_end)]
        lock_until: Option<u64>,
    },
    /// List the snapshots and forks of a bucket, and what deleting each would free. The bucket may be deleted.
    List { bucket: String },
    /// Delete a snapshot. Its space returns when all datacenters know of that.
    Delete { bucket: String, name: String },
    /// Forbid deleting a snapshot. Nobody can shorten or remove the lock, not even an administrator.
    Lock {
        bucket: String,
        name: String,
        /// A date in UTC such as 2030-01-31, a time in RFC 3339, or a span from now such as 30d.
        #[arg(long, value_name = "DATE|AGE", value_parser = parse_end)]
        until: u64,
    },
    /// Take snapshots regularly. A change of the schedule deletes no snapshot earlier than was planned.
    Schedule {
        bucket: String,
        /// The interval, such as 1h or 1d.
        #[arg(long, value_name = "AGE", value_parser = parse_span_ms, required_unless_present = "off")]
        every: Option<u64>,
        /// How many snapshots stay, at most 500.
        #[arg(long, value_name = "N", required_unless_present = "off")]
        keep: Option<u32>,
        /// Lock each snapshot for as long as it is to stay.
        #[arg(long)]
        lock: bool,
        /// End the schedule. Its snapshots stay.
        #[arg(long, conflicts_with_all = ["every", "keep", "lock"])]
        off: bool,
    },
}

/// Converts a time, or a span such as `10m ago`, to the form that fits into a bucket name. Any other text is taken for
/// the name of a snapshot.
pub fn parse_moment(text: &str) -> Result<String, String> {
    match text.strip_suffix(" ago") {
        Some(span) => Ok(compact_time(now_unix_ms().saturating_sub(parse_span_ms(span)?))),
        None => Ok(compact_form(text).unwrap_or_else(|| text.to_owned())),
    }
}

pub(super) fn parse_window(text: &str) -> Result<Limit, String> {
    if text == "off" { Ok(Limit(None)) } else { parse_span_ms(text).map(|ms| Limit(Some(ms))) }
}

/// The unit is required, because `90` may mean days.
fn parse_span_ms(text: &str) -> Result<u64, String> {
    let span = parse_duration(text).ok().filter(|_| text.ends_with(char::is_alphabetic));
    let ms = span.and_then(|span| u64::try_from(span.as_millis()).ok());
    ms.ok_or_else(|| format!("{text:?}: expected a number with s, m, h or d"))
}

fn parse_end(text: &str) -> Result<u64, String> {
    let time = parse_time(text).or_else(|| parse_time(&format!("{text}T00:00:00Z")));
    time.or_else(|| now_unix_ms().checked_add(parse_span_ms(text).ok()?))
        .ok_or_else(|| format!("{text:?}: expected 2030-01-31, 2030-01-31T12:00:00Z or 30d"))
}

fn now_unix_ms() -> u64 {
    SystemClock::new().wall().unix_ms()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_names_times_or_spans() {
        assert_eq!(parse_moment("chicago").unwrap(), "chicago");
        assert_eq!(parse_moment("2026-12-31T07:37:00+01:00").unwrap(), "20261231t063700000z");
        let (before, then) = (now_unix_ms(), parse_time(&parse_moment("2d ago").unwrap()).unwrap());
        assert!((before..=now_unix_ms()).contains(&(then + 2 * 86_400_000)));
        assert!(parse_moment("long ago").is_err() && parse_window("90").is_err());
        assert_eq!(parse_end("2024-01-01"), Ok(1_704_067_200_000));
    }
}
