//! Injects the faults of a plan. Faults overlap freely, and may stop a majority or the whole cluster.
//!
//! Invariant: a fault has ended when its function returns, and has destroyed nothing that was synced.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::join_all;
use meridian_env::{Random, disk};
use meridian_simulator::{ClockFault, FREE_BYTES, Link};
use tokio::time::{Instant, sleep};

use crate::cloud::Mode;
use crate::cluster::{Cluster, Node, Nodes, names};
use crate::plan::{Fault, pick};
use crate::testbed::{BULK_CUT, LOGS_CUT, Stop};

pub async fn inject(cluster: &Cluster, fault: Fault, lasts: Duration, random: &mut Random) -> Result<()> {
    if fault == Fault::Cloud {
        fail_cloud(cluster, lasts, random).await;
        return Ok(());
    }
    let node = Rc::clone(pick(random, &cluster.nodes()));
    let victims: Nodes = match (fault, random.below(10)) {
        (Fault::Kill | Fault::PowerCut, 0) => cluster.nodes(),
        (Fault::ClockJump, _) | (_, ..6) => vec![Rc::clone(&node)],
        _ => cluster.nodes_of(&node.datacenter),
    };
    let (others, until) = (cluster.nodes_except(&victims), cluster.now() + lasts);
    // A wrong clock is detected only by a majority of correct ones. A node alone has no links.
    let others_min = match fault {
        Fault::ClockJump => 2,
        Fault::CutOff | Fault::CutOneWay | Fault::CutOnePair | Fault::CutOnePort | Fault::Flap => 1,
        Fault::Loss | Fault::Corruption | Fault::Delay | Fault::Throttle => 1,
        _ => 0,
    };
    // Two wrong clocks could confirm each other.
    let only_wrong_clock = (fault == Fault::ClockJump).then(|| cluster.wrong_clock.try_lock());
    if others.len() < others_min || only_wrong_clock.as_ref().is_some_and(Result::is_err) {
        return Ok(());
    }
    cluster.journal.count(&format!("fault {fault:?}"));
    cluster.note(format!("{fault:?} of {} until {:.3}", names(&victims), until.as_secs_f64()));
    let (healthy, cut) = (Link::default(), Link::CUT);
    let impair = async |from: &[Rc<Node>], to: &[Rc<Node>], link, lasts| {
        let id = cluster.impair_links(from, to, fault != Fault::CutOneWay, link)?;
        sleep(lasts).await;
        cluster.heal_links(id)
    };
    match fault {
        Fault::Restart => stop_for(cluster, &victims, Stop::Clean, lasts).await,
        Fault::Kill => stop_for(cluster, &victims, Stop::Kill, lasts).await,
        Fault::PowerCut => stop_for(cluster, &victims, Stop::PowerCut, lasts).await,
        Fault::CrashLoop => {
            while cluster.now() < until {
                stop_for(cluster, &victims, *pick(random, &[Stop::Kill, Stop::PowerCut]), Duration::ZERO).await?;
                sleep(Duration::from_millis(100 << random.below(7))).await;
            }
            Ok(())
        }
        Fault::Pause => {
            join_all(victims.iter().map(|node| cluster.testbed.pause(&node.machine, lasts))).await;
            Ok(())
        }
        Fault::CutOneWay if random.chance(500) => impair(&others, &victims, cut, lasts).await,
        Fault::CutOff | Fault::CutOneWay => impair(&victims, &others, cut, lasts).await,
        Fault::CutOnePair => {
            let other = Rc::clone(pick(random, &others));
            let is_near = Rc::ptr_eq(&other.datacenter, &node.datacenter);
            let others = if is_near { vec![other] } else { cluster.nodes_of(&other.datacenter) };
            cluster.note(format!("the other side is {}", names(&others)));
            impair(&victims, &others, cut, lasts).await
        }
        Fault::CutOnePort => impair(&victims, &others, *pick(random, &[LOGS_CUT, BULK_CUT]), lasts).await,
        Fault::Flap => {
            while cluster.now() < until {
                impair(&victims, &others, cut, Duration::from_millis(random.below(4000))).await?;
                sleep(Duration::from_millis(random.below(3000))).await;
            }
            Ok(())
        }
        Fault::Loss => {
            impair(&victims, &others, Link { lost_per_mille: random.between(20, 300), ..healthy }, lasts).await
        }
        Fault::Corruption => impair(&victims, &others, Link { corrupted_per_mille: 50, ..healthy }, lasts).await,
        Fault::Delay => {
            impair(&victims, &others, Link { delay_us: 100_000 << random.below(4), ..healthy }, lasts).await
        }
        Fault::Throttle => impair(&victims, &others, Link { us_per_byte: 8, ..healthy }, lasts).await,
        _ => inject_simulated(cluster, fault, &victims, lasts, random).await,
    }
}

/// Of two overlapping faults, the first to end heals the store.
async fn fail_cloud(cluster: &Cluster, lasts: Duration, random: &mut Random) {
    if !cluster.cloud.is_started() {
        return;
    }
    let mode = *pick(random, &[Mode::Down, Mode::Slow, Mode::WrongBytes]);
    cluster.journal.count("fault Cloud");
    cluster.note(format!("the cloud store is {mode:?} until {:.3}", (cluster.now() + lasts).as_secs_f64()));
    cluster.cloud.set(mode);
    sleep(lasts).await;
    cluster.cloud.set(Mode::Up);
}

/// The faults of clocks, disks and connections.
async fn inject_simulated(
    cluster: &Cluster,
    fault: Fault,
    victims: &[Rc<Node>],
    lasts: Duration,
    random: &mut Random,
) -> Result<()> {
    let simulator = cluster.testbed.simulator().with_context(|| format!("{fault:?} needs the simulator"))?;
    let (hosts, until) = (|| victims.iter().map(|node| node.machine.number), cluster.now() + lasts);
    let sign = *pick(random, &[1, -1]);
    let change_clocks = async |change: fn(i64) -> ClockFault, amount: i64| {
        cluster.note(format!("{:?}", change(amount)));
        cluster.clock_error.update(|error| error + Duration::from_millis(amount.unsigned_abs()));
        hosts().for_each(|host| simulator.change_clock(host, change(amount)));
        sleep(lasts).await;
        hosts().for_each(|host| simulator.change_clock(host, change(-amount)));
    };
    match fault {
        Fault::Suspend => hosts().for_each(|host| simulator.suspend(host, lasts)),
        Fault::DiskStall => hosts().for_each(|host| simulator.stall_disk(host, lasts)),
        Fault::Reset => {
            while cluster.now() < until {
                hosts().for_each(|host| simulator.reset_connections(host));
                sleep(Duration::from_millis(random.between(50, 2000))).await;
            }
        }
        Fault::ClockSkew => change_clocks(ClockFault::Jump, sign * random.between(20, 200) as i64).await,
        Fault::ClockDrift => change_clocks(ClockFault::Drift, sign * 500).await,
        Fault::ClockJump => {
            const YEAR_MS: i64 = 365 * 86_400_000;
            let amount = *pick(random, &[sign * 2000, sign * 60_000, sign * 600_000, 70 * YEAR_MS]);
            victims[0].has_started_in_outage.set(false);
            change_clocks(ClockFault::Jump, amount).await;
            // Such a node can't distinguish the jump from a stop of that length (docs/design/replication.md#clocks).
            if victims[0].has_started_in_outage.get() && (0..YEAR_MS).contains(&amount) {
                let until = Instant::now() + Duration::from_millis(amount.unsigned_abs());
                cluster.stamped_until.update(|before| before.max(Some(until)));
            }
        }
        Fault::DiskFull => {
            let free = *pick(random, &[100 << 20, 300 << 20]);
            hosts().for_each(|host| simulator.disk_faults(host).set_free(Some(free)));
            sleep(lasts).await;
            hosts().for_each(|host| simulator.disk_faults(host).set_free(Some(FREE_BYTES)));
            cluster.backups_may_miss.set(true);
        }
        Fault::DiskError => {
            let bytes = random.index(600);
            let errors = [
                disk::Fault::Sync,
                disk::Fault::Read,
                disk::Fault::ShortWrite { bytes },
                disk::Fault::NoSpace { bytes },
            ];
            let (error, suffix) = (*pick(random, &errors), *pick(random, &["", ".data", ".data", ".deletes"]));
            cluster.note(format!("{error:?} in *{suffix}"));
            hosts().for_each(|host| simulator.disk_faults(host).plan(error, suffix, random.below(5) as u32));
            sleep(lasts).await;
            // A failed disk stays failed until the operator restarts its machine.
            stop_for(cluster, victims, Stop::PowerCut, Duration::ZERO).await?;
        }
        _ => unreachable!("{fault:?} is injected on every testbed"),
    }
    sleep(until.saturating_sub(cluster.now())).await;
    Ok(())
}

/// Starts all nodes of the only datacenter with a wrong date, and after `lasts` with the right one again. Meanwhile
/// they refuse the signatures of clients. The checkers of the workloads find whatever expires too early.
pub async fn start_with_wrong_date(cluster: &Cluster, lasts: Duration, random: &mut Random) -> Result<()> {
    const HOUR_MS: i64 = 3_600_000;
    let simulator = cluster.testbed.simulator().context("a wrong date needs the simulator")?;
    let error_ms = HOUR_MS * *pick(random, &[-24, 1, 3 * 24, 100 * 24, 20 * 365 * 24]);
    let nodes = cluster.nodes();
    for (jump_ms, runs) in [(error_ms, lasts), (-error_ms, Duration::ZERO)] {
        cluster.hold(&nodes, *pick(random, &[Stop::Clean, Stop::PowerCut])).await?;
        cluster.note(format!("their clocks jump by {} h", jump_ms / HOUR_MS));
        nodes.iter().for_each(|node| simulator.change_clock(node.machine.number, ClockFault::Jump(jump_ms)));
        cluster.release(&nodes);
        sleep(runs).await;
    }
    Ok(())
}

pub async fn stop_for(cluster: &Cluster, nodes: &[Rc<Node>], how: Stop, lasts: Duration) -> Result<()> {
    cluster.hold(nodes, how).await?;
    sleep(lasts).await;
    cluster.release(nodes);
    Ok(())
}
