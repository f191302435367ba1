//! A virtual disk is always a prefix of its writes (C22 to C24). Unlike in the random workload, every operation must
//! succeed here.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use meridian_admin_api::{AdminApi, AttachVdisk, MoveVdisk, NewVdisk, VdiskState};
use meridian_env::Random;
use meridian_simulator::Link;
use meridian_vdisk::{BucketStore, Host, Nodes, Store};
use tokio::time::timeout;

use super::protection::recovery::{recover, replace};
use super::scene::{Scene, pass};
use super::{Scenario, scenario, shape};
use crate::cluster::EVENTUALLY;
use crate::journal::{Violation, check};
use crate::requests::Request;
use crate::run::is_reclaimed;
use crate::snapshots::{time_name, unix_ms};
use crate::testbed::{BULK_CUT, DiskChange};
use crate::vdisks::{Guest, SUBJECT, TestedDisk, crash_with_gap, host_at, just_after, resume_fenced};

/// Like `scenario`, with a time limit, because a host repeats its requests for ever.
macro_rules! limited {
    ($script:ident, $settings:expr $(, $bug:ident)*) => {
        Scenario {
            script: |cluster| Box::pin(in_time($script(Scene(cluster)))),
            ..scenario!($script, $settings $(, $bug)*)
        }
    };
}

pub fn all() -> Vec<Scenario> {
    let three_leaders = shape(1, 3).groups(3).code([0, 0, 0]).with("timing", "read_grace_ms", 20_000);
    vec![
        limited!(vdisk_host_resumes_after_its_fence, shape(1, 1).partitions(2), FenceIgnored),
        limited!(vdisk_host_crashes_with_a_gap, shape(1, 1), DiskGapReplayed, DiskAckBeforeEarlier),
        limited!(vdisk_writes_under_clock_skew, three_leaders, DiskWriteNotOrdered),
        limited!(vdisk_is_attached_at_a_fast_clock, shape(1, 3)),
        limited!(vdisk_snapshots_and_clones_after_reclaim, shape(1, 1).partitions(2)),
        limited!(vdisk_failover_in_a_cut, shape(2, 1).partitions(2)),
        limited!(vdisk_failover_with_remote_acks, shape(2, 1).partitions(2)),
        limited!(vdisk_remote_acks_of_several_nodes, shape(2, 3).groups(2)),
        limited!(vdisk_survivor_crashes_after_its_ack, shape(2, 1)),
        limited!(vdisk_in_a_rebuilt_datacenter, shape(2, 1).partitions(2)),
        limited!(vdisk_loses_writes_without_a_trace, shape(2, 1).partitions(2)),
        limited!(vdisk_after_a_recovery, shape(1, 3).partitions(2).code([0, 0, 2])),
        limited!(vdisk_leaves_a_removed_datacenter, shape(2, 1)),
        limited!(vdisk_outlives_a_cluster_key, shape(2, 1).partitions(2).with("timing", "write_ms_max", 5000)),
    ]
}

async fn in_time(script: impl Future<Output = Result<()>>) -> Result<()> {
    let late = |_| Violation::new("C8", SUBJECT, "the scenario does not end".to_owned());
    timeout(EVENTUALLY * 2, Box::pin(script)).await.map_err(late)?
}

fn host(scene: Scene<'_>, place: &str) -> Host {
    host_at(scene.0, &scene.node(place))
}

/// Creates a disk in dc-a that can fail over to all other datacenters.
async fn begin(scene: Scene<'_>, remote_ack: bool) -> Result<(TestedDisk, Host, Random)> {
    scene.settle().await?;
    let failover = scene.datacenters().iter().skip(1).map(|it| it.name.clone()).collect();
    let (settings, host) = (NewVdisk { failover, remote_ack, ..NewVdisk::default() }, host(scene, "dc-a"));
    let create = async || TestedDisk::create(scene.0, &host, settings.clone()).await.map_err(|error| error.to_string());
    let disk = scene.eventually("C17", "", create).await?;
    scene.settle().await?;
    // The time differs from seed to seed.
    Ok((disk, host, Random::new(unix_ms())))
}

/// Attaches the disk, checks it, and writes to it.
async fn use_disk(scene: Scene<'_>, disk: &TestedDisk, host: &Host, random: &mut Random) -> Result<()> {
    let guest = Guest::attach(scene.0, disk, host).await?;
    guest.work(2, random).await?;
    guest.detach().await
}

/// Waits until the recovery point in dc-b has passed the present, and returns it.
async fn await_recovery_point(scene: Scene<'_>, disk: &TestedDisk, host: &Host) -> Result<Duration> {
    let (now, point) = (scene.now(), async || disk.recovery_point(scene.0, host, "dc-b").await.unwrap_or_default());
    scene.until(point, |point| *point > now).await
}

async fn await_reclaim(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    pass(20).await;
    scene.eventually("C13", "", async || is_reclaimed(scene.0).await).await
}

/// The host keeps writing while the data keys are sealed again.
async fn vdisk_outlives_a_cluster_key(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    let settings = NewVdisk { failover: vec!["dc-b".to_owned()], encrypted: true, ..NewVdisk::default() };
    let (first, mut random) = (host(scene, "dc-a"), Random::new(unix_ms()));
    let disk = TestedDisk::create(scene.0, &first, settings).await?;
    let guest = Guest::attach(scene.0, &disk, &first).await?;
    guest.work(3, &mut random).await?;
    scene.run("dc-a", "secrets rotate cluster-key").await?;
    guest.during(&mut random, scene.run("dc-b", "secrets rotate cluster-key --retire --end-sessions")).await?;
    guest.detach().await?;
    scene.restart("dc-a,dc-b").await?;
    scene.settle().await?;
    disk.read(scene.0, &first, None).await?;
    first.admin.move_vdisk(&disk.id, &MoveVdisk { datacenter: "dc-b".to_owned() }).await?;
    scene.settle().await?;
    use_disk(scene, &disk, &host(scene, "dc-b"), &mut random).await
}

async fn vdisk_host_resumes_after_its_fence(scene: Scene<'_>) -> Result<()> {
    let (disk, host, mut random) = begin(scene, false).await?;
    resume_fenced(scene.0, &disk, &host, &mut random).await?;
    use_disk(scene, &disk, &host, &mut random).await
}

/// The records behind a gap were not acknowledged, and no later host replays them.
async fn vdisk_host_crashes_with_a_gap(scene: Scene<'_>) -> Result<()> {
    let (disk, host, mut random) = begin(scene, false).await?;
    for _ in 0..3 {
        crash_with_gap(scene.0, &disk, &host, &mut random).await?;
    }
    use_disk(scene, &disk, &host, &mut random).await
}

/// A fence is stamped above its generation. So a generation from a wrong clock would stop all writes until that time.
async fn vdisk_is_attached_at_a_fast_clock(scene: Scene<'_>) -> Result<()> {
    const JUMP_MS: i64 = 600_000;
    let (disk, first, mut random) = begin(scene, false).await?;
    for place in ["dc-a-1", "dc-a-2", "dc-a-3"] {
        let request = AttachVdisk { host: first.name.clone(), force: true, ..AttachVdisk::default() };
        scene.jump(place, JUMP_MS);
        pass(5).await;
        host(scene, place).admin.attach(&disk.id, &request).await?; // another node does it
        scene.jump(place, -JUMP_MS);
        scene.settle().await?;
    }
    use_disk(scene, &disk, &first, &mut random).await
}

/// A failover shows a disk at a plain time. So each time must have the host's requests up to some point, although one
/// partition follows a fast clock, of which another one learns late.
async fn vdisk_writes_under_clock_skew(scene: Scene<'_>) -> Result<()> {
    const SKEW_MS: u64 = 200;
    let (disk, host, _) = begin(scene, false).await?;
    pass(12).await; // each node then leads a partition
    let request = AttachVdisk { host: host.name.clone(), ..AttachVdisk::default() };
    let attachment = host.admin.attach(&disk.id, &request).await?;
    let (url, signer) =
        (format!("http://127.0.0.1:{}", scene.node("dc-a-1").machine.port), &scene.connections.signers[0]);
    let store = BucketStore::writer(Nodes::new(&[url], scene.connections.http.clone(), signer.clone()), &attachment);
    scene.jump("dc-a-2", SKEW_MS as i64);
    let slow = scene.impair("dc-a-2", "dc-a-3", Link { delay_us: 80_000, ..Link::default() })?;
    let (began_ms, keys) = (unix_ms(), Vec::from_iter((0..48).map(|number| format!("l/{number:02}"))));
    for key in &keys {
        store.put(key, Bytes::from_static(b"a record")).await?;
    }
    let (ended_ms, mut count) = (unix_ms() + 2 * SKEW_MS, 0);
    scene.heal_links(slow)?;
    pass(2).await;
    for step in 1..=100 {
        let name = format!("/{}--at-{}", disk.id, time_name(began_ms + (ended_ms - began_ms) * step / 100)?);
        let listed = scene.insist("dc-a", Request::s3("GET", format!("{name}?prefix=l"))).await?.listed();
        count = listed.len();
        check!(scene, "C22", &name, listed.keys().eq(&keys[..count]), "a write is missing among {:?}", listed.keys());
    }
    ensure!(count == keys.len(), "the last moment has only {count} writes");
    Ok(())
}

/// A snapshot and a clone keep objects that the host has deleted, and outlive their disk.
async fn vdisk_snapshots_and_clones_after_reclaim(scene: Scene<'_>) -> Result<()> {
    let (disk, first, mut random) = begin(scene, false).await?;
    let guest = Guest::attach(scene.0, &disk, &first).await?;
    guest.work(3, &mut random).await?;
    let snapshot = guest.during(&mut random, disk.snapshot(scene.0, &first)).await?;
    guest.grow(&first).await?;
    let clone = guest.during(&mut random, disk.clone_at(scene.0, &first, None)).await?;
    let guest = guest.migrate(&host(scene, "dc-a"), &mut random).await?;
    guest.work(4, &mut random).await?;
    guest.detach().await?;
    await_reclaim(scene).await?;
    disk.read(scene.0, &first, Some(snapshot.as_str())).await?;
    disk.restore(scene.0, &first, &snapshot).await?;
    use_disk(scene, &disk, &first, &mut random).await?;
    first.admin.delete(&disk.id).await?;
    await_reclaim(scene).await?;
    for heir in [clone, disk.clone_at(scene.0, &first, Some(snapshot.as_str())).await?] {
        use_disk(scene, &heir, &first, &mut random).await?;
        heir.read(scene.0, &first, None).await?;
    }
    Ok(())
}

/// The last rows arrive without their bytes. Both branches are then written, and both survive.
async fn vdisk_failover_in_a_cut(scene: Scene<'_>) -> Result<()> {
    let ((disk, near, mut random), far) = (begin(scene, false).await?, host(scene, "dc-b"));
    let guest = Guest::attach(scene.0, &disk, &near).await?;
    guest.work(3, &mut random).await?;
    let promised = await_recovery_point(scene, &disk, &near).await?;
    let bulk = scene.impair("dc-a", "dc-b", BULK_CUT)?;
    guest.work(4, &mut random).await?;
    let cut = scene.cut_off(&scene.at("dc-b"))?;
    let branch = guest.during(&mut random, disk.fail_over(scene.0, &far, promised)).await?;
    use_disk(scene, &branch, &far, &mut random).await?;
    guest.work(1, &mut random).await?;
    guest.detach().await?;
    [bulk, cut].into_iter().try_for_each(|fault| scene.heal_links(fault))?;
    await_reclaim(scene).await?;
    disk.read(scene.0, &far, None).await?;
    branch.read(scene.0, &near, None).await
}

/// No acknowledged write is lost, whether the failover comes before `dc forget` or after it.
async fn vdisk_failover_with_remote_acks(scene: Scene<'_>) -> Result<()> {
    let ((disk, near, mut random), far) = (begin(scene, true).await?, host(scene, "dc-b"));
    let guest = Guest::attach(scene.0, &disk, &near).await?;
    await_recovery_point(scene, &disk, &near).await?;
    guest.work(2, &mut random).await?;
    guest.crash(&mut random).await?;
    scene.cut_off(&scene.at("dc-a"))?;
    let early = disk.fail_over(scene.0, &far, just_after(scene.0)).await?;
    scene.forget("dc-b", "dc-a").await?;
    let late = disk.fail_over(scene.0, &far, just_after(scene.0)).await?;
    far.admin.delete(&disk.id).await?;
    await_reclaim(scene).await?;
    use_disk(scene, &early, &far, &mut random).await?;
    use_disk(scene, &late, &far, &mut random).await
}

/// A write does not wait for the periodic reports, which come once a second. A failover has it nevertheless.
async fn vdisk_remote_acks_of_several_nodes(scene: Scene<'_>) -> Result<()> {
    const WRITES: u32 = 10;
    const WRITE_TIME_MAX: Duration = Duration::from_millis(500);
    let ((disk, near, mut random), far) = (begin(scene, true).await?, host(scene, "dc-b"));
    let guest = Guest::attach(scene.0, &disk, &near).await?;
    let began = tokio::time::Instant::now();
    for _ in 0..WRITES {
        ensure!(guest.write(0..4, false).await?, "a write has failed");
    }
    let took = began.elapsed() / WRITES;
    ensure!(took < WRITE_TIME_MAX, "a write takes {took:?}");
    scene.cut_off(&scene.at("dc-a"))?;
    let lost_at = just_after(scene.0);
    // The cluster is seconds old, so dc-b may still wait for a report of dc-a about its history.
    scene.forget("dc-b", "dc-a").await?;
    let survivor = disk.fail_over(scene.0, &far, lost_at).await?;
    far.admin.delete(&disk.id).await?;
    use_disk(scene, &survivor, &far, &mut random).await
}

/// The survivor's disk is slower than the link, so the crash undoes whatever it has begun after its confirmation.
async fn vdisk_survivor_crashes_after_its_ack(scene: Scene<'_>) -> Result<()> {
    const STALL: Duration = Duration::from_millis(100);
    let ((disk, near, mut random), far) = (begin(scene, true).await?, host(scene, "dc-b"));
    let guest = Guest::attach(scene.0, &disk, &near).await?;
    let mut write = Box::pin(guest.write(0..4, false));
    let is_written = loop {
        scene.simulator().stall_disk(scene.node("dc-b").machine.number, STALL);
        if let Ok(outcome) = timeout(STALL, &mut write).await {
            break outcome?;
        }
    };
    ensure!(is_written, "the host is fenced");
    let cut = scene.cut_off(&scene.at("dc-a"))?;
    scene.restart("dc-b").await?;
    let branch = disk.fail_over(scene.0, &far, just_after(scene.0)).await?;
    scene.heal_links(cut)?;
    use_disk(scene, &branch, &far, &mut random).await
}

/// The deletes of old objects survive, but not the bytes that have replaced them. The host survives too.
async fn vdisk_in_a_rebuilt_datacenter(scene: Scene<'_>) -> Result<()> {
    let (disk, host, mut random) = begin(scene, false).await?;
    let guest = Guest::attach(scene.0, &disk, &host).await?;
    guest.work(3, &mut random).await?;
    let promised = await_recovery_point(scene, &disk, &host).await?;
    let bulk = scene.impair("dc-a", "dc-b", BULK_CUT)?;
    guest.work(6, &mut random).await?;
    pass(1).await;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    disk.excuse_from(promised);
    scene.heal_links(bulk)?;
    scene.start("dc-a");
    scene.settle().await?;
    let is_written = matches!(guest.write(0..4, false).await, Ok(true));
    check!(scene, "C24", SUBJECT, !is_written, "the host writes on after the rebuild");
    drop(guest);
    await_reclaim(scene).await?;
    disk.recover(scene.0, &host).await?;
    use_disk(scene, &disk, &host, &mut random).await
}

/// The disk is refused with the name of its snapshot, and works again after the restore.
async fn is_refused_until_restored(scene: Scene<'_>, disk: &TestedDisk, host: &Host) -> Result<()> {
    let request = AttachVdisk { host: host.name.clone(), force: true, ..AttachVdisk::default() };
    let refusal = host.admin.attach(&disk.id, &request).await.map(drop).map_err(|error| error.to_string());
    let is_refused = refusal.as_ref().is_err_and(|text| text.contains("its snapshot rescue-"));
    check!(scene, "C23", SUBJECT, is_refused, "a disk that may have lost writes is attached: {refusal:?}");
    disk.recover(scene.0, host).await?;
    use_disk(scene, disk, host, &mut Random::new(unix_ms())).await
}

/// A whole attachment is lost: first with an old disk, and then with all disks.
async fn vdisk_loses_writes_without_a_trace(scene: Scene<'_>) -> Result<()> {
    let (disk, host, mut random) = begin(scene, false).await?;
    use_disk(scene, &disk, &host, &mut random).await?;
    scene.change_disks("dc-a", DiskChange::Backup).await?;
    scene.start("dc-a");
    for change in [DiskChange::Restore, DiskChange::Wipe] {
        scene.settle().await?;
        let promised = await_recovery_point(scene, &disk, &host).await?;
        let cut = scene.cut_off(&scene.at("dc-a"))?;
        use_disk(scene, &disk, &host, &mut random).await?;
        scene.change_disks("dc-a", change).await?;
        disk.excuse_from(promised);
        scene.heal_links(cut)?;
        scene.start("dc-a");
        scene.settle().await?;
        is_refused_until_restored(scene, &disk, &host).await?;
    }
    Ok(())
}

/// The survivor can't know whether the others had acknowledged more. The operator comes after the window has passed.
async fn vdisk_after_a_recovery(scene: Scene<'_>) -> Result<()> {
    let (disk, host, mut random) = begin(scene, false).await?;
    use_disk(scene, &disk, &host, &mut random).await?;
    let before = disk.snapshot(scene.0, &host).await?;
    pass(10).await;
    scene.kill("dc-a-2,dc-a-3").await?;
    pass(90).await;
    recover(scene, "dc-a-1", "dc-a-2,dc-a-3").await?;
    replace(scene, "dc-a-1", 2..4).await?;
    scene.settle().await?;
    disk.read(scene.0, &host, Some(&before)).await?;
    is_refused_until_restored(scene, &disk, &host).await
}

/// `dc remove` waits for the move, and the move loses nothing.
async fn vdisk_leaves_a_removed_datacenter(scene: Scene<'_>) -> Result<()> {
    let ((disk, near, mut random), far) = (begin(scene, false).await?, host(scene, "dc-b"));
    let (name, heir) = (near.admin.show(&disk.id).await?.name, scene.node("dc-b"));
    let refusal = scene.command(Some(&heir), "dc remove dc-a").await;
    ensure!(refusal.as_ref().is_err_and(|text| text.contains(&name)), "{refusal:?}");
    let bulk = scene.impair("dc-a", "dc-b", BULK_CUT)?;
    use_disk(scene, &disk, &near, &mut random).await?;
    near.admin.move_vdisk(&disk.id, &MoveVdisk { datacenter: "dc-b".to_owned() }).await?;
    let arrives = async |state: VdiskState| {
        let shown = async || far.admin.show(&disk.id).await;
        scene
            .until(shown, |shown| shown.as_ref().is_ok_and(|it| it.datacenter == "dc-b" && it.state == state))
            .await
            .map(drop)
    };
    arrives(VdiskState::Moving).await?;
    scene.heal_links(bulk)?;
    arrives(VdiskState::Detached).await?;
    scene.run("dc-b", "dc remove dc-a").await?;
    scene.retire(&scene.at("dc-a")).await?;
    use_disk(scene, &disk, &far, &mut random).await
}
