"""The read-only name `BUCKET--at-MOMENT`, and forks."""

import json
import os

import pytest
import requests
from conftest import body, fresh_name, refused
from nodes import Nodes, eventually
from reclaim import wait_for_reclaim

FILES = {"a/1": b"one", "a/2": b"two", "b/1": b"three", "c": b"four"}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("forks"), "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.set("timing", read_grace_ms=2000, reclaim_retry_ms=1000)
        nodes.start()
        nodes.owner = nodes.user("owner")[1]
        yield nodes


@pytest.fixture
def s3(nodes):
    return nodes.client(keys=nodes.owner)


@pytest.fixture
def parent(s3, bucket):
    for key, data in FILES.items():
        s3.put_object(Bucket=bucket, Key=key, Body=data, ACL="public-read", ServerSideEncryption="AES256")
    return bucket


def contents(s3, bucket):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, PaginationConfig={"PageSize": 3})
    keys = [item["Key"] for page in pages for item in page.get("Contents", [])]
    return {key: body(s3.get_object(Bucket=bucket, Key=key)) for key in keys}


def empty(s3, bucket):
    for key in contents(s3, bucket):
        s3.delete_object(Bucket=bucket, Key=key)


def fork(nodes, bucket, *words):
    return json.loads(nodes.cli("bucket", "fork", bucket, fresh_name(), *words, "--json"))["name"]


def snapshot(nodes, bucket):
    nodes.cli("snapshot", "create", bucket, "then")
    return f"{bucket}--at-then"


def holds(nodes, bucket):
    return nodes.admin("GET", f"buckets/{bucket}/history").json()["holds"]


def anonymous_status(nodes, path):
    return requests.get(f"{nodes.nodes['dc-a-1']['s3']}/{path}", timeout=60).status_code


def policy(*statements):
    return json.dumps({"Statement": [{"Effect": "Allow", "Resource": "*", **one} for one in statements]})


def test_the_past_can_be_read_and_not_changed(nodes, s3, parent):
    past = snapshot(nodes, parent)
    empty(s3, parent)
    assert contents(s3, past) == FILES
    assert [item["Key"] for item in s3.list_object_versions(Bucket=past)["Versions"]] == list(FILES)
    s3.copy_object(Bucket=parent, Key="back", CopySource=f"{past}/c")
    for client in (s3, nodes.client()):
        for write in (client.put_object, client.delete_object, client.create_multipart_upload):
            with refused(403, "AccessDenied"):
                write(Bucket=past, Key="back")
        for change in (client.delete_bucket, client.delete_bucket_policy):
            with refused(403, "AccessDenied"):
                change(Bucket=past)
    with refused(400, "InvalidBucketName"):
        s3.create_bucket(Bucket=past)
    with refused(404):
        s3.head_bucket(Bucket=f"{parent}--at-never")
    url = f"{nodes.nodes['dc-a-1']['rest']}/dav/{past}/c"
    assert requests.get(url, auth=nodes.owner, timeout=60).content == b"four"
    assert requests.delete(url, auth=nodes.owner, timeout=60).status_code == 403
    assert contents(s3, parent) == {"back": b"four"}


def test_the_past_needs_both_permissions_by_name(nodes, s3, parent):
    past, (account, keys), own = snapshot(nodes, parent), nodes.user("guest"), fresh_name()
    guest, named = nodes.client(keys=keys), {"Principal": {"AWS": f"arn:aws:iam::{account}:root"}}
    guest.create_bucket(Bucket=own)
    history, ordinary = {**named, "Action": "meridian:ReadHistory"}, {**named, "Action": "s3:*"}
    everyone = {"Principal": "*", "Action": "*"}
    for statements in ([everyone], [ordinary], [history], [history, everyone]):
        s3.put_bucket_policy(Bucket=parent, Policy=policy(*statements))
        assert [anonymous_status(nodes, f"{name}/c") for name in (parent, past)] == [200, 403]
        with refused(403, "AccessDenied"):
            guest.get_object(Bucket=past, Key="c")
        with refused(403, "AccessDenied"):
            guest.list_objects_v2(Bucket=past)
        with refused(403, "AccessDenied"):
            guest.copy_object(Bucket=own, Key="c", CopySource=f"{past}/c")
    secret = {"StringEquals": {"s3:ExistingObjectTag/secret": "yes"}}
    deny = {**named, "Effect": "Deny", "Action": "s3:GetObject", "Condition": secret}
    s3.put_bucket_policy(Bucket=parent, Policy=policy(history, ordinary, deny))
    assert contents(guest, past) == FILES
    s3.put_object_tagging(Bucket=parent, Key="c", Tagging={"TagSet": [{"Key": "secret", "Value": "yes"}]})
    with refused(403, "AccessDenied"):
        guest.get_object(Bucket=past, Key="c")
    assert nodes.admin("POST", f"buckets/{parent}/fork", {"name": fresh_name()}, keys).status_code == 403


def test_a_fork_behaves_like_a_private_copy(nodes, s3, parent):
    new = fork(nodes, parent)
    assert anonymous_status(nodes, f"{new}/c") == 403
    with refused(409, "BucketNotEmpty"):
        s3.delete_bucket(Bucket=new)
    with refused(400, "InvalidRequest"):
        s3.put_bucket_versioning(Bucket=new, VersioningConfiguration={"Status": "Enabled"})
    with refused(412, "PreconditionFailed"):
        s3.put_object(Bucket=new, Key="c", IfNoneMatch="*")
    upload = {"Bucket": new, "Key": "c", "UploadId": s3.create_multipart_upload(Bucket=new, Key="c")["UploadId"]}
    parts = {"Parts": [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"new")["ETag"]}]}
    s3.complete_multipart_upload(**upload, MultipartUpload=parts, IfMatch=s3.head_object(Bucket=new, Key="c")["ETag"])

    tags = [{"Key": "k", "Value": "v"}]
    s3.put_object_tagging(Bucket=new, Key="a/2", Tagging={"TagSet": tags})
    assert [s3.get_object_tagging(Bucket=name, Key="a/2")["TagSet"] for name in (parent, new)] == [[], tags]
    before, after = (s3.head_object(Bucket=name, Key="a/2") for name in (parent, new))
    assert all(before[field] == after[field] for field in ("ETag", "LastModified", "ServerSideEncryption"))

    assert "DeleteMarker" not in s3.delete_object(Bucket=new, Key="a/1", VersionId="null")
    s3.rename_object(Bucket=new, Key="d", RenameSource=f"{new}/b/1")
    listed = s3.list_object_versions(Bucket=new, Delimiter="/")
    assert listed["CommonPrefixes"] == [{"Prefix": "a/"}] and "DeleteMarkers" not in listed
    expected = {"a/2": b"two", "c": b"new", "d": b"three"}
    assert (contents(s3, new), contents(s3, parent)) == (expected, FILES)
    eventually(lambda: not holds(nodes, parent))
    assert contents(s3, new) == expected
    assert "inherits nothing" in nodes.cli("bucket", "show", new)


def test_a_deleted_fork_keeps_its_parent_as_long_as_it_is_needed(nodes, s3, parent):
    middle, unneeded = fork(nodes, parent), fork(nodes, parent)
    assert contents(s3, snapshot(nodes, middle)) == FILES
    empty(s3, parent)
    for name in (middle, unneeded):
        empty(s3, name)
        s3.delete_bucket(Bucket=name)
    eventually(lambda: len(holds(nodes, parent)) == 1)
    last = fork(nodes, middle, "--at", "then")
    nodes.cli("snapshot", "delete", middle, "then")
    assert contents(s3, last) == FILES
    empty(s3, last)
    s3.delete_bucket(Bucket=last)
    eventually(lambda: not holds(nodes, parent), 120)


def test_a_deep_fork_copies_what_it_inherits(nodes, s3, parent):
    name = parent
    for _ in range(9):
        name = fork(nodes, name)
    eventually(lambda: not nodes.admin("GET", f"buckets/{name}").json()["fork"]["inherits"])
    assert contents(s3, name) == FILES


def test_a_download_of_the_past_outlasts_the_read_grace(nodes, s3, bucket):
    data = os.urandom(64 << 20)
    s3.put_object(Bucket=bucket, Key="large", Body=data)
    past = snapshot(nodes, bucket)
    s3.delete_object(Bucket=bucket, Key="large")
    download = s3.get_object(Bucket=past, Key="large")
    wait_for_reclaim(nodes)
    assert body(download) == data
