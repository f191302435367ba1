"""The recovery points of virtual disks are true, when nodes and datacenters fail."""

import datetime
import json
import os
import re
import signal

import pytest
from nodes import Nodes, eventually, raises
from vdisks import Vdisks

pytestmark = pytest.mark.integration


def shown(nodes, name, datacenter):
    return json.loads(nodes.cli("vdisk", "show", name, "--json", "--datacenter", datacenter))


def volume_bytes(nodes, name):
    return sum(path.stat().st_blocks * 512 for path in (nodes.home(name) / "data/volumes").iterdir())


def test_a_disk_waits_only_for_its_datacenters_and_is_protected_again_after_a_failover(tmp_path):
    shape = ["--datacenters", 3, "--replication", "100"]
    with Nodes(tmp_path, *shape) as nodes, Vdisks(nodes.directory / "ready.json", tmp_path) as vdisks:
        nodes.start()
        vdisks.run("create", "one", "--size", "8MiB", "--failover", "dc-b", "--remote-ack")
        disk = vdisks.attach("one")
        nodes.kill("dc-c-1")
        disk.io("write -P 1 0 1M", "flush")
        nodes.start("dc-c-1")
        disk.stop()
        nodes.settle()
        nodes.kill("dc-a-1")
        there = ["--endpoint", nodes.nodes["dc-b-1"]["rest"]]
        vdisks.run("failover", "one", "two", *there)
        forget = ["dc", "forget", "dc-a", "--lost", "--report", tmp_path / "lost", *there]
        eventually(lambda: "forgotten" in nodes.cli(*forget, codes=(0, 1)))
        advice = re.search(r"class set (\S+)", eventually(lambda: shown(nodes, "two", "dc-b").get("unprotected")))
        assert "NO FAILOVER: disk two" in nodes.cli("status", *there, codes=(1,))
        with raises(nodes.directory, ["no-failover"], *there):
            nodes.processes["dc-c-1"].send_signal(signal.SIGSTOP)
            nodes.cli("class", "set", advice[1], "--datacenters", "dc-b,dc-c", *there)
            assert shown(nodes, "two", "dc-b")["failover"] == [{"datacenter": "dc-c", "unix_ms": None}]
            nodes.processes["dc-c-1"].send_signal(signal.SIGCONT)
        eventually(lambda: any(it["unix_ms"] for it in shown(nodes, "two", "dc-b")["failover"]))
        nodes.kill("dc-b-1")
        vdisks.run("failover", "two", "three", "--datacenter", "dc-c")
        vdisks.attach("three", "--datacenter", "dc-c").io("read -P 1 0 1M")


def test_a_lost_mirror_takes_the_recovery_point_with_it(tmp_path):
    shape = ["--datacenters", 2, "--nodes", 3]
    with Nodes(tmp_path, *shape) as nodes, Vdisks(nodes.directory / "ready.json", tmp_path) as vdisks:
        nodes.start()
        vdisks.run("create", "one", "--size", "8MiB", "--failover", "dc-b", "--remote-ack")
        disk = vdisks.attach("one")
        (tmp_path / "noise").write_bytes(os.urandom(4 << 20))
        disk.io(f"write -s {tmp_path}/noise 0 4M", "flush")
        flushed = datetime.datetime.now(datetime.timezone.utc).isoformat()
        disk.kill()
        nodes.settle()
        *others, mirror = sorted(["dc-b-1", "dc-b-2", "dc-b-3"], key=lambda name: volume_bytes(nodes, name))
        for name in [mirror, "dc-a-1", "dc-a-2", "dc-a-3"]:
            nodes.kill(name)
        there = ["--endpoint", nodes.nodes[others[0]]["rest"]]
        eventually(lambda: "is removed" in nodes.cli("node", "remove", mirror, "--lost", *there, codes=(0, 1)), 120)
        forget = ["dc", "forget", "dc-a", "--lost", "--report", tmp_path / "lost", *there]
        eventually(lambda: "forgotten" in nodes.cli(*forget, codes=(0, 1)))
        assert (tmp_path / "lost").read_text()
        text = nodes.cli("vdisk", "failover", "one", "two", *there, codes=(0, 1))
        if "every write" in text:  # History has reached back to before the write.
            assert re.search(r"before (\S+)Z", text)[1] < flushed
            vdisks.attach("two", *there).io("read 0 8M")
        else:
            assert "some of its bytes are missing" in text
            assert not json.loads(nodes.cli("vdisk", "show", "one", "--json", *there))["failover"][0]["unix_ms"]
