"""Imports from unmodified MinIO, SeaweedFS and Garage servers.

.ci/install-integrations.sh installs them. The tests that need a missing one are skipped.

With FULL=1, the tests import 50,000 objects and compare the speed of an import with the speed of rclone."""

import base64
import contextlib
import datetime
import hashlib
import http.client
import itertools
import json
import os
import shutil
import subprocess
import threading
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from conftest import MIB, free_ports, fresh_name
from test_tools import clean_environment, tool

DEADLINE_S = 170
KEYS = ("sourceadmin", "sourcesecret")
OBJECTS = 50_000 if os.environ.get("FULL") == "1" else 300


def program(name):
    # Midnight Commander is also called `mc`, so the installed store comes first.
    installed = Path(os.environ.get("MERIDIAN_CACHE", "/tmp"), "stores", name, "bin", name)
    return str(installed) if installed.exists() else tool(name)


class Store:
    """The S3 store from which a test imports. It runs as a child process."""

    def __init__(self, words, endpoint, directory, keys=KEYS, env=None):
        self.endpoint, self.keys = endpoint, keys
        self.log = open(directory / "store.log", "wb")
        self.process = subprocess.Popen(
            [str(word) for word in words],
            stdout=self.log,
            stderr=self.log,
            cwd=directory,
            env={**os.environ, "HOME": str(directory), **(env or {})},
        )

    def client(self, keys=None):
        access_key, secret_key = keys or self.keys
        config = Config(
            s3={"addressing_style": "path"},
            retries={"max_attempts": 2},
            connect_timeout=5,
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
        )
        return boto3.client(
            "s3",
            endpoint_url=self.endpoint,
            region_name="us-east-1",
            aws_access_key_id=access_key,
            aws_secret_access_key=secret_key,
            config=config,
        )

    def wait(self):
        deadline = time.monotonic() + 60
        while True:
            assert self.process.poll() is None, Path(self.log.name).read_text()[-2000:]
            try:
                return self.client().list_buckets()
            except Exception:
                assert time.monotonic() < deadline, Path(self.log.name).read_text()[-2000:]
                time.sleep(0.2)

    def stop(self):
        self.process.kill()
        self.process.wait()
        self.log.close()


def command(cluster, *words):
    return json.loads(cluster.cli("import", *words, "--json"))


def start(cluster, store, name, *buckets):
    words = ["--from", store.endpoint, "--access-key", store.keys[0], "--secret-key", store.keys[1]]
    return command(cluster, "start", name, *words, *[word for bucket in buckets for word in ("--bucket", bucket)])


def wait_for(cluster, name, state):
    deadline = time.monotonic() + DEADLINE_S * (10 if OBJECTS > 1000 else 1)
    while (status := command(cluster, "status", name))["state"] != state:
        assert time.monotonic() < deadline, status
        time.sleep(0.5)
    return status


def client_of(cluster, keys, datacenter="dc-a"):
    config = Config(s3={"addressing_style": "path"}, retries={"max_attempts": 0})
    return boto3.client(
        "s3",
        endpoint_url=cluster.datacenters[datacenter]["s3"],
        region_name=datacenter,
        aws_access_key_id=keys[0],
        aws_secret_access_key=keys[1],
        config=config,
    )


def date(one):
    """The modification time without microseconds, because Meridian lists times in whole seconds, as AWS does."""
    return one["LastModified"].replace(microsecond=0)


def all_versions(client, bucket):
    """The key, version id, time, ETag and size of every version and delete marker, sorted for comparison."""
    found = []
    for page in client.get_paginator("list_object_versions").paginate(Bucket=bucket):
        for kind in ("Versions", "DeleteMarkers"):
            found += [
                (one["Key"], one["VersionId"], date(one), one.get("ETag"), one.get("Size"))
                for one in page.get(kind, [])
            ]
    return sorted(found, key=str)


def all_objects(client, bucket):
    """Maps the key of each object to its date, ETag and size."""
    pages = client.get_paginator("list_objects_v2").paginate(Bucket=bucket)
    return {one["Key"]: (date(one), one["ETag"], one["Size"]) for page in pages for one in page["Contents"]}


def settings_of(client, versioned, locked):
    return {
        "policy": json.loads(client.get_bucket_policy(Bucket=versioned)["Policy"]),
        "tags": client.get_bucket_tagging(Bucket=versioned)["TagSet"],
        "lifecycle": client.get_bucket_lifecycle_configuration(Bucket=versioned)["Rules"],
        "versioning": client.get_bucket_versioning(Bucket=versioned)["Status"],
        "lock": client.get_object_lock_configuration(Bucket=locked)["ObjectLockConfiguration"],
    }


def put_all(client, bucket, objects):
    def put(key):
        client.put_object(Bucket=bucket, Key=key, Body=objects[key], ContentType="text/x", Metadata={"foo": "bar"})

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(put, objects))


def assert_moved(client, bucket, listed, objects, written):
    """Checks the contents of an imported bucket.

    `listed` is the listing of the source bucket. `objects` and `written` map keys to contents. `objects` holds what was
    stored in the source before the import, and `written` holds what the clients wrote during the import.
    """
    here = all_objects(client, bucket)
    assert set(here) == set(listed) | set(written)
    assert not [key for key in listed if key not in written and here[key] != listed[key]], "date, ETag or size differs"
    links = {
        key: client.generate_presigned_url("get_object", {"Bucket": bucket, "Key": key}) for key in objects | written
    }
    # Read with http.client, because the overhead of boto3 would dominate the run time.
    with contextlib.closing(
        http.client.HTTPConnection(urlsplit(client.meta.endpoint_url).netloc, timeout=60)
    ) as connection:
        for key, content in (objects | written).items():
            connection.request("GET", "{0.path}?{0.query}".format(urlsplit(links[key])))
            found = connection.getresponse()
            assert found.read() == content, key
            assert key in written or (found.getheader("content-type"), found.getheader("x-amz-meta-foo")) == (
                "text/x",
                "bar",
            )


class Clients:
    """Eight clients that continuously read from `objects` and write new objects, each client under its own prefix."""

    def __init__(self, s3, bucket, objects):
        self.s3, self.bucket, self.objects = s3, bucket, [item for item in objects.items() if len(item[1]) < MIB]
        self.failures, self.written, self.stop = [], {}, threading.Event()
        self.used = [None] * 8
        self.threads = [threading.Thread(target=self.work, args=(worker,)) for worker in range(8)]

    def work(self, worker):
        for turn in itertools.takewhile(lambda _: not self.stop.is_set(), itertools.count()):
            s3, (key, content) = self.s3, self.objects[(turn * 8 + worker) * 7919 % len(self.objects)]
            try:
                assert s3.get_object(Bucket=self.bucket, Key=key)["Body"].read() == content, key
                key, content = f"written/{worker}/{turn % 20}", f"{worker} {turn}".encode()
                s3.put_object(Bucket=self.bucket, Key=key, Body=content)
                self.written[key] = content
                assert s3.get_object(Bucket=self.bucket, Key=key)["Body"].read() == content, key
            except Exception as error:
                self.failures.append(repr(error))
                return
            self.used[worker] = s3

    def switch(self, s3):
        """Points the clients at the store `s3`, and waits until each has used it."""
        self.s3, self.used = s3, [None] * 8
        while any(used is not s3 for used in self.used) and not self.failures:
            time.sleep(0.05)


@contextlib.contextmanager
def working_clients(s3, bucket, objects):
    """Runs `Clients` during the `with` block and for one more round after it. Fails if any request failed."""
    clients = Clients(s3, bucket, objects)
    [thread.start() for thread in clients.threads]
    try:
        clients.switch(s3)
        yield clients
        clients.switch(clients.s3)
    finally:
        clients.stop.set()
        [thread.join() for thread in clients.threads]
    assert not clients.failures, clients.failures[:3]


@pytest.fixture
def minio(tmp_path):
    port = free_ports()
    env = {"MINIO_ROOT_USER": KEYS[0], "MINIO_ROOT_PASSWORD": KEYS[1]}
    env["MINIO_KMS_SECRET_KEY"] = "old-key:" + base64.b64encode(os.urandom(32)).decode()
    words = [
        program("minio"),
        "server",
        "--address",
        f"127.0.0.1:{port}",
        "--console-address",
        f"127.0.0.1:{port + 1}",
        tmp_path / "data",
    ]
    store = Store(words, f"http://127.0.0.1:{port}", tmp_path, env=env)
    try:
        store.wait()
        yield store
    finally:
        store.stop()


def mc_of(minio, tmp_path):
    """Returns a function that runs MinIO's client in `tmp_path`, with the alias `old` for the store."""

    def mc(*words):
        env = {
            **os.environ,
            "HOME": str(tmp_path),
            "MC_HOST_old": minio.endpoint.replace("://", f"://{KEYS[0]}:{KEYS[1]}@"),
        }
        done = subprocess.run([program("mc"), *map(str, words)], capture_output=True, text=True, env=env, cwd=tmp_path)
        assert done.returncode == 0, f"{words}: {done.stdout} {done.stderr}"

    return mc


def test_a_rule_that_only_minio_knows_costs_no_other_rule(cluster, minio, tmp_path):
    root, mc, bucket = minio.client(), mc_of(minio, tmp_path), fresh_name()
    root.create_bucket(Bucket=bucket)
    mc("version", "enable", f"old/{bucket}")
    add = ["ilm", "rule", "add", f"old/{bucket}", "--prefix"]
    mc(*add, "plain/", "--expire-days", 30)
    mc(*add, "all/", "--expire-days", 7, "--expire-all-object-versions")
    mc(*add, "refused/", "--noncurrent-expire-days", 1, "--noncurrent-expire-newer", 101)
    words = ["--from", minio.endpoint, "--access-key", minio.keys[0], "--secret-key", minio.keys[1], "--bucket", bucket]
    assert "expires only the current version" in cluster.cli("import", "plan", *words)
    start(cluster, minio, bucket, bucket)
    rules = client_of(cluster, cluster.admin).get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"]
    assert {rule["Filter"]["Prefix"]: rule["Expiration"]["Days"] for rule in rules} == {"plain/": 30, "all/": 7}
    command(cluster, "cut-over", bucket)


def test_an_import_from_minio_keeps_access_keys_and_all_versions(cluster, minio, tmp_path):
    root, plain, versioned, locked = minio.client(), fresh_name(), fresh_name(), fresh_name()
    for name in (plain, versioned):
        root.create_bucket(Bucket=name)
    root.create_bucket(Bucket=locked, ObjectLockEnabledForBucket=True)
    root.put_object(Bucket=versioned, Key="before", Body=b"null version")
    root.put_bucket_versioning(Bucket=versioned, VersioningConfiguration={"Status": "Enabled"})
    objects = {f"d{number % 7}/{number}": f"{number}".encode() * 100 for number in range(OBJECTS)}
    put_all(root, plain, objects)
    readable = {
        "Effect": "Allow",
        "Principal": {"AWS": ["*"]},
        "Action": ["s3:GetObject"],
        "Resource": [f"arn:aws:s3:::{versioned}/public/*"],
    }
    root.put_bucket_policy(Bucket=versioned, Policy=json.dumps({"Version": "2012-10-17", "Statement": [readable]}))
    root.put_bucket_tagging(Bucket=versioned, Tagging={"TagSet": [{"Key": "team", "Value": "x"}]})
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 30}}
    root.put_bucket_lifecycle_configuration(Bucket=versioned, LifecycleConfiguration={"Rules": [rule]})
    until = datetime.datetime.now(datetime.timezone.utc).replace(microsecond=0) + datetime.timedelta(days=1)
    root.put_object(
        Bucket=locked, Key="retained", Body=b"x", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=until
    )
    checksum = root.put_object(Bucket=versioned, Key="summed", Body=b"x", ChecksumAlgorithm="SHA256")["ChecksumSHA256"]
    for number in range(5):
        root.put_object(
            Bucket=versioned, Key="k", Body=f"{number}".encode(), Metadata={"n": str(number)}, Tagging=f"n={number}"
        )
    root.delete_object(Bucket=versioned, Key="k")
    root.put_object(Bucket=versioned, Key="sp ace+ü", Body=b"x", ContentType="text/x", CacheControl="no-cache")
    root.put_object(Bucket=locked, Key="held", Body=b"x", ObjectLockLegalHoldStatus="ON")
    upload = root.create_multipart_upload(Bucket=plain, Key="parts")["UploadId"]
    parts = []
    for number, size in ((1, 6 * MIB), (2, 5 * MIB), (3, 5)):
        etag = root.upload_part(
            Bucket=plain, Key="parts", UploadId=upload, PartNumber=number, Body=bytes([number]) * size
        )["ETag"]
        parts.append({"PartNumber": number, "ETag": etag})
    root.complete_multipart_upload(Bucket=plain, Key="parts", UploadId=upload, MultipartUpload={"Parts": parts})

    mc = mc_of(minio, tmp_path)
    user = (fresh_name(), "user-secret")
    policy = tmp_path / "policy.json"
    allowed = {"Effect": "Allow", "Action": ["s3:*"], "Resource": [f"arn:aws:s3:::{plain}", f"arn:aws:s3:::{plain}/*"]}
    policy.write_text(json.dumps({"Version": "2012-10-17", "Statement": [allowed]}))
    mc("admin", "user", "add", "old", *user)
    mc("admin", "policy", "create", "old", f"p-{plain}", policy)
    mc("admin", "policy", "attach", "old", f"p-{plain}", "--user", user[0])
    member = (fresh_name(), "member-secret")
    mc("admin", "user", "add", "old", *member)
    mc("admin", "group", "add", "old", f"g-{plain}", member[0])
    mc("admin", "policy", "attach", "old", f"p-{plain}", "--group", f"g-{plain}")
    mc("admin", "cluster", "iam", "export", "old")
    export = next(tmp_path.glob("*iam-info.zip"))
    assert "iam-assets/users.json" in zipfile.ZipFile(export).namelist()

    mc("quota", "set", f"old/{plain}", "--size", "1GiB")
    mc("admin", "cluster", "bucket", "export", "old")
    settings = settings_of(root, versioned, locked)

    name = fresh_name()
    with working_clients(minio.client(user), plain, objects) as clients:
        command(cluster, "users", str(export))
        started = time.monotonic()
        start(cluster, minio, name, plain, versioned, locked)
        clients.switch(client_of(cluster, user))
        wait_for(cluster, name, "following")
        print(f"{OBJECTS} objects in {time.monotonic() - started:.1f} s")
        old = {bucket: all_versions(root, bucket) for bucket in (versioned, locked)}
        listed = all_objects(root, plain)
        assert command(cluster, "cut-over", name)["state"] == "finished"
        minio.stop()
    assert command(cluster, "quotas", str(tmp_path / "old-bucket-metadata.zip"))["quotas"] == {plain: 1 << 30}
    assert json.loads(cluster.cli("bucket", "show", plain, "--json"))["quota"]["bytes"] == 1 << 30
    cluster.settle()
    for datacenter in cluster.datacenters:
        admin = client_of(cluster, cluster.admin, datacenter)
        for bucket, versions in old.items():
            assert all_versions(admin, bucket) == versions, "the ids, dates, ETags or sizes of the versions differ"
        found = client_of(cluster, user, datacenter)
        assert_moved(found, plain, listed, objects, clients.written)
        assert client_of(cluster, member, datacenter).head_object(Bucket=plain, Key="parts"), "group policy is missing"
        assert settings_of(admin, versioned, locked) == settings
        assert admin.get_object_retention(Bucket=locked, Key="retained")["Retention"] == {
            "Mode": "GOVERNANCE",
            "RetainUntilDate": until,
        }
        assert admin.head_object(Bucket=versioned, Key="summed", ChecksumMode="ENABLED")["ChecksumSHA256"] == checksum
        parts = found.get_object(Bucket=plain, Key="parts")
        assert (
            parts["ETag"].endswith('-3"')
            and hashlib.md5(parts["Body"].read()).digest()
            == hashlib.md5(b"\1" * 6 * MIB + b"\2" * 5 * MIB + b"\3" * 5).digest()
        )
        assert found.head_object(Bucket=plain, Key="parts", PartNumber=2)["ContentLength"] == 5 * MIB
        versions = [one for one in old[versioned] if one[0] == "k" and one[3]]
        for _, version, _, _, _ in versions:
            one = admin.get_object(Bucket=versioned, Key="k", VersionId=version)
            number = one["Body"].read().decode()
            tags = admin.get_object_tagging(Bucket=versioned, Key="k", VersionId=version)["TagSet"]
            assert (one["Metadata"], tags) == ({"n": number}, [{"Key": "n", "Value": number}])
        with pytest.raises(ClientError) as refused:
            admin.delete_object(Bucket=locked, Key="held", VersionId=old[locked][0][1])
        assert refused.value.response["Error"]["Code"] == "AccessDenied"


@pytest.mark.slow
def test_an_import_is_nearly_as_fast_as_rclone(cluster, minio):
    rclone = shutil.which("rclone") or pytest.skip("rclone is not installed")
    source, bucket, copy = minio.client(), fresh_name(), fresh_name()
    source.create_bucket(Bucket=bucket)
    with ThreadPoolExecutor(32) as pool:
        list(
            pool.map(
                lambda number: source.put_object(Bucket=bucket, Key=f"{number:06}", Body=os.urandom(16 * 1024)),
                range(10_000),
            )
        )
        list(
            pool.map(
                lambda number: source.put_object(Bucket=bucket, Key=f"large/{number}", Body=os.urandom(16 * MIB)),
                range(32),
            )
        )
    client_of(cluster, cluster.admin).create_bucket(Bucket=copy)
    env = {**clean_environment(), "RCLONE_CONFIG": "/nonexistent"}
    for name, endpoint, keys in (
        ("OLD", minio.endpoint, KEYS),
        ("NEW", cluster.datacenters["dc-a"]["s3"], cluster.admin),
    ):
        settings = {
            "TYPE": "s3",
            "PROVIDER": "Other",
            "ENDPOINT": endpoint,
            "ACCESS_KEY_ID": keys[0],
            "SECRET_ACCESS_KEY": keys[1],
        }
        env |= {f"RCLONE_CONFIG_{name}_{setting}": value for setting, value in settings.items()}
    started = time.monotonic()
    subprocess.run(
        [rclone, "copy", f"old:{bucket}", f"new:{copy}", "--transfers", "32", "--checkers", "32"],
        env=env,
        check=True,
        timeout=1500,
    )
    of_rclone, name = time.monotonic() - started, fresh_name()
    started = time.monotonic()
    start(cluster, minio, name, bucket)
    wait_for(cluster, name, "following")
    of_import = time.monotonic() - started
    print(f"rclone {of_rclone:.1f} s, import {of_import:.1f} s")
    assert of_rclone >= 0.7 * of_import


def move(cluster, store, bucket):
    """Imports an unversioned bucket while clients switch to Meridian, and compares every object."""
    source = store.client()
    objects = {f"d/{number:05}": f"{number}".encode() * 50 for number in range(OBJECTS)}
    objects["sp ace+ü%41"], objects["large"] = b"x", os.urandom(20 * MIB)
    put_all(source, bucket, objects)
    upload = source.create_multipart_upload(Bucket=bucket, Key="parts", ContentType="text/x", Metadata={"foo": "bar"})[
        "UploadId"
    ]
    parts = []
    for number in (1, 2):
        body = bytes([number]) * 5 * MIB
        parts.append(
            {
                "PartNumber": number,
                "ETag": source.upload_part(Bucket=bucket, Key="parts", UploadId=upload, PartNumber=number, Body=body)[
                    "ETag"
                ],
            }
        )
        objects["parts"] = objects.get("parts", b"") + body
    source.complete_multipart_upload(Bucket=bucket, Key="parts", UploadId=upload, MultipartUpload={"Parts": parts})
    name = fresh_name()
    with working_clients(source, bucket, objects) as clients:
        start(cluster, store, name, bucket)
        admin = client_of(cluster, cluster.admin)
        assert admin.get_object(Bucket=bucket, Key="large")["Body"].read() == objects["large"], "wrong bytes mid-import"
        clients.switch(admin)
        wait_for(cluster, name, "following")
        listed = all_objects(source, bucket)
        assert set(objects) <= set(listed)
        assert command(cluster, "cut-over", name)["state"] == "finished"
        store.stop()
    cluster.settle()
    for datacenter in cluster.datacenters:
        assert_moved(client_of(cluster, cluster.admin, datacenter), bucket, listed, objects, clients.written)


@pytest.fixture
def seaweedfs(tmp_path):
    port = free_ports()
    identity = {
        "name": "admin",
        "credentials": [{"accessKey": KEYS[0], "secretKey": KEYS[1]}],
        "actions": ["Admin", "Read", "Write", "List", "Tagging"],
    }
    (tmp_path / "s3.json").write_text(json.dumps({"identities": [identity]}))
    (tmp_path / "data").mkdir()
    words = [
        program("weed"),
        "server",
        f"-dir={tmp_path / 'data'}",
        "-ip=127.0.0.1",
        "-master.volumeSizeLimitMB=1024",
        "-volume.max=50",
        f"-master.port={port}",
        f"-volume.port={port + 1}",
        "-filer",
        f"-filer.port={port + 2}",
        "-s3",
        f"-s3.port={port + 3}",
        "-s3.port.iceberg=0",
        f"-s3.config={tmp_path / 's3.json'}",
        f"-master.port.grpc={port + 100}",
        f"-volume.port.grpc={port + 101}",
        f"-filer.port.grpc={port + 102}",
        f"-s3.port.grpc={port + 103}",
    ]
    store = Store(words, f"http://127.0.0.1:{port + 3}", tmp_path)
    try:
        store.wait()
        yield store
    finally:
        store.stop()


def test_a_bucket_is_imported_from_seaweedfs(cluster, seaweedfs):
    bucket = fresh_name()
    seaweedfs.client().create_bucket(Bucket=bucket)
    move(cluster, seaweedfs, bucket)


@pytest.fixture
def garage(tmp_path):
    """The store and its bucket."""
    port, binary = free_ports(), program("garage")
    config = tmp_path / "garage.toml"
    config.write_text(f"""
metadata_dir = "{tmp_path}/meta"
data_dir = "{tmp_path}/data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:{port}"
rpc_public_addr = "127.0.0.1:{port}"
rpc_secret = "{"01" * 32}"
[s3_api]
s3_region = "us-east-1"
api_bind_addr = "127.0.0.1:{port + 1}"
""")

    def call(*words):
        done = subprocess.run([binary, "-c", str(config), *words], capture_output=True, text=True)
        return done.stdout if done.returncode == 0 else ""

    store = Store([binary, "-c", config, "server"], f"http://127.0.0.1:{port + 1}", tmp_path)
    try:
        deadline = time.monotonic() + 60
        while not (node := call("node", "id", "-q").partition("@")[0].strip()) or not call("status"):
            assert time.monotonic() < deadline
            time.sleep(0.2)
        call("layout", "assign", "-z", "a", "-c", "1G", node)
        call("layout", "apply", "--version", "1")
        key = call("key", "create", "import")
        field = lambda name: next(line.split()[-1] for line in key.splitlines() if line.lower().startswith(name))
        store.keys = (field("key id"), field("secret key"))
        bucket = fresh_name()
        call("bucket", "create", bucket)
        call("bucket", "allow", "--read", "--write", "--owner", bucket, "--key", store.keys[0])
        store.wait()
        yield store, bucket
    finally:
        store.stop()


def test_a_bucket_is_imported_from_garage(cluster, garage):
    move(cluster, *garage)
