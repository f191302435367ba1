//! The arguments of `meridian mount`, and their translation from the options of `mount(8)` and `/etc/fstab`.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::arguments::parse_duration;

/// `mount -t meridian` runs a program with this name. That program is a link to `meridian`.
const HELPER: &str = "mount.meridian";
/// Options of `mount` that have no effect here.
const IGNORED_OPTIONS: [&str; 14] = [
    "rw", "auto", "noauto", "user", "nouser", "users", "exec", "suid", "dev", "defaults", "_netdev", "nofail", "async",
    "relatime",
];

#[derive(Debug, Clone, Args)]
pub struct MountArgs {
    /// The bucket, or a part of it: BUCKET/PREFIX.
    #[arg(value_name = "BUCKET[/PREFIX]")]
    pub source: String,
    /// An existing directory.
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    #[command(flatten)]
    pub files: FileLayerArgs,
    /// Allow other users to access the files, subject to file permissions.
    #[arg(long)]
    pub allow_other: bool,
    /// Mount read-only.
    #[arg(long)]
    pub read_only: bool,
    /// Do not run programs from the mount.
    #[arg(long)]
    pub no_exec: bool,
    /// Return as soon as the bucket is mounted, and keep running in the background.
    #[arg(long)]
    pub background: bool,
}

// What a mount and an NFS export have in common.
#[derive(Debug, Clone, Args)]
pub struct FileLayerArgs {
    /// The S3 address of a node. If the option is repeated, the later addresses are used when the first address does
    /// not respond. Default: the nodes in the ready file.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub s3: Vec<String>,
    /// The datacenter to use, instead of the first one of the ready file. Only a read-only mount moves to others.
    #[arg(long, value_name = "DC")]
    pub datacenter: Option<String>,
    /// Memory for written bytes that are not stored yet, shared by all open files. Writers wait when it is full.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..))]
    pub write_buffer_mib: u64,
    /// Memory for the read cache.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u64).range(16..))]
    pub cache_mib: u64,
    /// Large files are stored in parts of this size. A file has at most 10,000 parts.
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u64).range(5..=1024))]
    pub part_mib: u64,
    /// How long a request is retried while no node responds. Then the operation fails with an I/O error,
    /// or an NFS client is asked to repeat it.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    pub retry_for: Duration,
    /// The owner of files that have no stored owner. Default: the user who mounts, or 65534 for NFS.
    #[arg(long)]
    pub uid: Option<u32>,
    /// The group of files that have no stored group.
    #[arg(long)]
    pub gid: Option<u32>,
    /// The umask for files that have no stored permissions, in octal.
    #[arg(long, value_name = "MASK", default_value = "022", value_parser = parse_octal)]
    pub umask: u32,
}

fn parse_octal(text: &str) -> Result<u32, String> {
    let mask = u32::from_str_radix(text, 8).ok().filter(|mask| *mask <= 0o777);
    mask.ok_or_else(|| format!("{text:?}: expected octal digits, such as 022"))
}

/// Converts the command line of a mount helper, `mount.meridian SOURCE DIR [-sfnv] [-o OPTIONS]`, to that of
/// `meridian mount`. `None` if the program was not started as a mount helper.
pub fn words_of_helper(words: &[OsString]) -> Option<Vec<OsString>> {
    let (program, rest) = words.split_first()?;
    if PathBuf::from(program).file_name() != Some(OsStr::new(HELPER)) {
        return None;
    }
    let mut translated: Vec<OsString> = [program.clone(), "mount".into(), "--background".into()].into();
    let mut rest = rest.iter();
    while let Some(word) = rest.next() {
        let text = word.to_string_lossy();
        match text.as_ref() {
            "-o" => translated.extend(rest.next().into_iter().flat_map(|options| flags_of(&options.to_string_lossy()))),
            flag if flag.len() > 1 && flag.starts_with('-') => {}
            _ => translated.push(word.clone()),
        }
    }
    Some(translated)
}

/// Converts mount options such as `allow_other,write-buffer-mib=64` to command-line flags.
fn flags_of(options: &str) -> Vec<OsString> {
    let wanted = options.split(',').filter(|option| !option.is_empty());
    let wanted = wanted.filter(|option| !IGNORED_OPTIONS.contains(option) && !option.starts_with("x-"));
    let flag = |option: &str| match option {
        "ro" => "--read-only".into(),
        "noexec" => "--no-exec".into(),
        // These options are always in effect, so they need no flag.
        "nosuid" | "nodev" | "noatime" => OsString::new(),
        option => {
            let (name, value) = option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value)));
            let name = name.replace('_', "-");
            value.map_or_else(|| format!("--{name}"), |value| format!("--{name}={value}")).into()
        }
    };
    wanted.map(flag).filter(|flag| !flag.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::arguments::{Cli, Command};

    #[test]
    fn lines_of_fstab_become_arguments() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        let line = "/sbin/mount.meridian photos/2026 /mnt -n -o rw,_netdev,allow_other,x-systemd.automount,\
            write-buffer-mib=64,ready_file=/etc/meridian/ready.json,ro,noexec,umask=027";
        let cli = Cli::try_parse_from(words_of_helper(&words(line)).unwrap()).unwrap();
        let Command::Mount(mount) = cli.command else { panic!("another command") };
        assert_eq!((mount.source.as_str(), mount.directory), ("photos/2026", "/mnt".into()));
        assert_eq!((mount.files.write_buffer_mib, mount.files.umask), (64, 0o027));
        assert!(mount.allow_other && mount.read_only && mount.no_exec && mount.background);
        assert!(cli.connection.ready_file.is_some());
        assert_eq!(words_of_helper(&words("/usr/bin/meridian mount a b")), None);
    }
}
