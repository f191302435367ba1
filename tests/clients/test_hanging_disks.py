"""A single node gets past a disk that hangs without an error."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from conftest import free_ports, release_ports
from nodes import eventually
from test_server import MINIO, PROGRAM
from test_server_disks import Drives

pytestmark = pytest.mark.skipif(
    not (os.access("/dev/fuse", os.W_OK) and os.access("/dev/loop-control", os.W_OK) and shutil.which("bindfs")),
    reason="root, FUSE, loop devices and bindfs are needed",
)
RECOVERY_S = 150


def run(*words):
    subprocess.run(words, check=True, capture_output=True, timeout=60)


@contextlib.contextmanager
def frozen_drive(path):
    """Yields a function that stops or resumes all writes. No signal ends a thread that waits for one."""
    image = path.with_suffix(".image")
    run("truncate", "--size=4G", image)
    run("mkfs.ext4", "-q", image)
    run("mount", "-o", "loop", image, path)
    try:
        yield lambda hangs: run("fsfreeze", "--freeze" if hangs else "--unfreeze", path)
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", path], check=False, capture_output=True)
        run("umount", "--lazy", path)


@contextlib.contextmanager
def stopped_drive(path):
    """Yields a function that stops or resumes every call, as the server of a network file system does."""
    below = path.with_suffix(".below")
    below.mkdir()
    uncached = "attr_timeout=0,entry_timeout=0,negative_timeout=0"
    with subprocess.Popen(["bindfs", "-f", "--multithreaded", "-o", uncached, below, path]) as server:
        try:
            eventually(path.is_mount)
            yield lambda hangs: server.send_signal(signal.SIGSTOP if hangs else signal.SIGCONT)
        finally:
            server.send_signal(signal.SIGCONT)
            run("umount", "--lazy", path)
            server.kill()


# The directory d1 hangs. It has the first copy of the metadata if it is named first, and otherwise the second.
CASES = [(frozen_drive, "123"), (stopped_drive, "123"), (stopped_drive, "213")]


class Store(Drives):
    """A server on three directories, whose clients give up soon."""

    def client(self, keys):
        brief = Config(retries={"total_max_attempts": 1}, read_timeout=10)
        access = {"aws_access_key_id": keys[0], "aws_secret_access_key": keys[1]}
        return boto3.client("s3", endpoint_url=self.url, region_name="us-east-1", config=brief, **access)

    def takes_writes(self):
        try:
            self.write(2)
        except (BotoCoreError, ClientError):
            return False
        return True

    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    @contextlib.contextmanager
    def process(self, words=None):
        """Yields the process when it takes writes."""
        words = words or self.words("--bucket", "app")
        with open(self.home / "output", "ab") as log:
            server = subprocess.Popen(words, env=MINIO, stdout=log, stderr=log, start_new_session=True)
        try:
            eventually(self.takes_writes, RECOVERY_S)
            yield server
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            print((self.home / "output").read_text()[-8000:])


@pytest.fixture
def store(tmp_path):
    port = free_ports()
    (tmp_path / "d1").mkdir()
    yield Store(tmp_path, port)
    release_ports(port)


def children(process):
    return "".join(path.read_text() for path in Path(f"/proc/{process.pid}/task").glob("*/children")).split()


def stop(process):
    process.terminate()
    assert process.wait(60) == 0


@pytest.mark.parametrize(("drive", "order"), CASES)
def test_a_directory_hangs_and_returns(store, drive, order):
    store.given = [f"d{number}" for number in order]
    with drive(store.home / "d1") as set_hanging:
        with store.process() as server:
            store.await_green()
            set_hanging(True)
            eventually(store.takes_writes, RECOVERY_S)
            assert store.has_all()
            store.directory = store.home / "d2"
            eventually(lambda: "DISK FAILED" in store.cli("status")[1], 60)
            set_hanging(False)
            eventually(lambda: not children(server) and store.takes_writes(), RECOVERY_S)
            assert store.has_all()
            stop(server)
        with store.process():
            assert store.has_all()


@pytest.mark.parametrize(("drive", "order"), CASES)
def test_a_start_leaves_out_a_directory_that_hangs(store, drive, order):
    store.given = [f"d{number}" for number in order]
    with drive(store.home / "d1") as set_hanging:
        with store.process() as server:
            store.await_green()
            stop(server)
        set_hanging(True)
        with store.process():
            assert store.has_all()


def test_a_signal_to_a_node_that_waits_for_its_disk_stops_the_stand_in(store):
    with frozen_drive(store.home / "d1") as set_hanging:
        with store.process() as server:
            store.await_green()
            stop(server)
        with store.process([PROGRAM, "node", "--config", store.home / "d1/dc-a/dc-a-1/node.toml"]) as node:
            store.await_green()
            set_hanging(True)
            eventually(store.takes_writes, RECOVERY_S)
            assert store.has_all() and children(node)
            node.terminate()
            eventually(lambda: not store.is_listening(), 60)
            set_hanging(False)
            node.wait(60)
        with store.process():
            assert store.has_all()
