//! The user of an attached disk, and what happens to its host. Dropping a guest is a crash of its host.
//!
//! Invariant: every sector names its write, and its other bytes follow from that number and its position.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use meridian_admin_api::{AdminApi, AttachVdisk, BLOCK_SIZE, ResizeVdisk};
use meridian_env::Random;
use meridian_vdisk::{Attached, BucketStore, Disk, DiskConfig, DiskError, Host, Store};
use tokio::time::{sleep, timeout};

use super::faulty_store::FaultyStore;
use super::timeline::Image;
use super::{SUBJECT, TestedDisk};
use crate::cluster::Cluster;
use crate::journal::check;

const SECTOR_SIZE: u64 = 1024;
const BLOCK_SECTORS: u64 = BLOCK_SIZE / SECTOR_SIZE;
/// The writes of a burst begin within this time, so that some share a record, and several records are in flight.
const BURST_MS: u64 = 150;
const BURST_WRITES: usize = 6;

pub struct Guest<'g> {
    cluster: &'g Cluster,
    tested: &'g TestedDisk,
    disk: Disk,
    /// `None` for a host with a `FaultyStore`. It learns of its fence only from the responses to its writes.
    attached: Option<Attached>,
    /// Includes the writes in flight.
    image: RefCell<Image>,
    turn: usize,
}

impl<'g> Guest<'g> {
    /// Attaches the disk by force, and checks all its bytes.
    pub async fn attach(cluster: &'g Cluster, tested: &'g TestedDisk, host: &Host) -> Result<Self> {
        let attached = host.attach(&tested.id, true).await?;
        Self::start(cluster, tested, attached.disk().clone(), Some(attached)).await
    }

    async fn attach_faulty(
        cluster: &'g Cluster,
        tested: &'g TestedDisk,
        host: &Host,
    ) -> Result<(Self, Arc<FaultyStore>)> {
        let request = AttachVdisk { host: host.name.clone(), force: true, ..AttachVdisk::default() };
        let attachment = host.admin.attach(&tested.id, &request).await?;
        let (shown, bucket) = (&attachment.disk, BucketStore::writer(host.nodes.clone(), &attachment));
        let (size, is_compressed) = (shown.size, shown.compressed);
        let config = DiskConfig { size, is_compressed, memory_bytes: host.memory_bytes, tuning: host.tuning };
        let store = Arc::new(FaultyStore::new(bucket, cluster.new_number() as u64));
        let disk = Disk::open(store.clone(), config).await?;
        disk.take_over(store.clone(), shown.generation).await?;
        Ok((Self::start(cluster, tested, disk, None).await?, store))
    }

    async fn start(
        cluster: &'g Cluster,
        tested: &'g TestedDisk,
        disk: Disk,
        attached: Option<Attached>,
    ) -> Result<Self> {
        let image = read_image(cluster, &disk).await?;
        let turn = tested.observe(cluster, None, &image)?;
        tested.count(cluster, "attached");
        Ok(Self { cluster, tested, disk, attached, image: RefCell::new(image), turn })
    }

    /// Writes or trims. Returns false if the host is fenced.
    pub async fn write(&self, sectors: Range<u64>, is_trim: bool) -> Result<bool> {
        let (cluster, tested, number) = (self.cluster, self.tested, self.cluster.new_number() as u64 + 1);
        self.image.borrow_mut().retain(|sector, _| !sectors.contains(sector));
        self.image.borrow_mut().extend(sectors.clone().filter(|_| !is_trim).map(|sector| (sector, number)));
        let place = tested.timeline.borrow_mut().write(self.turn, self.image.borrow().clone());
        let (name, offset) = (if is_trim { "trim" } else { "write" }, sectors.start * SECTOR_SIZE);
        tested.note(cluster, format!("{name} {number} of {sectors:?} leads to state {place:?}"));
        let outcome = if is_trim {
            self.disk.zero(offset, sectors.end * SECTOR_SIZE - offset).await
        } else {
            self.disk.write(offset, sectors.flat_map(|sector| content(sector, number)).collect::<Bytes>()).await
        };
        tested.note(cluster, format!("{name} {number} -> {outcome:?}"));
        if outcome == Err(DiskError::Fenced) {
            return Ok(false);
        }
        outcome?;
        let is_kept = place.is_some_and(|place| {
            let is_found = tested.timeline.borrow_mut().acknowledge(self.turn, place, cluster.now());
            is_found || tested.may_be_lost(cluster)
        });
        check!(
            cluster,
            "C24",
            SUBJECT,
            is_kept,
            "{name} {number} was acknowledged, but the next host does not have it"
        );
        Ok(true)
    }

    /// Sends concurrent writes and trims, which may overlap. Returns false if the host is fenced.
    pub async fn burst(&self, random: &mut Random) -> Result<bool> {
        let (sectors, mut writes) = (self.disk.size() / SECTOR_SIZE, Vec::new());
        for _ in 0..BURST_WRITES {
            let unit = if random.chance(700) { BLOCK_SECTORS } else { 1 };
            let start = random.below(sectors / unit) * unit;
            let end = sectors.min(start + random.between(1, 4) * unit);
            let (delay, is_trim) = (Duration::from_millis(random.below(BURST_MS)), random.chance(150));
            writes.push(async move {
                sleep(delay).await;
                self.write(start..end, is_trim).await
            });
        }
        Ok(!try_join_all(writes).await?.contains(&false))
    }

    /// Sends bursts, and then reads everything back.
    pub async fn work(&self, bursts: u64, random: &mut Random) -> Result<()> {
        for _ in 0..bursts {
            ensure!(self.burst(random).await?, "the host is fenced");
        }
        let (found, written) = (read_image(self.cluster, &self.disk).await?, self.image.borrow().clone());
        check!(self.cluster, "C22", SUBJECT, found == written, "a guest reads {found:?} after writing {written:?}");
        Ok(())
    }

    /// Runs `operation` while the guest writes.
    pub async fn during<T>(&self, random: &mut Random, operation: impl Future<Output = Result<T>>) -> Result<T> {
        Ok(tokio::try_join!(Box::pin(operation), self.work(2, random))?.0)
    }

    /// Adds a block, waits until the host has noticed that, and writes to it.
    pub async fn grow(&self, host: &Host) -> Result<()> {
        let size =
            host.admin.resize_vdisk(&self.tested.id, &ResizeVdisk { size: self.disk.size() + BLOCK_SIZE }).await?.size;
        while self.disk.size() < size {
            sleep(Duration::from_millis(200)).await;
        }
        ensure!(self.write(size / SECTOR_SIZE - 1..size / SECTOR_SIZE, false).await?, "the host is fenced");
        self.tested.count(self.cluster, "resized");
        Ok(())
    }

    /// Lets `host` follow the disk and take it over, while this guest writes.
    pub async fn migrate(self, host: &Host, random: &mut Random) -> Result<Self> {
        let follower = self.during(random, async { anyhow::Ok(host.follow(&self.tested.id).await?) }).await?;
        let arrive = async {
            let (attached, _) = follower.take_over().await?;
            Self::start(self.cluster, self.tested, attached.disk().clone(), Some(attached)).await
        };
        let (next, _) = tokio::try_join!(Box::pin(arrive), self.burst(random))?;
        self.burst(random).await?;
        self.tested.count(self.cluster, "migrated");
        Ok(next)
    }

    pub async fn detach(self) -> Result<()> {
        self.attached.context("this host can only crash")?.detach().await?;
        Ok(())
    }

    /// Crashes in the middle of a burst.
    pub async fn crash(self, random: &mut Random) -> Result<()> {
        let lasts = Duration::from_millis(random.below(2 * BURST_MS));
        timeout(lasts, self.burst(random)).await.ok().transpose()?;
        self.tested.count(self.cluster, "crashed");
        Ok(())
    }
}

/// A host crashes when it has stored a record, but not the one before it.
pub async fn crash_with_gap(cluster: &Cluster, tested: &TestedDisk, host: &Host, random: &mut Random) -> Result<()> {
    let (guest, store) = Guest::attach_faulty(cluster, tested, host).await?;
    guest.work(1, random).await?;
    sleep(Duration::from_secs(1)).await; // a running checkpoint might delay the records
    store.stalls_next_record.store(true, Ordering::Relaxed);
    let write = async |block: u64| {
        sleep(Duration::from_millis(block * BURST_MS)).await;
        guest.write(block * BLOCK_SECTORS..(block + 1) * BLOCK_SECTORS, false).await
    };
    timeout(Duration::from_secs(2), try_join_all([write(0), write(1), write(2)])).await.ok().transpose()?;
    tested.count(cluster, "crashed with a gap");
    Ok(())
}

/// A host pauses with writes in flight, and resumes after another attachment has written and collected garbage.
pub async fn resume_fenced(cluster: &Cluster, tested: &TestedDisk, host: &Host, random: &mut Random) -> Result<()> {
    let (old, store) = Guest::attach_faulty(cluster, tested, host).await?;
    let mut own = Random::new(random.next_u64());
    let replace = async {
        sleep(Duration::from_millis(random.below(BURST_MS))).await;
        let _paused = store.running.write().await;
        let next = Guest::attach(cluster, tested, host).await?;
        next.work(2, random).await?;
        anyhow::Ok(next)
    };
    let (next, _) = tokio::try_join!(Box::pin(replace), old.burst(&mut own))?;
    old.burst(random).await?;
    let is_stored = store.put("late", Bytes::from_static(b"late")).await.is_ok();
    check!(cluster, "C24", SUBJECT, !is_stored, "a fenced host has stored an object in {}", tested.id);
    // The next read shows whether this has deleted anything.
    let listed = store.list("", "").await?.objects;
    let keys: Vec<String> = listed.into_iter().map(|(key, _)| key).filter(|key| key != "disk").collect();
    tested.note(cluster, format!("the fenced host deletes everything -> {:?}", store.delete(&keys).await));
    tested.count(cluster, "fenced");
    next.detach().await
}

pub async fn read_image(cluster: &Cluster, disk: &Disk) -> Result<Image> {
    let (bytes, mut image) = (disk.read(0, disk.size() as usize).await?, Image::new());
    let mut wrong = Vec::new();
    for (sector, found) in (0_u64..).zip(bytes.chunks(SECTOR_SIZE as usize)) {
        if found.iter().any(|byte| *byte != 0) {
            let number = u64::from_le_bytes(found[..8].try_into()?);
            wrong.extend((content(sector, number) != found).then_some(sector));
            image.insert(sector, number);
        }
    }
    check!(cluster, "C6", SUBJECT, wrong.is_empty(), "the sectors {wrong:?} have wrong bytes");
    Ok(image)
}

/// Every other write can be compressed.
fn content(sector: u64, number: u64) -> Vec<u8> {
    let mut random = Random::new(number.rotate_left(32) ^ sector);
    let filling = std::iter::repeat_with(|| if number.is_multiple_of(2) { sector } else { random.next_u64() });
    std::iter::once(number).chain(filling).flat_map(u64::to_le_bytes).take(SECTOR_SIZE as usize).collect()
}
