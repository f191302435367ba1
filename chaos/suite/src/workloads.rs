//! The clients. Each workload has a bucket, a history, and a checker for that history. Several clients of a workload
//! run at once, and share a few keys, so that they meet.

mod commits;
mod conflicts;
mod inventory;
mod moments;
mod names;
mod registers;
mod renames;
mod vdisks;
mod versions;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use meridian_env::Random;
use tokio::time::sleep;

use crate::cluster::{Cluster, Node};
use crate::journal::check;
use crate::plan::{Workload, pick};
use crate::requests::Request;

pub use commits::Creation;
pub use inventory::{Inventory, Kept, WITNESS_BYTES_MIN};
pub use moments::Moments;
pub use names::{ANN, BEN, buckets_of, create_accounts};
pub use registers::EXPIRY_RULE;
pub use vdisks::Vdisks;

/// The bucket that has a home.
pub const HOME_BUCKET: &str = "home";
/// The most operations of one client.
const OPERATIONS_MAX: usize = 80;

pub struct Client {
    random: Random,
    /// Where the client sends its next request.
    node: Rc<Node>,
    /// The number of the session and its causal token, if the client uses tokens.
    session: Option<(u64, String)>,
}

trait Model {
    /// Makes one operation, records it, and checks what can be checked at once.
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>>;

    /// Reads every byte through `node`, and checks it against the history. Returns a description of each key, which
    /// must be the same in all datacenters. Call this only when the cluster has settled.
    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>>;

    /// The checks that change something. They follow `verify` in all datacenters.
    fn conclude<'m>(&'m self, _cluster: &'m Cluster) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

type Contents = BTreeMap<String, String>;

pub struct Workloads {
    models: BTreeMap<Workload, Rc<dyn Model>>,
    /// The objects that operators read to test what the status has claimed.
    pub archive: Rc<Inventory>,
    pub moments: Option<Rc<Moments>>,
    pub vdisks: Option<Rc<Vdisks>>,
}

impl Workloads {
    /// Creates the buckets of `kinds`.
    pub async fn create(cluster: &Cluster, kinds: impl Iterator<Item = Workload>) -> Result<Self> {
        let archive = Rc::new(Inventory::new(Workload::Archive));
        let mut models: BTreeMap<Workload, Rc<dyn Model>> = BTreeMap::new();
        let (mut moments, mut vdisks) = (None, None);
        for kind in kinds.chain([Workload::Archive]).collect::<std::collections::BTreeSet<_>>() {
            let model: Rc<dyn Model> = match kind {
                Workload::Archive => create_bucket(cluster, "archive").await.map(|()| archive.clone())?,
                Workload::Blobs | Workload::Buckets => Rc::new(Inventory::new(kind)),
                Workload::Versions => Rc::new(versions::Versions::create(cluster).await?),
                Workload::Moments | Workload::VersionedMoments => {
                    let model = Rc::new(Moments::create(cluster, kind == Workload::VersionedMoments).await?);
                    moments = Some(Rc::clone(&model));
                    model
                }
                Workload::Vdisks => {
                    let model = Rc::<Vdisks>::default();
                    vdisks = Some(Rc::clone(&model));
                    model
                }
                Workload::Commits | Workload::FailoverCommits => {
                    Rc::new(commits::Commits::create(cluster, kind == Workload::FailoverCommits).await?)
                }
                Workload::Names => create_accounts(cluster).await.map(|()| Rc::<names::Names>::default())?,
                Workload::Renames => {
                    create_bucket(cluster, "renames").await.map(|()| Rc::<renames::Renames>::default())?
                }
                Workload::Conflicts => {
                    create_bucket(cluster, "conflicts").await.map(|()| Rc::<conflicts::Conflicts>::default())?
                }
                _ => Rc::new(registers::Registers::create(cluster, kind).await?),
            };
            models.insert(kind, model);
        }
        Ok(Self { models, archive, moments, vdisks })
    }

    pub fn has(&self, kind: Workload) -> bool {
        self.models.contains_key(&kind)
    }

    /// Runs one client.
    pub async fn run(&self, cluster: &Cluster, kind: Workload, lasts: Duration, mut random: Random) -> Result<()> {
        let (pause_ms, moves_per_mille) =
            (*pick(&mut random, &[30, 300, 600, 1500]), *pick(&mut random, &[50, 300, 1000]));
        let session = random.chance(300).then(|| (cluster.new_number() as u64, String::new()));
        let (mut client, until) =
            (Client { node: cluster.any_node(&mut random), random, session }, cluster.now() + lasts);
        for _ in (0..OPERATIONS_MAX).take_while(|_| cluster.now() < until) {
            cluster.journal.count(&format!("client {kind:?}"));
            self.models[&kind].step(cluster, &mut client).await?;
            sleep(Duration::from_millis(client.random.below(pause_ms))).await;
            if client.random.chance(moves_per_mille) {
                client.node = cluster.any_node(&mut client.random);
            }
        }
        Ok(())
    }

    /// Reads every byte in every datacenter, checks all histories, and compares the datacenters (C3).
    pub async fn verify(&self, cluster: &Cluster) -> Result<()> {
        let nodes = cluster.entrances();
        for model in self.models.values() {
            let all = futures::future::try_join_all(nodes.iter().map(|node| model.verify(cluster, node))).await?;
            for key in all.iter().flat_map(Contents::keys) {
                let found: Vec<_> = all.iter().map(|contents| contents.get(key)).collect();
                check!(cluster, "C3", key, found.iter().all(|one| *one == found[0]), "the datacenters have {found:?}");
            }
            model.conclude(cluster).await?;
        }
        Ok(())
    }
}

async fn create_bucket(cluster: &Cluster, name: &str) -> Result<()> {
    Request::s3("PUT", format!("/{name}")).insist(cluster, &cluster.nodes()[0]).await.map(drop)
}

/// One of the last `count` of `length` places. `length` must not be 0.
fn recent(random: &mut Random, length: usize, count: usize) -> usize {
    length - 1 - random.index(length.min(count))
}
