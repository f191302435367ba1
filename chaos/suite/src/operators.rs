//! The operators. They use the shipped commands, interrupt them at random, and repeat them until they succeed (C17).
//!
//! Invariant: one operation runs at a time, and the cluster has settled before it; only `DestroyOne` waits for no more
//! than a green status. An operation destroys only what the cluster is meant to survive. It does nothing if the cluster
//! has become too small for it.

mod asking;
mod growth;
mod one_loss;

use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use meridian_env::Random;
use meridian_server::setup::single_node::{ServerDirectory, ServerOptions};
use meridian_simulator::Link;
use tokio::time::{sleep, timeout};

use crate::cloud;
use crate::cluster::{Cluster, Datacenter, Node, Nodes};
use crate::data_disks::DataDisks;
use crate::faults::{start_with_wrong_date, stop_for};
use crate::history::Loss;
use crate::journal::check;
use crate::plan::{NEXT_RELEASE, Operation, Workload, pick};
use crate::requests::Request;
use crate::testbed::{BULK_CUT, CLEAN_STOP_MAX, DiskChange, LOGS_CUT, Stop};
use crate::transitions;
use crate::workloads::{HOME_BUCKET, Kept, Workloads};

/// No nodes are added to a cluster of this size.
const NODES_MAX: usize = 8;
/// Within this time, the status must have noticed that a node is down.
const DETECTION_TIME: Duration = Duration::from_secs(30);

pub struct Operator<'o> {
    cluster: &'o Cluster,
    workloads: &'o Workloads,
    random: Random,
    /// The node that the operation is about, or a node of the datacenter that it is about.
    node: Rc<Node>,
    /// It has destroyed a node, and so adds `--lost` to a command that asks for that.
    accepts_loss: bool,
}

impl<'o> Operator<'o> {
    pub fn new(cluster: &'o Cluster, workloads: &'o Workloads, mut random: Random) -> Self {
        Self { cluster, workloads, node: Rc::clone(pick(&mut random, &cluster.nodes())), random, accepts_loss: false }
    }

    /// `pause` is the time between the steps of the operation.
    pub async fn perform(mut self, operation: Operation, pause: Duration) -> Result<()> {
        if operation == Operation::RebuildDatacenter {
            self.choose_site_to_wipe().await;
        }
        let (cluster, node) = (self.cluster, Rc::clone(&self.node));
        let (name, datacenter) = (&node.machine.name, &node.datacenter);
        if !self.is_possible(operation) {
            return Ok(());
        }
        cluster.journal.count(&format!("operator {operation:?}"));
        cluster.note(format!("{operation:?} at {name}"));
        match operation {
            Operation::AddNode => self.add(&format!("node add {}", self.new_node_name())).await,
            Operation::Grow => Box::pin(self.grow(pause)).await,
            Operation::ReplaceNode => Box::pin(self.replace_running_node()).await,
            Operation::DestroyOne => Box::pin(self.destroy_one(pause)).await,
            Operation::GiveUpIntact => Box::pin(self.give_up_intact()).await,
            Operation::RestartWhenAllowed => Box::pin(self.restart_when_allowed()).await,
            Operation::StartWithWrongDate => start_with_wrong_date(cluster, pause, &mut self.random).await,
            Operation::RemoveNode => {
                self.run(None, &format!("node remove {name}")).await?;
                cluster.retire(&[node]).await
            }
            Operation::DrainNode => {
                self.run(None, &format!("node drain {name}")).await?;
                sleep(pause).await;
                self.run(None, &format!("node drain --undo {name}")).await
            }
            Operation::ReplaceLostNode => self.replace_disk(DiskChange::Wipe, pause).await,
            Operation::RestoreOldDisk => {
                self.change_disks(std::slice::from_ref(&node), DiskChange::Backup).await?;
                sleep(pause).await;
                cluster.settle().await?;
                self.replace_disk(DiskChange::Restore, pause).await
            }
            Operation::AddDatacenter => {
                let is_free = cluster.settings.named_code().is_none() && self.random.chance(500);
                let nodes = if is_free { self.random.between(1, 3) } else { cluster.settings.nodes };
                let racks = cluster.settings.racks.min(nodes);
                let name = format!("dc-n{}", cluster.new_number());
                self.add(&format!("dc add {name} --nodes {nodes} --racks {racks}")).await?;
                self.read_alone(&name).await
            }
            Operation::RemoveDatacenter => {
                self.move_home(&self.outside()[0]).await?;
                datacenter.site.set(None);
                let (stays, line) = (self.outside().remove(0), format!("dc remove {}", datacenter.name));
                let vdisks = self.workloads.vdisks.clone();
                let removal =
                    transitions::widen_during(cluster, &stays, &datacenter.name, self.run(Some(&stays), &line));
                match vdisks {
                    Some(vdisks) => tokio::select! {
                        biased;
                        outcome = removal => outcome?,
                        () = vdisks.evacuate(cluster, &node, &stays.datacenter.name) => {}
                    },
                    None => removal.await?,
                }
                cluster.retire(&self.inside()).await
            }
            Operation::ForgetDatacenter => {
                self.destroy().await?;
                cluster.retire(&self.inside()).await?;
                sleep(pause).await;
                let survivor = Rc::clone(pick(&mut self.random, &cluster.nodes()));
                self.run(Some(&survivor), &format!("dc forget {} --lost", datacenter.name)).await?;
                self.move_home(&survivor).await
            }
            Operation::RebuildDatacenter => {
                let change = self.choose_what_to_wipe().await?;
                self.destroy().await?;
                self.change_disks(&self.inside(), change).await?;
                self.keep_only_keys()?;
                sleep(pause).await;
                cluster.release(&self.inside());
                Ok(())
            }
            Operation::AddDisks => {
                for node in cluster.nodes() {
                    DataDisks(cluster, &node).add().await?;
                }
                Ok(())
            }
            Operation::UseClass => self.use_class("").await,
            Operation::NameDatacenters => {
                let names: Vec<String> = cluster.datacenters().iter().map(|it| it.name.clone()).collect();
                self.use_class(&format!(" --datacenters {}", names.join(","))).await
            }
            Operation::ChangeLayout | Operation::ChangeTier => {
                self.change_layout(operation == Operation::ChangeTier, pause).await
            }
            Operation::Transition => transitions::run(cluster, &node, pause, &mut self.random).await,
            Operation::ReplaceDisks => DataDisks(cluster, &node).replace_all().await.map(drop),
            Operation::UnplugDisk | Operation::LoseDisk => {
                self.fail_disk(operation == Operation::LoseDisk, pause).await
            }
            Operation::MoveHome => self.move_home(&node).await,
            Operation::TakeOverHome => self.take_over_home(pause).await,
            Operation::ChangeOwner => self.change_owner().await,
            Operation::StopAnAttacker => crate::attackers::attack(cluster, &node, pause).await,
            Operation::FillDisks => crate::protection::convert_beside_full_disks(cluster, &node, pause).await,
            Operation::LoseTwoNodes => {
                let (mut others, asked) = (self.inside(), cluster.now());
                others.retain(|other| !Rc::ptr_eq(other, &node));
                let lost = [Rc::clone(&node), Rc::clone(pick(&mut self.random, &others))];
                crate::protection::lose_two_nodes(cluster, &lost, || self.workloads.archive.certain(cluster, asked))
                    .await
            }
            Operation::RecoverMajority => self.recover_majority(pause).await,
            Operation::ActFromAfar => {
                let afar = Rc::clone(pick(&mut Random::new(self.random.next_u64()), &self.outside()));
                crate::console::act_from_afar(cluster, &afar, &node, pause).await
            }
            Operation::FlipBit => self.flip_bit().await,
            Operation::ChangeBackups => {
                crate::backups::operate(cluster, &node, &mut self.random).await;
                Ok(())
            }
            Operation::EnlargeSettings => {
                crate::large_settings::enlarge(cluster, &mut self.random).await;
                Ok(())
            }
            Operation::ServeWhileCutOff => self.serve_while_cut_off(pause).await,
            Operation::TrustStatus => self.trust_status().await,
            Operation::Upgrade => self.upgrade(pause).await,
            Operation::Drill => {
                self.run(None, &format!("drill --lose {} --for {}s --force", datacenter.name, pause.as_secs())).await
            }
            Operation::ChangeRemote => {
                cluster.cloud.start().await?;
                let remote = format!("r{}", cluster.new_number());
                self.run(Some(&node), &format!("remote add {remote} s3://{remote} {}", cloud::OPTIONS)).await?;
                for command in ["set --access-key second", "check", "remove"] {
                    let node = cluster.any_node(&mut self.random);
                    self.run(Some(&node), &format!("remote {command} {remote}")).await?;
                }
                Ok(())
            }
            Operation::RotateSecret => {
                let secret = pick(&mut self.random, &["gossip", "cluster-key"]);
                self.run(Some(&node), &format!("secrets rotate {secret}")).await
            }
        }
    }

    /// Prefers the oldest datacenter, whose files know the least, and gives the status time to call it safe.
    async fn choose_site_to_wipe(&mut self) {
        if self.random.chance(400) {
            self.node = self.cluster.nodes().remove(0);
        }
        let until = self.cluster.now() + DETECTION_TIME;
        while self.node.datacenter.safe_until.get().is_zero() && self.cluster.now() < until {
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Sometimes the data disks of several nodes outlive their data directories. The nodes are to take them back.
    async fn choose_what_to_wipe(&mut self) -> Result<DiskChange> {
        if self.inside().len() == 1 || self.cluster.testbed.simulator().is_none() || self.random.chance(600) {
            return Ok(DiskChange::Wipe);
        }
        for node in self.inside() {
            let disks = DataDisks(self.cluster, &node);
            disks.fullest().await?;
            disks.declare(&disks.added().await?)?;
        }
        Ok(DiskChange::WipeDataDirectory)
    }

    /// Often leaves a wiped server only its CA and its secrets, which is all that docs/one-node.md says to keep.
    fn keep_only_keys(&mut self) -> Result<()> {
        for node in self.inside() {
            let Some(directory) = node.machine.server.as_ref().filter(|_| self.random.chance(500)) else { continue };
            self.cluster.note(format!("{} has only its keys left", node.machine.name));
            self.cluster.journal.count("fault OnlyKeysLeft");
            std::fs::remove_file(node.machine.home.join("node.toml"))?;
            std::fs::remove_dir_all(node.machine.home.join("tls"))?;
            ServerDirectory::open(directory, &ServerOptions::default())?;
            self.cluster.configure(&node.machine)?;
        }
        Ok(())
    }

    fn is_possible(&self, operation: Operation) -> bool {
        let (cluster, has_others) = (self.cluster, !self.outside().is_empty());
        // What a datacenter has inherited from one that is gone may be on a single disk.
        let survives_lost_disk = !cluster.has_shrunk.get() && cluster.local_copies(&self.node.datacenter) > 1;
        let has_disks = cluster.testbed.simulator().is_some();
        match operation {
            Operation::AddNode | Operation::AddDatacenter => cluster.nodes().len() < NODES_MAX,
            Operation::RemoveNode => self.inside().len() >= if cluster.may_be_weakened() { 3 } else { 2 },
            Operation::DrainNode | Operation::RestartWhenAllowed => self.inside().len() >= 3,
            Operation::StartWithWrongDate => has_disks && !has_others,
            Operation::ReplaceLostNode | Operation::RestoreOldDisk => self.inside().len() >= 3 && survives_lost_disk,
            Operation::Grow => true,
            Operation::ReplaceNode => cluster.settings.named_code().is_none() || self.inside().len() >= 3,
            Operation::DestroyOne => !cluster.may_be_weakened(),
            Operation::GiveUpIntact => has_disks || self.inside().len() >= 3,
            Operation::FlipBit => survives_lost_disk,
            Operation::FillDisks => has_disks,
            Operation::RecoverMajority => self.inside().len() == 3 && survives_lost_disk && has_others,
            Operation::LoseTwoNodes => self.inside().len() >= 5 && survives_lost_disk,
            Operation::AddDisks | Operation::ReplaceDisks | Operation::UnplugDisk => has_disks,
            Operation::UseClass | Operation::NameDatacenters | Operation::ChangeLayout | Operation::ChangeTier => true,
            Operation::LoseDisk => has_disks && survives_lost_disk,
            Operation::MoveHome => self.workloads.has(Workload::HomeRegisters),
            Operation::TakeOverHome => has_others && self.workloads.has(Workload::HomeRegisters),
            Operation::ChangeOwner
            | Operation::Transition
            | Operation::ChangeRemote
            | Operation::ChangeBackups
            | Operation::EnlargeSettings
            | Operation::StopAnAttacker => true,
            Operation::ForgetDatacenter | Operation::RebuildDatacenter => {
                has_others && !self.node.datacenter.safe_until.get().is_zero()
            }
            Operation::Upgrade | Operation::RotateSecret => true,
            Operation::Drill
            | Operation::ActFromAfar
            | Operation::RemoveDatacenter
            | Operation::ServeWhileCutOff
            | Operation::TrustStatus => has_others,
        }
    }

    /// The nodes of the datacenter that the operation is about.
    fn inside(&self) -> Nodes {
        self.cluster.nodes_of(&self.node.datacenter)
    }

    fn outside(&self) -> Nodes {
        self.cluster.nodes_except(&self.inside())
    }

    fn new_node_name(&self) -> String {
        let first = (self.cluster.settings.nodes + 1).max(10);
        format!("{}-{}", self.node.datacenter.name, first + self.cluster.new_number() as u64)
    }

    async fn run(&mut self, node: Option<&Node>, line: &str) -> Result<()> {
        let accepts_loss = self.accepts_loss;
        let (cluster, random, mut line) = (self.cluster, &mut self.random, line.to_owned());
        let attempt = async || {
            let limit = Duration::from_millis(if random.chance(300) { 5 << random.below(12) } else { 200_000 });
            let outcome = timeout(limit, cluster.command(node, &line)).await;
            cluster.journal.count(if outcome.is_ok() { "command ended" } else { "command interrupted" });
            let outcome = outcome.unwrap_or_else(|_| Err(format!("`{line}` is interrupted after {limit:?}")));
            cluster.note(outcome.as_ref().map_or_else(String::clone, |_| format!("`{line}` has succeeded")));
            if let Err(output) = &outcome {
                if accepts_loss && output.contains("accept the loss with --lost") {
                    line += " --lost";
                }
                transitions::widen_classes(cluster, node, output).await;
                if has_got_a_layout(cluster, node, output).await {
                    return Ok(());
                }
            }
            // After its point of no return, an interrupted `dc remove` names the command that completes it.
            let advice = outcome.as_ref().err().and_then(|error| error.strip_suffix("` takes the last steps"));
            if let Some((_, advised)) = advice.and_then(|advice| advice.rsplit_once("`meridian ")) {
                advised.clone_into(&mut line);
            }
            outcome.map(drop)
        };
        cluster.eventually("C17", "", attempt).await
    }

    async fn move_home(&mut self, to: &Node) -> Result<()> {
        if self.workloads.has(Workload::HomeRegisters) {
            self.run(Some(to), &format!("bucket set {HOME_BUCKET} --home {}", to.datacenter.name)).await?;
        }
        Ok(())
    }

    /// Cuts the home off, and lets another datacenter take over while clients write on both sides.
    async fn take_over_home(&mut self, pause: Duration) -> Result<()> {
        let (cluster, others) = (self.cluster, self.outside());
        let heir = Rc::clone(pick(&mut self.random, &others));
        self.move_home(&Rc::clone(&self.node)).await?;
        cluster.takeovers.borrow_mut().push(cluster.now());
        let cut = cluster.cut_off(&self.inside())?;
        let line = format!("bucket set {HOME_BUCKET} --home {} --force", heir.datacenter.name);
        // It is refused if the cut has left the last move unfinished, or if another fault gets in the way.
        let outcome = cluster.command(Some(&heir), &line).await;
        cluster.journal.count(if outcome.is_ok() { "home taken over" } else { "takeover refused" });
        sleep(pause).await;
        cluster.heal_links(cut)?;
        cluster.takeovers.borrow_mut().push(cluster.now());
        self.run(Some(&heir), &line).await
    }

    /// The clients are administrators, so they keep their rights.
    async fn change_owner(&mut self) -> Result<()> {
        let (node, user) = (Rc::clone(&self.node), format!("owner-{}", self.cluster.new_number()));
        if self.cluster.command(Some(&node), &format!("user create {user}")).await.is_err() {
            return Ok(());
        }
        self.run(Some(&node), &format!("bucket set archive --owner {user}")).await
    }

    /// Restarts the nodes one at a time with the artificial feature level, within about `lasts`.
    async fn upgrade(&mut self, lasts: Duration) -> Result<()> {
        let (cluster, mut old) = (self.cluster, self.cluster.nodes());
        let pause = lasts / old.len() as u32;
        while !old.is_empty() {
            let node = old.swap_remove(self.random.index(old.len()));
            node.machine.set(NEXT_RELEASE)?;
            stop_for(cluster, &[Rc::clone(&node)], Stop::Clean, Duration::ZERO).await?;
            self.run(Some(&node), "ready").await?;
            sleep(pause).await;
        }
        cluster.is_upgraded.set(true);
        Ok(())
    }

    async fn change_disks(&self, nodes: &[Rc<Node>], change: DiskChange) -> Result<()> {
        self.cluster.hold(nodes, Stop::PowerCut).await?;
        self.cluster.note(format!("{change:?} of their disks"));
        nodes.iter().try_for_each(|node| self.cluster.testbed.change_disk(&node.machine, change))?;
        self.cluster.release(nodes);
        Ok(())
    }

    /// Starts the node on an empty or an old disk, with which it must do no harm. Then replaces the node.
    async fn replace_disk(&mut self, change: DiskChange, pause: Duration) -> Result<()> {
        let lost = [Rc::clone(&self.node)];
        self.change_disks(&lost, change).await?;
        sleep(pause).await;
        self.cluster.retire(&lost).await?;
        sleep(DETECTION_TIME).await;
        self.replace_lost(&lost[0]).await
    }

    /// If every datacenter is to keep a copy, a new one must have the older objects once the status is well (C25).
    async fn read_alone(&self, name: &str) -> Result<()> {
        let (cluster, mut new) = (self.cluster, self.cluster.nodes());
        if cluster.settings.named_code().is_some_and(|code| code[0] + 1 < cluster.datacenters().len() as u64) {
            return Ok(());
        }
        new.retain(|node| node.datacenter.name == name);
        let asked = cluster.now();
        cluster.settle().await?;
        let cut = cluster.cut_off(&new)?;
        let is_wanted = |item: &Kept| item.acknowledged <= asked && !cluster.has_partial_copies();
        self.workloads.archive.expect(cluster, &new[0], "C25", "the new datacenter is cut off", is_wanted).await?;
        cluster.heal_links(cut)
    }

    /// Destroys two of three nodes, the second when the third has all that the first had. So nothing may be lost.
    async fn recover_majority(&mut self, pause: Duration) -> Result<()> {
        let (cluster, node, mut lost) = (self.cluster, Rc::clone(&self.node), self.inside());
        lost.retain(|other| !Rc::ptr_eq(other, &node));
        cluster.retire(&lost[..1]).await?;
        sleep(DETECTION_TIME).await;
        let all: Vec<String> = cluster.datacenters().iter().map(|it| it.name.clone()).collect();
        if self.random.chance(500) {
            self.cancel_recovery(&lost).await?;
        }
        self.run(Some(&node), &format!("replication wait --in {}", all.join(","))).await?;
        cluster.retire(&lost[1..]).await?;
        sleep(pause).await;
        self.run(None, &crate::protection::recovery_command(&node, &lost)).await?;
        for old in &lost {
            self.run(Some(&node), &format!("node replace {} {}", old.machine.name, self.new_node_name())).await?;
            cluster.adopt_new_nodes()?;
        }
        Ok(())
    }

    /// Begins a recovery from the loss of two nodes, but the second one returns, and the recovery is cancelled.
    async fn cancel_recovery(&mut self, lost: &[Rc<Node>]) -> Result<()> {
        let (cluster, node) = (self.cluster, Rc::clone(&self.node));
        let line = crate::protection::recovery_command(&node, lost);
        cluster.hold(&lost[1..], Stop::Kill).await?;
        let is_stopped = async {
            while !node.machine.home.join("data/recovering").exists() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            biased;
            () = is_stopped => cluster.journal.count("recoveries cancelled"),
            ended = cluster.command(None, &line) => cluster.note(format!("`{line}`: {ended:?}")),
        }
        cluster.release(&lost[1..]);
        self.run(None, &format!("{} --cancel", line.split(" --lost").next().unwrap_or_default())).await?;
        sleep(DETECTION_TIME).await;
        Ok(())
    }

    /// Gives every bucket a new class, with at least the copies that the checkers expect. Then changes its compression.
    async fn use_class(&mut self, options: &str) -> Result<()> {
        let (cluster, node, class) = (self.cluster, Rc::clone(&self.node), format!("C{}", self.cluster.new_number()));
        self.run(Some(&node), &format!("class create {class}{options}")).await?;
        let buckets = cluster.command_json(&node, "bucket list").await;
        for name in buckets.as_array().into_iter().flatten().filter_map(|bucket| bucket["name"].as_str()) {
            // A client may delete the bucket at any time.
            let _ = cluster.command(Some(&node), &format!("bucket set {name} --class {class}")).await;
        }
        let mode = pick(&mut self.random, &["off", "all"]);
        self.run(Some(&node), &format!("class set {class} --compression {mode}")).await
    }

    /// Gives all classes another layout, and starts the conversions. It runs beside other operations, so any command
    /// may fail.
    async fn change_layout(&mut self, is_tier: bool, pause: Duration) -> Result<()> {
        let (cluster, node) = (self.cluster, Rc::clone(&self.node));
        let mut layouts =
            vec!["none", "auto", "2+1", "2+1,scope=each", "2+2,scope=each", "3+2", "2+1 --layout 2+2,after=1m"];
        if !cluster.may_be_weakened() {
            layouts = vec!["none", "auto", "auto"];
        } else if cluster.remote_copies() >= 2 {
            layouts.extend(["auto,scope=across", "2+1,scope=across", "3+3,scope=across"].repeat(3));
        }
        if is_tier {
            layouts =
                vec!["none", "remote=cloud", "remote=cloud", "remote=cloud", "remote=other", "remote=cloud,after=20s"];
        }
        let layout = *pick(&mut self.random, &layouts);
        let command = async |line: &str| {
            let outcome = timeout(DETECTION_TIME, cluster.command(Some(&node), line)).await;
            cluster.note(format!("`{line}`: {:?}", outcome.map(|it| it.map(drop))));
        };
        if is_tier {
            cluster.cloud.start().await?;
            for name in ["cloud", "other"].into_iter().filter(|name| layout.contains(name)) {
                command(&format!("remote add {name} s3://{name}/meridian {}", cloud::OPTIONS)).await;
            }
            command("remote confirm-deletes").await;
        } else if cluster.settings.nodes < 3 && cluster.testbed.simulator().is_some() {
            for node in cluster.nodes() {
                for number in 0..4 {
                    let line = format!("disk add {} /coded/{number}", node.machine.name);
                    let _ = timeout(DETECTION_TIME, cluster.command(Some(&node), &line)).await;
                }
            }
        }
        let classes = timeout(DETECTION_TIME, cluster.command_json(&node, "class list")).await.unwrap_or_default();
        for name in classes.as_array().into_iter().flatten().filter_map(|class| class["name"].as_str()) {
            command(&format!("class set {name} --layout {layout}")).await;
        }
        for _ in 0..2 {
            command("volume compact --no-wait").await;
            sleep(pause).await;
        }
        let status = timeout(DETECTION_TIME, cluster.command_json(&node, "volume status")).await.unwrap_or_default();
        if status["datacenters"].as_array().into_iter().flatten().any(|it| it["summary"]["segments"] != 0) {
            cluster.journal.count("volumes coded");
        }
        if status["tiers"].as_array().into_iter().flatten().any(|it| it["only_there_bytes"] != 0) {
            cluster.journal.count("volumes tiered");
        }
        Ok(())
    }

    /// Fails a data disk. Often the node has no other one at first.
    async fn fail_disk(&mut self, is_lost: bool, pause: Duration) -> Result<()> {
        let disks = DataDisks(self.cluster, &self.node);
        let path = disks.fullest().await?;
        if self.random.chance(600) {
            disks.add().await?;
        }
        disks.unplug(&path).await?;
        sleep(pause).await;
        if is_lost {
            disks.add().await?;
            disks.give_up(&path).await
        } else {
            disks.plug_in(&path).await
        }
    }

    /// Switches the datacenter off, and records which writes may be lost with it. Often its links fail first.
    async fn destroy(&mut self) -> Result<()> {
        let (cluster, datacenter) = (self.cluster, &self.node.datacenter);
        let fault = *pick(&mut self.random, &[Link::default(), Link::CUT, LOGS_CUT, BULK_CUT]);
        cluster.note(format!("its links have {fault:?}"));
        let failing = cluster.impair_links(&self.inside(), &self.outside(), true, fault)?;
        sleep(Duration::from_millis(self.random.below(8000))).await;
        let (safe_until, deletes_safe_until) = (datacenter.safe_until.get(), datacenter.deletes_safe_until.get());
        cluster.hold(&self.inside(), Stop::PowerCut).await?;
        let site = datacenter.site.take().expect("the cluster has settled before the operation");
        cluster.note(format!("{} is destroyed; it was safe until {:.3}", datacenter.name, safe_until.as_secs_f64()));
        cluster.losses.borrow_mut().push(Loss { site, safe_until, deletes_safe_until, at: cluster.now() });
        cluster.heal_links(failing)
    }

    /// Damages one copy of an object. The verification must repair it.
    async fn flip_bit(&mut self) -> Result<()> {
        let (cluster, node) = (self.cluster, Rc::clone(&self.node));
        for (path, value) in self.workloads.archive.certain(cluster, cluster.now()).into_iter().rev().take(5) {
            if cluster.testbed.flip_bit(&node.machine, &value.bytes()[..16])? {
                cluster.note(format!("a bit of {path} is flipped"));
                cluster.journal.count("fault FlippedBit");
                if self.random.chance(500) {
                    let read = Request::s3("GET", &path).insist(cluster, &node).await?;
                    check!(cluster, "C6", &path, read.status == 404 || read.body == value.bytes(), "wrong bytes");
                }
                break;
            }
        }
        let line = if self.random.chance(500) { "volume verify --all" } else { "volume discard-damaged --all" };
        self.run(Some(&node), line).await
    }

    /// Both sides of a cut must accept writes (C8).
    async fn serve_while_cut_off(&mut self, pause: Duration) -> Result<()> {
        let cluster = self.cluster;
        let cut = cluster.cut_off(&self.inside())?;
        sleep(pause).await;
        for node in cluster.nodes() {
            let (path, value) = (format!("/archive/cut-{}", node.machine.name), cluster.new_value(&mut self.random));
            Request::put(&path, value).insist(cluster, &node).await?;
            let read = Request::s3("GET", &path).insist(cluster, &node).await?.value(cluster, 0)?;
            check!(cluster, "C8", &path, read == Some(value), "it is {read:?} during the cut");
        }
        cluster.heal_links(cut)?;
        cluster.settle().await?;
        self.replicate_without_a_node().await
    }

    /// A node that reaches only other datacenters must not stop the replication of its siblings (C8). Afterwards, it
    /// must stop cleanly when it is asked to (C17).
    async fn replicate_without_a_node(&mut self) -> Result<()> {
        let (cluster, alone, mut siblings) = (self.cluster, [Rc::clone(&self.node)], self.inside());
        siblings.retain(|node| !Rc::ptr_eq(node, &self.node));
        if siblings.len() >= 2 && cluster.local_copies(&self.node.datacenter) > 1 && cluster.remote_copies() > 0 {
            let cut = cluster.impair_links(&alone, &siblings, true, Link::CUT)?;
            let write = Request::put("/archive/minority", cluster.new_value(&mut self.random));
            write.header("x-meridian-ack", "remote").insist(cluster, &siblings[0]).await?;
            cluster.heal_links(cut)?;
        }
        let began = cluster.now();
        stop_for(cluster, &alone, Stop::Clean, Duration::ZERO).await?;
        check!(
            cluster,
            "C17",
            "",
            cluster.now() < began + CLEAN_STOP_MAX,
            "{} had to be killed",
            alone[0].machine.name
        );
        Ok(())
    }

    /// Stops a node elsewhere, if one can be spared. If the status then shows that the datacenter has no write without
    /// another copy, everything must be readable while the datacenter is off (C12).
    async fn trust_status(&mut self) -> Result<()> {
        let (cluster, mut down) =
            (self.cluster, vec![Rc::clone(pick(&mut Random::new(self.random.next_u64()), &self.outside()))]);
        down.retain(|node| {
            cluster.nodes_of(&node.datacenter).len() >= 3
                && cluster.local_copies(&node.datacenter) > 1
                && !cluster.has_shrunk.get()
        });
        cluster.hold(&down, Stop::PowerCut).await?;
        sleep(DETECTION_TIME).await;
        let asked = cluster.now();
        if safe_datacenters(cluster, &self.node).await.iter().any(|safe| Rc::ptr_eq(safe, &self.node.datacenter)) {
            cluster.hold(&self.inside(), Stop::PowerCut).await?;
            down.extend(self.inside());
            let reader = &cluster.nodes_except(&down)[0];
            let after = "a datacenter that was called safe is off";
            self.workloads.archive.expect(cluster, reader, "C12", after, |item| item.acknowledged <= asked).await?;
        }
        cluster.release(&down);
        Ok(())
    }
}

/// Reads the replication status at `node`. Returns the datacenters that could be destroyed without a loss, and records
/// the time in each of them.
pub async fn safe_datacenters(cluster: &Cluster, node: &Node) -> Vec<Rc<Datacenter>> {
    let response = Request::rest("GET", "/admin/v1/replication/status").send(cluster, node).await;
    let (status, mut safe) = (response.json(), cluster.datacenters());
    safe.retain(|datacenter| {
        let mut rows = status["exposure"].as_array().into_iter().flatten();
        rows.find(|row| row["datacenter"] == *datacenter.name).is_some_and(|row| {
            let figures =
                ["writes_without_copy", "only_here_bytes", "unmirrored_bytes", "returning_writes", "returning_bytes"];
            let is_safe = row["stale"] == false && figures.iter().all(|figure| row[figure] == 0);
            if is_safe && row["deletes_without_copy"] == 0 {
                datacenter.deletes_safe_until.update(|until| until.max(response.call.began));
            }
            is_safe
        })
    });
    safe.iter().for_each(|datacenter| datacenter.safe_until.update(|until| until.max(response.call.began)));
    safe
}

/// Whether `error` refuses to create a class again, because another operator has given it a layout since an interrupted
/// attempt created it.
async fn has_got_a_layout(cluster: &Cluster, node: Option<&Node>, error: &str) -> bool {
    let name = error.split_once(" exists; use `meridian class set`").and_then(|(text, _)| text.rsplit(' ').next());
    let (Some(name), Some(node)) = (name, node) else { return false };
    let classes = cluster.command_json(node, "class list").await;
    classes.as_array().into_iter().flatten().any(|class| class["name"] == name && !class["layouts"][0].is_null())
}
