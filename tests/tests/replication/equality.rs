//! Tests `meridian replication verify`, which compares datacenters with each other. The command must find metadata rows
//! that were changed, damaged or lost, and object bytes that were changed. It must report the affected keys and repair
//! them. It does not matter which datacenter runs the comparison. Writes that have not arrived yet are listed as
//! backlog, and do not count as differences.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use meridian_tests::{
    Cluster, ClusterOptions, RowFault, Shape, data_file, describing_body, spoil_row, volumes, wait_until,
};
use serde_json::Value;

const BUCKET: &str = "kept";
const OBJECTS: usize = 30;
const PARTITIONS: u16 = 2;
/// A file offset inside the first needle (stored blob) of a volume.
const IN_FIRST_NEEDLE: u64 = 64 + 500;
/// Timeout of each wait. It is long enough for the datacenters to exchange their software versions on a busy machine.
const SETTLED: Duration = Duration::from_secs(90);

fn body(index: usize) -> Bytes {
    describing_body("object", index as u64, 5500)
}

fn key(index: usize) -> String {
    format!("object-{index:02}")
}

/// Runs `replication verify`. Returns whether the datacenters are equal, and the command's JSON output.
fn verify(cluster: &Cluster, node: &str, more: &[&str]) -> Result<(bool, Value)> {
    let output = cluster.cli_at(node, &[&["replication", "verify", "--json"], more].concat())?;
    let listing = serde_json::from_slice(&output.stdout);
    let listing: Value = listing.with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    Ok((output.status.success(), listing))
}

/// Collects the differences that all nodes reported in the output of `replication verify`.
fn differences(listing: &Value) -> Vec<Value> {
    let nodes = listing["nodes"].as_array().into_iter().flatten();
    nodes.flat_map(|node| node["differences"].as_array().into_iter().flatten()).cloned().collect()
}

fn keys(differences: &[Value]) -> BTreeSet<String> {
    differences.iter().filter_map(|difference| Some(difference["key"].as_str()?.to_owned())).collect()
}

async fn etags(cluster: &Cluster, node: &str) -> Result<Vec<(String, String)>> {
    cluster.s3(node).list(BUCKET, "").await
}

async fn filled() -> Result<Cluster> {
    let options = ClusterOptions { datacenters: 2, partitions: PARTITIONS, ..ClusterOptions::new(Shape::Nodes) };
    let cluster = Cluster::start(options).await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    for index in 0..OBJECTS {
        cluster.s3("dc-a").put(BUCKET, &key(index), body(index)).await?;
    }
    cluster.s3("dc-a").delete(BUCKET, &key(OBJECTS - 1)).await?;
    cluster.wait_replicated("dc-a,dc-b", &[])?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_rows_and_bytes_are_found_named_and_repaired() -> Result<()> {
    let mut cluster = filled().await?;
    let (is_equal, listing) = verify(&cluster, "dc-a", &["--now"])?;
    ensure!(is_equal && differences(&listing).is_empty(), "intact datacenters differ: {listing:#}");
    let intact = etags(&cluster, "dc-a").await?;

    cluster.stop("dc-b")?;
    let data = cluster.node_directory("dc-b").join("data");
    for (index, fault) in [(3, RowFault::Changed), (7, RowFault::Lost), (11, RowFault::Damaged)] {
        spoil_row(&data, PARTITIONS, &key(index), fault).await?;
    }
    cluster.spawn("dc-b")?;
    cluster.wait_ready().await?;

    // Run the comparison in dc-b, which has the wrong rows. The comparison must repair these local rows.
    let (_, listing) = verify(&cluster, "dc-b", &["--now"])?;
    let found = differences(&listing);
    ensure!(keys(&found) == BTreeSet::from([key(3), key(7), key(11)]), "{listing:#}");
    let is_right = |one: &Value| {
        one["bucket"] == BUCKET && one["repaired"] == true && one["wrong_in"] == serde_json::json!(["dc-b"])
    };
    ensure!(found.iter().all(is_right), "{listing:#}");
    wait_until("equal listings", SETTLED, async || etags(&cluster, "dc-b").await.is_ok_and(|now| now == intact))
        .await?;
    for index in 0..OBJECTS - 1 {
        let read = cluster.s3("dc-b").get(BUCKET, &key(index)).await?;
        ensure!(read == Some(body(index)), "dc-b has wrong content for {}", key(index));
    }

    let mirrored = volumes(&cluster, "dc-a")?;
    let length = |volume: &Value| {
        let copies = volume["copies"].as_array().into_iter().flatten();
        copies.filter(|copy| copy["role"] == "mirror").filter_map(|copy| copy["length"].as_u64()).max().unwrap_or(0)
    };
    let volume = mirrored.iter().max_by_key(|volume| length(volume)).context("a volume")?;
    ensure!(length(volume) > 5000, "no mirror has an object: {mirrored:#?}");
    let file = OpenOptions::new().read(true).write(true).open(data_file(&cluster, "dc-b", &volume["volume"])?)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, IN_FIRST_NEEDLE)?;
    file.write_all_at(&[byte[0] ^ 0x40], IN_FIRST_NEEDLE)?;
    let (is_equal, listing) = verify(&cluster, "dc-b", &["--now", "--bytes"])?;
    ensure!(is_equal, "the byte stays damaged: {listing:#}");
    let damage = &listing["verification"]["nodes"][0]["repaired_damage"][0];
    let damaged = damage["key"].as_str().with_context(|| format!("no damaged object is named: {listing:#}"))?;
    ensure!(damage["bucket"] == BUCKET && damaged.starts_with("object-"), "{damage:#}");

    // Now run the comparison in dc-a, whose rows are intact. The comparison must repair the row in dc-b.
    cluster.stop("dc-b")?;
    spoil_row(&data, PARTITIONS, &key(5), RowFault::Changed).await?;
    cluster.spawn("dc-b")?;
    cluster.wait_ready().await?;
    let (_, listing) = verify(&cluster, "dc-a", &["--now", "--datacenter", "dc-b"])?;
    ensure!(keys(&differences(&listing)) == BTreeSet::from([key(5)]), "{listing:#}");
    ensure!(differences(&listing).iter().all(is_right), "{listing:#}");
    wait_until("equal listings", SETTLED, async || etags(&cluster, "dc-b").await.is_ok_and(|now| now == intact))
        .await?;
    let (is_equal, listing) = verify(&cluster, "dc-b", &["--now"])?;
    ensure!(is_equal, "differences remain: {listing:#}");
    let shown = cluster.cli_at("dc-a", &["replication", "status"])?;
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    ensure!(shown.contains("Compared with the others: dc-a") && !shown.contains("DIFFERENCES"), "{shown}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unreplicated_writes_are_listed_as_backlog_and_not_as_differences() -> Result<()> {
    let mut cluster = filled().await?;
    // dc-a computes the backlog from the last report of dc-b. Before stopping dc-b, wait until that report is up to
    // date.
    wait_until("a report of everything so far", SETTLED, async || {
        let output = cluster.cli_at("dc-a", &["replication", "backlog", "--to", "dc-b"]);
        output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("has everything"))
    })
    .await?;
    cluster.stop("dc-b")?;
    for index in [40, 41, 42] {
        cluster.s3("dc-a").put(BUCKET, &key(index), body(index)).await?;
    }
    cluster.s3("dc-a").delete(BUCKET, &key(0)).await?;
    let page = |more: &[&str]| -> Result<Value> {
        let words = [&["replication", "backlog", "--to", "dc-b", "--json"], more].concat();
        let output = cluster.cli_at("dc-a", &words)?;
        serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let listed = |page: &Value| -> Vec<(String, String, u64)> {
        let writes = page["writes"].as_array().into_iter().flatten();
        let text = |write: &Value, field: &str| write[field].as_str().unwrap_or_default().to_owned();
        writes.map(|write| (text(write, "key"), text(write, "what"), write["bytes"].as_u64().unwrap_or(0))).collect()
    };
    let written = |index: usize| (key(index), "write".to_owned(), body(index).len() as u64);
    let expected = vec![written(40), written(41), written(42), (key(0), "delete".to_owned(), 0)];
    let whole = page(&[])?;
    ensure!(listed(&whole) == expected && whole["next"].is_null(), "{whole:#}");
    let first = page(&["--limit", "3"])?;
    ensure!(listed(&first) == expected[..3], "{first:#}");
    let next = first["next"].as_str().with_context(|| format!("a second page: {first:#}"))?;
    let second = page(&["--after", next])?;
    ensure!(listed(&second) == expected[3..], "{second:#}");

    cluster.spawn("dc-b")?;
    cluster.wait_ready().await?;
    // While dc-b catches up, none of these writes counts as a difference.
    let (_, listing) = verify(&cluster, "dc-b", &["--now"])?;
    ensure!(differences(&listing).is_empty(), "{listing:#}");
    cluster.wait_replicated("dc-b", &[])?;
    let output = cluster.cli_at("dc-a", &["replication", "backlog", "--to", "dc-b"])?;
    ensure!(String::from_utf8_lossy(&output.stdout).contains("has everything"), "the backlog is not empty");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_is_not_reported_as_empty_if_partitions_can_not_be_read() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, nodes: 2, groups: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    let second_leads = async || {
        let status = cluster.cli_at("dc-a-1", &["status", "--json"]).map(|output| output.stdout).unwrap_or_default();
        let status: Value = serde_json::from_slice(&status).unwrap_or_default();
        status["partitions"].as_array().into_iter().flatten().any(|partition| partition["leader"] == 2)
    };
    wait_until("a partition that dc-a-2 leads", SETTLED, second_leads).await?;
    cluster.kill("dc-a-2")?;
    let output = cluster.cli_at("dc-a-1", &["replication", "backlog", "--to", "dc-b"])?;
    let (shown, remarks) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.code() == Some(1) && !shown.contains("has everything"), "{shown}{remarks}");
    ensure!(remarks.contains("the list is incomplete"), "{remarks}");
    Ok(())
}
