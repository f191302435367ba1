"""Lifecycle transitions between processes: ingest in dc-a, archive in dc-b. FULL=1 uses six nodes and more objects."""

import datetime
import json
import os

import pytest
import requests
from conftest import MIB, body, refused, status
from nodes import Nodes, eventually
from test_tools import run, tool

FULL = os.environ.get("FULL") == "1"
CUSTOMER = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": b"k" * 32}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("transitions"), "--datacenters", 2, "--nodes", 3 if FULL else 1) as nodes:
        nodes.set("lifecycle", day_seconds=1)
        nodes.set("timing", read_grace_ms=2000, reclaim_retry_ms=1000)
        nodes.set("encryption", customer_keys_over_http="true")
        nodes.start()
        nodes.cli("class", "create", "GLACIER", "--datacenters", "dc-b")
        nodes.cli("class", "set", "STANDARD", "--compression", "all")
        yield nodes


def archive(s3, bucket, to="GLACIER"):
    rule = {
        "Status": "Enabled",
        "Filter": {},
        "Transitions": [{"Days": 0, "StorageClass": to}],
        "NoncurrentVersionTransitions": [{"NoncurrentDays": 1, "StorageClass": to}],
    }
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})


def live_bytes(nodes):
    volumes = json.loads(nodes.cli("volume", "list", "--json", "--endpoint", nodes.nodes["dc-a-1"]["rest"]))
    return sum(copy["live_bytes"] for volume in volumes for copy in volume["copies"] if copy["role"] == "primary")


def test_versions_of_every_kind_move_although_the_archive_is_killed(nodes):
    s3, written = nodes.client(), []
    s3.create_bucket(Bucket="data", ObjectLockEnabledForBucket=True)
    until = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(days=1)
    for key, content, options in [
        ("small", b"stays", {}),
        ("customer", os.urandom(200_000), CUSTOMER),
        ("managed", os.urandom(200_000), {"ServerSideEncryption": "AES256"}),
        ("text", b"a line of text\n" * 400_000, {}),
        ("locked", os.urandom(200_000), {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": until}),
        *[("many", os.urandom(MIB if FULL else 140_000), {}) for _ in range(500 if FULL else 20)],
    ]:
        written.append((key, s3.put_object(Bucket="data", Key=key, Body=content, **options)["VersionId"], content))
    upload, parts = {"Bucket": "data", "Key": "customer", **CUSTOMER}, [os.urandom(8 * MIB), b"text " * MIB]
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    listed = [
        {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=part)["ETag"]}
        for number, part in enumerate(parts, 3)
    ]
    completed = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": listed})
    written.append(("customer", completed["VersionId"], b"".join(parts)))

    def versions():
        return s3.list_object_versions(Bucket="data")["Versions"]

    expected = [{**it, "StorageClass": "STANDARD" if it["Key"] == "small" else "GLACIER"} for it in versions()]
    with refused(400, "InvalidStorageClass"):
        archive(s3, "data", to="DEEP_ARCHIVE")
    archive(s3, "data")
    eventually(lambda: any(it["StorageClass"] == "GLACIER" for it in versions()))
    nodes.kill("dc-b-1")
    nodes.start("dc-b-1")
    eventually(lambda: versions() == expected, 300)
    eventually(lambda: live_bytes(nodes) < 1000, 120)
    for client in (s3, nodes.client(node="dc-b-1")):
        for key, version, content in written:
            name = {"Bucket": "data", "Key": key, "VersionId": version, **(CUSTOMER if key == "customer" else {})}
            assert body(client.get_object(**name)) == content, key
            assert body(client.get_object(**name, Range="bytes=-70000")) == content[-70000:], key
    assert s3.head_object(Bucket="data", Key="locked")["ObjectLockMode"] == "COMPLIANCE"


@pytest.mark.integration
def test_clients_restore_read_and_copy_an_archived_object(nodes, tmp_path):
    s3, content, endpoint = nodes.client(), os.urandom(200_000), nodes.nodes["dc-a-1"]["s3"]
    s3.create_bucket(Bucket="tools")
    s3.put_object(Bucket="tools", Key="key", Body=content)
    assert "Restore" not in s3.head_object(Bucket="tools", Key="key")
    archive(s3, "tools")
    eventually(lambda: s3.list_objects_v2(Bucket="tools")["Contents"][0]["StorageClass"] == "GLACIER")
    assert status(s3.restore_object(Bucket="tools", Key="key", RestoreRequest={"Days": 1})) == 200
    assert s3.get_object(Bucket="tools", Key="key")["Restore"].startswith('ongoing-request="false", expiry-date="')

    keys = {"AWS_ACCESS_KEY_ID": nodes.keys[0], "AWS_SECRET_ACCESS_KEY": nodes.keys[1], "AWS_DEFAULT_REGION": "dc-a"}
    run(tool("aws"), "--endpoint-url", endpoint, "s3", "cp", "s3://tools/key", tmp_path / "key", env=keys)
    assert (tmp_path / "key").read_bytes() == content
    (listed,) = s3.list_objects_v2(Bucket="tools", OptionalObjectAttributes=["RestoreStatus"])["Contents"]
    assert listed["RestoreStatus"]["IsRestoreInProgress"] is False
    remote = f":s3,provider=Other,env_auth,region=dc-a,endpoint='{endpoint}':tools"
    restored = run(tool("rclone"), "backend", "restore", remote, "-o", "priority=Bulk", "-o", "lifetime=1", env=keys)
    assert json.loads(restored.stdout) == [{"Status": "OK", "Remote": "key"}]

    folder = nodes.nodes["dc-a-1"]["rest"] + "/dav/tools"
    copied = requests.request("COPY", f"{folder}/key", headers={"Destination": f"{folder}/copy"}, auth=nodes.keys)
    assert copied.status_code == 201, "dc-a does not store GLACIER, so the copy must begin in STANDARD"


def test_a_directory_expires_only_after_its_files(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.set("lifecycle", day_seconds=1)
        nodes.start()
        s3, keys = nodes.client(), lambda: [it["Key"] for it in s3.list_objects_v2(Bucket="scratch")["Contents"]]
        s3.create_bucket(Bucket="scratch")
        for key in ["empty/", "private/", "zero/"]:
            s3.put_object(Bucket="scratch", Key=key, Metadata={"mode": "16832"})
        s3.put_object(Bucket="scratch", Key="private/file", Body=b"too large for the rule")
        rule = {"Filter": {"ObjectSizeLessThan": 5}, "Status": "Enabled", "Expiration": {"Days": 1}}
        s3.put_bucket_lifecycle_configuration(Bucket="scratch", LifecycleConfiguration={"Rules": [rule]})
        eventually(lambda: not {"empty/", "zero/"} & set(keys()))
        assert keys() == ["private/", "private/file"]
