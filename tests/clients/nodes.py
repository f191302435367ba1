"""A cluster of separate processes from `meridian init`, for tests that need their own `node.toml`."""

import contextlib
import json
import os
import shutil
import subprocess
import time

import boto3
import requests
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from conftest import READY_DEADLINE_S, free_ports, release_ports


def eventually(check, seconds=60):
    """Returns the first true result of `check`. The pauses grow, because many checks start a process."""
    began = time.monotonic()
    while not (result := check()):
        waited = time.monotonic() - began
        assert waited < seconds, f"{check.__qualname__} is still {result!r}"
        time.sleep(min(0.05 + waited / 10, 0.5))
    return result


@contextlib.contextmanager
def raises(directory, ids, *options):
    """Waits until the cluster in `directory` shows these health checks, and after the block until it shows none."""

    def shown():
        program = os.environ.get("MERIDIAN_BIN") or shutil.which("meridian")
        words = [program, "status", "--json", "--ready-file", directory / "ready.json", *options]
        printed = subprocess.run(words, capture_output=True, timeout=120).stdout
        return {it["id"] for it in json.loads(printed)["checks"]} if printed else None

    eventually(lambda: set(ids) <= (shown() or set()), 180)
    yield
    eventually(lambda: (found := shown()) is not None and not found & set(ids), 180)


class Nodes:
    """Use it in a `with` statement. The ports from `spare_port` to `spare_port + 40` are free for the test."""

    def __init__(self, directory, *shape):
        self.program = os.environ.get("MERIDIAN_BIN") or shutil.which("meridian")
        self.directory, self.processes, base = directory / "cluster", {}, free_ports()
        self.port_base, self.spare_port = base, base + 50
        words = ["init", "--dir", self.directory, "--port-base", base, "--partitions", 2, *shape]
        subprocess.run([self.program, *map(str, words)], check=True, capture_output=True)
        self.ready = json.loads((self.directory / "ready.json").read_text())
        self.nodes = {node["name"]: node for dc in self.ready["datacenters"] for node in dc["nodes"]}
        self.keys = (self.ready["access_key"], self.ready["secret_key"])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for name in list(self.processes):
            self.kill(name)
        release_ports(self.port_base)

    def home(self, name):
        (home,) = self.directory.glob(f"*/{name}")
        return home

    def configure(self, text, *names, **secrets):
        """Appends to the `node.toml` of these nodes, or of all. `secrets` become private files beside it."""
        for name in names or self.nodes:
            with open(self.home(name) / "node.toml", "a") as file:
                file.write(f"\n{text}\n")
            for file, content in secrets.items():
                (self.home(name) / file).touch(mode=0o600)
                (self.home(name) / file).write_text(content)

    def set(self, section, **values):
        """Sets values, in TOML's spelling, in a section of every `node.toml`."""
        for path in self.directory.glob("*/*/node.toml"):
            lines = [line for line in path.read_text().splitlines() if line.split(" ")[0] not in values]
            lines += [] if f"[{section}]" in lines else [f"[{section}]"]
            at = lines.index(f"[{section}]") + 1
            lines[at:at] = [f"{key} = {value}" for key, value in values.items()]
            path.write_text("\n".join(lines) + "\n")

    def start(self, *names):
        for name in names or self.nodes:
            with open(self.home(name) / "log", "ab") as log:
                words = [self.program, "node", "--config", self.home(name) / "node.toml"]
                self.processes[name] = subprocess.Popen(words, stdout=log, stderr=log)
        for name in names or self.nodes:
            eventually(lambda name=name: self.is_ready(name), READY_DEADLINE_S)

    def is_ready(self, name):
        assert self.processes[name].poll() is None, (self.home(name) / "log").read_text()[-3000:]
        try:
            return name not in self.nodes or requests.get(self.nodes[name]["rest"] + "/readyz", timeout=5).ok
        except (requests.ConnectionError, requests.Timeout):  # It listens early, and responds after an election.
            return False

    def kill(self, name):
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def cli(self, *words, codes=(0,)):
        words = [self.program, *words, "--ready-file", self.directory / "ready.json"]
        done = subprocess.run(words, capture_output=True, text=True)
        assert done.returncode in codes, f"{words}: {done.stdout} {done.stderr}"
        return done.stdout + done.stderr if done.returncode else done.stdout

    def settle(self):
        names = ",".join(datacenter["name"] for datacenter in self.ready["datacenters"])
        self.cli("replication", "wait", "--until", "now", "--in", names, "--timeout", "60s")

    def group(self, name, *statements):
        """Creates a group that allows pairs of actions and resources."""
        allowed = [{"Effect": "Allow", "Action": action, "Resource": resource} for action, resource in statements]
        assert self.admin("POST", "groups", {"name": name}).ok
        document = json.dumps({"Version": "2012-10-17", "Statement": allowed})
        assert self.admin("PUT", f"groups/{name}/policies/all", {"document": document}).ok

    def admin(self, method, path, body=None, keys=None, node="dc-a-1"):
        url, data = f"{self.nodes[node]['rest']}/admin/v1/{path}", json.dumps(body) if body else ""
        request = AWSRequest(method, url, data=data)
        SigV4Auth(Credentials(*(keys or self.keys)), "meridian", "dc-a").add_auth(request)
        return requests.request(method, url, data=data, headers=dict(request.headers), timeout=60)

    def user(self, name):
        """Creates an account, and returns its id and its keys."""
        made = json.loads(self.cli("user", "create", name, "--json"))
        return made["id"], (made["access_key"], made["secret_key"])

    def client(self, service="s3", node="dc-a-1", keys=None):
        access_key, secret_key, token = (*(keys or self.keys), None)[:3]
        return boto3.client(
            service,
            endpoint_url=self.nodes[node]["s3"],
            region_name=node.rsplit("-", 1)[0],
            aws_access_key_id=access_key,
            aws_secret_access_key=secret_key,
            aws_session_token=token,
            config=Config(signature_version="s3v4" if service == "s3" else "v4", retries={"total_max_attempts": 1}),
        )
