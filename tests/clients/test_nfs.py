"""`meridian nfs` in front of three nodes: with libnfs, and with single RPC calls where a test must keep a handle."""

import itertools
import json
import os
import select
import socket
import struct
import subprocess

import pytest
from conftest import MIB, body, fresh_name
from nodes import Nodes, eventually
from test_tools import tool

DEADLINE_S = 60
NFS, MOUNT = 100003, 100005
GETATTR, LOOKUP, READ, WRITE, CREATE, MKDIR, RENAME, READDIR, COMMIT = 1, 3, 6, 7, 8, 9, 14, 16, 21
ACCES, EXIST, ROFS, STALE, JUKEBOX = 13, 17, 30, 70, 10008
MODE_755 = (1, 0o755, 0, 0, 0, 0, 0)
XIDS = itertools.count(1)


def xdr(*values):
    def encoded(value):
        if isinstance(value, int):
            return struct.pack(">I", value)
        return encoded(len(value)) + value + bytes(-len(value) % 4)

    return b"".join(map(encoded, values))


def opaque(data):
    return data[4 : 4 + int.from_bytes(data[:4], "big")]


class Gateway:
    """A `meridian nfs` child process, and a client that acts as root."""

    def __init__(self, nodes, source, *words):
        ready = nodes.directory / "ready.json"
        self.line = [nodes.program, "nfs", source, "--listen", "127.0.0.1:0", "--json", "--ready-file", ready, *words]

    def __enter__(self):
        self.process = subprocess.Popen(self.line, stdout=subprocess.PIPE)
        assert select.select([self.process.stdout], [], [], DEADLINE_S)[0], "timed out waiting for the export"
        self.port = int(json.loads(self.process.stdout.readline())["listen"].rpartition(":")[2])
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.communicate()

    def restart(self):
        self.__exit__()
        self.__enter__()

    def url(self, path):
        return f"nfs://127.0.0.1/{path}?version=3&nfsport={self.port}&mountport={self.port}"

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.port), DEADLINE_S)

    def exchange(self, procedure, *values, program=NFS, xid=None):
        """Sends a call in two fragments. Returns the reply from its accept status on."""
        head = xdr(xid or next(XIDS), 0, 2, program, 3, procedure, 1, xdr(0, b"test", 0, 0, 0), 0, b"")
        with self.connect() as connection, connection.makefile("rb") as replies:
            connection.sendall(xdr(head, 1 << 31 | len(xdr(*values)), *values))
            return replies.read(int.from_bytes(replies.read(4), "big") & ~(1 << 31))[20:]

    def call(self, *arguments, status=0, **options):
        reply = self.exchange(*arguments, **options)
        assert struct.unpack(">II", reply[:8]) == (0, status)
        return reply[8:]

    def find(self, *names):
        handle = opaque(self.call(1, b"/", program=MOUNT))
        for name in names:
            handle = opaque(self.call(LOOKUP, handle, name))
        return handle

    def create(self, directory, name, **options):
        return opaque(self.call(CREATE, directory, name, 1, *MODE_755, **options)[4:])

    def read(self, file):
        return opaque(self.call(READ, file, 0, 0, MIB)[96:])

    def write(self, file, data, **options):
        """Like `commit`, returns the verifier."""
        return self.call(WRITE, file, 0, 0, len(data), 0, data, **options)[-8:]

    def commit(self, file):
        return self.call(COMMIT, file, 0, 0, 0)[-8:]


def libnfs(name, *words):
    return subprocess.run([tool(name), *words], check=True, stdout=subprocess.PIPE, timeout=DEADLINE_S).stdout


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("nfs"), "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.start()
        yield nodes


@pytest.fixture
def s3(nodes):
    return nodes.client()


@pytest.fixture
def bucket(s3):
    name = fresh_name()
    s3.create_bucket(Bucket=name)
    s3.put_object(Bucket=name, Key="a/b/old", Body=b"from S3", Metadata={"team": "x"}, ContentType="text/x-old")
    return name


@pytest.mark.integration
def test_libnfs_and_s3_share_the_files_below_a_prefix(nodes, s3, bucket, tmp_path):
    data = os.urandom(9 * MIB + 5)
    (tmp_path / "large").write_bytes(data)
    with Gateway(nodes, f"{bucket}/a") as nfs:
        libnfs("nfs-cp", tmp_path / "large", nfs.url(f"{bucket}/a/b/large"))
        assert body(s3.get_object(Bucket=bucket, Key="a/b/large")) == data
        assert libnfs("nfs-cat", nfs.url("b/large")) == data
        assert libnfs("nfs-cat", nfs.url("b/old")) == b"from S3"
        rows = [line.split() for line in libnfs("nfs-ls", "-R", nfs.url("")).decode().splitlines()]
        assert {row[-1]: int(row[-2]) for row in rows} == {"b": 0, "b/large": len(data), "b/old": 7}
        assert nfs.find(b"..") == nfs.find()


def test_handles_survive_renames_and_kills_but_no_replacement(nodes, s3, bucket):
    with Gateway(nodes, bucket) as nfs:
        root, inner, old = nfs.find(), nfs.find(b"a", b"b"), nfs.find(b"a", b"b", b"old")
        long, moved = nfs.create(inner, b"n" * 200), nfs.create(root, b"first")
        nfs.write(long, b"long")
        nfs.write(moved, b"moved")
        nfs.call(RENAME, root, b"first", inner, b"second")
        rename, mkdir = next(XIDS), next(XIDS)
        for _ in range(2):  # the second time as retransmissions
            nfs.call(RENAME, root, b"a", root, b"z", xid=rename)
            nfs.call(MKDIR, root, b"a", *MODE_755, xid=mkdir)
            nfs.restart()
        nfs.call(MKDIR, root, b"a", *MODE_755, status=EXIST)
        assert [nfs.read(file) for file in (old, long, moved)] == [b"from S3", b"long", b"moved"]
        assert nfs.find(b"z", b"b", b"second") == moved
        head = s3.head_object(Bucket=bucket, Key="z/b/old")
        assert (head["Metadata"]["team"], head["ContentType"]) == ("x", "text/x-old")
        s3.put_object(Bucket=bucket, Key="z/b/old", Body=b"another")
        eventually(lambda: nfs.exchange(GETATTR, old) == xdr(0, STALE))


def test_a_kill_changes_the_verifier_and_a_signal_stores_the_writes(nodes, s3, bucket):
    with Gateway(nodes, bucket) as nfs:
        file = nfs.create(nfs.find(), b"f")
        assert nfs.write(file, b"kept") == nfs.commit(file)
        verifier = nfs.write(file, b"lost")
        nfs.restart()
        assert nfs.commit(file) != verifier and nfs.read(file) == b"kept"
        nfs.write(file, b"last")
        nfs.process.terminate()
        assert nfs.process.wait(DEADLINE_S) == 0
        assert body(s3.get_object(Bucket=bucket, Key="f")) == b"last"


def test_snapshots_and_versioned_buckets_are_read_only(nodes, s3, bucket):
    nodes.cli("snapshot", "create", bucket, "then")
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket=bucket, Key="a/b/old", Body=b"now")
    for source, content in [(f"{bucket}--at-then", b"from S3"), (bucket, b"now")]:
        with Gateway(nodes, source) as nfs:
            file = nfs.find(b"a", b"b", b"old")
            nfs.restart()
            nfs.write(file, b"x", status=ROFS)
            assert nfs.read(file) == content
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 1


def test_root_is_squashed_and_the_latest_process_takes_over(nodes, s3, bucket):
    s3.put_object(Bucket=bucket, Key="secret", Body=b"s", Metadata={"mode": str(0o100660), "uid": "0", "gid": "0"})
    with Gateway(nodes, bucket) as first:
        file = first.find(b"secret")
        first.call(READ, file, 0, 0, 1, status=ACCES)
        with Gateway(nodes, bucket, "--no-root-squash") as second:
            assert second.read(file) == b"s"
            eventually(lambda: first.exchange(GETATTR, file)[:8] != xdr(0, 0))
            assert first.process.wait(DEADLINE_S) != 0


def test_strangers_and_hostile_lengths_are_refused(nodes, bucket):
    with Gateway(nodes, bucket, "--allow", "10.0.0.0/8") as nfs, nfs.connect() as connection:
        assert connection.recv(1) == b""
    with Gateway(nodes, bucket) as nfs, nfs.connect() as connection:
        connection.settimeout(20)  # less than the time that a message may take
        connection.sendall(xdr(0xFFFFFFFF))
        assert connection.recv(1) == b""
        assert nfs.exchange(LOOKUP, nfs.find(), 0xFFFFFFF0) == xdr(4), "GARBAGE_ARGS"
        nfs.call(GETATTR, nfs.find(b"a")[:-8] + bytes(8), status=STALE)


def test_an_outage_asks_the_client_to_repeat(nodes, bucket):
    with Gateway(nodes, bucket, "--retry-for", "1s") as nfs:
        root, file = nfs.find(), nfs.find(b"a", b"b", b"old")
        nfs.restart()
        for name in nodes.nodes:
            nodes.kill(name)
        try:
            nfs.call(READDIR, root, 0, 0, 0, 0, 4096, status=JUKEBOX)
            nfs.call(LOOKUP, root, b"a", status=JUKEBOX)
            nfs.call(GETATTR, file, status=JUKEBOX)
        finally:
            nodes.start()
        eventually(lambda: nfs.exchange(READ, file, 0, 0, MIB).endswith(xdr(b"from S3")))
