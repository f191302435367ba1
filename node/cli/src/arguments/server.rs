//! The options of `meridian server`. `running/server.rs` implements it.

use std::path::PathBuf;

use clap::Args;
use clap::builder::BoolishValueParser;
use meridian_server::setup::single_node::PartialAddress;
use meridian_types::BucketName;

#[derive(Debug, Clone, Args)]
pub struct ServerArgs {
    /// The directories of the configuration and the data, one for each drive. With several, the store survives the loss
    /// of any one. /data{1...4} stands for four, and MINIO_VOLUMES works too. A new one must be missing or empty.
    #[arg(env = "MERIDIAN_DATA", value_name = "DIR")]
    pub directories: Vec<PathBuf>,
    /// Where S3 is served, as HOST:PORT, HOST or :PORT. Default: port 9000 on all interfaces.
    #[arg(long, env = "MERIDIAN_ADDRESS")]
    pub address: Option<PartialAddress>,
    /// Where the console and REST are served. Default: the port after that of S3.
    #[arg(long, env = "MERIDIAN_CONSOLE_ADDRESS", value_name = "ADDRESS")]
    pub console_address: Option<PartialAddress>,
    /// Where other nodes reach this one, with the first of three ports. It can be changed until a node is added.
    /// Default: 127.0.0.1, and the second port after that of S3.
    #[arg(long, env = "MERIDIAN_PEER_ADDRESS", value_name = "ADDRESS")]
    pub peer_address: Option<PartialAddress>,
    /// The host name that clients connect to, for ready.json and the certificate of --tls.
    #[arg(long, env = "MERIDIAN_PUBLIC_ADDRESS", value_name = "HOST")]
    pub public_address: Option<String>,
    /// The administrator's access key. MINIO_ROOT_USER works too. Default: it is generated at the first start.
    #[arg(long, env = "MERIDIAN_ACCESS_KEY", value_name = "KEY", hide_env_values = true, requires = "secret_key")]
    pub access_key: Option<String>,
    /// The administrator's secret key. MINIO_ROOT_PASSWORD works too. Prefer the environment: other users of this
    /// machine can see options.
    #[arg(long, env = "MERIDIAN_SECRET_KEY", value_name = "KEY", hide_env_values = true, requires = "access_key")]
    pub secret_key: Option<String>,
    /// Create this bucket at each start, unless it exists. May be repeated. MINIO_DEFAULT_BUCKETS works too.
    #[arg(long = "bucket", env = "MERIDIAN_BUCKETS", value_name = "NAME", value_delimiter = ',')]
    pub buckets: Vec<BucketName>,
    /// Use TLS, with a certificate of the cluster's own CA. --tls=false ends that.
    #[arg(long, env = "MERIDIAN_TLS", value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub tls: Option<bool>,
    /// Use TLS with this chain of certificates, in PEM form. Commands trust that chain, or else --ca-file.
    #[arg(long, env = "MERIDIAN_TLS_CERTIFICATE", value_name = "F", requires = "tls_key", conflicts_with = "tls")]
    pub tls_certificate: Option<PathBuf>,
    /// The private key of that certificate.
    #[arg(long, env = "MERIDIAN_TLS_KEY", value_name = "F", requires = "tls_certificate")]
    pub tls_key: Option<PathBuf>,
    /// Number of partitions of the object index. It cannot be changed later. Default: 16.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(meridian_types::limits::PARTITIONS_MAX)))]
    pub partitions: Option<u16>,
}
