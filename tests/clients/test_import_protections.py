"""An import never weakens: what the source protects or forbids stays so, and each access key keeps its rights."""

import base64
import datetime
import http.server
import json
import os
import subprocess
import threading
import time
import zipfile
import zlib
from email.header import decode_header, make_header

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import MIB, Cluster, free_ports, fresh_name
from nodes import eventually
from test_import import DEADLINE_S, KEYS, client_of, command, mc_of, minio, seaweedfs, start, wait_for  # noqa: F401

ARN = "arn:aws:s3:::"


def outcome(call, **arguments):
    try:
        call(**arguments)
        return "allowed"
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


def statement(effect, actions, *paths, **more):
    return {"Effect": effect, "Action": actions, "Resource": [ARN + path for path in paths], **more}


def document(*statements):
    return {"Version": "2012-10-17", "Statement": list(statements)}


def keys_of(client, bucket, **selection):
    return [one["Key"] for one in client.list_objects_v2(Bucket=bucket, **selection).get("Contents", [])]


def write_back(cluster, store, name, bucket):
    words = ["--from", store.endpoint, "--access-key", store.keys[0], "--secret-key", store.keys[1]]
    command(cluster, "start", name, *words, "--bucket", bucket, "--write-back")


def reason(cluster, user, action, resource):
    """The reason that `meridian user may` gives."""
    return json.loads(cluster.cli("user", "may", user, action, resource, "--json", codes=(0, 1)))["reason"]


@pytest.mark.integration
def test_a_key_never_names_another_object_of_the_source(cluster, seaweedfs):  # noqa: F811
    source, site, other, name = seaweedfs.client(), fresh_name(), fresh_name(), fresh_name()
    for bucket in (site, other):
        source.create_bucket(Bucket=bucket)
        source.put_object(Bucket=bucket, Key="hr/a", Body=bytes(9 * MIB))  # large enough to be streamed
    write_back(cluster, seaweedfs, name, site)
    admin = client_of(cluster, cluster.admin)
    aliases = ["open/../hr/a", f"open/../../{other}/hr/a", "open\\..\\hr\\a", "hr\\a", "hr//a", "/hr/a", "hr/./a"]
    for key in aliases:
        assert outcome(admin.get_object, Bucket=site, Key=key) == 404, key
        assert keys_of(admin, site, Prefix=key[:-1]) == [], key
    assert keys_of(admin, site, StartAfter="../z") == ["hr/a"]
    for key in aliases:
        admin.put_object(Bucket=site, Key=key, Body=b"new")
    admin.delete_object(Bucket=site, Key=aliases[0])
    assert command(cluster, "cut-over", name)["skipped"] == len(aliases) - 1
    for bucket in (site, other):
        assert [(one["Key"], one["Size"]) for one in source.list_objects_v2(Bucket=bucket)["Contents"]] == [
            ("hr/a", 9 * MIB)
        ]


@pytest.mark.parametrize("kind", ["minio", "seaweedfs"])
@pytest.mark.integration
def test_a_key_above_or_below_an_object_does_not_remove_it(cluster, request, kind):
    store, bucket, name = request.getfixturevalue(kind), fresh_name(), fresh_name()
    source, admin, keys = store.client(), client_of(cluster, cluster.admin), ["docs/1", "hr/a", "wiki/1"]
    source.create_bucket(Bucket=bucket)
    for key in keys:
        source.put_object(Bucket=bucket, Key=key, Body=b"precious")
    write_back(cluster, store, name, bucket)
    wait_for(cluster, name, "following")
    for key in ["docs", "hr/a/x"]:
        admin.put_object(Bucket=bucket, Key=key, Body=b"new")
    if kind == "minio":
        source.put_object(Bucket=bucket, Key="wiki", Body=b"hides wiki/1 in listings")
    assert command(cluster, "cut-over", name)["skipped"] >= 2
    for client in (source, admin):
        assert [client.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys] == [b"precious"] * 3


def test_keys_that_the_source_stores_literally_are_imported(cluster, second_cluster):
    source, bucket, name = second_cluster.client(), fresh_name(), fresh_name()
    source.create_bucket(Bucket=bucket)
    keys = sorted(["/a", "a//b", "a/../b/./c", "a\\b", "b"])
    for key in keys:
        source.put_object(Bucket=bucket, Key=key, Body=key.encode())
    start(cluster, second_cluster, name, bucket)
    admin = client_of(cluster, cluster.admin, "dc-b")
    cluster.settle()
    assert admin.get_object(Bucket=bucket, Key="a/../b/./c")["Body"].read() == b"a/../b/./c"

    def jobs():
        listed = json.loads(cluster.cli("jobs", "--json"))
        return [(it["kind"], it["state"], it["done"], it["left"]) for it in listed if it["bucket"] == bucket]

    wait_for(cluster, name, "following")
    eventually(lambda: jobs() == [("import", "following", len(keys), 0)])  # Each pass counts the keys again.
    assert command(cluster, "cut-over", name)["skipped"] == 0
    cluster.settle()
    assert jobs() == []
    assert [admin.get_object(Bucket=bucket, Key=key)["Body"].read().decode() for key in keys] == keys


@pytest.fixture
def second_cluster():
    """Another Meridian cluster, in the form of a `Store`."""
    other = Cluster()
    try:
        other.endpoint, other.keys = other.datacenters["dc-a"]["s3"], other.admin
        other.client = lambda: client_of(other, other.admin)
        yield other
    finally:
        other.stop()


@pytest.mark.integration
def test_encryption_and_locks_are_kept_in_both_directions(cluster, minio):  # noqa: F811
    source, bucket, name = minio.client(), fresh_name(), fresh_name()
    source.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    mark = os.urandom(16).hex().encode()
    for method in ("AES256", "aws:kms"):
        source.put_object(Bucket=bucket, Key=method, Body=mark, ServerSideEncryption=method)
        source.put_object(Bucket=bucket, Key=f"large-{method}", Body=mark * (MIB // 3), ServerSideEncryption=method)
        names = {"Bucket": bucket, "Key": f"parts-{method}"}
        names["UploadId"] = source.create_multipart_upload(**names, ServerSideEncryption=method)["UploadId"]
        parts = [
            {"PartNumber": number, "ETag": source.upload_part(**names, PartNumber=number, Body=body)["ETag"]}
            for number, body in ((1, os.urandom(5 * MIB + 3)), (2, mark))
        ]
        source.complete_multipart_upload(**names, MultipartUpload={"Parts": parts})
    write_back(cluster, minio, name, bucket)
    admin = client_of(cluster, cluster.admin)

    def check():
        for key in keys_of(source, bucket):
            there, here = (client.get_object(Bucket=bucket, Key=key) for client in (source, admin))
            for field in ("ServerSideEncryption", "SSEKMSKeyId", "ObjectLockMode", "ObjectLockLegalHoldStatus"):
                assert here.get(field) == there.get(field), (key, field)
            assert here["Body"].read() == there["Body"].read(), key

    check()
    until = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(days=1)
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": until, "ObjectLockLegalHoldStatus": "ON"}
    metadata = {"name": "=?UTF-8?B?R3LDvMOfZQ==?="}
    admin.put_object(Bucket=bucket, Key="new\\", Body=mark, ServerSideEncryption="AES256", Metadata=metadata, **lock)
    assert command(cluster, "cut-over", name)["skipped"] == 0
    check()
    for method in ("AES256", "aws:kms"):
        assert admin.get_object(Bucket=bucket, Key=f"parts-{method}", PartNumber=2)["Body"].read() == mark
    written = source.head_object(Bucket=bucket, Key="new\\")["Metadata"]["name"]
    assert str(make_header(decode_header(written))) == "Grüße"
    in_clear = subprocess.run(["grep", "-rlsF", mark, cluster.directory], capture_output=True, text=True).stdout
    assert not in_clear


@pytest.fixture
def one_node(tmp_path):
    """A cluster of `meridian init`. Unlike `meridian dev`, it does not create a KMS key when a client names one."""
    node = Cluster.__new__(Cluster)
    node.program, node.directory = os.environ.get("MERIDIAN_BIN") or "meridian", tmp_path / "cluster"
    shape = ["--datacenters", "1", "--nodes", "1", "--partitions", "2", "--port-base", str(free_ports())]
    subprocess.run([node.program, "init", "--dir", node.directory, *shape], check=True, capture_output=True)
    node.ready_file, node.log = node.directory / "ready.json", open(tmp_path / "node.log", "wb")
    ready = json.loads(node.ready_file.read_text())
    node.datacenters, node.admin = {"dc-a": ready["datacenters"][0]}, (ready["access_key"], ready["secret_key"])
    words = [node.program, "node", "--config", next(node.directory.glob("*/*/node.toml"))]
    node.process = subprocess.Popen(words, stdout=node.log, stderr=node.log)
    try:
        deadline = time.monotonic() + DEADLINE_S
        while subprocess.run([node.program, "ready", "--ready-file", node.ready_file], capture_output=True).returncode:
            assert time.monotonic() < deadline and node.process.poll() is None
            time.sleep(0.5)
        yield node
    finally:
        node.stop()


def test_the_kms_keys_of_the_source_are_created(one_node, second_cluster):
    source, bucket = second_cluster.client(), fresh_name()
    source.create_bucket(Bucket=bucket)
    source.put_object(Bucket=bucket, Key="a", Body=b"a", ServerSideEncryption="aws:kms", SSEKMSKeyId="of-object")
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": "of-bucket"}}
    source.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration={"Rules": [rule]})
    start(one_node, second_cluster, "old", bucket)
    command(one_node, "cut-over", "old")
    admin = client_of(one_node, one_node.admin)
    assert admin.put_object(Bucket=bucket, Key="b", Body=b"b")["SSEKMSKeyId"].endswith("of-bucket")
    assert admin.get_object(Bucket=bucket, Key="a")["SSEKMSKeyId"].endswith("of-object")


@pytest.mark.integration
def test_each_access_key_can_do_what_it_could_in_minio(cluster, minio, tmp_path):  # noqa: F811
    root, mc = minio.client(), mc_of(minio, tmp_path)
    files, vault, other, name = (fresh_name() for _ in range(4))
    for bucket in (files, vault, other):
        root.create_bucket(Bucket=bucket)
    mc("version", "enable", f"old/{files}")
    mc("encrypt", "set", "sse-kms", "old-key", f"old/{vault}")
    versions = {key: root.put_object(Bucket=files, Key=key, Body=b"x")["VersionId"] for key in ("a", "hr/a")}
    root.put_object(Bucket=vault, Key="a", Body=b"x")
    no_hr = [statement("Deny", [action], f"{files}/hr/*", Sid="hr") for action in ("s3:GetObject", "s3:PutObject")]
    policies = {
        "two": [statement("Allow", ["s3:*"], f"{files}/*", f"{vault}/*")],
        "reader": [statement("Allow", ["s3:GetObject"], f"{files}/*"), statement("Allow", ["s3:ListBucket"], files)],
        "no-hr": no_hr,
        "no-vault": [statement("Deny", ["s3:*"], f"{vault}/*")],
    }
    for policy, statements in policies.items():
        (tmp_path / "policy.json").write_text(json.dumps(document(*statements)))
        mc("admin", "policy", "create", "old", policy, tmp_path / "policy.json")
    attached = {
        "two": ["two"],
        "reader": ["reader"],
        "direct": ["readwrite", "no-hr", "no-vault"],
        "grouped": ["readwrite"],
        "locked": ["readwrite"],
        "boss": ["consoleAdmin"],
    }
    users = {user: (f"{user}-{name}", "user-secret") for user in attached}
    for user, keys in users.items():
        mc("admin", "user", "add", "old", *keys)
        mc("admin", "policy", "attach", "old", *attached[user], "--user", keys[0])
    mc("admin", "group", "add", "old", f"limited-{name}", users["grouped"][0])
    mc("admin", "policy", "attach", "old", "no-hr", "--group", f"limited-{name}")
    mc("admin", "group", "add", "old", f"off-{name}", users["locked"][0])
    mc("admin", "group", "disable", "old", f"off-{name}")
    expiry = datetime.date.today() + datetime.timedelta(days=9)
    expiring = ["--access-key", "expiring", "--secret-key", "user-secret", "--expiry", f"{expiry}T00:00:00Z"]
    mc("admin", "user", "svcacct", "add", "old", users["two"][0], *expiring)
    mc("admin", "cluster", "iam", "export", "old")
    export = str(tmp_path / "old-iam-info.zip")

    def rights(client):
        found = {}
        for key, version in versions.items():
            found["get", key] = outcome(client.get_object, Bucket=files, Key=key)
            found["get version", key] = outcome(client.get_object, Bucket=files, Key=key, VersionId=version)
            found["put", key] = outcome(client.put_object, Bucket=files, Key=f"{key}-new", Body=b"x")
        for bucket in (files, vault, other):
            found["list", bucket] = outcome(client.list_objects_v2, Bucket=bucket)
            found["list versions", bucket] = outcome(client.list_object_versions, Bucket=bucket)
        found["get", vault] = outcome(client.get_object, Bucket=vault, Key="a")
        found["put", vault] = outcome(client.put_object, Bucket=vault, Key="new", Body=b"x")
        if outcome(client.list_buckets) == "allowed":
            found["buckets"] = {one["Name"] for one in client.list_buckets()["Buckets"]} & {files, vault, other}
        return found

    before = {user: rights(minio.client(keys)) for user, keys in users.items()}
    assert before["two"]["buckets"] == {files, vault} and before["grouped"]["get version", "hr/a"] == 403
    source = ["--from", minio.endpoint, "--access-key", KEYS[0], "--secret-key", KEYS[1]]
    plan = cluster.cli("import", "plan", *source, "--users", export)
    assert "access key expiring" in plan and f"{vault}: its KMS key" in plan, plan
    # A group of this cluster has the name of an exported group. Its rights must not reach the imported members.
    (tmp_path / "policy.json").write_text(json.dumps(document(statement("Allow", ["s3:*"], "*"))))
    cluster.cli("group", "create", f"off-{name}")
    cluster.cli("group", "policy", "put", f"off-{name}", "all", "--file", str(tmp_path / "policy.json"))
    for _ in range(2):
        assert len(command(cluster, "users", export)["users"]) == len(users)
    start(cluster, minio, name, files, vault, other)
    command(cluster, "cut-over", name)
    for user, keys in users.items():
        assert rights(client_of(cluster, keys)) == before[user], user
        shown = json.loads(cluster.cli("user", "show", keys[0], "--json"))
        assert (shown["admin"], len(shown["access_keys"])) == (user == "boss", 1)
        assert f"off-{name}" not in shown["groups"]
    client_of(cluster, users["two"]).put_object(Bucket=files, Key="public", Body=b"x", ACL="public-read")
    assert reason(cluster, "anonymous", "s3:GetObject", f"{files}/public").startswith("no statement")
    assert reason(cluster, users["locked"][0], "s3:GetObject", f"{files}/a").endswith("keys of the user are disabled")
    assert reason(cluster, users["two"][0], "s3:ListAllMyBuckets", "*").startswith("the user sees only")
    assert reason(cluster, users["grouped"][0], "s3:GetObjectVersion", f"{files}/hr/a").endswith("denies it")


def test_members_get_no_keys_if_a_deny_of_their_group_is_refused(cluster, tmp_path):
    user, group = fresh_name(), fresh_name()
    too_large = document(statement("Deny", ["s3:GetObject"], *[f"bucket/{number:0100}" for number in range(300)]))
    export = {
        "users": {user: {"secretKey": "user-secret", "status": "enabled"}},
        "groups": {group: {"status": "enabled", "members": [user]}},
        "policies": {"all": document(statement("Allow", ["s3:*"], "*")), "large": too_large},
        "user_mappings": {user: {"policy": "all"}},
        "group_mappings": {group: {"policy": "large"}},
    }
    with zipfile.ZipFile(tmp_path / "export.zip", "w") as archive:
        for file, content in export.items():
            archive.writestr(f"iam-assets/{file}.json", json.dumps(content))
    report = command(cluster, "users", str(tmp_path / "export.zip"))
    assert report["users"] == [] and any(user in what for what in report["left_out"])
    assert outcome(client_of(cluster, (user, "user-secret")).list_buckets) == 403


def test_user_may_names_the_check_that_refuses(cluster, tmp_path):
    admin, bucket, user = client_of(cluster, cluster.admin), fresh_name(), fresh_name()
    admin.create_bucket(Bucket=bucket)
    admin.put_object(Bucket=bucket, Key="kms", Body=b"x", ServerSideEncryption="aws:kms", SSEKMSKeyId="may-key")
    admin.put_object(Bucket=bucket, Key="tagged", Body=b"x", Tagging="secret=yes")
    if_tagged = {"StringEquals": {"s3:ExistingObjectTag/secret": "yes"}}
    denied = statement("Deny", ["s3:GetObject"], "*", Sid="Tagged", Condition=if_tagged)
    (tmp_path / "policy.json").write_text(json.dumps(document(statement("Allow", ["s3:GetObject"], "*"), denied)))
    cluster.cli("user", "create", user, "--account", "admin")
    cluster.cli("user", "policy", "put", user, "reads", "--file", str(tmp_path / "policy.json"))
    for key, words in {"kms": "it needs kms:Decrypt", "tagged": "Tagged of", "none": "the object does not"}.items():
        assert reason(cluster, user, "s3:GetObject", f"{bucket}/{key}").startswith(words)
    assert reason(cluster, user, "s3:ListAllMyBuckets", "*") == "no policy of the user allows it"
    public = document(statement("Allow", ["s3:GetObject"], f"{bucket}/*", Principal="*"))
    admin.put_bucket_policy(Bucket=bucket, Policy=json.dumps(public))
    assert reason(cluster, "anonymous", "s3:GetObject", f"{bucket}/kms").endswith("must be signed")
    admin.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration={"RestrictPublicBuckets": True})
    assert "public access block" in reason(cluster, "anonymous", "s3:GetObject", f"{bucket}/tagged")


class Faulty(http.server.BaseHTTPRequestHandler):
    """A source whose objects differ from their CRC32. Their ETags are not MD5s. The server has its `settings`."""

    SIZES = {"large": 9 * MIB, "small": 5}

    def do_GET(self):
        path, _, query = self.path.partition("?")
        status, headers, key = 200, {}, path[1:].partition("/")[2]
        if key and query:
            status, body = 403, b""
        elif key:
            crc = base64.b64encode(zlib.crc32(b"other bytes").to_bytes(4, "big")).decode()
            headers = {"ETag": '"e"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT", "x-amz-checksum-crc32": crc}
            body = bytes(self.SIZES[key])
        elif "list-type" in query:
            entry = "<Contents><Key>{}</Key><Size>{}</Size><ETag>e</ETag><LastModified>{}</LastModified></Contents>"
            entries = "".join(entry.format(*one, "2026-01-01T00:00:00Z") for one in self.SIZES.items())
            body = f"<ListBucketResult>{entries}</ListBucketResult>".encode()
        else:
            body = self.server.settings.get(query, "").encode()
            status = 200 if body or not query else 501
        self.send_response(status)
        for header in {**headers, "Content-Length": len(body)}.items():
            self.send_header(*header)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


@pytest.fixture
def faulty():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Faulty) as server:
        server.endpoint, server.keys, server.settings = f"http://127.0.0.1:{server.server_port}", KEYS, {}
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_bytes_that_fail_their_checksum_reach_no_reader(cluster, faulty):
    bucket, name, admin = fresh_name(), fresh_name(), client_of(cluster, cluster.admin)
    start(cluster, faulty, name, bucket)
    for key in Faulty.SIZES:
        with pytest.raises((ClientError, BotoCoreError)) as failed:
            admin.get_object(Bucket=bucket, Key=key)["Body"].read()
        assert "checksum" not in failed.typename.lower(), "the bytes arrived, and only the client noticed"
    command(cluster, "cut-over", name, "--without-source")


def test_a_refused_deny_stops_the_start_and_a_hidden_lock_stops_the_copy(cluster, faulty):
    bucket, name, admin = fresh_name(), fresh_name(), client_of(cluster, cluster.admin)
    unknown = {"AWS": "arn:aws:iam::nobody:user/unknown"}
    faulty.settings["policy"] = json.dumps(document(statement("Deny", ["s3:*"], f"{bucket}/*", Principal=unknown)))
    faulty.settings["object-lock"] = (
        "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>"
    )
    with pytest.raises(AssertionError, match="the import has not begun"):
        start(cluster, faulty, name, bucket)
    assert keys_of(admin, bucket) == []
    by_hand = document(statement("Deny", ["s3:*"], f"{bucket}/*", Principal="*"))
    admin.put_bucket_policy(Bucket=bucket, Policy=json.dumps(by_hand))
    start(cluster, faulty, name, bucket)
    deadline = time.monotonic() + DEADLINE_S
    while not (failures := command(cluster, "status", name)["buckets"][0]["failures"]):
        assert time.monotonic() < deadline
        time.sleep(0.5)
    assert "may not read its retention" in failures[0]["reason"]
    command(cluster, "cut-over", name, "--without-source")
