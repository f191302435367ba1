//! Tries every cell of the table of kinds through S3 or a command, each on a bucket of its own (`kinds-are-a-table`).

use anyhow::{Result, ensure};
use meridian_admin_api::AttachVdisk;
use meridian_index::{BucketKind, Capability};

use super::backups::TO;
use super::scene::{Scene, pass};
use super::webhooks::{WEBHOOKS, accept_orders};
use super::{Scenario, scenario, shape};
use crate::cluster::{Node, key_options};
use crate::requests::Request;
use crate::vdisks::host_at;

pub fn all() -> Vec<Scenario> {
    vec![scenario!(every_kind_with_every_capability, shape(1, 1))]
}

/// Every bucket shows this key. In a virtual disk, it is the descriptor.
const KEY: &str = "disk";
const VERSIONING: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
const TAGS: &str = "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>";

enum Step {
    Request(Request),
    Command(String),
    Watch,
    ListBuckets,
    /// A write that names the generation of a new attachment, if the bucket can be attached.
    FencedWrite,
}

struct Trial<'c> {
    scene: Scene<'c>,
    /// The other store. Its bucket `full` is the source of all imports.
    source: Node,
}

impl Trial<'_> {
    fn import(&self, bucket: &str, from: &str) -> Result<String> {
        let (port, keys) = (self.source.machine.port, key_options()?);
        Ok(format!("import start {bucket} --bucket {bucket}={from} --from http://127.0.0.1:{port} {keys}"))
    }

    /// Returns the name of the new bucket. Its object is in the base, if it has one.
    async fn create(&self, kind: BucketKind, name: &str) -> Result<String> {
        let scene = self.scene;
        let run = async |line: String| scene.run("dc-a", &line).await;
        let write =
            async |bucket: &str| scene.insist("dc-a", Request::s3("PUT", format!("/{bucket}/{KEY}")).body("x")).await;
        match kind {
            BucketKind::Plain | BucketKind::Past => {
                run(format!("bucket create {name}")).await?;
                write(name).await?;
                if kind == BucketKind::Past {
                    run(format!("snapshot create {name} then")).await?;
                    return Ok(format!("{name}--at-then"));
                }
            }
            BucketKind::Import => drop(run(self.import(name, "full")?).await?),
            BucketKind::Drive => {
                scene.cloud.put(name, KEY, "x".into());
                run(format!("bucket create {name} --remote cloud/{name}")).await?;
            }
            BucketKind::Fork | BucketKind::FormerFork => {
                run(format!("bucket fork bucket {name}")).await?;
                if kind == BucketKind::FormerFork {
                    write(name).await?;
                    scene.insist("dc-a", Request::s3("DELETE", format!("/{name}/deleted"))).await?;
                }
            }
            BucketKind::Vdisk => {
                let disk = scene.json("dc-a", &format!("vdisk create {name} --size 1MiB")).await;
                return Ok(disk["bucket"].as_str().unwrap_or_default().to_owned());
            }
        }
        Ok(name.to_owned())
    }

    /// The steps that use a capability. Without it, one of them must be refused.
    fn steps(&self, capability: Capability, bucket: &str) -> Result<Vec<Step>> {
        let (object, plain_name) = (format!("/{bucket}/{KEY}"), bucket.replace("--", "-"));
        let request = |method, rest: &str| Request::s3(method, format!("/{bucket}{rest}"));
        let setting = |name: &str, text: &str| request("PUT", &format!("?{name}")).document(text);
        let (put, command) = (|| request("PUT", "/new").body("y"), |line: String| Ok(vec![Step::Command(line)]));
        let requests = match capability {
            Capability::Read => vec![Request::s3("GET", &object), request("GET", ""), request("GET", "?versions")],
            Capability::AnyDelimiter => vec![request("GET", "?delimiter=i")],
            Capability::Watch => return Ok(vec![Step::Watch]),
            Capability::Write => vec![put(), request("DELETE", "/new")],
            Capability::FencedWrite => return Ok(vec![Step::FencedWrite]),
            Capability::AnyKey => vec![request("PUT", "/a//b")],
            Capability::MultipartUpload => vec![request("POST", "/new?uploads")],
            Capability::Edit => vec![Request::s3("PUT", &object).header("x-amz-write-offset-bytes", "1").body("y")],
            Capability::Rename => vec![request("PUT", "/new?renameObject").header("x-amz-rename-source", &object)],
            Capability::ChangeMetadata => {
                let copy = Request::s3("PUT", &object).header("x-amz-copy-source", &object);
                vec![copy.header("x-amz-metadata-directive", "REPLACE").header("x-amz-meta-a", "b")]
            }
            Capability::ChangeAcl => vec![Request::s3("PUT", format!("{object}?acl")).header("x-amz-acl", "private")],
            Capability::ObjectTags => vec![Request::s3("PUT", format!("{object}?tagging")).document(TAGS)],
            Capability::ObjectEncryption => vec![put().header("x-amz-server-side-encryption", "AES256")],
            Capability::ObjectClass => vec![put().header("x-amz-storage-class", "OTHER")],
            Capability::TimeToLive => vec![put().header("x-amz-meta-meridian-expires-ms", "99999999999999")],
            Capability::Listed => return Ok(vec![Step::ListBuckets]),
            Capability::Delete => {
                let deletes = ["/deleted".to_owned(), format!("/{KEY}")].map(|key| request("DELETE", &key));
                deletes.into_iter().chain([request("DELETE", "")]).collect()
            }
            Capability::History => return command(format!("snapshot create {bucket} now")),
            Capability::Fork => return command(format!("bucket fork {bucket} {plain_name}-fork")),
            Capability::Restore => {
                let lines = [format!("snapshot create {bucket} now"), format!("bucket restore {bucket} --to now")];
                return Ok(lines.map(Step::Command).into());
            }
            Capability::Access => {
                let block = "<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls>\
                             </PublicAccessBlockConfiguration>";
                vec![setting("publicAccessBlock", block), request("PUT", "?acl").header("x-amz-acl", "private")]
            }
            Capability::Tags => vec![setting("tagging", TAGS)],
            Capability::Logging => {
                let target = "<TargetBucket>logs</TargetBucket><TargetPrefix>log/</TargetPrefix>";
                let text =
                    format!("<BucketLoggingStatus><LoggingEnabled>{target}</LoggingEnabled></BucketLoggingStatus>");
                vec![setting("logging", &text)]
            }
            Capability::LossBudget => return command(format!("bucket set {bucket} --max-loss none")),
            Capability::Quota => return command(format!("bucket set {bucket} --quota 1GiB")),
            Capability::OwnerLimits => return command(format!("bucket limits {bucket} --snapshots-max 9")),
            Capability::Web => {
                let rule = "<AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod>";
                vec![setting("cors", &format!("<CORSConfiguration><CORSRule>{rule}</CORSRule></CORSConfiguration>"))]
            }
            Capability::Notifications => return command(format!("bucket events add {bucket} orders --prefix none")),
            Capability::ReplicaCode => return command(format!("bucket set {bucket} --replication 000")),
            Capability::DefaultClass => return command(format!("bucket set {bucket} --class OTHER")),
            Capability::DefaultEncryption => {
                let rule = "<Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256</SSEAlgorithm>\
                            </ApplyServerSideEncryptionByDefault></Rule>";
                let name = "ServerSideEncryptionConfiguration";
                vec![setting("encryption", &format!("<{name}>{rule}</{name}>"))]
            }
            Capability::Decider => return command(format!("bucket set {bucket} --conditions dc-a")),
            Capability::Failover => return command(format!("bucket set {bucket} --failover off")),
            Capability::Home => return command(format!("bucket set {bucket} --home dc-a")),
            Capability::Versioning => vec![setting("versioning", VERSIONING)],
            Capability::ObjectLock => {
                let lock =
                    "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>";
                vec![setting("versioning", VERSIONING), setting("object-lock", lock)]
            }
            Capability::Lifecycle => vec![setting("lifecycle", crate::workloads::EXPIRY_RULE)],
            Capability::Backups => return command(format!("backup add {bucket} --to {TO}-{plain_name}")),
            Capability::Import => return command(self.import(bucket, "full")?),
        };
        Ok(requests.into_iter().map(Step::Request).collect())
    }

    /// Returns the text of a refusal.
    async fn take(&self, step: Step, bucket: &str) -> Result<Option<String>> {
        let (scene, node) = (self.scene, self.scene.node("dc-a"));
        let request = match step {
            Step::Request(request) => request,
            Step::Command(line) => return Ok(scene.command(Some(&node), &line).await.err()),
            Step::Watch => {
                let (watch, mut head) =
                    (Request::s3("GET", format!("/{bucket}?events=s3:ObjectCreated:*")), Vec::new());
                let mut stream = watch.send_half(scene.0, &node).await?;
                stream.receive("HTTP/1.1 200".len() as u64, &mut head).await?;
                if head.ends_with(b"200") {
                    return Ok(None);
                }
                watch
            }
            Step::ListBuckets => {
                let listing = scene.insist("dc-a", Request::s3("GET", "/")).await?.text();
                return Ok(
                    (!listing.contains(&format!("<Name>{bucket}</Name>"))).then(|| "does not support".to_owned())
                );
            }
            Step::FencedWrite => {
                let attach = AttachVdisk { host: "host".to_owned(), ..AttachVdisk::default() };
                let attached = host_at(scene.0, &node).admin.attach(bucket, &attach).await;
                let generation = attached.map_or(1, |attachment| attachment.disk.generation);
                Request::s3("PUT", format!("/{bucket}/new")).header("x-meridian-generation", generation.to_string())
            }
        };
        // A drive can be deleted only when its remote has confirmed all changes.
        let send = async || {
            let response = request.send(scene.0, &node).await;
            (response.call.is_done(), response.text())
        };
        let (is_done, text) = scene.until(send, |(_, text)| !text.contains("has not confirmed")).await?;
        Ok((!is_done).then_some(text))
    }
}

async fn every_kind_with_every_capability(scene: Scene<'_>) -> Result<()> {
    let webhooks = toml::from_str::<toml::Table>(WEBHOOKS)?;
    scene.node("dc-a").machine.configure(|file| file.extend(webhooks))?;
    accept_orders().await?;
    let trial = Trial { scene, source: scene.start_other_store().await? };
    scene.begin().await?;
    scene.add_remote().await?;
    for line in ["class create OTHER", "bucket create logs"] {
        scene.run("dc-a", line).await?;
    }
    for request in [Request::s3("PUT", "/full"), Request::s3("PUT", format!("/full/{KEY}")).body("x")] {
        request.insist(scene.0, &trial.source).await?;
    }
    for key in [KEY, "deleted"] {
        scene.insist("dc-a", Request::s3("PUT", format!("/bucket/{key}")).body("x")).await?;
    }
    let mut cells = Vec::new();
    for kind in BucketKind::ALL {
        for capability in Capability::ALL {
            let name = format!("{kind:?}-{capability:?}").to_lowercase();
            cells.push((kind, *capability, trial.create(kind, &name).await?));
        }
    }
    pass(400).await; // the former forks are released
    let mut wrong = Vec::new();
    for (kind, capability, bucket) in &cells {
        let mut refusal = None;
        for step in trial.steps(*capability, bucket)? {
            if refusal.is_none() {
                refusal = trial.take(step, bucket).await?;
            }
        }
        // No look-up for a change finds a past name.
        let of_past =
            ["is read-only", "there is no bucket", "is reserved"].into_iter().filter(|_| *kind == BucketKind::Past);
        let names_kind = |text: &String| of_past.clone().chain(["does not support"]).any(|words| text.contains(words));
        if if kind.supports(*capability) { refusal.is_some() } else { !refusal.as_ref().is_some_and(names_kind) } {
            wrong.push(format!("{kind:?} with {capability:?}: {refusal:?}"));
        }
    }
    ensure!(wrong.is_empty(), "these cells of the table are not true:\n{}", wrong.join("\n"));
    // The final checks wait for every backup, and that of an import is complete only after it.
    scene.run("dc-a", "import cut-over import-backups").await?;
    let versions = scene.insist("dc-a", Request::s3("GET", "/formerfork-versioning?versions")).await?.text();
    ensure!(!versions.contains("DeleteMarker"), "a marker of the fork has become visible: {versions}");
    Ok(())
}
