"""The alert rules and the dashboard of docs/monitoring, checked with promtool and with the metrics of a real cluster.

Only test_alerts.py starts Prometheus itself, because alerts take minutes to fire. Here, one scrape is recorded and
given to `promtool test rules`, as if the cluster had stayed in that state for an hour.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from conftest import READY_DEADLINE_S, free_ports
from nodes import raises

ROOT = Path(__file__).parents[2]
MONITORING = ROOT / "docs/monitoring"
DATACENTERS = ["dc-a", "dc-b", "dc-c"]
SAMPLE = re.compile(r"^(meridian_[a-z_]+)(?:\{(.*)\})? (\S+)$", re.MULTILINE)
NAME = re.compile(r"\bmeridian_[a-z_]+")


def promtool(*words, cwd=MONITORING):
    program = shutil.which("promtool")
    if not program:
        pytest.skip("promtool is not installed")
    done = subprocess.run([program, *map(str, words)], cwd=cwd, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def panels():
    return [
        panel for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"] if panel["type"] != "row"
    ]


def expressions():
    """The title and the query of each panel, with the values that Grafana would fill in."""
    for panel in panels():
        for target in panel["targets"]:
            yield panel["title"], target["expr"].replace("$datacenter", ".*").replace("$__rate_interval", "5m")


class Separate:
    """A cluster with one process for each datacenter, so that a single datacenter can be stopped."""

    def __init__(self, directory, disks=None):
        """`disks` maps datacenter names to mount points. Each of these datacenters stores its data there."""
        self.disks = disks or {}
        self.program = os.environ.get("MERIDIAN_BIN") or shutil.which("meridian")
        self.directory, base = directory, free_ports()
        words = ["init", "--dir", directory, "--port-base", base, "--partitions", 2]
        subprocess.run([self.program, *map(str, words)], check=True, capture_output=True)
        self.rest = {name: f"http://127.0.0.1:{base + 100 * place + 1}" for place, name in enumerate(DATACENTERS)}
        self.processes = {}
        for name in DATACENTERS:
            config = directory / name / f"{name}-1/node.toml"
            text = config.read_text().replace("[rest]", "[rest]\nbucket_metrics = true")
            config.write_text(text.replace("[node]", f'[node]\nsmart_reports = "{directory}/smart"'))
            with open(directory / f"{name}.log", "wb") as log:
                env = os.environ | ({"MERIDIAN_DATA": str(self.disks[name] / "data")} if name in self.disks else {})
                line = [self.program, "node", "--config", config]
                self.processes[name] = subprocess.Popen(line, stdout=log, stderr=log, env=env)
        self.wait("all nodes are ready", lambda: all(self.get(name, "/readyz") is not None for name in DATACENTERS))

    def wait(self, what, is_true):
        deadline = time.monotonic() + READY_DEADLINE_S
        while not is_true():
            assert time.monotonic() < deadline, f"timed out waiting until {what}"
            time.sleep(0.1)

    def get(self, datacenter, path):
        """Returns the response body, or None if the node is unreachable or responds with an error."""
        try:
            with urllib.request.urlopen(self.rest[datacenter] + path, timeout=10) as response:
                return response.read().decode()
        except (urllib.error.URLError, OSError):
            return None

    def cli(self, *words):
        """Runs a `meridian` command, with retries.

        A new cluster refuses some commands until it knows which release every datacenter runs.
        """
        line = [self.program, *words, "--ready-file", str(self.directory / "ready.json")]
        self.wait(
            " ".join(words) + " succeeds",
            lambda: subprocess.run(line, capture_output=True, timeout=120).returncode == 0,
        )

    def report_smart(self, passed):
        """Runs the packaged script for the drive nvme9n1, with a stand-in for smartctl."""
        log = {"critical_warning": 0 if passed else 4, "percentage_used": 3 if passed else 104, "media_errors": 0}
        output = json.dumps({"smart_status": {"passed": passed}, "nvme_smart_health_information_log": log})
        (self.directory / "smartctl").write_text(f"#!/bin/sh\necho '{output}'\nexit {0 if passed else 8}\n")
        (self.directory / "smartctl").chmod(0o755)
        line = [ROOT / "compose/packages/smart-reports", self.directory / "smart", "nvme9n1"]
        subprocess.run(line, check=True, env=os.environ | {"PATH": f"{self.directory}:{os.environ['PATH']}"})

    def scrape(self):
        """Returns the current value of every series. As in Prometheus, each series gets the labels of its target."""
        series = {}
        for name in DATACENTERS:
            target = f'datacenter="{name}",instance="{name}-1",job="meridian"'
            text = self.get(name, "/metrics")
            series[f"up{{{target}}}"] = "0" if text is None else "1"
            for metric, labels, value in SAMPLE.findall(text or ""):
                series[f"{metric}{{{target}{',' + labels if labels else ''}}}"] = value
        # Report the shared disk of this machine as empty, so that its real usage can't raise a disk alert.
        shared = [f'meridian_disk_size_bytes{{datacenter="{name}"' for name in DATACENTERS if name not in self.disks]
        sizes = {name: value for name, value in series.items() if name.startswith(tuple(shared))}
        series.update({name.replace("_size_", "_free_"): value for name, value in sizes.items()})
        return series

    @contextlib.contextmanager
    def cut(self, name):
        """Disconnects the datacenter `name` with `meridian drill`. All nodes keep running.

        Yields a scrape that was taken while the datacenter was disconnected.
        """
        self.cli("replication", "status")  # retried until all links work, which a drill requires
        words = ["drill", "--lose", name, "--for", "10m", "--force", "--dir", self.directory]
        line = [self.program, *map(str, words), "--ready-file", str(self.directory / "ready.json")]
        drill = subprocess.Popen(line, stdout=subprocess.DEVNULL)
        try:
            yield self.scrape_with_links_down(4)
        finally:
            drill.send_signal(signal.SIGINT)
            drill.wait(READY_DEADLINE_S)

    def scrape_with_links_down(self, count):
        """Returns the first scrape in which exactly `count` links are down.

        A later scrape may show a different number, because disconnected datacenters try to relay through a third one.
        """
        series = {}

        def has_count():
            series.clear()
            series.update(self.scrape())
            links = [value for name, value in series.items() if name.startswith("meridian_replication_link_up")]
            return (len(links), links.count("0")) == (6, count)

        self.wait(f"{count} links are down", has_count)
        return series

    def stop(self, name):
        process = self.processes.pop(name)
        process.send_signal(signal.SIGKILL)
        process.wait()


@pytest.fixture(scope="module")
def separate(tmp_path_factory):
    """A `Separate` cluster. If this machine allows mounting a tmpfs, dc-b stores its data on a small tmpfs."""
    disk = tmp_path_factory.mktemp("disk")
    with contextlib.ExitStack() as stack:
        has_disk = (
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", disk], capture_output=True).returncode
            == 0
        )
        if has_disk:
            stack.callback(subprocess.run, ["umount", "--lazy", disk])
        cluster = Separate(tmp_path_factory.mktemp("monitoring") / "cluster", {"dc-b": disk} if has_disk else {})
        stack.callback(lambda: [cluster.stop(name) for name in list(cluster.processes)])
        yield cluster


@pytest.fixture(scope="module")
def healthy(separate):
    """The metrics of a cluster without problems, after all series have appeared."""
    separate.report_smart(passed=True)
    (separate.directory / "nvme").mkdir()
    separate.cli("disk", "add", "dc-a-1", str(separate.directory / "nvme"), "--device", "nvme9n1")
    separate.cli("bucket", "create", "limited")
    separate.cli("bucket", "set", "limited", "--quota", "1GiB")
    separate.cli("replication", "wait", "--until", "now", "--in", ",".join(DATACENTERS), "--timeout", "60s")
    seen = {}

    def is_complete():
        seen.update(separate.scrape())
        names = {series.partition("{")[0] for series in seen}
        links = [value for series, value in seen.items() if series.startswith("meridian_replication_link_up")]
        # A node omits these metrics until it knows their values, so wait for them.
        late = {"bucket_quota_bytes", "clock_offset_seconds", "replication_durable_lag_seconds", "data_disk_defects"}
        return links == ["1"] * 6 and {f"meridian_{name}" for name in late} <= names

    separate.wait("the metrics are complete", is_complete)
    return seen


def evaluate(tmp_path, series, expressions):
    """Checks each (query, expected samples) pair of `expressions` against series that stay constant for an hour."""
    test = {
        "input_series": [{"series": name, "values": f"{value}+0x60"} for name, value in series.items()],
        "interval": "1m",
        "promql_expr_test": [
            {"expr": query, "eval_time": "1h", "exp_samples": samples} for query, samples in expressions
        ],
    }
    rules = {"rule_files": [str(MONITORING / "alerts.yml")], "evaluation_interval": "1m", "tests": [test]}
    # promtool expects YAML, and JSON is valid YAML.
    path = tmp_path / "recorded.json"
    path.write_text(json.dumps(rules))
    promtool("test", "rules", path)


@pytest.mark.integration
def test_the_rules_are_valid_and_fire_when_they_should():
    assert "SUCCESS" in promtool("check", "rules", "alerts.yml")
    assert "SUCCESS" in promtool("test", "rules", "alerts.test.yml")


@pytest.mark.integration
def test_the_example_configuration_is_valid(tmp_path):
    for name in ("prometheus.yml", "alerts.yml"):
        text = (MONITORING / name).read_text()
        (tmp_path / name).write_text(text.replace("/etc/prometheus/meridian-ca.pem", str(tmp_path / "ca.pem")))
    (tmp_path / "ca.pem").touch()
    promtool("check", "config", "prometheus.yml", cwd=tmp_path)


def test_every_alert_has_a_test_and_a_runbook_that_exists():
    rules, tests = (MONITORING / "alerts.yml").read_text(), (MONITORING / "alerts.test.yml").read_text()
    alerts, runbooks = re.findall(r"- alert: (\w+)", rules), re.findall(r"runbook: (\S+)", rules)
    assert len(alerts) == len(set(alerts)) == len(runbooks) > 0
    assert not [alert for alert in alerts if alert not in tests]
    from test_documents import anchors

    for runbook in runbooks:
        page, _, section = runbook.partition("#")
        assert section in anchors(ROOT / page), runbook


def test_every_metric_of_the_rules_and_the_dashboard_exists(healthy):
    known = {series.partition("{")[0] for series in healthy}
    known.add("meridian_client_certificate_expiry_seconds")  # Only with TLS for clients: test_health.py reads it.
    rules = re.findall(r"^ +expr: (\|\n(?: {10}.*\n)+|.*)", (MONITORING / "alerts.yml").read_text(), re.MULTILINE)
    named = {name for text in [*rules, *(query for _, query in expressions())] for name in NAME.findall(text)}
    assert len(named) > 20 and not named - known, named - known


@pytest.mark.integration
def test_every_panel_shows_something(healthy, tmp_path):
    """Every query of the dashboard must return a series. An empty result means that the query uses wrong labels.

    No request has failed yet, so filters for 5xx responses are changed to match any status.
    """
    shown = [f"count({query}) > bool 0".replace('status=~"5.."', 'status=~"..."') for _, query in expressions()]
    evaluate(tmp_path, healthy, [(query, [{"labels": "{}", "value": 1}]) for query in shown])


def assert_firing(tmp_path, series, expected):
    """Checks the number of firing alerts per name. Ignores lag alerts, which depend on the machine's speed."""
    samples = [{"labels": f'{{alertname="{name}"}}', "value": count} for name, count in expected.items()]
    firing = (
        'count by (alertname) (ALERTS{alertstate="firing",alertname!~"MeridianReplicationBehind|MeridianWritesAtRisk"})'
    )
    evaluate(tmp_path, series, [(firing, samples)])


@pytest.mark.integration
def test_a_drive_that_predicts_its_failure_raises_alerts_and_is_drained(separate, healthy, tmp_path):
    def is_drained():
        line = [separate.program, "disk", "list", "--json", "--ready-file", separate.directory / "ready.json"]
        disks = json.loads(subprocess.run(line, capture_output=True, timeout=120).stdout)["nodes"][0]["disks"]
        return any(disk["state"] == "drained" and "SMART" in disk["reason"] for disk in disks)

    def predictions():
        return [value for series, value in separate.scrape().items() if "predicts_failure" in series]

    assert not is_drained()
    separate.report_smart(passed=False)
    separate.wait("the disk is drained", lambda: is_drained() and predictions() == ["1"])
    assert_firing(tmp_path, separate.scrape(), {"MeridianDiskPredictsFailure": 1, "MeridianDiskWornOut": 1})
    with raises(separate.directory, ["disk-failing"]):
        separate.cli("disk", "remove", "dc-a-1", str(separate.directory / "nvme"))
    separate.wait("its metrics are gone", lambda: not predictions())


@pytest.mark.integration
def test_a_healthy_cluster_raises_no_alert(healthy, tmp_path):
    evaluate(tmp_path, healthy, [("ALERTS", [])])


@pytest.mark.integration
def test_alerts_fire_while_links_are_cut(separate, healthy, tmp_path):
    with separate.cut("dc-c") as series:
        assert_firing(tmp_path, series, {"MeridianLinkDown": 4})
    assert_firing(tmp_path, separate.scrape_with_links_down(0), {})


@pytest.mark.integration
def test_a_full_disk_raises_alerts_until_it_has_room(separate, healthy, tmp_path):
    disk = separate.disks.get("dc-b") or pytest.skip("no file system can be mounted")

    def has_alerts(expected):
        metrics = dict(re.findall(r"^meridian_disk_(\w+) (\S+)$", separate.get("dc-b", "/metrics"), re.MULTILINE))
        is_nearly_full = float(metrics["free_bytes"]) < float(metrics["size_bytes"]) / 10
        return (metrics["full"] != "0", is_nearly_full) == (expected, expected)

    with open(disk / "filler", "wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(disk).free - (80 << 20))
    separate.wait("the full disk is noticed", lambda: has_alerts(True))
    series = separate.scrape()
    with raises(separate.directory, ["metadata-disk-full"]):
        (disk / "filler").unlink()
    firing = 'count by (alertname, datacenter) (ALERTS{alertstate="firing",alertname=~"MeridianDisk.*"})'
    labels = [f'{{alertname="{name}",datacenter="dc-b"}}' for name in ("MeridianDiskFull", "MeridianDiskNearlyFull")]
    evaluate(tmp_path, series, [(firing, [{"labels": each, "value": 1} for each in labels])])
    separate.wait("the disk has room", lambda: has_alerts(False))
    assert_firing(tmp_path, separate.scrape_with_links_down(0), {})


@pytest.mark.integration
def test_a_stopped_datacenter_raises_alerts(separate, healthy, tmp_path):
    separate.stop("dc-c")

    def is_noticed():
        metrics = [separate.get(name, "/metrics") or "" for name in ("dc-a", "dc-b")]
        return all('meridian_replication_link_up{source="dc-c"} 0' in text for text in metrics)

    separate.wait("the others notice that dc-c is gone", is_noticed)
    assert_firing(
        tmp_path, separate.scrape(), {"MeridianDatacenterDown": 1, "MeridianNodeDown": 1, "MeridianLinkDown": 2}
    )
