//! The arguments of `meridian import`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::arguments::parse_size;

#[derive(Debug, Clone, Subcommand)]
pub enum ImportCommand {
    /// Count the contents of another store, and list what can't be imported and what has another effect here. This
    /// command changes nothing.
    Plan {
        #[command(flatten)]
        source: SourceArgs,
        /// The file that `mc admin cluster iam export` has written. The plan then covers the users too.
        #[arg(long, value_name = "FILE")]
        users: Option<PathBuf>,
    },
    /// Begin to import the buckets of another store. The buckets are created here with the same settings, and their
    /// objects are copied. Clients can use the new buckets while the import runs.
    Start(StartArgs),
    /// Show the progress of imports, and what failed.
    Status {
        /// The name of an import. Default: all.
        name: Option<String>,
    },
    /// Stop copying. Clients can still read objects that are only in the other store.
    Pause {
        /// The name of the import.
        name: String,
    },
    /// Continue after a pause, or after a problem.
    Resume {
        /// The name of the import.
        name: String,
        /// If versions were deleted in the other store, delete them here too, even if there are unusually many.
        #[arg(long)]
        accept_deletes: bool,
        /// Maximum bytes per second for each bucket, such as 100MiB. 0 means no limit.
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        bandwidth: Option<u64>,
    },
    /// Compare every version with the other store now. Exit code 0 if nothing was missing, else 1.
    Verify {
        /// The name of the import.
        name: String,
    },
    /// End the import: copy the last changes, and forget the other store. Run this when no client writes there any
    /// more.
    CutOver {
        /// The name of the import.
        name: String,
        /// Return at once, and let the import end in the background.
        #[arg(long)]
        no_wait: bool,
        /// Use this if the other store is lost. The import ends now, and objects that were not imported are lost.
        #[arg(long)]
        without_source: bool,
    },
    /// Create the users, groups, access keys and policies of MinIO, so that clients keep their keys.
    Users {
        /// The file that `mc admin cluster iam export` has written.
        #[arg(value_name = "FILE")]
        export: PathBuf,
        /// Create nothing, and show what would be created.
        #[arg(long)]
        dry_run: bool,
    },
    /// Copy the bucket quotas from MinIO to the imported buckets. Run this after the cut-over.
    Quotas {
        /// The file that `mc admin cluster bucket export` has written.
        #[arg(value_name = "FILE")]
        export: PathBuf,
    },
}

/// Another S3 store.
#[derive(Debug, Clone, Args)]
pub struct SourceArgs {
    /// The S3 address of the other store, such as https://minio.example.com:9000.
    #[arg(long, value_name = "URL")]
    pub from: String,
    /// An access key that can read all buckets and their settings.
    #[arg(long, env = "SOURCE_ACCESS_KEY", value_name = "KEY", hide_env_values = true)]
    pub access_key: String,
    /// The secret key for --access-key. Prefer the environment variable, which other users of this machine can't see.
    #[arg(long, env = "SOURCE_SECRET_KEY", value_name = "KEY", hide_env_values = true)]
    pub secret_key: String,
    /// The region of the other store.
    #[arg(long, default_value = "us-east-1")]
    pub region: String,
    /// The CA certificate of the other store, if this machine does not already trust that CA.
    #[arg(long, value_name = "F")]
    pub source_ca_file: Option<PathBuf>,
    /// A bucket to import. Repeat it for several. Default: all. NAME=BUCKET[/PREFIX] imports the objects below a
    /// prefix, such as a backup, into the bucket NAME.
    #[arg(long = "bucket", value_name = "BUCKET")]
    pub buckets: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub struct StartArgs {
    /// A name for the import.
    pub name: String,
    #[command(flatten)]
    pub source: SourceArgs,
    /// Maximum bytes per second for each bucket, such as 100MiB. Default: no limit.
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "0", hide_default_value = true)]
    pub bandwidth: u64,
    /// Copy clients' writes back to the other store, so that you can switch back to that store.
    #[arg(long)]
    pub write_back: bool,
    /// Begin without counting the objects first. The status then can't estimate the remaining time.
    #[arg(long)]
    pub no_count: bool,
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::arguments::{Cli, Command};

    #[test]
    fn an_import_has_a_name_a_source_and_any_number_of_buckets() {
        let line = "meridian import start old --from http://a:9000 --access-key k --secret-key s \
                    --bucket one --bucket two --bandwidth 10MiB";
        let Command::Import(ImportCommand::Start(args)) = Cli::parse_from(line.split_whitespace()).command else {
            panic!("another command");
        };
        assert_eq!((args.name.as_str(), args.source.buckets.len(), args.bandwidth), ("old", 2, 10 << 20));
        assert_eq!(args.source.region, "us-east-1");
        assert!(!args.write_back && !args.no_count);
    }
}
