"""`meridian bucket restore` and `diff` between processes. FULL=1 restores 2,000 objects of 1 MiB in three datacenters
of three nodes, and compares the time with that of `rclone copy`."""

import datetime
import json
import os
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import MIB, body
from nodes import Nodes, eventually
from test_tools import run, tool

FULL = os.environ.get("FULL") == "1"
CUSTOMER = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": b"k" * 32}


def start(nodes):
    nodes.set("timing", read_grace_ms=2000, reclaim_retry_ms=1000)
    nodes.set("encryption", customer_keys_over_http="true")
    nodes.start()
    return nodes


def each(action, items):
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(action, items))


def keys_of(s3, bucket):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket)
    return [it["Key"] for page in pages for it in page.get("Contents", [])]


def contents(s3, bucket):
    return dict(each(lambda key: (key, body(s3.get_object(Bucket=bucket, Key=key))), keys_of(s3, bucket)))


def snapshot(nodes, bucket):
    eventually(lambda: nodes.admin("POST", f"buckets/{bucket}/snapshots", {"name": "good"}).ok)


def restore(nodes, bucket, *words):
    return json.loads(nodes.cli("bucket", "restore", bucket, *words, "--json"))


def rclone_seconds(nodes, source, target):
    remote = {"TYPE": "s3", "PROVIDER": "Other", "ENDPOINT": nodes.nodes["dc-a-1"]["s3"]}
    remote |= {"ACCESS_KEY_ID": nodes.keys[0], "SECRET_ACCESS_KEY": nodes.keys[1]}
    env = {"RCLONE_CONFIG": "/nonexistent", **{f"RCLONE_CONFIG_M_{name}": value for name, value in remote.items()}}
    nodes.client().create_bucket(Bucket=target)
    began = time.monotonic()
    run(tool("rclone"), "copy", f"m:{source}", f"m:{target}", "--transfers", 32, env=env, timeout=1500)
    return time.monotonic() - began


class TestThreeDatacenters:
    @pytest.fixture(scope="class")
    @classmethod
    def nodes(cls, tmp_path_factory):
        with Nodes(tmp_path_factory.mktemp("restore"), "--datacenters", 3, "--nodes", 3 if FULL else 1) as nodes:
            yield start(nodes)

    def test_one_command_reverts_an_attack_with_the_keys_of_the_owner(self, nodes):
        _, owner = nodes.user("owner")
        s3, names = nodes.client(keys=owner), [f"{number:04}" for number in range(2000 if FULL else 60)]

        def content(seed):
            return random.Random(seed).randbytes(MIB if FULL else 20_000)

        s3.create_bucket(Bucket="photos")
        nodes.cli("bucket", "set", "photos", "--history", "7d")
        snapshot(nodes, "photos")  # of the empty bucket; it shows that the history has begun
        each(lambda key: s3.put_object(Bucket="photos", Key=key, Body=content(key)), names)
        nodes.settle()
        good = datetime.datetime.now(datetime.timezone.utc).isoformat()
        nodes.settle()
        each(lambda key: s3.put_object(Bucket="photos", Key=key, Body=content(f"locked {key}")), names)
        each(lambda key: s3.delete_object(Bucket="photos", Key=key), names[::2])
        s3.put_object(Bucket="photos", Key="ransom", Body=b"pay")
        assert nodes.admin("PUT", "buckets/photos/history", {"window_ms": None}, keys=owner).status_code == 409
        nodes.settle()

        half = len(names) // 2
        assert f"1 added, {half} changed, {half} deleted" in nodes.cli("bucket", "diff", "photos", "--from", good)
        assert len(restore(nodes, "photos", "--to", good, "--dry-run")) == len(names) + 1
        _, stranger = nodes.user("stranger")
        assert nodes.admin("POST", "buckets/photos/restore", {"to": good}, keys=stranger).status_code == 403
        seconds, to = [], good
        for left in (names, names[1::2] + ["ransom"], names):  # the restore, its undo, and the undo of that
            began = time.monotonic()
            done = restore(nodes, "photos", "--to", to)
            nodes.settle()
            seconds.append(time.monotonic() - began)
            assert (done["restored"] + done["deleted"], done["copied_bytes"]) == (len(names) + 1, 0)
            assert keys_of(s3, "photos") == left
            to = done["undo"]
        for node in ("dc-a-1", "dc-b-1", "dc-c-1"):
            there = nodes.client(node=node, keys=owner)
            assert keys_of(there, "photos") == names
            assert all(each(lambda key, s3=there: body(s3.get_object(Bucket="photos", Key=key)) == content(key), names))
        if FULL:
            of_restore, of_rclone = statistics.median(seconds), rclone_seconds(nodes, "photos", "copy")
            print(f"restore until all datacenters have it {of_restore:.2f} s, rclone copy {of_rclone:.2f} s")
            assert of_rclone >= 9 * of_restore  # half of what was reached

    @pytest.mark.parametrize("writer", ["dc-a-1", "dc-b-1"])
    @pytest.mark.parametrize("is_locked", [False, True])
    def test_objects_of_every_kind_return_despite_a_full_quota(self, nodes, writer, is_locked):
        s3, bucket = nodes.client(node=writer), f"kinds-{writer}-{int(is_locked)}"
        s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=is_locked)
        s3.put_object(Bucket=bucket, Key="a/managed", Body=b"m" * 5000, ServerSideEncryption="AES256")
        s3.put_object(Bucket=bucket, Key="a/tagged", Body=b"t", Tagging="a=b", Metadata={"c": "d"})
        s3.put_object(Bucket=bucket, Key="a/empty", Body=b"", ChecksumAlgorithm="SHA256")
        upload = {"Bucket": bucket, "Key": "a/parts", **CUSTOMER}
        upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
        parts = [
            {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=os.urandom(size))["ETag"]}
            for number, size in ((2, 5 * MIB), (5, 100))
        ]
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})

        def read(key):
            got = s3.get_object(Bucket=bucket, Key=key, ChecksumMode="ENABLED", **(CUSTOMER if "parts" in key else {}))
            shown = [got.get(name) for name in ("ETag", "Metadata", "ServerSideEncryption", "ChecksumSHA256")]
            return body(got), shown, s3.get_object_tagging(Bucket=bucket, Key=key)["TagSet"]

        names = keys_of(s3, bucket)
        before = each(read, names)
        nodes.settle()
        snapshot(nodes, bucket)
        nodes.settle()
        s3.delete_object_tagging(Bucket=bucket, Key="a/tagged")
        s3.delete_object(Bucket=bucket, Key="a/parts")
        lock = {"ObjectLockLegalHoldStatus": "ON"} if is_locked else {}
        for key in ("a/managed", "a/empty", "a/new", "other"):
            s3.put_object(Bucket=bucket, Key=key, Body=b"bad", **lock)
        nodes.cli("bucket", "set", bucket, "--quota-objects", "1")
        nodes.settle()
        done = restore(nodes, bucket, "--to", "good", "--prefix", "a/")
        assert (done["restored"], done["deleted"], done["copied_bytes"] > 0) == (4, 1, writer == "dc-b-1")
        nodes.settle()
        assert keys_of(s3, bucket) == [*names, "other"] and each(read, names) == before
        assert len(s3.list_object_versions(Bucket=bucket)["Versions"]) == (12 if is_locked else 5)
        assert restore(nodes, bucket, "--to", "good", "--prefix", "a/")["total"] == 0

    def test_a_fork_gets_its_inherited_objects_back(self, nodes):
        s3 = nodes.client()
        s3.create_bucket(Bucket="parent")
        for key in "abc":
            s3.put_object(Bucket="parent", Key=key, Body=key.encode(), ServerSideEncryption="AES256")
        nodes.cli("bucket", "fork", "parent", "child")
        snapshot(nodes, "child")
        s3.delete_object(Bucket="child", Key="a")
        for key in "bd":
            s3.put_object(Bucket="child", Key=key, Body=b"bad")
        assert restore(nodes, "child", "--to", "good")["total"] == 3
        assert contents(s3, "child") == contents(s3, "parent")

    def test_unreadable_keys_fail_alone_and_are_retried_without_reverting_clients(self, nodes):
        nodes.cli("bucket", "create", "single", "--replication", "000")
        nodes.settle()
        s3, far = nodes.client(), [name for name in nodes.nodes if name.startswith("dc-c")]
        for key in ("far", "rewritten"):
            nodes.client(node="dc-c-1").put_object(Bucket="single", Key=key, Body=b"good")
        s3.put_object(Bucket="single", Key="near", Body=b"good")
        nodes.settle()
        snapshot(nodes, "single")
        each(lambda key: s3.put_object(Bucket="single", Key=key, Body=b"bad"), ["far", "near", "rewritten"])
        nodes.settle()
        each(nodes.kill, far)
        assert "  far: " in nodes.cli("bucket", "restore", "single", "--to", "good", codes=(1,))
        s3.put_object(Bucket="single", Key="rewritten", Body=b"new")
        assert contents(s3, "single") == {"far": b"bad", "near": b"good", "rewritten": b"new"}
        nodes.start(*far)
        nodes.settle()
        assert restore(nodes, "single", "--resume")["kept_keys"] == ["rewritten"]
        assert contents(s3, "single") == {"far": b"good", "near": b"good", "rewritten": b"new"}


def test_the_result_of_an_earlier_restore_is_no_success_after_new_damage(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        s3 = start(nodes).client()
        s3.create_bucket(Bucket="data")
        s3.put_object(Bucket="data", Key="k", Body=b"good")
        nodes.cli("snapshot", "create", "data", "good")
        for is_damaged_again in (False, True):
            s3.put_object(Bucket="data", Key="k", Body=b"bad")
            assert nodes.admin("POST", "buckets/data/restore", {"to": "good", "resume": True, "no_snapshot": True}).ok
            eventually(lambda: nodes.admin("GET", "buckets/data/restore").json()["state"] == "done")
            if is_damaged_again:
                s3.put_object(Bucket="data", Key="k", Body=b"bad again")
                assert "Nothing was restored" in nodes.cli("bucket", "restore", "data", "--to", "good", codes=(1,))
            restore(nodes, "data", "--to", "good")
            assert contents(s3, "data") == {"k": b"good"}


def test_a_restore_outlives_its_command_and_all_nodes(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 3) as nodes:
        s3, names = start(nodes).client(), [f"{number:04}" for number in range(600)]
        s3.create_bucket(Bucket="data")
        each(lambda key: s3.put_object(Bucket="data", Key=key, Body=b"good"), names)
        snapshot(nodes, "data")
        s3.delete_objects(Bucket="data", Delete={"Objects": [{"Key": key} for key in names]})
        first = nodes.admin("POST", "buckets/data/restore", {"to": "good", "resume": True}).json()
        s3.put_object(Bucket="data", Key=names[-1], Body=b"new")
        each(nodes.kill, list(nodes.nodes))
        nodes.start()
        # If the job has ended by now, the new object makes the exit code 1.
        said = nodes.cli("bucket", "restore", "data", "--to", "good", "--json", codes=(0, 1))
        done, _ = json.JSONDecoder().raw_decode(said)
        assert done["state"] == "done"
        assert (done["undo"], done["restored"] + done["kept"]) == (first["undo"], len(names))
        assert contents(nodes.client(), "data") == {**dict.fromkeys(names, b"good"), names[-1]: b"new"}
