"""`meridian vdisk` with QEMU, libnbd, fio and the kernel as its clients."""

import json
import os
import signal
import socket
import struct
import subprocess
import time
from pathlib import Path

import pytest
from conftest import fresh_name
from nodes import Nodes, eventually
from vdisks import DEADLINE_S, Vdisks, tool

MIB = 1 << 20


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("vdisks"), "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.start()
        yield nodes


@pytest.fixture
def vdisks(nodes, tmp_path):
    with Vdisks(nodes.directory / "ready.json", tmp_path) as vdisks:
        yield vdisks


@pytest.fixture
def disk(vdisks):
    return vdisks.run("create", fresh_name(), "--size", "64MiB")["name"]


def test_writes_and_holes_survive_a_kill_of_the_host(nodes, vdisks, disk):
    first = vdisks.attach(disk)
    assert os.stat(first.socket).st_mode & 0o777 == 0o600
    (export,) = json.loads(tool("nbdinfo", "--list", "--json", first.uri))["exports"]
    assert (export["export-name"], export["export-size"]) == (disk, 64 * MIB)
    assert all(export[f"can_{what}"] for what in ["flush", "fua", "trim", "zero", "multi_conn"])
    first.io("write -P 1 0 4M", "write -f -P 2 1001 13", "discard 1M 1M", "write -z 2M 1M", "flush")
    assert f"attached to {os.uname().nodename}" in nodes.cli("vdisk", "list")
    vdisks.fails("delete", disk)
    first.kill()
    second = vdisks.attach(disk, "--socket", first.socket)
    second.io("read -P 1 0 1001", "read -P 2 1001 13", "read -P 0 1M 2M", "read -P 1 3M 1M")
    extents = json.loads(tool("qemu-img", "map", "-f", "raw", "--output", "json", second.uri))
    assert [(extent["start"], extent["length"]) for extent in extents if extent["data"]] == [(0, MIB), (3 * MIB, MIB)]
    second.stop()
    assert vdisks.run("show", disk)["state"] == "detached" and not os.path.exists(second.socket)
    vdisks.run("delete", disk)
    assert disk not in [found["name"] for found in vdisks.run("list")]


def test_fio_verifies_its_writes_over_tcp_and_one_rest_port(nodes, vdisks, tmp_path):
    vdisks.run("create", "packed", "--size", "16MiB", "--compress", "--encrypt")
    rest = nodes.nodes["dc-a-2"]["rest"]
    attached = vdisks.attach("packed", "--listen", "127.0.0.1:0", "--memory-mib", 32, "--endpoint", rest)
    job = "--name=v --ioengine=nbd --rw=randwrite --bsrange=512-128k --iodepth=32 --verify=crc32c --size=16m"
    tool("fio", *job.split(), f"--uri={attached.uri}", cwd=tmp_path)


@pytest.mark.parametrize("command", [0, 1], ids=["read", "write"])
def test_a_stalled_client_does_not_stop_the_others(vdisks, disk, command):
    attached = vdisks.attach(disk, "--memory-mib", 32)
    with socket.socket(socket.AF_UNIX) as stalled:
        stalled.connect(attached.socket)
        stalled.sendall(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, 0))
        stalled.recv(28, socket.MSG_WAITALL)
        stalled.sendall(struct.pack(">IHHQQI", 0x25609513, 0, command, 7, 0, 16 << 20))
        attached.io("write -P 5 0 1M", "read -P 5 0 1M")


def test_a_refused_command_fences_no_host(vdisks, disk, tmp_path):
    attached = vdisks.attach(disk, "--host", "first")
    (tmp_path / "file").write_text("kept")
    assert "first" in vdisks.fails("attach", disk, "--listen", "127.0.0.1:0")
    assert "--snapshot" in vdisks.fails("attach", disk, "--listen", "127.0.0.1:0", "--read-only")
    assert "--allow-remote" in vdisks.fails("attach", disk, "--force", "--listen", "0.0.0.0:0")
    for target in [("--socket", attached.socket), ("--socket", tmp_path / "file"), ("--device", "/dev/sda")]:
        vdisks.fails("attach", disk, "--force", *target)
    vdisks.run("detach", disk, "--host", "second")
    attached.io("write -P 1 0 4k")
    assert (tmp_path / "file").read_text() == "kept"


def test_a_fenced_host_writes_nothing_and_exits(vdisks, disk):
    first = vdisks.attach(disk)
    first.io("write -P 1 0 8k")
    second = vdisks.attach(disk, command="migrate")
    first.io("write -P 9 0 8k", succeeds=False)
    assert second.ready["pause_ms"] > 0 and second.ready["generation"] > first.ready["generation"]
    second.io("write -P 2 4k 4k")
    third = vdisks.attach(disk, "--force")
    for fenced in (first, second):
        assert fenced.process.wait(DEADLINE_S) == 1 and "no longer served" in fenced.log.read_text()
    third.io("read -P 1 0 4k", "read -P 2 4k 4k", "write -P 3 0 4k")


def test_snapshots_clones_and_restores_keep_their_own_contents(vdisks, disk):
    attached = vdisks.attach(disk)
    attached.io("write -P 1 0 1M")
    vdisks.run("snapshot", "create", disk, "before")
    attached.io("write -P 2 0 2M")
    past = vdisks.attach(disk, "--snapshot", "before")
    past.io("read -P 1 0 1M", "read -P 0 1M 1M")
    past.io("write 0 4k", succeeds=False)
    vdisks.run("clone", disk, "of-past", "--snapshot", "before", "--size", "128MiB")
    vdisks.run("clone", disk, "of-present")
    vdisks.attach("of-past").io("read -P 1 0 1M", "write -P 3 0 4k", "write -P 3 127M 1M")
    vdisks.fails("restore", disk, "--to", "before")
    attached.stop()
    vdisks.run("restore", disk, "--to", "before", "--no-snapshot")
    restored = vdisks.attach(disk)
    restored.io("read -P 1 0 1M", "read -P 0 1M 1M")
    restored.stop()
    assert [found["name"] for found in vdisks.run("snapshot", "list", disk)] == ["before"]
    vdisks.run("snapshot", "delete", disk, "before")
    vdisks.run("delete", disk)
    vdisks.attach("of-present", "--read-only").io("read -P 2 0 2M")


def test_a_restore_can_be_undone_and_a_window_has_every_moment(vdisks, disk, tmp_path):
    def use(name, *commands, options=()):
        attached = vdisks.attach(name, *options)
        attached.io(*commands)
        attached.stop()

    def snapshots():
        return [found["name"] for found in vdisks.run("snapshot", "list", disk)]

    vdisks.run("set", disk, "--history", "1d")
    attached = vdisks.attach(disk)
    attached.io("write -P 1 0 4k")
    # The time of a snapshot lies between the two writes. Only the window keeps it afterwards.
    unix_ms = vdisks.run("snapshot", "create", disk, "clock")["created_unix_ms"]
    vdisks.run("snapshot", "delete", disk, "clock")
    good = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(unix_ms // 1000)) + f".{unix_ms % 1000:03}Z"
    attached.io("write -P 2 0 4k")
    assert "attached" in vdisks.fails("restore", disk, "--to", good)
    attached.stop()
    assert "history of the bucket begins" in vdisks.fails("restore", disk, "--to", "2025-01-01T00:00:00Z")
    use(disk, "read -P 1 0 4k", options=["--snapshot", good])
    vdisks.run("clone", disk, "of-a-time", "--snapshot", good)
    use("of-a-time", "read -P 1 0 4k")
    vdisks.run("export", disk, tmp_path / "good", "--snapshot", good)
    assert (tmp_path / "good").read_bytes()[:4097] == bytes([1]) * 4096 + bytes(1)
    assert snapshots() == [], "refusals and reads leave no snapshot"

    undo = vdisks.run("restore", disk, "--to", good)["undo"]
    use(disk, "read -P 1 0 4k")
    assert [name.split("-")[0] for name in snapshots()] == ["at", "undo"]
    assert vdisks.run("restore", disk, "--to", undo)["undo"] != undo
    use(disk, "read -P 2 0 4k")


def test_images_stay_sparse_and_overwrite_nothing(vdisks, tmp_path):
    image, copy = tmp_path / "image", tmp_path / "copy"
    with open(image, "wb") as file:
        for offset, length in [(MIB, 3 * MIB), (60 * MIB, 1000)]:
            file.seek(offset)
            file.write(os.urandom(length))
    # This is what an interrupted import leaves.
    vdisks.run("create", "imported", "--size", 60 * MIB + 4096)
    interrupted = vdisks.attach("imported", "--host", "unfinished-import")
    interrupted.io("write -P 9 30M 4k")
    interrupted.kill()
    assert "not complete" in vdisks.fails("export", "imported", copy)
    assert "not complete" in vdisks.fails("attach", "imported", "--force", "--listen", "127.0.0.1:0")
    assert vdisks.run("import", "imported", image)["state"] == "detached"
    assert "exists" in vdisks.fails("import", "imported", image)
    tool("qemu-img", "compare", "-f", "raw", "-F", "raw", image, vdisks.attach("imported").uri)
    vdisks.run("export", "imported", copy)
    assert copy.read_bytes() == image.read_bytes() + bytes(3096) and copy.stat().st_blocks * 512 < 4 * MIB
    assert "exists" in vdisks.fails("export", "imported", copy)
    assert vdisks.run("snapshot", "list", "imported") == []
    tool("qemu-img", "create", "-f", "qcow2", tmp_path / "other", "1M")
    assert "qemu-img convert" in vdisks.fails("import", "other", tmp_path / "other")


@pytest.mark.skipif(os.geteuid() != 0 or not os.path.exists("/dev/loop-control"), reason="needs root and loop devices")
def test_a_device_grows_is_flushed_and_never_shows_another_disk(vdisks, disk):
    first = vdisks.attach(disk, "--device", "auto")
    tool("mkfs.ext4", "-q", first.uri)
    vdisks.run("resize", disk, "--size", "128MiB")
    eventually(lambda: int(Path(f"/sys/block/{Path(first.uri).name}/size").read_text()) * 512 == 128 * MIB)
    with open(first.uri, "r+b", buffering=0) as user:
        os.pwrite(user.fileno(), b"\7" * 4096, 100 * MIB)
        first.stop()
        second = vdisks.attach(disk, "--device", "auto")
        assert second.uri != first.uri
        with pytest.raises(OSError):
            os.pread(user.fileno(), 4096, 90 * MIB)
    second.io("read -P 7 100M 4k")
    tool("e2fsck", "-fn", second.uri)
    tool("blkdiscard", "--force", second.uri)
    second.io("read -P 0 100M 4k")
    with subprocess.Popen(["shred", "--iterations=1000", second.uri], stderr=subprocess.PIPE) as writer:
        eventually(lambda: Path(f"/sys/block/{Path(second.uri).name}/inflight").read_text().split()[1] != "0")
        second.kill()
        assert b"error" in writer.stderr.readline()
        writer.kill()


@pytest.mark.parametrize("fault", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.slow)])
def test_the_guest_does_not_notice_the_loss_of_the_node_that_it_uses(nodes, vdisks, disk, fault):
    attached = vdisks.attach(disk)
    attached.io("write -P 1 0 1M")
    used = [line for line in tool("ss", "-Htnp").splitlines() if f"pid={attached.process.pid}," in line]
    name = next(name for name, node in nodes.nodes.items() if f"{node['s3'].split('/')[2]} " in "".join(used))
    nodes.processes[name].send_signal(fault)
    try:
        attached.io("write -P 2 1M 1M")
        vdisks.attach(disk, command="migrate").io("read -P 1 0 1M", "read -P 2 1M 1M")
    finally:
        nodes.kill(name)
        nodes.start(name)


def test_a_disk_moves_to_another_datacenter_and_survives_its_loss(tmp_path):
    shape = ["--datacenters", 2, "--nodes", 3 if os.environ.get("FULL") == "1" else 1]
    with Nodes(tmp_path, *shape) as nodes, Vdisks(nodes.directory / "ready.json", tmp_path) as vdisks:
        nodes.start()
        vdisks.run("create", "moved", "--size", "64MiB", "--failover", "dc-b")
        attached = vdisks.attach("moved")
        attached.io("write -P 1 0 1M")
        vdisks.fails("move", "moved", "--to", "dc-b")
        attached.stop()
        assert vdisks.run("move", "moved", "--to", "dc-b")["state"] == "detached"
        assert "dc-b" in vdisks.fails("attach", "moved", "--listen", "127.0.0.1:0", "--datacenter", "dc-a")
        vdisks.attach("moved").io("read -P 1 0 1M", "write -P 2 1M 1M")
        written_ms = time.time() * 1000
        vdisks.run("create", "exact", "--size", "64MiB", "--datacenter", "dc-b", "--failover", "dc-a", "--remote-ack")
        eventually(lambda: (vdisks.run("show", "moved")["failover"][0]["unix_ms"] or 0) > written_ms)
        vdisks.attach("exact").io("write -P 3 0 4k")
        for name in [name for name in nodes.nodes if name.startswith("dc-b")]:
            nodes.kill(name)
        assert "--datacenter" in vdisks.fails("failover", "moved", "moved-a")
        assert vdisks.run("failover", "moved", "moved-a", "--datacenter", "dc-a")["recovery_point_unix_ms"] > written_ms
        vdisks.attach("moved-a").io("read -P 1 0 1M", "read -P 2 1M 1M", "write -P 4 0 4k")
        vdisks.run("failover", "exact", "exact-a", "--datacenter", "dc-a")
        vdisks.attach("exact-a").io("read -P 3 0 4k")
