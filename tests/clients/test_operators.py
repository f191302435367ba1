"""The command line and the metrics, as used by operators, scripts and Prometheus."""

import contextlib
import json
import os
import re
import socket
import subprocess
import tomllib
import urllib.request
from pathlib import Path

import pytest

REFERENCE = Path(__file__).parents[2] / "docs/reference"

LISTS = [
    ["status"],
    ["node", "list"],
    ["volume", "list"],
    ["replication", "status"],
    ["replication", "conflicts"],
    ["replication", "parked", "list"],
    ["user", "list"],
    ["group", "list"],
    ["bucket", "list"],
]


def run(cluster, *words, **more):
    line = [cluster.program, *words, "--ready-file", str(cluster.ready_file)]
    return subprocess.run(line, capture_output=True, text=True, timeout=60, **more)


@pytest.mark.parametrize("words", LISTS, ids=" ".join)
def test_a_list_is_a_table_or_json(cluster, words):
    table, as_json = run(cluster, *words), run(cluster, *words, "--json")
    if words == ["status"]:  # Other tests share the cluster, and some leave a health check behind.
        assert as_json.returncode == bool(json.loads(as_json.stdout)["checks"])
        assert table.returncode == ("No health check" not in table.stdout)
    else:
        assert table.returncode == as_json.returncode == 0, table.stderr + as_json.stderr
    assert all(line == line.rstrip() for line in table.stdout.splitlines())
    assert "\x1b" not in table.stdout
    json.loads(as_json.stdout)


@pytest.mark.parametrize(
    "words", [*LISTS, ["completion", "bash"], ["replication", "status", "--watch", "100ms"]], ids=" ".join
)
def test_a_closed_pipe_is_not_an_error(cluster, words):
    """If a closed pipe were an error, `meridian … | head -1` would fail in a script that uses `set -o pipefail`."""
    line = [cluster.program, *words, "--ready-file", str(cluster.ready_file)]
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        process.stdout.close()
        assert process.wait(30) == 0
        assert process.stderr.read() == ""


def test_metrics_are_described_and_named_as_prometheus_wants_them(cluster):
    for datacenter in cluster.datacenters.values():
        with urllib.request.urlopen(datacenter["rest"] + "/metrics") as response:
            assert response.headers["content-type"].startswith("text/plain; version=0.0.4")
            text = response.read().decode()
        kinds = dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE))
        described = set(re.findall(r"^# HELP (\S+) \S.*$", text, re.MULTILINE))
        assert described == set(kinds), described ^ set(kinds)
        assert all(name.endswith("_total") == (kind == "counter") for name, kind in kinds.items()), kinds
        samples = re.findall(r"^([a-z_]+)(\{.*\})? (\S+)$", text, re.MULTILINE)
        families = {re.sub("_(bucket|sum|count)$", "", name) if name not in kinds else name for name, _, _ in samples}
        assert families == set(kinds)
        for name, labels, value in samples:
            assert not name.endswith("_lag_seconds") or 0 <= float(value) < 3600, (name, labels, value)
        others = {f'{{source="{name}"}}' for name in cluster.datacenters if name != datacenter["name"]}
        assert {
            labels for name, labels, value in samples if name == "meridian_replication_link_up" and value == "1"
        } == others


def test_the_reference_names_every_metric_and_setting(cluster):
    with urllib.request.urlopen(cluster.datacenters["dc-a"]["rest"] + "/metrics") as response:
        metrics = re.findall(r"^# TYPE (\S+)", response.read().decode(), re.MULTILINE)
    written = (REFERENCE / "metrics.md").read_text()
    assert not [name for name in metrics if f"`{name}`" not in written]

    node = tomllib.loads((cluster.directory / "dev/dc-a/dc-a-1/node.toml").read_text())
    settings = [f"{section}.{key}" for section, keys in node.items() if isinstance(keys, dict) for key in keys]
    written = (REFERENCE / "configuration.md").read_text()
    assert settings and not [name for name in settings if f"`{name}`" not in written]


@pytest.mark.parametrize("silent", [2, 3])
def test_another_datacenter_is_queried_when_the_first_does_not_respond(cluster, tmp_path, silent):
    """`silent` is the number of datacenters that do not respond.

    The first of them refuses connections. The others accept connections but never send a response.
    """
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.socket()) for _ in range(silent)]
        for listener in listeners:
            listener.bind(("127.0.0.1", 0))
        for listener in listeners[1:]:
            listener.listen()
        ready = json.loads(cluster.ready_file.read_text())
        for datacenter, listener in zip(ready["datacenters"], listeners):
            datacenter["nodes"][0]["rest"] = f"http://127.0.0.1:{listener.getsockname()[1]}"
        changed = tmp_path / "ready.json"
        changed.write_text(json.dumps(ready))
        line = [cluster.program, "replication", "status", "--ready-file", str(changed)]
        # If no node responds within 2 s, the command waits 15 s more for a slow one.
        done = subprocess.run(line, capture_output=True, text=True, timeout=10 if silent == 2 else 25)
    if silent == 2:
        assert done.returncode == 0 and "(as seen by dc-c)" in done.stdout, done.stdout + done.stderr
        assert done.stderr.count("does not respond") == 1, done.stderr
    else:
        assert done.returncode == 2 and done.stderr.startswith("error: no node responds at http://"), done.stderr


def test_an_endpoint_of_the_default_development_cluster_needs_no_keys(cluster, tmp_path):
    (tmp_path / "meridian").mkdir()
    (tmp_path / "meridian" / "dev").symlink_to(cluster.directory / "dev")
    clean = {name: value for name, value in os.environ.items() if not name.startswith("MERIDIAN_")}

    def run_at(endpoint):
        line = [cluster.program, "status", "--endpoint", endpoint]
        return subprocess.run(
            line, capture_output=True, text=True, timeout=60, env=clean | {"XDG_DATA_HOME": str(tmp_path)}
        )

    known = run_at(cluster.datacenters["dc-b"]["rest"] + "/")
    assert known.returncode == 0 and "datacenter dc-b" in known.stdout, known.stderr
    other = run_at("http://127.0.0.1:1")
    assert other.returncode == 2 and "MERIDIAN_ACCESS_KEY" in other.stderr, other.stderr


def test_kms_keys_are_created_in_the_cluster_of_the_ready_file(cluster):
    directory = cluster.directory / "dev"
    line = [cluster.program, "kms", "create", "beside", "--ready-file", str(directory / "ready.json")]
    done = subprocess.run(line, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert "beside" in run(cluster, "kms", "list").stdout


@pytest.mark.parametrize(
    "words, named",
    [
        (["replication", "explain", "no-key"], "BUCKET/KEY"),
        (["replication", "wait", "--in", "dc-x"], "dc-a, dc-b, dc-c"),
        (["replication", "explain", "nowhere/key"], "nowhere"),
        (["volume", "show", "1"], "volume list"),
        (["node", "drain", "nobody"], "dc-a-1"),
        (["user", "show", "nobody"], "nobody"),
        (["bucket", "show", "nowhere"], "nowhere"),
        (["bucket", "create", "No_Bucket"], "No_Bucket"),
        (["status", "--endpoint", "127.0.0.1:9001"], "http://HOST:PORT"),
        (["kms", "list", "--dir", "/nowhere"], "/nowhere/ready.json"),
        (["kms", "rotate", "astray"], "kms list"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_an_error_is_one_line_that_names_its_cause(cluster, words, named):
    done = run(cluster, *words)
    assert done.returncode in (1, 2) and done.stdout == ""
    assert done.stderr.startswith("error: ") and done.stderr.count("\n") == 1 and named in done.stderr, done.stderr


def test_bucket_show_prints_the_name_of_the_owner(cluster):
    run(cluster, "user", "create", "cleo")
    run(cluster, "bucket", "create", "of-cleo", "--owner", "cleo")
    shown = run(cluster, "bucket", "show", "of-cleo")
    assert shown.stdout.splitlines()[1].split()[:2] == ["of-cleo", "cleo"], shown.stdout + shown.stderr
