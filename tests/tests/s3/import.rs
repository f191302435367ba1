//! Imports buckets from another store while clients use them. No object may be missing, and the import must not
//! overwrite what clients wrote to the new cluster. After the cut-over (the end of the import), the other store can be
//! destroyed. Here the other store is a second Meridian cluster; tests/clients/test_import.py covers MinIO, SeaweedFS
//! and Garage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use meridian_tests::{Cluster, ClusterOptions, HttpResponse, S3, Shape, object_path, wait_until};
use serde_json::Value;

/// Timeout of each step of an import, on a busy machine.
const SOON: Duration = Duration::from_secs(120);
const OBJECTS: usize = 60;
const NAME: &str = "old";
const ENABLED: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";

fn json(cluster: &Cluster, words: &[&str]) -> Result<Value> {
    let output = cluster.cli(&[words, &["--json"]].concat())?;
    ensure!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Returns the command arguments `words`, followed by the endpoint and credentials of the source store.
fn source_words<'w>(words: &[&'w str], endpoint: &'w str, keys: (&'w str, &'w str)) -> Vec<&'w str> {
    let source = ["--from", endpoint, "--access-key", keys.0, "--secret-key", keys.1];
    [words, &source].concat()
}

async fn wait_for_state(cluster: &Cluster, states: &[&str]) -> Result<()> {
    let mut last = Value::Null;
    let waited = wait_until("the state of the import", SOON, async || {
        last = json(cluster, &["import", "status", NAME]).unwrap_or_default();
        states.iter().any(|state| last["state"] == *state)
    });
    waited.await.with_context(|| format!("not {states:?}: {last:#}"))
}

async fn get(s3: &S3, bucket: &str, key: &str) -> Result<HttpResponse> {
    s3.call(Method::GET, &object_path(bucket, key), &[], Bytes::new()).await
}

/// Returns one line per version or delete marker, in listing order. A line contains the key, the ETag (empty for a
/// marker), the modification time and `IsLatest`.
async fn versions(s3: &S3, bucket: &str) -> Result<Vec<String>> {
    let listed = s3.call(Method::GET, &format!("/{bucket}?versions"), &[], Bytes::new()).await?.ok()?.text();
    let entries = listed.split("<Key>").skip(1).map(|entry| {
        let element = |name: &str| {
            let (_, rest) = entry.split_once(&format!("<{name}>")).unwrap_or_default();
            rest.split_once("</").unwrap_or_default().0.to_owned()
        };
        let (key, _) = entry.split_once('<').unwrap_or_default();
        format!("{key} {} {} {}", element("ETag"), element("LastModified"), element("IsLatest"))
    });
    Ok(entries.collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_use_the_new_cluster_while_their_buckets_are_imported() -> Result<()> {
    let mut old = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let new = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Dev) }).await?;
    let (there, a, b) = (old.s3("dc-a"), new.s3("dc-a"), new.s3("dc-b"));
    there.create_bucket("plain").await?;
    for number in 0..OBJECTS {
        there.put("plain", &format!("k/{number:03}"), vec![number as u8; 1000 * (number + 1)]).await?;
    }
    let headers = [("content-type", "text/x"), ("x-amz-meta-colour", "red"), ("x-amz-tagging", "a=1&b=2")];
    there.call(Method::PUT, "/plain/tagged", &headers, "tagged").await?.ok()?;
    there.create_bucket("versioned").await?;
    there.call(Method::PUT, "/versioned?versioning", &[], ENABLED).await?.ok()?;
    let tagging = "<Tagging><TagSet><Tag><Key>team</Key><Value>x</Value></Tag></TagSet></Tagging>";
    there.call(Method::PUT, "/versioned?tagging", &[], tagging).await?.ok()?;
    for text in ["one", "two", "three"] {
        there.put("versioned", "v", text).await?;
    }
    there.delete("versioned", "v").await?;
    there.put("versioned", "v", "four").await?;
    there.delete("versioned", "gone").await?;

    let (endpoint, keys) = (there.endpoint().to_owned(), old.keys());
    let plan = json(&new, &source_words(&["import", "plan"], &endpoint, keys))?;
    assert_eq!(plan["versions"], OBJECTS as u64 + 1 + 6, "{plan:#}");
    json(&new, &source_words(&["import", "start", NAME, "--bandwidth", "4MiB"], &endpoint, keys))?;

    new.wait_replicated("dc-b", &[])?;

    // From now on clients use the new cluster. Every object is visible there, even if its bytes are still only in the
    // source store.
    let listed = a.list("plain", "").await?;
    assert_eq!(listed.len(), OBJECTS + 1);
    for (s3, number) in [(&a, OBJECTS - 1), (&b, OBJECTS - 2)] {
        let found = get(s3, "plain", &format!("k/{number:03}")).await?.ok()?;
        assert_eq!(found.body.len(), 1000 * (number + 1));
    }
    a.put("plain", "k/001", "written here").await?;
    b.delete("plain", "k/002").await?;
    let taken = a.call(Method::PUT, "/plain/k/003", &[("if-none-match", "*")], "x").await?;
    assert_eq!(taken.status, StatusCode::PRECONDITION_FAILED, "the source store's key was ignored");
    there.put("plain", "k/004", "changed there").await?;
    assert_eq!(get(&a, "plain", "k/004").await?.ok()?.text(), "changed there");

    wait_for_state(&new, &["following"]).await?;
    let screen = String::from_utf8(new.cli(&["replication", "status"])?.stdout)?;
    assert!(screen.contains(NAME) && screen.contains("following"), "{screen}");
    let verified = new.cli(&["import", "verify", NAME])?;
    assert!(verified.status.success(), "{verified:?}");
    let expected = (versions(&there, "versioned").await?, there.list("plain", "").await?);
    let dates: BTreeMap<String, Option<String>> = async {
        let mut dates = BTreeMap::new();
        for key in ["k/000", "tagged"] {
            let found = get(&there, "plain", key).await?.ok()?;
            dates.insert(key.to_owned(), found.header("last-modified").map(str::to_owned));
        }
        anyhow::Ok(dates)
    }
    .await?;

    let ended = json(&new, &["import", "cut-over", NAME])?;
    assert_eq!((&ended["state"], &ended["objects_left"]), (&"finished".into(), &0.into()), "{ended:#}");
    old.kill_all()?;
    new.wait_replicated("dc-b", &[])?;
    for s3 in [&a, &b] {
        assert_eq!(versions(s3, "versioned").await?, expected.0, "versions, order and dates must match");
        let tags = s3.call(Method::GET, "/versioned?tagging", &[], Bytes::new()).await?.ok()?;
        assert_eq!(tags.elements("Value"), ["x"]);
        assert_eq!(get(s3, "plain", "k/001").await?.ok()?.text(), "written here");
        assert_eq!(get(s3, "plain", "k/002").await?.status, StatusCode::NOT_FOUND);
        assert_eq!(get(s3, "plain", "k/004").await?.ok()?.text(), "changed there");
        let tagged = get(s3, "plain", "tagged").await?.ok()?;
        assert_eq!(
            (tagged.header("x-amz-meta-colour"), tagged.header("x-amz-tagging-count")),
            (Some("red"), Some("2"))
        );
        for (key, date) in &dates {
            assert_eq!(get(s3, "plain", key).await?.ok()?.header("last-modified"), date.as_deref(), "{key}");
        }
        let here: BTreeMap<_, _> = s3.list("plain", "").await?.into_iter().collect();
        assert_eq!(here.len(), OBJECTS, "only the object deleted here may be missing");
        let same = expected.1.iter().filter(|(key, _)| !["k/001", "k/002"].contains(&&**key));
        for (key, etag) in same {
            assert_eq!(here.get(key), Some(etag), "{key}");
        }
        assert!(versions(s3, "plain").await?.iter().all(|version| !version.contains("k/002")), "a marker remains");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_written_back_after_a_pause_and_emptied_folders_are_not_listed() -> Result<()> {
    let options = || ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) };
    let (old, new) = (Cluster::start(options()).await?, Cluster::start(options()).await?);
    let (there, here) = (old.s3("dc-a"), new.s3("dc-a"));
    there.create_bucket("plain").await?;
    for key in ["emptied/a", "emptied/deep/b", "half/a", "replaced"] {
        there.put("plain", key, "old").await?;
    }
    let (endpoint, keys) = (there.endpoint().to_owned(), old.keys());
    json(&new, &source_words(&["import", "start", NAME, "--write-back"], &endpoint, keys))?;
    wait_for_state(&new, &["following"]).await?;
    json(&new, &["import", "pause", NAME])?;
    wait_for_state(&new, &["paused"]).await?;

    there.put("plain", "half/b", "only there").await?;
    for key in ["emptied/a", "emptied/deep/b", "half/a"] {
        here.delete("plain", key).await?;
    }
    here.put("plain", "replaced", "new").await?;
    here.put("plain", "added", "new").await?;
    let listed = here.call(Method::GET, "/plain?delimiter=%2F&list-type=2", &[], Bytes::new()).await?.ok()?;
    assert!(listed.text().contains("half/") && !listed.text().contains("emptied/"), "{}", listed.text());

    json(&new, &["import", "resume", NAME])?;
    let is_written_back = async || {
        let listed = (here.list("plain", "").await.ok(), there.list("plain", "").await.ok());
        listed.0.as_ref().is_some_and(|keys| keys.len() == 3) && listed.0 == listed.1
    };
    wait_until("the changes in the source store", SOON, is_written_back).await?;
    json(&new, &["import", "cut-over", NAME])?;
    for s3 in [&here, &there] {
        for (key, content) in [("added", "new"), ("half/b", "only there"), ("replaced", "new")] {
            assert_eq!(get(s3, "plain", key).await?.ok()?.text(), content, "{key}");
        }
        assert_eq!(s3.list("plain", "").await?.len(), 3);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_can_be_finished_after_its_source_is_lost() -> Result<()> {
    let mut old = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let new = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let (there, here) = (old.s3("dc-a"), new.s3("dc-a"));
    there.create_bucket("lost").await?;
    for key in ["a", "b"] {
        there.put("lost", key, vec![1; 1 << 20]).await?;
    }
    let (endpoint, keys) = (there.endpoint().to_owned(), old.keys());
    // At this bandwidth, importing one object takes a quarter of an hour. The limit does not apply to reads by clients.
    json(&new, &source_words(&["import", "start", NAME, "--bandwidth", "1KiB"], &endpoint, keys))?;
    assert_eq!(here.get("lost", "a").await?.map(|body| body.len()), Some(1 << 20));
    old.kill_all()?;
    assert_eq!(get(&here, "lost", "b").await?.status, StatusCode::SERVICE_UNAVAILABLE, "the source is down");
    let ended = json(&new, &["import", "cut-over", NAME, "--without-source"])?;
    assert_eq!(ended["state"], "finished", "{ended:#}");
    assert_eq!(here.list("lost", "").await?.len(), 1);
    assert_eq!(get(&here, "lost", "b").await?.status, StatusCode::NOT_FOUND);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_source_blocks_the_import_and_wrong_credentials_are_refused() -> Result<()> {
    let old = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let new = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let (there, here) = (old.s3("dc-a"), new.s3("dc-a"));
    there.create_bucket("wiped").await?;
    for key in ["a", "b", "c"] {
        there.put("wiped", key, key).await?;
    }
    let (endpoint, (access_key, secret_key)) = (there.endpoint().to_owned(), old.keys());
    let wrong = new.cli(&source_words(&["import", "start", NAME], &endpoint, (access_key, "wrong")))?;
    assert!(!wrong.status.success() && !String::from_utf8_lossy(&wrong.stderr).contains("panicked"), "{wrong:?}");
    json(&new, &source_words(&["import", "start", NAME], &endpoint, (access_key, secret_key)))?;
    let again = new.cli(&source_words(&["import", "start", "other"], &endpoint, (access_key, secret_key)))?;
    assert!(String::from_utf8_lossy(&again.stderr).contains("being imported already"), "{again:?}");
    wait_for_state(&new, &["following"]).await?;
    for key in ["a", "b", "c"] {
        there.delete("wiped", key).await?;
    }
    new.cli(&["import", "verify", NAME])?;
    wait_for_state(&new, &["blocked"]).await?;
    assert_eq!(here.list("wiped", "").await?.len(), 3);
    json(&new, &["import", "resume", NAME, "--accept-deletes"])?;
    json(&new, &["import", "cut-over", NAME])?;
    assert!(here.list("wiped", "").await?.is_empty());
    Ok(())
}

/// The response of a store whose only bucket lists objects of `size` bytes, 2^64 bytes in all. With 0, it is empty.
fn absurd_response(uri: &http::Uri, size: u64) -> http::Result<http::Response<String>> {
    let entry = |key| {
        let date = "<LastModified>2020-01-01T00:00:00Z</LastModified>";
        format!("<Contents><Key>{key:05}</Key><Size>{size}</Size><ETag>0</ETag>{date}</Contents>")
    };
    let (status, body) = match uri.query().unwrap_or_default() {
        _ if uri.path() == "/" => (200, "<Buckets><Bucket><Name>absurd</Name></Bucket></Buckets>".to_owned()),
        query if query.contains("list-type") => {
            (200, u64::MAX.checked_div(size).into_iter().flat_map(|last| 0..=last).map(entry).collect())
        }
        query if query.is_empty() || query.starts_with("versioning") => (200, String::new()),
        _ => (404, "<Code>NoSuchKey</Code>".to_owned()),
    };
    http::Response::builder().status(status).body(format!("<Result>{body}</Result>"))
}

#[tokio::test(flavor = "multi_thread")]
async fn absurd_listings_of_the_source_fail_the_import_and_end_no_node() -> Result<()> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let (endpoint, size) = (format!("http://{}", listener.local_addr()?), Arc::new(AtomicU64::new(0)));
    let listed = Arc::clone(&size);
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        std::future::ready(absurd_response(request.uri(), listed.load(Ordering::Relaxed)))
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    let cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) }).await?;
    json(&cluster, &source_words(&["import", "start", NAME], &endpoint, ("key", "secret")))?;
    size.store(1 << 63, Ordering::Relaxed);
    cluster.wait_for_failing_worker("dc-a", Some("is not the size of an object")).await?;
    // Each of these sizes is accepted. Their sum overflows, which is a panic in a build for tests.
    size.store(1 << 50, Ordering::Relaxed);
    cluster.wait_for_failing_worker("dc-a", Some("it panicked")).await?;
    size.store(0, Ordering::Relaxed);
    cluster.wait_for_failing_worker("dc-a", None).await
}
