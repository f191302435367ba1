"""Usage and quotas of buckets and users."""

import json

import pytest
import requests
from conftest import MIB, fresh_name, refused, status
from nodes import Nodes, eventually


def info(cluster, bucket):
    return json.loads(cluster.cli("bucket", "show", bucket, "--json"))


@pytest.fixture
def account(cluster, clients):
    """Creates a user. Returns its name and an S3 client with its credentials."""
    name = fresh_name()
    cluster.cli("user", "create", name, "--access-key", name.upper(), "--secret-key", "secret", "--id", name)
    client = clients.session.client(
        "s3",
        endpoint_url=cluster.datacenters["dc-a"]["s3"],
        region_name="dc-a",
        aws_access_key_id=name.upper(),
        aws_secret_access_key="secret",
    )
    return name, client


def test_usage_counts_objects_versions_and_parts(cluster, s3, versioned):
    s3.put_object(Bucket=versioned, Key="a", Body=b"12345")
    s3.put_object(Bucket=versioned, Key="a", Body=b"123")
    s3.put_object(Bucket=versioned, Key="b", Body=b"1")
    upload = s3.create_multipart_upload(Bucket=versioned, Key="c")["UploadId"]
    s3.upload_part(Bucket=versioned, Key="c", UploadId=upload, PartNumber=1, Body=b"1234567")
    expected = {
        "objects": 2,
        "bytes": 4,
        "noncurrent_versions": 1,
        "noncurrent_bytes": 5,
        "upload_parts": 1,
        "upload_bytes": 7,
    }
    assert info(cluster, versioned)["usage"] == expected
    s3.delete_object(Bucket=versioned, Key="b")
    s3.abort_multipart_upload(Bucket=versioned, Key="c", UploadId=upload)
    expected |= {
        "objects": 1,
        "bytes": 3,
        "noncurrent_versions": 2,
        "noncurrent_bytes": 6,
        "upload_parts": 0,
        "upload_bytes": 0,
    }
    assert info(cluster, versioned)["usage"] == expected
    row = next(line.split() for line in cluster.cli("bucket", "list").splitlines() if versioned in line)
    assert row[2:6] == ["1", "9", "B", "none"]


def test_a_bucket_quota_limits_the_number_of_bytes(cluster, s3, bucket):
    s3.put_object(Bucket=bucket, Key="a", Body=b"x" * 600)
    cluster.cli("bucket", "set", bucket, "--quota", "1KiB")
    with refused(403, "QuotaExceeded") as caught:
        s3.put_object(Bucket=bucket, Key="b", Body=b"x" * 600)
    message = caught.value.response["Error"]["Message"]
    assert f"bucket {bucket} stores 600 B of at most 1.0 KiB" in message and "delete" in message
    # This overwrite fits the quota, because it is smaller than the object that it replaces.
    s3.put_object(Bucket=bucket, Key="a", Body=b"x" * 500)
    s3.put_object(Bucket=bucket, Key="b", Body=b"x" * 500)
    with refused(403, "QuotaExceeded"):
        s3.copy_object(Bucket=bucket, Key="c", CopySource=f"{bucket}/a")
    upload = s3.create_multipart_upload(Bucket=bucket, Key="c")["UploadId"]
    with refused(403, "QuotaExceeded"):
        s3.upload_part(Bucket=bucket, Key="c", UploadId=upload, PartNumber=1, Body=b"x" * 500)
    s3.delete_object(Bucket=bucket, Key="a")
    part = s3.upload_part(Bucket=bucket, Key="c", UploadId=upload, PartNumber=1, Body=b"x" * 500)
    parts = {"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}
    assert status(s3.complete_multipart_upload(Bucket=bucket, Key="c", UploadId=upload, MultipartUpload=parts)) == 200
    cluster.cli("bucket", "set", bucket, "--quota", "none")
    s3.put_object(Bucket=bucket, Key="large", Body=b"x" * MIB)


def test_a_bucket_quota_limits_the_number_of_objects(cluster, s3, bucket):
    cluster.cli("bucket", "set", bucket, "--quota-objects", "2", "--quota", "1MiB")
    assert info(cluster, bucket)["quota"] == {"bytes": MIB, "objects": 2}
    for key in ("a", "b", "a"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    with refused(403, "QuotaExceeded") as caught:
        s3.put_object(Bucket=bucket, Key="c")
    assert "2 of at most 2 objects" in caught.value.response["Error"]["Message"]
    s3.delete_object(Bucket=bucket, Key="a")
    s3.put_object(Bucket=bucket, Key="c")


def test_a_user_quota_applies_to_all_buckets_of_the_user(cluster, account):
    name, client = account
    first, second = fresh_name(), fresh_name()
    for bucket in (first, second):
        client.create_bucket(Bucket=bucket)
    cluster.cli("user", "set", name, "--quota", "1KiB")
    client.put_object(Bucket=first, Key="k", Body=b"x" * 600)
    with refused(403, "QuotaExceeded") as caught:
        client.put_object(Bucket=second, Key="k", Body=b"x" * 600)
    assert f"user {name} stores 600 B of at most 1.0 KiB" in caught.value.response["Error"]["Message"]
    shown = json.loads(cluster.cli("user", "show", name, "--json"))
    assert shown["usage"]["bytes"] == 600 and shown["quota"] == {"bytes": 1024, "objects": None}
    client.delete_object(Bucket=first, Key="k")
    client.put_object(Bucket=second, Key="k", Body=b"x" * 600)
    cluster.cli("user", "set", name, "--quota", "none")


def test_markers_uploads_and_buckets_need_room(cluster, account):
    (name, client), bucket = account, fresh_name()
    client.create_bucket(Bucket=bucket)
    client.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    cluster.cli("user", "set", name, "--quota-objects", "3")
    client.put_object(Bucket=bucket, Key="k")
    client.delete_object(Bucket=bucket, Key="missing")
    upload = client.create_multipart_upload(Bucket=bucket, Key="parts")["UploadId"]
    for call in (client.delete_object, client.create_multipart_upload, client.put_object):
        with refused(403, "QuotaExceeded"):
            call(Bucket=bucket, Key="more")
    with refused(403, "QuotaExceeded"):
        client.create_bucket(Bucket=fresh_name())
    where = {"Bucket": bucket, "Key": "parts", "UploadId": upload}
    parts = [{"PartNumber": 1, "ETag": client.upload_part(**where, PartNumber=1, Body=b"x")["ETag"]}]
    client.complete_multipart_upload(**where, MultipartUpload={"Parts": parts})
    assert client.delete_object(Bucket=bucket, Key="k")["DeleteMarker"]


def test_the_uploads_of_a_deleted_bucket_are_aborted(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.start()
        s3, uploads = nodes.client(), {}
        for bucket in ("gone", "kept"):
            s3.create_bucket(Bucket=bucket)
            uploads[bucket] = s3.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
            s3.upload_part(Bucket=bucket, Key="k", UploadId=uploads[bucket], PartNumber=1, Body=b"x")
        s3.delete_bucket(Bucket="gone")
        s3.create_bucket(Bucket="gone")
        metrics = nodes.nodes["dc-a-1"]["rest"] + "/metrics"
        aborted = 'meridian_lifecycle_actions_total{action="abort"} 1\n'
        eventually(lambda: aborted in requests.get(metrics, timeout=30).text)
        assert len(s3.list_parts(Bucket="kept", Key="k", UploadId=uploads["kept"])["Parts"]) == 1
