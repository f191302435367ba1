"""Shared fixtures. All tests of a pytest process use one cluster, which has three datacenters and two users.

Nothing is cleaned up between tests: each one creates its own buckets, and the cluster is deleted with its directory.
The expected results follow the S3 API reference or, where it is incomplete, the responses of S3.
"""

import contextlib
import fcntl
import http.client
import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
import xml.etree.ElementTree as ElementTree
from pathlib import Path

import boto3
import botocore.auth
import botocore.awsrequest
import botocore.credentials
import pytest
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError

READY_DEADLINE_S = 120
MIB = 1024 * 1024
KEYS = {"ann": ("ANNANNANNANNANNANNAN", "ann-secret"), "bob": ("BOBBOBBOBBOBBOBBOBBO", "bob-secret")}
# SUITE=basic (`make test`) leaves out the integration tests, and SUITE=integrations runs only those. They are the tests
# with the marker `integration`, and all tests of these files, whose imports `make test` may not have.
SUITE = os.environ.get("SUITE", "all")
INTEGRATION_FILES = {
    f"test_{name}"
    for name in """backup console console_scale console_states console_vdisks csi drive external_kms guest hanging_disks
    import kubernetes libraries remotes sign_on soak spark tiers vdisk_attacks vdisk_faults vdisk_speed vdisks""".split()
}
# What the other tests may start: programs that every Debian has, or that `make test` installs.
BASIC_PROGRAMS = {"aws", "bash", "curl", "du", "grep", "mount", "sh", "umount", "unshare"}
BASIC_PROGRAMS |= {"mount.meridian", "smart-reports", Path(os.environ.get("MERIDIAN_BIN", "meridian")).name}
# These files start first, so that no process is left alone with one of them at the end.
LONG_FILES = {
    f"test_{name}"
    for name in """backup bucket_logs console console_states csi documents forks hanging_disks history_attacks
    import import_protections monitoring mount nfs restore snapshots tiers tools transitions vdisk_admin vdisks""".split()
}
NAMES = itertools.count()
PORT_LOCKS = {}  # held until `release_ports`, or until this process ends


def pytest_configure(config):
    config.addinivalue_line("markers", "slow: left out unless FULL=1")
    config.addinivalue_line("markers", "integration: needs a browser, another server or a further client")


@pytest.fixture(scope="session", autouse=True)
def checked_programs():
    if SUITE == "basic":
        sys.addaudithook(lambda event, details: event == "subprocess.Popen" and check_program(details[0]))


def check_program(program):
    """Fails a test of `make test` that uses another program, also on a machine that happens to have it."""
    if SUITE == "basic" and Path(program).name not in BASIC_PROGRAMS:
        pytest.fail(f"`make test` does not install {program}: mark this test with `pytest.mark.integration`")


def pytest_ignore_collect(collection_path):
    return (SUITE == "basic" and collection_path.stem in INTEGRATION_FILES) or None


def is_integration(item):
    return item.path.stem in INTEGRATION_FILES or item.get_closest_marker("integration") is not None


def pytest_collection_modifyitems(config, items):
    if os.environ.get("FULL") != "1":
        items[:] = [item for item in items if not item.get_closest_marker("slow")]
    if SUITE != "all":
        items[:] = [item for item in items if is_integration(item) == (SUITE == "integrations")]
    items.sort(key=lambda item: item.path.stem not in LONG_FILES)


def pytest_terminal_summary(terminalreporter):
    """Adds the skipped tests to the list of .ci/skipped.sh."""
    if "MERIDIAN_SKIPPED" in os.environ and "PYTEST_XDIST_WORKER" not in os.environ:
        with open(os.environ["MERIDIAN_SKIPPED"], "a") as skipped:
            for report in terminalreporter.stats.get("skipped", []):
                print(f"{report.nodeid}:", *str(report.longrepr[-1]).split(), file=skipped)


class Cluster:
    """`meridian dev` with three datacenters on free ports."""

    def __init__(self):
        self.program = os.environ.get("MERIDIAN_BIN") or shutil.which("meridian")
        assert self.program, "MERIDIAN_BIN is not set and meridian is not on the PATH: run `make test-clients`"
        self.directory = Path(tempfile.mkdtemp(prefix="meridian-clients-"))
        self.ready_file = self.directory / "ready.json"
        self.log = open(self.directory / "log", "wb")
        port = free_ports()
        words = ["dev", "--dir", self.directory / "dev", "--port-base", port, "--partitions", 2]
        self.process = subprocess.Popen(
            [self.program, *map(str, words), "--ready-file", str(self.ready_file)], stdout=self.log, stderr=self.log
        )
        deadline = time.monotonic() + READY_DEADLINE_S
        while not self.ready_file.exists():
            assert self.process.poll() is None, (self.directory / "log").read_text()[-4000:]
            assert time.monotonic() < deadline, "the cluster did not get ready"
            time.sleep(0.05)
        ready = json.loads(self.ready_file.read_text())
        self.datacenters = {dc["name"]: dc for dc in ready["datacenters"]}
        self.admin = (ready["access_key"], ready["secret_key"])

    def cli(self, *words, codes=(0,)):
        done = subprocess.run(
            [self.program, *words, "--ready-file", str(self.ready_file)], capture_output=True, text=True
        )
        assert done.returncode in codes, f"{words}: {done.stdout} {done.stderr}"
        return done.stdout

    def settle(self):
        """Waits until every datacenter has all writes that were acknowledged before."""
        self.cli("replication", "wait", "--until", "now", "--in", ",".join(self.datacenters), "--timeout", "60s")

    def await_direct_links(self):
        """A datacenter that starts before another one uses a relay for some seconds, and the status warns of that."""
        deadline = time.monotonic() + 30
        line = [self.program, "replication", "status", "--ready-file", str(self.ready_file)]
        while (status := subprocess.run(line, capture_output=True, text=True)).returncode:
            assert time.monotonic() < deadline, status.stdout + status.stderr
            time.sleep(0.2)

    def memory_peak(self):
        """The peak resident memory of the process, in bytes."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]) * 1024

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        try:
            self.process.wait(30)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self.log.close()
        if os.environ.get("KEEP") == "1":
            print(f"kept: {self.directory}")
        else:
            shutil.rmtree(self.directory, ignore_errors=True)


def free_ports():
    """The first port of a free range, locked against other tests on this machine (tests/src/ports.rs)."""
    directory = Path(tempfile.gettempdir()) / f"meridian-test-ports-{os.getuid()}"
    directory.mkdir(exist_ok=True)
    for base in range(10_000, 32_000, 300):
        ports = [base + 100 * dc + port for dc in range(3) for port in range(5)]
        lock = open(directory / str(base), "w")
        with contextlib.ExitStack() as stack:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                for port in ports:
                    stack.enter_context(socket.socket()).bind(("127.0.0.1", port))
                    stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
            except OSError:
                lock.close()
                continue
            PORT_LOCKS[base] = lock
            return base
    raise AssertionError("no free ports")


def release_ports(base):
    """Returns a range of `free_ports`. A whole run needs more ranges than there are."""
    PORT_LOCKS.pop(base).close()


@pytest.fixture(scope="session")
def cluster():
    cluster = Cluster()
    try:
        for name, (access_key, secret_key) in KEYS.items():
            cluster.cli(
                "user",
                "create",
                name,
                "--access-key",
                access_key,
                "--secret-key",
                secret_key,
                "--id",
                name,
                "--display-name",
                name,
                "--email",
                f"{name}@example.com",
            )
        cluster.settle()
        cluster.await_direct_links()
        yield cluster
        assert cluster.process.poll() is None, "the cluster exited unexpectedly"
        log = (cluster.directory / "log").read_text(errors="replace")
        assert "panicked" not in log, log[max(0, log.index("panicked") - 200) :][:2000]
    finally:
        cluster.stop()


class Clients:
    """boto3 clients by user and datacenter, each created once."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.session = boto3.session.Session()
        self.made = {}

    def __call__(self, user="ann", datacenter="dc-a", region=None, **config):
        wanted = (user, datacenter, region, tuple(sorted((name, str(value)) for name, value in config.items())))
        if wanted not in self.made:
            settings = {
                "signature_version": "s3v4",
                "s3": {"addressing_style": "path"},
                "retries": {"total_max_attempts": 1},
                "read_timeout": 60,
                **config,
            }
            keys = (None, None)
            if user is None:
                settings["signature_version"] = UNSIGNED
            else:
                keys = self.cluster.admin if user == "admin" else KEYS[user]
            self.made[wanted] = self.session.client(
                "s3",
                endpoint_url=self.cluster.datacenters[datacenter]["s3"],
                region_name=region or datacenter,
                aws_access_key_id=keys[0],
                aws_secret_access_key=keys[1],
                config=Config(**settings),
            )
        return self.made[wanted]


@pytest.fixture(scope="session")
def clients(cluster):
    return Clients(cluster)


@pytest.fixture(scope="session")
def s3(clients):
    return clients()


@pytest.fixture(scope="session")
def bob(clients):
    return clients("bob")


@pytest.fixture(scope="session")
def anonymous(clients):
    return clients(None)


def fresh_name():
    return f"bucket-{next(NAMES)}-{os.getpid()}"


@pytest.fixture
def bucket(s3):
    name = fresh_name()
    s3.create_bucket(Bucket=name)
    return name


@pytest.fixture
def versioned(s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    return bucket


@pytest.fixture
def locked(s3):
    name = fresh_name()
    s3.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
    return name


@contextlib.contextmanager
def refused(status, code=None):
    """Expects an error response with this HTTP status and S3 error code. Omit `code` for HEAD requests and for 304:
    these responses have no body, so boto3 reports the status as the code."""
    with pytest.raises(ClientError) as caught:
        yield caught
    response = caught.value.response
    seen = (response["ResponseMetadata"]["HTTPStatusCode"], response["Error"]["Code"])
    assert seen == (status, str(status) if code is None else code), response


def status(response):
    return response["ResponseMetadata"]["HTTPStatusCode"]


def headers(response):
    return response["ResponseMetadata"]["HTTPHeaders"]


def body(response):
    return response["Body"].read()


def with_headers(s3, headers, operation, **parameters):
    def add(request, **_):
        for name, value in headers.items():
            request.headers[name] = value

    s3.meta.events.register("before-sign.s3", add)
    try:
        return getattr(s3, operation)(**parameters)
    finally:
        s3.meta.events.unregister("before-sign.s3", add)


class Signer(botocore.auth.S3SigV4Auth):
    """A signer that does not recompute the payload hash if the request already has `x-amz-content-sha256`."""

    def add_auth(self, request):
        self.given = request.headers.get("x-amz-content-sha256")
        super().add_auth(request)

    def payload(self, request):
        return self.given or super().payload(request)


class Raw:
    """Sends requests without boto3, so that a test can change them after signing."""

    def __init__(self, cluster):
        self.cluster = cluster

    class Response:
        def __init__(self, response):
            self.status = response.status
            self.headers = {name.lower(): value for name, value in response.getheaders()}
            self.body = response.read()

        @property
        def code(self):
            return self.text("Code")

        def text(self, name):
            if not self.body:
                return None
            for element in ElementTree.fromstring(self.body).iter():
                if element.tag.split("}")[-1] == name:
                    return element.text
            return None

    def endpoint(self, datacenter):
        return self.cluster.datacenters[datacenter]["s3"]

    def __call__(
        self,
        method,
        path,
        headers=None,
        body=b"",
        user="ann",
        datacenter="dc-a",
        after=None,
        drop=(),
        length=True,
        presign=None,
    ):
        """Signs and sends a request with `headers`. After signing, the headers in `after` are added, and the headers
        named in `drop` are removed."""
        url = self.endpoint(datacenter) + path
        # Hide the body when presigning, because botocore would treat it as a form and add it to the URL.
        signed_body = body if presign is None else b""
        request = botocore.awsrequest.AWSRequest(method, url, headers=dict(headers or {}), data=signed_body)
        if user is not None:
            keys = botocore.credentials.Credentials(*(self.cluster.admin if user == "admin" else KEYS.get(user, user)))
            if presign is not None:
                signer = botocore.auth.S3SigV4QueryAuth(keys, "s3", datacenter, expires=presign)
            else:
                signer = Signer(keys, "s3", datacenter)
            signer.add_auth(request)
        sent = {str(name): str(value) for name, value in request.headers.items()}
        sent.update(after or {})
        for name in drop:
            for known in [known for known in sent if known.lower() == name.lower()]:
                del sent[known]
        parsed = urllib.parse.urlsplit(request.url)
        target = parsed.path + (f"?{parsed.query}" if parsed.query else "")
        return self.send(method, target, sent, body, datacenter, length)

    def send(self, method, target, headers, body=b"", datacenter="dc-a", length=True):
        address = urllib.parse.urlsplit(self.endpoint(datacenter))
        connection = http.client.HTTPConnection(address.hostname, address.port, timeout=30)
        try:
            named = {name.lower() for name in headers}
            connection.putrequest(method, target, skip_host="host" in named, skip_accept_encoding=True)
            for name, value in headers.items():
                connection.putheader(name, value.encode())
            if length and "content-length" not in named and (body or method in ("PUT", "POST")):
                connection.putheader("Content-Length", str(len(body)))
            connection.endheaders()
            if body:
                connection.send(body)
            return self.Response(connection.getresponse())
        finally:
            connection.close()


@pytest.fixture(scope="session")
def raw(cluster):
    return Raw(cluster)
