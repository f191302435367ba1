//! Reads the output of `smartctl --json`, which a privileged timer writes to `DIRECTORY/DEVICE.json`, and drains a disk
//! whose device predicts its own failure.
//!
//! `smartctl` reports a failed assessment, and sets bit 3 of its exit status, also for trouble that passes, such as
//! heat. So the verdict comes from the details of the report.
//!
//! Invariants: this module begins to drain a disk only while no other disk of the node is being drained. It ends its
//! own drain when the drive no longer predicts its failure.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::SmartReport;
use meridian_volume::DiskStatus;
use meridian_workers::{WorkError, Workers};
use serde_json::Value;

use super::Disks;

const INTERVAL: Duration = Duration::from_secs(10);
const DRAINED_BY_SMART: &str = "SMART predicts its failure";
const TEMPERATURE: &str = "its temperature is outside its limits";

/// The bits of NVMe's critical warning that concern the stored data: too few spare blocks, degraded reliability,
/// read-only media, and a failed backup of the write cache.
const NVME_FAILING: u64 = 0x01 | 0x04 | 0x08 | 0x10;
const NVME_TEMPERATURE: u64 = 0x02;
/// The additional sense codes of SCSI.
const SCSI_WARNING: u64 = 0x0b;
const SCSI_PREDICTION: u64 = 0x5d;

/// What a drive says about itself.
#[derive(Debug, PartialEq, Eq)]
enum Assessment {
    Passed,
    /// Trouble that can pass, or that does not concern the stored data.
    Warning(String),
    Failing,
}

fn ata_attributes(json: &Value) -> impl Iterator<Item = &Value> {
    json["ata_smart_attributes"]["table"].as_array().into_iter().flatten()
}

/// `None` if `smartctl` could not assess the drive.
fn assess(json: &Value) -> Option<Assessment> {
    let status = &json["smart_status"];
    let has_passed = status["passed"].as_bool()?;
    let nvme = status["nvme"]["value"].as_u64();
    let nvme = nvme.or(json["nvme_smart_health_information_log"]["critical_warning"].as_u64());
    Some(match (nvme, status["scsi"]["asc"].as_u64()) {
        (Some(bits), _) if bits & NVME_FAILING != 0 => Assessment::Failing,
        (Some(bits), _) if bits & NVME_TEMPERATURE != 0 => Assessment::Warning(TEMPERATURE.to_owned()),
        (Some(bits @ 1..), _) => Assessment::Warning(format!("it has the critical warning {bits:#04x}")),
        (_, Some(code)) => assess_scsi(code, &status["scsi"]),
        _ => assess_ata(json, has_passed),
    })
}

fn assess_scsi(code: u64, exception: &Value) -> Assessment {
    match (code, exception["ascq"].as_u64()) {
        (SCSI_WARNING, Some(0x01 | 0x0a..=0x0d)) => Assessment::Warning(TEMPERATURE.to_owned()),
        (SCSI_WARNING, Some(0x03)) => Assessment::Failing, // its own self-test has failed
        (SCSI_WARNING, _) => Assessment::Warning(exception["ie_string"].as_str().unwrap_or("a warning").to_owned()),
        (SCSI_PREDICTION, Some(0xff)) => Assessment::Passed, // a test of the reporting
        _ => Assessment::Failing,
    }
}

/// A drive fails its assessment if any attribute of the type "pre-failure" is at its threshold, also a temperature.
fn assess_ata(json: &Value, has_passed: bool) -> Assessment {
    let failed = ata_attributes(json).filter(|it| it["when_failed"] == "now");
    let counted = failed.filter(|it| has_passed || it["flags"]["prefailure"] != false);
    let (temperatures, others): (Vec<&Value>, Vec<&Value>) =
        counted.partition(|it| it["name"].as_str().is_some_and(|name| name.contains("Temp")));
    if !temperatures.is_empty() && (has_passed || others.is_empty()) {
        Assessment::Warning(TEMPERATURE.to_owned())
    } else if has_passed {
        Assessment::Passed
    } else {
        Assessment::Failing
    }
}

/// `None` if `smartctl` could not assess the drive.
fn parse_report(device: String, output: &[u8]) -> Option<SmartReport> {
    let json: Value = serde_json::from_slice(output).ok()?;
    let nvme = &json["nvme_smart_health_information_log"];
    let attributes = || ata_attributes(&json);
    let assessment = assess(&json)?;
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
        predicts_failure: assessment == Assessment::Failing,
        warning: if let Assessment::Warning(warning) = assessment { Some(warning) } else { None },
        wear_percent: wear_percent.or_else(|| Some(100u64.saturating_sub(life_left?["value"].as_u64()?))),
        defects: defects.filter_map(Value::as_u64).reduce(u64::saturating_add),
        temperature_celsius: json["temperature"]["current"].as_i64(),
        checked_unix_seconds: json["local_time"]["time_t"].as_u64(),
    })
}

/// An array of several drives has no report, unless the operator has named one.
fn report_of(disk: &DiskStatus, directory: &Path) -> Option<SmartReport> {
    let drives: Vec<&str> = disk.drives.names().collect();
    let device = disk.device.clone().or_else(|| (drives.len() == 1).then(|| drives[0].to_owned()))?;
    let output = std::fs::read(directory.join(format!("{device}.json"))).ok()?;
    parse_report(device, &output)
}

fn check(disks: &Disks, directory: &Path) -> Result<(), WorkError> {
    let all = if directory.exists() { disks.volumes.data_disks().disks() } else { Vec::new() };
    let reports = all.iter().filter_map(|disk| Some((disk.id, report_of(disk, directory)?))).collect();
    *disks.smart.lock() = reports;
    let has_recovered = |disk: &&DiskStatus| disks.smart.lock().get(&disk.id).is_some_and(|it| !it.predicts_failure);
    for disk in all.iter().filter(|disk| disk.drain.as_deref() == Some(DRAINED_BY_SMART)).filter(has_recovered) {
        tracing::warn!(disk = %disk.path.display(), "SMART no longer predicts the failure of a drained disk");
        disks.volumes.data_disks().drain_disk(disk.id, None)?;
    }
    let is_failing = |disk: &&DiskStatus| disks.smart.lock().get(&disk.id).is_some_and(|it| it.predicts_failure);
    let active = all.iter().filter(|disk| disk.drain.is_none() && disk.failure.is_none());
    let (failing, healthy): (Vec<_>, Vec<_>) = active.partition(is_failing);
    let is_busy = all.iter().any(|disk| disk.drain.is_some() && disk.volumes > 0);
    if let Some(disk) = failing.first().filter(|_| !is_busy && !healthy.is_empty()) {
        tracing::warn!(disk = %disk.path.display(), "a disk is drained, because SMART predicts its failure");
        disks.volumes.data_disks().drain_disk(disk.id, Some(DRAINED_BY_SMART.to_owned()))?;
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

    /// `failing`, `passed`, or the warning.
    fn verdict(report: Value) -> String {
        match assess(&report).unwrap() {
            Assessment::Passed => "passed".to_owned(),
            Assessment::Warning(warning) => warning,
            Assessment::Failing => "failing".to_owned(),
        }
    }

    #[test]
    fn only_the_critical_warnings_about_stored_data_fail_an_nvme_drive() {
        let nvme = |bits: u8| verdict(json!({ "smart_status": { "passed": bits == 0, "nvme": { "value": bits } } }));
        assert_eq!([0x01, 0x04, 0x08, 0x10, 0x03, 0x06].map(nvme), ["failing"; 6]);
        assert_eq!([0x00, 0x02, 0x20].map(nvme), ["passed", TEMPERATURE, "it has the critical warning 0x20"]);
    }

    #[test]
    fn warnings_and_tests_do_not_fail_a_scsi_drive() {
        let scsi = |[asc, ascq]: [u8; 2]| {
            let exception = json!({ "asc": asc, "ascq": ascq, "ie_string": "its text" });
            verdict(json!({ "smart_status": { "passed": false, "scsi": exception } }))
        };
        assert_eq!([[0x5d, 0x00], [0x5d, 0x73], [0x0b, 0x03]].map(scsi), ["failing"; 3]);
        assert_eq!([[0x0b, 0x01], [0x0b, 0x0c]].map(scsi), [TEMPERATURE; 2]);
        assert_eq!([[0x0b, 0x02], [0x0b, 0x08], [0x5d, 0xff]].map(scsi), ["its text", "its text", "passed"]);
    }

    #[test]
    fn an_ata_drive_that_fails_only_by_its_temperature_is_hot() {
        let ata = |passed: bool, failed: &[(&str, bool)]| {
            let row = |(name, prefailure): &(&str, bool)| {
                let flags = json!({ "prefailure": prefailure });
                json!({ "name": name, "when_failed": "now", "flags": flags })
            };
            let table: Vec<Value> = failed.iter().map(row).collect();
            verdict(json!({ "smart_status": { "passed": passed }, "ata_smart_attributes": { "table": table } }))
        };
        assert_eq!(ata(false, &[("Temperature_Celsius", true), ("Power_On_Hours", false)]), TEMPERATURE);
        assert_eq!(ata(true, &[("Airflow_Temperature_Cel", false)]), TEMPERATURE);
        assert_eq!(ata(false, &[("Temperature_Celsius", true), ("Reallocated_Sector_Ct", true)]), "failing");
        assert_eq!(ata(false, &[("Airflow_Temperature_Cel", false)]), "failing", "that does not explain the verdict");
        assert_eq!(ata(true, &[("Power_On_Hours", false)]), "passed");
    }
}
