"""RenameObject: conditions, permissions, and renames inside and outside the datacenter that wrote the object."""

import json
from urllib.parse import quote

import pytest
from conftest import body, refused

ATTRIBUTES = {
    "Metadata": {"a": "1"},
    "ContentType": "text/x",
    "StorageClass": "STANDARD_IA",
    "ServerSideEncryption": "AES256",
}


def keys(s3, bucket):
    return [item["Key"] for item in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


@pytest.mark.parametrize("form", ["{key}", "/{key}", "{bucket}/{key}", "/{bucket}/{key}"])
def test_a_source_is_named_with_or_without_its_bucket(s3, bucket, form):
    s3.put_object(Bucket=bucket, Key="a b/ü+", Body=b"bytes")
    s3.rename_object(Bucket=bucket, Key="new", RenameSource=form.format(bucket=bucket, key=quote("a b/ü+")))
    assert keys(s3, bucket) == ["new"] and body(s3.get_object(Bucket=bucket, Key="new")) == b"bytes"


@pytest.mark.parametrize("datacenter", ["dc-a", "dc-b"])
def test_a_renamed_object_keeps_its_attributes(cluster, clients, s3, bucket, datacenter):
    etag = s3.put_object(Bucket=bucket, Key="old", Body=b"bytes", Tagging="t=1", **ATTRIBUTES)["ETag"]
    cluster.settle()
    clients(datacenter=datacenter).rename_object(Bucket=bucket, Key="new", RenameSource="old")
    cluster.settle()
    third = clients(datacenter="dc-c")
    got = third.get_object(Bucket=bucket, Key="new")
    assert (body(got), got["ETag"], got["TagCount"], keys(third, bucket)) == (b"bytes", etag, 1, ["new"])
    assert {name: got[name] for name in ATTRIBUTES} == ATTRIBUTES


def test_a_rename_in_a_versioned_bucket_keeps_the_source_version(s3, versioned):
    s3.put_object(Bucket=versioned, Key="old", Body=b"bytes")
    s3.rename_object(Bucket=versioned, Key="new", RenameSource="old")
    listed = s3.list_object_versions(Bucket=versioned)
    assert [item["Key"] for item in listed["Versions"] + listed["DeleteMarkers"]] == ["new", "old", "old"]


@pytest.mark.parametrize("kind", ["bucket", "versioned"])
def test_conditions_of_a_rename(s3, request, kind):
    bucket = request.getfixturevalue(kind)
    old, new = (s3.put_object(Bucket=bucket, Key=key, Body=key.encode())["ETag"] for key in ("old", "new"))
    rename = {"Bucket": bucket, "Key": "new", "RenameSource": "old"}
    for condition in (
        {"DestinationIfNoneMatch": "*"},
        {"DestinationIfMatch": old},
        {"SourceIfMatch": new},
        {"SourceIfNoneMatch": old},
    ):
        with refused(412, "PreconditionFailed"):
            s3.rename_object(**rename, **condition)
    s3.rename_object(**rename, DestinationIfMatch=new, SourceIfMatch=old)
    assert body(s3.get_object(Bucket=bucket, Key="new")) == b"old"
    with refused(404, "NoSuchKey"):
        s3.rename_object(**rename)
    with refused(400, "InvalidRequest"):
        s3.rename_object(Bucket=bucket, Key="new", RenameSource="new")


@pytest.mark.parametrize(
    "name, value", [("x-amz-acl", "private"), ("x-amz-server-side-encryption", "AES256"), ("x-amz-tagging", "a=1")]
)
def test_headers_that_a_policy_may_require_are_not_ignored(s3, raw, bucket, name, value):
    s3.put_object(Bucket=bucket, Key="old", Body=b"bytes")
    assert raw("PUT", f"/{bucket}/new?renameObject", headers={"x-amz-rename-source": "old", name: value}).status == 400
    moved = raw(
        "PUT", f"/{bucket}/new", headers={"x-amz-copy-source": f"{bucket}/old", "x-meridian-move": "true", name: value}
    )
    assert moved.status == 200 and keys(s3, bucket) == ["new", "old"], "the move did not fall back to a copy"


def test_a_rename_needs_the_permissions_to_read_delete_and_write(s3, bob, bucket):
    s3.put_object(Bucket=bucket, Key="old", Body=b"bytes")
    needed = [("s3:GetObject", "old"), ("s3:DeleteObject", "old"), ("s3:PutObject", "new")]

    def allow(grants):
        statements = [
            {
                "Effect": "Allow",
                "Principal": {"AWS": "arn:aws:iam::bob:root"},
                "Action": action,
                "Resource": f"arn:aws:s3:::{bucket}/{key}",
            }
            for action, key in grants
        ]
        s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))

    for missing in needed:
        allow([grant for grant in needed if grant != missing])
        with refused(403, "AccessDenied"):
            bob.rename_object(Bucket=bucket, Key="new", RenameSource="old")
    allow(needed)
    bob.rename_object(Bucket=bucket, Key="new", RenameSource="old")
    assert keys(s3, bucket) == ["new"]
