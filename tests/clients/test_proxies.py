"""The recipes of docs/proxies.md, each in front of the same three nodes with TLS."""

import contextlib
import gzip
import hashlib
import http.client
import io
import json
import os
import re
import shutil
import ssl
from urllib.parse import urlsplit

import boto3
import proxies
import pytest
import requests
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from conftest import MIB, body, fresh_name, with_headers
from nodes import Nodes, eventually
from services import certificate

pytestmark = pytest.mark.integration
ODD_KEYS = ["a b+c", "ü/日本", "100%", "%2F%2e", "a?b#c&d=e;f", "back\\slash", "~!*'()[]{}|^\"<>", "folder/"]
PATH_KEYS = ["a/b", "a//b", "/a/b", "a/./b", "a/x/../b", "a/b/..", "../a/b"]
STOPPED = "dc-a-3"


class TlsNodes(Nodes):
    def get(self, name, path):
        return requests.get(self.nodes[name]["rest"] + path, verify=self.directory / "ca/ca.pem", timeout=30)

    def is_ready(self, name):
        assert self.processes[name].poll() is None, (self.home(name) / "log").read_text()[-3000:]
        try:
            return self.get(name, "/readyz").ok
        except (requests.ConnectionError, requests.Timeout):
            return False

    def served(self, name, operation):
        """How many requests of an operation a node has responded to."""
        pattern = rf'^meridian_requests_total\{{.*"{operation}".*\}} (\d+)$'
        return sum(map(int, re.findall(pattern, self.get(name, "/metrics").text, re.MULTILINE)))


class Proxy:
    """A running proxy, as its clients see it."""

    def __init__(self, program, site, keys):
        self.program = program
        self.port = site.port
        self.ca = str(site.certificates / "public/ca.pem")
        self.s3 = boto3.client(
            "s3",
            endpoint_url=f"https://127.0.0.1:{site.port}",
            region_name="dc-a",
            aws_access_key_id=keys[0],
            aws_secret_access_key=keys[1],
            verify=self.ca,
            config=Config(signature_version="s3v4", retries={"total_max_attempts": 1}),
        )

    def connect(self, source="127.0.0.1"):
        context = ssl.create_default_context(cafile=self.ca)
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self.port, timeout=30, source_address=(source, 0), context=context
        )
        return contextlib.closing(connection)

    def send(self, method, url, content=None, headers=None, source="127.0.0.1"):
        """Sends a request with no header that is not needed, and with its path as it is."""
        with self.connect(source) as connection:
            connection.putrequest(method, target(url), skip_accept_encoding=True)
            length = {} if content is None else {"Content-Length": str(len(content))}
            for name, value in {**length, **(headers or {})}.items():
                connection.putheader(name, value)
            connection.endheaders(content)
            response = connection.getresponse()
            response.content = response.read()
            return response

    def presign(self, operation, bucket, key):
        return self.s3.generate_presigned_url(operation, Params={"Bucket": bucket, "Key": key})


def target(url):
    return re.sub(r"^https://[^/]+", "", url)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with TlsNodes(tmp_path_factory.mktemp("nodes"), "--datacenters", 1, "--nodes", 3, "--tls") as nodes:
        nodes.configure(proxies.node_settings())
        nodes.set("timing", stop_notice_ms=60_000)  # the test ends it with a second signal
        nodes.start()
        yield nodes


@pytest.fixture(scope="module")
def certificates(nodes, tmp_path_factory):
    """The proxy's certificate is from another CA than those of the nodes."""
    directory = tmp_path_factory.mktemp("certificates")
    _, chain, key = certificate(directory / "public")
    shutil.copy(chain, directory / "cert.pem")
    shutil.copy(key, directory / "cert.pem.key")
    shutil.copy(nodes.directory / "ca/ca.pem", directory / "ca.pem")
    return directory


@pytest.fixture(scope="module", params=proxies.PROGRAMS)
def proxy(request, nodes, certificates, tmp_path_factory):
    program = request.param
    port = nodes.spare_port + list(proxies.PROGRAMS).index(program)
    addresses = [urlsplit(node["s3"]).netloc for node in nodes.nodes.values()]
    site = proxies.Site(tmp_path_factory.mktemp(program), certificates, port, addresses)
    proxy = Proxy(program, site, nodes.keys)
    with proxies.running(program, site) as process:

        def serves():
            assert process.poll() is None, (site.directory / "log").read_text()
            with contextlib.suppress(OSError):
                return proxy.send("GET", "/minio/health/live").status == 200

        eventually(serves)
        yield proxy


@pytest.fixture
def bucket(proxy):
    name = fresh_name()
    proxy.s3.create_bucket(Bucket=name)
    return name


def test_keys_arrive_as_they_were_signed(proxy, bucket):
    keys = ODD_KEYS + PATH_KEYS
    for key in keys:
        proxy.s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    for key in keys:
        assert body(proxy.s3.get_object(Bucket=bucket, Key=key)) == key.encode()
        assert proxy.send("GET", proxy.presign("get_object", bucket, key)).content == key.encode()
    assert sorted(it["Key"] for it in proxy.s3.list_objects_v2(Bucket=bucket)["Contents"]) == sorted(keys)
    listed = proxy.s3.list_objects_v2(Bucket=bucket, Prefix="a?b#c&d=e;")
    assert [it["Key"] for it in listed["Contents"]] == ["a?b#c&d=e;f"]


def test_only_nginx_refuses_a_key_that_leads_above_the_root(proxy, bucket):
    response = proxy.send("PUT", proxy.presign("put_object", bucket, "../../a"), b"above")
    keys = [it["Key"] for it in proxy.s3.list_objects_v2(Bucket=bucket).get("Contents", [])]
    assert (response.status, keys) == ((400, []) if proxy.program == "nginx" else (200, ["../../a"]))


def test_metadata_and_compressed_bytes_come_back(proxy, bucket):
    metadata = {"snake_case": "a  b", "with.dot": "x" * 1900}
    packed = gzip.compress(b"text " * 1000)
    proxy.s3.put_object(Bucket=bucket, Key="packed", Body=packed, ContentEncoding="gzip", Metadata=metadata)
    if proxy.program in ("caddy", "traefik"):  # as the page says
        metadata = {name.capitalize(): value for name, value in metadata.items()}
    assert proxy.s3.head_object(Bucket=bucket, Key="packed")["Metadata"] == metadata
    response = proxy.send("GET", proxy.presign("get_object", bucket, "packed"))
    assert (response.getheader("Content-Encoding"), response.content) == ("gzip", packed)
    signed = {"Accept-Encoding": "gzip"}  # a client may sign it, so a proxy must not replace it
    assert body(with_headers(proxy.s3, signed, "get_object", Bucket=bucket, Key="packed")) == packed


def test_large_objects_are_stored_whole_and_in_parts(proxy, bucket):
    content = os.urandom(11 * MIB)
    stored = proxy.send("PUT", proxy.presign("put_object", bucket, "whole"), content)
    assert stored.getheader("ETag") == f'"{hashlib.md5(content).hexdigest()}"'
    in_parts = TransferConfig(multipart_threshold=5 * MIB, multipart_chunksize=5 * MIB)
    proxy.s3.upload_fileobj(io.BytesIO(content), bucket, "parts", Config=in_parts)
    read = proxy.s3.get_object(Bucket=bucket, Key="parts")
    assert read["ETag"].endswith('-3"') and body(read) == content
    assert body(proxy.s3.get_object(Bucket=bucket, Key="whole", Range="bytes=-100")) == content[-100:]


def test_an_upload_reaches_the_node_before_its_end(proxy, nodes):
    """A node refuses it at once, because the bucket is missing. A proxy that buffers or limits 5 GiB would not ask."""

    def refusals():
        return sum(nodes.served(name, "PutObject") for name in nodes.nodes)

    before = refusals()
    with proxy.connect() as connection:
        connection.putrequest("PUT", target(proxy.presign("put_object", "no-such-bucket", "key")))
        connection.putheader("Content-Length", str(5 * 1024 * MIB))
        connection.endheaders(b"x" * 65536)
        eventually(lambda: refusals() > before, 30)


def test_policies_see_the_address_of_the_client_and_tls(proxy, bucket):
    proxy.s3.put_object(Bucket=bucket, Key="key", Body=b"for the office")
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    statement["Condition"] = {"IpAddress": {"aws:SourceIp": "127.0.0.2/32"}, "Bool": {"aws:SecureTransport": "true"}}
    proxy.s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    assert proxy.send("GET", f"/{bucket}/key", source="127.0.0.2").content == b"for the office"
    claimed = {"X-Forwarded-For": "127.0.0.2"}
    assert proxy.send("GET", f"/{bucket}/key", headers=claimed, source="127.0.0.3").status == 403


def test_clients_do_not_notice_a_node_that_stops(proxy, bucket, nodes):
    def is_used():
        before = nodes.served(STOPPED, "HeadBucket")
        for _ in range(6):
            proxy.s3.head_bucket(Bucket=bucket)
        return nodes.served(STOPPED, "HeadBucket") > before

    eventually(is_used)
    process = nodes.processes[STOPPED]
    process.terminate()
    try:
        eventually(lambda: not nodes.is_ready(STOPPED))
        if proxy.program != "nginx":  # it has no active checks
            eventually(lambda: not is_used(), 30)
    finally:
        process.terminate()
        process.wait(60)
    try:
        for key in map(str, range(6)):
            proxy.s3.put_object(Bucket=bucket, Key=key, Body=key * 100_000)
            assert body(proxy.s3.get_object(Bucket=bucket, Key=key)).decode() == key * 100_000
    finally:
        nodes.start(STOPPED)
