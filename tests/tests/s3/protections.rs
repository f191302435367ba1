//! Runs every operation of every gateway against every protection (rule `every-way-in-is-checked`). The table of
//! operations is in `protection_rows`.
//!
//! Each protection has its own bucket, and each request that uses an object has its own directory there. A protection
//! must refuse the requests that have certain effects, and a refused request must change nothing. One more bucket has
//! no protection. The requests must succeed there, which shows that they are not refused for being malformed.

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use md5::{Digest, Md5};
use meridian_sigv4::{Scope, SecretKey, sign_policy};
use meridian_tests::{
    CONVERGE_DEADLINE, Cluster, ClusterOptions, HttpResponse, LinkedCluster, Rest, S3, Shape, command_at, replicate,
    sever, wait_until,
};
use serde_json::{Value, json};

use crate::s3::protection_rows::{self as rows, Effect, Gateway, Row};

const BOTH: [&str; 2] = ["dc-a", "dc-b"];
const SECRET_KEY: &str = "secret";
/// Concurrent requests share disk syncs, and their waits for the unreachable home overlap.
const REQUESTS_IN_FLIGHT: usize = 8;
/// The content of each protected file.
const CONTENT: &str = "the protected content";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protection {
    None,
    /// The file is under COMPLIANCE retention.
    Retention,
    LegalHold,
    /// The user's policy denies all S3 actions.
    UserPolicy,
    /// The bucket's policy denies all actions on the file, and allows everything else.
    FilePolicy,
    /// The file is encrypted under a KMS key that the user may not use.
    KmsDenial,
    /// The bucket is above its quota.
    Quota,
    /// The bucket's home is another datacenter, which can't be reached.
    Home,
}

impl Protection {
    /// `Home` is the last, because its test cuts the link.
    const ALL: [Self; 8] = [
        Self::None,
        Self::Retention,
        Self::LegalHold,
        Self::UserPolicy,
        Self::FilePolicy,
        Self::KmsDenial,
        Self::Quota,
        Self::Home,
    ];

    /// The name of its bucket, and of the user who sends its requests.
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Whether the protection restricts a user. The file and blob APIs serve only administrators, so they must refuse
    /// that user. Against the other protections, an administrator sends their requests.
    fn is_about_user(self) -> bool {
        matches!(self, Self::UserPolicy | Self::FilePolicy | Self::KmsDenial)
    }

    fn must_refuse(self, row: &Row) -> bool {
        let has = |effects: &[Effect]| effects.iter().any(|effect| row.effects.contains(effect));
        match self {
            _ if self.is_about_user() && matches!(row.gateway, Gateway::Files | Gateway::Blobs) => {
                !row.effects.is_empty()
            }
            Self::None => false,
            Self::Retention => has(&[Effect::Unlocks]),
            // The retention of a held version may be changed.
            Self::LegalHold => has(&[Effect::Unlocks]) && !row.request.ends_with("?retention"),
            Self::UserPolicy => !row.effects.is_empty(),
            Self::FilePolicy => has(&[Effect::Inspects, Effect::Alters]),
            Self::KmsDenial => has(&[Effect::Decrypts]),
            Self::Quota => has(&[Effect::Adds]),
            Self::Home => has(&[Effect::Alters, Effect::Creates]),
        }
    }

    fn file_headers(self) -> &'static [(&'static str, &'static str)] {
        const UNTIL: (&str, &str) = ("x-amz-object-lock-retain-until-date", "2050-01-01T00:00:00Z");
        match self {
            // These locks stop no request of the table, but the operations that read locks need some.
            Self::None => &[("x-amz-object-lock-mode", "GOVERNANCE"), UNTIL, ("x-amz-object-lock-legal-hold", "OFF")],
            Self::Retention => &[("x-amz-object-lock-mode", "COMPLIANCE"), UNTIL],
            Self::LegalHold => &[("x-amz-object-lock-legal-hold", "ON")],
            Self::KmsDenial => &[("x-amz-server-side-encryption", "aws:kms")],
            Self::UserPolicy | Self::FilePolicy | Self::Quota | Self::Home => &[],
        }
    }
}

/// Whether a row uses an object, and not only the bucket or a blob.
fn uses_object(row: &Row) -> bool {
    row.effects.iter().any(|effect| *effect != Effect::Asks)
}

/// A directory that was prepared for requests.
struct Directory {
    bucket: String,
    name: String,
    version: String,
    upload: String,
    etag: String,
}

impl Directory {
    async fn create(owner: &S3, protection: Protection, name: String) -> Result<Self> {
        let bucket = protection.name();
        let path = format!("/{bucket}/{name}");
        let headers = [protection.file_headers(), &[("x-amz-meta-amount", "100"), ("x-amz-tagging", "k=v")]].concat();
        let file = send(owner, Method::PUT, &format!("{path}/file"), &headers, CONTENT).await?.ok()?;
        send(owner, Method::PUT, &format!("{path}/other"), &[], "other").await?.ok()?;
        let begun = send(owner, Method::POST, &format!("{path}/new?uploads"), &[], "").await?.ok()?;
        let upload = begun.elements("UploadId").pop().context("an upload id")?;
        let part = format!("{path}/new?partNumber=1&uploadId={upload}");
        let part = send(owner, Method::PUT, &part, &[], "part").await?.ok()?;
        let version = file.header("x-amz-version-id").unwrap_or("null").to_owned();
        Ok(Self { bucket, name, version, upload, etag: part.header("etag").context("an ETag")?.to_owned() })
    }

    /// Fills in the placeholders that `protection_rows` describes.
    fn fill(&self, text: &str, fid: &str) -> String {
        let text = text.replace("{dir}", "{bucket}/{name}").replace("{bucket}", &self.bucket);
        let text = text.replace("{name}", &self.name).replace("{version}", &self.version);
        text.replace("{upload}", &self.upload).replace("{etag}", &self.etag).replace("{fid}", fid)
    }

    /// What a lock protects of the file's version: its bytes, its metadata and its retention.
    async fn locked_state(&self, admin: &S3) -> Result<String> {
        let read = send(admin, Method::GET, &self.fill("/{dir}/file?versionId={version}", ""), &[], "").await?;
        let headers = ["x-amz-meta-amount", "x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date"];
        let content = read.status.is_success().then(|| read.text());
        Ok(format!("{} {content:?} {:?}", read.status, headers.map(|name| read.header(name))))
    }

    /// Everything that is stored in the directory, and in the directories whose names begin with its name.
    async fn state(&self, admin: &S3) -> Result<String> {
        let mut state = self.locked_state(admin).await?;
        let listings = ["/{bucket}?versions&prefix={name}", "/{bucket}?uploads&prefix={name}"];
        for path in listings.into_iter().chain(["/{dir}/file?tagging", "/{dir}/file?acl"]) {
            let response = send(admin, Method::GET, &self.fill(path, ""), &[], "").await?;
            state += &if response.status.is_success() { response.text() } else { response.status.to_string() };
        }
        Ok(state)
    }
}

async fn send(s3: &S3, method: Method, path: &str, headers: &[(&str, &str)], body: &str) -> Result<HttpResponse> {
    let md5 = BASE64.encode(Md5::digest(body));
    let checked = (!body.is_empty()).then_some(("content-md5", md5.as_str()));
    s3.call(method, path, &[headers, checked.as_slice()].concat(), body.to_owned()).await
}

/// Runs a command until it succeeds.
async fn command(cluster: &Cluster, words: &[&str]) -> Result<()> {
    let mut last = None;
    let succeeds = async || {
        last = command_at(cluster, "dc-a", words).await.ok();
        last.as_ref().is_some_and(|output| output.status.success())
    };
    let waited = wait_until("a command", CONVERGE_DEADLINE, succeeds).await;
    waited.with_context(|| format!("{words:?}: {last:?}"))
}

async fn create_user(cluster: &Cluster, name: &str, more: &[&str]) -> Result<()> {
    let words = ["user", "create", name, "--access-key", name, "--secret-key", SECRET_KEY];
    command(cluster, &[&words[..], more].concat()).await
}

/// One protection, with its bucket and its user.
struct Trial<'c> {
    cluster: &'c Cluster,
    protection: Protection,
    /// The rows, each with its operation and the index of its directory.
    rows: Vec<(String, Row, usize)>,
    directories: Vec<Directory>,
}

impl<'c> Trial<'c> {
    async fn prepare(cluster: &'c Cluster, owner: &S3, protection: Protection) -> Result<Self> {
        let name = protection.name();
        let headers: &[(&str, &str)] = match protection {
            Protection::None | Protection::Retention | Protection::LegalHold => {
                &[("x-amz-bucket-object-lock-enabled", "true")]
            }
            Protection::Home => &[("x-meridian-home", "dc-a")],
            _ => &[],
        };
        send(owner, Method::PUT, &format!("/{name}"), headers, "").await?.ok()?;
        // The rows about the bucket share a directory. They come last, because some of them remove the protection.
        let (own, shared): (Vec<_>, Vec<_>) = rows::all().into_iter().partition(|(_, row)| uses_object(row));
        let last = own.len();
        let numbered = own.into_iter().chain(shared).enumerate();
        let rows = numbered.map(|(number, (operation, row))| (operation, row, number.min(last))).collect();
        let created = (0..=last).map(|number| Directory::create(owner, protection, format!("d{number:03}")));
        let directories: Vec<Directory> = stream::iter(created).buffered(REQUESTS_IN_FLIGHT).try_collect().await?;

        let statement = |effect, action| json!({"Effect": effect, "Action": action, "Resource": "*"});
        let mut statements = vec![statement("Allow", "*")];
        match protection {
            Protection::UserPolicy => statements.push(statement("Deny", "s3:*")),
            Protection::KmsDenial => statements.push(statement("Deny", "kms:*")),
            Protection::FilePolicy => {
                let resource = format!("arn:aws:s3:::{name}/d*/file");
                // The administrator checks the files afterwards.
                let deny = json!({"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": resource,
                    "Condition": {"StringNotEquals": {"aws:username": "admin"}}});
                let policy = json!({"Version": "2012-10-17", "Statement": [deny]}).to_string();
                send(owner, Method::PUT, &format!("/{name}?policy"), &[], &policy).await?.ok()?;
            }
            Protection::Quota => command(cluster, &["bucket", "set", &name, "--quota", "1"]).await?,
            Protection::None | Protection::Retention | Protection::LegalHold | Protection::Home => {}
        }
        let file = cluster.directory().join(format!("{name}.json"));
        std::fs::write(&file, json!({"Version": "2012-10-17", "Statement": statements}).to_string())?;
        create_user(cluster, &name, &["--account", "owner"]).await?;
        command(cluster, &["user", "policy", "put", &name, "rights", "--file", &file.to_string_lossy()]).await?;
        Ok(Self { cluster, protection, rows, directories })
    }

    /// Sends all requests to a datacenter, and returns what went wrong.
    async fn run(&self, datacenter: &str) -> Result<Vec<String>> {
        let admin = self.cluster.s3(datacenter);
        let blobs = Rest::new(&self.cluster.rest(datacenter)).signed(self.cluster.keys());
        let fid = blobs.json("/dir/assign").await?["fid"].as_str().context("a fid")?.to_owned();
        blobs.call(Method::PUT, &format!("/{fid}"), &[], "blob").await?.ok()?;
        let mut faults = Vec::new();
        for phase in self.rows.chunk_by(|one, other| uses_object(&one.1) == uses_object(&other.1)) {
            let checks = phase.iter().map(|row| self.check(datacenter, &admin, row, &fid));
            let found: Vec<Vec<String>> = stream::iter(checks).buffered(REQUESTS_IN_FLIGHT).try_collect().await?;
            faults.extend(found.concat());
        }
        Ok(faults)
    }

    /// Sends the request of one row, and returns what went wrong.
    async fn check(
        &self,
        datacenter: &str,
        admin: &S3,
        (operation, row, directory): &(String, Row, usize),
        fid: &str,
    ) -> Result<Vec<String>> {
        let (protection, mut faults) = (self.protection, Vec::new());
        let (directory, must_refuse) = (&self.directories[*directory], protection.must_refuse(row));
        let writes = row.effects.iter().any(|effect| matches!(effect, Effect::Alters | Effect::Creates));
        let is_locked = matches!(protection, Protection::Retention | Protection::LegalHold);
        let state = async || match (must_refuse && writes, is_locked) {
            (true, _) => directory.state(admin).await,
            (false, true) => directory.locked_state(admin).await,
            (false, false) => Ok(String::new()),
        };
        let before = state().await?;
        let response = self.request(datacenter, row, directory, fid).await?;
        let (status, text) = (response.status.as_u16(), response.text());
        // DeleteObjects and some WebDAV methods report failures in the body of a successful response.
        let has_failures =
            ["<Error>", "HTTP/1.1 403", "HTTP/1.1 503", "HTTP/1.1 507"].iter().any(|it| text.contains(it));
        let is_success = response.status.is_success() && !has_failures;
        let is_refusal = matches!(status, 403 | 503 | 507) || (response.status.is_success() && has_failures);
        let mut fault = |what: &str| {
            let text: String = text.chars().take(300).collect();
            faults.push(format!("{protection:?}, {operation}, {}: {what}: {status} {text}", row.request));
        };
        if must_refuse && !is_refusal {
            fault("not refused");
        }
        if protection == Protection::None && (text.contains("AccessDenied") || uses_object(row)) && !is_success {
            fault("fails without a protection");
        }
        if protection.is_about_user() && text.contains(CONTENT) {
            fault("reveals the content");
        }
        if state().await? != before {
            fault("changes what it must not change");
        }
        Ok(faults)
    }

    async fn request(&self, datacenter: &str, row: &Row, directory: &Directory, fid: &str) -> Result<HttpResponse> {
        let (user, request) = (self.protection.name(), directory.fill(&row.request, fid));
        let (method, path) = request.split_once(' ').context("a method and a path")?;
        let (method, body): (Method, _) = (method.parse()?, directory.fill(row.body, fid));
        let values: Vec<String> = row.headers.iter().map(|(_, value)| directory.fill(value, fid)).collect();
        let mut headers: Vec<(&str, &str)> =
            row.headers.iter().zip(&values).map(|(it, value)| (it.0, &**value)).collect();
        let (s3, rest) = (self.cluster.s3(datacenter), Rest::new(&self.cluster.rest(datacenter)));
        match row.gateway {
            Gateway::S3 => {
                send(&S3::new(s3.endpoint(), datacenter, &user, SECRET_KEY), method, path, &headers, &body).await
            }
            Gateway::Form => {
                headers.push(("content-type", "multipart/form-data; boundary=boundary"));
                Rest::new(s3.endpoint()).call(method, path, &headers, form(&user, directory, &body)).await
            }
            Gateway::Files | Gateway::Blobs => {
                let keys = if self.protection.is_about_user() { (&*user, SECRET_KEY) } else { self.cluster.keys() };
                rest.signed(keys).call(method, path, &headers, body).await
            }
            Gateway::Dav => {
                let basic = format!("Basic {}", BASE64.encode(format!("{user}:{SECRET_KEY}")));
                headers.push(("authorization", basic.as_str()));
                rest.call(method, path, &headers, body).await
            }
        }
    }
}

/// The body of a signed form that overwrites the file.
fn form(user: &str, directory: &Directory, content: &str) -> String {
    const DAY: &str = "20260101";
    let mut fields = vec![
        ("key", format!("{}/file", directory.name)),
        ("x-amz-algorithm", "AWS4-HMAC-SHA256".to_owned()),
        ("x-amz-credential", format!("{user}/{DAY}/dc-a/s3/aws4_request")),
        ("x-amz-date", format!("{DAY}T000000Z")),
    ];
    let conditions = fields.iter().map(|(name, value)| json!({*name: value}));
    let conditions: Vec<Value> = conditions.chain([json!({"bucket": directory.bucket})]).collect();
    let policy = BASE64.encode(json!({"expiration": "2099-01-01T00:00:00Z", "conditions": conditions}).to_string());
    let signature = sign_policy(&SecretKey::new(SECRET_KEY), DAY, &Scope::new("dc-a", "s3"), &policy);
    fields.extend([("policy", policy), ("x-amz-signature", signature), ("file", content.to_owned())]);
    let part = |(name, value): &(&str, String)| {
        format!("--boundary\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    };
    fields.iter().map(part).collect::<String>() + "--boundary--\r\n"
}

#[tokio::test(flavor = "multi_thread")]
async fn every_operation_of_every_gateway_respects_every_protection() -> Result<()> {
    let linked = LinkedCluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let cluster = &linked.cluster;
    create_user(cluster, "owner", &[]).await?;
    replicate(cluster, "dc-a", &BOTH, &BOTH).await?;
    let owner = S3::new(cluster.s3("dc-a").endpoint(), "dc-a", "owner", SECRET_KEY);
    let mut faults = Vec::new();
    for protection in Protection::ALL {
        let trial = Trial::prepare(cluster, &owner, protection).await.with_context(|| protection.name())?;
        replicate(cluster, "dc-a", &BOTH, &BOTH).await?;
        let mut datacenter = "dc-a";
        if protection == Protection::Home {
            sever(linked.around("dc-b"));
            datacenter = "dc-b";
        }
        faults.extend(trial.run(datacenter).await.with_context(|| format!("{protection:?}, after {faults:#?}"))?);
    }
    ensure!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
    Ok(())
}
