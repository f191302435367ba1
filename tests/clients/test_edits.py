"""Appends and the commits of a mount keep the unchanged chunks of an object. FULL=1 makes 10,000 tiny appends."""

import base64
import contextlib
import itertools
import json
import os
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError
from conftest import KEYS, MIB, body, fresh_name, refused
from nodes import Nodes, eventually
from test_mount import Mount
from test_mount import pytestmark as needs_fuse

FULL = os.environ.get("FULL") == "1"
ENCRYPTED = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}]}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("edits"), "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.set("timing", read_grace_ms=2000, reclaim_retry_ms=1000)
        nodes.start()
        nodes.ready_file, nodes.lengths = nodes.directory / "ready.json", {}
        nodes.cli("user", "create", "ann", "--access-key", KEYS["ann"][0], "--secret-key", KEYS["ann"][1])
        nodes.cli("class", "set", "STANDARD", "--compression", "all")
        yield nodes


@pytest.fixture(params=["plain", "encrypted"])
def place(nodes, request):
    """A client of the three nodes, and a key in a new bucket."""
    s3 = nodes.client(keys=KEYS["ann"])
    return s3, new_place(s3, request.param == "encrypted")


def new_place(s3, is_encrypted):
    bucket = fresh_name()
    s3.create_bucket(Bucket=bucket)
    if is_encrypted:
        s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration=ENCRYPTED)
    return {"Bucket": bucket, "Key": "file"}


def volumes(nodes):
    return json.loads(nodes.cli("volume", "list", "--json"))


def written(nodes):
    """The bytes that were ever appended to one copy of each volume. Call it often, because volumes are dropped."""
    for volume in volumes(nodes):
        lengths = [copy["length"] or 0 for copy in volume["copies"]]
        nodes.lengths[volume["volume"]] = max([nodes.lengths.get(volume["volume"], 0), *lengths])
    return sum(nodes.lengths.values())


def live(nodes, name):
    copies = [copy for volume in volumes(nodes) if volume["class"] == name for copy in volume["copies"]]
    return sum(copy["live_bytes"] for copy in copies if copy["role"] == "primary")


@needs_fuse
@pytest.mark.parametrize("step", [8 * MIB, 8 * MIB + 300_001], ids=["aligned", "unaligned"])
def test_128_mib_with_16_syncs_write_at_most_160_mib(nodes, place, tmp_path, step):
    (s3, where), data, before = place, os.urandom(128 * MIB), written(nodes)
    with Mount(nodes, where["Bucket"], tmp_path / "disk") as disk, open(disk / "file", "wb") as file:
        for number in range(16):
            file.write(data[number * step : (number + 1) * step])
            file.flush()
            os.fsync(file.fileno())
            cost = written(nodes) - before
    print(f"128 MiB with 16 syncs wrote {cost / MIB:.1f} MiB")
    assert 128 * MIB <= cost <= 160 * MIB
    assert zlib.crc32(body(s3.get_object(**where))) == zlib.crc32(data)
    s3.delete_object(**where)


@needs_fuse
def test_overwrites_and_truncations_survive_reclaim_and_a_rename(nodes, tmp_path):
    """The four kinds of file share the two waits for reclaim."""
    s3, files = nodes.client(keys=KEYS["ann"]), []

    def is_reclaimed():
        return all(live(nodes, name) < 22 * MIB for name, *_ in files)

    with contextlib.ExitStack() as mounts:
        for is_encrypted, zeros in itertools.product([False, True], [0, 65_536]):
            where, model = new_place(s3, is_encrypted), bytearray(bytes(zeros) + os.urandom(30 * MIB))
            name = f"OWN{len(files)}"  # so that its volumes hold nothing else
            nodes.cli("class", "create", name, "--compression", "all")
            s3.put_object(**where, Body=bytes(model), StorageClass=name, Tagging="a=b")
            disk = mounts.enter_context(Mount(nodes, where["Bucket"], tmp_path / name))
            overwrite_and_truncate(nodes, disk / "file", model)
            files.append((name, where, disk, zlib.crc32(model)))
        eventually(is_reclaimed)
        for name, where, disk, checksum in files:
            read = s3.get_object(**where)
            assert (zlib.crc32(body(read)), read["TagCount"]) == (checksum, 1), name
            (disk / "file").rename(disk / "new")
    eventually(is_reclaimed)
    for name, where, _, checksum in files:
        assert zlib.crc32(body(s3.get_object(**where | {"Key": "new"}))) == checksum, name


def overwrite_and_truncate(nodes, path, model):
    with open(path, "r+b", buffering=0) as file:
        for offset, length, size in [(5 * MIB, 9, 30 * MIB), (14 * MIB, 2 * MIB + 7, 28 * MIB), (0, 0, 21 * MIB)]:
            before, model[offset : offset + length] = written(nodes), os.urandom(length)
            del model[size:]
            os.pwrite(file.fileno(), model[offset : offset + length], offset)
            file.truncate(size)
            os.fsync(file.fileno())
            assert written(nodes) - before < 9 * MIB


def test_tiny_appends_write_little_and_keep_the_checksum(nodes, place):
    (s3, where), count = place, 10_000 if FULL else 200
    data = os.urandom(3 * MIB + 100 * count)
    s3.put_object(**where, Body=data[: 3 * MIB], ChecksumAlgorithm="CRC32")
    before = written(nodes)
    for offset in range(3 * MIB, len(data), 100):
        assert s3.put_object(**where, Body=data[offset : offset + 100], WriteOffsetBytes=offset)["Size"] == offset + 100
    assert written(nodes) - before < 2000 * count
    read = s3.get_object(**where, ChecksumMode="ENABLED")
    assert base64.b64decode(read["ChecksumCRC32"]) == zlib.crc32(data).to_bytes(4, "big")
    assert body(read) == data


def test_appends_follow_the_rules_of_s3_in_every_datacenter(cluster, clients, s3, versioned):
    where = {"Bucket": versioned, "Key": "log"}
    with refused(404, "NoSuchKey"):
        s3.put_object(**where, Body=b"x", WriteOffsetBytes=1)
    kept = {"Metadata": {"a": "b"}, "ContentType": "text/x", "ServerSideEncryption": "AES256"}
    first = s3.put_object(**where, Body=b"first", WriteOffsetBytes=0, **kept)["VersionId"]
    for status, code, wrong in [
        (400, "InvalidWriteOffset", {"WriteOffsetBytes": 0}),
        (400, "InvalidWriteOffset", {"WriteOffsetBytes": 10**15}),
        (400, "InvalidRequest", {"Body": b""}),
        (400, "InvalidRequest", {"Metadata": {"c": "d"}}),
        (400, "InvalidRequest", {"Tagging": "c=d"}),
        (400, "EncryptionTypeMismatch", {"ServerSideEncryption": "aws:kms"}),
        (400, "BadDigest", {"ContentMD5": base64.b64encode(bytes(16)).decode()}),
        (412, "PreconditionFailed", {"IfMatch": '"other"'}),
    ]:
        with refused(status, code):
            s3.put_object(**where, **{"Body": b"x", "WriteOffsetBytes": 5} | wrong)

    def append(_):
        try:
            return s3.put_object(**where, Body=b"a", WriteOffsetBytes=5, ServerSideEncryption="AES256")["ETag"][-3:-1]
        except ClientError as error:
            return error.response["Error"]["Code"]

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(append, range(4))) == ["-0"] + 3 * ["InvalidWriteOffset"]
    cluster.settle()
    clients(datacenter="dc-b").put_object(**where, Body=b"b", WriteOffsetBytes=6)
    cluster.settle()
    read = s3.get_object(**where)
    assert (body(read), {name: read[name] for name in kept}) == (b"firstab", kept)
    assert body(s3.get_object(**where, VersionId=first)) == b"first"


def test_edits_need_the_permission_to_read_and_leave_no_holes(s3, bob, raw, bucket):
    where = {"Bucket": bucket, "Key": "secret"}
    s3.put_object(**where, Body=b"secret")
    allowed = {"Effect": "Allow", "Principal": "*", "Action": "s3:PutObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [allowed]}))
    bob.put_object(Bucket=bucket, Key="own", Body=b"x", WriteOffsetBytes=0)
    for offset in (5, 6):
        with refused(403, "AccessDenied"):
            bob.put_object(**where, Body=b"x", WriteOffsetBytes=offset)
    for user, edit, status in [
        ("bob", "size=2;offset=1", 403),
        ("ann", "size=1000000000;offset=6", 400),
        ("ann", f"size=6;offset={2**64 - 1}", 400),
        ("ann", "size=8;offset=7", 400),
        ("ann", "size=4;offset=1", 200),
    ]:
        assert raw("PUT", f"/{bucket}/secret", {"x-meridian-edit": edit, "if-match": "*"}, b"a", user).status == status
    assert body(s3.get_object(**where)) == b"sacr"
