//! Tests replicated volumes under faults (killed and frozen processes, network partitions, failing disks), with real
//! processes under load. After each fault nothing acknowledged is lost, the history of every key is linearizable, and
//! all replicas of all volumes have the same bytes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    Cluster, ClusterOptions, Ledger, Load, LoadClient, Parting, Random, Scope, Shape, SyncFault, SyncResponse,
    describing_body, files_ending, in_own_network, parting_wrapper, read_back, replicas_become_equal, set_timing,
    skipped, volumes, wait_until,
};
use serde_json::Value;

const BUCKET: &str = "copied";
const CLIENTS: u64 = 4;
const NODES: [&str; 3] = ["dc-a-1", "dc-a-2", "dc-a-3"];
/// How long the other nodes may take to detect a failed node and seal its volumes.
const MISSED: Duration = Duration::from_secs(60);
/// How long an empty volume on a dead node may delay replication to other datacenters. This time covers failure
/// detection by gossip, with a generous margin for a busy machine.
const PASSED_OVER: Duration = Duration::from_secs(40);

/// One datacenter of three nodes, with two copies of each volume. The scene also contains load clients, which are
/// spread over the nodes, and a ledger that records the clients' requests.
struct Scene {
    cluster: Cluster,
    ledger: Arc<Ledger>,
    random: Random,
    clients: Vec<LoadClient>,
}

impl Scene {
    async fn start(test: &str) -> Result<Self> {
        Self::start_wrapped(test, None).await
    }

    /// Starts the scene. `wrapper` names a node, and a command prefix with which that node is started.
    async fn start_wrapped(test: &str, wrapper: Option<(String, Vec<String>)>) -> Result<Self> {
        let options = ClusterOptions {
            datacenters: 1,
            nodes: 3,
            partitions: 2,
            code: Some("001"),
            wrapper,
            ..ClusterOptions::new(Shape::Nodes)
        };
        let cluster = Cluster::start(options).await?;
        cluster.s3(NODES[0]).create_bucket(BUCKET).await?;
        let random = Random::of_test(test);
        let client = |number| {
            let node = NODES[number as usize % NODES.len()];
            LoadClient::new(cluster.s3(node), BUCKET, "dc-a", number, random.split())
        };
        let clients = (0..CLIENTS).map(client).collect();
        Ok(Self { cluster, ledger: Arc::new(Ledger::default()), random, clients })
    }

    fn load(&mut self) -> Load {
        Load::start(std::mem::take(&mut self.clients), &self.ledger)
    }

    fn any_node(&self) -> &'static str {
        NODES[self.random.below(NODES.len() as u64) as usize]
    }

    /// Stops the load. Then checks that the replicas are equal, that every node returns the acknowledged writes, and
    /// that the history of every key is linearizable.
    async fn judge(&mut self, load: Load, fault: &str) -> Result<()> {
        self.clients = load.finish().await.with_context(|| fault.to_owned())?;
        self.cluster.wait_ready().await?;
        let compared = replicas_become_equal(&self.cluster, NODES[0]).await.with_context(|| fault.to_owned())?;
        ensure!(compared > 0, "{fault}: no volume has a second replica");
        let replicated = self.ledger.now();
        for node in NODES {
            let s3 = self.cluster.s3(node);
            let found = read_back(&s3, BUCKET, "dc-a", &self.ledger, replicated, Scope::Everything);
            found.await.with_context(|| format!("{fault}: read back at {node}"))?;
        }
        let keys = self.ledger.check_linearizable("dc-a").map_err(anyhow::Error::msg)?;
        println!(
            "{fault}: {} acknowledged, {keys} keys linearizable, {compared} replicas equal",
            self.ledger.acknowledged()
        );
        Ok(())
    }

    /// The volumes on `node`, with their states, as listed by `via`.
    fn states_of(&self, via: &str, node: &str) -> Result<Vec<Value>> {
        let holds =
            |volume: &Value| volume["copies"].as_array().is_some_and(|all| all.iter().any(|c| c["node"] == node));
        Ok(volumes(&self.cluster, via)?.into_iter().filter(holds).collect())
    }
}

fn others(node: &str) -> [&'static str; 2] {
    let mut left = NODES.into_iter().filter(|other| *other != node);
    [left.next().expect("three nodes"), left.next().expect("three nodes")]
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_killed_during_appends() -> Result<()> {
    let mut scene = Scene::start("killed-mid-append").await?;
    let load = scene.load();
    load.acknowledged(40).await?;
    let victim = scene.any_node();
    scene.cluster.kill(victim)?;
    load.acknowledged(40).await?;
    scene.cluster.spawn(victim)?;
    load.acknowledged(20).await?;
    scene.judge(load, "killed mid-append").await
}

#[tokio::test(flavor = "multi_thread")]
async fn node_killed_during_a_seal() -> Result<()> {
    let mut scene = Scene::start("killed-mid-seal").await?;
    let sealer = NODES[1];
    let held = scene.cluster.node_directory(sealer).join("held");
    // Restart the node with `MERIDIAN_STOP_AT`, so that its next seal pauses. The seal pauses after it has fenced the
    // replicas (made them refuse further appends), and before it commits the seal in the volume registry.
    // While the file exists, nothing pauses. So the node can seal the volumes that it had open before the restart.
    scene.cluster.kill(sealer)?;
    std::fs::write(&held, "")?;
    let words = ["env".to_owned(), format!("MERIDIAN_STOP_AT=seal-decided={}", held.display())];
    scene.cluster.set_wrapper(Some((sealer.to_owned(), words.to_vec())));
    scene.cluster.spawn(sealer)?;
    scene.cluster.wait_ready().await?;
    scene.cluster.set_wrapper(None);
    let load = scene.load();
    load.acknowledged(40).await?;
    let mut copy = None;
    wait_until("a volume led by the sealer", MISSED, async || {
        let Ok(all) = scene.states_of(NODES[0], sealer) else { return false };
        let led = all.iter().find(|volume| volume["state"] == "open" && volume["copies"][0]["node"] == sealer);
        copy = led.and_then(|volume| volume["copies"][1]["node"].as_str().map(str::to_owned));
        copy.is_some()
    })
    .await?;
    let copy = copy.context("its volume has a second copy")?;
    // Freeze the secondary, so that an append fails and the primary seals the volume. If the secondary were killed
    // instead, the primary might detect the failure before any append, and the volume would stay open.
    std::fs::remove_file(&held)?;
    scene.cluster.freeze(&copy)?;
    wait_until("the stop during a seal", MISSED, async || held.exists()).await.with_context(|| {
        format!("{copy} is frozen; {:#?}; {}", scene.states_of(sealer, sealer), scene.cluster.log(sealer))
    })?;
    scene.cluster.kill(&copy)?;
    scene.cluster.kill(sealer)?;
    scene.cluster.spawn(&copy)?;
    load.acknowledged(10).await?;
    scene.cluster.spawn(sealer)?;
    load.acknowledged(20).await?;
    scene.judge(load, "killed mid-seal").await
}

/// Starts two datacenters of three nodes each, and creates the bucket. Each volume has two copies in its own datacenter
/// and a mirror in the other one.
async fn two_datacenters() -> Result<Cluster> {
    let options = ClusterOptions {
        datacenters: 2,
        nodes: 3,
        racks: 3,
        partitions: 2,
        code: Some("110"),
        ..ClusterOptions::new(Shape::Nodes)
    };
    let cluster = Cluster::start(options).await?;
    cluster.s3(NODES[0]).create_bucket(BUCKET).await?;
    Ok(cluster)
}

/// Kills a node after its new volume is registered: once before the volume's file exists, and once before the volume
/// accepts appends. The volume must be abandoned (sealed while it is empty), so that replication to dc-b completes
/// while the node is still down.
#[tokio::test(flavor = "multi_thread")]
async fn node_killed_between_volume_registration_and_first_append() -> Result<()> {
    let mut cluster = two_datacenters().await?;
    cluster.s3(NODES[0]).put(BUCKET, "before", describing_body("before", 1, 3000)).await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    let victim = NODES[2];
    for place in ["volume-registered", "volume-made"] {
        cluster.kill(victim)?;
        let led = |cluster: &Cluster| -> Result<Vec<Value>> {
            let all = volumes(cluster, NODES[0])?.into_iter();
            Ok(all.filter(|volume| volume["copies"][0]["node"] == victim).collect())
        };
        // Wait until all volumes of the node are sealed. The node then creates a new volume as soon as it has
        // restarted.
        wait_until("the seal of the failed node's volumes", MISSED, async || {
            led(&cluster).is_ok_and(|led| led.iter().all(|volume| volume["state"] == "sealed"))
        })
        .await?;
        let ended: Vec<Value> = led(&cluster)?.iter().map(|volume| volume["volume"].clone()).collect();
        let held = cluster.node_directory(victim).join(place);
        let words = ["env".to_owned(), format!("MERIDIAN_STOP_AT={place}={}", held.display())];
        cluster.set_wrapper(Some((victim.to_owned(), words.to_vec())));
        cluster.spawn(victim)?;
        wait_until("the stop during volume creation", MISSED, async || held.exists()).await?;
        cluster.set_wrapper(None);
        let mut creating = Value::Null;
        // The queried node may learn of the volume a moment later. On a busy machine the other nodes may have abandoned
        // the volume already, because they do not know yet that `victim` has restarted.
        let is_listed = async || {
            let made = led(&cluster).unwrap_or_default();
            let mut made = made.into_iter().map(|volume| volume["volume"].clone());
            creating = made.find(|volume| !ended.contains(volume)).unwrap_or_default();
            !creating.is_null()
        };
        let waited = wait_until("a volume that is being made", MISSED, is_listed).await;
        waited.with_context(|| format!("{place}: {ended:?} before, and now {:#?}", led(&cluster)))?;
        cluster.kill(victim)?;

        cluster.s3(NODES[0]).put(BUCKET, place, describing_body(place, 2, 3000)).await?;
        let began = Instant::now();
        cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
        println!("{place}: replicated {:?} after the kill", began.elapsed());
        ensure!(began.elapsed() < PASSED_OVER, "{place}: replication was delayed for {:?}", began.elapsed());
        let found = cluster.s3("dc-b-1").get(BUCKET, place).await?;
        ensure!(found == Some(describing_body(place, 2, 3000)), "{place}: wrong content");
        let is_sealed = async || {
            let all = volumes(&cluster, NODES[0]).unwrap_or_default();
            let volume = all.iter().find(|volume| volume["volume"] == creating);
            volume.is_some_and(|volume| volume["state"] == "sealed" && volume["committed"] == 64)
        };
        let waited = wait_until("the volume being sealed while it is empty", MISSED, is_sealed).await;
        waited.with_context(|| format!("{place}: {:#?}", volumes(&cluster, NODES[0])))?;
        cluster.spawn(victim)?;
        cluster.wait_ready().await?;
        replicas_become_equal(&cluster, NODES[0]).await.with_context(|| place.to_owned())?;
        cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    }
    Ok(())
}

/// A node of dc-b that holds a mirror is frozen. `replication wait` runs at another node, whose own mirrors are
/// complete. The command must still fail, and name the frozen node.
#[tokio::test(flavor = "multi_thread")]
async fn wait_reports_the_node_with_incomplete_mirrors() -> Result<()> {
    let cluster = two_datacenters().await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    let all = volumes(&cluster, NODES[0])?;
    let mirrors = all.iter().flat_map(|volume| volume["copies"].as_array().into_iter().flatten());
    let holder = mirrors.filter(|copy| copy["role"] == "mirror").find_map(|copy| copy["node"].as_str());
    let holder = holder.context("a volume has a mirror")?;
    let via = ["dc-b-1", "dc-b-2"].into_iter().find(|node| *node != holder).context("another node")?;
    cluster.freeze(holder)?;
    // The metadata must arrive within the timeout, or the error names a partition instead.
    let words = ["replication", "wait", "--until", "now", "--in", "dc-b", "--from", "dc-a", "--timeout", "5s"];
    let named = format!("the mirrors of node {holder}");
    let mut said = String::new();
    // Repeat the command, because its error names the frozen node only for a limited time. This period begins when the
    // partitions of the frozen node have new leaders. The period ends a minute later, when other nodes take over the
    // mirrors.
    let waited = wait_until("the node being named", Duration::from_secs(40), async || {
        said = cluster
            .cli_at(via, &words)
            .map_or_else(|error| error.to_string(), |output| String::from_utf8_lossy(&output.stderr).into_owned());
        said.contains(&named)
    });
    waited.await.with_context(|| said.clone())?;
    cluster.thaw(holder)?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])
}

/// The primary is killed with an unacknowledged needle (blob) on its disk, and the volume is still open when the node
/// is back. The node must decide whether the needle is committed, even if no further write arrives. Until then the
/// volume's closed timestamp (its promise that all further needles get later timestamps) does not advance, so
/// replication can't be reported as complete (rule `closed-before-watermark`).
#[tokio::test(flavor = "multi_thread")]
async fn a_primary_killed_during_an_append_does_not_block_replication() -> Result<()> {
    let mut cluster = two_datacenters().await?;
    let primary = NODES[1];
    cluster.s3(primary).put(BUCKET, "before", describing_body("before", 1, 3000)).await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    let led = |volume: &Value| volume["copies"][0]["node"] == primary && volume["committed"].as_u64() > Some(64);
    let all = volumes(&cluster, primary)?;
    let in_use = all.iter().find(|volume| led(volume)).context("it leads a volume with something in it")?;
    let (volume, committed) = (in_use["volume"].clone(), in_use["committed"].as_u64().context("a length")?);
    let copy = in_use["copies"][1]["node"].as_str().context("a second copy")?;
    let files = cluster.node_directory(primary).join("data").join("volumes");
    let prefix = format!("{volume}-");
    let is_of_volume =
        |path: &std::path::PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix));
    let file = files_ending(&files, ".data")?.into_iter().find(is_of_volume).context("its file")?;
    // Freeze the secondary, so that the needle reaches only the primary's disk and is not acknowledged.
    cluster.freeze(copy)?;
    let (client, body) = (cluster.s3(primary), describing_body("in-flight", 2, 3000));
    let sent = body.clone();
    let put = tokio::spawn(async move { client.put(BUCKET, "in-flight", sent).await });
    // The file has zeros after its last needle, so any other byte past the committed length belongs to the new needle.
    let has_more =
        || std::fs::read(&file).is_ok_and(|bytes| bytes.iter().skip(committed as usize).any(|byte| *byte != 0));
    wait_until("a needle in flight", MISSED, async || has_more()).await?;
    cluster.kill(primary)?;
    cluster.thaw(copy)?;
    if put.await?.is_ok() {
        // On a busy machine the kill can come too late. The write was then retried on another volume and acknowledged,
        // so the object must be readable without the primary.
        let reader = cluster.s3(copy);
        let is_read = async || reader.get(BUCKET, "in-flight").await.is_ok_and(|found| found.as_ref() == Some(&body));
        wait_until("the acknowledged write being read without its primary", MISSED, is_read).await?;
    }
    cluster.spawn(primary)?;
    cluster.wait_ready().await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    replicas_become_equal(&cluster, NODES[0]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn primary_frozen_and_resumed() -> Result<()> {
    let mut scene = Scene::start("cut-off-primary").await?;
    let load = scene.load();
    load.acknowledged(40).await?;
    // The primary is frozen with appends in progress. After it resumes, it must not acknowledge appends that lie beyond
    // the length at which the other nodes have sealed the volume.
    let primary = NODES[1];
    scene.cluster.freeze(primary)?;
    load.acknowledged(30).await?;
    wait_until("the seal of the failed node's volumes", MISSED, async || {
        let Ok(held) = scene.states_of(NODES[0], primary) else { return false };
        let own = held.iter().filter(|volume| volume["copies"][0]["node"] == primary);
        own.clone().count() > 0 && own.clone().all(|volume| volume["state"] == "sealed")
    })
    .await?;
    scene.cluster.thaw(primary)?;
    load.acknowledged(30).await?;
    scene.judge(load, "cut-off primary").await
}

/// The primary is disconnected from the other nodes. Unlike a frozen primary, it still receives requests from clients.
/// It must acknowledge nothing, and return no outdated data.
#[tokio::test(flavor = "multi_thread")]
async fn primary_partitioned_from_its_peers_but_not_from_clients() -> Result<()> {
    if !in_own_network()? {
        return Ok(());
    }
    let primary = NODES[1];
    let mut scene = Scene::start_wrapped("partitioned-primary", Some((primary.to_owned(), parting_wrapper()))).await?;
    let parting = Parting::of(&scene.cluster, primary)?;
    let load = scene.load();
    load.acknowledged(40).await?;
    let led = |scene: &Scene, via: &str| -> Result<Vec<Value>> {
        let held = scene.states_of(via, primary)?;
        Ok(held.into_iter().filter(|volume| volume["copies"][0]["node"] == primary).collect())
    };
    ensure!(led(&scene, primary)?.iter().any(|volume| volume["state"] == "open"), "the node has no open volume");
    parting.cut()?;
    load.acknowledged(30).await?;
    wait_until("the seal of the failed node's volumes", MISSED, async || {
        led(&scene, NODES[0]).is_ok_and(|led| !led.is_empty() && led.iter().all(|volume| volume["state"] == "sealed"))
    })
    .await?;
    // The isolated primary still considers its volumes open and responds to clients, but it can reach neither the
    // second copy nor a leader of the key's partition.
    ensure!(led(&scene, primary)?.iter().any(|volume| volume["state"] == "open"), "the isolated node saw the seal");
    let refused = scene.cluster.s3(primary).put(BUCKET, "parted", describing_body("parted", 1, 3000)).await;
    ensure!(refused.is_err(), "a write was acknowledged without its second copy");
    parting.heal()?;
    scene.cluster.wait_ready().await?;
    load.acknowledged(30).await?;
    wait_until("it leads volumes again", MISSED, async || {
        led(&scene, primary).is_ok_and(|led| led.iter().any(|volume| volume["state"] == "open"))
    })
    .await?;
    scene.judge(load, "partitioned primary").await
}

/// No writes are sent to a volume while one of its nodes is down. So there is no failed append that would trigger a
/// seal. If the node stays down, the volume must still be sealed, shown to the operator, and copied to another node.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_volume_that_loses_a_copy_is_sealed_reported_and_repaired() -> Result<()> {
    let options = ClusterOptions {
        datacenters: 1,
        nodes: 3,
        partitions: 2,
        code: Some("001"),
        ..ClusterOptions::new(Shape::Nodes)
    };
    let mut cluster = Cluster::create(options)?;
    for node in NODES {
        set_timing(&cluster, node, "silent_after_ms", 1000)?;
    }
    cluster.run().await?;
    cluster.s3(NODES[0]).create_bucket("copied").await?;
    for index in 0..12 {
        cluster
            .s3(NODES[index % 3])
            .put("copied", &index.to_string(), describing_body("object", index as u64, 100_000))
            .await?;
    }
    let of = |volume: &Value, place: usize| volume["copies"][place]["node"].as_str().map(str::to_owned);
    let open = volumes(&cluster, NODES[0])?.into_iter().find(|volume| volume["state"] == "open");
    let open = open.context("an open volume")?;
    let (primary, copy) = (of(&open, 0).context("a primary")?, of(&open, 1).context("a second copy")?);
    let repair = |cluster: &Cluster, word| -> Result<()> {
        let output = cluster.cli_at(&primary, &["repair", word])?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    wait_until("all nodes being known", MISSED, async || repair(&cluster, "pause").is_ok()).await?;
    cluster.kill(&copy)?;
    let listed = async |cluster: &Cluster| -> Result<Vec<Value>> {
        let output = cluster.cli_at(&primary, &["status", "--json"])?;
        let status: Value = serde_json::from_slice(&output.stdout)?;
        Ok(status["short_volumes"].as_array().context("a list")?.clone())
    };
    wait_until("the volume being sealed and shown", MISSED, async || {
        let short = listed(&cluster).await.unwrap_or_default();
        let found = short.iter().find(|volume| volume["volume"] == open["volume"]);
        found.is_some_and(|volume| volume["sealed"] == true && volume["without"] == serde_json::json!([copy]))
    })
    .await?;
    ensure!(cluster.cli_at(&primary, &["status"])?.status.code() == Some(1), "scripts must notice the missing copy");
    repair(&cluster, "resume")?;
    wait_until("a second copy of everything", MISSED, async || {
        listed(&cluster).await.is_ok_and(|short| short.is_empty())
    })
    .await?;
    replicas_become_equal(&cluster, &primary).await?;

    // Restart the killed node. Some of its copies have been replaced by copies on other nodes. The node must delete the
    // replaced copies and keep all other files.
    cluster.spawn(&copy)?;
    cluster.wait_ready().await?;
    let directory = cluster.node_directory(&copy).join("data").join("volumes");
    wait_until("the old files being deleted", MISSED, async || {
        let found = files_ending(&directory, ".data").unwrap_or_default();
        let name = |volume: &Value| format!("{}-", volume["volume"]);
        let is_here = |volume: &&Value| {
            let copies = volume["copies"].as_array().into_iter().flatten();
            copies.into_iter().any(|holder| holder["node"] == copy.as_str())
        };
        let Ok(volumes) = volumes(&cluster, &primary) else { return false };
        let held: Vec<String> = volumes.iter().filter(is_here).map(name).collect();
        let is_held = |path: &std::path::PathBuf| {
            let file = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            held.iter().any(|prefix| file.starts_with(prefix))
        };
        found.len() == held.len() && found.iter().all(is_held)
    })
    .await?;
    replicas_become_equal(&cluster, &primary).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_its_volume_files() -> Result<()> {
    let mut scene = Scene::start("wiped-secondary").await?;
    let load = scene.load();
    load.acknowledged(60).await?;
    let wiped = scene.any_node();
    scene.cluster.kill(wiped)?;
    let directory = scene.cluster.node_directory(wiped).join("data").join("volumes");
    std::fs::remove_dir_all(&directory)?;
    std::fs::create_dir(&directory)?;
    scene.cluster.spawn(wiped)?;
    load.acknowledged(40).await?;
    scene.judge(load, "wiped secondary").await
}

/// Runs a node under strace, so that system calls on its volume files start to fail. Then restarts it without the
/// fault.
async fn a_failing_disk(
    test: &'static str,
    wrapper: impl FnOnce(Vec<std::path::PathBuf>) -> Result<Vec<String>>,
) -> Result<()> {
    if let Err(why) = SyncFault::check() {
        skipped(test, &why);
        return Ok(());
    }
    let mut scene = Scene::start(test).await?;
    let load = scene.load();
    load.acknowledged(30).await?;
    let victim = NODES[2];
    scene.cluster.kill(victim)?;
    let directory = scene.cluster.node_directory(victim).join("data").join("volumes").canonicalize()?;
    let words = wrapper(files_ending(&directory, ".data")?)?;
    scene.cluster.set_wrapper(Some((victim.to_owned(), words)));
    scene.cluster.spawn(victim)?;
    load.acknowledged(40).await?;
    // Appends to some of the node's volumes have failed by now, so these volumes must get sealed.
    let [via, _] = others(victim);
    wait_until("the seal of one of its volumes", MISSED, async || {
        let Ok(held) = scene.states_of(via, victim) else { return false };
        held.iter().any(|volume| volume["state"] == "sealed" || volume["state"] == "sealing")
    })
    .await?;
    scene.cluster.kill(victim)?;
    scene.cluster.set_wrapper(None);
    scene.cluster.spawn(victim)?;
    load.acknowledged(20).await?;
    scene.judge(load, test).await
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_a_failed_sync() -> Result<()> {
    let mut fault = None;
    a_failing_disk("failed-fdatasync", |files| {
        let planned = SyncFault::new(SyncResponse::Failure, "3+", files)?;
        let words = planned.wrapper();
        fault = Some(planned);
        Ok(words)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_a_full_disk() -> Result<()> {
    a_failing_disk("full-disk", |files| {
        let inject = "inject=pwritev,pwrite64:error=ENOSPC:when=3+";
        let words = ["strace", "-f", "--seccomp-bpf", "-qq", "-e", "trace=pwritev,pwrite64", "-e", inject];
        let mut words: Vec<String> = words.map(str::to_owned).into();
        files.iter().for_each(|file| words.extend(["-P".to_owned(), file.display().to_string()]));
        words.extend(["-o".to_owned(), "/dev/null".to_owned()]);
        Ok(words)
    })
    .await
}
