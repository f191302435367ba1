"""A write that sets a lock, an ACL or tags needs that action too, for every caller and every kind of write."""

import datetime
import json

import pytest
import requests
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from conftest import headers, refused, with_headers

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


def carrying_writes(client, bucket):
    """The writes that give a key the attributes of the object `source`, and whether they carry its ACL too."""

    def sent(operation, more, **parameters):
        return lambda: with_headers(client, more, operation, Bucket=bucket, **parameters)

    copy = {"Key": "k", "CopySource": f"{bucket}/source"}
    return {
        "copy": (sent("copy_object", {}, **copy), False),
        "move": (sent("copy_object", {"x-meridian-move": "true"}, **copy), True),
        "rename": (sent("rename_object", {}, Key="k", RenameSource=f"{bucket}/source"), True),
        "keep": (sent("put_object", {"x-meridian-keep": "true"}, Key="source", Body=b"new"), True),
        "upload": (sent("create_multipart_upload", {"x-meridian-keep": "true"}, Key="source"), True),
        "append": (sent("put_object", {}, Key="source", Body=b"new", WriteOffsetBytes=1), True),
    }


@pytest.mark.parametrize("write", carrying_writes(None, ""))
@pytest.mark.parametrize("name", ["canned ACL", "tags"])
def test_a_deny_stops_a_write_that_carries_the_attribute(s3, bucket, name, write):
    (action, extra), (send, carries_acl) = EXTRAS[name], carrying_writes(s3, bucket)[write]
    s3.put_object(Bucket=bucket, Key="source", Body=b"x", **extra)
    set_policy(s3, bucket, [], [action])
    if carries_acl or name == "tags":
        with refused(403, "AccessDenied"):
            send()
        s3.delete_bucket_policy(Bucket=bucket)
    send()


def test_a_copy_reads_the_tags_and_conditions_see_them(s3, bob, bucket):
    s3.put_object(Bucket=bucket, Key="source", Body=b"x", Tagging="open=yes")
    copy = {"Bucket": bucket, "Key": "k", "CopySource": f"{bucket}/source"}
    set_policy(s3, bucket, ["s3:PutObjectTagging"])
    with refused(403, "AccessDenied"):
        bob.copy_object(**copy)
    bob.copy_object(**copy, TaggingDirective="REPLACE")
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    deny["Condition"] = {"StringEquals": {"s3:RequestObjectTag/open": "yes"}}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": [deny]}))
    with refused(403, "AccessDenied"):
        s3.copy_object(**copy, Tagging="open=no")  # without the directive, the header has no effect


def test_a_condition_on_an_etag_needs_the_permission_to_read(s3, bucket):
    etag, where = s3.put_object(Bucket=bucket, Key="k", Body=b"x")["ETag"], {"Bucket": bucket, "Key": "k"}
    set_policy(s3, bucket, [], ["s3:GetObject"])
    for write in (s3.put_object, s3.delete_object):
        with refused(403, "AccessDenied"):
            write(**where, IfMatch=etag)
    deleted = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "k", "ETag": etag}]})
    assert deleted["Errors"][0]["Code"] == "AccessDenied"
    s3.delete_object(**where, IfMatch="*")


@pytest.mark.parametrize(
    "action, header",
    [
        ("s3:GetObjectRetention", "x-amz-object-lock-mode"),
        ("s3:GetObjectLegalHold", "x-amz-object-lock-legal-hold"),
        ("s3:GetObjectTagging", "x-amz-tagging-count"),
    ],
)
def test_a_read_shows_only_what_the_caller_may_read(s3, bob, locked, action, header):
    extra = EXTRAS["retention"][1] | EXTRAS["legal hold"][1] | EXTRAS["tags"][1]
    s3.put_object(Bucket=locked, Key="k", Body=b"x", **extra)
    for allowed in ([], [action]):
        set_policy(s3, locked, allowed)
        for read in (bob.get_object, bob.head_object):
            assert (header in headers(read(Bucket=locked, Key="k"))) == bool(allowed)


def test_a_backup_needs_the_permission_to_read_every_object(s3, versioned):
    set_policy(s3, versioned, [], ["s3:GetObject"])
    rule = {"Status": "Enabled", "Prefix": "", "Destination": {"Bucket": "arn:aws:s3:::cloud/loot"}}
    with refused(403, "AccessDenied"):
        s3.put_bucket_replication(Bucket=versioned, ReplicationConfiguration={"Role": "none", "Rules": [rule]})


def test_a_deny_applies_to_an_administrator_who_can_remove_it(cluster, raw, s3, bucket):
    def of_files(method, path):
        request = AWSRequest(method, f"{cluster.datacenters['dc-a']['rest']}/buckets/{bucket}/{path}")
        SigV4Auth(Credentials(*cluster.admin), "meridian", "dc-a").add_auth(request)
        return requests.request(method, request.url, headers=dict(request.headers), timeout=30).status_code

    s3.put_object(Bucket=bucket, Key="d/k", Body=b"x")
    set_policy(s3, bucket, [], ["s3:DeleteObject"])
    assert raw("DELETE", f"/{bucket}/d/k", user="admin").status == 403
    assert [of_files("DELETE", path) for path in ("d/k", "d/?recursive=true")] == [403, 403]
    assert of_files("GET", "d/k") == 200
    assert of_files("POST", f"moved?mv.from=%2Fbuckets%2F{bucket}%2Fd%2Fk") == 403
    assert raw("DELETE", f"/{bucket}?policy", user="admin").status == 204
    assert raw("DELETE", f"/{bucket}/d/k", user="admin").status == 204
