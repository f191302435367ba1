"""One datacenter decides the conditional writes of a bucket (docs/design/conditions.md)."""

import json
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from botocore.exceptions import ClientError
from conftest import headers, refused
from nodes import Nodes, eventually
from test_tools import tool

CLAIM = {"Bucket": "tables", "IfNoneMatch": "*"}
# Each run is alone in the folder `held` for a second, or leaves the file `twice`.
CONFIGURATION = """
terraform {
  backend "s3" {
    bucket                      = "tables"
    key                         = "state"
    region                      = "us-east-1"
    endpoints                   = { s3 = "ENDPOINT" }
    use_lockfile                = true
    use_path_style              = true
    skip_credentials_validation = true
    skip_metadata_api_check     = true
    skip_requesting_account_id  = true
  }
}
resource "terraform_data" "run" {
  triggers_replace = uuid()
  provisioner "local-exec" {
    command = "cd ..; mkdir held || touch twice; echo ran >> runs; sleep 1; rm -rf held"
  }
}
"""


def test_writers_of_two_datacenters_never_both_win(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        near, far = nodes.client(), nodes.client(node="dc-b-1")
        near.create_bucket(Bucket="tables")
        nodes.settle()

        def claim(client, key):
            try:
                return client.put_object(**CLAIM, Key=key)["ResponseMetadata"]["HTTPStatusCode"]
            except ClientError as error:
                return error.response["ResponseMetadata"]["HTTPStatusCode"]

        with ThreadPoolExecutor(2) as pool:
            for number in range(20):
                assert sorted(pool.map(claim, [near, far], 2 * [f"log/{number}"])) == [200, 412]
        assert headers(far.put_object(**CLAIM, Key="far"))["x-meridian-decided-in"] == "dc-a"
        assert "Conditional writes: decided in dc-a." in nodes.cli("replication", "explain", "tables/far")

        assert json.loads(nodes.cli("bucket", "set", "tables", "--conditions", "dc-b", "--json"))["decider"] == "dc-b"
        nodes.settle()
        assert headers(near.put_object(**CLAIM, Key="near"))["x-meridian-decided-in"] == "dc-b"
        assert "Conditional writes: decided in dc-b." in nodes.cli("bucket", "show", "tables")
        assert "dc-a, dc-b, or local" in nodes.cli("bucket", "set", "tables", "--conditions", "dc-z", codes=(1, 2))


def test_another_datacenter_takes_over_from_the_decider(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        near, far = nodes.client(), nodes.client(node="dc-b-1")
        near.create_bucket(Bucket="tables")
        near.put_object(**CLAIM, Key="log/0", Body=b"shared")
        nodes.settle()
        nodes.kill("dc-b-1")
        near.put_object(**CLAIM, Key="log/1", Body=b"late")
        near.put_object(**CLAIM, Key="log/2", Body=b"late")
        nodes.kill("dc-a-1")
        nodes.start("dc-b-1")
        assert "would take over" in nodes.cli("dc", "takeover", "dc-a", "--dry-run")
        assert "dc-b has taken over" in nodes.cli("dc", "takeover", "dc-a", "--by", "dc-b")
        far.put_object(**CLAIM, Key="log/1", Body=b"heir")
        nodes.start("dc-a-1")
        nodes.settle()
        nodes.settle()
        for client in (near, far):
            keys = [row["Key"] for row in client.list_objects_v2(Bucket="tables")["Contents"]]
            assert [client.get_object(Bucket="tables", Key=key)["Body"].read() for key in keys] == [b"shared", b"heir"]
        listed = json.loads(nodes.cli("replication", "conflicts", "--json"))
        assert [(row["key"], bool(row["restore_id"])) for row in listed] == [("log/1", True), ("log/2", True)]


def test_files_are_saved_without_the_decider(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        nodes.client().create_bucket(Bucket="tables")
        nodes.settle()
        nodes.kill("dc-a-1")
        far = nodes.client(node="dc-b-1")
        with refused(503, "ServiceUnavailable") as caught:
            far.put_object(**CLAIM, Key="lock")
        assert "meridian dc forget dc-a" in str(caught.value)

        def dav(method, name, **more):
            url = f"{nodes.nodes['dc-b-1']['rest']}/dav/tables/{name}"
            return requests.request(method, url, auth=nodes.keys, timeout=30, **more).status_code

        assert dav("PUT", "draft", data="one", headers={"If-None-Match": "*"}) == 201
        assert dav("PUT", "draft", data="two", headers={"If-None-Match": "*"}) == 412
        assert dav("MOVE", "draft", headers={"Destination": "/dav/tables/report", "Overwrite": "F"}) == 201
        assert far.get_object(Bucket="tables", Key="report")["Body"].read() == b"one"


def test_conflicting_saves_appear_side_by_side(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        nodes.client().create_bucket(Bucket="files")
        nodes.settle()
        for here, there in [("dc-a-1", "dc-b-1"), ("dc-b-1", "dc-a-1")]:
            nodes.kill(there)
            if here not in nodes.processes:
                nodes.start(here)
            url = f"{nodes.nodes[here]['rest']}/dav/files/report.txt"
            assert requests.put(url, auth=nodes.keys, data=here, timeout=30).status_code == 201
        nodes.start("dc-a-1")
        far = nodes.client(node="dc-b-1")
        eventually(lambda: far.list_objects_v2(Bucket="files")["KeyCount"] == 2)
        copy, winner = (row["Key"] for row in far.list_objects_v2(Bucket="files")["Contents"])
        assert re.fullmatch(r"report \(conflict dc-a [-\d]+ [.\d]+Z\)\.txt", copy)
        saved = [far.get_object(Bucket="files", Key=key)["Body"].read() for key in (copy, winner)]
        assert saved == [b"dc-a-1", b"dc-b-1"]


@pytest.mark.integration
def test_the_lock_of_opentofu_is_never_held_twice(tmp_path):
    program, rounds = tool("tofu"), 5
    (tmp_path / "nodes").mkdir()
    with Nodes(tmp_path / "nodes", "--datacenters", 2) as nodes:
        nodes.start()
        nodes.client().create_bucket(Bucket="tables")
        nodes.settle()
        env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "CHECKPOINT_DISABLE": "1"}
        env |= {"AWS_ACCESS_KEY_ID": nodes.keys[0], "AWS_SECRET_ACCESS_KEY": nodes.keys[1]}
        env["AWS_EC2_METADATA_DISABLED"] = "true"

        def tofu(node, line):
            words = [program, f"-chdir={tmp_path / node}", *line.split(), "-no-color", "-lock-timeout=60s"]
            done = subprocess.run(words, env=env, capture_output=True, text=True, timeout=120)
            assert done.returncode == 0, done.stdout + done.stderr

        sites = ["dc-a-1", "dc-b-1"]
        for node in sites:
            (tmp_path / node).mkdir()
            (tmp_path / node / "main.tf").write_text(CONFIGURATION.replace("ENDPOINT", nodes.nodes[node]["s3"]))
            tofu(node, "init")
        with ThreadPoolExecutor(2) as pool:
            for _ in range(rounds):
                list(pool.map(tofu, sites, 2 * ["apply -auto-approve"]))
        assert (tmp_path / "runs").read_text().count("ran") == 2 * rounds and not (tmp_path / "twice").exists()
