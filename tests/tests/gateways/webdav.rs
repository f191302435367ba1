//! WebDAV in an outage, with stalled clients, and turned off. `tests/clients/test_webdav.py` tests its methods.

use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use meridian_tests::{Cluster, ClusterOptions, Shape};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const RESPONSE_DEADLINE: Duration = Duration::from_secs(180);

/// Sends a request to the first node, and returns the whole response. The request announces a body of `length` bytes,
/// but sends none.
async fn dav(cluster: &Cluster, method: &str, path: &str, length: u64) -> Result<String> {
    let (access_key, secret_key) = cluster.keys();
    let head = format!(
        "{method} /dav/{path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\ndepth: 1\r\ncontent-length: {length}\r\n\
         authorization: Basic {}\r\n\r\n",
        STANDARD.encode(format!("{access_key}:{secret_key}"))
    );
    let mut stream = TcpStream::connect(cluster.rest(&cluster.nodes()[0]).trim_start_matches("http://")).await?;
    stream.write_all(head.as_bytes()).await?;
    let mut response = String::new();
    tokio::time::timeout(RESPONSE_DEADLINE, stream.read_to_string(&mut response)).await.context("no response")??;
    Ok(response)
}

fn one_datacenter() -> ClusterOptions {
    ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_is_not_reported_as_an_empty_folder_or_a_missing_file() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { nodes: 3, ..one_datacenter() }).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("files").await?;
    s3.put("files", "precious", "text").await?;
    let listing = dav(&cluster, "PROPFIND", "files/", 0).await?;
    assert!(listing.starts_with("HTTP/1.1 207") && listing.contains("precious"), "{listing}");
    for node in &cluster.nodes()[1..] {
        cluster.kill(node)?;
    }
    let requests = [("PROPFIND", "files/"), ("GET", "files/precious"), ("DELETE", "files/precious")];
    let sent = requests.map(|(method, path)| dav(&cluster, method, path, 0));
    for response in futures::future::try_join_all(sent).await? {
        // The remaining node may still have been able to read.
        let is_complete = response.starts_with("HTTP/1.1 207") && response.contains("precious");
        assert!(response.starts_with("HTTP/1.1 503") || is_complete || response.ends_with("\r\ntext"), "{response}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_stall_in_their_body_are_disconnected() -> Result<()> {
    let cluster = Cluster::start(one_datacenter()).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("files").await?;
    let requests = [("PROPFIND", 100), ("PUT", 100), ("PUT", 1 << 20), ("PUT", 1 << 40)];
    let sent = requests.map(|(method, length)| dav(&cluster, method, "files/f", length));
    for response in futures::future::try_join_all(sent).await? {
        assert!(response.starts_with("HTTP/1.1 4"), "{response}");
    }
    assert_eq!(s3.get("files", "f").await?, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_turns_webdav_off() -> Result<()> {
    let mut cluster = Cluster::create(one_datacenter())?;
    let path = cluster.node_directory("dc-a").join("node.toml");
    let mut file: toml::Table = toml::from_str(&std::fs::read_to_string(&path)?)?;
    file.extend(toml::from_str::<toml::Table>("[rest]\nwebdav = false")?);
    std::fs::write(&path, toml::to_string(&file)?)?;
    cluster.run().await?;
    let response = dav(&cluster, "PROPFIND", "", 0).await?;
    assert!(response.starts_with("HTTP/1.1 404") && response.contains("rest.webdav"), "{response}");
    Ok(())
}
