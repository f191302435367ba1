"""Server access logs: their configuration, and the lines written to the target bucket."""

import re
import time

import pytest
import requests
from conftest import body, fresh_name, headers, refused

LOGS_DEADLINE_S = 60
FIELDS = re.compile(r'\[[^]]*\]|"[^"]*"|\S+')


@pytest.fixture
def logged(s3, bucket):
    target = fresh_name()
    s3.create_bucket(Bucket=target)
    return bucket, target


def log(s3, bucket, target, **more):
    s3.put_bucket_logging(
        Bucket=bucket, BucketLoggingStatus={"LoggingEnabled": {"TargetBucket": target, "TargetPrefix": "logs/", **more}}
    )


def lines(s3, target, count):
    """Waits for `count` log lines and returns them by request id."""
    deadline = time.monotonic() + LOGS_DEADLINE_S
    while True:
        keys = [entry["Key"] for entry in s3.list_objects_v2(Bucket=target).get("Contents", [])]
        found = [
            FIELDS.findall(line)
            for key in keys
            for line in body(s3.get_object(Bucket=target, Key=key)).decode().splitlines()
        ]
        if len(found) >= count:
            return keys, {fields[5]: fields for fields in found}
        assert time.monotonic() < deadline, found
        time.sleep(0.5)


def test_requests_are_logged(s3, bob, anonymous, raw, clients, logged):
    bucket, target = logged
    log(s3, bucket, target)
    put = s3.put_object(Bucket=bucket, Key="a key", Body=b"12345")
    got = s3.get_object(Bucket=bucket, Key="a key")
    body(got)
    denied = raw(
        "GET", f"/{bucket}/a%20key", {"User-Agent": 'a "quoted" agent', "Referer": "http://example.com/"}, user="bob"
    )
    missing = raw("GET", f"/{bucket}/none?X-Amz-Security-Token=", user=None)
    old = requests.get(
        clients(signature_version="s3").generate_presigned_url("get_object", Params={"Bucket": bucket, "Key": "a key"}),
        timeout=30,
    )
    keys, found = lines(s3, target, 5)
    assert all(re.fullmatch(r"logs/\d{4}(-\d\d){5}-[0-9A-F]{16}", key) for key in keys)
    fields = found[headers(put)["x-amz-request-id"]]
    assert len(fields) == 27 and fields[:2] == ["ann", bucket] and fields[3:5] == ["127.0.0.1", "ann"]
    assert fields[6:8] == ["REST.PUT.OBJECT", "a%20key"] and fields[9:11] == ["200", "-"] and fields[12] == "5"
    assert re.fullmatch(r"\[\d\d/[A-Z][a-z]{2}/\d{4}:\d\d:\d\d:\d\d \+0000\]", fields[2])
    fields = found[headers(got)["x-amz-request-id"]]
    assert (
        fields[6] == "REST.GET.OBJECT"
        and fields[8].startswith(f'"GET /{bucket}/a%20key')
        and fields[11:13] == ["5", "5"]
    )
    fields = found[denied.headers["x-amz-request-id"]]
    assert (
        fields[11] == str(len(denied.body))
        and fields[4] == "bob"
        and fields[9:11] == ["403", "AccessDenied"]
        and fields[15:17] == ['"http://example.com/"', '"a %22quoted%22 agent"']
    )
    assert found[missing.headers["x-amz-request-id"]][4] == "-"
    signed = [
        fields[19:22]
        for fields in (
            found[headers(put)["x-amz-request-id"]],
            found[old.headers["x-amz-request-id"]],
            found[missing.headers["x-amz-request-id"]],
        )
    ]
    assert signed == [["SigV4", "-", "AuthHeader"], ["SigV2", "-", "QueryString"], ["-", "-", "-"]]


def test_log_keys_can_be_partitioned_by_day(s3, logged):
    bucket, target = logged
    partitioned = {"PartitionedPrefix": {"PartitionDateSource": "EventTime"}}
    log(s3, bucket, target, TargetObjectKeyFormat=partitioned)
    assert s3.get_bucket_logging(Bucket=bucket)["LoggingEnabled"]["TargetObjectKeyFormat"] == partitioned
    s3.head_bucket(Bucket=bucket)
    keys, _ = lines(s3, target, 1)
    assert re.fullmatch(rf"logs/ann/dc-a/{bucket}/\d{{4}}/\d\d/\d\d/\d{{4}}-\d\d-\d\d-00-00-00-[0-9A-F]{{16}}", keys[0])


def test_target_grants_apply_to_log_objects(s3, bob, logged):
    bucket, target = logged
    log(
        s3,
        bucket,
        target,
        TargetGrants=[
            {"Grantee": {"Type": "AmazonCustomerByEmail", "EmailAddress": "bob@example.com"}, "Permission": permission}
            for permission in ["READ", "READ_ACP"]
        ],
    )
    returned = s3.get_bucket_logging(Bucket=bucket)["LoggingEnabled"]["TargetGrants"]
    assert [(grant["Grantee"]["ID"], grant["Permission"]) for grant in returned] == [
        ("bob", "READ"),
        ("bob", "READ_ACP"),
    ]
    s3.head_bucket(Bucket=bucket)
    keys, _ = lines(s3, target, 1)
    assert b"REST.HEAD.BUCKET" in body(bob.get_object(Bucket=target, Key=keys[0]))
    assert bob.get_object_acl(Bucket=target, Key=keys[0])["Grants"]


def test_logs_are_not_public_where_public_access_is_blocked(s3, anonymous, logged):
    bucket, target = logged
    log(
        s3,
        bucket,
        target,
        TargetGrants=[
            {
                "Grantee": {"Type": "Group", "URI": "http://acs.amazonaws.com/groups/global/AllUsers"},
                "Permission": "READ",
            }
        ],
    )
    s3.put_public_access_block(Bucket=target, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    s3.head_bucket(Bucket=bucket)
    keys, _ = lines(s3, target, 1)
    with refused(403, "AccessDenied"):
        anonymous.get_object(Bucket=target, Key=keys[0])


def test_logging_is_turned_off(s3, logged):
    bucket, target = logged
    log(s3, bucket, target)
    s3.put_bucket_logging(Bucket=bucket, BucketLoggingStatus={})
    assert "LoggingEnabled" not in s3.get_bucket_logging(Bucket=bucket)


@pytest.mark.parametrize(
    "grant, code",
    [
        ({"Grantee": {"Type": "CanonicalUser", "ID": "bob"}, "Permission": "LIST"}, "MalformedXML"),
        ({"Grantee": {"Type": "CanonicalUser", "ID": "nobody-here"}, "Permission": "READ"}, "InvalidArgument"),
    ],
)
def test_invalid_target_grants_are_refused(s3, logged, grant, code):
    with refused(400, code):
        log(s3, *logged, TargetGrants=[grant])


def test_target_grants_need_acls(s3, logged):
    bucket, target = logged
    s3.put_bucket_ownership_controls(
        Bucket=target, OwnershipControls={"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
    )
    log(s3, bucket, target)
    with refused(400, "AccessControlListNotSupported"):
        log(
            s3, bucket, target, TargetGrants=[{"Grantee": {"Type": "CanonicalUser", "ID": "bob"}, "Permission": "READ"}]
        )


def test_each_deleted_key_is_logged(s3, logged):
    bucket, target = logged
    log(s3, bucket, target)
    response = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a b"}, {"Key": "c", "VersionId": "none"}]})
    lines(s3, target, 3)
    keys = [entry["Key"] for entry in s3.list_objects_v2(Bucket=target)["Contents"]]
    found = [
        FIELDS.findall(line)
        for key in keys
        for line in body(s3.get_object(Bucket=target, Key=key)).decode().splitlines()
    ]
    found = [fields for fields in found if fields[5] == headers(response)["x-amz-request-id"]]
    assert {len(fields) for fields in found} == {27}
    assert [(fields[6], fields[7], fields[9], fields[10]) for fields in found] == [
        ("REST.POST.MULTI_OBJECT_DELETE", "-", "200", "-"),
        ("BATCH.DELETE.OBJECT", "a%20b", "204", "-"),
        ("BATCH.DELETE.OBJECT", "c", "404", "NoSuchVersion"),
    ]
