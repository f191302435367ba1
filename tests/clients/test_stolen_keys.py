"""What the stolen keys of an administrator, an owner or a driver can't do (docs/design/stolen-keys.md)."""

import datetime
import io
import json
import os
import re
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import requests
from botocore.exceptions import ClientError
from nodes import Nodes, eventually

DAY_MS = 86_400_000
PAGE = Path(__file__).parents[2] / "docs/design/stolen-keys.md"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("stolen"), "--datacenters", 1) as nodes:
        nodes.start()
        yield nodes


def admin_calls(nodes):
    paths = requests.get(nodes.nodes["dc-a-1"]["rest"] + "/openapi.json", timeout=60).json()["paths"]
    for path, methods in paths.items():
        if path.startswith("/admin/v1/"):
            yield from ((it.upper(), path.removeprefix("/admin/v1/"), methods[it]["operationId"]) for it in methods)


def test_each_call_that_changes_something_says_why_it_spares_protected_bytes(nodes):
    changes = {name for method, _, name in admin_calls(nodes) if method != "GET"}
    rows = "".join(line.split("|")[1] for line in PAGE.read_text().splitlines() if line.startswith("| `"))
    assert set(re.findall(r"`(\w+)`", rows)) == changes


def test_an_administrator_gives_up_no_datacenter_that_runs(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        nodes.cli("class", "create", "THERE", "--datacenters", "dc-b")
        nodes.settle()
        for drilled in ["dc-b-1", "dc-a-1"]:
            assert nodes.admin("POST", "drill/links", {"for_ms": 60_000}, node=drilled).ok
            eventually(lambda: nodes.admin("GET", "status").json()["unreachable_datacenters"])
            assert "it responds" in nodes.admin("POST", "datacenters/give-up", {"name": "dc-b"}).text
            assert nodes.admin("POST", "drill/links", {"for_ms": 0}, node=drilled).ok
        assert nodes.admin("POST", "datacenters/leave", {"name": "dc-b"}).ok
        assert "has not left yet" in nodes.admin("POST", "datacenters/give-up", {"name": "dc-b"}).text


def test_an_administrator_adds_neither_a_ca_nor_a_disk_in_memory(nodes, tmp_path):
    subprocess.run([nodes.program, "init", "--dir", tmp_path / "own"], check=True, capture_output=True)
    both = "".join((directory / "ca/ca.pem").read_text() for directory in [tmp_path / "own", nodes.directory])
    node = [{"place": {"datacenter": "dc-a", "node": "dc-a-1"}, "certificate_pem": None}]
    own = [(tmp_path / "own/dc-a/dc-a-1/tls" / name).read_text() for name in ["node.pem", "node.key"]]
    for endorsement in [None, own]:
        step = {"step": "install", "authorities_pem": both, "certificates": node, "endorsement": endorsement}
        assert "needs the key of the present one" in nodes.admin("POST", "secrets", step).text
    (tmp_path / "shared").mkdir()
    (tmp_path / "shared").chmod(0o1777)
    for path in ["/dev/shm", str(tmp_path / "shared")]:
        assert "may empty it" in nodes.admin("POST", "disks", {"node": "dc-a-1", "path": path, "action": "add"}).text


def test_the_files_of_a_node_undo_a_lockout_and_a_lost_ca_key(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.start()
        nodes.cli("secrets", "rotate", "admin", "--overlap", "0s")
        eventually(lambda: nodes.admin("GET", "users").status_code == 403)
        found = json.loads(nodes.cli("secrets", "show-admin", "--config", nodes.home("dc-a-1") / "node.toml", "--json"))
        assert nodes.admin("GET", "users", keys=(found["access_key"], found["secret_key"])).ok

        (nodes.directory / "ca/ca.key").unlink()
        rotate = ["secrets", "rotate", "certificates", "--new-ca", "--dir", nodes.directory]
        assert "next-ca.pem" in nodes.cli(*rotate, codes=(1, 2))
        shutil.copy(nodes.directory / "ca/next.pem", nodes.home("dc-a-1") / "data/next-ca.pem")
        nodes.cli(*rotate)


def test_an_owner_stays_between_the_floors_and_the_ceilings(nodes):
    keys = nodes.user("office")[1]
    s3, now_ms = nodes.client(keys=keys), int(time.time() * 1000)
    s3.create_bucket(Bucket="books", ObjectLockEnabledForBucket=True)
    nodes.cli("bucket", "set", "books", "--history", "7d")
    nodes.cli("snapshot", "schedule", "books", "--every", "1d", "--keep", "3")
    nodes.cli("snapshot", "create", "books", "theirs")
    nodes.cli("bucket", "limits", "books", "--snapshots-max", "1")
    call = lambda method, path, body=None: nodes.admin(method, f"buckets/books/{path}", body, keys)
    assert call("PUT", "history", {"window_ms": 30 * DAY_MS}).ok and call("POST", "snapshots", {"name": "own"}).ok
    for refused in [
        ("PUT", "history", {"window_ms": 91 * DAY_MS}),
        ("PUT", "history", {"window_ms": DAY_MS}),
        ("PUT", "history", {"window_ms": None}),
        ("DELETE", "schedule"),
        ("DELETE", "snapshots/theirs"),
        ("POST", "snapshots", {"name": "second"}),
        ("PUT", "snapshots/own/lock", {"locked_until_unix_ms": now_ms + 91 * DAY_MS}),
        ("PUT", "limits", {}),
    ]:
        assert 400 <= call(*refused).status_code < 500, refused
    assert call("DELETE", "snapshots/own").ok

    def locking(days, mode="COMPLIANCE"):
        until = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(days=days)
        lock = {"Bucket": "books", "Key": "k", "ObjectLockMode": mode, "ObjectLockRetainUntilDate": until}
        default = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": mode, "Days": days}}}
        return [
            lambda: s3.put_object(**lock),
            lambda: s3.create_multipart_upload(**lock),
            lambda: s3.copy_object(CopySource="books/plain", **lock),
            lambda: s3.put_object_retention(Bucket="books", Key="k", Retention={"Mode": mode, "RetainUntilDate": until}),
            lambda: s3.put_object_lock_configuration(Bucket="books", ObjectLockConfiguration=default),
        ]

    s3.put_object(Bucket="books", Key="plain")
    for way in locking(9999):
        way()
    nodes.cli("bucket", "limits", "books", "--retention-min", "10d", "--retention-max", "100d")
    for way in locking(101) + locking(9) + locking(50, "GOVERNANCE"):
        with pytest.raises(ClientError, match="bucket limits"):
            way()
    assert "COMPLIANCE for 9999 days" in call("GET", "diff?from=theirs").json()["locks"]


def test_a_deleted_bucket_comes_back_with_its_settings(nodes):
    s3 = nodes.client(keys=nodes.user("victim")[1])
    s3.create_bucket(Bucket="gone")
    rule = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms"}}]}
    s3.put_bucket_encryption(Bucket="gone", ServerSideEncryptionConfiguration=rule)
    nodes.cli("bucket", "set", "gone", "--history", "7d")
    s3.put_object(Bucket="gone", Key="may", Body=b"real")
    nodes.cli("snapshot", "create", "gone", "good")
    s3.delete_object(Bucket="gone", Key="may")
    s3.delete_bucket(Bucket="gone")
    s3.create_bucket(Bucket="gone")
    assert nodes.admin("GET", "buckets/gone/history").json()["window_ms"] == 7 * DAY_MS
    old = re.search(r"gone~\w+", nodes.cli("bucket", "restore", "gone", "--to", "good", codes=(1, 2)))[0]
    assert "--into" in nodes.cli("bucket", "restore", old, "--to", "good", codes=(1, 2))
    s3.delete_bucket(Bucket="gone")
    for name, more in [("again", ["--into", "again"]), ("gone", [])]:
        nodes.cli("bucket", "restore", old, "--to", "good", *more)
        assert s3.get_object(Bucket=name, Key="may")["Body"].read() == b"real"
        assert s3.put_object(Bucket=name, Key="june")["ServerSideEncryption"] == "aws:kms"
        assert nodes.admin("GET", f"buckets/{name}/history").json()["window_ms"] == 7 * DAY_MS
        s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})  # a fork refuses it


def test_a_thief_leaves_no_lock_in_a_deleted_bucket_and_gets_no_long_window_from_it(nodes):
    keys = nodes.user("robbed")[1]
    s3, rule = nodes.client(keys=keys), {"DefaultRetention": {"Mode": "COMPLIANCE", "Years": 29}}
    s3.create_bucket(Bucket="trap", ObjectLockEnabledForBucket=True)
    nodes.cli("bucket", "set", "trap", "--history", "3000d")
    version = s3.put_object(Bucket="trap", Key="may", Body=b"real")["VersionId"]
    nodes.cli("snapshot", "create", "trap", "good")
    s3.delete_object(Bucket="trap", Key="may", VersionId=version)
    lock = {"ObjectLockEnabled": "Enabled", "Rule": rule}
    s3.put_object_lock_configuration(Bucket="trap", ObjectLockConfiguration=lock)
    s3.delete_bucket(Bucket="trap")
    assert nodes.admin("POST", "buckets/trap/restore", {"to": "good", "into": "copy"}, keys).ok
    assert nodes.admin("GET", "buckets/copy/history").json()["window_ms"] == 90 * DAY_MS
    nodes.cli("bucket", "restore", "trap", "--to", "good")
    assert "ObjectLockMode" not in s3.head_object(Bucket="trap", Key="may")


def test_a_driver_reaches_only_what_it_manages(nodes):
    made = json.loads(nodes.cli("user", "create", "east", "--driver", "--json"))
    call = lambda *request: nodes.admin(*request, keys=(made["access_key"], made["secret_key"]))
    other = nodes.user("other")[0]
    nodes.cli("user", "create", "east.chief", "--admin")
    nodes.cli("user", "create", "east.guest", "--account", other)
    nodes.cli("bucket", "create", "foreign", "--owner", "other")
    shop = call("POST", "users", {"name": "east.shop"}).json()["id"]
    assert call("POST", "users", {"name": "east.shop.app", "account": shop}).ok
    assert call("POST", "buckets", {"name": "wares", "owner": "east.shop"}).ok
    assert call("POST", "buckets", {"name": "volume"}).json()["is_own"]
    assert call("PUT", "buckets/wares/quota", {"bytes": 5}).ok
    assert [it["name"] for it in call("GET", "users").json()] == ["east.shop", "east.shop.app"]
    assert [it["name"] for it in call("GET", "buckets").json()] == ["volume"]
    assert call("GET", "buckets/foreign").json()["owner"] == ""
    for user in [{"name": "west"}, *({"name": "east.x", **it} for it in [{"admin": True}, {"account": other}])]:
        assert call("POST", "users", user).status_code == 403, user
    for owner in ["admin", "other", "east.guest"]:
        assert call("POST", "buckets", {"name": "new", "owner": owner}).status_code == 403, owner
    assert call("GET", "signer").json() == {"name": "east", "is_admin": False, "datacenter": "dc-a"}
    filtered = {"listUsers", "createUser", "listBuckets", "createBucket", "showBucket", "showSigner"}
    for user in ["other", "east", "east.chief", "east.guest"]:
        for method, path, name in admin_calls(nodes):
            if name not in filtered and not path.startswith("vdisk"):
                path = re.sub(r"{\w+}", "x", path.replace("{user}", user).replace("{bucket}", "foreign"))
                assert call(method, path, {"a": 1} if method in ("POST", "PUT") else None).status_code == 403, name
    nodes.cli("user", "disable", "east")
    disabled = {it["name"] for it in nodes.admin("GET", "users").json() if it["disabled"]}
    assert {"east", "east.shop"} <= disabled and not {"east.chief", "east.guest", "other"} & disabled


def test_the_limits_of_a_driver_cover_its_accounts(nodes):
    made = json.loads(nodes.cli("user", "create", "west", "--driver", "--json"))
    call = lambda *request: nodes.admin(*request, keys=(made["access_key"], made["secret_key"]))
    nodes.cli("user", "set", "west", "--quota", "100KiB")
    clients = []
    for name in ["one", "two"]:
        account = call("POST", "users", {"name": f"west.{name}"}).json()
        clients.append(nodes.client(keys=(account["access_key"], account["secret_key"])))
        clients[-1].create_bucket(Bucket=name)
    clients[0].put_object(Bucket="one", Key="k", Body=bytes(60_000))
    with pytest.raises(ClientError, match="user west stores"):
        clients[1].put_object(Bucket="two", Key="k", Body=bytes(60_000))
    assert call("DELETE", "users/west.one").status_code == 409
    clients[1].delete_bucket(Bucket="two")
    assert call("DELETE", "users/west.two").ok
    taken = {"access_key": nodes.keys[0], "secret_key": "x" * 30}
    assert call("POST", "users", {"name": "west.root", **taken}).status_code == 409
    assert call("POST", "users/west.one/keys", taken).status_code == 409


@pytest.mark.slow
def test_the_numbers_of_accounts_and_buckets_end_at_their_limits(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes, ThreadPoolExecutor(8) as pool:
        nodes.start()
        made = json.loads(nodes.cli("user", "create", "west", "--driver", "--json"))
        keys = made["access_key"], made["secret_key"]
        s3, account = nodes.client(keys=keys), lambda it: nodes.admin("POST", "users", {"name": f"west.{it}"}, keys)
        assert all(response.ok for response in pool.map(account, range(1000)))
        assert "at most 1000 accounts" in account("more").text
        list(pool.map(lambda number: s3.create_bucket(Bucket=f"bucket-{number}"), range(10_000)))
        with pytest.raises(ClientError, match="10000 buckets"):
            s3.create_bucket(Bucket="more")
        nodes.client().create_bucket(Bucket="more")


@pytest.mark.integration
@pytest.mark.parametrize("write", ["upload", "slow"])
def test_bytes_on_their_way_into_a_locked_bucket_stay_out_of_a_new_tier(tmp_path, write):
    from remotes import Minio

    with Minio(tmp_path) as store, Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.set("limits", coded_kib_min=1)
        nodes.start()
        store.register(nodes.cli, "cloud", "cloud/tier")
        nodes.cli("class", "set", "STANDARD", "--layout", "remote=cloud")
        s3, place, has_ended = nodes.client(), {"Bucket": "records", "Key": "k"}, threading.Event()
        s3.create_bucket(Bucket="records", ObjectLockEnabledForBucket=True)

        class Slow(io.BytesIO):
            def read(self, size=-1):
                if self.tell() > 30 << 20:
                    has_ended.wait(0.05)
                return super().read(size if has_ended.is_set() or self.tell() <= 30 << 20 else 1024)

        with ThreadPoolExecutor() as pool:
            if write == "upload":
                upload = s3.create_multipart_upload(**place)["UploadId"]
                sent = pool.submit(s3.upload_part, **place, UploadId=upload, PartNumber=1, Body=os.urandom(9 << 20))
                sent.result()
            else:
                url = s3.generate_presigned_url("put_object", place)
                sent = pool.submit(requests.put, url, data=Slow(os.urandom(40 << 20)), timeout=120)
            try:
                volumes = nodes.home("dc-a-1") / "data/volumes"
                eventually(lambda: sum(path.stat().st_blocks * 512 for path in volumes.iterdir()) > 8 << 20)
                eventually(lambda: "their remote is new" in nodes.cli("volume", "compact", codes=(0, 1)))
                assert not [name for name, size in store.objects().items() if size > 1 << 20]
            finally:
                has_ended.set()
            sent.result()
