"""Fills one node with objects of 64 bytes, and measures it at each size on the way (`make bench-scale`).

It writes scale.md, scale.json and scale.svg. The node's data stays in the output directory, so the same command
continues after an interruption, and a greater number of objects continues a finished run."""

import argparse
import hashlib
import hmac
import http.client
import json
import math
import os
import random
import re
import selectors
import signal
import socket
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

import stores

PORT, BUCKET, BODY = 10_000, "scale", bytes(range(64))
SMALLEST, FOLDERS = 100_000, 100_000
# The fill sends requests without signatures, several at once on each connection, so that it leaves the CPU to the node.
FILL_STEP, FILL_CONNECTIONS, FILL_DEPTH = 100_000, 300, 20
SAMPLE, ROUNDS, REST_S, QUIET_S_MAX = 2500, 3, 15, 3600
# With the shortest time limit of a write, a search for failed writes begins within this time after a start.
SHORT_WRITE_MS, SEARCH_BEGUN_S = 5000, 45
PLOTTED = ["PUT, µs", "GET, µs", "LIST of 1,000, µs", "memory, MB", "restart, s", "at rest, % of a core"]


def key_of(number):
    """Spreads consecutive numbers over all folders, which is the worst order for the index."""
    digest = hashlib.blake2s(number.to_bytes(8, "little"), digest_size=12).hexdigest()
    return f"/{BUCKET}/{int(digest[:8], 16) % FOLDERS:05}/{digest[8:]}"


class Node:
    def __init__(self, directory):
        self.root, self.log, self.process = directory / "cluster", directory / "node.log", None
        if not (self.root / "ready.json").exists():
            shape = ["--datacenters", 1, "--nodes", 1, "--partitions", ARGS.partitions]
            stores.run(ARGS.meridian, "init", "--dir", self.root, *shape, "--port-base", PORT)
        (self.config,) = self.root.glob("*/*/node.toml")
        ready = json.loads((self.root / "ready.json").read_text())
        self.access_key, self.secret_key = ready["access_key"], ready["secret_key"]

    def start(self, write_ms_max=None):
        text = self.config.read_text()
        if write_ms_max:
            text, count = re.subn(r"(?m)^write_ms_max = .*", f"write_ms_max = {write_ms_max}", text)
            assert count == 1, "node.toml has no timing.write_ms_max"
        config = self.config.with_name("running.toml")
        config.write_text(text)
        with open(self.log, "ab") as log:
            words = [ARGS.meridian, "node", "--config", config]
            self.process = subprocess.Popen(words, stdout=log, stderr=log, start_new_session=True)
        while self.process.poll() is None:
            try:
                return self.request("GET", "/readyz", port=PORT + 1)
            except (OSError, RuntimeError):
                time.sleep(0.05)
        sys.exit(f"the node has stopped; see {self.log}. If the formats have changed, remove {self.root.parent}")

    def stop(self):
        if self.process:
            self.process.terminate()
            self.process.wait()

    def command(self, *words):
        return stores.run(ARGS.meridian, "--ready-file", self.root / "ready.json", *words)

    def request(self, method, path, query=None, body=b"", port=PORT, connection=None):
        """Sends a request that is signed with Signature Version 4, and returns the body of its response."""
        now, payload = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256(body).hexdigest()
        scope = [now[:8], "dc-a", "s3" if port == PORT else "meridian", "aws4_request"]
        query = "&".join(f"{name}={quote(str(value), safe='')}" for name, value in sorted((query or {}).items()))
        headers = {"host": f"127.0.0.1:{port}", "x-amz-content-sha256": payload, "x-amz-date": now}
        lines = [method, path, query, *(f"{name}:{value}" for name, value in headers.items()), "", ";".join(headers)]
        canonical = hashlib.sha256("\n".join([*lines, payload]).encode()).hexdigest()
        signature = f"AWS4{self.secret_key}".encode()
        for text in [*scope, "\n".join(["AWS4-HMAC-SHA256", now, "/".join(scope), canonical])]:
            signature = hmac.digest(signature, text.encode(), "sha256")
        signed = f"Credential={self.access_key}/{'/'.join(scope)}, SignedHeaders={';'.join(headers)}"
        headers["authorization"] = f"AWS4-HMAC-SHA256 {signed}, Signature={signature.hex()}"
        connection = connection or http.client.HTTPConnection("127.0.0.1", port, timeout=600)
        connection.request(method, f"{path}?{query}" if query else path, body, headers)
        response = connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise RuntimeError(f"{method} {path}: {response.status} {content[:300]}")
        return content

    def field(self, file, name):
        return int(re.search(rf"{name}:\s*(\d+)", Path(f"/proc/{self.process.pid}/{file}").read_text())[1])

    def cpu_s(self):
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def rest(self, seconds):
        """The share of a core that the node takes while it gets no request."""
        cpu_s = self.cpu_s()
        time.sleep(seconds)
        return (self.cpu_s() - cpu_s) / seconds

    def metric(self, name):
        text = self.request("GET", "/metrics", port=PORT + 1).decode()
        return float(re.search(rf"(?m)^{name}\S* (\S+)", text)[1])

    def await_quiet(self):
        deadline = time.monotonic() + QUIET_S_MAX
        while self.rest(2) > 0.05 and time.monotonic() < deadline:
            pass

    def disk_bytes(self, part):
        return int(stores.run("du", "-sB1", self.config.parent / "data" / part).split()[0])


def fill(numbers):
    """Writes the objects. Returns those of each batch in which a request was refused."""
    tail = f" HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: {len(BODY)}\r\n\r\n".encode() + BODY
    batches, refused = (numbers[at : at + FILL_DEPTH] for at in range(0, len(numbers), FILL_DEPTH)), []

    def send_next(link):
        if batch := next(batches, None):
            link.sendall(b"".join(b"PUT " + key_of(number).encode() + tail for number in batch))
            waiting.register(link, selectors.EVENT_READ, (batch, bytearray()))
        else:
            link.close()

    with selectors.DefaultSelector() as waiting:
        for _ in range(FILL_CONNECTIONS):
            send_next(socket.create_connection(("127.0.0.1", PORT)))
        while waiting.get_map():
            time.sleep(0.02)
            for (link, _, _, (batch, received)), _ in waiting.select():
                received += (piece := link.recv(1 << 16))
                succeeded = received.count(b"HTTP/1.1 200")
                if not piece or re.search(rb"HTTP/1.1 [345]", received):
                    if b"HTTP/1.1 4" in received:
                        raise RuntimeError(f"a PUT has failed: {received[-600:]}")
                    refused += batch
                    waiting.unregister(link).fileobj.close()
                    send_next(socket.create_connection(("127.0.0.1", PORT)))
                elif succeeded == len(batch) and received.endswith(b"\r\n\r\n"):
                    send_next(waiting.unregister(link).fileobj)
    return refused


def cost_us(node, requests, clients=16):
    """The node's CPU time for each request. A request is its arguments, and a test of the response."""

    def client(share):
        connection = http.client.HTTPConnection("127.0.0.1", PORT)
        for *arguments, is_right in share:
            if not is_right(node.request(*arguments, connection=connection)):
                raise RuntimeError(f"wrong response to {arguments}")

    before = node.cpu_s()
    with ThreadPoolExecutor(clients) as pool:
        list(pool.map(client, [requests[at::clients] for at in range(clients)]))
    return (node.cpu_s() - before) / len(requests) * 1e6


def timed(work):
    began = time.monotonic()
    work()
    return time.monotonic() - began


def measure(node, size):
    """Writes the last objects of `size`, and returns the figures."""
    node.await_quiet()
    rounds, written = [], size - ROUNDS * SAMPLE
    for first in range(written, size, SAMPLE):
        puts = [("PUT", key_of(number), None, BODY, b"".__eq__) for number in range(first, first + SAMPLE)]
        gets = [("GET", key_of(random.randrange(written)), BODY.__eq__) for _ in range(2 * SAMPLE)]
        starts = [{"list-type": 2, "start-after": f"{random.randrange(FOLDERS // 2):05}/"} for _ in range(100)]
        lists = [("GET", f"/{BUCKET}", start, lambda page: page.count(b"<Key>") == 1000) for start in starts]
        rounds.append([cost_us(node, puts), cost_us(node, gets), cost_us(node, lists, 2)])
    row = dict(zip(PLOTTED, map(statistics.median, zip(*rounds))))
    row["memory, MB"] = node.field("status", "VmHWM") * 1024 / 1e6
    snapshot = f"at-{time.time_ns()}"
    node.command("snapshot", "create", BUCKET, snapshot)
    row["diff without changes, s"] = timed(lambda: node.command("bucket", "diff", BUCKET, "--from", snapshot))
    day = {"from_unix_ms": (int(time.time()) // 1800 - 47) * 1_800_000 + 1, "step_ms": 1_800_000, "steps": 48}
    chart = f"/admin/v1/buckets/{BUCKET}/activity"
    row["chart of a day, s"] = timed(lambda: node.request("GET", chart, day, port=PORT + 1))
    node.command("snapshot", "delete", BUCKET, snapshot)
    # An interrupted fill leaves writes with an unknown outcome, which the first round searches for. The second counts.
    for _ in range(2):
        row["restart, s"] = timed(lambda: (node.stop(), node.start(SHORT_WRITE_MS)))
        time.sleep(SEARCH_BEGUN_S)
        node.await_quiet()
    row["at rest, % of a core"] = 100 * node.rest(REST_S)
    row["searches of the rows since the restart"] = node.metric("meridian_unused_searches_total")
    row["read since the restart, MB"] = node.field("io", "rchar") / 1e6
    row["metadata, B for each object"] = node.disk_bytes("meta") / size
    row["volumes, B for each object"] = node.disk_bytes("volumes") / size
    node.stop()
    node.start()
    return row


def shown(value):
    return f"{value:,.0f}" if value >= 20 else f"{value:.2g}"


def table(rows):
    lines = [["objects", *(f"{int(size):,}" for size in rows)], ["---"] + ["--:"] * len(rows)]
    lines += [[name, *(shown(row[name]) for row in rows.values())] for name in next(iter(rows.values()))]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def plot(rows):
    """One panel for each figure. The size has a logarithmic scale, and each figure's scale begins at zero."""
    logs = [math.log10(int(size)) for size in rows]
    parts = ['<text x="16" y="26" font-size="16">One node: cost against the number of objects</text>']
    for number, name in enumerate(PLOTTED):
        left, bottom, values = 40 + number % 3 * 290, 200 + number // 3 * 180, [row[name] for row in rows.values()]
        xs = [left + 220 * (log - logs[0]) / (logs[-1] - logs[0] or 1) for log in logs]
        ys = [bottom - 95 * value / (max(values) or 1) for value in values]
        points = " ".join(f"{x:.0f},{y:.0f}" for x, y in zip(xs, ys))
        parts.append(f'<text x="{left - 16}" y="{bottom - 135}" font-weight="bold">{name}</text>')
        parts.append(f'<path d="M{left - 16} {bottom}h252" stroke="#afb8c1"/>')
        parts.append(f'<polyline points="{points}" fill="none" stroke="#1f6feb" stroke-width="2"/>')
        for x, y, size, value in zip(xs, ys, rows, values):
            parts.append(f'<circle cx="{x:.0f}" cy="{y:.0f}" r="3" fill="#1f6feb"/>')
            for text, at in [(shown(value), y - 9), (f"{int(size) / 1e6:g} M", bottom + 16)]:
                parts.append(f'<text x="{x:.0f}" y="{at:.0f}" text-anchor="middle" font-size="12">{text}</text>')
    size = 'width="880" height="410"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">'
    return "\n".join([head, f'<rect {size} fill="white"/>', *parts, "</svg>\n"])


def save(state):
    files = {"scale.json": json.dumps(state, indent=1, ensure_ascii=False)}
    if state["sizes"]:
        files |= {"scale.md": table(state["sizes"]), "scale.svg": plot(state["sizes"])}
    for name, text in files.items():
        (ARGS.output / "next").write_text(text)
        (ARGS.output / "next").replace(ARGS.output / name)


def create_bucket(node):
    allowed = {"Effect": "Allow", "Principal": "*", "Action": "s3:PutObject", "Resource": f"arn:aws:s3:::{BUCKET}/*"}
    if f"<Name>{BUCKET}<".encode() not in node.request("GET", "/"):
        node.request("PUT", f"/{BUCKET}")
    node.request("DELETE", f"/{BUCKET}", {"publicAccessBlock": ""})
    policy = json.dumps({"Version": "2012-10-17", "Statement": [allowed]})
    node.request("PUT", f"/{BUCKET}", {"policy": ""}, policy.encode())


def grow(node, state):
    sizes = [first * 10**power for power in range(5, 12) for first in (1, 3) if first * 10**power < ARGS.objects]
    for size in [size for size in [*sizes, ARGS.objects] if size > state["objects"]]:
        while (first := state["objects"]) < size - ROUNDS * SAMPLE:
            numbers, began = range(first, min(first + FILL_STEP, size - ROUNDS * SAMPLE)), time.monotonic()
            refused = fill(numbers)
            while refused:
                time.sleep(1)
                refused = fill(refused)
            state["objects"], rate = numbers.stop, len(numbers) / (time.monotonic() - began)
            save(state)
            left = (ARGS.objects - numbers.stop) / rate / 60
            print(f"{numbers.stop:,} objects, {rate:,.0f} a second, {left:.0f} min left", file=sys.stderr, flush=True)
        state["sizes"][str(size)], state["objects"] = measure(node, size), size
        save(state)


def main():
    if ARGS.objects < SMALLEST:
        sys.exit(f"the number of objects must be at least {SMALLEST}")
    # In a network namespace of its own, the ports are free, and no one else can write to the bucket.
    if "BENCH_NAMESPACE" not in os.environ:
        words = ["unshare", "--net", "--map-root-user", sys.executable, "-B", *sys.argv]
        os.execvpe("unshare", words, {**os.environ, "BENCH_NAMESPACE": "1"})
    stores.run("ip", "link", "set", "lo", "up")
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit("interrupted; the same command continues"))
    ARGS.output.mkdir(parents=True, exist_ok=True)
    saved, node = ARGS.output / "scale.json", Node(ARGS.output)
    state = json.loads(saved.read_text()) if saved.exists() else {"objects": 0, "sizes": {}}
    try:
        node.start()
        create_bucket(node)
        grow(node, state)
    finally:
        node.stop()
    print(table(state["sizes"]))
    print(f"wrote the results to {ARGS.output}; remove it to free the node's data", file=sys.stderr)


PARSER = argparse.ArgumentParser(description=__doc__)
PARSER.add_argument("meridian", type=os.path.abspath, help="the binary to measure")
PARSER.add_argument("output", type=Path, help="the directory for the node's data and the results")
PARSER.add_argument("objects", type=lambda text: int(float(text)), help="the last size, such as 3e7")
PARSER.add_argument("--partitions", type=int, default=16, help="of a new node; the fill is fastest with 1")
ARGS = PARSER.parse_args()
main()
