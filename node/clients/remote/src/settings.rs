//! Where a remote is and how it is accessed, and the client that follows from that.
//!
//! Invariant: every text that becomes part of a URL or a header is checked here, because `object_store` panics on an
//! invalid one.

use std::sync::Arc;
use std::time::Duration;

use meridian_authorities::{Authorities, client_config};
use meridian_outside::Dependency;
use meridian_s3_client::HttpClient;
use object_store::aws::{AmazonS3Builder, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::list::PaginatedListStore;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::signer::Url;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};
use serde::{Deserialize, Serialize};

use crate::in_class::InClass;
use crate::probe::Quirks;
use crate::transport::{Traffic, Transport};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRIES_MAX: usize = 2;
/// A request is not repeated after this time, and so never after a timeout.
const RETRY_TIME_MAX: Duration = Duration::from_secs(3);
/// The longest URL, name or access key, in bytes.
const TEXT_LENGTH_MAX: usize = 512;
/// The largest secret, together with the CA certificates, in bytes.
const FILES_SIZE_MAX: usize = 32 << 10;

/// The settings of a remote. They are stored as sealed JSON, so field names are on disk.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteSettings {
    /// `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`. The prefix is optional.
    pub url: String,
    /// `None`: the address of the provider.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// CA certificates in PEM form. `None`: those of the system.
    pub ca: Option<String>,
    /// The provider's class for new objects. `None`: the default of the bucket.
    pub storage_class: Option<String>,
    /// The access key of S3, or the storage account of Azure. Google has none.
    pub access_key: Option<String>,
    /// The secret key of S3, the account key of Azure, or the JSON key of a service account of Google.
    pub secret_key: String,
    /// What the last probe with these settings has learnt.
    pub quirks: Quirks,
}

/// The two interfaces of one client.
#[derive(Clone)]
pub struct Client {
    pub store: Arc<dyn ObjectStore>,
    /// It lists from the root of the bucket, whatever the prefix of the remote.
    pub pages: Arc<dyn PaginatedListStore>,
    pub quirks: Quirks,
}

impl Client {
    fn new(store: impl ObjectStore + PaginatedListStore) -> Self {
        let store = Arc::new(store);
        Self { store: store.clone(), pages: store, quirks: Quirks::default() }
    }
}

impl RemoteSettings {
    /// Checks the settings, and brings the location into one spelling.
    ///
    /// # Errors
    /// What is wrong, for the operator.
    pub fn checked(mut self) -> Result<Self, String> {
        self.url.truncate(self.url.trim_end_matches('/').len());
        let scheme = self.parts()?.0.to_owned();
        let is_archive = |class: &String| {
            scheme != "gs" && ["GLACIER", "DEEP_ARCHIVE", "ARCHIVE"].contains(&class.to_ascii_uppercase().as_str())
        };
        let is_key = |key: &String| key.len() <= TEXT_LENGTH_MAX && key.bytes().all(|byte| byte.is_ascii_graphic());
        let account = self.access_key.as_ref().filter(|_| scheme == "az");
        let faults = [
            (self.secret_key.is_empty(), "the secret key is missing"),
            (scheme != "gs" && self.access_key.is_none(), "the access key (for Azure, the account) is missing"),
            (scheme == "gs" && self.access_key.is_some(), "gs:// takes only the JSON key of a service account"),
            (scheme != "s3" && self.region.is_some(), "only s3:// has a region"),
            (!self.access_key.iter().all(is_key), "the access key is not valid"),
            (
                !self.region.iter().chain(&self.storage_class).chain(account).all(|word| is_word(word, b"-_")),
                "a region, an account or a storage class has only letters, digits, `-` and `_`",
            ),
            (
                self.storage_class.iter().any(is_archive),
                "objects of this storage class must be restored before a read; choose one with instant access",
            ),
            (
                self.secret_key.len() + self.ca.as_ref().map_or(0, String::len) > FILES_SIZE_MAX,
                "the secret key and the CA certificates have more than 32 KiB",
            ),
        ];
        if let Some((_, fault)) = faults.iter().find(|(is_present, _)| *is_present) {
            return Err((*fault).to_owned());
        }
        // The account is a part of the location.
        let endpoint = self.endpoint.take().or(account.map(|it| format!("https://{it}.blob.core.windows.net")));
        self.endpoint = endpoint.map(|text| checked_endpoint(&text)).transpose()?;
        if self.ca.is_some() && self.is_plain_http() {
            return Err("a CA certificate needs an https address".to_owned());
        }
        Ok(self)
    }

    /// A client for the root of `bucket`, or else for the bucket and the prefix of the remote. The settings must have
    /// been `checked`. `sender` is the id of this cluster. It blocks while it reads the CA certificates of the system.
    ///
    /// # Errors
    /// The name of the bucket, the CA certificates or the secret key are malformed.
    pub fn client(
        &self,
        bucket: Option<&str>,
        sender: &str,
        traffic: Arc<Traffic>,
        dependency: Dependency,
    ) -> Result<Client, String> {
        let (scheme, own, prefix) = self.parts()?;
        let (bucket, prefix) = bucket.map_or((own, prefix), |bucket| (bucket, Path::default()));
        if !is_word(bucket, b"-_.") {
            return Err(format!("{bucket:?} is not the name of a bucket"));
        }
        let authorities = self.ca.as_deref().map_or(Authorities::System, Authorities::Pem);
        let roots = (!self.is_plain_http()).then(|| authorities.load()).transpose().map_err(|it| it.to_string())?;
        let sender = sender.parse().map_err(|_| "the id of the cluster is malformed")?;
        let client = HttpClient::new(client_config(roots), Some(CONNECT_TIMEOUT));
        let transport = Transport { client, traffic, dependency, sender };
        // The library's error may quote the secret.
        let Client { mut store, pages, .. } =
            self.build(scheme, bucket, transport).map_err(|_| "the secret key is malformed")?;
        if let Some(class) = self.storage_class.clone() {
            store = Arc::new(InClass { store, class });
        }
        if !prefix.as_ref().is_empty() {
            store = Arc::new(PrefixStore::new(store, prefix));
        }
        Ok(Client { store, pages, quirks: self.quirks })
    }

    fn build(&self, scheme: &str, bucket: &str, transport: Transport) -> object_store::Result<Client> {
        let retry =
            RetryConfig { backoff: BackoffConfig::default(), max_retries: RETRIES_MAX, retry_timeout: RETRY_TIME_MAX };
        let (access_key, endpoint) = (self.access_key.clone().unwrap_or_default(), self.endpoint.clone());
        Ok(match scheme {
            "s3" => {
                let builder = AmazonS3Builder::new().with_http_connector(transport).with_retry(retry);
                let builder = builder.with_access_key_id(access_key).with_secret_access_key(&self.secret_key);
                let builder = self.region.iter().fold(builder, AmazonS3Builder::with_region);
                let builder = endpoint.into_iter().fold(builder, AmazonS3Builder::with_endpoint);
                let checksum = (!self.quirks.refuses_checksums).then_some(Checksum::SHA256);
                let builder = checksum.into_iter().fold(builder, AmazonS3Builder::with_checksum_algorithm);
                // Some stores have no bulk delete.
                Client::new(builder.with_bucket_name(bucket).with_disable_bulk_delete(true).build()?)
            }
            "gs" => {
                let builder = GoogleCloudStorageBuilder::new().with_http_connector(transport).with_retry(retry);
                // Without an address, a new key could name another one.
                let builder = builder.with_base_url(endpoint.as_deref().unwrap_or("https://storage.googleapis.com"));
                Client::new(builder.with_service_account_key(&self.secret_key).with_bucket_name(bucket).build()?)
            }
            _ => {
                let builder = MicrosoftAzureBuilder::new().with_http_connector(transport).with_retry(retry);
                let builder = builder.with_account(access_key).with_access_key(&self.secret_key);
                Client::new(builder.with_endpoint(endpoint.unwrap_or_default()).with_container_name(bucket).build()?)
            }
        })
    }

    /// The scheme, the bucket and the prefix.
    fn parts(&self) -> Result<(&str, &str, Path), String> {
        let parts = self.url.split_once("://").and_then(|(scheme, path)| {
            let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
            let is_valid = ["s3", "gs", "az"].contains(&scheme) && is_word(bucket, b"-_.") && !path.contains("//");
            (is_valid && path.len() <= TEXT_LENGTH_MAX).then_some((scheme, bucket, Path::parse(prefix).ok()?))
        });
        parts.ok_or_else(|| "a location is s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX".to_owned())
    }

    fn is_plain_http(&self) -> bool {
        self.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"))
    }
}

fn is_word(text: &str, signs: &[u8]) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.len() <= TEXT_LENGTH_MAX
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || signs.contains(&byte))
}

fn checked_endpoint(text: &str) -> Result<String, String> {
    let url = Url::parse(text).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
    let url = url.map(|url| url.as_str().trim_end_matches('/').to_owned());
    url.filter(|url| is_word(url, b"-_.:/[]") && url.parse::<http::Uri>().is_ok())
        .ok_or_else(|| "the address of a store looks like https://HOST:PORT, without a user or a query".to_owned())
}
