"""Measures Meridian and its peers in turns, and writes peers.md, peers.json and two plots (`make bench-peers`).

Each run starts each store anew, and only one store runs at a time. The tables show the medians of the runs."""

import argparse
import json
import os
import re
import statistics
import sys
import time
from collections import defaultdict
from functools import partial
from pathlib import Path

import stores

PEERS, SHAPES, LINK = "Three nodes", "Shapes of Meridian", "Two sites of one node"
BUSY, DISKS = "Three nodes, 128 clients", "One node with four disks"
CONDITIONS = "Conditional writes"
REST = "a node at rest, % of a core"
PLOTS = [
    ("peers.svg", PEERS, "CPU time for each operation"),
    ("mixed.svg", BUSY, "objects of 1 KiB; mixed is 45 % GET, 30 % HEAD, 15 % PUT, 10 % DELETE"),
]
REST_S, READ_S, MIXED_S = 10, 3, 6
# The name of a size, the number of objects, and the workloads.
SIZES = [("1 KiB", 8000, ["put", "get", "list"]), ("64 KiB", 1500, ["put", "get"]), ("4 MiB", 64, ["put", "get"])]


def load(cluster, workload, size, objects, clients=16, seconds=READ_S):
    """Runs one workload, and returns its row of the report. Every read is verified."""
    prefix = "large-" if workload.startswith("large") else ""
    words = [f"--{prefix}size", size.replace(" ", ""), f"--{prefix}objects", objects, f"--{prefix}clients", clients]
    words += ["--s3-endpoint", ",".join(cluster.endpoints), "--workloads", workload, "--duration", f"{seconds}s"]
    env = {"AWS_ACCESS_KEY_ID": cluster.keys[0], "AWS_SECRET_ACCESS_KEY": cluster.keys[1]}
    (row,) = json.loads(stores.run(ARGS.meridian, "bench", "--json", *words, env=env))["rows"]
    if row["errors"]:
        raise RuntimeError(f"{workload}: {row['first_error']}")
    return row


def costs(cluster, sizes, clients=16):
    """The CPU time of all servers for each operation. That of a PUT includes its replication to other sites."""
    time.sleep(3)
    before = cluster.cpu_s()
    time.sleep(REST_S)
    yield REST, (cluster.cpu_s() - before) / REST_S / cluster.nodes * 100
    for size, objects, workloads in sizes:
        for workload in workloads:
            before = cluster.cpu_s()
            row = load(cluster, workload if size == "1 KiB" else f"large-{workload}", size, objects, clients)
            if workload in ("put", "create") and cluster.wait_for_copies:
                cluster.wait_for_copies(objects)
            name = "LIST of 1,000" if workload == "list" else f"{workload.upper()} {size}"
            yield f"{name}, µs", (cluster.cpu_s() - before) / row["operations"] * 1e6


def many_clients(cluster):
    """Small PUTs, and then 45 % GET, 30 % HEAD, 15 % PUT and 10 % DELETE."""
    time.sleep(3)
    for workload, name in [("put", "PUT 1 KiB"), ("mixed", "mixed")]:
        before = cluster.cpu_s()
        row = load(cluster, workload, "1 KiB", 8000, clients=128, seconds=MIXED_S)
        yield f"{name}, CPU in µs", (cluster.cpu_s() - before) / row["operations"] * 1e6
    yield "mixed, p50 in ms", row["p50_ms"]
    yield "mixed, p99 in ms", row["p99_ms"]


def transfer(cluster, round_trip_ms):
    """The time from the first PUT until the other site has all objects."""
    stores.once_started(lambda: cluster.wait_for_copies(0))
    writing = load(cluster, "large-put", "4 MiB", 100)["seconds"]
    written = time.monotonic()
    cluster.wait_for_copies(100)
    yield f"400 MiB with a round trip of {round_trip_ms} ms, s", writing + time.monotonic() - written


def setups():
    """The table, the column, how to start the store, and what to measure."""
    meridian, small = partial(stores.meridian, binary=ARGS.meridian), partial(costs, sizes=SIZES[:1])
    before = partial(stores.meridian, binary=ARGS.before)
    builds = [("Meridian", meridian)] + [("Meridian, before", before)] * bool(ARGS.before)
    peers = [("Garage, no fsync", partial(stores.garage, fsync=False))]
    peers += [("Garage, fsync", partial(stores.garage, fsync=True)), ("SeaweedFS, no fsync", stores.seaweedfs)]
    server = partial(stores.meridian_server, binary=ARGS.meridian)
    yield PEERS, "Meridian, grown", partial(server, nodes=3), partial(costs, sizes=SIZES)
    for name, start in [*builds, *peers, ("MinIO", stores.minio)]:
        yield PEERS, name, start, partial(costs, sizes=SIZES)
        yield BUSY, name, start, many_clients
    yield DISKS, "Meridian", partial(server, disks=4), partial(costs, sizes=SIZES)
    yield DISKS, "MinIO", partial(stores.minio_drives, disks=4), partial(costs, sizes=SIZES)
    for name, start in builds:
        yield SHAPES, name.replace("Meridian", "1 node"), partial(start, nodes=1), small
    yield SHAPES, "3 nodes", meridian, small
    yield SHAPES, "10 nodes, 64 clients", partial(meridian, nodes=10), partial(small, clients=64)
    yield SHAPES, "3 nodes, 256 partitions", partial(meridian, partitions=256), small
    yield SHAPES, "3 sites of 3 nodes", partial(meridian, datacenters=3), small
    yield SHAPES, "3 sites, 50 ms apart", partial(meridian, datacenters=3, round_trip_ms=50), small
    sites = [(name, partial(start, nodes=1, datacenters=2)) for name, start in builds]
    creating = partial(costs, sizes=[("1 KiB", 20000, ["create", "put", "get"])])
    for name, start in sites:
        yield CONDITIONS, f"{name}, two sites", partial(start, round_trip_ms=50), creating
    for name, start in [*builds, ("MinIO", stores.minio)]:
        yield CONDITIONS, f"{name}, three nodes", start, creating
    for name, start in [*sites, ("MinIO", stores.minio_sites)]:
        for delay in (0, 150):
            yield LINK, name, partial(start, round_trip_ms=delay), partial(transfer, round_trip_ms=delay)


def shown(value):
    return f"{value:,.0f}" if value >= 20 else f"{value:.1f}"


def table(title, rows):
    columns = list(dict.fromkeys(column for row in rows.values() for column in row))
    lines = [[title, *columns], ["---"] + ["--:"] * len(columns)]
    for name, row in rows.items():
        lines.append([name, *(shown(statistics.median(row[column])) if column in row else "" for column in columns)])
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def plot(title, rows):
    """One panel of bars for each workload, each with its own scale."""
    panels, parts = [(name, row) for name, row in rows.items() if name != REST], []
    height = 44 + 20 * max(len(row) for _, row in panels)
    for number, (name, row) in enumerate(panels):
        x, y = 16 + number % 2 * 440, 60 + number // 2 * height
        medians = {store: statistics.median(values) for store, values in row.items()}
        parts.append(f'<text x="{x}" y="{y}" font-weight="bold">{name}</text>')
        for store, value in medians.items():
            y, width = y + 20, max(1, round(200 * value / max(medians.values())))
            colour = "#1f6feb" if store == "Meridian" else "#afb8c1"
            parts.append(f'<text x="{x}" y="{y}">{store}</text>')
            parts.append(f'<rect x="{x + 145}" y="{y - 12}" width="{width}" height="14" fill="{colour}"/>')
            parts.append(f'<text x="{x + 150 + width}" y="{y}">{shown(value)}</text>')
    size = f'width="880" height="{40 + (len(panels) + 1) // 2 * height}"'
    head = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">']
    head += [f'<rect {size} fill="white"/>']
    head += [f'<text x="16" y="26" font-size="16">{title} (less is better)</text>']
    return "\n".join([*head, *parts, "</svg>\n"])


def enter_namespace():
    if "BENCH_NAMESPACE" not in os.environ:
        for name in stores.PACKAGES:
            stores.program(name)
        words = ["unshare", "--net", "--map-root-user", sys.executable, *sys.argv]
        os.execvpe("unshare", words, {**os.environ, "BENCH_NAMESPACE": "1"})
    stores.run("ip", "link", "set", "lo", "up")
    for address in (stores.HOST, stores.FAR):
        stores.run("ip", "address", "add", address, "dev", "lo")


def main():
    turns = [setup for setup in setups() if re.search(ARGS.only, f"{setup[0]}: {setup[1]}")] * ARGS.runs
    if not turns:
        sys.exit("no setup matches --only, or --runs is 0")
    enter_namespace()
    ARGS.output.mkdir(parents=True, exist_ok=True)
    tables, began = defaultdict(lambda: defaultdict(lambda: defaultdict(list))), time.monotonic()
    for done, (title, column, start, measure) in enumerate(turns):
        left = f", {(time.monotonic() - began) / done * (len(turns) - done) / 60:.0f} min left" if done else ""
        print(f"[{done + 1}/{len(turns)}{left}] {title}: {column}", file=sys.stderr, flush=True)
        with stores.Cluster() as cluster:
            start(cluster)
            stores.once_started(partial(load, cluster, "put", "1 KiB", 100))
            for name, value in measure(cluster):
                tables[title][name][column].append(value)
        (ARGS.output / "peers.json").write_text(json.dumps(tables, indent=1, ensure_ascii=False))
        (ARGS.output / "peers.md").write_text("\n".join(table(*entry) for entry in tables.items()))
        for name, shown_table, subject in PLOTS:
            if shown_table in tables:
                (ARGS.output / name).write_text(plot(f"{shown_table}: {subject}", tables[shown_table]))
    print((ARGS.output / "peers.md").read_text())
    print(f"wrote the results to {ARGS.output}", file=sys.stderr)


PARSER = argparse.ArgumentParser(description=__doc__)
PARSER.add_argument("meridian", type=os.path.abspath, help="the binary to measure; it also generates the load")
PARSER.add_argument("output", type=Path, help="the directory for the results")
PARSER.add_argument("--before", type=os.path.abspath, help="another build of Meridian to compare with")
PARSER.add_argument("--runs", type=int, default=3)
PARSER.add_argument("--only", default="", metavar="REGEX", help="measure the setups whose 'table: column' matches")
ARGS = PARSER.parse_args()
main()
