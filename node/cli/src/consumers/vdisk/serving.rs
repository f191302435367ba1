//! `meridian vdisk attach` and `migrate`. The socket or device is checked first, so that a mistake fences no host.

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use meridian_admin_api::VdiskState;
use meridian_server::UsageError;
use meridian_types::short_bytes;
use meridian_vdisk::{Attached, Device, DeviceChoice, Disk, Export, Listener};
use serde_json::json;

use super::images::refuse_unfinished;
use super::site::{Site, request_budget_bytes};
use crate::arguments::ConnectionArgs;
use crate::arguments::vdisk::ServeArgs;
use crate::output::say;
use crate::signals::StopSignals;

pub enum Mode {
    Write { force: bool },
    Migrate,
    Read { snapshot: Option<String> },
}

enum Target {
    Listener(Listener),
    Device(DeviceChoice),
}

pub async fn serve(connection: &ConnectionArgs, site: &Site, args: &ServeArgs, mode: Mode) -> Result<ExitCode> {
    let (target, kind, address) = prepare(args).await?;
    let host = site.host(&args.host.clone().map_or_else(|| default_host(&address), Ok)?, &args.data);
    let described = site.admin.show(&args.name).await?;
    refuse_unfinished(&described)?;
    let (name, id) = (&described.name, &described.id);
    let owner = &described.datacenter;
    if !matches!(mode, Mode::Read { snapshot: Some(_) }) && site.name.as_ref().is_some_and(|here| here != owner) {
        bail!("{name} belongs to {owner}: attach it there, read a --snapshot, or see `meridian vdisk failover`");
    }
    let (mut attached, mut pause_ms, mut _watch) = (None, None, None);
    let disk = match mode {
        Mode::Write { force } => attached.insert(host.attach(id, force).await?).disk().clone(),
        Mode::Migrate => {
            let (taken, pause) = host.follow(id).await?.take_over().await?;
            pause_ms = Some(pause.as_micros() as f64 / 1000.0);
            attached.insert(taken).disk().clone()
        }
        Mode::Read { snapshot: Some(snapshot) } => host.read_only(id, Some(&snapshot)).await?,
        Mode::Read { snapshot: None } => {
            if described.state == VdiskState::Attached && described.host.as_ref() != Some(&host.name) {
                bail!("another host has {name} and may change it; read a snapshot with --snapshot");
            }
            let disk = host.read_only(id, None).await?;
            disk.freeze();
            _watch = Some(host.watch(disk.clone(), described.clone()));
            disk
        }
    };
    let announce = |address: &str| {
        let generation = attached.as_ref().map(Attached::generation);
        let mut line = json!({ "name": name, "size": disk.size(), "generation": generation, kind: address });
        let mut text = format!("attached: {name} ({}) at {address}", short_bytes(disk.size()));
        if let Some(pause_ms) = pause_ms {
            line["pause_ms"] = pause_ms.into();
            text += &format!(", after a pause of {pause_ms:.0} ms");
        }
        say(if connection.json { line.to_string() } else { text })
    };
    let export = Export::new(disk.clone(), name, attached.is_none(), request_budget_bytes(&args.data));
    let served = serve_until_stopped(&target, export, &disk, announce).await;
    let detached = match attached {
        Some(attached) => attached.detach().await,
        None => Ok(()),
    };
    served.with_context(|| format!("{name} is no longer served"))?;
    detached.with_context(|| format!("{name} may still count as attached; see `meridian vdisk show {name}`"))?;
    Ok(ExitCode::SUCCESS)
}

/// Also returns the field and the value that describe the target.
async fn prepare(args: &ServeArgs) -> Result<(Target, &'static str, String)> {
    let (kind, listener) = match (&args.socket, args.listen) {
        (Some(path), _) => {
            ("socket", Listener::unix(path).await.with_context(|| format!("listen on {}", path.display()))?)
        }
        (_, Some(address)) if !address.ip().is_loopback() && !args.allow_remote => {
            bail!(UsageError(format!("--listen {address}: NBD has no authentication; use 127.0.0.1 or --allow-remote")))
        }
        (_, Some(address)) => ("listen", Listener::tcp(address).await.with_context(|| format!("listen on {address}"))?),
        (None, None) => {
            let device = args.device.clone().unwrap_or_default();
            let choice = DeviceChoice::find(&device).map_err(|why| UsageError(format!("--device {device}: {why}")))?;
            return Ok((Target::Device(choice), "device", device));
        }
    };
    let location = listener.address();
    Ok((Target::Listener(listener), kind, location))
}

/// Only one process at a time can have a socket or a device. So a restart has the same name, and no other command has.
fn default_host(address: &str) -> Result<String> {
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").context("find the host name; give --host")?;
    let address = if address == "auto" { &std::process::id().to_string() } else { address };
    let id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    Ok(host_name(machine.trim(), id.trim(), address))
}

/// The id tells machines of one name apart. It is confidential, so only a short hash of it is shown.
fn host_name(machine: &str, id: &str, address: &str) -> String {
    let hash = id.bytes().fold(0_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    if id.is_empty() { format!("{machine}:{address}") } else { format!("{machine}-{hash:08x}:{address}") }
}

async fn serve_until_stopped(
    target: &Target,
    export: Export,
    disk: &Disk,
    announce: impl FnOnce(&str) -> Result<bool>,
) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    let stopped = async {
        tokio::select! {
            () = signals.received() => Ok(()),
            error = disk.ended() => Err(error),
        }
    };
    match target {
        Target::Listener(listener) => {
            announce(&listener.address())?;
            tokio::select! {
                outcome = stopped => Ok(outcome?),
                never = listener.serve(&export) => match never {},
            }
        }
        Target::Device(choice) => {
            let mut device = Device::create(*choice, export).await.context("create the device")?;
            announce(device.path())?;
            tokio::select! {
                outcome = stopped => outcome?,
                never = device.follow_size() => match never {},
            }
            Ok(device.release().await?)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::host_name;

    #[test]
    fn machines_of_one_name_are_different_hosts() {
        assert_ne!(host_name("vm", "12", "/socket"), host_name("vm", "21", "/socket"));
        assert_eq!(["1", ""].map(|id| host_name("vm", id, "/socket")), ["vm-31004d23:/socket", "vm:/socket"]);
    }
}
