"""What operators bring along: MinIO's client, Terraform's AWS provider, and their commands."""

import contextlib
import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import requests
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from conftest import refused
from nodes import Nodes, eventually
from test_import import program

DOCS = Path(__file__).parents[2] / "docs"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("tools"), "--datacenters", 2) as nodes:
        nodes.start()
        yield nodes


@contextlib.contextmanager
def mc(nodes, home, *words, keys=None):
    """Runs MinIO's client, with the alias `a` for dc-a. Yields the process and the file with its output."""
    url = nodes.nodes["dc-a-1"]["s3"].replace("://", "://{}:{}@".format(*(keys or nodes.keys)))
    output, env = home / f"{words[0]}.log", {"HOME": str(home), "MC_HOST_a": url, "PATH": os.environ["PATH"]}
    with open(output, "wb") as log, subprocess.Popen([program("mc"), *words], env=env, stdout=log, stderr=log) as run:
        try:
            yield run, output
        finally:
            run.kill()


@pytest.mark.integration
def test_mc_mirror_follows_the_changes_of_both_datacenters(nodes, tmp_path):
    here, there, target = nodes.client(), nodes.client(node="dc-b-1"), tmp_path / "target"
    here.create_bucket(Bucket="followed")
    here.put_object(Bucket="followed", Key="before", Body=b"1")
    nodes.cli("replication", "wait", "--until", "now", "--in", "dc-a,dc-b")
    target.mkdir()

    def files():
        return {path.name: path.read_text() for path in target.glob("*") if not path.name.endswith(".minio")}

    with mc(nodes, tmp_path, "mirror", "--watch", "--overwrite", "--remove", "a/followed", target):
        eventually(lambda: files() == {"before": "1"})
        # mc does not say when it listens.
        eventually(lambda: here.put_object(Bucket="followed", Key="here", Body=b"2") and "here" in files())
        there.put_object(Bucket="followed", Key="a b+ü", Body=b"3")
        there.delete_object(Bucket="followed", Key="before")
        eventually(lambda: files() == {"here": "2", "a b+ü": "3"})


@pytest.mark.integration
def test_mc_watch_needs_the_right_to_list_and_ends_with_it(nodes, tmp_path):
    _, keys = nodes.user("watcher")
    s3 = nodes.client(keys=keys)
    s3.create_bucket(Bucket="watched")
    with mc(nodes, tmp_path, "watch", "--json", "a/watched", keys=nodes.user("stranger")[1]) as (_, output):
        eventually(lambda: "Access Denied" in output.read_text())
    with mc(nodes, tmp_path, "watch", "--json", "--prefix", "in/", "a/watched", keys=keys) as (_, output):

        def is_seen():
            for key in ["out/key", "in/key"]:
                s3.put_object(Bucket="watched", Key=key)
            return "in/key" in output.read_text()

        eventually(is_seen)
        assert "out/key" not in output.read_text()
        nodes.cli("user", "disable", "watcher")
        with refused(403, "InvalidAccessKeyId"):
            s3.list_buckets()
        eventually(lambda: "error" in output.read_text())


def test_a_watch_can_not_pose_as_a_listing_of_one_folder(nodes):
    nodes.client().create_bucket(Bucket="homes")
    for limit in ["delimiter=%2F", "max-keys=0"]:
        request = AWSRequest("GET", f"{nodes.nodes['dc-a-1']['s3']}/homes?events=s3%3AObjectCreated%3A%2A&{limit}")
        S3SigV4Auth(Credentials(*nodes.keys), "s3", "dc-a").add_auth(request)
        assert requests.get(request.url, headers=dict(request.headers), stream=True, timeout=30).status_code == 400


@pytest.mark.integration
def test_mc_ready_and_the_checks_of_health(nodes, tmp_path):
    with mc(nodes, tmp_path, "ready", "a") as (run, output):
        assert run.wait(30) == 0 and "is ready" in output.read_text()
    for check in ["live", "ready", "cluster", "cluster/read"]:
        assert requests.get(f"{nodes.nodes['dc-a-1']['s3']}/minio/health/{check}").status_code == 200
    s3 = nodes.client()
    s3.create_bucket(Bucket="minio")
    s3.put_object(Bucket="minio", Key="health/live", Body=b"an object")
    assert s3.get_object(Bucket="minio", Key="health/live")["Body"].read() == b"an object"


def test_a_bucket_changes_its_owner_in_all_datacenters_and_is_deleted(nodes):
    (_, old), (account, new) = nodes.user("old"), nodes.user("new")
    assert re.fullmatch(r"\d{12}", account) and re.fullmatch(
        r"\d{12}", nodes.client("sts").get_caller_identity()["Account"]
    )
    nodes.client(keys=old).create_bucket(Bucket="given")
    nodes.client(keys=old).put_object(Bucket="given", Key="key", Body=b"x")
    nodes.client(keys=old).put_bucket_acl(Bucket="given", ACL="private")
    nodes.client(keys=old).put_object_acl(Bucket="given", Key="key", ACL="private")
    assert json.loads(nodes.cli("bucket", "set", "given", "--owner", "new", "--json"))["owner_name"] == "new"
    nodes.cli("replication", "wait", "--until", "now", "--in", "dc-a,dc-b")
    for node in nodes.nodes:
        assert nodes.client(node=node, keys=new).get_object(Bucket="given", Key="key")["Body"].read() == b"x"
        with refused(403, "AccessDenied"):
            nodes.client(node=node, keys=old).get_object(Bucket="given", Key="key")
        with refused(403, "AccessDenied"):
            nodes.client(node=node, keys=old).list_objects_v2(Bucket="given")
    with refused(400, "InvalidBucketOwnerAWSAccountID"):
        nodes.client(keys=new).get_bucket_acl(Bucket="given", ExpectedBucketOwner="new")
    assert "not empty" in nodes.cli("bucket", "delete", "given", codes=(1,))
    nodes.client(keys=new).delete_object(Bucket="given", Key="key")
    nodes.cli("bucket", "delete", "given")
    assert "given" not in nodes.cli("bucket", "list")


def test_a_lost_machine_is_replaced_as_the_documents_show(tmp_path):
    (tmp_path / "hosts").write_text("".join(f"dc-a 127.0.0.{number}\n" for number in [1, 2, 3]))
    with Nodes(tmp_path, "--hosts", tmp_path / "hosts") as nodes:
        nodes.start()
        # A node is also silent until its first heartbeats have arrived, and these may arrive after the kill.
        eventually(lambda: "silent" not in nodes.cli("node", "list", codes=(0, 1)))
        nodes.kill("dc-a-2")
        eventually(lambda: re.search(r"dc-a-2 .*silent", nodes.cli("node", "list", codes=(0, 1))))
        line = re.search(r"^meridian (node replace .*)$", (DOCS / "troubleshooting.md").read_text(), re.MULTILINE)[1]
        words = line.replace("10.0.1.4", "127.0.0.4").split()
        done = subprocess.run([nodes.program, *words], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        nodes.start("dc-a-4")
        eventually(lambda: re.search(r"dc-a-4 .*live", nodes.cli("node", "list", codes=(0, 1))))


@pytest.mark.slow
@pytest.mark.integration
def test_terraform_applies_and_destroys_a_bucket_with_ten_settings(nodes, tmp_path):
    """The provider block and the host entry are those of docs/clients.md."""
    plugins = Path(os.environ.get("MERIDIAN_CACHE", "/tmp")) / "stores/terraform-aws"
    if not (plugins.exists() and shutil.which("terraform")) or subprocess.run(["unshare", "-m", "true"]).returncode:
        pytest.skip("this needs terraform with its AWS provider, and a mount namespace for /etc/hosts")
    page, account = (DOCS / "clients.md").read_text(), nodes.client("sts").get_caller_identity()["Account"]
    port = nodes.nodes["dc-a-1"]["s3"].rsplit(":", 1)[1]
    provider = re.search(r"```hcl\n(.*?)```", page, re.DOTALL)[1].replace("9000", port)
    hosts = re.search(r"^127.0.0.1 .*123456789012.*$", page, re.MULTILINE)[0].replace("123456789012", account)
    (tmp_path / "hosts").write_text(hosts + "\n")
    (tmp_path / "provider.tf").write_text(provider)
    shutil.copy(Path(__file__).with_name("bucket.tf"), tmp_path)
    env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "CHECKPOINT_DISABLE": "1"}
    env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"] = nodes.keys

    def terraform(line):
        words = ["unshare", "-m", "sh", "-c", f"mount --bind hosts /etc/hosts && terraform {line} -no-color"]
        done = subprocess.run(words, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr

    terraform(f"init -plugin-dir={plugins}/plugins")
    terraform("apply -auto-approve")
    assert nodes.client().get_bucket_versioning(Bucket="terraformed")["Status"] == "Enabled"
    terraform("plan -detailed-exitcode")
    terraform("destroy -auto-approve")
    assert "terraformed" not in nodes.cli("bucket", "list")
