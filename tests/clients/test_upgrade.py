"""Upgrades two datacenters of three nodes from the program of the last release: `make test-slow PART=upgrade`."""

import contextlib
import itertools
import json
import os
import random
import re
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import release_fixture
import requests
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import BotoCoreError, ClientError
from conftest import status
from nodes import Nodes, eventually

pytestmark = pytest.mark.slow

RELEASED, NEWEST, ARTIFICIAL = 1, 2, 200
SITE_A = ["dc-a-1", "dc-a-2", "dc-a-3"]
SITE_B = ["dc-b-1", "dc-b-2", "dc-b-3"]
SETTING = "test_only_feature_level"


class Upgraded(Nodes):
    """Begins with the released program. Each node runs the program of its own feature level."""

    def __init__(self, directory, monkeypatch):
        self.programs = {"old": os.environ["MERIDIAN_RELEASED_BIN"], "new": os.environ["MERIDIAN_BIN"]}
        monkeypatch.setenv("MERIDIAN_BIN", self.programs["old"])
        super().__init__(directory, "--datacenters", 2, "--nodes", 3)
        self.upgraded = set()

    def await_spare(self, name):
        """As the guide says. Only an upgraded node of its datacenter can tell."""
        can_tell = any(other[:4] == name[:4] for other in self.upgraded & set(self.processes))
        self.program = self.programs["new"]
        if can_tell:
            assert self.cli("node", "can-stop", name, "--wait", "2m").startswith(f"{name} can be stopped")
        else:
            assert "0.1.0" in self.cli("node", "can-stop", name, codes=(1,))

    def prepare(self, name, level):
        if name in self.processes:
            self.await_spare(name)
            release_fixture.stop(self, name)
        self.upgraded = self.upgraded - {name} if level == RELEASED else self.upgraded | {name}
        path = self.home(name) / "node.toml"
        lines = [line for line in path.read_text().splitlines() if not line.startswith(SETTING)]
        if level == ARTIFICIAL:
            lines.insert(lines.index("[node]") + 1, f"{SETTING} = {level}")
        path.write_text("\n".join(lines) + "\n")
        self.program = self.programs["old" if level == RELEASED else "new"]

    def install(self, level, *names):
        for name in names:
            self.prepare(name, level)
            self.start(name)

    def levels(self, name):
        """The level of the node's datacenter, and that of the cluster."""
        shown = self.admin("GET", "status", node=name).json()
        return shown["feature_level"], shown["log_feature_level"]

    def await_levels(self, names, *levels):
        eventually(lambda: all(self.levels(name) == levels for name in names))


class Writer:
    """Changes objects and the row of a bucket, and tries the next node after a failure, as a load balancer does."""

    def __init__(self, nodes, site):
        self.bucket = f"written-in-{site[0][:4]}"
        self.clients = itertools.cycle([nodes.client(node=name) for name in site])
        self.objects, self.changes = {}, 0
        self.served("create_bucket")

    def served(self, operation, **parameters):
        deadline = time.monotonic() + 60
        while True:
            try:
                response = getattr(next(self.clients), operation)(Bucket=self.bucket, **parameters)
                return response["Body"].read() if "Body" in response else response
            except (BotoCoreError, ClientError) as error:
                is_refusal = isinstance(error, ClientError) and status(error.response) != 503
                if is_refusal or time.monotonic() > deadline:
                    raise
                time.sleep(0.1)

    def run(self, stop):
        choices = random.Random(self.bucket)
        while not stop.wait(0.1):
            key = str(choices.randrange(300))
            if choices.random() < 0.15:
                self.served("delete_object", Key=key)
                self.objects.pop(key, None)
            else:
                self.objects[key] = choices.randbytes(choices.choice([10, 5000, 100_000]))
                self.served("put_object", Key=key, Body=self.objects[key])
                assert self.served("get_object", Key=key) == self.objects[key]
            self.changes += 1
            if self.changes % 5 == 1:
                self.tags = [{"Key": "changes", "Value": str(self.changes)}]
                self.served("put_bucket_tagging", Tagging={"TagSet": self.tags})

    def check(self, s3):
        keys = [entry["Key"] for entry in s3.list_objects_v2(Bucket=self.bucket)["Contents"]]
        assert {key: s3.get_object(Bucket=self.bucket, Key=key)["Body"].read() for key in keys} == self.objects
        assert s3.get_bucket_tagging(Bucket=self.bucket)["TagSet"] == self.tags


@contextlib.contextmanager
def running(writers):
    stop = threading.Event()
    with ThreadPoolExecutor() as threads:
        runs = [threads.submit(writer.run, stop) for writer in writers]
        try:
            yield
        finally:
            stop.set()
        for run in runs:
            run.result()


def store_blob(nodes, content):
    request = AWSRequest("GET", nodes.nodes[SITE_A[0]]["rest"] + "/dir/assign")
    SigV4Auth(Credentials(*nodes.keys), "meridian", "dc-a").add_auth(request)
    assigned = requests.get(request.url, headers=dict(request.headers), timeout=60).json()
    url = f"http://{assigned['url']}/{assigned['fid']}"
    assert requests.put(url, data=content, headers={"Authorization": f"Bearer {assigned['auth']}"}, timeout=60).ok
    return assigned["fid"]


class Filled:
    """The data of the archive of a release, a blob, a session and an open upload."""

    def __init__(self, nodes):
        self.nodes = nodes
        s3 = nodes.client()
        release_fixture.run(nodes, "bucket create homed", "bucket set homed --home dc-b")
        s3.put_object(Bucket="homed", Key="forwarded", Body=b"x")
        self.buckets = release_fixture.fill(nodes)
        self.user = nodes.user("ann")[1]
        nodes.client(keys=self.user).create_bucket(Bucket="of-ann")
        nodes.client("iam", keys=self.user).create_user(UserName="member")
        session = nodes.client("sts", keys=self.user).get_session_token()["Credentials"]
        self.session = [session[part] for part in ["AccessKeyId", "SecretAccessKey", "SessionToken"]]
        self.blob = store_blob(nodes, b"a blob")
        nodes.cli("volume", "compact")
        eventually(self.has_converted_volumes, 120)
        nodes.settle()
        self.objects = release_fixture.contents(nodes, SITE_A[0], self.buckets)
        self.disk = release_fixture.disk_hash(nodes)
        self.upload = {"Bucket": "of-ann", "Key": "open"}
        s3 = nodes.client(keys=self.user)
        self.upload["UploadId"] = s3.create_multipart_upload(**self.upload)["UploadId"]
        self.part = {"PartNumber": 1, "ETag": s3.upload_part(**self.upload, PartNumber=1, Body=b"part")["ETag"]}

    def has_converted_volumes(self):
        layouts = re.findall(r'"layout": ?"([^"]*)"', self.nodes.cli("volume", "list", "--json"))
        return "2+1" in layouts and any(layout.startswith(("remote", "1+0")) for layout in layouts)

    def check(self, name):
        nodes = self.nodes
        assert release_fixture.contents(nodes, name, self.buckets) == self.objects, name
        for keys in [self.user, self.session]:
            assert [it["Name"] for it in nodes.client(node=name, keys=keys).list_buckets()["Buckets"]] == ["of-ann"]
        assert [it["UserName"] for it in nodes.client("iam", name, self.user).list_users()["Users"]] == ["member"]
        assert requests.get(f"{nodes.nodes[name]['rest']}/{self.blob}", timeout=60).content == b"a blob"

    def finish(self):
        assert release_fixture.disk_hash(self.nodes) == self.disk
        s3 = self.nodes.client(keys=self.user)
        s3.complete_multipart_upload(**self.upload, MultipartUpload={"Parts": [self.part]})
        assert s3.get_object(Bucket="of-ann", Key="open")["Body"].read() == b"part"


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    with Upgraded(tmp_path, monkeypatch) as nodes:
        yield nodes
        for name in nodes.nodes:
            assert "panicked" not in (nodes.home(name) / "log").read_text(errors="replace"), name


@pytest.fixture
def filled(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr(release_fixture, "ROOT", tmp_path)
    monkeypatch.setattr(release_fixture, "REMOTE", f"http://127.0.0.1:{nodes.spare_port}")
    nodes.set("limits", coded_kib_min=16)
    nodes.set("timing", read_grace_ms=1000, reclaim_retry_ms=1000, protected_move_ms=0)
    nodes.set("lifecycle", day_seconds=60)
    nodes.configure(release_fixture.CONFIGURATION)
    nodes.processes["remote"] = release_fixture.start_remote()
    nodes.start()
    return Filled(nodes)


def new_fields(nodes, names):
    """Whether the rows of the two buckets that change have the field of the artificial level."""
    shown = [nodes.admin("GET", f"buckets/written-in-{site}", node=name) for name in names for site in ["dc-a", "dc-b"]]
    assert all(response.ok for response in shown)
    return {"test_only_changed_unix_ms" in response.json() for response in shown}


def await_changes(writers):
    before = [writer.changes for writer in writers]
    eventually(lambda: all(writer.changes > count + 20 for writer, count in zip(writers, before, strict=True)), 120)


@pytest.mark.parametrize("level", [NEWEST, ARTIFICIAL])
def test_every_kind_of_data_survives_an_upgrade_and_a_rollback_under_writers(nodes, filled, level):
    writers = [Writer(nodes, SITE_A), Writer(nodes, SITE_B)]
    with running(writers):
        nodes.install(level, *SITE_A[:2])
        await_changes(writers)
        filled.check(SITE_A[0])
        nodes.install(RELEASED, SITE_A[0])
        filled.check(SITE_A[0])
        nodes.install(level, SITE_A[0])
        assert nodes.levels(SITE_A[0]) == (RELEASED, RELEASED)

        nodes.install(level, SITE_A[2])
        nodes.await_levels(SITE_A, level, RELEASED)
        await_changes(writers)
        assert new_fields(nodes, SITE_A) == {False}, "the other datacenter can't read it yet"
        nodes.prepare(SITE_A[2], RELEASED)
        words = [nodes.program, "node", "--config", nodes.home(SITE_A[2]) / "node.toml"]
        refused = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)
        assert f"its datacenter has used level {level}" in refused.stdout + refused.stderr
        nodes.install(level, SITE_A[2])

        nodes.install(level, *SITE_B)
        nodes.await_levels(SITE_A + SITE_B, level, level)
        await_changes(writers)
    nodes.settle()
    assert new_fields(nodes, nodes.nodes) == {level == ARTIFICIAL}

    for name in nodes.nodes:
        filled.check(name)
        for writer in writers:
            writer.check(nodes.client(node=name))
    filled.finish()
    release_fixture.run(nodes, "volume verify --all", "replication verify --now")
    print(len(filled.objects), "versions before the upgrade;", sum(it.changes for it in writers), "changes during it")


def test_a_link_that_large_settings_have_stopped_continues_after_the_upgrade(nodes):
    nodes.start()
    s3 = nodes.client()
    s3.create_bucket(Bucket="site")
    large = "x" * 2_700_000
    cors = {"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": [large]}]}
    s3.put_bucket_cors(Bucket="site", CORSConfiguration=cors)
    rule = {"Status": "Enabled", "Filter": {"Prefix": large}, "Expiration": {"Days": 9}}
    s3.put_bucket_lifecycle_configuration(Bucket="site", LifecycleConfiguration={"Rules": [rule]})
    s3.put_bucket_website(Bucket="site", WebsiteConfiguration={"RedirectAllRequestsTo": {"HostName": large}})
    s3.create_bucket(Bucket="later")
    s3.put_object(Bucket="later", Key="key", Body=b"x")

    def shows(text):
        return text in nodes.cli("replication", "status", "--json", codes=(0, 1, 2))

    eventually(lambda: shows("exceeds the batch limit"))
    nodes.install(NEWEST, *SITE_A)
    # The last old node must not lead the catalog, so that a new one receives the entry.
    nodes.install(NEWEST, *SITE_B[:2])
    release_fixture.stop(nodes, SITE_B[2])
    eventually(lambda: shows("this needs feature level 2"))
    nodes.start(SITE_B[2])
    nodes.settle()
    for name in SITE_B:
        there = nodes.client(node=name)
        assert there.get_object(Bucket="later", Key="key")["Body"].read() == b"x"
        assert there.get_bucket_cors(Bucket="site")["CORSRules"] == cors["CORSRules"]
    there.delete_bucket_cors(Bucket="site")
    nodes.settle()
    with pytest.raises(ClientError, match="NoSuchCORSConfiguration"):
        s3.get_bucket_cors(Bucket="site")
    release_fixture.run(nodes, "replication verify --now")


@pytest.mark.parametrize(
    "founders, options, code, replicas",
    [(1, [], "auto", 2), (2, ["--replication", "000"], "000", 1)],
    ids=["chosen", "named"],
)
def test_only_a_code_that_the_release_chose_becomes_auto(tmp_path, monkeypatch, founders, options, code, replicas):
    program = os.environ["MERIDIAN_BIN"]
    monkeypatch.setenv("MERIDIAN_BIN", os.environ["MERIDIAN_RELEASED_BIN"])
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", founders, *options) as nodes:
        nodes.start()
        nodes.client().create_bucket(Bucket="photos")
        nodes.client().put_object(Bucket="photos", Key="old", Body=os.urandom(100_000))
        for name in SITE_A[founders:]:
            eventually(lambda name=name: "error" not in nodes.cli("node", "add", name, codes=(0, 1, 2)))
            nodes.nodes[name] = {"rest": f"http://127.0.0.1:{nodes.port_base + 10 * SITE_A.index(name) + 1}"}
            nodes.start(name)
        nodes.program = program
        for name in reversed(SITE_A):
            nodes.kill(name)
            nodes.start(name)

        def copies():
            volumes = json.loads(nodes.cli("volume", "list", "--json"))
            return sum(bool(copy["live_bytes"]) for volume in volumes for copy in volume["copies"])

        eventually(lambda: nodes.admin("GET", "status").json()["feature_level"] == NEWEST)
        eventually(lambda: "No health check" in nodes.cli("status", codes=(0, 1)) and copies() == replicas)
        for name in SITE_A:
            (standard,) = nodes.admin("GET", "classes", node=name).json()
            assert standard["replication"] == code, name
