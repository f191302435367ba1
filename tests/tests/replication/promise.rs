//! Tests Meridian's main promise. During a network partition (a cut), both sides serve requests without interruption
//! and change the same keys. After the partition has healed, every datacenter has the same content, and the newest
//! write of each key has won. No deleted key has returned, and `meridian replication conflicts` lists exactly the
//! writes that lost.
//!
//! The test computes the expected result only from the responses that its clients received (`Rivalry`). By default, the
//! cut lasts until two conditions hold: the replication status shows the cut, and 600 requests have been served. With
//! `MERIDIAN_TEST_FULL=1` the cut lasts 60 s and at least 10,000 requests are sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_chaos::link_proxy::LinkControl;
use meridian_tests::{
    ALL, Cluster, ClusterOptions, Journal, LinkedCluster, Loss, Random, ReplicationScreen, Rivalry, Rivals, Shape,
    Traffic, TrafficPlan, command_at, contented, converge, is_down, is_ok, number_of_body, replicate, served, shown,
    wait_until,
};
use serde_json::Value;

/// The bucket in which both sides of the cut write the same keys. Other clients use the bucket `BESIDE` throughout the
/// test, including while the cut heals.
const FOUGHT_FOR: &str = "fought-for";
const BESIDE: &str = "beside";
const PLAN: TrafficPlan = TrafficPlan { bucket: BESIDE, clients_per_datacenter: 1, pause: Duration::from_millis(25) };

/// Maximum number of conflicts that one call of `replication conflicts` lists. The test fetches the rest page by page.
const CONFLICTS_AT_ONCE: &str = "700";

struct Form {
    keys: usize,
    requests: u64,
    cut: Duration,
    /// Pause between two requests of one rival (a client that writes to `FOUGHT_FOR`).
    pause: Duration,
}

/// Number of rivals in each datacenter.
const RIVALS: usize = 2;

impl Form {
    fn of_environment() -> Self {
        match std::env::var("MERIDIAN_TEST_FULL").as_deref() {
            Ok("1") => {
                Self { keys: 300, requests: 10_000, cut: Duration::from_secs(60), pause: Duration::from_millis(20) }
            }
            _ => Self { keys: 40, requests: 600, cut: Duration::ZERO, pause: Duration::from_millis(10) },
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_of_a_partition_converge_and_list_exactly_the_lost_writes() -> Result<()> {
    let form = Form::of_environment();
    let random = Random::of_test("promise");
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let cluster = &linked.cluster;
    for bucket in [FOUGHT_FOR, BESIDE] {
        cluster.s3("dc-b").create_bucket(bucket).await?;
    }
    replicate(cluster, "dc-b", &ALL, &ALL).await?;
    let rivalry = Rivalry::prepare(cluster, FOUGHT_FOR, "dc-a", &["dc-b", "dc-c"], form.keys).await?;
    replicate(cluster, "dc-b", &ALL, &ALL).await?;
    let journal = Arc::new(Journal::default());
    let traffic = Traffic::start(cluster, &ALL, PLAN, &journal, &random);
    served(&traffic, &journal, 100).await?;

    linked.around("dc-a").for_each(LinkControl::cut);
    let cut = Instant::now();
    let before = rivalry.responded();
    let rivals = Rivals::start(cluster, &rivalry, RIVALS, form.pause, &random);
    let cut_is_shown = |screen: &ReplicationScreen| {
        // Until its own link is down, dc-c may still get from dc-b what dc-a wrote before the cut.
        let is_a_unheard = is_down(screen, "dc-a", "dc-b")? && is_down(screen, "dc-a", "dc-c")?;
        Ok(rivals.have_failed() || is_a_unheard && is_down(screen, "dc-b", "dc-a")?)
    };
    let first = shown(cluster, "dc-b", &traffic, cut_is_shown).await?;
    let target = before + form.requests;
    let fought = async || {
        let is_done = rivalry.responded() >= target && cut.elapsed() >= form.cut;
        rivals.have_failed() || traffic.has_failed() || is_done
    };
    wait_until("the rivals' requests", form.cut + Duration::from_secs(120), fought).await?;
    let second = ReplicationScreen::of(cluster, "dc-b").await?;
    let cut_for = cut.elapsed();
    rivals.finish().await?;
    for to in ["dc-b", "dc-c"] {
        let (earlier, later) = (first.lag("dc-a", to)?, second.lag("dc-a", to)?);
        ensure!((earlier.meta, earlier.data) == (later.meta, later.data), "a watermark moved: {earlier:?}, {later:?}");
        ensure!(is_ok(&second, "dc-b", "dc-c")?, "{second}");
    }
    ensure!(second.verdict() == "critical", "{second}");
    // Let dc-b and dc-c exchange all their writes first, so that the conflicts after the heal are predictable.
    replicate(cluster, "dc-b", &["dc-b", "dc-c"], &["dc-b", "dc-c"]).await?;

    linked.heal();
    let healed = Instant::now();
    replicate(cluster, "dc-b", &ALL, &ALL).await?;
    let took = healed.elapsed();
    served(&traffic, &journal, 100).await?;
    traffic.finish().await?;
    converge(cluster, BESIDE, &journal).await?;
    check_winners(cluster, &rivalry).await?;
    let screens = contented(cluster).await?;
    for screen in &screens {
        for to in ["dc-b", "dc-c"] {
            let (during, after) = (second.lag("dc-a", to)?, screen.lag("dc-a", to)?);
            ensure!(after.meta > during.meta && after.data > during.data, "dc-a→{to} did not advance: {screen}");
        }
    }
    let losses = rivalry.losses(&ALL);
    for datacenter in ALL {
        let seen = rivalry.losses_seen_in(datacenter).len();
        ensure!(seen > 0 && seen <= losses.len(), "{datacenter} saw {seen} of {} writes lose", losses.len());
        check_conflicts(cluster, datacenter, &losses).await.with_context(|| format!("conflicts in {datacenter}"))?;
    }
    println!(
        "cut for {cut_for:?}: {} requests of rivals (slowest {:?}), {} others; fully replicated {took:?} after \
         the heal; {} losers listed",
        rivalry.responded() - before,
        rivalry.slowest(),
        journal.responded(),
        losses.len()
    );
    Ok(())
}

/// Checks that the last mutation of each key has won: in every datacenter, listings and reads show exactly the result
/// of that mutation.
async fn check_winners(cluster: &Cluster, rivalry: &Rivalry) -> Result<()> {
    let winners = rivalry.winners();
    let (deleted, kept): (Vec<_>, Vec<_>) = winners.into_iter().partition(|(_, winner)| winner.value.is_none());
    ensure!(!deleted.is_empty() && !kept.is_empty(), "{} deleted, {} kept", deleted.len(), kept.len());
    let expected: BTreeMap<&str, &str> = kept.iter().map(|(key, won)| (key.as_str(), won.etag.as_str())).collect();
    for datacenter in ALL {
        let s3 = cluster.s3(datacenter);
        let listed = s3.list(FOUGHT_FOR, "").await?;
        let plain = |etag: &str| etag.replace("&quot;", "").replace('"', "");
        let listed: BTreeMap<String, String> = listed.into_iter().map(|(key, etag)| (key, plain(&etag))).collect();
        let listed: BTreeMap<&str, &str> = listed.iter().map(|(key, etag)| (key.as_str(), etag.as_str())).collect();
        ensure!(listed == expected, "{datacenter} lists {listed:?}\nof {expected:?}");
        for (key, winner) in &kept {
            let body = s3.get(FOUGHT_FOR, key).await?.with_context(|| format!("{key} is missing in {datacenter}"))?;
            let number = number_of_body(key, &body).map_err(anyhow::Error::msg)?;
            ensure!(Some(number) == winner.value, "{key} in {datacenter} is write {number}, not {winner:?}");
        }
        for (key, winner) in &deleted {
            let found = s3.get(FOUGHT_FOR, key).await?;
            ensure!(found.is_none(), "{key} is back in {datacenter}; it was deleted by {winner:?}");
        }
    }
    Ok(())
}

/// Checks that the datacenter `via` lists exactly the conflicts in `losses`. `losses` has the conflicts of all
/// datacenters. These fields of each conflict are compared: the key, the kind of the losing mutation (write or delete),
/// the lost ETag, and the stamps of the loser and the winner.
async fn check_conflicts(cluster: &Cluster, via: &str, losses: &[Loss]) -> Result<()> {
    let mut listed = Vec::new();
    let mut after: Option<String> = None;
    loop {
        let mut words =
            vec!["replication", "conflicts", "--bucket", FOUGHT_FOR, "--limit", CONFLICTS_AT_ONCE, "--json"];
        words.extend(after.iter().flat_map(|after| ["--after", after]));
        let output = command_at(cluster, via, &words).await?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "{said}");
        listed.extend(serde_json::from_slice::<Vec<Value>>(&output.stdout)?);
        after = said.split_once("--after ").map(|(_, token)| token.trim().to_owned());
        if after.is_none() {
            break;
        }
    }
    let at = |conflict: &Value| conflict["loser"]["timestamp"].as_u64();
    ensure!(listed.is_sorted_by_key(at) && listed.iter().all(|conflict| conflict["bucket"] == FOUGHT_FOR));
    for loss in losses {
        let is_it = |conflict: &Value| {
            let at = |side: &str, mutation: &meridian_tests::Mutation| {
                let written = &conflict[side];
                let datacenter = written["datacenter"].as_str().unwrap_or_default();
                mutation.was_at(datacenter, written["at_ms"].as_u64().unwrap_or(0))
            };
            let lost = if loss.loser.value.is_some() { "write" } else { "delete" };
            let etag = conflict["lost_etag"].as_str().unwrap_or_default();
            conflict["key"] == loss.key.as_str()
                && conflict["lost"] == lost
                && etag == loss.loser.etag
                && at("loser", &loss.loser)
                && at("winner", &loss.winner)
        };
        let place = listed.iter().position(is_it).with_context(|| {
            let of_key: Vec<&Value> = listed.iter().filter(|conflict| conflict["key"] == loss.key.as_str()).collect();
            format!("not listed: {loss:?}\nof this key there is {of_key:#?}")
        })?;
        listed.swap_remove(place);
    }
    ensure!(listed.is_empty(), "{} unexpected conflicts are listed, such as {:#}", listed.len(), listed[0]);
    Ok(())
}
