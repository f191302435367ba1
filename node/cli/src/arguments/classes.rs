//! The commands for storage classes. `commands/classes.rs` implements them.

use clap::{Args, Subcommand};
use meridian_types::CodeChoice;

#[derive(Debug, Subcommand)]
pub enum ClassCommand {
    /// Create a class. Clients choose it with `x-amz-storage-class`, or get it as the default of their bucket.
    Create(ClassArgs),
    /// Change a class. Its volumes move to the new type of disks, are converted to the new layouts, and are copied
    /// to added datacenters. Compression applies to new objects.
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true)
        .args(["replication", "datacenters", "disk_type", "compression", "layouts"]))]
    Set(ClassArgs),
    /// List the classes.
    List,
    /// Show a class, and where the data is that one datacenter has written to it.
    Show { name: String },
}

#[derive(Debug, Args)]
pub struct ClassArgs {
    /// Up to 32 letters, digits, `-` and `_`. Some clients accept only the names of S3, such as STANDARD_IA.
    pub name: String,
    /// The replica code, such as 110, or `auto`. A change also applies to the existing data, and can't lower the first
    /// digit. Default: the code of the bucket. For STANDARD, it is the code of the buckets that have none.
    #[arg(long, value_name = "XYZ", conflicts_with = "datacenters")]
    pub replication: Option<CodeChoice>,
    /// Store the bytes in each of these datacenters, and in no other. Datacenters can be added later, but not removed.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub datacenters: Option<Vec<String>>,
    /// The type of the disks that store it, or `any`.
    #[arg(long, value_name = "TAG")]
    pub disk_type: Option<String>,
    /// Which objects are compressed. With `all`, the stored length of an encrypted object reveals something of its
    /// content. A new class has `unencrypted`.
    #[arg(long, value_parser = ["off", "unencrypted", "all"])]
    pub compression: Option<String>,
    /// An erasure code for sealed volumes, such as `auto`, `10+4,after=7d,disk-type=hdd` or `5+4,scope=across`. The
    /// scope is `owner` (the default: mirrors stay whole), `each` (every datacenter codes its copy) or `across` (one
    /// code for all). `remote=NAME,after=90d` moves the volumes to a remote instead. Repeat it for several ages.
    /// It replaces all layouts; `none` returns to whole copies.
    #[arg(long = "layout", value_name = "CODE[,after=AGE][,scope=SCOPE][,disk-type=TAG]")]
    pub layouts: Option<Vec<String>>,
    /// Change nothing. Show the result, and estimate the requests and bytes to and from remotes.
    #[arg(long)]
    pub dry_run: bool,
}
