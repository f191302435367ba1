"""`make soak`: two sites of three nodes under a mixed load, with a fault every few minutes.

The buckets have erasure codes, a tier, a backup and a history. Clients overwrite and delete a fixed set of keys, so
nothing may grow once that set is full. The first node of each site is never killed, because a restart would hide its
leaks. MINUTES is the length of the load, and DIR gets soak.json and soak.svg. Runs of less than an hour check the data,
but are too short to judge growth.
"""

import contextlib
import itertools
import json
import os
import random
import re
import signal
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import MIB, body
from nodes import Nodes, eventually
from remotes import Minio

pytestmark = pytest.mark.slow
MINUTES = float(os.environ.get("MINUTES", 90))
SITES, BUCKETS = ["dc-a", "dc-b"], ["remembered", "coded", "tiered", "saved"]
CLIENTS, KEYS, PAUSE_S = 4, 400, 0.1
SAMPLE_S, FAULT_EVERY_S, FAULT_S = 10, min(180, MINUTES * 12), 20
# A write without a response may take effect this much later, for example at a node that was paused.
LATE_S = 180
# From the third quarter to the fourth, each of these figures may grow by a tenth, plus this amount.
FLAT = {"memory, MiB": 8, "open files": 10, "disks, MiB": 32, "remote, MiB": 16}


def content(seed):
    """The bytes of a value. `None` stands for no object."""
    if seed is None:
        return None
    source = random.Random(seed)
    return source.randbytes(source.choices([200, 20_000, 300_000, 6 * MIB], [200, 200, 99, 1])[0])


class Client:
    """Uses its own keys in one site, where reads are linearizable. So it knows what each read may return."""

    def __init__(self, nodes, number):
        site = SITES[number % len(SITES)]
        self.endpoints = [nodes.client(node=name) for name in nodes.nodes if name.startswith(site)]
        self.keys = [(BUCKETS[at % len(BUCKETS)], f"{number}/{at}") for at in range(KEYS)]
        self.acknowledged, self.unknown = dict.fromkeys(self.keys), {key: {} for key in self.keys}
        self.random, self.times_ms, self.failures = random.Random(number), [], 0

    def check(self, s3, key):
        try:
            found = body(s3.get_object(Bucket=key[0], Key=key[1]))
        except s3.exceptions.NoSuchKey:
            found = None
        allowed = [self.acknowledged[key], *self.unknown[key]]
        assert any(found == content(seed) for seed in allowed), f"{key} at {s3.meta.endpoint_url} is none of {allowed}"
        return found

    def write(self, s3, key, seed):
        began = time.monotonic()
        earlier = {other: at for other, at in self.unknown[key].items() if at > began - LATE_S}
        self.unknown[key][seed] = began
        if seed is None:
            s3.delete_object(Bucket=key[0], Key=key[1])
        else:
            s3.put_object(Bucket=key[0], Key=key[1], Body=content(seed))
        self.acknowledged[key], self.unknown[key] = seed, earlier

    def run(self, stop):
        while not stop.wait(PAUSE_S):
            # Some keys are written far more often than others, so that old volumes keep a few live objects.
            s3, key = self.random.choice(self.endpoints), self.keys[int(KEYS * self.random.random() ** 2)]
            step, began = self.random.choices(["get", "list", "put", "delete"], [50, 5, 35, 10])[0], time.monotonic()
            try:
                if step == "get":
                    self.check(s3, self.random.choice(self.keys))
                elif step == "list":
                    s3.list_objects_v2(Bucket=key[0], MaxKeys=50)
                else:
                    self.write(s3, key, self.random.getrandbits(64) if step == "put" else None)
                self.times_ms.append((time.monotonic() - began) * 1000)
            except (BotoCoreError, ClientError) as error:
                assert not isinstance(error, ClientError) or error.response["ResponseMetadata"]["HTTPStatusCode"] == 503
                self.failures += 1


def inject_faults(nodes, store, stop):
    victims = itertools.cycle(f"{site}-{number}" for number in (2, 3) for site in SITES)

    def kill():
        nodes.kill(name := next(victims))
        time.sleep(FAULT_S)
        nodes.start(name)

    def pause(*names):
        for step in [signal.SIGSTOP, signal.SIGCONT]:
            for name in names:
                nodes.processes[name].send_signal(step)
            time.sleep(FAULT_S * (step == signal.SIGSTOP))

    def lose_remote():
        store.proxy.mode = "down"
        time.sleep(FAULT_S)
        store.proxy.mode = "up"

    def pause_site():
        site = random.choice(SITES)
        pause(*(name for name in nodes.nodes if name.startswith(site)))

    faults = [kill, lambda: pause(random.choice(list(nodes.nodes))), lose_remote, kill, pause_site]
    for fault in itertools.cycle(faults):
        if stop.wait(FAULT_EVERY_S - FAULT_S):
            return
        fault()


def occupied_mib(directory):
    total = 0
    for folder, _, names in os.walk(directory):
        for name in set(names) - {"log"}:
            with contextlib.suppress(FileNotFoundError):
                total += os.stat(f"{folder}/{name}").st_blocks * 512
    return total / MIB


def sample(nodes, store, clients):
    kept = [Path(f"/proc/{nodes.processes[f'{site}-1'].pid}") for site in SITES]
    times_ms, failures = [], 0
    for client in clients:
        times_ms, client.times_ms = times_ms + client.times_ms, []
        failures, client.failures = failures + client.failures, 0
    times_ms = sorted(times_ms) or [0]
    return {
        "memory, MiB": max(int(re.search(r"RssAnon:\s*(\d+)", (it / "status").read_text())[1]) for it in kept) / 1024,
        "open files": max(len(os.listdir(it / "fd")) for it in kept),
        "disks, MiB": occupied_mib(nodes.directory),
        "remote, MiB": sum(store.objects().values()) / MIB,
        "latency p50, ms": times_ms[len(times_ms) // 2],
        "latency p99, ms": min(times_ms[len(times_ms) * 99 // 100], 1000),
        "requests": len(times_ms),
        "failed requests": failures,
    }


def plot(samples):
    """One panel for each figure, from zero to its greatest value."""
    parts = []
    for number, name in enumerate(samples[0]):
        left, bottom, values = 16 + number % 2 * 440, 130 + number // 2 * 140, [it[name] for it in samples]
        highest, step = max(values) or 1, 410 / len(values)
        points = " ".join(f"{left + at * step:.1f},{bottom - 90 * it / highest:.1f}" for at, it in enumerate(values))
        parts.append(f'<text x="{left}" y="{bottom - 102}">{name}: up to {max(values):.0f} in {MINUTES:g} min</text>')
        parts.append(f'<path d="M{left} {bottom}h410" stroke="#afb8c1"/>')
        parts.append(f'<polyline points="{points}" fill="none" stroke="#1f6feb"/>')
    size = 'width="880" height="570"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">'
    return "\n".join([head, f'<rect {size} fill="white"/>', *parts, "</svg>\n"])


def set_up(nodes, store):
    # Volumes, waits and caches are small, so that they reach their steady state within minutes.
    nodes.set("limits", volume_size_mib=8, coded_kib_min=256, object_cache_mib=8, cache_mib=4, write_buffers_mib=4)
    nodes.set("timing", read_grace_ms=10_000, write_ms_max=120_000, remote_delete_ms=60_000, protected_move_ms=0)
    nodes.start()
    store.register(nodes.cli)
    for bucket in BUCKETS:
        nodes.client().create_bucket(Bucket=bucket)
    for line in [
        "class create CODED --layout 2+1,scope=each",
        "class create TIERED --layout remote=cloud",
        "bucket set coded --class CODED",
        "bucket set tiered --class TIERED",
        "bucket set remembered --history 2m",
        "backup add saved --to cloud --deletes",
    ]:
        nodes.cli(*line.split())
    nodes.settle()


def test_nothing_is_lost_and_nothing_grows(tmp_path):
    output, samples, stop = Path(os.environ.get("DIR") or tmp_path), [], threading.Event()
    output.mkdir(parents=True, exist_ok=True)
    with Minio(tmp_path) as store, Nodes(tmp_path, "--datacenters", 2, "--nodes", 3) as nodes:
        set_up(nodes, store)
        clients, end = [Client(nodes, number) for number in range(CLIENTS)], time.monotonic() + MINUTES * 60
        with ThreadPoolExecutor(CLIENTS + 1) as pool:
            running = [pool.submit(inject_faults, nodes, store, stop), *(pool.submit(it.run, stop) for it in clients)]
            try:
                while time.monotonic() < end and not any(task.done() for task in running):
                    time.sleep(SAMPLE_S)
                    samples.append(sample(nodes, store, clients))
                    (output / "soak.json").write_text(json.dumps(samples))
                    (output / "soak.svg").write_text(plot(samples))
            finally:
                stop.set()
            for task in running:
                task.result()
        assert all(process.poll() is None for process in nodes.processes.values())
        nodes.settle()
        nodes.cli("backup", "wait", "saved")
        nodes.cli("replication", "conflicts", "--review")
        with contextlib.suppress(AssertionError):
            eventually(lambda: '"checks": []' in nodes.cli("status", "--json", codes=(0, 1, 2)), 300)
        nodes.cli("status")  # fails with the checks that are left
        nodes.cli("replication", "verify", "--now")
        sites, saved = [nodes.client(node=f"{site}-1") for site in SITES], store.objects()
        for client, key in [(client, key) for client in clients for key in client.keys]:
            (found,) = {client.check(s3, key) for s3 in sites}
            if key[0] == "saved":
                names = [name for name in saved if name.endswith(f"backups/saved/{key[1]}")]
                assert [store.get(name) for name in names] == [found] * (found is not None), key
        assert any(name.endswith(".v1") for name in saved), "no volume is in the tier"
        assert any(nodes.directory.glob("*/*/data/volumes/*.2.segment")), "no volume is coded"
    print({name: sum(it[name] for it in samples) for name in ["requests", "failed requests"]})
    quarter, growing = len(samples) // 4, []
    for name, noise in FLAT.items():
        third, fourth = (statistics.median(it[name] for it in samples[at * quarter :][:quarter]) for at in (2, 3))
        print(f"{name}: {third:.0f} in the third quarter, {fourth:.0f} in the fourth")
        growing += [name] * (fourth > third * 1.1 + noise)
    assert MINUTES < 60 or not growing
