//! Tests `meridian mount`. The tests check that files written by programs are visible through S3 and in other
//! datacenters. Attributes are kept, and locks work across mounts. A writable mount stays in its datacenter, and
//! its memory stays bounded when nothing can be stored.
//!
//! The tests are skipped on machines without FUSE. With `MERIDIAN_TEST_FULL=1`, the outage test stops the Meridian
//! cluster (the store) for 30 s while it writes six files of 1 GiB.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_tests::{Cluster, ClusterOptions, Lacking, Random, Shape, program, skipped, wait_until};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, Lines};

const DEADLINE: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;

/// A `meridian mount` process. The directory is unmounted when this is dropped.
struct Mount {
    process: Child,
    directory: PathBuf,
}

fn lacking() -> Option<Lacking> {
    let device = OpenOptions::new().read(true).write(true).open("/dev/fuse");
    device.err().map(|error| Lacking(format!("/dev/fuse: {error}")))
}

fn is_mounted(directory: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    mounts.lines().any(|line| line.split(' ').nth(1) == directory.to_str())
}

impl Mount {
    async fn start(cluster: &Cluster, source: &str, name: &str, more: &[&str]) -> Result<Self> {
        let directory = cluster.directory().join(name);
        fs::create_dir_all(&directory)?;
        let ready = cluster.directory().join("ready.json");
        let process = Command::new(program())
            .args(["mount", source])
            .arg(&directory)
            .arg("--ready-file")
            .arg(ready)
            .args(more)
            .stdout(Stdio::null())
            .spawn()?;
        let mount = Self { process, directory };
        wait_until("a mount", DEADLINE, async || is_mounted(&mount.directory)).await?;
        Ok(mount)
    }

    /// Sends SIGTERM to the mount, as `systemctl stop` does. Waits until the mount has stored everything and exited.
    async fn stop(mut self) -> Result<()> {
        let pid = self.process.id().to_string();
        ensure!(Command::new("kill").args(["-TERM", &pid]).status()?.success());
        let process = &mut self.process;
        wait_until("the end of a mount", DEADLINE, async || matches!(process.try_wait(), Ok(Some(_)))).await?;
        ensure!(self.process.wait()?.success(), "the mount failed");
        Ok(())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = Command::new("umount").arg("-l").arg(&self.directory).stderr(Stdio::null()).status();
    }
}

fn run(directory: &Path, words: &[&str]) -> Result<String> {
    let output = Command::new(words[0]).args(&words[1..]).current_dir(directory).output().context(words.join(" "))?;
    ensure!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_use_a_bucket_like_a_disk() -> Result<()> {
    if let Some(why) = lacking() {
        skipped("programs_use_a_bucket_like_a_disk", &why);
        return Ok(());
    }
    let cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("disk").await?;
    s3.put("disk", "by-s3/old.txt", "from S3").await?;
    let mount = Mount::start(&cluster, "disk", "mnt", &["--write-buffer-mib", "16"]).await?;
    let root = mount.directory.clone();

    let (at, client) = (root.clone(), s3.clone());
    tokio::task::spawn_blocking(move || -> Result<()> {
        assert_eq!(fs::read_to_string(at.join("by-s3/old.txt"))?, "from S3");
        // Attributes, links and directories.
        fs::create_dir(at.join("d"))?;
        fs::write(at.join("d/tool"), "#!/bin/sh\necho works\n")?;
        fs::set_permissions(at.join("d/tool"), Permissions::from_mode(0o750))?;
        symlink("d/tool", at.join("link"))?;
        assert_eq!(run(&at, &["./link"])?, "works\n");
        let time = std::time::UNIX_EPOCH + Duration::new(1_500_000_000, 123_456_789);
        File::open(at.join("d/tool"))?.set_modified(time)?;
        let known = fs::metadata(at.join("d/tool"))?;
        assert_eq!((known.mode() & 0o777, known.modified()?), (0o750, time));
        assert!(fs::create_dir(at.join("d")).is_err() && fs::remove_dir(at.join("d")).is_err());

        // Write a file that is larger than the write buffer. Then overwrite parts of the file, truncate it and append
        // to it.
        let mut expected = vec![0; 40 * MIB + 7];
        expected.iter_mut().enumerate().for_each(|(place, byte)| *byte = (place / 251) as u8);
        fs::write(at.join("large"), &expected)?;
        let random = Random::of_test("mount");
        let file = OpenOptions::new().read(true).write(true).open(at.join("large"))?;
        for _ in 0..20 {
            let start = random.below((expected.len() - 5000) as u64) as usize;
            expected[start..start + 5000].fill(start as u8);
            file.write_all_at(&expected[start..start + 5000], start as u64)?;
        }
        file.sync_all()?;
        file.set_len(30 * MIB as u64)?;
        expected.truncate(30 * MIB);
        drop(file);
        OpenOptions::new().append(true).open(at.join("large"))?.write_all(b"the end")?;
        expected.extend_from_slice(b"the end");
        assert!(fs::read(at.join("large"))? == expected);

        // If a rename replaces an open file, the open handle still refers to the old file.
        fs::write(at.join("one"), "one")?;
        fs::write(at.join("two"), "two")?;
        let mut old = OpenOptions::new().read(true).write(true).open(at.join("two"))?;
        old.write_all(b"TWO")?;
        fs::rename(at.join("one"), at.join("two"))?;
        old.write_all(b"!")?;
        old.seek(SeekFrom::Start(0))?;
        let mut text = String::new();
        old.read_to_string(&mut text)?;
        drop(old);
        assert_eq!((text.as_str(), fs::read_to_string(at.join("two"))?.as_str()), ("TWO!", "one"));
        fs::remove_file(at.join("two"))?;

        // A rename replaces an existing file. An open file can still be used after it is deleted.
        fs::rename(at.join("large"), at.join("d/tool"))?;
        assert!(fs::read(at.join("d/tool"))? == expected && !at.join("large").exists());
        fs::rename(at.join("d"), at.join("e"))?;
        let mut open = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(at.join("tmp"))?;
        open.write_all(b"secret")?;
        fs::remove_file(at.join("tmp"))?;
        open.seek(SeekFrom::Start(0))?;
        let mut text = String::new();
        open.read_to_string(&mut text)?;
        assert_eq!((text.as_str(), at.join("tmp").exists()), ("secret", false));
        drop(open);
        let names = fs::read_dir(&at)?.map(|entry| Ok(entry?.file_name().into_string().unwrap_or_default()));
        let mut names = names.collect::<Result<Vec<String>>>()?;
        names.sort();
        assert_eq!(names, ["by-s3", "e", "link"]);

        run(&at, &["tar", "-cf", "e.tar", "e"])?;
        run(&at, &["sh", "-c", "mkdir back && tar -xf e.tar -C back && cmp e/tool back/e/tool"])?;
        drop(client);
        Ok(())
    })
    .await??;
    mount.stop().await?;
    let large = s3.get("disk", "e/tool").await?.context("the file is an object")?;
    assert_eq!((large.len(), &large[30 * MIB..]), (30 * MIB + 7, &b"the end"[..]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn mounts_share_changes_and_only_readers_leave_their_datacenter() -> Result<()> {
    if let Some(why) = lacking() {
        skipped("mounts_share_changes_and_only_readers_leave_their_datacenter", &why);
        return Ok(());
    }
    let mut cluster = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    cluster.s3("dc-a").create_bucket("shared").await?;
    cluster.wait_replicated("dc-b", &[])?;
    let one = Mount::start(&cluster, "shared", "one", &["--datacenter", "dc-a"]).await?;
    let other = Mount::start(&cluster, "shared/sub", "other", &["--datacenter", "dc-a"]).await?;
    let (first, second) = (one.directory.clone(), other.directory.clone());
    tokio::task::spawn_blocking(move || -> Result<()> {
        // Close-to-open: after one mount has closed a file, the other mount sees the changes on opening the file.
        fs::create_dir(first.join("sub"))?;
        for text in ["a", "longer", ""] {
            fs::write(first.join("sub/f"), text)?;
            assert_eq!(fs::read_to_string(second.join("f"))?, text);
        }
        for (mount, text) in [(first.join("sub/f"), "one "), (second.join("f"), "two "), (first.join("sub/f"), "three")]
        {
            OpenOptions::new().append(true).open(mount)?.write_all(text.as_bytes())?;
        }
        assert_eq!(fs::read_to_string(second.join("f"))?, "one two three");
        // While a file is locked through one mount, it can't be locked through the other. The test calls fcntl from
        // Python, because Python is installed on every test machine.
        let take = "import fcntl,sys\nf=open(sys.argv[1],'r+')\nfcntl.lockf(f,fcntl.LOCK_EX|fcntl.LOCK_NB)\n";
        let hold = format!("{take}print('held',flush=True)\nsys.stdin.read()");
        let mut holder = Command::new("python3")
            .args(["-c", &hold, "sub/f"])
            .current_dir(&first)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut held = [0; 4];
        holder.stdout.as_mut().context("its output")?.read_exact(&mut held)?;
        assert!(run(&second, &["python3", "-c", take, "f"]).is_err());
        drop(holder.stdin.take());
        holder.wait()?;
        run(&second, &["python3", "-c", take, "f"])?;
        fs::write(first.join("sub/f"), "before")?;
        Ok(())
    })
    .await??;
    cluster.wait_replicated("dc-b", &[])?;
    let reader = Mount::start(&cluster, "shared", "reader", &["--read-only"]).await?;
    let writer = Mount::start(&cluster, "shared", "writer", &["--retry-for", "2s"]).await?;
    for node in cluster.nodes().into_iter().filter(|node| node.starts_with("dc-a")) {
        cluster.kill(&node)?;
    }
    let (read, written) = (reader.directory.clone(), writer.directory.clone());
    tokio::task::spawn_blocking(move || -> Result<()> {
        assert_eq!(fs::read_to_string(read.join("sub/f"))?, "before");
        // Here it could erase synced writes that dc-b has not received.
        assert!(fs::write(written.join("sub/f"), "after").is_err());
        Ok(())
    })
    .await??;
    assert_eq!(cluster.s3("dc-b").get("shared", "sub/f").await?.as_deref(), Some(&b"before"[..]));
    Ok(())
}

/// Resident memory of a process, in bytes.
fn memory(process: u32) -> Result<usize> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("a process has a size")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<usize>()? << 10)
}

/// A Python program that writes pieces of one MiB, and prints a line for each. The writers must be separate processes.
/// If the test process had the files open, it would pass their descriptors to the Meridian process that it restarts.
/// That process would close the descriptors before it is ready. Each close waits until the file is stored, which needs
/// that same process, so the restart would hang.
const WRITER: &str = "\
import os, sys
path, first, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
with open(path, 'wb', buffering=0) as file:
    for piece in range(first, first + count):
        assert file.write(bytes([piece % 256]) * (1 << 20)) == 1 << 20
        print(flush=True)
    os.fsync(file.fileno())
";

/// Guards against a failure known from SeaweedFS: uploads fail, programs keep writing, and the local disk fills up.
#[tokio::test(flavor = "multi_thread")]
async fn writers_wait_while_the_store_is_down() -> Result<()> {
    const WRITERS: usize = 6;
    let is_full = std::env::var_os("MERIDIAN_TEST_FULL").is_some();
    let (pieces, outage) = if is_full { (1024, Duration::from_secs(30)) } else { (30, Duration::from_secs(4)) };
    if let Some(why) = lacking() {
        skipped("writers_wait_while_the_store_is_down", &why);
        return Ok(());
    }
    let mut cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("disk").await?;
    let mount = Mount::start(&cluster, "disk", "mnt", &["--write-buffer-mib", "16"]).await?;
    let before = memory(mount.process.id())?;
    let written = Arc::new(AtomicUsize::new(0));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (path, written) = (mount.directory.join(format!("f{writer}")), Arc::clone(&written));
            tokio::task::spawn_blocking(move || -> Result<()> {
                let mut process = Command::new("python3")
                    .args(["-c", WRITER])
                    .arg(path)
                    .args([(writer * pieces).to_string(), pieces.to_string()])
                    .stdout(Stdio::piped())
                    .spawn()?;
                for line in BufReader::new(process.stdout.take().context("its output")?).lines() {
                    line?;
                    written.fetch_add(1, Ordering::Relaxed);
                }
                ensure!(process.wait()?.success(), "a writer failed");
                Ok(())
            })
        })
        .collect();
    wait_until("the first megabytes", DEADLINE, async || written.load(Ordering::Relaxed) >= 20).await?;
    cluster.kill("dev")?;
    // While the store is down, the writers can only fill the 16 MiB write buffer. In addition, each writer may complete
    // the piece that it is writing.
    let last = written.load(Ordering::Relaxed) + 16 + WRITERS;
    let began = Instant::now();
    while began.elapsed() < outage {
        tokio::time::sleep(Duration::from_millis(200)).await;
        ensure!(written.load(Ordering::Relaxed) <= last, "writers did not block while the store was down");
        let used = memory(mount.process.id())?.saturating_sub(before);
        // 64 MiB covers the write buffer, plus the overhead of the allocator and of pending FUSE requests.
        ensure!(used <= 64 * MIB, "the mount has taken {} MiB", used / MIB);
    }
    cluster.spawn("dev")?;
    cluster.wait_ready().await?;
    for writer in writers {
        writer.await??;
    }
    for writer in 0..WRITERS {
        let stored = s3.get("disk", &format!("f{writer}")).await?.context("a file that was synced")?;
        let is_whole = stored.chunks(MIB).enumerate().all(|(piece, bytes)| {
            bytes.len() == MIB && bytes.iter().all(|byte| *byte == (writer * pieces + piece) as u8)
        });
        ensure!(stored.len() == pieces * MIB && is_whole, "f{writer} has wrong content");
    }
    check_whole_budget(&cluster, &mount).await?;
    mount.stop().await
}

/// A Python process whose working directory is a mount. It executes the lines that the test sends, one at a time.
struct Program {
    process: tokio::process::Child,
    done: Lines<tokio::io::BufReader<tokio::process::ChildStdout>>,
}

impl Program {
    fn start(mount: &Mount) -> Result<Self> {
        let script = "import os, sys\nM = 1 << 20\nfor line in sys.stdin:\n    exec(line)\n    print(flush=True)";
        let mut command = tokio::process::Command::new("python3");
        command.args(["-c", script]).current_dir(&mount.directory).kill_on_drop(true);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let done = tokio::io::BufReader::new(process.stdout.take().context("its output")?).lines();
        Ok(Self { process, done })
    }

    async fn begin(&mut self, line: &str) -> Result<()> {
        Ok(self.process.stdin.as_mut().context("its input")?.write_all(format!("{line}\n").as_bytes()).await?)
    }

    async fn run(&mut self, line: &str) -> Result<()> {
        self.begin(line).await?;
        let done = tokio::time::timeout(DEADLINE, self.done.next_line()).await;
        done.with_context(|| format!("{line} timed out"))??.map(drop).with_context(|| format!("{line} failed"))
    }
}

/// Checks that no part of the 16 MiB write buffer has leaked. The buffer has room for two parts of multipart uploads,
/// and each file that is being written reserves room for one part. So a write to each of two files must succeed even
/// while the store is suspended with SIGSTOP, when no upload can free memory.
async fn check_whole_budget(cluster: &Cluster, mount: &Mount) -> Result<()> {
    let mut program = Program::start(mount)?;
    program.run("one, other = (open(name, 'wb', 0) for name in ('one', 'other'))").await?;
    cluster.freeze("dev")?;
    let written = program.run("one.write(bytes(M)); other.write(bytes(M))").await;
    cluster.thaw("dev")?;
    written.context("a reservation was not released")?;
    program.run("one.close(); other.close()").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_write_buffer_does_not_leak_after_a_kill_a_truncation_or_an_unmount() -> Result<()> {
    if let Some(why) = lacking() {
        skipped("the_write_buffer_does_not_leak_after_a_kill_a_truncation_or_an_unmount", &why);
        return Ok(());
    }
    let cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("disk").await?;
    let has = async |key: &str, mib: usize| {
        let stored = s3.get("disk", key).await?.with_context(|| format!("{key} is missing"))?;
        ensure!(stored.len() == mib * MIB && stored.iter().all(|byte| *byte == b'x'), "{key}: {}", stored.len());
        Ok(())
    };
    let start = async || Mount::start(&cluster, "disk", "mnt", &["--write-buffer-mib", "16"]).await;
    let mount = start().await?;

    // Kill a writer while some parts of its file are buffered in memory and others are being uploaded.
    let mut program = Program::start(&mount)?;
    program.run("file = open('killed', 'wb', 0); file.write(b'x' * 12 * M)").await?;
    cluster.freeze("dev")?;
    program.begin("file.write(b'x' * 64 * M)").await?;
    program.process.start_kill()?;
    cluster.thaw("dev")?;
    program.process.wait().await?;
    check_whole_budget(&cluster, &mount).await?;

    let mut program = Program::start(&mount)?;
    program.run("file = open('cut', 'wb', 0); file.write(b'x' * 20 * M); file.truncate(3 * M); file.close()").await?;
    has("cut", 3).await?;
    check_whole_budget(&cluster, &mount).await?;

    // Stop the mount gracefully. A writer with an open file can still finish.
    program.run("file = open('unmounted', 'wb', 0); file.write(b'x' * 12 * M)").await?;
    let directory = mount.directory.clone();
    let finishing = async move {
        wait_until("the unmount", DEADLINE, async || !is_mounted(&directory)).await?;
        program.run("file.write(b'x' * 20 * M); file.close(); os.chdir('/')").await
    };
    tokio::try_join!(mount.stop(), finishing)?;
    has("unmounted", 32).await?;

    // Kill the mount. The synced data must be stored, and the writer's next fsync must fail.
    let mount = start().await?;
    let mut program = Program::start(&mount)?;
    program.run("file = open('crashed', 'wb', 0); file.write(b'x' * 20 * M); os.fsync(file.fileno())").await?;
    program.run("file.write(b'x' * 6 * M)").await?;
    drop(mount);
    ensure!(program.run("os.fsync(file.fileno())").await.is_err(), "bytes that are lost were reported as durable");
    has("crashed", 20).await?;
    let mount = start().await?;
    check_whole_budget(&cluster, &mount).await?;
    mount.stop().await
}
