//! Access control over real sockets: ACLs, policies, public access blocks, and a bucket's configuration.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use md5::{Digest, Md5};
use meridian_tests::{Cluster, ClusterOptions, HttpResponse, S3, Shape};
use serde_json::{Value, json};

struct World {
    cluster: Cluster,
    endpoint: String,
    ann: S3,
    bob: S3,
}

impl World {
    async fn start() -> Result<Self> {
        let cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
        let ready: Value = serde_json::from_slice(&std::fs::read(cluster.directory().join("ready.json"))?)?;
        let endpoint = ready["datacenters"][0]["s3"].as_str().expect("an endpoint").to_owned();
        let user = |name: &str| -> Result<S3> {
            let words =
                ["user", "create", name, "--access-key", name, "--secret-key", "secret", "--id", name, "--json"];
            let email = format!("{name}@example.com");
            let output = cluster.cli(&[&words[..], &["--email", &email]].concat())?;
            anyhow::ensure!(output.status.success(), "{output:?}");
            Ok(S3::new(&endpoint, "dc-a", name, "secret"))
        };
        let (ann, bob) = (user("ann")?, user("bob")?);
        Ok(Self { endpoint: endpoint.clone(), ann, bob, cluster })
    }

    /// Sends an unsigned request.
    async fn anonymous_call(&self, method: Method, path: &str, headers: &[(&str, &str)]) -> Result<HttpResponse> {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.endpoint));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let client = Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>();
        let (head, body) = client.request(request.body(Full::default())?).await?.into_parts();
        Ok(HttpResponse { status: head.status, headers: head.headers, body: body.collect().await?.to_bytes() })
    }
}

async fn get(s3: &S3, path: &str) -> Result<HttpResponse> {
    s3.call(Method::GET, path, &[], Bytes::new()).await
}

async fn put(s3: &S3, path: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Result<HttpResponse> {
    s3.call(Method::PUT, path, headers, body).await
}

#[tokio::test(flavor = "multi_thread")]
async fn access_control_is_enforced_and_its_configuration_is_returned() -> Result<()> {
    let world = World::start().await?;
    let (ann, bob) = (&world.ann, &world.bob);
    ann.create_bucket("photos").await?;
    ann.put("photos", "private", "x").await?;
    put(ann, "/photos/open", &[("x-amz-acl", "public-read")], "y").await?.ok()?;

    // ACLs.
    assert_eq!(get(bob, "/photos/private").await?.status, StatusCode::FORBIDDEN);
    assert_eq!(
        get(bob, "/photos/absent").await?.status,
        StatusCode::FORBIDDEN,
        "the response must not reveal whether the key exists"
    );
    assert_eq!(get(ann, "/photos/absent").await?.status, StatusCode::NOT_FOUND);
    assert_eq!(world.anonymous_call(Method::GET, "/photos/open", &[]).await?.body, "y");
    assert_eq!(world.anonymous_call(Method::GET, "/photos/private", &[]).await?.status, StatusCode::FORBIDDEN);
    assert_eq!(world.anonymous_call(Method::GET, "/nowhere/k", &[]).await?.elements("Code"), ["NoSuchBucket"]);
    assert_eq!(get(bob, "/photos").await?.status, StatusCode::FORBIDDEN);
    put(ann, "/photos?acl", &[("x-amz-acl", "public-read-write")], "").await?.ok()?;
    get(bob, "/photos").await?.ok()?;
    bob.put("photos", "of-bob", "z").await?;
    let acl = get(bob, "/photos/of-bob?acl").await?.ok()?;
    assert_eq!((acl.elements("ID"), acl.elements("Permission")), (vec!["bob".into(); 2], vec!["FULL_CONTROL".into()]));
    assert_eq!(get(ann, "/photos/of-bob").await?.status, StatusCode::FORBIDDEN, "ann can read bob's object");
    put(bob, "/photos/of-bob?acl", &[("x-amz-grant-read", "emailAddress=\"ann@example.com\"")], "").await?.ok()?;
    get(ann, "/photos/of-bob").await?.ok()?;
    let unknown = put(ann, "/photos?acl", &[("x-amz-grant-read", "id=nobody")], "").await?;
    assert_eq!((unknown.status, unknown.elements("Code")), (StatusCode::BAD_REQUEST, vec!["InvalidArgument".into()]));

    // A public access block disables public ACLs. A policy allows the listing of one prefix. A deny overrides every
    // allow.
    let block =
        "<PublicAccessBlockConfiguration><IgnorePublicAcls>true</IgnorePublicAcls></PublicAccessBlockConfiguration>";
    put(ann, "/photos?publicAccessBlock", &[], block).await?.ok()?;
    assert_eq!(world.anonymous_call(Method::GET, "/photos/open", &[]).await?.status, StatusCode::FORBIDDEN);
    let statement = |effect: &str, action: &str, resource: &str, condition: Value| {
        json!({
            "Effect": effect, "Principal": "*", "Action": action, "Resource": resource, "Condition": condition
        })
    };
    let policy = json!({ "Version": "2012-10-17", "Statement": [
        statement("Allow", "s3:GetObject", "arn:aws:s3:::photos/*", json!({})),
        statement("Allow", "s3:ListBucket", "arn:aws:s3:::photos", json!({ "StringLike": { "s3:prefix": "pub*" } })),
        statement("Deny", "s3:GetObject", "arn:aws:s3:::photos/priv*", json!({})),
    ] })
    .to_string();
    assert_eq!(get(ann, "/photos?policy").await?.elements("Code"), ["NoSuchBucketPolicy"]);
    assert_eq!(put(ann, "/photos?policy", &[], "{}").await?.elements("Code"), ["MalformedPolicy"]);
    assert_eq!(put(bob, "/photos?policy", &[], policy.clone()).await?.status, StatusCode::FORBIDDEN);
    put(ann, "/photos?policy", &[], policy.clone()).await?.ok()?;
    assert_eq!(get(ann, "/photos?policy").await?.text(), policy);
    assert_eq!(get(ann, "/photos?policyStatus").await?.elements("IsPublic"), ["true"]);
    assert_eq!(world.anonymous_call(Method::GET, "/photos/open", &[]).await?.body, "y");
    assert_eq!(get(ann, "/photos/private").await?.status, StatusCode::FORBIDDEN, "the owner bypassed a deny");
    get(bob, "/photos?prefix=pub").await?.ok()?;
    assert_eq!(get(bob, "/photos?prefix=x").await?.status, StatusCode::FORBIDDEN);
    ann.call(Method::DELETE, "/photos?policy", &[], Bytes::new()).await?.ok()?;
    get(ann, "/photos/private").await?.ok()?;

    // Cross-origin requests.
    let cors = "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod>\
                <AllowedOrigin>*.example.com</AllowedOrigin></CORSRule></CORSConfiguration>";
    put(ann, "/photos?cors", &[], cors).await?.ok()?;
    let preflight_headers = |origin| [("origin", origin), ("access-control-request-method", "GET")];
    let granted = world.anonymous_call(Method::OPTIONS, "/photos/open", &preflight_headers("a.example.com")).await?;
    assert_eq!(
        (granted.status, granted.header("access-control-allow-origin")),
        (StatusCode::OK, Some("a.example.com"))
    );
    assert_eq!(
        world.anonymous_call(Method::OPTIONS, "/photos/open", &preflight_headers("evil.org")).await?.status,
        StatusCode::FORBIDDEN
    );
    assert_eq!(world.anonymous_call(Method::OPTIONS, "/photos/open", &[]).await?.status, StatusCode::BAD_REQUEST);
    let actual = ann.call(Method::GET, "/photos/open", &[("origin", "a.example.com")], Bytes::new()).await?;
    assert_eq!(actual.header("access-control-allow-methods"), Some("GET"));

    // A configuration is returned unchanged until it is removed.
    let tagging = "<Tagging><TagSet><Tag><Key>team</Key><Value>red</Value></Tag></TagSet></Tagging>";
    put(ann, "/photos?tagging", &[], tagging).await?.ok()?;
    assert_eq!(get(ann, "/photos?tagging").await?.elements("Value"), ["red"]);
    ann.call(Method::DELETE, "/photos?tagging", &[], Bytes::new()).await?.ok()?;
    assert_eq!(get(ann, "/photos?tagging").await?.elements("Code"), ["NoSuchTagSet"]);
    let lifecycle = "<LifecycleConfiguration><Rule><ID>one</ID><Prefix>a/</Prefix><Status>Enabled</Status>\
                     <Expiration><Days>3</Days></Expiration></Rule></LifecycleConfiguration>";
    put(ann, "/photos?lifecycle", &[], lifecycle).await?.ok()?;
    assert_eq!(get(ann, "/photos?lifecycle").await?.elements("Days"), ["3"]);
    let refused = put(ann, "/photos?lifecycle", &[], lifecycle.replace("Enabled", "enabled")).await?;
    assert_eq!(refused.elements("Code"), ["MalformedXML"]);

    // The ownership setting `BucketOwnerEnforced` disables ACLs.
    put(ann, "/photos?acl", &[("x-amz-acl", "private")], "").await?.ok()?;
    let enforced =
        "<OwnershipControls><Rule><ObjectOwnership>BucketOwnerEnforced</ObjectOwnership></Rule></OwnershipControls>";
    put(ann, "/photos?ownershipControls", &[], enforced).await?.ok()?;
    get(ann, "/photos/of-bob").await?.ok()?;
    let off = put(ann, "/photos?acl", &[("x-amz-acl", "public-read")], "").await?;
    assert_eq!(off.elements("Code"), ["AccessControlListNotSupported"]);

    // Each key of a DeleteObjects is authorised separately.
    let deny = json!({ "Statement": statement("Deny", "s3:DeleteObject", "arn:aws:s3:::photos/open", json!({})) });
    put(ann, "/photos?policy", &[], deny.to_string()).await?.ok()?;
    let names = "<Delete><Object><Key>open</Key></Object><Object><Key>private</Key></Object></Delete>";
    let digest = BASE64.encode(Md5::digest(names));
    let deleted = ann.call(Method::POST, "/photos?delete", &[("content-md5", &digest)], names).await?.ok()?;
    assert_eq!(
        (deleted.elements("Key"), deleted.elements("Code")),
        (vec!["private".into(), "open".into()], vec!["AccessDenied".into()])
    );
    assert_eq!(open_to_others(world.cluster.directory())?, [] as [PathBuf; 0]);
    Ok(())
}

/// The files and directories under `directory` that other users can access. The log is ignored, because it is created
/// by the test harness and not by the node.
fn open_to_others(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        // Skip a temporary file that was removed after the directory was read.
        let Ok(metadata) = path.symlink_metadata() else { continue };
        if metadata.permissions().mode() & 0o077 != 0 && !path.ends_with("log") {
            found.push(path.clone());
        }
        if metadata.is_dir() {
            found.extend(open_to_others(&path)?);
        }
    }
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn files_on_disk_are_accessible_only_to_their_owner() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("private").await?;
    s3.put("private", "k", vec![7; 100_000]).await?;
    assert_eq!(open_to_others(cluster.directory())?, [] as [PathBuf; 0]);
    cluster.stop("dc-a")?;
    let data = cluster.node_directory("dc-a").join("data");
    let loosened = std::process::Command::new("chmod").args(["-R", "a+rX"]).arg(&data).status()?;
    anyhow::ensure!(loosened.success() && !open_to_others(&data)?.is_empty(), "chmod did not open the files to others");
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    assert_eq!(open_to_others(cluster.directory())?, [] as [PathBuf; 0]);
    assert_eq!(s3.get("private", "k").await?.map(|body| body.len()), Some(100_000));
    Ok(())
}

/// Rule `served-as-authorised`: a public object and a private one replace each other while bob reads and copies.
#[tokio::test(flavor = "multi_thread")]
async fn a_request_gets_no_object_that_was_written_after_it_was_authorised() -> Result<()> {
    const ROUNDS: usize = 300;
    let world = World::start().await?;
    let (ann, bob) = (&world.ann, &world.bob);
    put(ann, "/race", &[("x-amz-object-ownership", "ObjectWriter")], "").await?.ok()?;
    ann.call(Method::DELETE, "/race?publicAccessBlock", &[], "").await?.ok()?;
    bob.create_bucket("loot").await?;
    let is_done = AtomicBool::new(false);
    let write = async {
        for _ in 0..ROUNDS {
            put(ann, "/race/key", &[("x-amz-acl", "public-read")], "public").await?.ok()?;
            put(ann, "/race/key", &[], "secret").await?.ok()?;
        }
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let read = async |number: usize| {
        let (copy, mut public) = (format!("/loot/{number}"), 0);
        while !is_done.load(Ordering::Relaxed) {
            let path = if number.is_multiple_of(2) { "/race/key" } else { copy.as_str() };
            if path == copy {
                put(bob, path, &[("x-amz-copy-source", "/race/key")], "").await?;
            }
            let body = get(bob, path).await?.body;
            anyhow::ensure!(body != "secret", "bob has read the private object at {path}");
            public += usize::from(body == "public");
        }
        Ok(public)
    };
    let ((), public) = tokio::try_join!(write, futures::future::try_join_all((0..8).map(read)))?;
    assert!(public.iter().all(|count| *count > 0), "{public:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_brings_no_attribute_to_a_key_where_a_policy_forbids_it() -> Result<()> {
    let world = World::start().await?;
    let ann = &world.ann;
    put(ann, "/web", &[("x-amz-object-ownership", "ObjectWriter")], "").await?.ok()?;
    ann.call(Method::DELETE, "/web?publicAccessBlock", &[], "").await?.ok()?;
    let deny = |condition: Value| {
        json!({ "Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::web/site/*",
                "Condition": { "StringEquals": condition } })
    };
    let statements = [json!({ "s3:x-amz-acl": "public-read" }), json!({ "s3:RequestObjectTag/a": "b" })].map(deny);
    let policy = json!({ "Version": "2012-10-17", "Statement": statements });
    put(ann, "/web?policy", &[], policy.to_string()).await?.ok()?;
    for (header, status) in
        [(("x-amz-acl", "public-read"), 403), (("x-amz-tagging", "a=b"), 403), (("x-amz-tagging", "a=c"), 200)]
    {
        for (path, headers) in [
            ("/web/site/x?renameObject", &[("x-amz-rename-source", "/web/draft")][..]),
            ("/web/site/x", &[("x-amz-copy-source", "/web/draft"), ("x-meridian-move", "true")]),
        ] {
            put(ann, "/web/draft", &[header], "x").await?.ok()?;
            assert_eq!(put(ann, path, headers, "").await?.status.as_u16(), status, "{header:?} {path}");
        }
    }
    Ok(())
}
