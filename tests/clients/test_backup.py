"""Backups to a real MinIO and to Azurite, and their restore. FULL=1 uses more data."""

import functools
import hashlib
import io
import json
import os
import random

import pytest
from botocore.exceptions import ClientError
from nodes import Nodes, eventually
from remotes import Azurite, Minio
from test_import import garage, seaweedfs  # noqa: F401

FULL = bool(os.environ.get("FULL"))
HEADERS = {
    "ContentType": "text/x-note",
    "CacheControl": "max-age=5",
    "ContentDisposition": 'attachment; filename="a b"',
    "ContentEncoding": "gzip",
    "ContentLanguage": "de",
    "Expires": "2040-01-01T00:00:00Z",
    "WebsiteRedirectLocation": "/other",
    "Metadata": {"plain": "1", "with-hyphen": "a b", "meridianbackup": "forged"},
}


def contents(s3, bucket):
    found = {}
    for page in s3.get_paginator("list_objects_v2").paginate(Bucket=bucket):
        for key in (entry["Key"] for entry in page.get("Contents", [])):
            got = s3.get_object(Bucket=bucket, Key=key)
            tags = got.get("TagCount") and s3.get_object_tagging(Bucket=bucket, Key=key)["TagSet"]
            headers = {name: got.get(name) for name in [*HEADERS, "ETag"]}
            found[key] = (hashlib.sha256(got["Body"].read()).hexdigest(), headers, tags)
    return found


def backups(nodes):
    return nodes.admin("GET", "replication/status").json()["backups"]


def wait(nodes, bucket):
    nodes.cli("backup", "wait", bucket, "--timeout", "10m" if FULL else "90s")


def test_a_backup_that_was_interrupted_by_an_outage_and_kills_restores_to_an_equal_bucket(tmp_path):
    count, large = (1000, 512 << 20) if FULL else (20, 17 << 20)
    with Minio(tmp_path) as store, Nodes(tmp_path, "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.start()
        s3, names = nodes.client(), list(nodes.nodes)
        store.register(nodes.cli)
        s3.create_bucket(Bucket="photos")
        for key in ["a b/ä%2F+#?", *(f"old/{number}" for number in range(count))]:
            s3.put_object(Bucket="photos", Key=key, Body=random.randbytes(5000), Tagging="a=b%20c", **HEADERS)
        s3.put_object(Bucket="photos", Key="folder/", ContentType="application/x-directory")
        nodes.cli("backup", "add", "photos", "--to", "cloud", "--deletes")
        wait(nodes, "photos")

        store.proxy.mode = "down"
        s3.upload_fileobj(io.BytesIO(os.urandom(large)), "photos", "large")
        for number in range(count):
            s3.put_object(Bucket="photos", Key=f"new/{number}", Body=random.randbytes(number * 500))
        s3.put_object(Bucket="photos", Key="old/0", Body=b"changed")
        s3.delete_object(Bucket="photos", Key="old/1")
        s3.put_object_tagging(Bucket="photos", Key="old/2", Tagging={"TagSet": [{"Key": "new", "Value": "tag"}]})
        s3.rename_object(Bucket="photos", Key="renamed", RenameSource="photos/old/3")
        eventually(lambda: [(it["state"], it["backlog_keys"]) for it in backups(nodes)] == [("failing", count + 6)])
        assert "WARN: the backup of photos: the remote cloud" in nodes.cli("replication", "status", codes=(1,))
        assert "keys" in nodes.cli("backup", "wait", "photos", "--timeout", "1s", codes=(2,))
        for _ in range(3 if FULL else 1):
            store.proxy.requests.clear()
            store.proxy.mode = "up"
            eventually(lambda: any("partNumber" in path for _, path in store.proxy.requests))
            for name in names:
                nodes.kill(name)
            nodes.start()
        wait(nodes, "photos")
        assert store.get("backups/photos/old/0") == b"changed"

        store.put("backups/photos-2/other", b"not of this backup")
        source = ["--from", store.url, "--access-key", store.keys[0], "--secret-key", store.keys[1]]
        nodes.cli("import", "start", "restore", *source, "--bucket", "restored=cloud/backups/photos")
        nodes.cli("backup", "add", "restored", "--to", "cloud", "--prefix", "none")
        eventually(lambda: ("importing", None) in [(it["state"], it["lag_ms"]) for it in backups(nodes)])
        nodes.cli("import", "cut-over", "restore")
        expected = contents(s3, "photos")
        assert len(expected) == 2 * count + 2 and contents(s3, "restored") == expected


@pytest.mark.parametrize("kind", [Minio, Azurite])
def test_a_backup_keeps_deleted_objects_and_names_what_it_has_not_stored(tmp_path, kind):
    with kind(tmp_path) as store, Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.set("encryption", customer_keys_over_http="true")
        nodes.start()
        s3, large = nodes.client(), os.urandom(33 << 20)
        store.register(nodes.cli)
        s3.create_bucket(Bucket="photos")
        store.put("p/foreign", b"theirs")
        refused = functools.partial(nodes.cli, codes=(1, 2))
        for to in ["cloud/cloud", "cloud/cloud/tier/x"]:
            assert "tiers" in refused("backup", "add", "photos", "--to", to)
        nodes.cli("backup", "add", "photos", "--to", "cloud/cloud/p")
        (job,) = json.loads(nodes.cli("jobs", "--json"))
        assert [job[field] for field in ("kind", "bucket", "datacenter", "left")] == ["backup", "photos", "dc-a", 0]
        assert "backup remove" in refused("jobs", "cancel", "backup", "photos")
        assert "backup of photos" in nodes.cli("remote", "remove", "cloud", codes=(1, 2))
        assert "photos uses" in store.register(refused, "inside", "cloud/p/q")
        store.register(nodes.cli, "alias", "cloud/q")
        s3.create_bucket(Bucket="other")
        assert "photos uses" in refused("backup", "add", "other", "--to", "alias/cloud/p")
        s3.put_object(Bucket="photos", Key="headers", Body=b"ours", Tagging="a=b", **HEADERS)
        for key in ["deleted", "foreign", "a//b"]:
            s3.put_object(Bucket="photos", Key=key, Body=b"ours", ServerSideEncryption="AES256")
        s3.put_object(Bucket="photos", Key="secret", Body=b"x", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32)
        s3.put_object(Bucket="photos", Key="large", Body=large)
        eventually(lambda: [(it["backlog_keys"], it["failed"]) for it in backups(nodes)] == [(1, 1)])
        listed = {it["key"]: it["state"] for it in json.loads(nodes.cli("backup", "keys", "photos", "--json"))}
        assert listed == {"foreign": "failed", "secret": "skipped", "a//b": "escaped"}
        assert store.get("p/foreign") == b"theirs" and store.get("p/large") == large

        s3.delete_object(Bucket="photos", Key="deleted")
        nodes.cli("backup", "add", "photos", "--to", "cloud/cloud/p", "--overwrite")
        wait(nodes, "photos")
        assert store.get("p/deleted") == store.get("p/foreign") == b"ours"
        store.delete("p/headers")
        store.proxy.requests.clear()
        nodes.cli("backup", "verify", "photos")
        wait(nodes, "photos")
        assert [path.split("/")[-1] for method, path in store.proxy.requests if method == "PUT"] == ["headers"]
        nodes.cli("backup", "remove", "photos", "--to", "cloud")
        assert backups(nodes) == [] and len(store.objects()) == 5

        assert "no such backup" in refused("backup", "restore", "back", "--from", "cloud")
        assert "Restored 5 objects" in nodes.cli("backup", "restore", "back", "--from", "cloud/cloud/p")
        assert "5 were in the bucket" in nodes.cli("backup", "restore", "back", "--from", "cloud/cloud/p")
        s3.delete_object(Bucket="photos", Key="secret")
        here, back = contents(s3, "photos"), contents(s3, "back")
        assert back.keys() - here.keys() == {"deleted"} and back["headers"] == here["headers"]
        assert all(back[key][0] == here[key][0] for key in here)


def test_an_owner_replicates_only_to_a_destination_that_an_administrator_has_allowed(tmp_path):
    with Minio(tmp_path) as store, Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.start()
        store.register(nodes.cli)
        s3 = nodes.client(keys=nodes.user("ann")[1])
        s3.create_bucket(Bucket="anns")
        s3.put_bucket_versioning(Bucket="anns", VersioningConfiguration={"Status": "Enabled"})

        def replicate(to):
            rule = {"Status": "Enabled", "Priority": 1, "Filter": {"Prefix": "in/"}}
            rule |= {"DeleteMarkerReplication": {"Status": "Enabled"}, "Destination": {"Bucket": f"arn:aws:s3:::{to}"}}
            s3.put_bucket_replication(Bucket="anns", ReplicationConfiguration={"Role": "r", "Rules": [rule]})
            return rule

        nodes.cli("backup", "add", "anns", "--to", "cloud")
        nodes.cli("backup", "allow", "anns", "--to", "cloud/cloud/ann")
        for to in ["cloud", "cloud/cloud/bob", "cloud/cloud/ann/../bob", "cloud/other", "unknown"]:
            with pytest.raises(ClientError, match="backup allow"):
                replicate(to)
        rule = replicate("cloud/cloud/ann")
        assert s3.get_bucket_replication(Bucket="anns")["ReplicationConfiguration"]["Rules"] == [rule]
        for key in ["in/1", "in/2", "out", "in/" + "x" * 1021]:
            s3.put_object(Bucket="anns", Key=key, Body=b"first")
        second = s3.put_object(Bucket="anns", Key="in/1", Body=b"second")["VersionId"]
        wait(nodes, "anns")
        s3.delete_object(Bucket="anns", Key="in/1", VersionId=second)
        assert "too long" in nodes.cli("backup", "keys", "anns")
        s3.delete_object(Bucket="anns", Key="in/" + "x" * 1021)
        s3.delete_object(Bucket="anns", Key="in/2")
        wait(nodes, "anns")
        sizes = {"ann/in/1": 6, "backups/anns/in/1": 6, "backups/anns/in/2": 5, "backups/anns/out": 5}
        assert store.objects() == sizes, "the delete of a version changes no copy"
        listed = json.loads(nodes.cli("backup", "keys", "anns", "--json"))
        assert [(it["key"], "newer" in it["reason"]) for it in listed] == [("in/1", True)] * 2
        s3.put_object(Bucket="anns", Key="wordy", Body=b"bytes", Metadata={"a": "x" * 2000})
        wait(nodes, "anns")
        assert store.get("backups/anns/wordy") == b"bytes" and "without its" in nodes.cli("backup", "keys", "anns")
        s3.delete_bucket_replication(Bucket="anns")
        assert [it["to"] for it in backups(nodes)] == ["cloud/cloud/backups/anns"]
        replicate("cloud/cloud/ann")
        nodes.cli("backup", "remove", "anns", "--to", "cloud/cloud/ann")
        with pytest.raises(ClientError, match="NotFound"):
            s3.get_bucket_replication(Bucket="anns")
        with pytest.raises(ClientError, match="backup allow"):
            replicate("cloud/cloud/ann")


ODD_KEYS = ["empty", "a", "a/b", "c/d", "c", "folder/", "full/", "x//y", " blanks ", "ä +%20#?", "/root", "../up"]
ODD_KEYS += ["folder__XLDIR__"]


def round_trip(tmp_path, url, keys, bucket):
    """Every key comes back with its bytes, headers and tags, from one command and from an import."""
    with Nodes(tmp_path / "source", "--datacenters", 1) as nodes:
        nodes.start()
        s3, access = nodes.client(), ["--access-key", keys[0], "--secret-key", keys[1]]
        nodes.cli("remote", "add", "cloud", f"s3://{bucket}", "--url", url, *access)
        s3.create_bucket(Bucket="photos")
        for key in ODD_KEYS:
            body = b"" if key in ("empty", "folder/") else key.encode()
            s3.put_object(Bucket="photos", Key=key, Body=body, Tagging="team=a", ContentType="text/x-note")
        s3.upload_fileobj(io.BytesIO(os.urandom(9 << 20)), "photos", "parts")
        nodes.cli("backup", "add", "photos", "--to", "cloud")
        wait(nodes, "photos")
        s3.delete_object(Bucket="photos", Key="empty")
        s3.put_object(Bucket="photos", Key="empty/later", Body=b"its folder is a file there")
        wait(nodes, "photos")
        nodes.cli("backup", "restore", "back", "--from", "cloud", "--of", "photos")
        nodes.cli("backup", "restore", "parent", "--from", f"cloud/{bucket}/backups")
        assert set(contents(s3, "parent")) == {f"photos/{key}" for key in contents(s3, "back")}
        nodes.cli("import", "start", "it", "--from", url, *access, "--bucket", f"imported={bucket}/backups/photos")
        nodes.cli("import", "cut-over", "it")
        summary = lambda name: {key: (it[0], it[1]["ContentType"], it[2]) for key, it in contents(s3, name).items()}
        expected = summary("photos")
        for name in ["back", "imported"]:
            found = summary(name)
            assert found.pop("empty") and {key: found.get(key) for key in expected} == expected, name


def test_a_backup_in_minio_restores_every_key(tmp_path):
    with Minio(tmp_path) as store:
        round_trip(tmp_path, store.url, store.keys, "cloud")


def test_a_cloud_drive_changes_no_object_of_a_backup(tmp_path):
    with Minio(tmp_path) as store, Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.start()
        s3 = nodes.client()
        store.register(nodes.cli)
        store.create_bucket("safe")
        s3.create_bucket(Bucket="photos")
        for key in ["deleted", "replaced"]:
            s3.put_object(Bucket="photos", Key=key, Body=b"good")
        nodes.cli("backup", "add", "photos", "--to", "cloud/safe/vault")
        wait(nodes, "photos")
        nodes.cli("backup", "remove", "photos", "--to", "cloud")
        nodes.cli("bucket", "create", "drive", "--remote", "cloud/safe")
        s3.delete_object(Bucket="drive", Key="vault/deleted")
        s3.put_object(Bucket="drive", Key="vault/replaced", Body=b"evil!")
        eventually(lambda: "a backup has written" in nodes.cli("backup", "keys", "drive"))
        s3.delete_object(Bucket="drive", Key="vault/replaced")
        eventually(lambda: s3.list_objects_v2(Bucket="drive")["KeyCount"] == 2, 150)
        assert store.objects("safe") == {"vault/deleted": 4, "vault/replaced": 4}
        nodes.cli("bucket", "delete", "drive")


def test_a_backup_in_seaweedfs_restores_every_key(tmp_path, seaweedfs):  # noqa: F811
    seaweedfs.client().create_bucket(Bucket="cloud")
    # A new server stalls the writes of its first seconds, until it has made its volumes.
    seaweedfs.client().put_object(Bucket="cloud", Key="first", Body=b"first")
    eventually(lambda: "Created Volume 7" in (tmp_path / "store.log").read_text())
    round_trip(tmp_path, seaweedfs.endpoint, seaweedfs.keys, "cloud")


def test_a_backup_in_garage_restores_every_key(tmp_path, garage):  # noqa: F811
    store, bucket = garage
    round_trip(tmp_path, store.endpoint, store.keys, bucket)


def test_a_backup_in_a_locked_bucket_of_meridian_restores_every_key(tmp_path):
    with Nodes(tmp_path / "vault", "--datacenters", 1) as vault:
        vault.start()
        keys = vault.user("ann")[1]
        s3, rule = vault.client(keys=keys), {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
        s3.create_bucket(Bucket="cloud", ObjectLockEnabledForBucket=True)
        lock = {"ObjectLockEnabled": "Enabled", "Rule": rule}
        s3.put_object_lock_configuration(Bucket="cloud", ObjectLockConfiguration=lock)
        own = ["--url", s3.meta.endpoint_url, "--access-key", keys[0], "--secret-key", keys[1]]
        assert "this cluster itself" in vault.cli("remote", "add", "self", "s3://cloud", *own, codes=(1, 2))
        round_trip(tmp_path, s3.meta.endpoint_url, keys, "cloud")
