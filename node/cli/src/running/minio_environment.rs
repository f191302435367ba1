//! MinIO's environment variables, as `meridian server` finds them in a container that was set up for MinIO.
//!
//! Invariant: a variable is obeyed, or known to be harmless, or it stops the start (`unknown-is-refused`). Harmless
//! means that MinIO would store the same data, and show it to the same clients, without the variable.

mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use meridian_server::UsageError;
use meridian_server::config::address::Address;
use meridian_types::BucketName;

use self::rules::Verdict;
use crate::arguments::server::ServerArgs;
use crate::directories::expand;

const PREFIX: &str = "MINIO_";
/// The variables for the access key and the secret key, the older pair last.
const KEYS: [[&str; 2]; 2] = [["MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"], ["MINIO_ACCESS_KEY", "MINIO_SECRET_KEY"]];
const BUCKETS: &str = "MINIO_DEFAULT_BUCKETS";
const DOMAIN: &str = "MINIO_DOMAIN";
/// The variables for the directories. MinIO obeys the first that is set.
const VOLUMES: [&str; 3] = ["MINIO_ARGS", "MINIO_VOLUMES", "MINIO_ENDPOINTS"];
/// Names a file with further variables.
const ENV_FILE: &str = "MINIO_CONFIG_ENV_FILE";

/// The variables that begin with `MINIO_` and are not empty.
pub(super) struct MinioEnvironment(BTreeMap<String, String>);

impl MinioEnvironment {
    /// Reads the variables of this process and those of `MINIO_CONFIG_ENV_FILE`, which take precedence, as in MinIO.
    pub fn read() -> Result<Self, UsageError> {
        let text = |it: std::ffi::OsString| it.to_string_lossy().into_owned();
        let mut variables: BTreeMap<_, _> =
            std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect();
        if let Some(file) = variables.remove(ENV_FILE).filter(|file| !file.is_empty()) {
            variables.extend(assignments(&read_file(ENV_FILE, PathBuf::from(file))?)?);
        }
        variables.retain(|name, value| name.starts_with(PREFIX) && !value.is_empty());
        Ok(Self(variables))
    }

    /// Returns the names of the variables that have no effect.
    ///
    /// # Errors
    /// Names every variable that is neither obeyed nor harmless, with what to do instead.
    pub fn check(&self, args: &ServerArgs) -> Result<Vec<&str>, UsageError> {
        let mut unused = Vec::new();
        let mut refused = Vec::new();
        for (name, value) in self.0.iter().filter(|(name, _)| !is_obeyed(name) && !self.names_directories(name, args)) {
            match rules::judge(name, value, &self.0, args) {
                Verdict::Harmless => unused.push(name.as_str()),
                Verdict::Refused { advice } => refused.push(format!("\n  {name}: {advice}")),
            }
        }
        if refused.is_empty() {
            return Ok(unused);
        }
        Err(UsageError(format!(
            "Meridian does not obey these variables, and they may change what is stored or who may read it. Remove \
             them, or set them to an empty value.{}",
            refused.concat()
        )))
    }

    /// The directories of the server. MinIO's variable replaces `MERIDIAN_DATA`, which the image sets, unless a store
    /// is there. Beside other directories, `check` refuses it.
    pub fn directories(&self, args: &ServerArgs) -> Result<Vec<PathBuf>, UsageError> {
        let own = expand(&args.directories)?;
        let is_default =
            std::env::var_os("MERIDIAN_DATA").is_some_and(|data| args.directories == [PathBuf::from(data)]);
        let is_unused = own.iter().all(|directory| is_default && !directory.join("ready.json").exists());
        let Some(value) = VOLUMES.iter().find_map(|name| self.0.get(*name)) else { return Ok(own) };
        let of_minio = listed(value);
        let has_own =
            of_minio.as_ref().is_ok_and(|it| is_default && own.iter().all(|directory| it.contains(directory)));
        if is_unused || has_own { of_minio } else { Ok(own) }
    }

    /// Whether this variable names the directories that the server uses.
    fn names_directories(&self, name: &str, args: &ServerArgs) -> bool {
        let sorted = |directories: Result<Vec<PathBuf>, UsageError>| directories.ok().map(BTreeSet::from_iter);
        let value = self.0.get(name).filter(|_| VOLUMES.contains(&name));
        value.and_then(|value| sorted(listed(value))).is_some_and(|named| Some(named) == sorted(self.directories(args)))
    }

    /// The access key and the secret key of the administrator.
    pub fn keys(&self) -> Result<Option<(String, String)>, UsageError> {
        for [access, secret] in KEYS {
            match (self.value(access)?, self.value(secret)?) {
                (Some(access_key), Some(secret_key)) => return Ok(Some((access_key, secret_key))),
                (None, None) => {}
                _ => return Err(UsageError(format!("set both {access} and {secret}, or neither"))),
            }
        }
        Ok(None)
    }

    pub fn buckets(&self) -> Result<Vec<BucketName>, UsageError> {
        let list = self.value(BUCKETS)?.unwrap_or_default();
        let parse = |name: &str| {
            name.parse::<BucketName>().map_err(|error| {
                let cause =
                    if name.contains(':') { "set its policy with a client".to_owned() } else { error.to_string() };
                UsageError(format!("{BUCKETS}: {name:?} is no bucket name: {cause}"))
            })
        };
        list.split([',', ';', ' ']).filter(|name| !name.is_empty()).map(parse).collect()
    }

    /// The domains whose subdomains name buckets. MinIO takes `minio.DOMAIN` for the server itself, so that name is a
    /// domain too.
    pub fn domains(&self) -> Result<Vec<String>, UsageError> {
        let list = self.value(DOMAIN)?.unwrap_or_default();
        let mut domains = Vec::new();
        for domain in list.split(',').map(str::trim).filter(|domain| !domain.is_empty()) {
            if Address::new(domain, 1).is_err() {
                let advice = "write it without a scheme or a port, such as s3.example.com";
                return Err(UsageError(format!("{DOMAIN}: {domain:?} is no domain: {advice}")));
            }
            // An IP address has no subdomains.
            if domain.parse::<std::net::IpAddr>().is_err() {
                domains.extend([format!("minio.{domain}"), domain.to_owned()]);
            }
        }
        Ok(domains)
    }

    /// The value of a variable, or the content of the file that `NAME_FILE` names.
    fn value(&self, name: &str) -> Result<Option<String>, UsageError> {
        let of_file = format!("{name}_FILE");
        match self.0.get(&of_file) {
            None => Ok(self.0.get(name).cloned()),
            // A bare name is that of a Docker secret.
            Some(file) => Ok(Some(read_file(&of_file, Path::new("/run/secrets").join(file))?.trim().to_owned())),
        }
    }
}

/// Spaces separate the directories in a variable. `docker run --env-file` leaves the quotes around its value.
fn listed(value: &str) -> Result<Vec<PathBuf>, UsageError> {
    expand(&value.trim().trim_matches(['"', '\'']).split_whitespace().map(PathBuf::from).collect::<Vec<_>>())
}

fn is_obeyed(name: &str) -> bool {
    let name = name.strip_suffix("_FILE").unwrap_or(name);
    name == BUCKETS || name == DOMAIN || KEYS.as_flattened().contains(&name)
}

fn read_file(variable: &str, path: PathBuf) -> Result<String, UsageError> {
    std::fs::read_to_string(&path).map_err(|error| UsageError(format!("{variable}: read {}: {error}", path.display())))
}

/// Parses lines of the form `NAME=value`. `export` may precede the name, and quotes may enclose the value.
fn assignments(text: &str) -> Result<BTreeMap<String, String>, UsageError> {
    let mut variables = BTreeMap::new();
    for (index, line) in text.trim_start_matches('\u{feff}').lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((name, value)) = line.strip_prefix("export").unwrap_or(line).split_once('=') else {
            return Err(UsageError(format!("{ENV_FILE}: write line {} as NAME=value", index + 1)));
        };
        let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        variables.insert(name.trim().to_owned(), unquoted.unwrap_or(value).to_owned());
    }
    Ok(variables)
}
