//! `meridian bucket limits`: the floors and ceilings for the owner of a bucket.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use meridian_admin_api::{AdminApi, OwnerLimits};
use meridian_admin_client::AdminClient;
use meridian_types::short_duration;

use crate::arguments::ConnectionArgs;
use crate::arguments::users::LimitArgs;
use crate::output::{show, table};

pub(super) async fn limits(
    connection: &ConnectionArgs,
    client: &AdminClient,
    name: &str,
    given: LimitArgs,
) -> Result<ExitCode> {
    let in_ms = |duration: Option<Duration>| duration.map(|it| it.as_millis() as u64);
    let wanted = OwnerLimits {
        window_ms_max: in_ms(given.window_max),
        snapshot_lock_ms_max: in_ms(given.snapshot_lock_max),
        snapshots_max: given.snapshots_max,
        retention_ms_min: in_ms(given.retention_min),
        retention_ms_max: in_ms(given.retention_max),
    };
    let now: OwnerLimits = match given.reset || wanted != OwnerLimits::default() {
        true => client.set_owner_limits(name, &wanted).await?,
        false => client.show_owner_limits(name).await?,
    };
    show(connection, &now, || {
        let mut rows = table(&["LIMIT", "VALUE"]);
        for (limit, value) in [
            ("longest window", now.window_ms_max.map(short_duration)),
            ("longest lock of a snapshot", now.snapshot_lock_ms_max.map(short_duration)),
            ("most snapshots", now.snapshots_max.map(|count| count.to_string())),
            ("shortest retention", now.retention_ms_min.map(short_duration)),
            ("longest retention", now.retention_ms_max.map(short_duration)),
        ] {
            rows.add_row(vec![limit.to_owned(), value.unwrap_or_else(|| "-".to_owned())]);
        }
        rows
    })
}
