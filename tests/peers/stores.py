"""Starts Meridian, Garage, SeaweedFS and MinIO as clusters of processes, in the network namespace of bench.py.

With several nodes, each store is set up to survive the loss of one node's data."""

import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

PACKAGES = {"minio": "minio-server", "mc": "minio-client", "weed": "seaweedfs", "garage": "garage"}
CACHE = Path(os.environ["MERIDIAN_CACHE"])
# MinIO refuses loopback addresses for a cluster, so the namespace has these. FAR is the far end of a slow link.
HOST, FAR = "10.77.0.1", "10.77.0.2"
BUCKET = "meridian-bench"
START_S_MAX = 180
PORT_BASES = itertools.cycle(range(10_000, 20_000, 400))


def program(name):
    """The path of a program, which is installed from conda-forge the first time."""
    place = CACHE / "stores" / name
    if not (place / "bin" / name).exists():
        run("micromamba", "create", "-y", "-q", "-p", place, "-c", "conda-forge", PACKAGES[name])
    return place / "bin" / name


def run(*words, env=None):
    words = [str(word) for word in words]
    done = subprocess.run(words, capture_output=True, text=True, env={**os.environ, **(env or {})})
    if done.returncode:
        raise RuntimeError(f"{' '.join(words)}: {done.stdout[-1500:]}{done.stderr[-1500:]}")
    return done.stdout


def once_started(attempt):
    deadline = time.monotonic() + START_S_MAX
    while True:
        try:
            return attempt()
        except RuntimeError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


class Cluster:
    """The processes and the directory of one store. `endpoints` are the S3 addresses of its first site."""

    def __init__(self):
        self.directory = Path(tempfile.mkdtemp(prefix="bench-", dir=CACHE))
        self.base, self.keys, self.nodes = next(PORT_BASES), ("benchadmin", "benchsecret"), 3
        self.servers, self.links, self.endpoints = [], [], []
        # With two sites: waits until the second has the given number of objects.
        self.wait_for_copies = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.servers + self.links:
            process.send_signal(signal.SIGKILL)
            process.wait()
        shutil.rmtree(self.directory)

    def start(self, *words, env=None):
        env = {**os.environ, "HOME": str(self.directory), **(env or {})}
        with open(self.directory / f"{len(self.servers)}.log", "wb") as log:
            words = [str(word) for word in words]
            self.servers.append(subprocess.Popen(words, stdout=log, stderr=log, cwd=self.directory, env=env))

    def link(self, round_trip_ms, ports):
        words = [sys.executable, Path(__file__).with_name("link.py"), FAR, HOST, round_trip_ms, *ports]
        self.links.append(subprocess.Popen([str(word) for word in words]))

    def cpu_s(self):
        stats = [Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split() for server in self.servers]
        return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def meridian(cluster, binary, nodes=3, datacenters=1, partitions=16, round_trip_ms=None):
    root = cluster.directory / "cluster"
    words = ["--datacenters", datacenters, "--nodes", nodes, "--partitions", partitions, "--address", HOST]
    if round_trip_ms is not None:
        words += ["--wan-address", FAR]
        firsts = [cluster.base + 100 * site + 10 * node for site in range(datacenters) for node in range(nodes)]
        cluster.link(round_trip_ms, [first + port for first in firsts for port in (2, 3)])
    run(binary, "init", "--dir", root, "--port-base", cluster.base, *words)
    for config in sorted(root.glob("*/*/node.toml")):
        cluster.start(binary, "node", "--config", config)
    ready = json.loads((root / "ready.json").read_text())
    cluster.keys, cluster.nodes = (ready["access_key"], ready["secret_key"]), nodes * datacenters
    cluster.endpoints = [node["s3"] for node in ready["datacenters"][0]["nodes"]]
    if datacenters > 1:
        others = ",".join(datacenter["name"] for datacenter in ready["datacenters"][1:])
        wait = ["replication", "wait", "--from", "dc-a", "--in", others, "--timeout", "3m"]
        cluster.wait_for_copies = lambda _: run(binary, *wait, "--ready-file", root / "ready.json")


def meridian_server(cluster, binary, disks=1, nodes=1):
    """Begins as the README does, and grows to `nodes` by commands."""
    directories = [cluster.directory / f"d{number}" for number in range(disks)]
    words = ["--address", f"{HOST}:{cluster.base}", "--peer-address", f"{HOST}:{cluster.base + 2}"]
    keys = {"MERIDIAN_ACCESS_KEY": cluster.keys[0], "MERIDIAN_SECRET_KEY": cluster.keys[1]}
    cluster.start(binary, "server", *directories, *words, env=keys)
    command = partial(run, binary, env={"MERIDIAN_DATA": str(directories[0])})
    once_started(partial(command, "ready"))
    for number in range(2, nodes + 1):
        place = ["--address", HOST, "--port", cluster.base + 10 * (number - 1)]
        once_started(partial(command, "node", "add", f"dc-a-{number}", *place))
        cluster.start(binary, "node", "--config", directories[0] / f"dc-a/dc-a-{number}/node.toml")
    once_started(partial(command, "status"))
    ready = json.loads((directories[0] / "ready.json").read_text())
    cluster.nodes, cluster.endpoints = nodes, [node["s3"] for node in ready["datacenters"][0]["nodes"]]


def garage(cluster, fsync):
    commands = []
    for node in range(3):
        port, config = cluster.base + 10 * node, cluster.directory / f"{node}.toml"
        config.write_text(f"""
metadata_dir = "{cluster.directory}/meta-{node}"
data_dir = "{cluster.directory}/data-{node}"
metadata_fsync = {json.dumps(fsync)}
data_fsync = {json.dumps(fsync)}
replication_factor = 2
rpc_bind_addr = "{HOST}:{port + 1}"
rpc_public_addr = "{HOST}:{port + 1}"
rpc_secret = "{"01" * 32}"
[s3_api]
s3_region = "us-east-1"
api_bind_addr = "{HOST}:{port}"
""")
        commands.append([program("garage"), "-c", config])
        cluster.start(*commands[-1], "server", env={"RUST_LOG": "warn"})
        cluster.endpoints.append(f"http://{HOST}:{port}")

    def call(*words, node=0):
        return once_started(lambda: run(*commands[node], *words))

    for node in range(3):
        address = call("node", "id", "-q", node=node).strip()
        if node:
            call("node", "connect", address)
        call("layout", "assign", "-z", f"zone-{node}", "-c", "10G", address.partition("@")[0])
    call("layout", "apply", "--version", "1")
    key = call("key", "create", "bench")
    cluster.keys = tuple(re.search(rf"(?i){name}:\s*(\S+)", key)[1] for name in ("key id", "secret key"))
    call("key", "allow", "--create-bucket", cluster.keys[0])


def seaweedfs(cluster):
    """One filer has the metadata, without a copy. Three filers with stores of their own would return stale reads."""
    weed, base, config = program("weed"), cluster.base, cluster.directory / "s3.json"
    keys = {"accessKey": cluster.keys[0], "secretKey": cluster.keys[1]}
    config.write_text(json.dumps({"identities": [{"name": "bench", "credentials": [keys], "actions": ["Admin"]}]}))
    master, ip = f"{HOST}:{base + 50}", f"-ip={HOST}"
    cluster.start(weed, "master", ip, f"-port={base + 50}", "-mdir=.", "-defaultReplication=001", "-peers=none")
    cluster.start(weed, "filer", ip, f"-port={base + 51}", f"-master={master}", "-defaultReplicaPlacement=001")
    for node in range(3):
        port, data = base + 10 * node, cluster.directory / f"data-{node}"
        data.mkdir()
        cluster.start(weed, "volume", ip, f"-port={port + 1}", f"-dir={data}", f"-mserver={master}", "-max=50")
        filer = f"-filer={HOST}:{base + 51}"
        cluster.start(weed, "s3", f"-ip.bind={HOST}", f"-port={port}", "-port.iceberg=0", filer, f"-config={config}")
        cluster.endpoints.append(f"http://{HOST}:{port}")


def start_minio(cluster, port, *drives):
    # MINIO_CI_CD allows drives on the root file system.
    env = {"MINIO_ROOT_USER": cluster.keys[0], "MINIO_ROOT_PASSWORD": cluster.keys[1], "MINIO_CI_CD": "1"}
    env |= {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
    cluster.start(program("minio"), "server", "--quiet", "--address", f"{HOST}:{port}", *drives, env=env)


def minio(cluster):
    ports = [cluster.base + 10 * node for node in range(3)]
    cluster.endpoints = [f"http://{HOST}:{port}" for port in ports]
    for port in ports:
        start_minio(cluster, port, *[f"http://{HOST}:{other}{cluster.directory}/{other}" for other in ports])


def minio_drives(cluster, disks):
    cluster.nodes, cluster.endpoints = 1, [f"http://{HOST}:{cluster.base}"]
    start_minio(cluster, cluster.base, f"{cluster.directory}/d{{1...{disks}}}")


def minio_sites(cluster, round_trip_ms):
    ports, login = {"a": cluster.base, "b": cluster.base + 100}, ":".join(cluster.keys)
    env = {f"MC_HOST_{site}": f"http://{login}@{HOST}:{port}" for site, port in ports.items()}

    def call(*words):
        return once_started(lambda: run(program("mc"), "-C", cluster.directory / "mc", *words, env=env))

    def wait_for_copies(count):
        deadline = time.monotonic() + START_S_MAX
        while len(call("ls", f"b/{BUCKET}/large-").splitlines()) < count:
            assert time.monotonic() < deadline, "MinIO has not replicated the objects"
            time.sleep(0.1)

    cluster.link(round_trip_ms, [ports["b"]])
    for site, port in ports.items():
        start_minio(cluster, port, cluster.directory / site)
        call("mb", "--with-versioning", f"{site}/{BUCKET}")
    call("replicate", "add", f"a/{BUCKET}", "--remote-bucket", f"http://{login}@{FAR}:{ports['b']}/{BUCKET}")
    cluster.endpoints, cluster.wait_for_copies = [f"http://{HOST}:{ports['a']}"], wait_for_copies
