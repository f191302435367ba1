"""Faults of real processes, as a real Prometheus with the shipped rules reports them (docs/design/health.md)."""

import json
import os
import shutil
from pathlib import Path

import pytest
import requests
from nodes import Nodes, eventually
from services import Directory, Provider, Server, Vault

pytestmark = [pytest.mark.slow, pytest.mark.integration]
RULES = Path(__file__).parents[2] / "docs/monitoring/alerts.yml"
# A warning fires after five minutes.
FIRES_WITHIN_S = 480


class Prometheus(Server):
    def __init__(self, port, directory, nodes):
        if not shutil.which("prometheus"):
            pytest.skip("prometheus is not installed")
        targets = [
            {"targets": [node["rest"].removeprefix("http://")], "labels": {"datacenter": name.rsplit("-", 1)[0]}}
            for name, node in nodes.nodes.items()
        ]
        config = {
            "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
            "rule_files": [str(RULES)],
            "scrape_configs": [{"job_name": "meridian", "static_configs": targets}],
        }
        (directory / "prometheus.yml").write_text(json.dumps(config))
        options = [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/series"]
        super().__init__(port, ["prometheus", *options, f"--web.listen-address=127.0.0.1:{port}", "--log.level=error"])

    def checks(self, *states):
        """The datacenter and the id of each health check whose alert is in one of these states."""
        alerts = requests.get(f"http://127.0.0.1:{self.port}/api/v1/alerts", timeout=30).json()["data"]["alerts"]
        alerts = [it for it in alerts if it["state"] in states and "Health" in it["labels"]["alertname"]]
        assert all(it["labels"]["id"] in it["annotations"]["summary"] for it in alerts)
        return {(it["labels"]["datacenter"], it["labels"]["id"]) for it in alerts}

    def wait(self, datacenter, *ids):
        wanted = {(datacenter, it) for it in ids}
        try:
            eventually(lambda: wanted <= self.checks("firing"), FIRES_WITHIN_S)
        except AssertionError:
            pytest.fail(f"no alert for {wanted - self.checks('firing')}; pending are {self.checks('pending')}")


def test_each_of_ten_faults_raises_an_alert_that_names_it(tmp_path):
    with (
        Nodes(tmp_path, "--datacenters", 2, "--nodes", 3) as nodes,
        Vault(nodes.spare_port) as vault,
        Directory(nodes.spare_port + 2, tmp_path / "ldap") as ldap,
        Provider(nodes.spare_port + 3) as oidc,
        Prometheus(nodes.spare_port + 4, tmp_path, nodes) as prometheus,
    ):
        eventually(lambda: vault.send("POST", "sys/mounts/transit", type="transit").ok)
        kms = f'[kms]\nurl = "{vault.url}/transit"\ntoken = "kms_token"'
        nodes.configure(kms, kms_token=vault.token("encrypt", "decrypt"))
        ldap.configure(nodes)
        (tmp_path / "audit").mkdir()
        nodes.configure(f'[audit]\nfile = "{tmp_path}/audit/log"', "dc-a-1")
        nodes.configure('[[webhook]]\nname = "hook"\nurl = "http://127.0.0.1:1/"')
        nodes.start()
        nodes.cli("sso", "add", oidc.url, "--client", "app", "--groups-claim", "groups")
        s3, marker = nodes.client(), os.urandom(100_000)
        s3.create_bucket(Bucket="files")
        nodes.cli("bucket", "create", "single", "--replication", "000")
        s3.put_object(Bucket="single", Key="k", Body=marker)
        (tmp_path / "disk").mkdir()
        nodes.cli("disk", "add", "dc-a-2", tmp_path / "disk")
        nodes.settle()
        eventually(lambda: "No health check" in nodes.cli("status", codes=(0, 1)))
        eventually(lambda: not prometheus.checks("firing", "pending"))

        nodes.cli("secrets", "rotate", "certificates", "--days", "20")
        for server in (vault, ldap, oidc):
            server.process.kill()
        shutil.rmtree(tmp_path / "audit")
        rule = {"QueueArn": "arn:meridian:sqs::hook:webhook", "Events": ["s3:ObjectCreated:*"]}
        rules = {"QueueConfigurations": [rule]}
        s3.put_bucket_notification_configuration(
            Bucket="files", NotificationConfiguration=rules, SkipDestinationValidation=True
        )
        s3.put_object(Bucket="files", Key="k")
        (path,) = [it for it in nodes.directory.glob("*/*/data/volumes/*.data") if marker[:64] in it.read_bytes()]
        with open(path, "r+b") as file:
            os.pwrite(file.fileno(), bytes(64), file.read().index(marker[:64]))
        nodes.cli("replication", "verify", "--now", "--bytes", codes=(1,))
        shutil.rmtree(tmp_path / "disk")
        nodes.kill("dc-b-3")
        prometheus.wait("dc-a", "certificate-expires", "kms-fails", "sign-on-fails", "audit-fails")
        prometheus.wait("dc-a", "webhook-fails", "events-undelivered", "data-damaged", "disk-failed")
        prometheus.wait("dc-b", "node-down")
        status = nodes.cli("status", codes=(1,))
        assert "LDAP" in status and oidc.url in status and "audit trail" in status

        nodes.kill("dc-b-2")
        prometheus.wait("dc-b", "group-unavailable")
        nodes.kill("dc-b-1")
        prometheus.wait("dc-a", "datacenter-unreachable")
