"""Runs common programs on a mounted bucket: git, make, rsync, SQLite, tar, vim and fio.

The files that they write are read back through S3 and through a mount in another datacenter. A test is skipped if its
program is not installed. All tests are skipped if FUSE is missing. Individual operations and failures are tested in
tests/tests/gateways/mount.rs.

With FULL=1, the tests also compare the speed of a mount with rclone, and measure how long it takes to list many files.
"""

import errno
import fcntl
import json
import os
import select
import signal
import sqlite3
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from conftest import KEYS, MIB, fresh_name
from test_tools import run, tool

DEADLINE_S = 60
CACHED_S = 1.2  # longer than the kernel keeps attributes
GIB = 1024 * MIB

pytestmark = pytest.mark.skipif(not os.access("/dev/fuse", os.W_OK), reason="FUSE is missing")


class Mount:
    """A bucket that is mounted by a `meridian mount` child process."""

    def __init__(self, cluster, source, directory, *words):
        directory.mkdir(exist_ok=True)
        self.directory = directory
        env = {**os.environ, "MERIDIAN_ACCESS_KEY": KEYS["ann"][0], "MERIDIAN_SECRET_KEY": KEYS["ann"][1]}
        line = [cluster.program, "mount", source, directory, "--ready-file", cluster.ready_file, *words]
        self.process = subprocess.Popen([str(word) for word in line], env=env, stdout=subprocess.PIPE)
        assert select.select([self.process.stdout], [], [], DEADLINE_S)[0], "timed out waiting until it is mounted"
        assert self.process.stdout.readline().startswith(b"mounted")

    def wait(self, what, is_true):
        deadline = time.monotonic() + DEADLINE_S
        while not is_true():
            assert time.monotonic() < deadline, f"timed out waiting until {what}"
            time.sleep(0.02)

    def stop(self):
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            self.wait("everything is stored", lambda: self.process.poll() is not None)
        assert self.process.returncode == 0

    def __enter__(self):
        return self.directory

    def __exit__(self, *_):
        self.stop()


@pytest.fixture
def disk(cluster, bucket, tmp_path):
    """The test's bucket, mounted in dc-a."""
    cluster.settle()  # wait until every datacenter knows the bucket
    with Mount(cluster, bucket, tmp_path / "disk", "--datacenter", "dc-a") as directory:
        yield directory


@pytest.fixture
def elsewhere(cluster, bucket, tmp_path):
    """Yields a function that waits for replication and then mounts the test's bucket in dc-b."""
    mounts = []

    def mount():
        cluster.settle()
        mounts.append(Mount(cluster, bucket, tmp_path / "elsewhere", "--datacenter", "dc-b"))
        return mounts[-1].directory

    yield mount
    for made in mounts:
        made.stop()


@pytest.fixture
def project(tmp_path):
    """A git repository that contains a C program with several source files."""
    root = tmp_path / "project"
    (root / "src").mkdir(parents=True)
    numbers = range(8)
    for number in numbers:
        function = f"int part{number}(void) {{ return {number}; }}"
        (root / f"src/part{number}.c").write_text(f'#include "parts.h"\n{function}\n')
    (root / "src/parts.h").write_text("".join(f"int part{number}(void);\n" for number in numbers))
    total = " + ".join(f"part{number}()" for number in numbers)
    main = f'int main(void) {{ printf("%d\\n", {total}); }}'
    (root / "src/main.c").write_text(f'#include <stdio.h>\n#include "parts.h"\n{main}\n')
    (root / "Makefile").write_text(
        "objects = $(patsubst %.c,%.o,$(wildcard src/*.c))\n"
        "sum: $(objects)\n\t$(CC) -o $@ $^\n"
        "$(objects): src/parts.h\n"
    )
    (root / "configure").write_text("#!/bin/sh\nexit 0\n")
    (root / "configure").chmod(0o755)
    (root / "latest").symlink_to("src/main.c")
    git = [tool("git"), "-C", root, "-c", "user.name=Ann", "-c", "user.email=ann@example.com"]
    for words in (["init", "-q", "--template="], ["add", "."], ["commit", "-q", "-m", "A program"]):
        run(*git, *words)
    return root


@pytest.mark.integration
def test_a_project_is_cloned_built_and_changed(disk, elsewhere, project, s3, bucket):
    here = disk / "clone"
    run(tool("git"), "clone", "-q", "--template=", project, here)
    run(tool("make"), "-C", here)
    assert run(here / "sum").stdout == "28\n"
    assert "up to date" in run(tool("make"), "-C", here).stdout, "the files did not keep their modification times"
    part = here / "src/part1.c"
    part.write_text(part.read_text().replace("return 1;", "return 11;"))
    run(tool("make"), "-C", here)
    assert run(here / "sum").stdout == "38\n"
    git = [tool("git"), "-C", here, "-c", "user.name=Ann", "-c", "user.email=ann@example.com"]
    assert run(*git, "status", "--porcelain", "--untracked-files=no").stdout == " M src/part1.c\n"
    run(*git, "commit", "-q", "-a", "-m", "More")
    run(*git, "gc", "-q")
    run(*git, "fsck", "--full", "--strict")
    assert (here / "latest").readlink() == Path("src/main.c")

    assert b"return 11;" in s3.get_object(Bucket=bucket, Key="clone/src/part1.c")["Body"].read()
    there = elsewhere() / "clone"
    assert run(there / "sum").stdout == "38\n"
    safe = ["-c", f"safe.directory={there}"]
    assert run(tool("git"), *safe, "-C", there, "log", "--format=%s").stdout == "More\nA program\n"
    assert run(tool("git"), *safe, "-C", there, "fsck", "--full").returncode == 0


@pytest.mark.integration
def test_rsync_and_tar_keep_every_attribute(disk, elsewhere, project, tmp_path):
    (project / "large").write_bytes(os.urandom(17 * MIB))
    (project / "old").write_text("old")
    os.utime(project / "old", ns=(1, 987654321_123456789))
    (project / "private").mkdir(mode=0o700)
    run(tool("rsync"), "-a", f"{project}/", disk / "copy/")
    compare = [tool("rsync"), "-a", "--checksum", "--dry-run", "--itemize-changes", "--delete"]
    assert run(*compare, f"{project}/", disk / "copy/").stdout == ""
    there = elsewhere() / "copy"
    run(tool("rsync"), "-a", f"{there}/", tmp_path / "back/")
    assert run(*compare, f"{project}/", tmp_path / "back/").stdout == ""

    run(tool("tar"), "-C", project, "-cf", disk / "project.tar", ".")
    (disk / "unpacked").mkdir()
    run(tool("tar"), "-C", disk / "unpacked", "-xpf", disk / "project.tar")
    assert run(*compare, "--omit-dir-times", f"{project}/", disk / "unpacked/").stdout == ""


def test_sqlite_in_rollback_mode(disk, elsewhere):
    path = disk / "store.db"
    with sqlite3.connect(path) as one:
        assert one.execute("PRAGMA journal_mode=DELETE").fetchone() == ("delete",)
        one.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, text TEXT)")
    with sqlite3.connect(path, timeout=30) as other:
        for round_ in range(20):
            with one if round_ % 2 else other as writer:
                writer.executemany("INSERT INTO t (text) VALUES (?)", [(f"{round_}-{row}" * 20,) for row in range(50)])
        with pytest.raises(ZeroDivisionError), one:
            one.execute("DELETE FROM t")
            raise ZeroDivisionError
        assert other.execute("SELECT count(*) FROM t").fetchone() == (1000,), "the delete was not rolled back"
        assert other.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    one.close()
    other.close()
    with sqlite3.connect(elsewhere() / "store.db") as there:
        assert there.execute("SELECT count(*) FROM t").fetchone() == (1000,)
        assert there.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    there.close()


def test_a_lock_holds_in_another_datacenter(cluster, bucket, disk, tmp_path):
    """Each holder reads what the one before has written."""
    (disk / "counter").write_bytes(b"0000")
    cluster.settle()

    def count(directory):
        for _ in range(10):
            with open(directory / "counter", "r+b", buffering=0) as file:
                fcntl.lockf(file, fcntl.LOCK_EX)
                os.pwrite(file.fileno(), b"%04d" % (int(os.pread(file.fileno(), 4, 0)) + 1), 0)

    with Mount(cluster, bucket, tmp_path / "far", "--datacenter", "dc-b") as far, ThreadPoolExecutor(2) as pool:
        list(pool.map(count, [disk, far]))
        with open(far / "counter", "rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH)
            assert file.read() == b"0020"


@pytest.mark.parametrize("datacenter", ["dc-a", "dc-b"])
def test_sqlite_is_written_through_two_mounts(cluster, bucket, disk, tmp_path, datacenter):
    with Mount(cluster, bucket, tmp_path / "second", "--datacenter", datacenter) as second:
        one = sqlite3.connect(disk / "store.db")
        one.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, text TEXT)")
        cluster.settle()
        other = sqlite3.connect(second / "store.db")
        try:
            for round_ in range(10):
                with one if round_ % 2 else other as writer:
                    writer.executemany("INSERT INTO t (text) VALUES (?)", [("x" * 200,)] * 50)
            for reader in (one, other):
                assert reader.execute("SELECT count(*) FROM t").fetchone() == (500,)
                assert reader.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        finally:
            one.close()
            other.close()


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_rename_copies_no_bytes_in_the_datacenter_that_wrote_the_file(disk, elsewhere, s3, bucket, is_encrypted):
    if is_encrypted:
        rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
        s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration={"Rules": [rule]})
    data = os.urandom(17 * MIB)
    (disk / "old").write_bytes(data)
    (disk / "old").chmod(0o600)
    (disk / "old").rename(disk / "new")
    assert s3.head_object(Bucket=bucket, Key="new")["ETag"].endswith('-3"'), "the rename copied the bytes"
    there = elsewhere()
    (there / "new").rename(there / "copied")
    assert (os.listdir(there), (there / "copied").stat().st_mode & 0o777) == (["copied"], 0o600)
    assert (there / "copied").read_bytes() == data


def append(path, data):
    with open(path, "ab") as file:
        file.write(data)


def test_an_open_file_keeps_its_version(disk, s3, bucket):
    size = 32 * MIB
    s3.put_object(Bucket=bucket, Key="file", Body=b"A" * size)
    with open(disk / "file", "rb", buffering=0) as old:
        seen = old.read(MIB)
        s3.put_object(Bucket=bucket, Key="file", Body=b"B" * size)
        # The second reader fills the kernel's cache with the new version.
        assert (disk / "file").read_bytes().count(b"B") == size
        try:
            while piece := old.read(MIB):
                seen += piece
            assert len(seen) == size
        except OSError as error:
            assert error.errno in (errno.ESTALE, errno.EIO)
        assert seen.count(b"B") == 0


def test_writes_of_two_mounts_are_merged_or_refused(cluster, bucket, disk, s3, tmp_path):
    def lines(place):
        written = [f"{place.name}-{number}\n".encode() for number in range(10)]
        for line in written:
            append(place / "log", line)
        return written

    with Mount(cluster, bucket, tmp_path / "second", "--datacenter", "dc-a") as second:
        append(disk / "log", b"start\n")
        with ThreadPoolExecutor(2) as pool:
            expected = sum(pool.map(lines, [disk, second]), [b"start\n"])
        with open(disk / "log", "ab", buffering=0) as service:
            append(second / "log", b"job\n")
            service.write(b"service\n")
        stored = s3.get_object(Bucket=bucket, Key="log")["Body"].read()
        assert sorted(stored.splitlines(keepends=True)) == sorted([*expected, b"job\n", b"service\n"])

        with pytest.raises(OSError) as refused, open(disk / "log", "r+b", buffering=0) as editor:
            append(second / "log", b"last\n")
            editor.write(b"START")
        assert refused.value.errno == errno.ESTALE
        assert (disk / "log").read_bytes() == stored + b"last\n"


@pytest.mark.parametrize("change", ["write", "append", "chmod", "truncate"])
def test_a_change_never_reaches_another_file_of_the_same_name(cluster, bucket, disk, s3, tmp_path, change):
    with Mount(cluster, bucket, tmp_path / "second", "--datacenter", "dc-a") as second:
        (disk / "file").write_bytes(b"same")
        file = os.open(disk / "file", os.O_WRONLY | (os.O_APPEND if change == "append" else 0))
        (second / "file").rename(second / "old")
        (second / "file").write_bytes(b"same")
        before = s3.head_object(Bucket=bucket, Key="file")
        steps = {"chmod": lambda: os.fchmod(file, 0o777), "truncate": lambda: os.ftruncate(file, 1)}
        for step in [steps.get(change, lambda: os.write(file, b"other")), lambda: os.close(file)]:
            try:
                step()
            except OSError as error:
                assert error.errno in (errno.ESTALE, errno.ENOENT)
        after = s3.head_object(Bucket=bucket, Key="file")
        assert (after["ETag"], after["Metadata"]) == (before["ETag"], before["Metadata"])


@pytest.mark.parametrize("is_closed", [True, False])
def test_a_mount_reports_a_lost_write_unless_close_has_reported_it(cluster, bucket, s3, tmp_path, is_closed):
    cluster.settle()
    s3.put_object(Bucket=bucket, Key="file", Body=b"first")
    mount = Mount(cluster, bucket, tmp_path / "disk", "--datacenter", "dc-a")
    file = os.open(mount.directory / "file", os.O_WRONLY)
    os.write(file, b"lost")
    s3.put_object(Bucket=bucket, Key="file", Body=b"second")
    if is_closed:
        with pytest.raises(OSError):
            os.close(file)
    mount.process.send_signal(signal.SIGTERM)
    assert mount.process.wait(DEADLINE_S) == (0 if is_closed else 1)
    if not is_closed:
        with pytest.raises(OSError):
            os.close(file)


@pytest.mark.parametrize("size", [9, 9 * MIB])
def test_a_rewrite_keeps_the_attributes_of_the_object(disk, s3, bucket, size):
    def attributes(key):
        head = s3.head_object(Bucket=bucket, Key=key)
        grants = s3.get_object_acl(Bucket=bucket, Key=key)["Grants"]
        tags = s3.get_object_tagging(Bucket=bucket, Key=key)["TagSet"]
        return {name: head.get(name) for name in headers}, head["Metadata"]["team"], grants, tags

    headers = {"ContentType": "text/x-page", "CacheControl": "max-age=9", "ServerSideEncryption": "aws:kms"}
    more = {"Tagging": "a=b", "ACL": "public-read", "Metadata": {"team": "web"}}
    s3.put_object(Bucket=bucket, Key="a.html", Body=bytes(size), **headers, **more)
    before, path = attributes("a.html"), disk / "a.html"
    for change in (
        lambda: append(path, b"more"),
        lambda: os.truncate(path, size),
        lambda: path.chmod(0o600),
        lambda: path.write_bytes(bytes(size + 1)),
    ):
        change()
        assert attributes("a.html") == before
    path.rename(disk / "b.html")
    assert attributes("b.html") == before
    (disk / "new.HTML").write_bytes(bytes(size))
    assert s3.head_object(Bucket=bucket, Key="new.HTML")["ContentType"] == "text/html"


def deny(s3, bucket, action, keys, **more):
    statement = {"Effect": "Deny", "Principal": "*", "Action": action, "Resource": f"arn:aws:s3:::{bucket}{keys}"}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement | more]}))


def test_policies_see_the_attributes_that_a_rewrite_keeps(cluster, disk, s3, bucket):
    s3.put_object(Bucket=bucket, Key="secret", Body=b"a", ServerSideEncryption="AES256")
    s3.put_object(Bucket=bucket, Key="public", Body=b"a", ACL="public-read")
    deny(s3, bucket, "s3:PutObject", "/*", Condition={"Null": {"s3:x-amz-server-side-encryption": "true"}})
    cluster.settle()
    append(disk / "secret", b"b")
    deny(s3, bucket, "s3:PutObject", "/*", Condition={"StringEquals": {"s3:x-amz-acl": "public-read"}})
    cluster.settle()
    with pytest.raises(PermissionError):
        append(disk / "public", b"b")
    assert [s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in ("secret", "public")] == [b"ab", b"a"]


def test_a_refused_rename_leaves_the_directory_whole(cluster, disk, s3, bucket):
    keys = [f"old/{name}" for name in "abcdef"]
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    deny(s3, bucket, "s3:DeleteObject", "/old/d")
    cluster.settle()
    with pytest.raises(PermissionError):
        (disk / "old").rename(disk / "new")
    s3.delete_bucket_policy(Bucket=bucket)
    assert [found["Key"] for found in s3.list_objects_v2(Bucket=bucket)["Contents"]] == keys


def test_a_prefix_is_mounted_without_the_right_to_list_the_bucket(cluster, s3, bucket, tmp_path):
    s3.put_object(Bucket=bucket, Key="home/old", Body=b"x")
    deny(s3, bucket, "s3:ListBucket", "", Condition={"StringNotLike": {"s3:prefix": "home/*"}})
    cluster.settle()
    with Mount(cluster, f"{bucket}/home", tmp_path / "home", "--datacenter", "dc-a") as home:
        (home / "old").rename(home / "new")
        assert os.listdir(home) == ["new"] and os.statvfs(home).f_bfree > 0
    s3.delete_bucket_policy(Bucket=bucket)


def test_attributes_follow_posix(disk):
    group = 4242 if os.getuid() == 0 else os.getgid()
    (disk / "shared").mkdir()
    os.chown(disk / "shared", -1, group)
    (disk / "shared").chmod(0o2775)
    (disk / "shared/sub").mkdir()
    (disk / "shared/file").touch()
    file, sub = (disk / "shared/file").stat(), (disk / "shared/sub").stat()
    assert (file.st_gid, sub.st_gid, sub.st_mode & 0o2000) == (group, group, 0o2000)
    modified = (disk / "shared").stat().st_mtime_ns
    (disk / "shared").chmod(0o775)
    assert (disk / "shared").stat().st_mtime_ns == modified
    with open(disk / "shared/file") as opened:
        (disk / "shared/file").unlink()
        assert os.fstat(opened.fileno()).st_nlink == 0


def test_the_fstab_mount_helper_exits_once_the_bucket_is_mounted(cluster, bucket, s3, tmp_path):
    s3.put_object(Bucket=bucket, Key="a", Body=b"bytes")
    cluster.settle()
    helper, directory = tmp_path / "mount.meridian", tmp_path / "disk"
    helper.symlink_to(cluster.program)
    directory.mkdir()
    env = {**os.environ, "MERIDIAN_ACCESS_KEY": KEYS["ann"][0], "MERIDIAN_SECRET_KEY": KEYS["ann"][1]}
    options = ["-o", f"rw,_netdev,noatime,ready_file={cluster.ready_file},write-buffer-mib=32"]
    assert subprocess.run([helper, "no-such-bucket", directory, *options], env=env, timeout=DEADLINE_S).returncode == 2
    subprocess.run([helper, bucket, directory, *options], env=env, timeout=DEADLINE_S, check=True)
    try:
        assert (directory / "a").read_bytes() == b"bytes"
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can hide a device")
def test_a_missing_fuse_device_is_explained(cluster, tmp_path):
    script = 'mount -t tmpfs none /dev || exit 77; exec "$0" mount photos "$1"'
    ran = subprocess.run(["unshare", "--mount", "sh", "-c", script, cluster.program, tmp_path], capture_output=True)
    if ran.returncode == 77 or ran.stderr.startswith(b"unshare:"):
        pytest.skip("mount namespaces are not available")
    assert ran.returncode == 2 and b"/dev/fuse is missing: run `modprobe fuse`" in ran.stderr, ran


@pytest.mark.integration
def test_vim_replaces_a_file(disk, elsewhere, s3, bucket):
    (disk / "letter.txt").write_text("Dear Ann\n" * 1000)
    (disk / "letter.txt").chmod(0o640)
    commands = [word for command in ("set backup backupskip=", "%s/Ann/Bob/", "wq") for word in ("-c", command)]
    environment = {"HOME": str(disk), "TERM": "dumb"}
    run(tool("vim"), "-es", "-u", "NONE", "-N", *commands, disk / "letter.txt", env=environment)
    assert s3.get_object(Bucket=bucket, Key="letter.txt")["Body"].read() == b"Dear Bob\n" * 1000
    assert (disk / "letter.txt").stat().st_mode & 0o777 == 0o640
    assert (disk / "letter.txt~").read_text() == "Dear Ann\n" * 1000
    assert (elsewhere() / "letter.txt").read_text() == "Dear Bob\n" * 1000


@pytest.mark.integration
def test_fio_verifies_its_random_writes(disk, elsewhere):
    size = 1024 if os.environ.get("FULL") == "1" else 48
    write = ["--rw=randwrite", "--bs=4k-64k", f"--size={size}m", "--ioengine=psync", "--end_fsync=1", "--randseed=7"]
    verify = ["--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0"]
    run(tool("fio"), "--name=verify", f"--directory={disk}", *write, *verify, timeout=1500)
    run("cmp", disk / "verify.0.0", elsewhere() / "verify.0.0", timeout=600)


@pytest.mark.slow
@pytest.mark.integration
def test_a_large_file_is_transferred_about_as_fast_as_with_rclone(cluster, bucket, tmp_path):
    """rclone and the mount take turns at writing and reading 1 GiB. Each mount begins with an empty cache."""
    keys = KEYS["ann"]
    remote = {
        "TYPE": "s3",
        "PROVIDER": "Other",
        "ENDPOINT": cluster.datacenters["dc-a"]["s3"],
        "REGION": "dc-a",
        "ACCESS_KEY_ID": keys[0],
        "SECRET_ACCESS_KEY": keys[1],
    }
    env = {"RCLONE_CONFIG": "/nonexistent", **{f"RCLONE_CONFIG_M_{name}": value for name, value in remote.items()}}
    source, target = tmp_path / "source", tmp_path / "target"
    source.write_bytes(os.urandom(GIB))
    times = {}

    def measure(what, *words):
        cluster.settle()
        began = time.monotonic()
        run(*words, env=env, timeout=900)
        times.setdefault(what, []).append(time.monotonic() - began)

    for turn in range(3):
        measure("rclone write", tool("rclone"), "copyto", source, f"m:{bucket}/rclone{turn}")
        with Mount(cluster, bucket, tmp_path / "disk", "--datacenter", "dc-a") as disk:
            measure("mount write", "dd", f"if={source}", f"of={disk}/mount{turn}", "bs=1M", "conv=fsync", "status=none")
    run("sync")  # Otherwise the kernel writes the source file to the disk during some of the reads.
    # Reads are shorter than writes and their times vary more, so they are measured more often. `target` is deleted
    # after each read, because overwriting an existing file would slow down the next reader.
    for _ in range(9):
        measure("rclone read", tool("rclone"), "copyto", f"m:{bucket}/mount0", target)
        target.unlink()
        with Mount(cluster, bucket, tmp_path / "disk", "--datacenter", "dc-a") as disk:
            measure("mount read", "dd", f"if={disk}/mount0", f"of={target}", "bs=1M", "status=none")
        run("cmp", source, target)
        target.unlink()
    speed = {what: GIB / MIB / statistics.median(took) for what, took in times.items()}
    print({what: f"{found:.0f} MiB/s" for what, found in speed.items()}, times)
    # Writes have reached 1.4, and reads 0.7 to 0.9 (docs/development/performance.md#tests-of-speed).
    assert speed["mount write"] >= 0.9 * speed["rclone write"]
    assert speed["mount read"] >= 0.6 * speed["rclone read"]


@pytest.mark.slow
@pytest.mark.integration
def test_many_files_are_listed_quickly(cluster, bucket, tmp_path):
    keys = KEYS["ann"]
    for number in range(100):
        folder = tmp_path / f"tree/{number}"
        folder.mkdir(parents=True)
        for file in range(10_000 if number == 0 else 1000):
            (folder / str(file)).touch()
    endpoint = cluster.datacenters["dc-a"]["s3"]
    settings = f"access_key_id={keys[0]},secret_access_key={keys[1]},region=dc-a,endpoint='{endpoint}'"
    target = f":s3,provider=Other,{settings}:{bucket}"
    at_once = ["--transfers", "32", "--checkers", "32", "--no-traverse"]
    run(tool("rclone"), "copy", *at_once, tmp_path / "tree", target, timeout=1500)
    cluster.settle()
    ls_s, find_s = [], []
    for _ in range(5):  # each mount begins with empty caches
        with Mount(cluster, bucket, tmp_path / "disk", "--datacenter", "dc-a") as disk:
            began = time.monotonic()
            assert len(run("ls", "-l", disk / "0").stdout.splitlines()) == 10_001
            listed = time.monotonic()
            assert len(run("find", disk).stdout.splitlines()) == 1 + 100 + 10_000 + 99 * 1000
            ls_s.append(round(listed - began, 2))
            find_s.append(round(time.monotonic() - listed, 2))
    print(f"ls -l of 10,000 files: {ls_s} s, find of 109,000 files: {find_s} s")
    assert statistics.median(ls_s) < 1 and statistics.median(find_s) < 15


def test_inode_numbers_are_the_same_in_every_mount(disk, elsewhere, s3, bucket):
    s3.put_object(Bucket=bucket, Key="d/from-s3", Body=b"a")
    (disk / "first").write_text("b")
    numbers = [(disk / name).stat().st_ino for name in ("d", "d/from-s3", "first")]
    (disk / "first").rename(disk / "second")
    (disk / "d/from-s3").write_text("c")
    other = elsewhere()
    assert [(other / name).stat().st_ino for name in ("second", "d/from-s3", "d")] == numbers[::-1]


def test_a_listing_has_the_inode_numbers_of_its_files(disk, s3, bucket):
    (disk / "d").mkdir()
    (disk / "d/original").write_text("a")
    s3.copy_object(Bucket=bucket, Key="d/z-copy", CopySource=f"{bucket}/d/original")
    with ThreadPoolExecutor(8) as pool:  # more entries than one reply has room for
        list(pool.map(lambda number: s3.put_object(Bucket=bucket, Key=f"d/{number:0200}"), range(150)))
    listed = {entry.name: entry.inode() for entry in os.scandir(disk / "d")}
    time.sleep(CACHED_S)
    assert len(set(listed.values())) == 152
    assert listed == {name: (disk / "d" / name).stat().st_ino for name in listed}


def versions(s3, bucket, prefix):
    listing = s3.list_object_versions(Bucket=bucket, Prefix=prefix)
    return [entry.get("Size") for entry in listing.get("Versions", []) + listing.get("DeleteMarkers", [])]


def test_a_new_file_has_one_version_and_locks_have_none(disk, s3, versioned, tmp_path):
    (tmp_path / "source").write_text("four")
    ways = {
        "opened": 'python3 -c \'open("opened", "w").write("four")\'',
        "copied": f"cp {tmp_path}/source copied",
        "printed": "printf four > printed",
        "redirected": f"cat {tmp_path}/source > redirected",
        "unpacked": f"tar -C {tmp_path} --transform s/source/unpacked/ -c source | tar -x",
    }
    for name, line in ways.items():
        subprocess.run(["bash", "-ec", line], cwd=disk, check=True)
        assert versions(s3, versioned, name) == [4], name
    subprocess.run(["bash", "-ec", ": > empty"], cwd=disk, check=True)
    assert versions(s3, versioned, "empty") == [0]
    assert versions(s3, versioned, ".meridian/") == []
    with open(disk / "opened", "r+") as file:
        for step in [fcntl.LOCK_EX, fcntl.LOCK_UN] * 3:
            fcntl.lockf(file, step)
    (disk / "d").mkdir()
    (disk / "d/file").write_text("a")
    (disk / "d").rename(disk / "e")
    assert len(versions(s3, versioned, ".meridian/")) == 1


def test_a_file_that_is_not_stored_yet_exists_in_its_mount(cluster, disk, s3, bucket, tmp_path):
    with Mount(cluster, bucket, tmp_path / "second", "--datacenter", "dc-a") as second:
        (disk / "d").mkdir()
        with open(disk / "d/new", "xb", buffering=0) as file:
            file.write(b"first")
            assert versions(s3, bucket, "d/new") == []
            assert os.listdir(disk / "d") == ["new"] and (disk / "d/new").stat().st_size == 5
            with pytest.raises(OSError) as refused:
                (disk / "d").rmdir()
            assert refused.value.errno == errno.ENOTEMPTY
            with pytest.raises(FileExistsError):
                open(second / "d/new", "x").close()
        assert (second / "d/new").read_bytes() == b"first"
        (second / "d/new").unlink()
        open(second / "d/new", "x").close()
        # Two programs that create a lock file at the same time have the same file.
        with open(disk / "lock", "w") as one, open(second / "lock", "w") as other:
            fcntl.lockf(one, fcntl.LOCK_EX)
            with pytest.raises(BlockingIOError):
                fcntl.lockf(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        deny(s3, bucket, "s3:PutObject", "/denied")
        with pytest.raises(PermissionError):
            os.open(disk / "denied", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        s3.delete_bucket_policy(Bucket=bucket)


def test_a_program_learns_that_its_lock_is_lost(cluster, bucket, disk, tmp_path):
    """The mount is paused for longer than its lease, like a laptop whose lid is closed."""
    (disk / "shared").write_bytes(b"first")
    mount = Mount(cluster, bucket, tmp_path / "paused", "--datacenter", "dc-a")
    with mount as paused:
        handle = os.open(paused / "shared", os.O_RDWR)
        fcntl.lockf(handle, fcntl.LOCK_EX)
        os.pwrite(handle, b"stale", 0)
        mount.process.send_signal(signal.SIGSTOP)
        with open(disk / "shared", "r+b", buffering=0) as other:
            try:
                fcntl.lockf(other, fcntl.LOCK_EX)
            finally:
                mount.process.send_signal(signal.SIGCONT)
            for step in [lambda: os.fsync(handle), lambda: os.pwrite(handle, b"x", 0), lambda: os.close(handle)]:
                with pytest.raises(OSError) as failure:
                    step()
                assert failure.value.errno == errno.EIO
            other.write(b"newer")
        assert (paused / "shared").read_bytes() == b"newer"


def test_whatever_is_removed_keeps_its_attributes_while_it_is_open(disk):
    makers = {"folder": os.mkdir, "pipe": os.mkfifo, "file": Path.touch, "link": lambda path: os.symlink("a", path)}
    handles = {}
    for name, make in makers.items():
        make(disk / name)
        handles[name] = os.open(disk / name, os.O_PATH | os.O_NOFOLLOW)
    before = {name: os.fstat(handle).st_mode for name, handle in handles.items()}
    for name in makers:
        (os.rmdir if name == "folder" else os.unlink)(disk / name)
    time.sleep(CACHED_S)
    try:
        assert {name: os.fstat(handle).st_mode for name, handle in handles.items()} == before
        assert {os.fstat(handle).st_nlink for handle in handles.values()} == {0}
    finally:
        for handle in handles.values():
            os.close(handle)


def test_every_change_sets_its_times(disk):
    def while_open(change):
        def changed(path):
            with open(path, "r+") as file:
                change(file.fileno())

        return changed

    writes = [lambda path: open(path, "w").close(), lambda path: os.truncate(path, 0)]
    writes += [while_open(lambda file: os.ftruncate(file, 0))]
    others = [lambda it: os.setxattr(it, "user.b", b"1"), lambda it: os.removexattr(it, "user.a")]
    others += [lambda it: os.chmod(it, 0o600)]
    changes = {disk / str(at): change for at, change in enumerate([*writes, *others, *map(while_open, others)])}
    for path in changes:
        path.touch()
        os.setxattr(path, "user.a", b"1")
        os.utime(path, (5, 5))
    before = {path: path.stat().st_ctime_ns for path in changes}
    for path, change in changes.items():
        change(path)
    time.sleep(CACHED_S)
    for path, change in changes.items():
        assert (path.stat().st_ctime_ns > before[path], path.stat().st_mtime > 5) == (True, change in writes), path
