"""Virtual-hosted-style requests: the host contains the bucket name. `meridian dev` accepts subdomains of localhost."""

import socket
import subprocess
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

import boto3
import pytest
import requests
from botocore.config import Config
from conftest import KEYS, body, fresh_name, refused, status


@pytest.fixture(scope="module", autouse=True)
def localhost_has_subdomains():
    """Resolves subdomains of localhost to 127.0.0.1 (RFC 6761), because the system's resolver may not do so."""
    resolve = socket.getaddrinfo
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            socket,
            "getaddrinfo",
            lambda host, *more, **named: resolve(
                "127.0.0.1" if str(host).endswith(".localhost") else host, *more, **named
            ),
        )
        yield


@pytest.fixture(scope="module")
def virtual(cluster):
    port = urllib.parse.urlsplit(cluster.datacenters["dc-a"]["s3"]).port
    return boto3.client(
        "s3",
        endpoint_url=f"http://localhost:{port}",
        region_name="dc-a",
        aws_access_key_id=KEYS["ann"][0],
        aws_secret_access_key=KEYS["ann"][1],
        config=Config(signature_version="s3v4", s3={"addressing_style": "virtual"}, retries={"total_max_attempts": 1}),
    )


def test_operations_with_the_bucket_in_the_host_name(virtual):
    bucket = fresh_name()
    virtual.create_bucket(Bucket=bucket)
    seen = []
    virtual.meta.events.register(
        "before-send.s3", lambda request, **_: seen.append(urllib.parse.urlsplit(request.url).netloc)
    )
    virtual.put_object(Bucket=bucket, Key="a/b c", Body=b"x")
    assert seen and seen[0].startswith(f"{bucket}.localhost:")
    assert body(virtual.get_object(Bucket=bucket, Key="a/b c")) == b"x"
    assert [found["Key"] for found in virtual.list_objects_v2(Bucket=bucket)["Contents"]] == ["a/b c"]
    virtual.copy_object(Bucket=bucket, Key="c", CopySource={"Bucket": bucket, "Key": "a/b c"})
    upload = virtual.create_multipart_upload(Bucket=bucket, Key="m")["UploadId"]
    part = virtual.upload_part(Bucket=bucket, Key="m", UploadId=upload, PartNumber=1, Body=b"part")
    done = virtual.complete_multipart_upload(
        Bucket=bucket, Key="m", UploadId=upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}
    )
    assert done["Location"] == f"http://{seen[0]}/m"
    names = [{"Key": found["Key"]} for found in virtual.list_objects_v2(Bucket=bucket)["Contents"]]
    assert len(virtual.delete_objects(Bucket=bucket, Delete={"Objects": names})["Deleted"]) == 3
    virtual.delete_bucket(Bucket=bucket)
    with refused(404):
        virtual.head_bucket(Bucket=bucket)


def test_presigned_urls_with_the_bucket_in_the_host_name(virtual, bucket):
    url = virtual.generate_presigned_url("put_object", Params={"Bucket": bucket, "Key": "k"})
    assert f"//{bucket}.localhost" in url
    host = urllib.parse.urlsplit(url).netloc
    here = url.replace(host, f"127.0.0.1:{host.split(':')[1]}")
    assert requests.put(here, data=b"x", headers={"Host": host}, timeout=30).status_code == 200
    assert body(virtual.get_object(Bucket=bucket, Key="k")) == b"x"


def test_curl_with_the_bucket_in_the_host_name(cluster, s3, bucket):
    s3.put_object(Bucket=bucket, Key="a/k", Body=b"public", ACL="public-read")
    endpoint = cluster.datacenters["dc-a"]["s3"]
    done = subprocess.run(
        ["curl", "-sS", "-H", f"Host: {bucket.upper()}.LOCALHOST", f"{endpoint}/a/k"], capture_output=True, timeout=30
    )
    assert done.stdout == b"public"


def test_forms_with_the_bucket_in_the_host_name(virtual, bucket, s3):
    signed = virtual.generate_presigned_post(bucket, "k")
    host = urllib.parse.urlsplit(signed["url"]).netloc
    url = signed["url"].replace(host, f"127.0.0.1:{host.split(':')[1]}")
    response = requests.post(url, data=signed["fields"], files={"file": b"x"}, headers={"Host": host}, timeout=30)
    assert (response.status_code, response.headers["Location"]) == (204, f"http://{host}/k"), response.text
    assert status(s3.head_object(Bucket=bucket, Key="k")) == 200


def test_tags_by_s3_control(cluster, s3, bucket):
    """Terraform reads and writes bucket tags through the S3 Control API, which has the account in the host name."""
    endpoint = cluster.datacenters["dc-a"]["s3"].replace("127.0.0.1", "localhost")
    control = boto3.client(
        "s3control",
        endpoint_url=endpoint,
        region_name="dc-a",
        aws_access_key_id=KEYS["ann"][0],
        aws_secret_access_key=KEYS["ann"][1],
    )
    named = {"AccountId": "ann", "ResourceArn": f"arn:aws:s3:::{bucket}"}
    assert control.list_tags_for_resource(**named)["Tags"] == []
    control.tag_resource(**named, Tags=[{"Key": "a", "Value": "1"}, {"Key": "b", "Value": "2 ü+3"}])
    control.tag_resource(**named, Tags=[{"Key": "a", "Value": "4"}])
    tags = sorted((tag["Key"], tag["Value"]) for tag in control.list_tags_for_resource(**named)["Tags"])
    assert (
        tags
        == [("a", "4"), ("b", "2 ü+3")]
        == sorted((tag["Key"], tag["Value"]) for tag in s3.get_bucket_tagging(Bucket=bucket)["TagSet"])
    )
    control.untag_resource(**named, TagKeys=["a", "b"])
    with refused(404, "NoSuchTagSet"):
        s3.get_bucket_tagging(Bucket=bucket)
    others = boto3.client(
        "s3control",
        endpoint_url=endpoint,
        region_name="dc-a",
        aws_access_key_id=KEYS["bob"][0],
        aws_secret_access_key=KEYS["bob"][1],
    )
    with refused(403, "AccessDenied"):
        others.list_tags_for_resource(**named)


def test_concurrent_changes_of_tags_are_all_kept(cluster, s3, bucket):
    endpoint = cluster.datacenters["dc-a"]["s3"].replace("127.0.0.1", "localhost")
    control = boto3.client(
        "s3control",
        endpoint_url=endpoint,
        region_name="dc-a",
        aws_access_key_id=KEYS["ann"][0],
        aws_secret_access_key=KEYS["ann"][1],
    )
    named = {"AccountId": "ann", "ResourceArn": f"arn:aws:s3:::{bucket}"}
    with ThreadPoolExecutor(12) as threads:
        list(
            threads.map(
                lambda number: control.tag_resource(**named, Tags=[{"Key": str(number), "Value": "x"}]), range(12)
            )
        )
    assert sorted(int(tag["Key"]) for tag in s3.get_bucket_tagging(Bucket=bucket)["TagSet"]) == list(range(12))
