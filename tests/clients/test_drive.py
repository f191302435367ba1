"""Cloud drives on a real MinIO and on Azurite. With FULL=1, a drive of 1 GiB has a cache of 128 MiB."""

import io
import json
import os
import random

import pytest
import requests
from conftest import MIB, fresh_name, refused
from nodes import eventually
from remotes import Azurite, Minio

OBJECTS, SIZE = (256, 4 * MIB) if os.environ.get("FULL") == "1" else (32, MIB // 4)
CACHE = OBJECTS * SIZE // 8


class Drive:
    """It has the same name as its remote bucket."""

    def __init__(self, cluster, s3, store, cache):
        self.cluster, self.s3, self.store, self.name = cluster, s3, store, fresh_name()
        store.proxy.mode = "up"
        store.create_bucket(self.name)
        self.remote = f"drives-{store.scheme}/{self.name}"
        cluster.cli("bucket", "create", self.name, "--owner=ann", f"--remote={self.remote}", f"--cache-size={cache}")
        cluster.settle()

    def usage(self):
        return json.loads(self.cluster.cli("bucket", "show", self.name, "--json"))["drive"]["usage"]

    def settle(self, cached_max):
        eventually(lambda: (it := self.usage())["unconfirmed_changes"] == 0 and it["cached_bytes"] <= cached_max, 600)

    def put(self, key, body, **options):
        return self.s3.put_object(Bucket=self.name, Key=key, Body=body, **options)

    def get(self, key, **options):
        return self.s3.get_object(Bucket=self.name, Key=key, **options)["Body"].read()

    def names(self, **options):
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=self.name, **options)
        return sorted(pages.search("[Contents[].Key, CommonPrefixes[].Prefix][] | [?@]"))

    def delete(self):
        self.cluster.settle()
        self.s3.delete_bucket(Bucket=self.name)


@pytest.fixture(scope="module")
def minio(cluster, tmp_path_factory):
    with Minio(tmp_path_factory.mktemp("minio")) as store:
        store.register(cluster.cli, "drives-s3")
        yield store
        cluster.cli("remote", "remove", "drives-s3")


@pytest.fixture
def azurite(cluster, tmp_path):
    with Azurite(tmp_path) as store:
        store.register(cluster.cli, "drives-az")
        yield store
        cluster.cli("remote", "remove", "drives-az")


def content(seed, size=SIZE):
    return random.Random(seed).randbytes(size)


def test_a_drive_is_eight_times_its_cache_and_keeps_unconfirmed_writes(cluster, clients, s3, minio):
    drive = Drive(cluster, s3, minio, CACHE)
    old, new = ([f"{folder}/{number:03}" for number in range(OBJECTS // 2)] for folder in ("old", "new"))
    for key in old:
        minio.put(key, content(key), drive.name)
    assert drive.names() == old
    assert all(drive.get(key) == content(key) for key in old)
    drive.settle(CACHE)
    minio.proxy.requests.clear()
    assert drive.get(old[-1]) == content(old[-1])
    assert "GET" not in dict(minio.proxy.requests)

    minio.proxy.mode = "down"
    for key in new:
        drive.put(key, content(key))
    s3.delete_object(Bucket=drive.name, Key=old.pop(0))
    for failing in (drive.names, lambda: drive.get(old[0]), lambda: drive.get("missing")):
        with refused(503, "ServiceUnavailable") as caught:
            failing()
        assert "remote drives-s3" in str(caught.value)
    with refused(409, "InvalidBucketState"):
        drive.delete()
    cluster.cli("bucket", "set", drive.name, "--cache-size=0")
    eventually(lambda: drive.usage()["cached_bytes"] == 0)
    assert drive.usage()["unconfirmed_bytes"] == 4 * CACHE
    assert all(drive.get(key) == content(key) for key in new)
    cluster.cli("bucket", "set", drive.name, f"--cache-size={CACHE}")

    minio.proxy.mode = "up"
    drive.settle(CACHE)
    drive.s3 = clients(datacenter="dc-b")
    assert drive.names() == new + old
    assert all(drive.get(key) == content(key) for key in new + old)
    drive.settle(CACHE)
    assert drive.remote in cluster.cli("bucket", "show", drive.name)
    drive.delete()
    assert sorted(minio.objects(drive.name)) == new + old
    assert all(minio.get(key, drive.name) == content(key) for key in new)


@pytest.mark.parametrize("store", ["minio", "azurite"])
def test_objects_and_listings_are_the_same_before_and_after_eviction(cluster, s3, store, request):
    store = request.getfixturevalue(store)
    drive, large = Drive(cluster, s3, store, "64MiB"), content(0, 9 * MIB)
    for key in ("a", "b/1", "b/2", "gone/1", "moved", "ä %2F+#?"):
        store.put(key, key.encode(), drive.name)
    with refused(412, "PreconditionFailed"):
        drive.put("a", b"", IfNoneMatch="*")
    assert drive.get("ä %2F+#?") == "ä %2F+#?".encode()
    s3.upload_fileobj(io.BytesIO(large), drive.name, "c/large", {"Metadata": {"a-b": "c"}, "ContentType": "a/b"})
    drive.put("empty", b"")
    drive.put("folder/", b"")
    s3.delete_object(Bucket=drive.name, Key="gone/1", VersionId="null")
    s3.delete_object(Bucket=drive.name, Key="a/")
    s3.rename_object(Bucket=drive.name, Key="b/3", RenameSource=f"{drive.name}/moved")

    def seen():
        keys = ["a", "b/1", "b/2", "b/3", "c/large", "empty", "folder/", "ä %2F+#?"]
        for size in (1, 1000):
            assert drive.names(MaxKeys=size) == keys
            assert drive.names(MaxKeys=size, Delimiter="/") == ["a", "b/", "c/", *keys[5:]]
        assert drive.names(Prefix="folder/", Delimiter="/") == drive.names(Prefix="fo") == ["folder/"]
        assert [it["Key"] for it in s3.list_object_versions(Bucket=drive.name)["Versions"]] == keys
        for key in ("gone/1", "moved", "folder", "b/", "b/../a"):
            with refused(404, "NoSuchKey"):
                drive.get(key)
        assert drive.get("c/large", PartNumber=2) == large[8 * MIB :] and drive.get("b/3") == b"moved"
        assert drive.get("c/large", Range=f"bytes={MIB - 3}-{MIB + 3}") == large[MIB - 3 : MIB + 4]
        head = s3.head_object(Bucket=drive.name, Key="c/large") | {"ResponseMetadata": None}
        return head, s3.list_objects_v2(Bucket=drive.name)["Contents"]

    before = seen()
    cluster.cli("bucket", "set", drive.name, "--cache-size=0")
    drive.settle(0)
    assert seen() == before and store.get("c/large", drive.name) == large
    store.proxy.mode = "wrong"
    with refused(503, "ServiceUnavailable"):
        drive.get("c/large", Range="bytes=0-9")
    store.proxy.mode = "up"
    drive.delete()


def test_unusual_objects_and_the_folder_of_mounts_work(cluster, s3, minio):
    drive, disposition = Drive(cluster, s3, minio, CACHE), 'attachment; filename="ä"'
    minio.client.put_object(Bucket=drive.name, Key="named", Body=b"n", ContentDisposition=disposition)
    assert drive.get("named") == b"n"
    drive.put("x" * 300, b"MinIO refuses this name")
    s3.delete_object(Bucket=drive.name, Key="x" * 300)
    keys = [".meridian/renames/1", "a", "a/b", "named"]
    for key in keys:
        drive.put(key, b"new")
        drive.settle(CACHE)
    assert drive.names() == keys and minio.get("named", drive.name) == b"new"
    drive.delete()


def test_webdav_moves_a_folder_of_the_remote(cluster, s3, minio):
    drive = Drive(cluster, s3, minio, CACHE)
    minio.put("old/file", b"bytes", drive.name)
    url = f"{cluster.datacenters['dc-a']['rest']}/dav/{drive.name}"
    moved = requests.request("MOVE", f"{url}/old/", headers={"Destination": f"{url}/new/"}, auth=cluster.admin)
    assert moved.status_code == 201, moved.text
    drive.settle(CACHE)
    assert minio.get("new/file", drive.name) == b"bytes" and "old/file" not in minio.objects(drive.name)
    drive.delete()


def test_what_a_drive_cannot_keep_is_refused(cluster, s3, minio):
    drive = Drive(cluster, s3, minio, CACHE)
    name, rule = drive.name, {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}
    minio.client.put_object(Bucket=name, Key="k", Body=b"k", ContentType="a/b", Metadata={"c": "d"})
    head = s3.head_object(Bucket=name, Key="k")
    assert (head["ContentType"], head["Metadata"]) == ("a/b", {"c": "d"})
    minio.client.put_object(Bucket=name, Key="k", Body=b"k", ContentType="a/c")
    eventually(lambda: s3.head_object(Bucket=name, Key="k")["ContentType"] == "a/c")
    for call in [
        lambda: s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"}),
        lambda: s3.put_bucket_lifecycle_configuration(Bucket=name, LifecycleConfiguration={"Rules": [rule]}),
        lambda: s3.put_object_tagging(Bucket=name, Key="k", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]}),
        lambda: s3.create_multipart_upload(Bucket=name, Key="k", ServerSideEncryption="AES256"),
        lambda: drive.put("k", b"", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32),
        lambda: drive.put("a//b", b""),
        lambda: drive.names(Delimiter="-"),
    ]:
        with refused(400, "InvalidRequest") as caught:
            call()
        assert "cloud drive" in str(caught.value)
    for remote in (drive.remote, "drives-s3/cloud", "drives-s3/missing", "drives-s3", "unknown/b"):
        cluster.cli("bucket", "create", "second", "--remote", remote, codes=(1, 2))
    cluster.cli("backup", "add", name, "--to", "drives-s3", codes=(1, 2))
    cluster.cli("remote", "remove", "drives-s3", codes=(1, 2))
    assert requests.get(f"{cluster.datacenters['dc-a']['s3']}/{name}/k", timeout=60).status_code == 403

    # The remote now responds with 404, which does not mean that a key is missing.
    minio.delete("k", name)
    minio.client.delete_bucket(Bucket=name)
    for failing in (drive.names, lambda: drive.get("other")):
        with refused(503, "ServiceUnavailable"):
            failing()
    drive.delete()
