//! `meridian drill`. Its steps are in `meridian_admin_client::drill`.

use std::path::Path;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use meridian_admin_client::drill::{Drill, DrillEvent, DrillReport, DrillResult, Forecast, Site, file_name};
use meridian_server::UsageError;
use meridian_types::short_duration;
use tokio::sync::Notify;

use crate::arguments::ConnectionArgs;
use crate::arguments::drill::DrillArgs;
use crate::client::find_ready;
use crate::output::{remark, show};
use crate::signals::StopSignals;

pub async fn drill(connection: &ConnectionArgs, args: &DrillArgs) -> Result<ExitCode> {
    let bar = ProgressBar::new(args.length.as_secs());
    let cut_off = ProgressStyle::with_template("{msg} {bar:30} {elapsed} ({eta} left)")?;
    let observer = |event: DrillEvent| match event {
        DrillEvent::Remark(text) => bar.suspend(|| remark(text)),
        DrillEvent::CutOff(time) => {
            bar.set_style(cut_off.clone());
            bar.set_message(format!("{} is cut off", args.lose));
            bar.set_position(time.as_secs());
        }
        DrillEvent::CatchingUp(missing) => {
            bar.set_style(ProgressStyle::default_spinner());
            bar.set_message(format!("catching up{}{missing}", if missing.is_empty() { "" } else { ": " }));
            if !bar.is_hidden() {
                bar.enable_steady_tick(Duration::from_millis(100));
            }
        }
    };
    let (lost, survivors) = sites(connection, &args.lose)?;
    let drill = Drill::new(lost, survivors, &observer).await?;
    let mut report = drill.forecast(args.length).await?;
    if !args.dry_run {
        report.forecast.expected.iter().for_each(remark);
        let Forecast { is_degraded, state, .. } = &report.forecast;
        ensure!(!is_degraded || args.force, "{state}; fix that first, or start anyway with --force");
        let (mut signals, stop) = (StopSignals::listen()?, Notify::new());
        let mut run = pin!(drill.run(args.length, &stop));
        let result = loop {
            tokio::select! {
                result = &mut run => break result,
                () = signals.received() => stop.notify_one(),
            }
        };
        bar.finish_and_clear();
        report.result = Some(result?);
        remark(format!("report: {}", write_report(&args.dir, &report)?));
    }
    show(connection, &report, || report.result.as_ref().map_or_else(|| report.markdown(), |it| summary(&report, it)))?;
    Ok(ExitCode::from(u8::from(report.result.is_some_and(|result| result.caught_up_after_ms.is_none()))))
}

/// The datacenter `lose`, and the others.
fn sites(connection: &ConnectionArgs, lose: &str) -> Result<(Site, Vec<Site>)> {
    if connection.endpoint.is_some() {
        bail!(UsageError("a drill contacts every datacenter: use --ready-file instead of --endpoint".to_owned()));
    }
    let ready = find_ready(connection.ready_file.as_deref())?;
    let names: Vec<&str> = ready.datacenters.iter().map(|datacenter| datacenter.name.as_str()).collect();
    if !names.contains(&lose) || names.len() < 2 {
        let names = names.join(", ");
        bail!(UsageError(format!("{lose:?} can't be cut off: the datacenters of this cluster are {names}")));
    }
    let site = |name: &str| anyhow::Ok(Site { name: name.to_owned(), client: connection.client_in(name)? });
    Ok((site(lose)?, names.into_iter().filter(|name| *name != lose).map(site).collect::<Result<_>>()?))
}

fn summary(report: &DrillReport, result: &DrillResult) -> String {
    let refused: u64 = result.datacenters.iter().map(|row| row.requests_refused).sum();
    let caught_up = result.caught_up_after_ms.map_or("not while the command waited".to_owned(), short_duration);
    format!(
        "{} was cut off for {}. Requests refused: {refused}. Writes that would have been lost: {}. Caught up after: \
         {caught_up}.",
        report.lost,
        short_duration(result.healed_at_ms.saturating_sub(result.cut_at_ms)),
        result.losses.writes,
    )
}

/// Writes the report as Markdown and as JSON, and returns both paths.
fn write_report(directory: &Path, report: &DrillReport) -> Result<String> {
    std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    let name = file_name(report);
    let write = |ending: &str, text: String| {
        let path = directory.join(format!("{name}.{ending}"));
        std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        anyhow::Ok(path.display().to_string())
    };
    let (json, markdown) = (write("json", serde_json::to_string_pretty(report)?)?, write("md", report.markdown())?);
    Ok(format!("{markdown}, {json}"))
}
