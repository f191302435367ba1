//! Tests users. A user that is created in one datacenter is valid in all, and a deleted user is refused in all.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_tests::{Cluster, ClusterOptions, S3, Shape, wait_until};
use serde_json::Value;

fn cli(cluster: &Cluster, words: &[&str]) -> Result<Value> {
    let output = cluster.cli(words)?;
    anyhow::ensure!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// An S3 client for `datacenter` that signs with the given keys instead of the administrator's.
fn s3_of(cluster: &Cluster, datacenter: &str, access_key: &str, secret_key: &str) -> Result<S3> {
    let ready: Value = serde_json::from_slice(&std::fs::read(cluster.directory().join("ready.json"))?)?;
    let datacenters = ready["datacenters"].as_array().expect("datacenters");
    let found = datacenters.iter().find(|entry| entry["name"] == datacenter).expect("the datacenter");
    Ok(S3::new(found["s3"].as_str().expect("an endpoint"), datacenter, access_key, secret_key))
}

#[tokio::test(flavor = "multi_thread")]
async fn users_are_replicated_and_deleted_in_all_datacenters() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Dev) }).await?;
    let words = ["user", "create", "ann", "--access-key", "ANNKEY", "--secret-key", "annsecret", "--id", "ann-id"];
    let made =
        cli(&cluster, &[&words[..], &["--display-name", "Ann", "--email", "ann@example.com", "--json"]].concat())?;
    assert_eq!((made["id"].as_str(), made["secret_key"].as_str()), (Some("ann-id"), Some("annsecret")));
    let again = cluster.cli(&["user", "create", "ann"])?;
    assert!(String::from_utf8_lossy(&again.stderr).contains("choose another name"), "{again:?}");
    let bob = cli(&cluster, &["user", "create", "bob", "--json"])?;
    let (bob_key, bob_secret) = (bob["access_key"].as_str().unwrap(), bob["secret_key"].as_str().unwrap());

    let ann = s3_of(&cluster, "dc-a", "ANNKEY", "annsecret")?;
    ann.create_bucket("anns-bucket").await?;
    cluster.wait_replicated("dc-b", &[])?;
    let ann_b = s3_of(&cluster, "dc-b", "ANNKEY", "annsecret")?;
    ann_b.put("anns-bucket", "key", "written in b").await?;
    let buckets = ann_b.call(Method::GET, "/", &[], Bytes::new()).await?.ok()?;
    assert_eq!((buckets.elements("ID"), buckets.elements("DisplayName")), (vec!["ann-id".into()], vec!["Ann".into()]));
    assert_eq!(buckets.elements("Name"), ["anns-bucket"]);

    // Another account does not see the bucket, and can't create one with the same name.
    let bob_b = s3_of(&cluster, "dc-b", bob_key, bob_secret)?;
    assert!(bob_b.call(Method::GET, "/", &[], Bytes::new()).await?.ok()?.elements("Name").is_empty());
    let taken = bob_b.call(Method::PUT, "/anns-bucket", &[], Bytes::new()).await?;
    assert_eq!((taken.status, taken.elements("Code")), (StatusCode::CONFLICT, vec!["BucketAlreadyExists".into()]));
    let own = ann_b.call(Method::PUT, "/anns-bucket", &[], Bytes::new()).await?;
    assert_eq!((own.status, own.elements("Code")), (StatusCode::CONFLICT, vec!["BucketAlreadyOwnedByYou".into()]));
    let denied = bob_b.call(Method::GET, "/anns-bucket/key", &[], Bytes::new()).await?;
    assert_eq!(denied.status, StatusCode::FORBIDDEN);

    // A second access key works until it is disabled. The first key works until the user is deleted.
    let second = cli(&cluster, &["user", "key", "create", "ann", "--json"])?;
    let (key, secret) = (second["access_key"].as_str().unwrap(), second["secret_key"].as_str().unwrap());
    cluster.wait_replicated("dc-b", &[])?;
    let second_b = s3_of(&cluster, "dc-b", key, secret)?;
    assert!(second_b.get("anns-bucket", "key").await?.is_some());
    cli(&cluster, &["user", "key", "disable", "ann", key, "--json"])?;
    let status = async |s3: &S3| Ok::<_, anyhow::Error>(s3.call(Method::GET, "/", &[], Bytes::new()).await?.status);
    let refused = async |s3: &S3| matches!(status(s3).await, Ok(StatusCode::FORBIDDEN));
    wait_until("dc-b to refuse the second key", Duration::from_secs(20), async || refused(&second_b).await).await?;
    assert_eq!(status(&ann_b).await?, StatusCode::OK, "the first key must still work");
    let shown = cli(&cluster, &["user", "show", "ann", "--json"])?;
    let keys: Vec<_> = shown["access_keys"].as_array().unwrap().iter().map(|key| key["active"].as_bool()).collect();
    assert_eq!(keys.len(), 2);
    assert!(keys.contains(&Some(false)) && !shown.to_string().contains("annsecret"), "{shown:#}");
    cli(&cluster, &["user", "delete", "ann", "--json"])?;
    wait_until("ann to be gone from dc-b", Duration::from_secs(20), async || refused(&ann_b).await).await?;
    let names: Vec<String> = cli(&cluster, &["user", "list", "--json"])?
        .as_array()
        .unwrap()
        .iter()
        .map(|user| user["name"].as_str().unwrap().to_owned())
        .collect();
    assert_eq!(names, ["bob"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn users_survive_a_restart_and_secrets_are_encrypted_on_disk() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let secret = "a-secret-that-must-not-be-on-disk";
    cli(&cluster, &["user", "create", "ann", "--access-key", "ANNKEY", "--secret-key", secret, "--json"])?;
    cli(&cluster, &["bucket", "create", "anns-bucket", "--owner", "ann", "--json"])?;
    cluster.stop("dev")?;
    let mut files = vec![cluster.directory().to_owned()];
    while let Some(path) = files.pop() {
        if path.is_dir() {
            files.extend(
                std::fs::read_dir(&path)?
                    .map(|entry| entry.map(|entry| entry.path()))
                    .collect::<Result<Vec<_>, _>>()?,
            );
        } else {
            let bytes = std::fs::read(&path)?;
            assert!(memchr::memmem::find(&bytes, secret.as_bytes()).is_none(), "{}", path.display());
        }
    }
    cluster.spawn("dev")?;
    cluster.wait_ready().await?;
    let ann = s3_of(&cluster, "dc-a", "ANNKEY", secret)?;
    ann.put("anns-bucket", "key", "x").await?;
    let refused = cluster.cli(&["bucket", "set", "anns-bucket", "--replication", "110"])?;
    let text = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(text.contains("110 needs one copy in other datacenters; the cluster has none"), "{text}");
    let changed = cli(&cluster, &["bucket", "set", "anns-bucket", "--replication", "000", "--json"])?;
    assert_eq!((changed["replication"].as_str(), changed["owner"].is_string()), (Some("000"), true));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_may_command_shows_why_a_request_is_allowed_or_denied() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    for name in ["ann", "bob"] {
        let keys = ["--access-key", &format!("{name}-key"), "--secret-key", &format!("{name}-secret")];
        cli(&cluster, &[&["user", "create", name, "--id", name, "--json"], &keys[..]].concat())?;
    }
    let [ann, bob] =
        ["ann", "bob"].map(|name| s3_of(&cluster, "dc-a", &format!("{name}-key"), &format!("{name}-secret")));
    let (ann, bob) = (ann?, bob?);
    ann.create_bucket("photos").await?;
    ann.put("photos", "a.jpg", "a picture").await?;
    // Runs `meridian user may` and returns the reason that the command prints. If `s3` is given, also checks that a
    // real GET gets the same decision.
    let reads = async |name: &str, s3: Option<&S3>| {
        let may_output = cluster.cli(&["user", "may", name, "s3:GetObject", "photos/a.jpg", "--json"])?;
        let found: Value = serde_json::from_slice(&may_output.stdout)?;
        anyhow::ensure!(may_output.status.success() == (found["allowed"] == true), "{may_output:?}");
        if let Some(s3) = s3 {
            let read = s3.call(Method::GET, "/photos/a.jpg", &[], Bytes::new()).await?;
            anyhow::ensure!(read.status.is_success() == (found["allowed"] == true), "{}: {found}", read.status);
        }
        Ok::<_, anyhow::Error>(found["reason"].as_str().unwrap_or_default().to_owned())
    };
    assert_eq!(reads("ann", Some(&ann)).await?, "the bucket belongs to the user");
    assert_eq!(reads("bob", Some(&bob)).await?, "no statement and no access control list allows it");
    assert_eq!(reads("admin", None).await?, "the user is an administrator");
    assert_eq!(reads("anonymous", None).await?, "no statement and no access control list allows it");
    let policy = r#"{"Version":"2012-10-17","Statement":[{"Sid":"Friends","Effect":"Allow","Principal":{"AWS":
        "arn:aws:iam::bob:root"},"Action":"s3:GetObject","Resource":"arn:aws:s3:::photos/*"}]}"#;
    ann.call(Method::PUT, "/photos?policy", &[], policy).await?.ok()?;
    assert_eq!(reads("bob", Some(&bob)).await?, "Friends of the bucket policy allows it");
    let file = cluster.directory().join("policy.json");
    std::fs::write(&file, r#"{"Statement":{"Effect":"Deny","Action":"s3:Get*","Resource":"*"}}"#)?;
    let file = file.to_str().expect("a path in UTF-8");
    cli(&cluster, &["user", "policy", "put", "bob", "nothing", "--file", file, "--json"])?;
    assert_eq!(reads("bob", Some(&bob)).await?, "statement 1 of the policy nothing denies it");
    let wrong = cluster.cli(&["user", "may", "bob", "s3:GettObject", "photos/a.jpg"])?;
    assert!(String::from_utf8_lossy(&wrong.stderr).contains("s3:GetObject"), "{wrong:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_rights_names_the_datacenters_that_do_not_have_it() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    cli(&cluster, &["user", "create", "ann", "--access-key", "ANN", "--secret-key", "secret", "--json"])?;
    cli(&cluster, &["group", "create", "ops", "--json"])?;
    cluster.stop("dc-c")?;
    let disable = ["user", "key", "disable", "ann", "ANN", "--json"];
    wait_until("the confirmation by dc-b alone", Duration::from_secs(120), async || {
        cli(&cluster, &disable).is_ok_and(|done| done["not_confirmed_by"] == serde_json::json!(["dc-c"]))
    })
    .await?;
    for (words, still) in [
        (&disable[..5], "the key still works"),
        (&["group", "remove", "ops", "ann"][..], "the old rights still hold"),
        (&["user", "delete", "ann"][..], "keys still work"),
    ] {
        let output = cluster.cli(words)?;
        let warning = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && warning.contains("dc-c") && warning.contains(still), "{words:?}: {warning}");
    }
    Ok(())
}
