"""The admin API for virtual disks. Plain objects stand for the records of a host."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from conftest import MIB
from nodes import Nodes, eventually

A, B = ["dc-a-1", "dc-a-2", "dc-a-3"], "dc-b-1"


class Cluster(Nodes):
    def send(self, method, path, body=None, **where):
        """Repeats a request for as long as the API asks for that."""

        def final():
            response = self.admin(method, path, body, **where)
            return response.status_code not in (202, 503) and [response]

        return eventually(final)[0]

    def call(self, method, path, body=None, status=200, **where):
        response = self.send(method, f"vdisks/{path}".rstrip("/"), body, **where)
        assert response.status_code == status, response.text
        return response.json()

    def create(self, name, **settings):
        return self.call("POST", "", {"name": name, "size": MIB, **settings})

    def attach(self, name, **where):
        return self.call("POST", f"{name}/attach", {"host": "one"}, **where)

    def detach(self, name, **where):
        return self.call("POST", f"{name}/detach", {"host": "one"}, **where)

    def write(self, attachment, key, node=A[0]):
        disk = attachment["disk"]
        headers = {"x-meridian-generation": str(disk["generation"]), "x-meridian-after": attachment["token"]}
        headers["x-meridian-ack"] = "remote" if disk["remote_ack"] else "local"
        request = AWSRequest("PUT", f"{self.nodes[node]['s3']}/{disk['bucket']}/l/{key}", headers, key.encode())
        S3SigV4Auth(Credentials(*self.keys), "s3", node[:4]).add_auth(request)
        return requests.put(request.url, data=key, headers=dict(request.headers), timeout=60).status_code

    def content(self, disk, node=A[0]):
        s3, bucket = self.client(node=node), disk["bucket"]
        listed = s3.list_objects_v2(Bucket=bucket, Prefix="l/").get("Contents", [])
        return b"".join(s3.get_object(Bucket=bucket, Key=it["Key"])["Body"].read() for it in listed).decode()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("vdisks"), "--datacenters", 2, "--nodes", 3) as nodes:
        nodes.start()
        yield nodes


def test_races_have_one_winner(nodes):
    def race(path, body):
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda node: nodes.send("POST", path, body(node), node=node), A))

    assert len({it.json()["id"] for it in race("vdisks", lambda _: {"name": "raced", "size": MIB})}) == 1
    nodes.call("POST", "", {"name": "raced", "size": 2 * MIB}, 409)
    first = race("vdisks/raced/attach", lambda node: {"host": node})
    assert sorted(it.status_code for it in first) == [200, 409, 409]
    forced = race("vdisks/raced/attach", lambda node: {"host": node, "force": True})
    attachments = [it.json() for it in first + forced if it.ok]
    (winner,) = [it for it in attachments if nodes.write(it, "a") == 200]
    nodes.call("DELETE", "raced", status=409)
    assert nodes.detach("raced")["host"] == winner["disk"]["host"] and nodes.write(winner, "b") == 200
    nodes.call("POST", "raced/detach", {"generation": winner["disk"]["generation"]})
    assert nodes.write(winner, "c") == 409


def test_what_cannot_be_met_is_refused(nodes):
    for wrong in [
        {"size": 4097},
        {"remote_ack": True},
        {"failover": ["dc-x"]},
        {"failover": ["dc-b"], "replica_code": "000"},
        {"kms_key": "missing"},
    ]:
        nodes.call("POST", "", {"name": "wrong", "size": MIB, **wrong}, 400)
    nodes.call("GET", "wrong", status=404)


def test_the_list_of_buckets_omits_disks(nodes):
    assert nodes.create("unlisted")["bucket"] not in nodes.cli("bucket", "list", "--json")


def test_an_unfinished_import_is_not_copied(nodes):
    nodes.create("partial", failover=["dc-b"])
    nodes.call("POST", "partial/attach", {"host": "unfinished-import"})
    eventually(lambda: nodes.send("GET", "vdisks/partial", node=B).json().get("host"))
    for path, body, node in [
        ("clone", {"name": "copy"}, A[0]),
        ("snapshots", {"name": "copy"}, A[0]),
        ("move", {"datacenter": "dc-b"}, A[0]),
        ("attach", {"host": "one", "force": True}, A[0]),
        ("failover", {"name": "copy"}, B),
    ]:
        assert "not complete" in nodes.call("POST", f"partial/{path}", body, 409, node=node)["error"]


def test_snapshots_and_clones_outlive_their_disk(nodes):
    disk, host = nodes.create("parent", encrypted=True), nodes.attach("parent")
    nodes.write(host, "a")
    snapshot = nodes.call("POST", "parent/snapshots", {"name": "first"})
    nodes.write(host, "b")
    nodes.call("POST", "parent/resize", {"size": 2 * MIB})
    clone = nodes.call("POST", "parent/clone", {"name": "child"})
    assert (clone["state"], clone["host"], clone["size"]) == ("detached", None, 2 * MIB)
    nodes.call("POST", "parent/restore", {"snapshot": "first"}, 409)
    nodes.detach("parent")
    eventually(lambda: nodes.call("POST", "parent/restore", {"snapshot": "first"})["state"] == "detached")
    assert nodes.content(disk) == "a"
    nodes.call("DELETE", "parent")
    assert nodes.create("parent")["id"] != disk["id"]
    assert nodes.call("POST", f"{disk['id']}/clone", {"name": "child"})["id"] == clone["id"]
    assert snapshot in nodes.send("GET", "vdisk-snapshots").json()
    late = nodes.call("POST", f"{disk['id']}/clone", {"name": "late", "snapshot": "first"})
    assert (nodes.content(clone), nodes.content(late), late["size"]) == ("ab", "a", MIB)


def test_an_account_reaches_only_its_own_disks(nodes):
    (_, keys), foreign = nodes.user("ann"), nodes.create("foreign")["id"]
    nodes.call("POST", "foreign/snapshots", {"name": "secret"})
    nodes.call("POST", "", {"name": "foreign", "size": MIB}, 409, keys=keys)
    nodes.call("POST", "", {"name": "own", "size": MIB}, keys=keys)
    nodes.attach("own", keys=keys)
    assert [disk["name"] for disk in nodes.call("GET", "", keys=keys)] == ["own"]
    assert nodes.send("GET", "vdisk-snapshots", keys=keys).json() == []
    paths = requests.get(nodes.nodes[A[0]]["rest"] + "/openapi.json", timeout=60).json()["paths"]
    routes = [(method, path) for path in paths if "{vdisk}" in path for method in paths[path]]
    assert len(routes) >= 12
    for method, path in routes:
        below = path.removeprefix("/admin/v1/vdisks/").format(vdisk=foreign, snapshot="secret")
        nodes.call(method.upper(), below, status=403, keys=keys)


def test_a_move_loses_nothing_and_leaves_one_owner(nodes):
    disk, host = nodes.create("moved", failover=["dc-b"]), nodes.attach("moved")
    nodes.write(host, "a")
    nodes.call("POST", "moved/move", {"datacenter": "dc-b"}, 409)
    nodes.detach("moved")
    for _ in range(2):
        assert nodes.call("POST", "moved/move", {"datacenter": "dc-b"})["datacenter"] == "dc-b"
    nodes.attach("moved", status=409)
    eventually(lambda: nodes.send("POST", "vdisks/moved/attach", {"host": "one"}, node=B).ok)
    assert nodes.content(disk, B) == "a" and nodes.write(host, "b") == 409
    assert "virtual disks moved" in nodes.cli("dc", "remove", "dc-b", codes=(1, 2))
    assert nodes.write(nodes.attach("moved", node=B), "c", B) == 200


def test_a_failover_keeps_acknowledged_writes_also_after_forget(nodes, tmp_path):
    """It destroys dc-a, so it is the last test."""
    nodes.create("alone", replica_code="000")
    disk, host = nodes.create("safe", failover=["dc-b"], remote_ack=True), nodes.attach("safe")
    assert [nodes.write(host, key) for key in "ab"] == [200, 200]
    for node in A:
        nodes.kill(node)
    died_ms = time.time() * 1000
    (shown,) = [it for it in nodes.send("GET", "status", node=B).json()["vdisks"] if it["name"] == "safe"]
    nodes.call("POST", "alone/failover", {"name": "never"}, 409, node=B)
    first, again = (nodes.call("POST", "safe/failover", {"name": "first"}, node=B) for _ in range(2))
    assert shown["failover"][0]["unix_ms"] <= first["recovery_point_unix_ms"] < died_ms
    assert first["disk"]["id"] == again["disk"]["id"]
    assert nodes.write(nodes.attach("first", node=B), "c", B) == 200 and nodes.content(disk, B) == "ab"
    nodes.call("DELETE", "safe", status=409, node=B)
    eventually(lambda: nodes.send("POST", "datacenters/give-up", {"name": "dc-a", "also_lost": ["dc-a"]}, node=B).ok)
    forgotten = nodes.cli("dc", "forget", "dc-a", "--lost", "--report", tmp_path / "lost", "--json")
    assert "safe" in json.loads(forgotten)["vdisks"]
    eventually(lambda: "has left" in nodes.attach("safe", status=409, node=B)["error"])
    second = nodes.call("POST", "safe/failover", {"name": "second"}, node=B)
    assert second["recovery_point_unix_ms"] < died_ms
    nodes.call("DELETE", "safe", node=B)
    assert [nodes.content(it["disk"], B) for it in (first, second)] == ["abc", "ab"]
