//! The data disks that `node.toml` declares.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclaredDisk {
    /// `{node}` stands for the name of the node.
    pub path: String,
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    pub disk_type: Option<String>,
}

/// The directories of `meridian server`, with absolute paths.
#[derive(Debug, Clone)]
pub struct ServerDisks {
    /// The one whose configuration the node has read.
    pub root: PathBuf,
    /// The one that has the data directory, or had it.
    pub first: PathBuf,
    /// Those that the node has to use as disks, besides a data directory that works.
    pub disks: Vec<ServerDisk>,
    /// `first` is one drive among others, so the metadata leaves it with its objects. If it is the only directory that
    /// was given, it keeps the metadata, like the data directory of any node.
    pub can_leave_first: bool,
}

#[derive(Debug, Clone)]
pub struct ServerDisk {
    pub path: PathBuf,
    /// The disk is the data directory below `path`.
    pub is_data_directory: bool,
}

impl DeclaredDisk {
    pub(super) fn resolved(&self, base: &Path, node: &str) -> Self {
        let path = base.join(self.path.replace("{node}", node));
        let path: PathBuf = std::path::absolute(&path).unwrap_or(path).components().collect();
        Self { path: path.to_string_lossy().into_owned(), ..self.clone() }
    }
}

/// Parses `PATH` or `PATH=TYPE`.
impl FromStr for DeclaredDisk {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (path, disk_type) = text.rsplit_once('=').map_or((text, None), |(path, tag)| (path, Some(tag.to_owned())));
        if !Path::new(path).is_absolute() {
            return Err("use an absolute path, such as /mnt/sdb or /mnt/sdb=hdd".to_owned());
        }
        disk_type.iter().try_for_each(|tag| meridian_maintenance::check_disk_tag(tag))?;
        Ok(Self { path: path.to_owned(), disk_type })
    }
}
