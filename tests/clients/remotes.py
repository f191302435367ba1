"""Real stores for remotes, each with the bucket "cloud", and a proxy in front of them that counts and misbehaves."""

import base64
import contextlib
import email.utils
import hmac
import http.client
import http.server
import os
import threading
import time
from pathlib import Path

import obstore
import pytest
import requests
from conftest import free_ports
from nodes import eventually
from test_import import Store, program

SLOW_S = 15


class Forwarder(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def forward(self):
        body, mode = self.rfile.read(int(self.headers.get("content-length", 0))), self.server.mode
        if not self.path.endswith("/.meridian-probe/missing"):  # Nodes send these at any time.
            self.server.requests.append((self.command, self.path))
        if mode == "down" or len(body) < int(self.headers.get("content-length", 0)):
            raise ConnectionAbortedError
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.target, timeout=120)) as store:
            store.request(self.command, self.path, body or None, dict(self.headers))
            response = store.getresponse()
            body = bytearray(response.read())
        if mode == "slow":
            time.sleep(SLOW_S)
        if mode == "wrong" and body and self.command == "GET" and response.getheader("etag"):
            body[len(body) // 2] ^= 1
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name.lower() not in ("connection", "content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("content-length", response.getheader("content-length", str(len(body))))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    def handle(self):
        with contextlib.suppress(OSError):
            super().handle()


class Proxy(http.server.ThreadingHTTPServer):
    """`mode` is "up", "down", "slow" (later than a node waits) or "wrong" (a bit of each object that is read).
    `requests` has the method and the path of each request. `tls` is an `ssl.SSLContext`."""

    request_queue_size = 128

    def __init__(self, target, tls=None):
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.target, self.mode, self.requests = target, "up", []
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class Remote:
    """Use it in a `with` statement. Its methods for objects bypass the proxy."""

    def __init__(self, directory):
        self.port = free_ports()
        self.url, self.directory = f"http://127.0.0.1:{self.port}", directory / f"{self.scheme}-{self.port}"
        self.directory.mkdir(parents=True)

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self.server = self.start()
            stack.callback(self.server.stop)
            eventually(self.is_ready, 120)
            self.create_bucket("cloud")
            self.proxy = stack.enter_context(Proxy(self.port))
            self.running = stack.pop_all()
        return self

    def __exit__(self, *_):
        self.running.close()

    def is_ready(self):
        assert self.server.process.poll() is None, Path(self.server.log.name).read_text()[-2000:]
        with contextlib.suppress(requests.ConnectionError):
            return requests.get(self.url + self.health, timeout=60).status_code < 500

    def register(self, cli, name="cloud", path="cloud", *options):
        words = ["--url", self.proxy.url + self.root, "--access-key", self.keys[0], "--secret-key", self.keys[1]]
        return cli("remote", "add", name, f"{self.scheme}://{path}", *words, *options)

    def objects(self, bucket="cloud"):
        return {found["path"]: found["size"] for found in self.bucket(bucket).list().collect()}

    def get(self, key, bucket="cloud"):
        return bytes(self.bucket(bucket).get(key).bytes())

    def put(self, key, body, bucket="cloud"):
        self.bucket(bucket).put(key, body, use_multipart=False)

    def delete(self, key, bucket="cloud"):
        self.bucket(bucket).delete(key)


class Minio(Remote):
    scheme, root, health, keys = "s3", "", "/minio/health/cluster", ("cloudadmin", "cloudsecret")

    def start(self):
        env = {"MINIO_ROOT_USER": self.keys[0], "MINIO_ROOT_PASSWORD": self.keys[1], "MINIO_BROWSER": "off"}
        words = [program("minio"), "server", "--address", f"127.0.0.1:{self.port}", self.directory / "data"]
        server = Store(words, self.url, self.directory, self.keys, env)
        self.client = server.client()
        return server

    def create_bucket(self, name):
        self.server.wait()
        self.client.create_bucket(Bucket=name)

    def bucket(self, name):
        keys = {"access_key_id": self.keys[0], "secret_access_key": self.keys[1]}
        return obstore.store.S3Store(name, endpoint=self.url, client_options={"allow_http": True}, **keys)


class Azurite(Remote):
    scheme, root, health, keys = "az", "/account", "/", ("account", base64.b64encode(b"cloudsecret").decode())

    def start(self):
        home = Path(os.environ.get("AZURITE_HOME", "/nowhere"))
        script = home / "node_modules/.bin/azurite-blob"
        if not script.exists():
            pytest.skip("azurite is not installed")
        words = [home / "bin/node", script, "--silent", "--disableTelemetry", "--blobPort", self.port]
        return Store(words, self.url, self.directory, env={"AZURITE_ACCOUNTS": ":".join(self.keys)})

    def create_bucket(self, name):
        headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
        signed = "PUT" + "\n" * 12 + "".join(f"{header}:{value}\n" for header, value in headers.items())
        signed += f"/account/account/{name}\nrestype:container"
        signature = base64.b64encode(hmac.digest(base64.b64decode(self.keys[1]), signed.encode(), "sha256"))
        headers["authorization"] = f"SharedKey account:{signature.decode()}"
        requests.put(f"{self.url}/account/{name}?restype=container", headers=headers, timeout=60).raise_for_status()

    def bucket(self, name):
        keys = {"account_name": self.keys[0], "account_key": self.keys[1], "endpoint": self.url + self.root}
        return obstore.store.AzureStore(name, client_options={"allow_http": True}, **keys)
