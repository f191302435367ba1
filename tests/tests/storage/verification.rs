//! Tests `meridian volume verify` with real processes. The command must find changed and lost bytes on primaries,
//! secondaries and mirrors, and repair the damage from another copy. If no intact copy exists, the command must name
//! the affected object.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use meridian_tests::{
    Cluster, ClusterOptions, Shape, data_file, describing_body, object_path, replicas_become_equal, set_number,
    volumes, wait_until,
};
use serde_json::Value;

const BUCKET: &str = "kept";
const OBJECTS: usize = 48;
/// An offset inside the first needle of a volume.
const IN_FIRST_NEEDLE: u64 = 64 + 2000;
/// How long it may take until volumes are sealed and mirrored, on a busy machine.
const SETTLED: Duration = Duration::from_secs(90);

fn body(index: usize) -> Bytes {
    describing_body("object", index as u64, 275_000)
}

/// Runs `volume verify` in a datacenter. Returns whether all data is intact afterwards, and the command's JSON output.
fn verify(cluster: &Cluster, node: &str, what: &str) -> Result<(bool, Value)> {
    let output = cluster.cli_at(node, &["volume", "verify", what, "--json"])?;
    let listing = serde_json::from_slice(&output.stdout);
    let listing: Value = listing.with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    Ok((output.status.success(), listing))
}

fn sum(listing: &Value, figure: &str) -> u64 {
    let nodes = listing["nodes"].as_array().into_iter().flatten();
    let runs = nodes.flat_map(|node| node["runs"].as_array().into_iter().flatten());
    runs.filter_map(|run| run[figure].as_u64()).sum()
}

/// Like `sum`, but since the nodes have started. The background verification may find damage before the command does.
fn total(listing: &Value, figure: &str) -> u64 {
    listing["nodes"].as_array().into_iter().flatten().filter_map(|node| node[figure].as_u64()).sum()
}

fn flip(cluster: &Cluster, node: &str, volume: &Value, offset: u64) -> Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(data_file(cluster, node, &volume["volume"])?)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 0x40;
    Ok(file.write_all_at(&byte, offset)?)
}

/// The node that holds the volume's copy with the given role: `primary`, `secondary` or `mirror`.
fn holder<'a>(volume: &'a Value, role: &str) -> Result<&'a str> {
    let mut copies = volume["copies"].as_array().context("copies")?.iter();
    copies.find(|copy| copy["role"] == role).and_then(|copy| copy["node"].as_str()).context("a copy")
}

async fn read_all(cluster: &Cluster, node: &str) -> Result<()> {
    for index in 0..OBJECTS {
        let found =
            cluster.s3(node).get(BUCKET, &index.to_string()).await.with_context(|| format!("{node} {index}"))?;
        ensure!(found == Some(body(index)), "{node} has wrong content for {index}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_of_every_copy_is_found_and_repaired_or_reported_by_name() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, nodes: 2, code: Some("101"), ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    for node in cluster.nodes() {
        set_number(&cluster, &node, "limits", "volume_size_mib", 2)?;
    }
    cluster.run().await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    for index in 0..OBJECTS {
        cluster
            .s3(if index % 2 == 0 { "dc-a-1" } else { "dc-a-2" })
            .put(BUCKET, &index.to_string(), body(index))
            .await?;
    }
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    let (mut sealed, mut open) = (Vec::new(), Vec::new());
    wait_until("sealed volumes with whole mirrors", SETTLED, async || {
        let listed = volumes(&cluster, "dc-a-1").unwrap_or_default();
        let has_data = |volume: &Value| {
            volume["copies"].as_array().is_some_and(|copies| {
                copies.len() == 3 && copies.iter().all(|copy| copy["length"].as_u64() > Some(100_000))
            })
        };
        let in_state = |state| listed.iter().filter(move |it| it["state"] == state && has_data(it)).cloned();
        (sealed, open) = (in_state("sealed").collect(), in_state("open").collect());
        sealed.len() >= 4 && !open.is_empty()
    })
    .await?;

    repairs(&cluster, &sealed, &open[0]).await?;
    reports(&cluster, &sealed[0]).await
}

async fn repairs(cluster: &Cluster, sealed: &[Value], open: &Value) -> Result<()> {
    flip(cluster, holder(&sealed[0], "primary")?, &sealed[0], IN_FIRST_NEEDLE)?;
    flip(cluster, holder(open, "secondary")?, open, IN_FIRST_NEEDLE)?;
    flip(cluster, holder(&sealed[1], "mirror")?, &sealed[1], IN_FIRST_NEEDLE)?;
    let cut = data_file(cluster, holder(&sealed[2], "secondary")?, &sealed[2]["volume"])?;
    let length = cut.metadata()?.len();
    OpenOptions::new().write(true).open(&cut)?.set_len(length - 1000)?;
    let deleted = data_file(cluster, holder(&sealed[3], "primary")?, &sealed[3]["volume"])?;
    std::fs::remove_file(&deleted)?;

    let (is_intact, listing) = verify(cluster, "dc-a-1", "--all")?;
    ensure!(is_intact, "something stays damaged: {listing:#}");
    let (damaged, repaired) = (total(&listing, "damaged"), total(&listing, "repaired"));
    ensure!(damaged >= 4 && repaired >= 4, "{damaged} found, {repaired} repaired: {listing:#}");
    let (is_intact, listing) = verify(cluster, "dc-b-2", "--all")?;
    ensure!(is_intact && total(&listing, "repaired") == 1, "expected one repaired mirror: {listing:#}");
    ensure!(cut.metadata()?.len() == length && deleted.exists(), "the files were not restored");
    for node in ["dc-a-2", "dc-b-1"] {
        let (is_intact, listing) = verify(cluster, node, "--all")?;
        ensure!(is_intact && sum(&listing, "damaged") == 0, "damage is left: {listing:#}");
    }
    ensure!(replicas_become_equal(cluster, "dc-a-1").await? > 0, "no volume has a second replica");
    for volume in sealed {
        let file = |role| -> Result<Vec<u8>> {
            Ok(std::fs::read(data_file(cluster, holder(volume, role)?, &volume["volume"])?)?)
        };
        ensure!(file("mirror")? == file("primary")?, "a mirror differs: {volume:#}");
    }
    read_all(cluster, "dc-a-1").await?;
    read_all(cluster, "dc-b-1").await
}

/// Damages a needle in every copy, and checks that its object is reported.
async fn reports(cluster: &Cluster, volume: &Value) -> Result<()> {
    let copies = ["primary", "secondary", "mirror"];
    for role in copies {
        flip(cluster, holder(volume, role)?, volume, IN_FIRST_NEEDLE)?;
    }
    let id = volume["volume"].to_string();
    let (is_intact, listing) = verify(cluster, "dc-a-1", &id)?;
    let damage: Vec<&Value> = listing["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|node| node["damage"].as_array())
        .flatten()
        .collect();
    ensure!(!is_intact && damage.len() == 2, "expected two damaged replicas: {listing:#}");
    let key = damage[0]["key"].as_str().with_context(|| format!("its object is not named: {listing:#}"))?;
    ensure!(
        damage.iter().all(|one| one["bucket"] == BUCKET && one["key"] == key && one["offset"] == 64),
        "{listing:#}"
    );
    let shown = cluster.cli_at("dc-a-2", &["repair", "status"])?;
    let text = String::from_utf8_lossy(&shown.stdout).into_owned();
    ensure!(text.contains(&format!("{BUCKET}/{key}")), "repair status omits the object: {text}");
    let status = cluster.cli_at("dc-a-2", &["status"])?;
    ensure!(status.status.code() == Some(1), "status shows no damage: {}", String::from_utf8_lossy(&status.stdout));

    for node in ["dc-a-1", "dc-b-1"] {
        let response = cluster.s3(node).call(Method::GET, &object_path(BUCKET, key), &[], Bytes::new()).await;
        let is_error = response.as_ref().map_or(true, |response| response.status.is_server_error());
        ensure!(is_error, "{node} responds {:?} without the bytes", response.map(|response| response.status));
    }
    // Flip the mirror's byte back. One intact copy is enough to repair the others.
    flip(cluster, holder(volume, "mirror")?, volume, IN_FIRST_NEEDLE)?;
    let (is_intact, listing) = verify(cluster, "dc-a-1", &id)?;
    ensure!(is_intact, "the intact mirror was not used for repair: {listing:#}");
    read_all(cluster, "dc-a-2").await
}
