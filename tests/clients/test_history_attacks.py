"""Attacks on history: reading it without the permission, blocking a recovery, and mixing all kinds of writes."""

import json
import random
import time

import pytest
import requests
from botocore.exceptions import ClientError
from conftest import MIB, body, fresh_name, refused, with_headers
from nodes import Nodes, eventually
from reclaim import wait_for_reclaim
from test_forks import anonymous_status, empty, fork, holds, policy, snapshot
from test_restore import CUSTOMER, contents, each, restore, start

DAY_MS = 86_400_000
ALL = {"Action": "*"}


def cluster(directory, datacenters):
    with Nodes(directory, "--datacenters", datacenters, "--nodes", 3) as nodes:
        nodes.owner = start(nodes).user("owner")[1]
        account, nodes.guest = nodes.user("guest")
        nodes.named = {"Principal": {"AWS": f"arn:aws:iam::{account}:root"}}
        yield nodes


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    yield from cluster(tmp_path_factory.mktemp("attacks"), 1)


@pytest.fixture
def s3(nodes):
    return nodes.client(keys=nodes.owner)


def member(nodes, *statements):
    """The ARN and the keys of a new user in the owner's account."""
    iam, name = nodes.client("iam", keys=nodes.owner), fresh_name()
    arn = iam.create_user(UserName=name)["User"]["Arn"]
    iam.put_user_policy(UserName=name, PolicyName="all", PolicyDocument=policy(*statements))
    key = iam.create_access_key(UserName=name)["AccessKey"]
    return arn, (key["AccessKeyId"], key["SecretAccessKey"])


def deleted_secret(nodes, s3, bucket, **more):
    s3.put_object(Bucket=bucket, Key="k", Body=b"secret", **more)
    past = snapshot(nodes, bucket)
    s3.delete_object(Bucket=bucket, Key="k")
    return past


def read(s3, bucket, **more):
    try:
        return body(s3.get_object(Bucket=bucket, Key="k", **more))
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


def test_no_way_in_without_the_permission(nodes, s3, bucket):
    past = deleted_secret(nodes, s3, bucket, ACL="public-read")
    s3.put_bucket_policy(Bucket=bucket, Policy=policy({"Principal": "*", **ALL}))
    (arn, keys), iam = member(nodes, ALL), nodes.client("iam", keys=nodes.owner)
    trust = json.dumps({"Statement": [{"Effect": "Allow", "Principal": {"AWS": arn}, "Action": "sts:AssumeRole"}]})
    role = iam.create_role(RoleName="wide", AssumeRolePolicyDocument=trust)["Role"]["Arn"]
    iam.put_role_policy(RoleName="wide", PolicyName="all", PolicyDocument=policy(ALL))
    sts, rest = nodes.client("sts", keys=keys), nodes.nodes["dc-a-1"]["rest"]
    callers = [nodes.guest, member(nodes, {"Action": "s3:*"})[1]]
    made = sts.assume_role(RoleArn=role, RoleSessionName="narrow", Policy=policy({"Action": "s3:*"}))["Credentials"]
    callers.append((made["AccessKeyId"], made["SecretAccessKey"], made["SessionToken"]))
    for keys in callers:
        thief, to = nodes.client(keys=keys), {"Bucket": bucket, "Key": "loot"}
        assert [read(thief, past), read(thief, past, VersionId="null"), read(thief, past + "x")] == [403] * 3
        for source in (f"{past}/k", f"/{past}/k?versionId=null", f"{past}/k".replace("-", "%2D"), f"{past}%2Fk"):
            for extra in ({}, {"x-meridian-move": "true"}, {"x-meridian-in-place": "true"}):
                with pytest.raises(ClientError):
                    with_headers(thief, {"x-amz-copy-source": source, **extra}, "put_object", **to)
        upload = thief.create_multipart_upload(**to)["UploadId"]
        with refused(403, "AccessDenied"):
            thief.upload_part_copy(**to, UploadId=upload, PartNumber=1, CopySource=f"{past}/k")
        with pytest.raises(ClientError):
            thief.rename_object(**to, RenameSource=f"{past}/k")
        with refused(403, "AccessDenied"):
            thief.list_object_versions(Bucket=past)
        for method in ("GET", "PROPFIND", "COPY"):
            headers = {"Destination": f"{rest}/dav/{bucket}/loot", "Depth": "0"}
            assert not requests.request(method, f"{rest}/dav/{past}/k", auth=keys[:2], headers=headers, timeout=60).ok
        for path in ("diff?from=then", "history", "restore"):
            assert nodes.admin("GET", f"buckets/{bucket}/{path}", keys=keys).status_code == 403
        for path, sent in (("fork", {"name": "loot", "at": "then"}), ("restore", {"to": "then"})):
            assert nodes.admin("POST", f"buckets/{bucket}/{path}", sent, keys).status_code == 403
    for path in ("buckets", "ui/s3", "dav"):
        assert not requests.get(f"{rest}/{path}/{past}/k", timeout=60).ok
    assert contents(s3, bucket) == {}
    s3.put_object(Bucket=bucket, Key="k", Body=b"new")
    with_headers(s3, {"x-meridian-move": "true"}, "copy_object", **to, CopySource=f"{past}/k")  # only copies
    assert (contents(s3, bucket), read(s3, past)) == ({"k": b"new", "loot": b"secret"}, b"secret")


def test_restrict_public_buckets_applies_to_the_past(nodes, s3, bucket):
    past, guest = deleted_secret(nodes, s3, bucket), nodes.client(keys=nodes.guest)
    s3.put_object(Bucket=bucket, Key="k", Body=b"new")
    public = {"Principal": "*", "Action": "s3:GetObject"}
    s3.put_bucket_policy(Bucket=bucket, Policy=policy({**nodes.named, **ALL}, public))
    s3.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration={"RestrictPublicBuckets": True})
    assert [read(guest, bucket), read(guest, past)] == [403, 403]


def test_the_tag_of_a_noncurrent_version_applies_to_the_past(nodes, s3, versioned):
    version = s3.put_object(Bucket=versioned, Key="k", Body=b"secret")["VersionId"]
    past, guest = snapshot(nodes, versioned), nodes.client(keys=nodes.guest)
    deny = {"Effect": "Deny", "Action": "s3:GetObject*", "Condition": {"StringEquals": {"s3:ExistingObjectTag/a": "b"}}}
    s3.put_bucket_policy(Bucket=versioned, Policy=policy({**nodes.named, **ALL}, {**nodes.named, **deny}))
    s3.put_object_tagging(Bucket=versioned, Key="k", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    assert read(guest, past) == 403
    guest.put_object(Bucket=versioned, Key="k", Body=b"cover")
    assert [read(guest, versioned, VersionId=version), read(guest, past)] == [403, 403]


def test_a_restore_obeys_block_public_acls(nodes, s3, bucket):
    deleted_secret(nodes, s3, bucket, ACL="public-read")
    s3.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    restore(nodes, bucket, "--to", "then")
    assert anonymous_status(nodes, f"{bucket}/k") == 403


@pytest.mark.parametrize("reuses_name", [False, True])
def test_a_denied_user_cannot_fork_the_deleted_bucket(nodes, s3, bucket, reuses_name):
    (arn, keys), loot = member(nodes, ALL), fresh_name()
    past, thief = deleted_secret(nodes, s3, bucket), nodes.client(keys=keys)
    s3.put_bucket_policy(Bucket=bucket, Policy=policy({"Effect": "Deny", "Principal": {"AWS": arn}, **ALL}))
    assert read(thief, past) == 403
    name = f"{bucket}~{nodes.admin('GET', f'buckets/{bucket}').json()['id']}"  # the id derives from the name
    s3.delete_bucket(Bucket=bucket)
    if reuses_name:
        thief.create_bucket(Bucket=bucket)
    nodes.admin("POST", f"buckets/{name}/fork", {"name": loot, "at": "then"}, keys)
    assert read(thief, loot) != b"secret"


def test_a_fork_obeys_explicit_denials(nodes, s3, bucket):
    no_reads = {"Effect": "Deny", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    _, keys = member(nodes, ALL, no_reads, {"Effect": "Deny", "Action": ["s3:CreateBucket", "iam:*"]})
    past, thief, loot = deleted_secret(nodes, s3, bucket), nodes.client(keys=keys), fresh_name()
    assert read(thief, past) == 403
    nodes.admin("POST", f"buckets/{bucket}/fork", {"name": loot, "at": "then"}, keys)
    assert read(thief, loot) != b"secret"


def test_a_fork_does_not_escape_a_denial_of_the_encryption_context(nodes, s3, bucket):
    context = {"StringLike": {"kms:EncryptionContext:aws:s3:arn": f"arn:aws:s3:::{bucket}/*"}}
    _, keys = member(nodes, ALL, {"Effect": "Deny", "Action": "kms:Decrypt", "Condition": context})
    past = deleted_secret(nodes, s3, bucket, ServerSideEncryption="aws:kms")
    thief, loot = nodes.client(keys=keys), fresh_name()
    assert read(thief, past) == 403
    nodes.admin("POST", f"buckets/{bucket}/fork", {"name": loot, "at": "then"}, keys)
    assert read(thief, loot) != b"secret"
    assert nodes.admin("POST", f"buckets/{bucket}/fork", {"name": loot, "at": "then"}, member(nodes, ALL)[1]).ok


def test_a_restore_obeys_explicit_denials(nodes, s3, bucket):
    snapshot(nodes, bucket)
    s3.put_object(Bucket=bucket, Key="k", Body=b"kept")
    _, keys = member(nodes, ALL, {"Effect": "Deny", "Action": ["s3:Delete*", "s3:Put*", "iam:*"]})
    if nodes.admin("POST", f"buckets/{bucket}/restore", {"to": "then", "no_snapshot": True}, keys).ok:
        nodes.cli("bucket", "restore", bucket, "--resume", codes=(0, 1))
    assert read(s3, bucket) == b"kept"


PUBLIC = {"StringEquals": {"s3:x-amz-acl": "public-read"}}
OPENING = {"StringEquals": {"s3:RequestObjectTag/open": "yes"}}


@pytest.mark.parametrize(
    "path, denied",
    [
        ("restore", {"Action": "s3:PutObjectAcl"}),
        ("restore", {"Action": "s3:PutObjectTagging"}),
        ("restore", {"Action": "meridian:CreateSnapshot"}),
        ("restore", {"Action": "s3:PutObject", "Condition": PUBLIC}),
        ("restore", {"Action": "s3:PutObject", "Condition": OPENING}),
        ("fork", {"Action": "s3:GetObjectTagging"}),
        ("fork", {"Action": "s3:PutObject"}),
        ("fork", {"Action": "s3:PutObjectTagging"}),
    ],
)
def test_a_bulk_operation_needs_the_actions_of_its_steps(nodes, s3, bucket, path, denied):
    deleted_secret(nodes, s3, bucket, ACL="public-read", Tagging="open=yes")
    sent = {"to": "then"} if path == "restore" else {"name": fresh_name(), "at": "then"}
    for statements, status in (([ALL, {"Effect": "Deny", **denied}], 403), ([ALL], 200)):
        keys = member(nodes, *statements)[1]
        assert nodes.admin("POST", f"buckets/{bucket}/{path}", sent, keys).status_code == status


def test_an_administrator_does_not_inherit_the_restore_of_an_attacker(nodes, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"good")
    s3.put_object(Bucket=bucket, Key="trap", Body=b"good", **CUSTOMER)
    new = fork(nodes, bucket)
    snapshot(nodes, new)
    s3.delete_object(Bucket=new, Key="trap")
    assert nodes.admin("POST", f"buckets/{new}/restore", {"to": "then"}, nodes.owner).ok
    eventually(lambda: nodes.admin("GET", f"buckets/{new}/restore").json()["state"] == "failed")
    for key in ("k", "trap"):
        s3.put_object(Bucket=new, Key=key, Body=b"ransom")
    said = nodes.cli("bucket", "restore", new, "--to", "then", codes=(0, 1))
    assert read(s3, new) == b"good", said


def test_an_administrator_can_always_lengthen_the_window(nodes, bucket):
    nodes.cli("bucket", "set", bucket, "--history", "7d")
    for number in range(1, 257):
        nodes.admin("PUT", f"buckets/{bucket}/history", {"window_ms": 7 * DAY_MS - number}, nodes.owner)
    nodes.admin("PUT", f"buckets/{bucket}/history", {"window_ms": None}, nodes.owner)
    nodes.cli("bucket", "set", bucket, "--history", "30d")


def test_abandoned_restore_requests_leave_no_holds(nodes, s3, bucket, monkeypatch):
    deleted_secret(nodes, s3, bucket)
    send = requests.request
    with monkeypatch.context() as patch:
        patch.setattr(requests, "request", lambda *a, **k: send(*a, **k | {"timeout": random.uniform(0.005, 0.06)}))
        for _ in range(60):
            try:
                nodes.admin("POST", f"buckets/{bucket}/restore", {"to": "then", "no_snapshot": True}, nodes.owner)
            except requests.RequestException:
                pass
    # An abandoned hold would stay for ten minutes.
    time.sleep(3)
    eventually(lambda: all(hold["kind"] != "restore" for hold in holds(nodes, bucket)), 30)


def test_edits_of_absurd_sizes_change_nothing(s3, bucket):
    where, top = {"Bucket": bucket, "Key": "k"}, 2**64 - 1
    etag = s3.put_object(**where, Body=b"good")["ETag"]
    for size, offset in ((top, top), (4, top), (10**12, 0), (0, 0), (9, 8)):
        with pytest.raises(ClientError) as caught:
            edit = {"x-meridian-edit": f"size={size};offset={offset}"}
            with_headers(s3, edit, "put_object", **where, Body=b"x", IfMatch=etag)
        assert caught.value.response["ResponseMetadata"]["HTTPStatusCode"] == 400
    assert read(s3, bucket) == b"good"


def mix(nodes, seed):
    """Compares random operations with a model, also after reclaim and after the bucket is deleted."""
    rng, root, places = random.Random(seed), f"mix-{seed}", [name for name in nodes.nodes if name.endswith("1")]
    clients = [nodes.client(node=name, keys=nodes.owner) for name in places]
    s3, live, past, log = clients[0], {root: {}}, {}, []
    settle = nodes.settle if len(places) > 1 else lambda: None
    s3.create_bucket(Bucket=root)
    sse = {"ServerSideEncryption": "AES256"} if seed % 2 else {}

    def admin(method, path, sent=None):
        got = nodes.admin(method, f"buckets/{path}", sent)
        assert got.ok, got.text
        return got.json()

    def check(name, model, s3):
        got = contents(s3, name)
        wrong = [key for key in {*got, *model} if got.get(key) != model.get(key)]
        assert not wrong, name

    admin("POST", f"{root}/snapshots", {"name": "first"})
    kinds = "put append append edit parts rename rename copy tag delete snap snap restore restore fork drop mode hop"
    try:
        for _ in range(60):
            name, (key, other), kind = rng.choice([root, *live]), rng.sample("abc", 2), rng.choice(kinds.split())
            model, where, snaps = live[name], {"Bucket": name, "Key": key}, [it for it in past if it[0] == name]
            old, data = model.get(key), rng.randbytes(rng.choice([1, 900, 70_000, 300_000, 300_000, 4 * MIB + 5]))
            kind = "put" if old is None and kind in "append edit parts rename copy tag" else kind
            log.append(f"{len(log)}:{name} {kind} {key}{other} {len(data)}")
            if kind in ("snap", "restore", "fork") and s3 is not clients[0]:
                settle()
                s3 = clients[0]
            if kind == "put":
                s3.put_object(**where, Body=data, **sse)
                model[key] = data
            elif kind == "append":
                s3.put_object(**where, Body=data, WriteOffsetBytes=len(old))
                model[key] = old + data
            elif kind in ("edit", "parts"):
                at = rng.randint(0, len(old))
                model[key] = old[:at] + data + rng.choice([b"", old[at + len(data) :]])
                text = f"offset={at}"
                if kind == "parts":
                    up = with_headers(s3, {"x-meridian-edit": "true"}, "create_multipart_upload", **where)["UploadId"]
                    s3.upload_part(**where, UploadId=up, PartNumber=3, Body=data)
                    text, data = f"upload={up};parts=3-3@{at}", b""
                edit, etag = {"x-meridian-edit": f"size={len(model[key])};{text}"}, s3.head_object(**where)["ETag"]
                with_headers(s3, edit, "put_object", **where, Body=data, IfMatch=etag)
            elif kind == "rename":
                s3.rename_object(Bucket=name, Key=other, RenameSource=f"{name}/{key}")
                model[other] = model.pop(key)
            elif kind == "copy":
                s3.copy_object(Bucket=name, Key=other, CopySource=where, **sse)
                model[other] = old
            elif kind == "tag":
                s3.put_object_tagging(**where, Tagging={"TagSet": [{"Key": "n", "Value": str(len(log))}]})
            elif kind == "delete":
                s3.delete_object(**where)
                model.pop(key, None)
            elif kind == "snap":
                admin("POST", f"{name}/snapshots", {"name": f"s{len(log)}"})
                past[name, f"s{len(log)}"] = dict(model)
            elif kind == "restore" and snaps:
                chosen = rng.choice(snaps)
                log[-1] += f" {chosen[1]}"
                admin("POST", f"{name}/restore", {"to": chosen[1], "no_snapshot": True})
                eventually(lambda name=name: admin("GET", f"{name}/restore")["state"] == "done", 20)
                live[name] = dict(past[chosen])
                check(name, live[name], s3)
            elif kind == "fork" and len(live) < 3 and model:
                live[admin("POST", f"{name}/fork", {"name": f"{root}-{len(log)}"})["name"]] = dict(model)
            elif kind == "drop" and snaps:
                chosen = rng.choice(snaps)
                check("--at-".join(chosen), past.pop(chosen), s3)
                admin("DELETE", "/snapshots/".join(chosen))
            elif kind == "mode" and seed % 4 > 1:
                status = rng.choice(["Enabled", "Suspended"])
                log[-1] += status
                s3.put_bucket_versioning(Bucket=root, VersioningConfiguration={"Status": status})
            elif kind == "hop":
                settle()
                s3 = clients[-1]
        settle()
        s3, last = clients[0], live.pop(root)
        admin("POST", f"{root}/snapshots", {"name": "last"})
        past[root, "last"] = last
        listed = s3.list_object_versions(Bucket=root)
        for it in listed.get("Versions", []) + listed.get("DeleteMarkers", []):
            s3.delete_object(Bucket=root, Key=it["Key"], VersionId=it["VersionId"])
        s3.delete_bucket(Bucket=root)
        wait_for_reclaim(nodes)
        for (name, at), model in past.items():
            made = name == root and admin("POST", f"{root}/fork", {"name": f"{root}-{at}", "at": at})["name"]
            live[made or f"{name}--at-{at}"] = model
        settle()
        for name, model in live.items():
            for client in clients:
                check(name, model, client)
        print(f"seed {seed}: {len(log)} steps, {len(live)} states")
    except (AssertionError, ClientError) as error:
        return f"seed {seed}: {str(error)[:400]} after {log[-40:]}"


def test_mixed_operations_keep_every_byte(nodes):
    failures = [it for it in each(lambda seed: mix(nodes, seed), range(4)) if it]
    assert not failures, "\n".join(failures)


@pytest.mark.slow
def test_a_flood_of_forks_does_not_block_the_recovery_of_a_deleted_bucket(nodes, s3, bucket):
    deleted_secret(nodes, s3, bucket)
    nodes.cli("snapshot", "lock", bucket, "then", "--until", "30d")
    s3.put_object(Bucket=bucket, Key="ransom", Body=b"pay")
    assert nodes.admin("POST", f"buckets/{bucket}/snapshots", {"name": "bad"}, nodes.owner).ok

    def flood(number):
        return nodes.admin("POST", f"buckets/{bucket}/fork", {"name": f"junk-{number}", "at": "bad"}, nodes.owner).ok

    print(sum(each(flood, range(1030))), "forks")
    empty(s3, bucket)
    s3.delete_bucket(Bucket=bucket)
    # An attacker pins every fork like this one, so that deleting it makes no room.
    assert nodes.admin("PUT", "buckets/junk-0/history", {"window_ms": 90 * DAY_MS}, nodes.owner).ok
    empty(s3, "junk-0")
    s3.delete_bucket(Bucket="junk-0")
    wait_for_reclaim(nodes)
    assert read(s3, fork(nodes, bucket, "--at", "then")) == b"secret"


@pytest.mark.slow
class TestTwoDatacenters:
    @pytest.fixture(scope="class")
    @classmethod
    def nodes(cls, tmp_path_factory):
        yield from cluster(tmp_path_factory.mktemp("two"), 2)

    def test_mixed_operations_keep_every_byte(self, nodes):
        nodes.settle()
        failures = [it for it in each(lambda seed: mix(nodes, seed), range(4, 8)) if it]
        assert not failures, "\n".join(failures)

    def test_a_restore_in_a_cut_reaches_the_other_side(self, nodes, s3, bucket):
        nodes.settle()
        far, names = nodes.client(node="dc-b-1"), [name for name in nodes.nodes if name.startswith("dc-b")]
        nodes.client(node="dc-b-1", keys=nodes.owner).put_object(Bucket=bucket, Key="k", Body=b"good")
        nodes.settle()
        each(nodes.kill, names)
        past = snapshot(nodes, bucket)
        s3.put_object(Bucket=bucket, Key="k", Body=b"bad", WriteOffsetBytes=4)
        restore(nodes, bucket, "--to", "then")
        nodes.start(*names)
        nodes.settle()
        assert [read(far, bucket), read(far, past)] == [b"good"] * 2
