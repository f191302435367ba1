"""Condition keys that AWS uses in its example policies: bucket owner, caller, signature age, and conditional writes."""

import datetime
import json

import pytest
from conftest import refused, status


def statements(bucket, *more):
    resources = [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"]
    allow = {"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": resources}
    return json.dumps(
        {
            "Version": "2012-10-17",
            "Statement": [
                allow,
                *({"Effect": "Deny", "Principal": "*", "Resource": resources, **each} for each in more),
            ],
        }
    )


@pytest.mark.parametrize(
    "condition, passes",
    [
        ({"StringNotEquals": {"aws:ResourceAccount": "ann"}}, True),
        ({"StringEquals": {"s3:ResourceAccount": "ann"}}, False),
        ({"StringNotEquals": {"aws:RequestedRegion": ["dc-a", "dc-b"]}}, True),
        ({"StringEquals": {"aws:RequestedRegion": "dc-a"}}, False),
        ({"Bool": {"aws:PrincipalIsAWSService": "false"}}, False),
        ({"Bool": {"aws:ViaAWSService": "true"}}, True),
        ({"Null": {"aws:MultiFactorAuthAge": "true"}}, False),
        ({"BoolIfExists": {"aws:MultiFactorAuthPresent": "false"}}, False),
        ({"NumericGreaterThan": {"s3:signatureAge": "600000"}}, True),
        ({"NumericGreaterThanEquals": {"s3:signatureAge": "0"}}, False),
        ({"ArnNotEquals": {"aws:PrincipalArn": "arn:aws:iam::bob:root"}}, True),
        ({"NumericLessThan": {"s3:TlsVersion": "1.2"}}, True),
    ],
)
def test_a_deny_depends_on_the_request(s3, bob, bucket, condition, passes):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    s3.put_bucket_policy(Bucket=bucket, Policy=statements(bucket, {"Action": "s3:GetObject", "Condition": condition}))
    if passes:
        assert status(bob.get_object(Bucket=bucket, Key="k")) == 200
    else:
        with refused(403, "AccessDenied"):
            bob.get_object(Bucket=bucket, Key="k")


def test_a_policy_can_require_conditional_writes(s3, bob, raw, bucket):
    condition = {"Null": {"s3:if-none-match": "true"}, "Bool": {"s3:ObjectCreationOperation": "true"}}
    s3.put_bucket_policy(Bucket=bucket, Policy=statements(bucket, {"Action": "s3:PutObject", "Condition": condition}))
    with refused(403, "AccessDenied"):
        bob.put_object(Bucket=bucket, Key="k")
    assert raw("PUT", f"/{bucket}/k", {"If-None-Match": ""}, b"x", user="bob").status == 403
    assert status(bob.put_object(Bucket=bucket, Key="k", IfNoneMatch="*")) == 200
    named = dict(Bucket=bucket, Key="m", UploadId=bob.create_multipart_upload(Bucket=bucket, Key="m")["UploadId"])
    parts = {"Parts": [{"PartNumber": 1, "ETag": bob.upload_part(**named, PartNumber=1, Body=b"x")["ETag"]}]}
    with refused(403, "AccessDenied"):
        bob.complete_multipart_upload(**named, MultipartUpload=parts)
    assert status(bob.complete_multipart_upload(**named, MultipartUpload=parts, IfNoneMatch="*")) == 200


def test_a_policy_can_limit_retention(s3, bob, locked):
    s3.put_object(Bucket=locked, Key="k")
    s3.put_bucket_policy(
        Bucket=locked,
        Policy=statements(
            locked,
            {
                "Action": ["s3:PutObject", "s3:PutObjectRetention"],
                "Condition": {"NumericGreaterThan": {"s3:object-lock-remaining-retention-days": "10"}},
            },
            {"Action": "s3:PutObjectRetention", "Condition": {"StringEquals": {"s3:object-lock-mode": "COMPLIANCE"}}},
        ),
    )

    def until(days):
        return datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(days=days)

    assert (
        status(bob.put_object(Bucket=locked, Key="n", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=until(10)))
        == 200
    )
    with refused(403, "AccessDenied"):
        bob.put_object(Bucket=locked, Key="n", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=until(11))
    with refused(403, "AccessDenied"):
        bob.create_multipart_upload(
            Bucket=locked, Key="n", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=until(11)
        )
    for mode, days, passes in (("GOVERNANCE", 10, True), ("GOVERNANCE", 11, False), ("COMPLIANCE", 1, False)):
        retention = dict(Bucket=locked, Key="k", Retention={"Mode": mode, "RetainUntilDate": until(days)})
        if passes:
            assert status(bob.put_object_retention(**retention)) == 200
        else:
            with refused(403, "AccessDenied"):
                bob.put_object_retention(**retention)


def test_a_version_id_condition_applies_to_copy_sources_and_batch_deletes(s3, bob, versioned):
    kept, other = (s3.put_object(Bucket=versioned, Key="k", Body=text)["VersionId"] for text in (b"1", b"2"))
    actions = ["s3:GetObjectVersion", "s3:DeleteObjectVersion"]
    s3.put_bucket_policy(
        Bucket=versioned,
        Policy=statements(versioned, {"Action": actions, "Condition": {"StringEquals": {"s3:VersionId": kept}}}),
    )
    with refused(403, "AccessDenied"):
        bob.copy_object(Bucket=versioned, Key="copy", CopySource={"Bucket": versioned, "Key": "k", "VersionId": kept})
    response = bob.delete_objects(
        Bucket=versioned, Delete={"Objects": [{"Key": "k", "VersionId": version} for version in (kept, other)]}
    )
    assert (
        [error["VersionId"] for error in response["Errors"]],
        [gone["VersionId"] for gone in response["Deleted"]],
    ) == (
        [kept],
        [other],
    )


@pytest.mark.parametrize(
    "condition",
    [
        {"StringEquals": {"s3:prefixes": "x"}},
        {"StringEquals": {"s3:ExistingObjectTag": "x"}},
        {"IpAddress": {"aws:SourceIp": "10.0.0.0.0/8"}},
    ],
)
def test_a_misspelt_condition_key_is_refused(s3, bucket, condition):
    with refused(400, "MalformedPolicy"):
        s3.put_bucket_policy(Bucket=bucket, Policy=statements(bucket, {"Action": "s3:*", "Condition": condition}))
