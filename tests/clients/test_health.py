"""Health checks, and the disks that `node.toml` declares, on real processes (docs/design/health.md)."""

import json
import shutil
import signal
import subprocess
import time
import tomllib

import pytest
import requests
from nodes import Nodes, eventually, raises
from services import Provider, Vault, certificate


def checks(nodes):
    return {it["id"]: it for it in json.loads(nodes.cli("status", "--json", codes=(0, 1)))["checks"]}


def test_a_node_that_is_down_is_shown_in_another_datacenter_until_it_is_muted(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2, "--nodes", 3) as nodes:
        nodes.start()
        eventually(lambda: not checks(nodes))
        assert "No health check" in nodes.cli("status") and "PARTITION" in nodes.cli("status", "--details")
        nodes.kill("dc-b-3")
        found = eventually(lambda: (it := checks(nodes).get("node-down")) and it["since_unix_ms"] and it, 90)
        assert (found["datacenter"], found["subject"], found["severity"]) == ("dc-b", "dc-b-3", "warning")
        assert "next: start it" in nodes.cli("status", codes=(1,))
        there, rest = ["--endpoint", nodes.nodes["dc-b-1"]["rest"]], nodes.nodes["dc-b-2"]["rest"]
        metrics = lambda: requests.get(rest + "/metrics", timeout=60).text
        eventually(lambda: 'meridian_health_check{id="node-down",severity="warning"} 1' in metrics())
        assert "no check" in nodes.cli("health", "mute", "node-dawn", "--for", "1h", *there, codes=(1, 2))
        nodes.cli("health", "mute", "node-down", "--for", "1h", *there)
        eventually(lambda: all(it["muted_until_unix_ms"] for it in checks(nodes).values()))
        assert "muted   node-down (dc-b" in nodes.cli("status")
        events = json.loads(nodes.cli("health", "events", "--json", *there))
        assert [it["change"] for it in events if it["id"] == "node-down"] == ["raised", "muted"]


def test_a_node_has_its_declared_disks_before_its_first_object(tmp_path):
    declared = ["--disk", f"{tmp_path}/{{node}}-sdb=hdd", "--disk", f"{tmp_path}/{{node}}-sdc"]
    with Nodes(tmp_path, "--datacenters", 1, *declared) as nodes:
        (tmp_path / "dc-a-1-sdb").mkdir()
        start = [nodes.program, "node", "--config", nodes.home("dc-a-1") / "node.toml"]
        refused = subprocess.run(start, capture_output=True, text=True, timeout=60)
        assert refused.returncode and "dc-a-1-sdc: there is no such directory" in refused.stderr
        (tmp_path / "dc-a-1-sdc").mkdir()
        nodes.start()
        nodes.client().create_bucket(Bucket="files")
        nodes.client().put_object(Bucket="files", Key="k", Body=bytes(range(256)) * 400)
        disks = json.loads(nodes.cli("disk", "list", "--json"))["nodes"][0]["disks"]
        states = [("default", "drained"), ("hdd", "active"), ("default", "active")]
        assert [(it["type"], it["state"]) for it in disks] == states
        assert not list(nodes.home("dc-a-1").glob("data/volumes/*.data"))
        nodes.cli("disk", "remove", "dc-a-1", tmp_path / "dc-a-1-sdc")
        nodes.kill("dc-a-1")
        nodes.start()
        assert len(json.loads(nodes.cli("disk", "list", "--json"))["nodes"][0]["disks"]) == 2


def test_checks_of_nodes_end_with_their_causes(tmp_path, monkeypatch):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 3) as nodes:
        (tmp_path / "audit").mkdir()
        nodes.configure(f'[audit]\nfile = "{tmp_path}/audit/log"', "dc-a-1")
        nodes.start()
        nodes.cli("secrets", "rotate", "certificates", "--days", "20")
        with raises(nodes.directory, ["certificate-expires"]):
            nodes.cli("secrets", "rotate", "certificates")
        shutil.rmtree(tmp_path / "audit")
        nodes.client().create_bucket(Bucket="files")
        with raises(nodes.directory, ["audit-fails"]):
            (tmp_path / "audit").mkdir()
        nodes.kill("dc-a-3")
        with monkeypatch.context() as patch:
            patch.setenv("MERIDIAN_TEST_VERSION", "0.0.1")
            nodes.start("dc-a-3")
        with raises(nodes.directory, ["versions-differ"]):
            nodes.kill("dc-a-3")
            nodes.start("dc-a-3")


@pytest.mark.integration
def test_the_end_of_a_certificate_in_the_chain_for_clients_is_announced(tmp_path, monkeypatch):
    with Nodes(tmp_path, "--datacenters", 1, "--tls") as nodes:
        monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(nodes.directory / "ca/ca.pem"))
        nodes.start()
        eventually(lambda: not checks(nodes))
        home = nodes.home("dc-a-1")
        chain = home / tomllib.loads((home / "node.toml").read_text())["client_tls"]["certificate"]
        own = chain.read_text()
        chain.write_text(own + certificate(tmp_path / "short")[0].read_text())
        with raises(nodes.directory, ["certificate-expires"]):
            assert f"certificate 2 in {chain} expires in 47h" in checks(nodes)["certificate-expires"]["text"]
            metrics = requests.get(nodes.nodes["dc-a-1"]["rest"] + "/metrics", timeout=60).text
            expiry = metrics.split("\nmeridian_client_certificate_expiry_seconds ")[1].split()[0]
            assert float(expiry) - time.time() == pytest.approx(2 * 86400, abs=600)
            chain.write_text(own)


@pytest.mark.integration
def test_checks_of_services_end_when_they_respond_again(tmp_path):
    with (
        Nodes(tmp_path, "--datacenters", 1) as nodes,
        Vault(nodes.spare_port) as vault,
        Provider(nodes.spare_port + 3) as oidc,
    ):
        eventually(lambda: vault.send("POST", "sys/mounts/transit", type="transit").ok)
        kms = f'[kms]\nurl = "{vault.url}/transit"\ntoken = "kms_token"'
        nodes.configure(kms, kms_token=vault.token("encrypt", "decrypt"))
        nodes.start()
        nodes.cli("sso", "add", oidc.url, "--client", "app", "--groups-claim", "groups")
        for server in (vault, oidc):
            server.process.send_signal(signal.SIGSTOP)
        with raises(nodes.directory, ["kms-fails", "sign-on-fails"]):
            for server in (vault, oidc):
                server.process.send_signal(signal.SIGCONT)
