"""What history costs, in one datacenter of three nodes. Nothing else may run; `-rP` shows the figures.

Both sides are measured in turns. A ratio is the median of the ratios within each turn, so that a change of the
machine's speed affects only one of them. `meridian bench` shares the cores with the nodes, which brings any two
rates closer together. So each limit applies to the requests in a second, and to those in a second of the nodes' CPU.
docs/development/performance.md has the figures that were reached, and the margins of the limits.
"""

import contextlib
import itertools
import json
import os
import re
import subprocess
import time
from pathlib import Path
from statistics import median

import pytest
import requests
from nodes import Nodes, eventually
from reclaim import wait_for_reclaim

pytestmark = pytest.mark.slow
TURNS = 3
# The cost of a read varies from one second to the next, so reads take many short turns.
READ_TURNS = 15


@contextlib.contextmanager
def started(directory):
    with Nodes(directory, "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.set("timing", read_grace_ms=1000, reclaim_retry_ms=1000)
        nodes.start()
        yield nodes


def cpu_seconds(nodes):
    stats = [Path(f"/proc/{it.pid}/stat").read_text().rpartition(")")[2].split() for it in nodes.processes.values()]
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def bench(nodes, workload, objects, *more):
    """Runs a workload at all nodes. It fails if a request fails, or returns other bytes or keys."""
    words = [nodes.program, "bench", "--json", "--workloads", workload, "--objects", objects, *more]
    words += ["--s3-endpoint", ",".join(node["s3"] for node in nodes.nodes.values())]
    words += ["--server-pid", ",".join(str(process.pid) for process in nodes.processes.values())]
    env = {**os.environ, "AWS_ACCESS_KEY_ID": nodes.keys[0], "AWS_SECRET_ACCESS_KEY": nodes.keys[1]}
    done = subprocess.run(list(map(str, words)), env=env, capture_output=True, text=True, timeout=1200)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)["rows"][0]


def ratios(title, measure, one, other, count=TURNS):
    """Measures both in turns. Prints and returns the ratio `one / other` of each figure that `measure` returns."""
    turns = [(measure(one), measure(other)) for _ in range(count)]
    found = {}
    for figure in turns[0][0]:
        ones, others = ([round(turn[side][figure], 2) for turn in turns] for side in (0, 1))
        found[figure] = median(first[figure] / second[figure] for first, second in turns)
        print(f"{title}, {figure}: {found[figure]:.2f} x ({ones} against {others})")
    return found


def test_snapshots_and_forks_take_no_longer_in_a_large_bucket(tmp_path):
    numbers = itertools.count()

    def milliseconds(path):
        response = nodes.admin("POST", path, {"name": f"copy-{next(numbers)}"})
        assert response.ok, response.text
        return response.elapsed.total_seconds() * 1000

    def measure(bucket):
        paths = {"ms for a snapshot": f"buckets/{bucket}/snapshots", "ms for a fork": f"buckets/{bucket}/fork"}
        return {figure: median(milliseconds(path) for _ in range(5)) for figure, path in paths.items()}

    with started(tmp_path) as nodes:
        for bucket, objects in [("large", 200_000), ("small", 1000)]:
            bench(nodes, "put", objects, "--bucket", bucket, "--size", 16, "--clients", 128)
        found = ratios("200,000 objects against 1,000", measure, "large", "small")
        assert nodes.client().head_object(Bucket="large--at-copy-0", Key=f"object-{199_999:012}")["ContentLength"] == 16
    assert max(found.values()) <= 1.5


def test_reads_in_a_snapshot_keep_up_with_live_ones(tmp_path):
    objects, states = 3000, 10

    def measure(side):
        workload, bucket, state = side
        row = bench(nodes, workload, objects, "--bucket", bucket, "--size", 1024 + state, "--duration", "1s")
        return {"a second": row["operations_per_second"], "a CPU second": 1e6 / row["server_cpu_us"]}

    with started(tmp_path) as nodes:
        # Each state has a size of its own, so a GET of another state fails.
        for state in range(states):
            bench(nodes, "put", objects, "--bucket", "states", "--size", 1024 + state, "--clients", 64)
            nodes.cli("snapshot", "create", "states", f"s{state}")
        wait_for_reclaim(nodes)  # Its work on the overwritten rows would count as that of the reads.
        found = {}
        for workload in ("list", "get"):
            sides = (workload, "states--at-s4", 4), (workload, "states", states - 1)
            for side in sides:
                measure(side)  # fills the caches
            title = f"{workload} in the fifth snapshot against live"
            found[workload] = min(ratios(title, measure, *sides, READ_TURNS).values())
    # A GET of the past must seek among the changes of its key, where a live GET only looks up a row. The ratio is
    # 0.67 on fast cores, on which the rest of a request is cheap. The limit leaves a tenth for noise.
    assert found["get"] >= 0.6 and found["list"] >= 0.3


def test_overwrites_keep_their_speed_while_reclaim_runs(tmp_path):
    """The baseline is the writing of new keys, which leaves no history and nothing to reclaim."""
    objects, numbers = 5000, itertools.count()

    def reclaimed():
        pages = "".join(requests.get(node["rest"] + "/metrics", timeout=30).text for node in nodes.nodes.values())
        return sum(map(float, re.findall(r"^meridian_reclaimed_total\S* (\S+)$", pages, re.MULTILINE)))

    def put(bucket):
        return bench(nodes, "put", objects, "--bucket", bucket, "--clients", 64)["operations_per_second"]

    def overwrites():
        """The rate is that of a round that begins while reclaim works. The CPU time covers all rounds and all their
        reclaim, so none of it falls into the next turn."""
        before, cpu, writes, is_reclaiming = reclaimed(), cpu_seconds(nodes), 0, False
        while not is_reclaiming:
            assert writes < 50 * objects, "reclaim has not begun"
            is_reclaiming = reclaimed() > before
            rate = put("overwritten")
            writes += objects
        eventually(lambda: reclaimed() >= before + writes or time.sleep(0.5), 120)
        return {"a second": rate, "a CPU second": writes / (cpu_seconds(nodes) - cpu)}

    def new_keys():
        cpu = cpu_seconds(nodes)
        rate = median(put(f"new-{next(numbers)}") for _ in range(3))
        return {"a second": rate, "a CPU second": 3 * objects / (cpu_seconds(nodes) - cpu)}

    with started(tmp_path) as nodes:
        put("overwritten")
        found = ratios("overwrites against new keys", lambda measure: measure(), overwrites, new_keys)
    assert min(found.values()) >= 0.6
