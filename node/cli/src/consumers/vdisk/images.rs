//! `meridian vdisk import` and `export`.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use indicatif::{ProgressBar, ProgressStyle};
use meridian_admin_api::{AdminApi, IMPORTER, NewVdisk, NewVdiskName, Vdisk, VdiskState};
use meridian_env::{Clock, SystemClock};
use meridian_server::UsageError;
use meridian_vdisk::Image;

use super::site::Site;
use crate::arguments::vdisk::DataArgs;
use crate::output::remark;
use crate::signals::StopSignals;

pub async fn import(
    site: &Site,
    data: &DataArgs,
    file: &Path,
    size: Option<u64>,
    request: impl FnOnce(u64) -> NewVdisk,
) -> Result<Vdisk> {
    let image = Image::open(file).map_err(|error| UsageError(format!("{}: {error}", file.display())))?;
    let size = size.unwrap_or(image.disk_size());
    if size < image.disk_size() {
        bail!(UsageError(format!("--size: the image needs {} bytes", image.disk_size())));
    }
    // This also succeeds for an existing disk with the same settings.
    let disk = site.admin.create_vdisk(&request(size)).await?;
    if !is_unfinished(&disk) && (disk.generation != 0 || disk.source.is_some()) {
        bail!("disk {} exists and has been used; import under another name, or delete it", disk.name);
    }
    let (host, bar) = (site.host(IMPORTER, data), progress(image.disk_size())?);
    let advice = "the import is not complete; repeat the command";
    let attached = host.attach(&disk.id, false).await.context(advice)?;
    image.import(attached.disk(), |offset| bar.set_position(offset)).await.context(advice)?;
    attached.detach().await.context(advice)?;
    Ok(site.admin.show(&disk.id).await?)
}

/// Returns the size of the image in bytes.
pub async fn export(site: &Site, data: &DataArgs, name: &str, snapshot: Option<String>, file: &Path) -> Result<u64> {
    if file.symlink_metadata().is_ok() {
        bail!(UsageError(format!("{} exists; choose another name, or remove it", file.display())));
    }
    let (described, mut signals) = (site.admin.show(name).await?, StopSignals::listen()?);
    // A detached disk needs a snapshot too, because a host may attach it during the export.
    let temporary = format!("export-{}-{}", SystemClock::new().wall().unix_ms(), std::process::id());
    if snapshot.is_none() {
        site.admin.create_vdisk_snapshot(&described.id, &NewVdiskName { name: temporary.clone() }).await?;
    }
    let copy = async {
        let disk = site.host("", data).read_only(&described.id, snapshot.as_deref().or(Some(&temporary))).await?;
        let bar = progress(disk.size())?;
        let copied = Image::export(&disk, file, |offset| bar.set_position(offset)).await;
        copied.map(|()| disk.size()).with_context(|| format!("export to {}", file.display()))
    };
    let outcome = tokio::select! {
        outcome = copy => outcome,
        () = signals.received() => Err(anyhow!("the export was stopped")),
    };
    if snapshot.is_none()
        && let Err(error) = site.admin.delete_vdisk_snapshot(&described.id, &temporary).await
    {
        remark(format!("{error}; run `meridian vdisk snapshot delete {name} {temporary}`"));
    }
    outcome
}

pub fn refuse_unfinished(disk: &Vdisk) -> Result<()> {
    if is_unfinished(disk) {
        bail!("the import of {} is not complete; wait for it, repeat it, or detach and delete the disk", disk.name);
    }
    Ok(())
}

fn is_unfinished(disk: &Vdisk) -> bool {
    disk.state == VdiskState::Attached && disk.host.as_deref() == Some(IMPORTER)
}

fn progress(size: u64) -> Result<ProgressBar> {
    let style = ProgressStyle::with_template("{bytes} of {total_bytes}, {eta} left {wide_bar}")?;
    Ok(ProgressBar::new(size).with_style(style))
}
