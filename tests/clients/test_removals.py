"""Commands ask before they give up a last copy, and say whether a node can be stopped."""

import json
import os
import re

import requests
from nodes import Nodes, eventually


def kill_and_await_silence(nodes, name):
    """A node is also silent until its first heartbeats have arrived, and these may arrive after the kill."""
    eventually(lambda: all(node["gossip"] == "live" for node in json.loads(nodes.cli("node", "list", "--json"))))
    nodes.kill(name)
    eventually(lambda: re.search(rf"{name} .*silent", nodes.cli("node", "list", codes=(0, 1))))


def verdict(nodes, name, *options, code=0):
    return json.loads(nodes.cli("node", "can-stop", name, "--json", *options, codes=(code,)))


def fill(nodes):
    """Writes through every node, so that each becomes the primary of a volume with objects."""
    nodes.client().create_bucket(Bucket="photos")
    objects = {f"{name}/{number}": os.urandom(100_000) for name in nodes.nodes for number in range(3)}
    for key, content in objects.items():
        nodes.client(node=key.split("/")[0]).put_object(Bucket="photos", Key=key, Body=content)
    return objects


def test_a_node_with_last_copies_is_given_up_only_with_lost(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 3, "--replication", "000") as nodes:
        nodes.start()
        objects = fill(nodes)

        def listed():
            return json.loads(nodes.cli("node", "list", "--json"))

        def state():
            files = {path: path.read_bytes() for path in nodes.directory.glob("**/*") if path.suffix == ".toml"}
            return [(it["name"], it["state"]) for it in listed()], files, (nodes.directory / "ready.json").read_text()

        old = max(listed()[1:], key=lambda node: node["bytes"])["name"]
        replace = ["node", "replace", old, "dc-a-4", "--port", str(nodes.spare_port)]
        spared = verdict(nodes, old, "--wait", "1m")
        assert "can't be read" in spared["interrupts"][0], "one copy holds up no stop, but is named"
        before = state()
        assert "is running" in nodes.cli(*replace, "--lost", codes=(1,))
        kill_and_await_silence(nodes, old)
        refusal = nodes.cli(*replace, codes=(1,))
        assert "this may lose" in refusal and "nothing was changed" in refusal and "--lost" in refusal
        for path in ["nodes/remove", "datacenters/dc-a/remove-node"]:
            response = nodes.admin("POST", path, {"node": old})
            assert response.status_code == 409 and "this may lose" in response.text
        assert "This may lose:" in nodes.cli(*replace, "--dry-run")
        assert state() == before and not (nodes.directory / "dc-a/dc-a-4").exists()

        # A node that has just started knows nothing of what the stopped one has written.
        nodes.kill("dc-a-1")
        nodes.start("dc-a-1")
        assert "open volumes" in nodes.cli(*replace, codes=(1,))
        nodes.start(old)
        s3 = nodes.client(node=old)
        assert {key: s3.get_object(Bucket="photos", Key=key)["Body"].read() for key in objects} == objects

        kill_and_await_silence(nodes, old)
        assert json.loads(nodes.cli(*replace, "--lost", "--json"))["replaces"]["losses"]
        assert (old, "member") not in state()[0]


def test_three_nodes_spare_one_at_a_time_and_name_the_cost_of_a_removal(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.start()
        fill(nodes)
        expected = {"node": "dc-a-3", "can_stop": True, "waits_for": [], "interrupts": []}
        assert verdict(nodes, "dc-a-3", "--wait", "1m") == expected
        assert "without an interruption of writes" in nodes.cli("node", "remove", "dc-a-3", "--dry-run")
        assert "no longer survive" not in nodes.cli("node", "replace", "dc-a-3", "dc-a-4", "--dry-run")
        stopz = nodes.nodes["dc-a-3"]["rest"] + "/stopz"
        queries = [{}, {"node": "dc-a-2"}, {"node": "dc-a-9"}, {"nod": "dc-a-2"}]
        assert [requests.get(stopz, query, timeout=60).status_code for query in queries] == [200, 200, 404, 400]

        nodes.kill("dc-a-2")
        assert requests.get(stopz, timeout=60).status_code == 503, "it does not wait for gossip"
        eventually(lambda: "dc-a-2 is down or behind" in nodes.cli("node", "can-stop", "dc-a-3", codes=(1,)))
        assert not nodes.admin("GET", "datacenters/dc-a/nodes/dc-a-3/can-stop").json()["can_stop"]
        assert verdict(nodes, "dc-a-2", "--wait", "1m")["can_stop"], "another node tells that it is down already"
        nodes.start("dc-a-2")
        assert verdict(nodes, "dc-a-3", "--wait", "1m")["can_stop"]


def test_single_nodes_can_be_stopped_and_a_datacenter_is_forgotten_only_with_lost(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        nodes.settle()
        assert "the loss of a datacenter" in nodes.cli("dc", "remove", "dc-b", "--dry-run")
        disk = tmp_path / "disk"
        disk.mkdir()
        nodes.cli("disk", "add", "dc-a-1", disk)
        assert "would be removed" in nodes.cli("disk", "remove", "dc-a-1", disk, "--dry-run")
        assert "it works" in nodes.cli("disk", "remove", "dc-a-1", disk, "--lost", "--dry-run", codes=(2,))
        assert [it["state"] for it in nodes.admin("GET", "disks").json()["nodes"][0]["disks"]] == ["active"] * 2

        nodes.kill("dc-b-1")
        assert "serves no requests" in verdict(nodes, "dc-a-1")["interrupts"][0]
        eventually(lambda: "this may lose" in nodes.admin("POST", "datacenters/give-up", {"name": "dc-b"}).text)
        refusal = nodes.cli("dc", "forget", "dc-b", codes=(2,))
        assert "would be forgotten" in refusal and "accept the loss with --lost" in refusal
        assert {it["state"] for it in nodes.admin("GET", "datacenters").json()} == {"member"}
