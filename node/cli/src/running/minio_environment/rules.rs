//! Decides whether a variable of MinIO that Meridian does not obey is harmless. A variable that no rule names is not.
//!
//! The patterns omit `MINIO_`. A `*` at the beginning or at the end stands for any text.

use std::collections::BTreeMap;
use std::path::Path;

use super::PREFIX;
use crate::arguments::server::ServerArgs;

pub(super) enum Verdict {
    Harmless,
    Refused { advice: &'static str },
}

/// These tune MinIO's speed, console, logs, metrics, updates and support, or the start script of an image.
const HARMLESS: &[&str] = &[
    "API_CLUSTER_DEADLINE",
    "API_DELETE_CLEANUP_INTERVAL",
    "API_DISABLE_ODIRECT",
    "API_GZIP_OBJECTS",
    "API_LIST_QUORUM",
    "API_ODIRECT",
    "API_REMOTE_TRANSPORT_DEADLINE",
    "API_REPLICATION_*",
    "API_REQUESTS_*",
    "API_SECURE_CIPHERS",
    "API_SELECT_PARQUET",
    "API_STALE_UPLOADS_CLEANUP_INTERVAL",
    "API_TRANSITION_WORKERS",
    "BATCH_*",
    "BROWSER*",
    "CALLHOME_*",
    "CI_CD",
    "CONSOLE_DEBUG_LOGLEVEL",
    "CRAWLER_*",
    "DELETE_CLEANUP_INTERVAL",
    "DNS_CACHE_TTL",
    "DSYNC_TRACE",
    "FORCE_NEW_KEYS",
    "FS_OSYNC",
    "HEAL_*",
    "HOTFIX",
    "HTTP_TRACE",
    "ILM_*",
    "LICENSE",
    "LISTENERS",
    "LOGGER_*",
    "LOG_*",
    "MAX_IDLE_CONNS_PER_HOST",
    "MEMLIMIT",
    "NTP_SERVER",
    "OPTS", // only MinIO's unit for systemd reads it
    "PROMETHEUS_*",
    "RELEASE",
    "ROOTDISK_THRESHOLD_SIZE",
    "ROOTDRIVE_THRESHOLD_SIZE",
    "SCANNER_*",
    "SERVER_DEBUG",
    "SITE_*",
    "SKIP_CLIENT",
    "STORAGE_CLASS_COMMENT",
    "STORAGE_CLASS_INLINE_BLOCK",
    "SUBNET_*",
    "SYNC_BOOT",
    "UPDATE*",
    "*_BUF_SIZE",
    "*_TIMEOUT",
    // Docker sets these for a link to a container that is called `minio`.
    "ENV_*",
    "NAME",
];

/// Applications name their settings like this, and often share one file of variables with the server. MinIO reads such
/// a name only if `FEATURES` has it.
const OF_APPLICATIONS: &[&str] = &[
    "BUCKET*",
    "REGION*",
    "*ALIAS",
    "*BUCKET",
    "*BUCKETS",
    "*BUCKET_NAME",
    "*ENDPOINT",
    "*HOST",
    "*HOSTNAME",
    "*IMAGE",
    "*PASSWORD",
    "*PATH_STYLE",
    "*PORT",
    "*PORT_NUMBER",
    "*PROTOCOL",
    "*SECURE",
    "*SSL",
    "*TAG",
    "*URI",
    "*URL",
    "*USER",
    "*USERNAME",
    "*VERSION",
    "*_ACCESS_KEY",
    "*_KEY_ID",
    "*_OLD",
    "*_REGION",
    "*_SECRET_KEY",
];

/// The values with which MinIO switches something off.
const OFF: &[&str] = &["off", "false", "no", "0", "disabled"];
/// The features whose variables have no effect if their `_ENABLE` is off.
const SWITCHABLE: &[&str] = &["AUDIT_*", "CACHE_*", "COMPRESS*", "IDENTITY_*", "LAMBDA_*", "NOTIFY_*"];

/// Variables that change what is stored or who may read it.
struct Feature {
    names: &'static [&'static str],
    /// The values that ask for nothing beyond MinIO's default.
    defaults: &'static [&'static str],
    advice: &'static str,
}

const FEATURES: &[Feature] = &[
    Feature {
        names: &["KMS_*", "SSE_*"],
        defaults: OFF,
        advice: "set the default encryption of each bucket with `mc encrypt set`, and create keys with `meridian kms`",
    },
    Feature {
        names: &["IDENTITY_*", "STS_*"],
        defaults: OFF,
        advice: "set up OpenID Connect or LDAP with `meridian sso`",
    },
    Feature {
        names: &["POLICY_*", "IAM_*", "ACCESS_MANAGEMENT_*"],
        defaults: OFF,
        advice: "no other service is asked for permissions; write them as policies of users and buckets",
    },
    Feature {
        names: &["API_ROOT_ACCESS"],
        defaults: &["on", "true", "1", "enabled"],
        advice: "the administrator's keys always work; keep them secret, and give clients keys from `meridian user`",
    },
    Feature {
        names: &["API_CORS_ALLOW_ORIGIN"],
        defaults: &["*"],
        advice: "allow the origins in the CORS rules of each bucket",
    },
    Feature { names: &["WORM"], defaults: OFF, advice: "create the buckets with object lock, and a default retention" },
    Feature {
        names: &["API_OBJECT_MAX_VERSIONS", "API_STALE_UPLOADS_EXPIRY"],
        defaults: &["24h", "9223372036854775807"],
        advice: "remove old versions and uploads with the lifecycle rules of each bucket",
    },
    Feature {
        names: &["STORAGE_CLASS_*", "ERASURE_*", "DISTRIBUTED_*", "ETCD_*", "DNS_WEBHOOK_*", "PUBLIC_IPS"],
        defaults: &["EC:0", "availability", "off", "false", "no"],
        advice: "the copies follow the disks and nodes; see `meridian node add` and `meridian class`",
    },
    Feature {
        names: &["COMPRESS*"],
        defaults: OFF,
        advice: "storage classes decide what is compressed; see `meridian class`",
    },
    Feature {
        names: &["NOTIFY_*", "API_SYNC_EVENTS"],
        defaults: OFF,
        advice: "declare a webhook in node.toml (docs/reference/events.md)",
    },
    Feature { names: &["AUDIT_*"], defaults: OFF, advice: "set [audit] in node.toml" },
    Feature { names: &["LAMBDA_*"], defaults: OFF, advice: "objects are returned only as they are stored" },
    Feature {
        names: &["CERT_PASSWD", "SCHEME"],
        defaults: &["http"],
        advice: "use --tls, or --tls-certificate with an unencrypted --tls-key",
    },
    Feature {
        names: &["VOLUMES", "ARGS", "ENDPOINTS", "DATA_DIR", "CONFIG"],
        defaults: &[],
        advice: "name the directories once: as the arguments of `meridian server`, or in MINIO_VOLUMES",
    },
    Feature { names: &["ADDRESS", "INTERFACE"], defaults: &[], advice: "use --address or MERIDIAN_ADDRESS" },
    Feature { names: &["CONSOLE_ADDRESS"], defaults: &[], advice: "use --console-address or MERIDIAN_CONSOLE_ADDRESS" },
];

/// Judges the variable `name`, which is one of `all`.
pub(super) fn judge(name: &str, value: &str, all: &BTreeMap<String, String>, args: &ServerArgs) -> Verdict {
    let name = name.strip_prefix(PREFIX).unwrap_or(name);
    let setting = name.strip_suffix("_FILE").unwrap_or(name);
    let is_one_of = |values: &[&str]| setting == name && values.iter().any(|it| it.eq_ignore_ascii_case(value));
    if is_service_link(name, value) || is_switched_off(name, all) || agrees_with(args, name, value) {
        return Verdict::Harmless;
    }
    match FEATURES.iter().find(|feature| is_listed(feature.names, setting)) {
        _ if is_listed(HARMLESS, setting) => Verdict::Harmless,
        Some(feature) if is_one_of(feature.defaults) => Verdict::Harmless,
        Some(feature) => Verdict::Refused { advice: feature.advice },
        None if is_listed(OF_APPLICATIONS, setting) || is_one_of(OFF) => Verdict::Harmless,
        None => Verdict::Refused { advice: "it is unknown; `meridian server --help` lists the settings" },
    }
}

/// Whether Kubernetes or Docker has set the variable for a service whose name begins with `minio`.
fn is_service_link(name: &str, value: &str) -> bool {
    let is_of_port = |rest: &str| rest.starts_with(|first: char| first.is_ascii_digit());
    let name = format!("_{name}");
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.split("_PORT_").skip(1).any(is_of_port)
        || (name.ends_with("_PORT") && value.contains("://"))
}

/// Whether the variable belongs to a target that is switched off. The name of a target ends its variables, as in
/// `MINIO_NOTIFY_WEBHOOK_ENABLE_FIRST` and `MINIO_NOTIFY_WEBHOOK_ENDPOINT_FIRST`.
fn is_switched_off(name: &str, all: &BTreeMap<String, String>) -> bool {
    let off = all.iter().filter(|(_, value)| OFF.iter().any(|it| it.eq_ignore_ascii_case(value)));
    let mut switches = off.filter_map(|(switch, _)| switch.strip_prefix(PREFIX)?.split_once("_ENABLE"));
    is_listed(SWITCHABLE, name)
        && !name.contains("_ENABLE")
        && switches.any(|(feature, target)| name.starts_with(feature) && name.ends_with(target))
}

/// Whether the command line already says what the variable does, or overrides it as it would in MinIO. An address on
/// all interfaces keeps no client out.
fn agrees_with(args: &ServerArgs, name: &str, value: &str) -> bool {
    let is_everywhere = [":", "0.0.0.0:", "[::]:"].iter().any(|host| value.starts_with(host));
    match name {
        "DATA_DIR" => args.directories == [Path::new(value)],
        "ADDRESS" => is_everywhere || args.address.is_some(),
        "CONSOLE_ADDRESS" => is_everywhere || args.console_address.is_some(),
        _ => false,
    }
}

fn is_listed(patterns: &[&str], name: &str) -> bool {
    patterns.iter().any(|pattern| match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
        (Some(end), _) => name.ends_with(end),
        (_, Some(beginning)) => name.starts_with(beginning),
        _ => name == *pattern,
    })
}
