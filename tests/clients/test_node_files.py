"""The files that a `node.toml` names: `node check` reads them, and new nodes get them."""

import json
import shutil
import subprocess

import pytest
from nodes import Nodes

SECTIONS = """
[[client_tls.further]]
certificate = "other/cert.pem"
key = "other/key.pem"
[traces]
endpoint = "https://127.0.0.1:1"
ca = "traces.pem"
[monitoring]
token = "monitoring_token"
[kms]
url = "https://127.0.0.1:1/v1/transit"
token = "kms_token"
ca = "kms.pem"
[oidc]
ca = "../oidc.pem"
[ldap]
urls = ["ldaps://127.0.0.1:1"]
ca = "ldap.pem"
bind_dn = "cn=root"
bind_password = "ldap_password"
user_base = "dc=example"
group_base = "dc=example"
[[webhook]]
name = "web"
url = "https://127.0.0.1:1/"
header = "web_header"
ca = "web.pem"
[[webhook]]
name = "queue"
url = "nats://127.0.0.1:1/events"
credentials = "queue_credentials"
"""
SECRETS = ["monitoring_token", "kms_token", "ldap_password", "web_header", "queue_credentials"]
AUTHORITIES = ["traces.pem", "kms.pem", "../oidc.pem", "ldap.pem", "web.pem"]
FILES = [*SECRETS, *AUTHORITIES, "other/cert.pem", "other/key.pem"]


@pytest.fixture
def nodes(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--tls") as nodes:
        nodes.configure(SECTIONS, **dict.fromkeys(SECRETS, "name: 0123456789abcdef"))
        home = nodes.home("dc-a-1")
        shutil.copytree(home / "client-tls", home / "other")
        for name in AUTHORITIES:
            shutil.copy(home / "tls/ca.pem", home / name)
        yield nodes


def check(nodes, name, code=0):
    return nodes.cli("node", "check", "--config", nodes.home(name) / "node.toml", codes=(code,))


def test_the_check_misses_no_file_and_changes_nothing(nodes):
    before = sorted(nodes.directory.rglob("*"))
    assert "are valid" in check(nodes, "dc-a-1")
    for name in [*FILES, "secrets.toml", "tls/node.key", "client-tls/cert.pem"]:
        path = nodes.home("dc-a-1") / name
        away = path.rename(path.with_suffix(".away"))
        assert path.name in check(nodes, "dc-a-1", 2)
        away.rename(path)
    assert sorted(nodes.directory.rglob("*")) == before
    nodes.configure('[access_log]\nfile = "missing/log"')
    assert "access_log.file" in check(nodes, "dc-a-1", 2)


def test_new_nodes_and_datacenters_get_the_files(nodes, monkeypatch):
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(nodes.directory / "ca/ca.pem"))
    nodes.start()
    nodes.cli("node", "add", "dc-a-2")
    nodes.cli("dc", "add", "dc-b")
    for name in ["dc-a-2", "dc-b-1"]:
        assert "are valid" in check(nodes, name)
        assert all((nodes.home(name) / file).exists() for file in FILES)


def test_one_command_ends_the_secrets_of_a_removed_node(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 4) as nodes:
        nodes.start()
        nodes.cli("node", "remove", "dc-a-4")
        nodes.kill("dc-a-4")
        words = [nodes.program, "secrets", "show-admin", "--json", "--config", nodes.home("dc-a-4") / "node.toml"]
        found = json.loads(subprocess.check_output(words))
        keys = (found["access_key"], found["secret_key"])
        assert nodes.admin("GET", "status", keys=keys).ok
        versions = json.loads(nodes.cli("secrets", "rotate", "all", "--json"))["versions"]
        assert [nodes.admin("GET", "status", keys=keys, node=f"dc-a-{at}").status_code for at in (1, 2, 3)] == [403] * 3
        states = sorted((it["kind"], it["state"]) for it in versions if it["kind"] != "admin")
        assert [state for _, state in states] == ["accepted", "used", "ended", "used"], states
