//! The drives below a directory. Directories that share a drive fail together, and count as one disk.
//!
//! Partitions, mapped devices and arrays are followed down to whole block devices, through sysfs. A pool of ZFS counts
//! as one drive, and so does any other file system without a block device, such as a tmpfs.
//!
//! Invariant: an id is the same for all processes and containers of a machine, and differs between machines. It changes
//! when the machine restarts, so it is never stored.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The maximum depth of partitions and mapped devices above a drive.
const LAYERS_MAX: usize = 8;
/// So many characters of the kernel's random boot id name the machine.
const MACHINE_LENGTH: usize = 13;

/// The drives that a directory needs, each as `NAME@MACHINE`. Empty if they are unknown: it then shares none.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Drives(BTreeSet<String>);

impl FromIterator<String> for Drives {
    fn from_iter<I: IntoIterator<Item = String>>(ids: I) -> Self {
        Self(ids.into_iter().collect())
    }
}

impl Drives {
    /// The ids, for other nodes. `collect` reverses this.
    pub fn ids(&self) -> Vec<String> {
        self.0.iter().cloned().collect()
    }

    /// The names on their machine, such as `sda`.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|id| id.rsplit_once('@').map_or(id.as_str(), |(name, _)| name))
    }

    /// Whether the loss of one drive can take both.
    pub fn shares_with(&self, other: &Self) -> bool {
        !self.0.is_disjoint(&other.0)
    }

    /// Groups directories that share drives, also through a third one. Returns, for each, the position of the first
    /// member of its group.
    pub fn domains(all: &[&Self]) -> Vec<usize> {
        let mut domains: Vec<usize> = (0..all.len()).collect();
        for (later, drives) in all.iter().enumerate() {
            for earlier in (0..later).filter(|earlier| all[*earlier].shares_with(drives)) {
                let kept = domains[earlier].min(domains[later]);
                let merged = domains[earlier].max(domains[later]);
                domains.iter_mut().filter(|domain| **domain == merged).for_each(|domain| *domain = kept);
            }
        }
        domains
    }

    /// Asks the kernel. `path` must exist.
    pub(super) fn of_real(path: &Path) -> Self {
        let Ok(metadata) = super::check_responds(path).and_then(|()| path.metadata()) else { return Self::default() };
        let number = format!("{}:{}", rustix::fs::major(metadata.dev()), rustix::fs::minor(metadata.dev()));
        let read = |file| std::fs::read_to_string(file).unwrap_or_default();
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let names = drive_names(Path::new("/sys"), &read("/proc/self/mountinfo"), &path, &number);
        let mut machine: String = read("/proc/sys/kernel/random/boot_id").chars().take(MACHINE_LENGTH).collect();
        if machine.is_empty() {
            machine = format!("process-{}", std::process::id());
        }
        names.into_iter().map(|name| format!("{name}@{machine}")).collect()
    }
}

/// How many directories a canonical path is below the root of its file system. In a container, that includes the path
/// of a volume on the host.
pub fn depth_in_file_system(path: &Path) -> Option<usize> {
    Some(Mount::of(&std::fs::read_to_string("/proc/self/mountinfo").ok()?, path)?.depth)
}

/// `number` is the `MAJOR:MINOR` of the file system of `path`.
fn drive_names(sysfs: &Path, mounts: &str, path: &Path, number: &str) -> Vec<String> {
    let mut names = drives_below(&sysfs.join("dev/block").join(number), LAYERS_MAX);
    // Each subvolume of btrfs and each dataset of ZFS has a number of its own, which is that of no block device.
    match Mount::of(mounts, path).filter(|_| names.is_empty()) {
        Some(Mount { kind: "zfs", source, .. }) => {
            names.extend(source.split('/').next().map(|pool| format!("zfs:{pool}")))
        }
        Some(Mount { kind: "btrfs", source, .. }) => {
            names.extend(btrfs_devices(sysfs, source).iter().flat_map(|device| drives_below(device, LAYERS_MAX)));
        }
        _ => {}
    }
    if names.is_empty() { vec![number.to_owned()] } else { names }
}

/// The drives below a block device, which is given as its directory in sysfs.
fn drives_below(device: &Path, layers_left: usize) -> Vec<String> {
    let Ok(mut device) = device.canonicalize() else { return Vec::new() };
    if device.join("partition").exists() {
        device.pop();
    }
    let lower = entries(&device.join("slaves"));
    if lower.is_empty() || layers_left == 0 {
        return device.file_name().map(|name| name.to_string_lossy().into_owned()).into_iter().collect();
    }
    lower.iter().flat_map(|device| drives_below(device, layers_left - 1)).collect()
}

/// All devices of the file system that was mounted from `source`. A container may have no such file in `/dev`.
fn btrfs_devices(sysfs: &Path, source: &str) -> Vec<PathBuf> {
    let name = source.rsplit('/').next().unwrap_or(source);
    let is_source = |device: &PathBuf| {
        device.ends_with(name) || std::fs::read_to_string(device.join("dm/name")).is_ok_and(|it| it.trim() == name)
    };
    let mut all = entries(&sysfs.join("fs/btrfs")).into_iter().map(|system| entries(&system.join("devices")));
    all.find(|devices| devices.iter().any(is_source)).unwrap_or_default()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    directory.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

struct Mount<'m> {
    kind: &'m str,
    source: &'m str,
    /// How many directories the path is below the root of the file system.
    depth: usize,
}

impl<'m> Mount<'m> {
    /// The innermost and latest mount above `path`, among the lines of `/proc/self/mountinfo`.
    fn of(mounts: &'m str, path: &Path) -> Option<Self> {
        let above = mounts.lines().filter_map(|line| {
            let point = line.split(' ').nth(4)?.replace("\\040", " ");
            let mut fields = line.split_once(" - ")?.1.split(' ');
            let root = Path::new(line.split(' ').nth(3)?).components().skip(1);
            let depth = root.chain(path.strip_prefix(&point).ok()?.components()).count();
            Some((point.len(), Self { kind: fields.next()?, source: fields.next()?, depth }))
        });
        above.max_by_key(|(length, _)| *length).map(|(_, mount)| mount)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drives(ids: &str) -> Drives {
        ids.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn a_bind_mount_of_an_empty_mount_point_is_deeper_than_one_of_its_drive() {
        let mounts = "1 0 8:17 / /data1 rw - ext4 /dev/sdb1 rw\n2 0 8:1 /mnt/disk2 /data2 rw - ext4 /dev/sda1 rw";
        let depths = ["/data1", "/data1/store", "/data2"].map(|path| Mount::of(mounts, Path::new(path)).unwrap().depth);
        assert_eq!(depths, [0, 1, 2]);
    }

    #[test]
    fn partitions_mapped_devices_arrays_and_subvolumes_lead_to_their_drives() {
        let sysfs = tempfile::tempdir().unwrap();
        let path = |name: &str| sysfs.path().join(name);
        for name in ["sdb/sdb1/partition", "sdb/sdb2/partition", "sdc", "loop0", "dm-0/dm"] {
            std::fs::create_dir_all(path(name)).unwrap();
        }
        std::fs::write(path("dm-0/dm/name"), "group-data\n").unwrap();
        for (link, target) in [
            ("dm-0/slaves/sdb1", "sdb/sdb1"),
            ("md0/slaves/sdb2", "sdb/sdb2"),
            ("md0/slaves/sdc", "sdc"),
            ("dev/block/8:18", "sdb/sdb2"),
            ("dev/block/253:0", "dm-0"),
            ("dev/block/9:0", "md0"),
            ("dev/block/7:0", "loop0"),
            ("fs/btrfs/uuid/devices/dm-0", "dm-0"),
            ("fs/btrfs/uuid/devices/sdc", "sdc"),
        ] {
            std::fs::create_dir_all(path(link).parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(path(target), path(link)).unwrap();
        }
        let mounts = "1 0 0:30 / / rw shared:1 - btrfs /dev/mapper/group-data rw\n\
                      2 1 0:40 / /a\\040b rw - zfs tank/one rw\n\
                      3 1 0:50 / /memory rw - tmpfs sdc rw";
        let names = |path: &str, number: &str| {
            let mut names = drive_names(sysfs.path(), mounts, Path::new(path), number);
            names.sort();
            names.join(" ")
        };
        let of_devices = ["8:18", "253:0", "9:0", "7:0"].map(|number| names("/d", number));
        assert_eq!(of_devices, ["sdb", "sdb", "sdb sdc", "loop0"]);
        assert_eq!(names("/subvolume", "0:31"), "sdb sdc");
        assert_eq!(names("/a b/d", "0:40"), "zfs:tank");
        assert_eq!(names("/memory/d", "0:50"), "0:50");
    }

    #[test]
    fn directories_that_share_drives_form_one_domain_and_unknown_ones_share_none() {
        let all = ["a", "", "b", "c", "", "b a"].map(drives);
        assert_eq!(Drives::domains(&all.each_ref()), [0, 1, 0, 3, 4, 0]);
    }

    #[test]
    fn two_directories_of_one_file_system_share_their_drive() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("inner")).unwrap();
        assert!(Drives::of_real(root.path()).shares_with(&Drives::of_real(&root.path().join("inner"))));
        assert_eq!(Drives::of_real(&root.path().join("missing")), Drives::default());
    }
}
