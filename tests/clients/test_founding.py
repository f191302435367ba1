"""A node never founds a second store, and a grown cluster can get what `init` offers."""

import json
import os
import shutil
import socket
import ssl
import subprocess

import boto3
import pytest
import requests
from botocore.config import Config
from conftest import free_ports, release_ports
from nodes import Nodes, eventually, raises

PROGRAM = os.environ.get("MERIDIAN_BIN") or shutil.which("meridian")
KEYS = {"aws_access_key_id": "admin", "aws_secret_access_key": "example-secret"}
BODY = bytes(range(256)) * 400


class Grown:
    """`meridian server` with one object. The nodes that are added run from copies, as on other machines."""

    def __init__(self, top, port):
        self.top, self.port, self.processes = top, port, {}
        self.directory = top / "store"
        self.home = self.directory / "dc-a/dc-a-1"

    def spawn(self, name, *words):
        env = {"MERIDIAN_ACCESS_KEY": KEYS["aws_access_key_id"], "MERIDIAN_SECRET_KEY": KEYS["aws_secret_access_key"]}
        with open(self.top / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen([PROGRAM, *map(str, words)], env=env, stdout=log, stderr=log)

    def serve(self, *options):
        self.spawn("dc-a-1", "server", self.directory, "--address", f"127.0.0.1:{self.port}", *options)

    def start(self, name):
        self.spawn(name, "node", "--config", self.top / name / "node.toml")

    def kill(self, name):
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def log(self, name="dc-a-1"):
        return (self.top / f"{name}.log").read_text()

    def cli(self, *words):
        words = [PROGRAM, *words, "--ready-file", self.directory / "ready.json"]
        return subprocess.run(words, env={}, capture_output=True, text=True, timeout=120)

    def must(self, *words):
        done = self.cli(*words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def is_ready(self, offset=0, scheme="http"):
        url, ca = f"{scheme}://127.0.0.1:{self.port + offset + 1}/readyz", self.directory / "ca/ca.pem"
        try:
            return requests.get(url, timeout=2, verify=str(ca)).ok
        except OSError:  # The CA's file may be missing too.
            return False

    def client(self, offset=0, scheme="http"):
        url, ca = f"{scheme}://127.0.0.1:{self.port + offset}", str(self.directory / "ca/ca.pem")
        once = Config(retries={"total_max_attempts": 1})
        return boto3.client("s3", endpoint_url=url, region_name="us-east-1", verify=ca, config=once, **KEYS)

    def read(self, key, offset=0, scheme="http"):
        return self.client(offset, scheme).get_object(Bucket="photos", Key=key)["Body"].read()

    def begin(self, *options, scheme="http"):
        self.serve("--partitions", 2, "--bucket", "photos", *options)
        eventually(lambda: self.is_ready(0, scheme))
        self.client(0, scheme).put_object(Bucket="photos", Key="old", Body=BODY)
        self.must("dc", "add", "dc-b")
        shutil.copytree(self.directory / "dc-b/dc-b-1", self.top / "dc-b-1")
        self.start("dc-b-1")
        eventually(lambda: self.is_ready(100, scheme))
        eventually(lambda: all(it not in self.must("dc", "list") for it in ["joining", "left to copy"]))
        self.must("replication", "wait", "--until", "now", "--in", "dc-b", "--timeout", "60s")

    def checks(self):
        return {it["id"]: it["text"] for it in json.loads(self.cli("status", "--json").stdout)["checks"]}


@pytest.fixture
def grown(tmp_path):
    cluster = Grown(tmp_path, free_ports())
    yield cluster
    for name in list(cluster.processes):
        cluster.kill(name)
    release_ports(cluster.port)


def test_the_first_site_returns_with_tls_from_its_ca_and_its_secrets(grown):
    grown.begin("--tls", scheme="https")
    grown.kill("dc-a-1")
    lost = grown.directory.rename(grown.top / "lost")
    shutil.copytree(lost / "ca", grown.directory / "ca")
    shutil.copy(lost / "dc-a/dc-a-1/secrets.toml", grown.directory)
    grown.serve()
    eventually(lambda: grown.is_ready(0, "https"))
    assert grown.read("old", 0, "https") == BODY
    grown.client(0, "https").put_object(Bucket="photos", Key="new", Body=b"new")
    grown.must("replication", "wait", "--until", "now", "--in", "dc-b", "--timeout", "60s")
    assert grown.read("new", 100, "https") == b"new"
    assert "dc-c-1" in grown.must("dc", "add", "dc-c", "--dry-run")


def test_a_first_site_of_three_nodes_returns_from_its_ca_and_its_secrets(grown):
    siblings = {name: grown.directory / "dc-a" / name / "node.toml" for name in ["dc-a-2", "dc-a-3"]}
    grown.begin()
    for name, config in siblings.items():
        grown.must("node", "add", name)
        grown.spawn(name, "node", "--config", config)
    eventually(lambda: grown.is_ready(20) and grown.cli("status").returncode == 0, 180)
    for name in ["dc-a-1", *siblings]:
        grown.kill(name)
    lost = grown.directory.rename(grown.top / "lost")
    shutil.copytree(lost / "ca", grown.directory / "ca")
    grown.home.mkdir(parents=True)
    shutil.copy(lost / "dc-a/dc-a-1/secrets.toml", grown.home)
    grown.serve()
    for name, config in siblings.items():
        eventually(config.exists)
        grown.spawn(name, "node", "--config", config)
    eventually(lambda: all(grown.is_ready(offset) for offset in [0, 10, 20]), 180)
    assert grown.read("old") == grown.read("old", 20) == BODY


def test_a_second_store_stops_when_it_is_told_and_its_objects_are_copied_back(grown):
    grown.begin()
    grown.kill("dc-a-1")
    grown.kill("dc-b-1")
    shutil.rmtree(grown.home / "data")
    grown.serve("--bucket", "photos")
    eventually(lambda: "begins no new store" in grown.log())
    assert not grown.is_ready()
    # A backup from before the first start has this file, so the node can't know.
    (grown.home / "new-datacenter").touch()
    eventually(grown.is_ready)
    for key in ["old", "meanwhile"]:
        grown.client().put_object(Bucket="photos", Key=key, Body=b"second" * 9000, Metadata={"of": "second"})

    grown.start("dc-b-1")
    (keep,) = eventually(lambda: [it for it in grown.home.glob("data/second-store-*/keep") if it.read_text()], 120)
    with raises(grown.directory, ["second-store"]):
        assert "1 objects are copied back, and 1 are not" in grown.checks()["second-store"]
        grown.must("replication", "wait", "--until", "now", "--in", "dc-b", "--timeout", "60s")
        for site in [0, 100]:
            assert grown.read("old", site) == BODY and grown.read("meanwhile", site) == b"second" * 9000
        assert grown.client(100).head_object(Bucket="photos", Key="meanwhile")["Metadata"] == {"of": "second"}
        assert grown.read("old", 5) == b"second" * 9000
        keep.unlink()
    eventually(lambda: not keep.parent.exists())


def test_three_nodes_that_founded_again_during_a_cut_rebuild_when_it_ends(tmp_path):
    """As in a container, the marks of `init` are still there."""
    with Nodes(tmp_path, "--datacenters", 2, "--nodes", 3) as nodes:
        first, second = ([f"dc-{letter}-{number}" for number in [1, 2, 3]] for letter in "ab")
        nodes.start()
        s3 = nodes.client()
        s3.create_bucket(Bucket="photos")
        s3.put_object(Bucket="photos", Key="old", Body=BODY)
        nodes.settle()
        for name in first + second:
            nodes.kill(name)
        for name in first:
            shutil.rmtree(nodes.home(name) / "data")
            (nodes.home(name) / "new-datacenter").touch()
        nodes.start(*first)
        s3.create_bucket(Bucket="other")
        s3.put_object(Bucket="other", Key="meanwhile", Body=BODY)
        nodes.start(*second)
        eventually(lambda: any(it.read_text() for it in nodes.directory.glob("*/*/data/second-store-*/keep")), 180)
        nodes.settle()
        assert nodes.client().get_object(Bucket="photos", Key="old")["Body"].read() == BODY
        assert nodes.client(node="dc-b-1").get_object(Bucket="other", Key="meanwhile")["Body"].read() == BODY


def names_at(grown, offset):
    context = ssl.create_default_context(cafile=grown.directory / "ca/ca.pem")
    with socket.create_connection(("127.0.0.1", grown.port + offset), 10) as plain:
        with context.wrap_socket(plain, server_hostname="localhost") as secured:
            return {name for _, name in secured.getpeercert()["subjectAltName"]}


def test_a_grown_cluster_gets_tls_and_further_names(grown):
    grown.begin()
    before = (grown.directory / "ready.json").read_text()
    assert "without a port" in grown.cli("tls", "issue", "--name", "s3.example.com:443").stderr
    assert "s3.example.com" in grown.must("tls", "issue", "--name", "s3.example.com", "--dry-run")
    assert (grown.directory / "ready.json").read_text() == before and not (grown.home / "client-tls").exists()

    printed = grown.must("tls", "issue", "--name", "{datacenter}.example.com")
    assert "restart them one at a time" in printed
    assert "can be stopped" in grown.must(*printed.split("\n  meridian ")[1].split())
    shutil.copytree(grown.directory / "dc-b/dc-b-1", grown.top / "dc-b-1", dirs_exist_ok=True)
    grown.kill("dc-b-1")
    grown.start("dc-b-1")
    grown.kill("dc-a-1")
    grown.serve()
    eventually(lambda: grown.is_ready(0, "https") and grown.is_ready(100, "https"))
    assert grown.read("old", 100, "https") == BODY and "dc-b.example.com" in names_at(grown, 100)

    grown.must("tls", "issue", "--name", "*.s3.example.com", "--remove-name", "{datacenter}.example.com")
    eventually(lambda: "*.s3.example.com" in names_at(grown, 0))
    assert "dc-a.example.com" not in names_at(grown, 0)
    grown.must("node", "add", "dc-a-2")
    grown.spawn("dc-a-2", "node", "--config", grown.directory / "dc-a/dc-a-2/node.toml")
    eventually(lambda: grown.is_ready(10, "https"))
    assert "*.s3.example.com" in names_at(grown, 10)

    # Any certificate with another subject stands for that of a public CA.
    installed = shutil.copy(grown.home / "tls/node.pem", grown.directory / "dc-b/dc-b-1/client-tls/cert.pem")
    assert "dc-b-1: keeps" in grown.must("tls", "issue")
    assert installed.read_text() == (grown.home / "tls/node.pem").read_text()
