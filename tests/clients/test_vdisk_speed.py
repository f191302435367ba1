"""Virtual disks against qemu-nbd, and NFS against nfs-ganesha, in turns. Nothing else may run; `-rP` shows the figures.

The cluster has NODES nodes, by default three. The data is incompressible, and eight times as large as the memory limit.
The tests guard the figures of docs/virtual-disks.md and docs/nfs.md.
"""

import contextlib
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
from nodes import Nodes, eventually
from test_history_speed import bench, ratios
from vdisks import Vdisks

pytestmark = pytest.mark.slow
MEMORY_MIB, DISK_MIB = 32, 256
MEMORY = ["--memory-mib", str(MEMORY_MIB)]
TIMED = ["--time_based", "--runtime=3"]
FILL = ["--rw=write", "--bs=1M", "--iodepth=8"]
NODES = int(os.environ.get("NODES", 3))
# A figure may be worse by this factor than the one that was reached.
NOISE = 1.5
# Without these instructions, signing and verifying the bytes take half of the time of a large write.
HAS_SHA = re.search(r"\b(sha_ni|sha2)\b", Path("/proc/cpuinfo").read_text())
# The ratios that were reached with one node, and with three.
RATES = {
    "random writes/s": (0.99, 0.48),
    "MiB/s in sequence": (0.32, 0.24),
    "random reads/s": (0.20, 0.17),
    "MiB/s read": (0.55, 0.63),
    "MiB/s written": (0.72, 0.47) if HAS_SHA else (0.38, 0.34),
    "files/s": (0.16, 0.12),
}
TIMES = {"ms for a write": (1.02, 0.99), "ms of pause": (3.4, 3.0)}
GROWTH_MIB = 29


def check(found):
    for figure, ratio in found.items():
        if figure in RATES:
            assert ratio >= RATES[figure][NODES > 1] / NOISE, figure
        else:
            assert ratio <= TIMES[figure][NODES > 1] * NOISE, figure


@pytest.fixture
def nodes(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", NODES) as nodes:
        nodes.set("timing", read_grace_ms=5000, reclaim_retry_ms=1000)
        nodes.start()
        yield nodes


@pytest.fixture
def vdisks(nodes, tmp_path):
    with Vdisks(nodes.directory / "ready.json", tmp_path) as vdisks:
        vdisks.run("create", "measured", "--size", f"{DISK_MIB}MiB")
        yield vdisks


@contextlib.contextmanager
def running(*words):
    with subprocess.Popen(words, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def fio(uri, *options):
    """Returns the operations in a second."""
    words = ["fio", "--name=job", "--ioengine=nbd", f"--uri={uri}", f"--size={DISK_MIB}M", "--output-format=json"]
    printed = subprocess.check_output([*words, "--refill_buffers", "--randrepeat=0", "--bs=4k", *options], text=True)
    (job,) = json.loads(printed[printed.index("{") :])["jobs"]
    return job["read"]["iops"] + job["write"]["iops"]


def test_disks_against_qemu_nbd(vdisks, tmp_path):
    def measure(uri):
        return {
            "MiB/s in sequence": fio(uri, *FILL),
            "random reads/s": fio(uri, "--rw=randread", "--iodepth=32", *TIMED),
            "random writes/s": fio(uri, "--rw=randwrite", "--iodepth=32", *TIMED),
        }

    with open(tmp_path / "image", "wb") as image:
        image.truncate(DISK_MIB << 20)
    with running("qemu-nbd", "--cache=writethrough", "-t", "-e", "4", "-f", "raw", "-k", tmp_path / "peer", image.name):
        ours = vdisks.attach("measured", *MEMORY).uri
        found = ratios("against qemu-nbd", measure, ours, f"nbd+unix:///?socket={tmp_path}/peer")
    check(found)


def test_a_write_and_a_migration_against_a_put(nodes, vdisks):
    attached = [vdisks.attach("measured", *MEMORY)]

    def disk():
        write_ms = 1000 / fio(attached[-1].uri, "--rw=randwrite", *TIMED)
        attached.append(vdisks.attach("measured", *MEMORY, command="migrate"))
        return {"ms for a write": write_ms, "ms of pause": attached[-1].ready["pause_ms"]}

    def put():
        rate = bench(nodes, "put", 500, "--size", "4KiB", "--clients", 1)["operations_per_second"]
        return dict.fromkeys(["ms for a write", "ms of pause"], 1000 / rate)

    found = ratios("against a PUT", lambda measure: measure(), disk, put)
    check(found)


def test_space_and_memory_after_four_random_overwrites(nodes, vdisks):
    attached = vdisks.attach("measured", *MEMORY)

    def memory_mib(field):
        return int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{attached.process.pid}/status").read_text())[1]) / 1024

    def stored():
        size = sum(path.stat().st_blocks * 512 for path in nodes.directory.glob("*/*/data/volumes/*.data"))
        return size / (DISK_MIB << 20)

    idle = memory_mib("VmRSS")
    fio(attached.uri, *FILL)
    copies = round(stored())
    for turn in range(4):
        verify = ["--verify=crc32c", "--verify_state_save=0"] if turn == 3 else []
        fio(attached.uri, "--rw=randwrite", "--iodepth=64", *verify)
        vdisks.run("snapshot", "create", "measured", f"turn-{turn}")
        if turn:
            vdisks.run("snapshot", "delete", "measured", f"turn-{turn - 1}")
    used, growth = vdisks.run("show", "measured")["used"] / (DISK_MIB << 20), memory_mib("VmHWM") - idle
    print(f"objects: {used:.2f} x live; memory: {idle:.0f} MiB idle, and at most {growth:.0f} MiB more")
    try:
        eventually(lambda: stored() / copies <= 2.2 or time.sleep(1), 120)
    finally:
        print(f"volumes, with the last snapshot: {stored() / copies:.2f} x live for each of {copies} copies")
    assert used <= 2.2 and growth <= GROWTH_MIB * NOISE


def test_nfs_against_ganesha(nodes, tmp_path):
    (export := tmp_path / "export").mkdir()
    port = nodes.spare_port
    (tmp_path / "settings").write_text(f"""
        NFS_CORE_PARAM {{ Protocols = 3; Enable_NLM = false; Enable_RQUOTA = false; }}
        NFSV4 {{ Graceless = true; }}
        EXPORT {{ Export_Id = 1; Path = {export}; Protocols = 3; Access_Type = RW; Squash = None;
            FSAL {{ Name = VFS; }} }}
    """)
    script = f"""ip link set lo up; mount -t tmpfs none /run; mkdir /run/rpcbind; rpcbind
        exec ganesha.nfsd -F -f {tmp_path}/settings -L {tmp_path}/log -p /run/pid"""
    nodes.client().create_bucket(Bucket="files")
    words = [nodes.program, "nfs", "files", "--listen", f"127.0.0.1:{port}", "--no-root-squash", "--cache-mib", "32"]
    with (
        running(*words, "--ready-file", nodes.directory / "ready.json") as gateway,
        running("unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", script) as peer,
    ):
        assert gateway.stdout.readline()
        eventually(lambda: (tmp_path / "log").exists() and "SERVER INITIALIZED" in (tmp_path / "log").read_text())
        client = [sys.executable, Path(__file__).with_name("nfs_speed.py")]
        ours = [*client, f"nfs://127.0.0.1/files?nfsport={port}&mountport={port}"]
        theirs = ["nsenter", f"--net=/proc/{peer.pid}/ns/net", *client, f"nfs://127.0.0.1{export}"]
        found = ratios("against nfs-ganesha", lambda words: json.loads(subprocess.check_output(words)), ours, theirs)
    check(found)
