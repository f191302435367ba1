"""Virtual disks with late requests, reused names, full quotas and the nodes of another datacenter."""

import contextlib
import http.server
import signal
import subprocess
import threading

import pytest
import requests
from conftest import fresh_name
from nodes import Nodes, eventually
from vdisks import DEADLINE_S, Vdisks


@pytest.fixture(scope="class")
def nodes(request, tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("attacks"), "--datacenters", request.cls.datacenters, "--nodes", 3) as nodes:
        nodes.start()
        yield nodes


@pytest.fixture
def vdisks(nodes, tmp_path):
    with Vdisks(nodes.directory / "ready.json", tmp_path) as vdisks:
        yield vdisks


@pytest.fixture
def disk(vdisks):
    return vdisks.run("create", fresh_name(), "--size", "64MiB")["name"]


@pytest.fixture
def relay(nodes):
    """Options that send a command through a relay, and a function that delivers its changes once more."""
    changes = []

    def deliver(method, path, headers, body):
        return requests.request(method, nodes.nodes["dc-a-1"]["rest"] + path, headers=headers, data=body, timeout=60)

    class Relay(http.server.BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            request = (self.command, self.path, dict(self.headers), body)
            if self.command != "GET":
                changes.append(request)
            response = deliver(*request)
            self.send_response_only(response.status_code)
            self.end_headers()
            self.wfile.write(response.content)

        do_GET = do_POST = do_DELETE = forward

    def deliver_again():
        assert changes and all(deliver(*request).status_code != 403 for request in changes)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Relay) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield ("--endpoint", f"http://127.0.0.1:{server.server_port}"), deliver_again
        server.shutdown()


def use(vdisks, disk, *commands, options=()):
    attached = vdisks.attach(disk, *options)
    attached.io(*commands)
    attached.stop()


class TestOneDatacenter:
    datacenters = 1

    def test_a_late_restore_keeps_later_writes(self, vdisks, disk, relay):
        options, deliver_again = relay
        vdisks.run("snapshot", "create", disk, "empty")
        vdisks.run("restore", disk, "--to", "empty", *options)
        use(vdisks, disk, "write -P 1 0 4k")
        deliver_again()
        use(vdisks, disk, "read -P 1 0 4k")

    def test_a_late_attach_or_detach_fences_no_host(self, nodes, vdisks, disk, relay):
        options, deliver_again = relay
        vdisks.run("detach", disk, *options)
        attached = vdisks.attach(disk, *options, "--s3", nodes.nodes["dc-a-1"]["s3"])
        deliver_again()
        attached.io("write -P 1 0 4k")

    def test_a_late_delete_spares_a_newer_disk(self, vdisks, disk, relay):
        options, deliver_again = relay
        vdisks.run("delete", disk, *options)
        vdisks.run("create", disk, "--size", "1MiB")
        deliver_again()
        assert vdisks.run("show", disk)["state"] == "detached"

    def test_an_old_clone_is_not_reported_as_a_new_one(self, vdisks, disk):
        vdisks.run("clone", disk, "backup")
        use(vdisks, disk, "write -P 1 0 4k")
        assert "exists" in vdisks.fails("clone", disk, "backup")

    def test_a_reader_never_continues_in_another_snapshot_of_the_name(self, vdisks, disk):
        writer = vdisks.attach(disk)
        writer.io("write -P 1 0 2M")
        vdisks.run("snapshot", "create", disk, "nightly")
        reader = vdisks.attach(disk, "--snapshot", "nightly")
        writer.io("write -P 2 0 2M")
        eventually(lambda: vdisks.run("show", disk)["used"] < 3 << 20)
        vdisks.run("snapshot", "delete", disk, "nightly")
        vdisks.run("snapshot", "create", disk, "nightly")
        assert "Input/output error" in reader.io("read -P 1 0 2M", succeeds=False)

    def test_a_disk_is_attached_and_trimmed_at_a_full_quota(self, nodes, vdisks, disk):
        use(vdisks, disk, "write -P 1 0 2M")
        nodes.cli("bucket", "set", vdisks.run("show", disk)["bucket"], "--quota", "2MiB")
        use(vdisks, disk, "read -P 1 0 2M", "discard 0 2M", "write -P 2 0 1M")


@contextlib.contextmanager
def cut_off(nodes, datacenter):
    words = ["drill", "--lose", datacenter, "--for", "10m", "--force", "--dir", nodes.directory]
    drill = subprocess.Popen([nodes.program, *words, "--ready-file", nodes.directory / "ready.json"])

    def is_cut():
        assert drill.poll() is None
        wait = ["replication", "wait", "--until", "now", "--in", "dc-a,dc-b", "--timeout", "5s"]
        return subprocess.run([nodes.program, *wait, "--ready-file", nodes.directory / "ready.json"]).returncode != 0

    try:
        eventually(is_cut)
        yield
    finally:
        drill.send_signal(signal.SIGINT)
        drill.wait(DEADLINE_S)


@pytest.mark.slow
class TestTwoDatacenters:
    datacenters = 2

    def test_a_host_never_continues_the_log_of_a_datacenter_that_is_behind(self, nodes, vdisks):
        vdisks.run("create", "split", "--size", "64MiB", "--failover", "dc-b")
        use(vdisks, "split", "write -P 1 0 4k")
        nodes.settle()
        near, far = (nodes.nodes[name]["s3"] for name in ("dc-a-1", "dc-b-1"))
        with cut_off(nodes, "dc-b"):
            use(vdisks, "split", "write -P 2 0 4k")
            for addresses in (f"{near},{far}", f"{far},{near}"):
                vdisks.attach("split", "--s3", addresses).stop()
            use(vdisks, "split", "read -P 2 0 4k")

    def test_disks_outlive_their_failover_datacenter(self, nodes, vdisks, tmp_path):
        """It destroys dc-b, so it is the last test."""
        nodes.settle()
        vdisks.run("create", "plain", "--size", "64MiB", "--failover", "dc-b")
        vdisks.run("create", "exact", "--size", "64MiB", "--failover", "dc-b", "--remote-ack")
        attached = vdisks.attach("exact")
        attached.io("write -P 1 0 4k")
        for number in "123":
            nodes.kill(f"dc-b-{number}")
        eventually(lambda: nodes.admin("POST", "datacenters/give-up", {"name": "dc-b", "also_lost": ["dc-b"]}).ok)
        nodes.cli("dc", "forget", "dc-b", "--lost", "--report", tmp_path / "lost")
        use(vdisks, "plain", "write -P 2 0 4k")
        attached.io("write -P 2 4k 4k")
        attached.stop()
        use(vdisks, "exact", "read -P 1 0 4k", "read -P 2 4k 4k", "write -P 3 0 4k")
        assert not vdisks.run("show", "exact")["remote_ack"]
