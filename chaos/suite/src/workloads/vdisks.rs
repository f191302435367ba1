//! Hosts and operators of a few virtual disks (C22 to C24). Each step attaches a disk, checks it, and uses it for a few
//! seconds. Any operation may fail. A host that waits for too long crashes.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::LocalBoxFuture;
use meridian_admin_api::{AdminApi, AdminError, DetachVdisk, MoveVdisk, NewVdisk};
use meridian_env::Random;
use meridian_vdisk::{DiskError, Host, HostError};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::{Client, Contents, Model};
use crate::cluster::{Cluster, Node};
use crate::journal::{Violation, check};
use crate::plan::pick;
use crate::vdisks::{Guest, SUBJECT, TestedDisk, crash_with_gap, host_at, resume_fenced};

/// From this number on, a disk is deleted before another one is made.
const DISKS_MAX: usize = 4;
const SNAPSHOTS_MAX: usize = 2;
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(40);
const EVACUATION_INTERVAL: Duration = Duration::from_secs(5);

struct Entry {
    disk: TestedDisk,
    in_use: Mutex<()>,
}

#[derive(Default)]
pub struct Vdisks {
    entries: RefCell<Vec<Rc<Entry>>>,
    /// The ids for which a delete was sent.
    doomed: RefCell<BTreeSet<String>>,
}

impl Vdisks {
    fn live(&self) -> Vec<Rc<Entry>> {
        self.entries.borrow().iter().filter(|entry| !self.doomed.borrow().contains(&entry.disk.id)).cloned().collect()
    }

    fn add(&self, disk: TestedDisk) {
        self.entries.borrow_mut().push(Rc::new(Entry { disk, in_use: Mutex::new(()) }));
    }

    async fn create(&self, cluster: &Cluster, node: &Node, random: &mut Random) {
        let mut failover: Vec<String> = cluster.datacenters().iter().map(|it| it.name.clone()).collect();
        let has_failover = random.chance(800);
        failover.retain(|name| has_failover && *name != node.datacenter.name);
        let [thick, compressed, encrypted] = [(); 3].map(|()| random.chance(400));
        let remote_ack = !failover.is_empty() && random.chance(150);
        let settings = NewVdisk { thick, compressed, encrypted, failover, remote_ack, ..NewVdisk::default() };
        match TestedDisk::create(cluster, &host_at(cluster, node), settings).await {
            Ok(disk) => self.add(disk),
            Err(error) => cluster.journal.note(cluster.now(), SUBJECT, format!("no disk is created: {error:#}")),
        }
    }

    async fn delete(&self, host: &Host, id: &str) -> Result<(), AdminError> {
        self.doomed.borrow_mut().insert(id.to_owned());
        // Only an attached disk needs this, and only if its datacenter exists.
        let _ = host.admin.detach_vdisk(id, &DetachVdisk::default()).await;
        host.admin.delete(id).await
    }

    /// One step with a disk. `node` is in any datacenter.
    async fn operate(&self, cluster: &Cluster, node: &Node, disk: &TestedDisk, random: &mut Random) -> Result<()> {
        let (near, has_room) = (host_at(cluster, node), self.live().len() < DISKS_MAX);
        let owner = near.admin.show(&disk.id).await?.datacenter;
        let (host, is_far) = (host_in(cluster, &owner), owner != node.datacenter.name);
        let snapshots = disk.snapshot_names();
        let snapshot = (!snapshots.is_empty()).then(|| pick(random, &snapshots).as_str());
        if !has_room && random.chance(400) {
            self.delete(host.as_ref().unwrap_or(&near), &disk.id).await?;
            disk.count(cluster, "deleted");
            if snapshot.is_some() {
                self.add(disk.clone_at(cluster, &host?, snapshot).await?);
            }
            return Ok(());
        }
        let fail_over = async || {
            let promised = disk.recovery_point(cluster, &near, &node.datacenter.name).await?;
            disk.fail_over(cluster, &near, promised).await.map(|made| self.add(made))
        };
        if is_far && has_room && (host.is_err() || random.chance(150)) {
            return fail_over().await;
        }
        let host = host?;
        disk.recover(cluster, &host).await?;
        match random.below(10) {
            0 => Box::pin(crash_with_gap(cluster, disk, &host, random)).await?,
            1 | 2 => Box::pin(resume_fenced(cluster, disk, &host, random)).await?,
            _ => {}
        }
        let mut guest = Guest::attach(cluster, disk, &host).await?;
        for _ in 0..random.between(1, 3) {
            match (random.below(12), snapshot) {
                (0..3, Some(name)) if snapshots.len() >= SNAPSHOTS_MAX => {
                    disk.read(cluster, &host, Some(name)).await?;
                    return disk.delete_snapshot(&host, name).await;
                }
                (0..3, _) => drop(guest.during(random, disk.snapshot(cluster, &host)).await?),
                (3, Some(_)) => guest.during(random, disk.read(cluster, &near, snapshot)).await?,
                (4, _) if has_room => {
                    let source = snapshot.filter(|_| random.chance(500));
                    self.add(guest.during(random, disk.clone_at(cluster, &host, source)).await?);
                }
                (5, _) if has_room && is_far => guest.during(random, fail_over()).await?,
                (6 | 7, _) => guest = Box::pin(guest.migrate(&host_in(cluster, &owner)?, random)).await?,
                (8, _) => guest.grow(&host).await?,
                _ => guest.work(2, random).await?,
            }
            sleep(Duration::from_millis(random.below(1500))).await;
        }
        if random.chance(400) {
            return guest.crash(random).await;
        }
        guest.detach().await?;
        if let Some(name) = snapshot.filter(|_| random.chance(600)) {
            disk.restore(cluster, &host, name).await?;
        } else if is_far && random.chance(600) {
            host.admin.move_vdisk(&disk.id, &MoveVdisk { datacenter: node.datacenter.name.clone() }).await?;
            disk.count(cluster, "moved");
        }
        Ok(())
    }

    /// Moves the disks out of the datacenter of `leaving`, as `dc remove` demands, and deletes those that can't be
    /// moved. It never returns, because clients may bring new ones.
    pub async fn evacuate(&self, cluster: &Cluster, leaving: &Node, heir: &str) {
        let host = host_at(cluster, leaving);
        loop {
            sleep(EVACUATION_INTERVAL).await;
            let listed = host.admin.list_vdisks().await.unwrap_or_default();
            for disk in listed.iter().filter(|disk| disk.datacenter == leaving.datacenter.name) {
                let entry = self.live().into_iter().find(|entry| entry.disk.id == disk.id);
                let Ok(_in_use) = entry.as_ref().map(|entry| entry.in_use.try_lock()).transpose() else { continue };
                let mut outcome = host.admin.detach_vdisk(&disk.id, &DetachVdisk::default()).await.map(drop);
                if outcome.is_ok() {
                    outcome =
                        host.admin.move_vdisk(&disk.id, &MoveVdisk { datacenter: heir.to_owned() }).await.map(drop);
                }
                // A client may have finished the creation of the disk meanwhile, and use it now.
                let is_free = entry.is_some() || self.live().iter().all(|entry| entry.disk.id != disk.id);
                if is_free && outcome.as_ref().is_err_and(|error| !error.is_transient()) {
                    outcome = self.delete(&host, &disk.id).await;
                }
                cluster.note(format!("{} leaves {}: {outcome:?}", disk.id, disk.datacenter));
                // The disk came while the removal began. The refusal of `dc remove` names this step.
                if outcome.is_err_and(|error| error.to_string().contains("is leaving the cluster")) {
                    let line = format!("dc remove --cancel {}", disk.datacenter);
                    cluster.note(format!("`{line}`: {:?}", cluster.command(Some(leaving), &line).await.map(drop)));
                }
            }
        }
    }

    /// Attaches each disk once more, or a failover of it if its datacenter is gone. The cluster must have settled.
    pub async fn stop(&self, cluster: &Cluster) -> Result<()> {
        let near = host_at(cluster, &cluster.nodes()[0]);
        for entry in self.live() {
            let disk = &entry.disk;
            let attach = async || {
                let Ok(host) = host_in(cluster, &near.admin.show(&disk.id).await?.datacenter) else {
                    let made = disk.fail_over(cluster, &near, Duration::ZERO).await?;
                    return Guest::attach(cluster, &made, &near).await?.detach().await;
                };
                disk.recover(cluster, &host).await?;
                Guest::attach(cluster, disk, &host).await?.detach().await
            };
            // The writes of a disk may need a datacenter that is gone.
            insist(cluster, disk, disk.may_be_lost(cluster) || cluster.has_shrunk.get(), attach).await?;
        }
        Ok(())
    }

    /// Deletes all disks and their snapshots, also those whose creation had an unknown outcome.
    pub async fn release(&self, cluster: &Cluster) -> Result<()> {
        let near = host_at(cluster, &cluster.nodes()[0]);
        let delete_all = async || {
            for disk in near.admin.list_vdisks().await? {
                self.delete(host_in(cluster, &disk.datacenter).as_ref().unwrap_or(&near), &disk.id).await?;
            }
            for snapshot in near.admin.list_all_vdisk_snapshots().await? {
                near.admin.delete_vdisk_snapshot(&snapshot.disk, &snapshot.name).await?;
            }
            Ok::<(), AdminError>(())
        };
        cluster.eventually("C13", SUBJECT, async || delete_all().await.map_err(|error| error.message)).await
    }
}

impl Model for Vdisks {
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            let (node, random, live) = (&*client.node, &mut client.random, self.live());
            let entry = (!live.is_empty()).then(|| pick(random, &live));
            if let Some(entry) = entry
                && let Ok(_in_use) = entry.in_use.try_lock()
            {
                entry.disk.count(cluster, "used");
                let operation = self.operate(cluster, node, &entry.disk, random);
                return attempt(cluster, &entry.disk, operation).await.map(drop);
            }
            if live.len() < DISKS_MAX / 2 {
                self.create(cluster, node, random).await;
            }
            Ok(())
        })
    }

    /// The first read of a disk fixes its state, so the datacenters need no further comparison.
    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>> {
        Box::pin(async move {
            let host = host_at(cluster, node);
            for entry in self.live() {
                let (disk, may_be_lost) = (&entry.disk, entry.disk.may_be_lost(cluster));
                // What a lost datacenter has left is a prefix only after a failover or a restore.
                for snapshot in disk.snapshot_names().into_iter().map(Some).chain((!may_be_lost).then_some(None)) {
                    let read = async || disk.read(cluster, &host, snapshot.as_deref()).await;
                    insist(cluster, disk, may_be_lost, read).await?;
                }
            }
            Ok(Contents::new())
        })
    }
}

/// A new host. Successive ones call different nodes first.
fn host_in(cluster: &Cluster, datacenter: &str) -> Result<Host> {
    let mut nodes = cluster.nodes();
    nodes.retain(|node| node.datacenter.name == datacenter);
    let place = cluster.new_number().checked_rem(nodes.len()).with_context(|| format!("{datacenter} is gone"))?;
    Ok(host_at(cluster, &nodes[place]))
}

/// Runs `operation` once. The outer error is a violation, and the inner one any other failure.
async fn attempt(
    cluster: &Cluster,
    disk: &TestedDisk,
    operation: impl Future<Output = Result<()>>,
) -> Result<Result<(), String>> {
    let error: anyhow::Error = match timeout(ATTEMPT_TIME_MAX, Box::pin(operation)).await {
        Ok(Ok(())) => return Ok(Ok(())),
        Ok(Err(error)) if error.is::<Violation>() => return Err(error),
        Ok(Err(error)) => error,
        Err(elapsed) => elapsed.into(),
    };
    let is_damaged = matches!(error.downcast_ref::<DiskError>(), Some(DiskError::Damaged(_)))
        || matches!(error.downcast_ref::<HostError>(), Some(HostError::Disk(DiskError::Damaged(_))));
    let text = format!("{}: {error:#}", disk.id);
    check!(cluster, "C22", SUBJECT, !is_damaged || disk.may_be_lost(cluster), "{text}");
    cluster.journal.note(cluster.now(), SUBJECT, &text);
    cluster.journal.count("vdisks: attempt failed");
    Ok(Err(text))
}

/// Repeats `operation` until it succeeds, or runs it once if it `may_fail`.
async fn insist(
    cluster: &Cluster,
    disk: &TestedDisk,
    may_fail: bool,
    operation: impl AsyncFn() -> Result<()>,
) -> Result<()> {
    let once = async || match attempt(cluster, disk, operation()).await {
        Ok(Err(reason)) if !may_fail => Err(reason),
        outcome => Ok(outcome.map(drop)),
    };
    cluster.eventually("C23", SUBJECT, once).await?
}
