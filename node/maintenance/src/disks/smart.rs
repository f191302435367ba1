//! Reads the output of `smartctl --json`, which a privileged timer writes to `DIRECTORY/DEVICE.json`, and drains a disk
//! whose device predicts its own failure.
//!
//! Invariant: this module begins to drain a disk only while no other disk of the node is being drained.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::SmartReport;
use meridian_volume::DiskStatus;
use meridian_workers::{WorkError, Workers};
use serde_json::Value;

use super::Disks;

const INTERVAL: Duration = Duration::from_secs(10);
/// The maximum depth of partitions and mapped devices above a drive.
const LAYERS_MAX: usize = 8;

/// `None` if `smartctl` could not assess the drive.
fn parse_report(device: String, output: &[u8]) -> Option<SmartReport> {
    let json: Value = serde_json::from_slice(output).ok()?;
    let nvme = &json["nvme_smart_health_information_log"];
    let attributes = || json["ata_smart_attributes"]["table"].as_array().into_iter().flatten();
    // The normalised values of these attributes fall from 100 to 0. Their numbers differ between vendors.
    let life = ["Wear_Leveling_Count", "Media_Wearout_Indicator", "SSD_Life_Left", "Percent_Lifetime_Remain"];
    let life_left = attributes().find(|it| life.iter().any(|name| it["name"] == *name));
    let used = [&nvme["percentage_used"], &json["scsi_percentage_used_endurance_indicator"]];
    let sectors = attributes().filter(|it| it["id"] == 5 || it["id"] == 197).map(|it| &it["raw"]["value"]);
    let defects = sectors.chain([&nvme["media_errors"], &json["scsi_grown_defect_list"]]);
    let wear_percent = used.into_iter().find_map(Value::as_u64);
    Some(SmartReport {
        device,
        serial_number: json["serial_number"].as_str().map(str::to_owned),
        predicts_failure: !json["smart_status"]["passed"].as_bool()?,
        wear_percent: wear_percent.or_else(|| Some(100u64.saturating_sub(life_left?["value"].as_u64()?))),
        defects: defects.filter_map(Value::as_u64).reduce(u64::saturating_add),
        temperature_celsius: json["temperature"]["current"].as_i64(),
        checked_unix_seconds: json["local_time"]["time_t"].as_u64(),
    })
}

/// The name of the drive below a block device, which is given as its directory in sysfs. `None` for a RAID.
fn drive_of(mut device: PathBuf) -> Option<String> {
    for _ in 0..LAYERS_MAX {
        device = device.canonicalize().ok()?;
        if device.join("partition").exists() {
            device.pop();
        }
        let below: Vec<_> = device.join("slaves").read_dir().into_iter().flatten().flatten().collect();
        match &below[..] {
            [] => return Some(device.file_name()?.to_str()?.to_owned()),
            [only] => device = only.path(),
            _ => return None,
        }
    }
    None
}

fn report_of(disk: &DiskStatus, directory: &Path) -> Option<SmartReport> {
    let in_sysfs = |number| format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let device = disk.device.clone().or_else(|| drive_of(in_sysfs(disk.device_number?).into()))?;
    let output = std::fs::read(directory.join(format!("{device}.json"))).ok()?;
    parse_report(device, &output)
}

fn check(disks: &Disks, directory: &Path) -> Result<(), WorkError> {
    let all = if directory.exists() { disks.volumes.data_disks().disks() } else { Vec::new() };
    let reports = all.iter().filter_map(|disk| Some((disk.id, report_of(disk, directory)?))).collect();
    *disks.smart.lock() = reports;
    let is_failing = |disk: &&DiskStatus| disks.smart.lock().get(&disk.id).is_some_and(|it| it.predicts_failure);
    let active = all.iter().filter(|disk| disk.drain.is_none() && disk.failure.is_none());
    let (failing, healthy): (Vec<_>, Vec<_>) = active.partition(is_failing);
    let is_busy = all.iter().any(|disk| disk.drain.is_some() && disk.volumes > 0);
    if let Some(disk) = failing.first().filter(|_| !is_busy && !healthy.is_empty()) {
        tracing::warn!(disk = %disk.path.display(), "a disk is drained, because SMART predicts its failure");
        disks.volumes.data_disks().drain_disk(disk.id, Some("SMART predicts its failure".to_owned()))?;
    }
    Ok(())
}

pub(super) fn start(disks: &Arc<Disks>, directory: PathBuf, workers: &Workers) {
    let disks = Arc::clone(disks);
    workers.now_and_every("read SMART reports", INTERVAL, move || {
        let (disks, directory) = (Arc::clone(&disks), directory.clone());
        async move { meridian_env::spawn_blocking(move || check(&disks, &directory)).await? }
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_of_nvme_ata_and_scsi_drives_are_understood() {
        let parse = |mut output: Value, passed: Option<bool>| {
            output["smart_status"] = json!({ "passed": passed });
            let report = parse_report("sdb".to_owned(), output.to_string().as_bytes())?;
            Some((report.predicts_failure, report.wear_percent, report.defects))
        };
        let nvme = json!({ "nvme_smart_health_information_log": { "percentage_used": 104, "media_errors": 2 } });
        assert_eq!(parse(nvme, Some(false)), Some((true, Some(104), Some(2))));
        let ata = json!({ "ata_smart_attributes": { "table": [
            { "id": 5, "name": "Reallocated_Sector_Ct", "value": 99, "raw": { "value": 8 } },
            { "id": 177, "name": "Wear_Leveling_Count", "value": 93, "raw": { "value": 140 } },
            { "id": 197, "name": "Current_Pending_Sector", "value": 100, "raw": { "value": 1 } },
        ] } });
        assert_eq!(parse(ata, Some(true)), Some((false, Some(7), Some(9))));
        assert_eq!(parse(json!({ "scsi_grown_defect_list": 3 }), Some(true)), Some((false, None, Some(3))));
        assert_eq!(parse(json!({ "smartctl": { "exit_status": 2 } }), None), None, "it could not open the device");
    }

    #[test]
    fn the_drive_is_found_below_a_mapped_partition_but_not_below_a_raid() {
        let sysfs = tempfile::tempdir().unwrap();
        let path = |name: &str| sysfs.path().join(name);
        for name in ["sdb/sdb1/partition", "sdb/slaves", "dm-0/slaves", "md0/slaves/sdc", "md0/slaves/sdd"] {
            std::fs::create_dir_all(path(name)).unwrap();
        }
        std::os::unix::fs::symlink(path("sdb/sdb1"), path("dm-0/slaves/sdb1")).unwrap();
        assert_eq!(["dm-0", "md0", "none"].map(|name| drive_of(path(name))), [Some("sdb".to_owned()), None, None]);
    }
}
