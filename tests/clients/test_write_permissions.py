"""A write that sets a lock, an ACL or tags needs that action too, for every caller and every kind of write."""

import datetime
import json

import pytest
import requests
from conftest import refused

UNTIL = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
# The action, and the arguments of boto3 that need it.
EXTRAS = {
    "retention": ("s3:PutObjectRetention", {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": UNTIL}),
    "legal hold": ("s3:PutObjectLegalHold", {"ObjectLockLegalHoldStatus": "ON"}),
    "canned ACL": ("s3:PutObjectAcl", {"ACL": "public-read"}),
    "grant": ("s3:PutObjectAcl", {"GrantRead": 'id="bob"'}),
    "tags": ("s3:PutObjectTagging", {"Tagging": "a=b"}),
}
FORM_FIELDS = {
    "retention": {
        "x-amz-object-lock-mode": "COMPLIANCE",
        "x-amz-object-lock-retain-until-date": UNTIL.strftime("%Y-%m-%dT%H:%M:%SZ"),
    },
    "legal hold": {"x-amz-object-lock-legal-hold": "ON"},
    "canned ACL": {"acl": "public-read"},
    "tags": {"tagging": "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"},
}


def set_policy(s3, bucket, allowed, denied=()):
    common = {"Principal": "*", "Resource": f"arn:aws:s3:::{bucket}/*"}
    statements = [{"Effect": "Allow", "Action": ["s3:PutObject", "s3:GetObject", *allowed], **common}]
    statements += [{"Effect": "Deny", "Action": action, **common} for action in denied]
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))


def writes(client, bucket, extra):
    replace = {"TaggingDirective": "REPLACE"} if "Tagging" in extra else {}
    return [
        lambda: client.put_object(Bucket=bucket, Key="k", Body=b"x", **extra),
        lambda: client.copy_object(Bucket=bucket, Key="k", CopySource=f"{bucket}/source", **replace, **extra),
        lambda: client.create_multipart_upload(Bucket=bucket, Key="k", **extra),
    ]


@pytest.mark.parametrize("name", EXTRAS)
def test_each_caller_needs_the_action_and_a_deny_wins(s3, bob, anonymous, locked, name):
    action, extra = EXTRAS[name]
    s3.put_object(Bucket=locked, Key="source", Body=b"x")
    for allowed, denied, callers in (([], [], [bob, anonymous]), ([action], [action], [s3, bob, anonymous])):
        set_policy(s3, locked, allowed, denied)
        for caller in callers:
            caller.put_object(Bucket=locked, Key="plain", Body=b"x")
            for write in writes(caller, locked, extra):
                with refused(403, "AccessDenied"):
                    write()
    set_policy(s3, locked, [action])
    for write in writes(bob, locked, extra):
        write()


@pytest.mark.parametrize("name", FORM_FIELDS)
def test_a_form_needs_the_action(s3, locked, name):
    def post():
        fields = {"key": "k", **FORM_FIELDS[name]}
        url = f"{s3.meta.endpoint_url}/{locked}"
        return requests.post(url, data=fields, files={"file": ("f", b"x")}, timeout=30).status_code

    set_policy(s3, locked, [])
    assert post() == 403
    set_policy(s3, locked, [EXTRAS[name][0]])
    assert post() == 204


def test_neither_an_acl_nor_owning_the_object_allows_a_lock(s3, bob, locked):
    s3.put_bucket_acl(Bucket=locked, GrantWrite='id="bob"', GrantFullControl='id="ann"')
    for name in ("retention", "legal hold"):
        with refused(403, "AccessDenied"):
            bob.put_object(Bucket=locked, Key="k", Body=b"x", **EXTRAS[name][1])
    bob.put_object(Bucket=locked, Key="k", Body=b"x", ACL="private", Tagging="a=b")
    with refused(403, "AccessDenied"):
        bob.put_object_retention(Bucket=locked, Key="k", Retention={"Mode": "COMPLIANCE", "RetainUntilDate": UNTIL})
    with refused(403, "AccessDenied"):
        bob.put_object_legal_hold(Bucket=locked, Key="k", LegalHold={"Status": "ON"})
