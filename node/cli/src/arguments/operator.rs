//! The arguments of `meridian operator` and `meridian updater`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub struct OperatorArgs {
    /// The name of this Kubernetes cluster. It must be unique among those that use the Meridian cluster, and must never
    /// change. The account of a namespace is NAME.NAMESPACE.
    #[arg(long, value_name = "NAME")]
    pub cluster_name: String,
    /// The REST addresses of more nodes of the same datacenter, for the time when --endpoint does not respond.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub fallback: Vec<String>,
    /// The S3 address for pods, which is written into each Secret.
    #[arg(long, value_name = "URL")]
    pub s3: String,
    /// The CA certificate for that address, which is written into each Secret.
    #[arg(long, value_name = "F")]
    pub s3_ca_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct UpdaterArgs {
    /// The labels of the StatefulSets and their pods, such as app.kubernetes.io/instance=meridian.
    #[arg(long, value_name = "LABELS")]
    pub selector: String,
    /// The REST address of a pod, with `{pod}` and `{datacenter}` for its name and that of its StatefulSet.
    #[arg(long, value_name = "URL")]
    pub address: String,
}
