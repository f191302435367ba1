"""Health checks, and the disks that `node.toml` declares, on real processes (docs/design/health.md)."""

import json
import subprocess

import requests
from nodes import Nodes, eventually


def checks(nodes):
    return {it["id"]: it for it in json.loads(nodes.cli("status", "--json", codes=(0, 1)))["checks"]}


def test_a_node_that_is_down_is_shown_in_another_datacenter_until_it_is_muted(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2, "--nodes", 3) as nodes:
        nodes.start()
        eventually(lambda: not checks(nodes))
        assert "No health check" in nodes.cli("status") and "PARTITION" in nodes.cli("status", "--details")
        nodes.kill("dc-b-3")
        found = eventually(lambda: (it := checks(nodes).get("node-down")) and it["since_unix_ms"] and it, 90)
        assert (found["datacenter"], found["subject"], found["severity"]) == ("dc-b", "dc-b-3", "warning")
        assert "next: start it" in nodes.cli("status", codes=(1,))
        there, rest = ["--endpoint", nodes.nodes["dc-b-1"]["rest"]], nodes.nodes["dc-b-2"]["rest"]
        metrics = lambda: requests.get(rest + "/metrics", timeout=60).text
        eventually(lambda: 'meridian_health_check{id="node-down",severity="warning"} 1' in metrics())
        assert "no check" in nodes.cli("health", "mute", "node-dawn", "--for", "1h", *there, codes=(1, 2))
        nodes.cli("health", "mute", "node-down", "--for", "1h", *there)
        eventually(lambda: all(it["muted_until_unix_ms"] for it in checks(nodes).values()))
        assert "muted   node-down (dc-b" in nodes.cli("status")
        events = json.loads(nodes.cli("health", "events", "--json", *there))
        assert [it["change"] for it in events if it["id"] == "node-down"] == ["raised", "muted"]


def test_a_node_has_its_declared_disks_before_its_first_object(tmp_path):
    declared = ["--disk", f"{tmp_path}/{{node}}-sdb=hdd", "--disk", f"{tmp_path}/{{node}}-sdc"]
    with Nodes(tmp_path, "--datacenters", 1, *declared) as nodes:
        (tmp_path / "dc-a-1-sdb").mkdir()
        start = [nodes.program, "node", "--config", nodes.home("dc-a-1") / "node.toml"]
        refused = subprocess.run(start, capture_output=True, text=True, timeout=60)
        assert refused.returncode and "dc-a-1-sdc: there is no such directory" in refused.stderr
        (tmp_path / "dc-a-1-sdc").mkdir()
        nodes.start()
        nodes.client().create_bucket(Bucket="files")
        nodes.client().put_object(Bucket="files", Key="k", Body=bytes(range(256)) * 400)
        disks = json.loads(nodes.cli("disk", "list", "--json"))["nodes"][0]["disks"]
        states = [("default", "drained"), ("hdd", "active"), ("default", "active")]
        assert [(it["type"], it["state"]) for it in disks] == states
        assert not list(nodes.home("dc-a-1").glob("data/volumes/*.data"))
        nodes.cli("disk", "remove", "dc-a-1", tmp_path / "dc-a-1-sdc")
        nodes.kill("dc-a-1")
        nodes.start()
        assert len(json.loads(nodes.cli("disk", "list", "--json"))["nodes"][0]["disks"]) == 2
