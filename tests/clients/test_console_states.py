"""Looks at every page of the console while the cluster is healthy, has a failed disk, has a full site, and is cut.

Each look checks both colour schemes at the widths of a desktop and a phone. With SCREENSHOTS=DIRECTORY, each is also
saved there; docs/images has some of these pictures.
"""

import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import threading
from pathlib import Path

import pytest
from nodes import Nodes, eventually
from test_console import SOURCES, Console, browser, expect  # noqa: F401

# The words that are spread over two lines. Only long names and commands may be.
BROKEN_WORDS = r"""() => {
    const [texts, range, broken] = [document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), new Range(), []];
    while (texts.nextNode()) {
        for (const word of texts.currentNode.data.matchAll(/[\p{L}\d]{2,14}/gu)) {
            const run = texts.currentNode.data.split(/\s/).find((it) => it.includes(word[0]));
            if (run.length > 14 && texts.currentNode.parentElement.closest(".name, code, h1")) continue;
            range.setStart(texts.currentNode, word.index);
            range.setEnd(texts.currentNode, word.index + word[0].length);
            if (new Set([...range.getClientRects()].map((box) => box.top)).size > 1) broken.push(word[0]);
        }
    }
    return broken;
}"""
NOTE_CLICKABLES = """
    const listen = Element.prototype.addEventListener;
    Element.prototype.addEventListener = function (type, ...rest) {
        if (type === "click") this.isClickable = true;
        listen.call(this, type, ...rest);
    };"""
# Charts only show values, and an empty bar of the timeline has the same moment as its neighbours.
MOUSE_ONLY = """() => [...document.querySelectorAll("body *")]
    .filter((it) => it.isClickable && it.tabIndex < 0 && !it.closest(".plot, .timeline"))
    .map((it) => it.outerHTML.slice(0, 100))"""
VIOLATIONS = """async () => (await axe.run({ resultTypes: ["violations"], preload: false })).violations
    .filter((it) => ["serious", "critical"].includes(it.impact))
    .map((it) => [it.id, it.nodes[0].html, it.nodes[0].failureSummary])"""


class Scene:
    """Three datacenters of two nodes with two disks each, a client that keeps them busy, and a console in dc-a."""

    def __init__(self, nodes, disks, one):
        self.nodes, self.disks, self.one = nodes, disks, one

    def pages(self, node, with_data):
        """The address of each page, and a text that it shows once it has loaded."""
        datacenter = node[:4]
        of_cluster = {
            "overview": (["overview"], "Latency"),
            "replication": (["replication"], "dc-a → dc-b"),
            "protection": (["protection"], "STANDARD"),
            "infrastructure": (["infrastructure", datacenter], "Add a datacenter"),
            "node": (["node", datacenter, node], "Add a disk"),
            "disk": (["disk", datacenter, node, self.disks / node / "one"], "smartctl"),
            "jobs": (["jobs"], "lifecycle"),
        }
        of_data = {
            "storage": (["storage"], "STANDARD"),
            "buckets": (["objects"], "photos"),
            "folder": (["objects", "photos"], "beach.jpg"),
            "object": (["object", "photos", "beach.jpg"], "Where it is"),
            "bucket": (["bucket", "photos"], "Loss budget"),
            "history": (["history", "photos"], "A bar is"),
            "vdisks": (["vdisks"], "boot"),
            "vdisk": (["vdisks", "boot"], "Attach it"),
            "access": (["access"], "readers"),
            "user": (["access", "ann"], "Set policy"),
            "group": (["access", "readers", "group"], "Members"),
        }
        return of_cluster | of_data if with_data or os.environ.get("SCREENSHOTS") else of_cluster

    def look(self, name):
        page, faults = self.one.page, []
        for width, scheme in itertools.product([390, 1440], ["dark", "light"]):
            page.set_viewport_size({"width": width, "height": 900})
            page.emulate_media(color_scheme=scheme)
            expect(page.locator("html")).to_have_attribute("data-theme", scheme)
            page.evaluate("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")
            if (width, scheme) in [(390, "dark"), (1440, "light")]:
                found = page.evaluate(VIOLATIONS) + page.evaluate(BROKEN_WORDS) + page.evaluate(MOUSE_ONLY)
                found += ["too wide"] * (page.evaluate("document.documentElement.scrollWidth") > width)
                faults += [(name, width, fault) for fault in found]
            if directory := os.environ.get("SCREENSHOTS"):
                page.screenshot(path=Path(directory) / f"{name}-{width}-{scheme}.png", full_page=True)
        return faults

    def look_at_all(self, state, node="dc-a-1", not_green=(), with_data=False):
        faults = []
        for name, (path, text) in self.pages(node, with_data).items():
            self.one.go(*path)
            expect(self.one.page.get_by_role("main")).to_contain_text(text)
            expect(self.one.page.locator(".loading")).to_have_count(0)
            if name in not_green:
                expect(self.one.page.locator(".headline").first).to_have_class(re.compile("warn|bad"))
            faults += self.look(f"{state}-{name}")
        assert not faults and not self.one.problems, "\n".join(map(str, faults + self.one.problems))


def fill(nodes):
    s3 = nodes.client()
    nodes.user("ann")
    nodes.group("readers", ("s3:GetObject", "arn:aws:s3:::photos/2026/*"))
    assert nodes.admin("PUT", "users/ann/groups/readers").ok
    for bucket in ["photos", "logs", "invoices"]:
        s3.create_bucket(Bucket=bucket)
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::logs/day/*"}
    s3.put_bucket_policy(Bucket="logs", Policy=json.dumps({"Statement": [statement]}))
    nodes.cli("bucket", "set", "photos", "--history", "7d", "--quota", "1GiB")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 30}}
    s3.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration={"Rules": [rule]})
    keys = ["2025/a.jpg", "2026/b.jpg", "beach.jpg", "beach.jpg", "notes.txt", "tour.mp4", "prices.csv", "all.tar.gz"]
    for number, key in enumerate(keys):
        s3.put_object(Bucket="photos", Key=key, Body=os.urandom(90_000 * number + 700))
    nodes.cli("snapshot", "create", "photos", "monday")
    nodes.cli("vdisk", "create", "boot", "--size", "8GiB")
    nodes.settle()


def load(nodes, stop):
    s3 = nodes.client()
    for number in itertools.count():
        if stop.wait(0.2):
            return
        with contextlib.suppress(s3.exceptions.ClientError):  # The faults may refuse requests.
            s3.put_object(Bucket="logs", Key=f"day/{number % 50}", Body=os.urandom(20_000))
            s3.get_object(Bucket="logs", Key=f"day/{number % 60 // 2}")["Body"].read()


@pytest.fixture(scope="module")
def scene(browser, tmp_path_factory):  # noqa: F811
    home = tmp_path_factory.mktemp("states")
    disks = home / "disks"
    with contextlib.ExitStack() as stack:
        for node in [f"dc-{letter}-{number}" for letter in "abc" for number in "12"]:
            (disks / node).mkdir(parents=True)
            words = ["mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", disks / node]
            if node.startswith("dc-b") and subprocess.run(words, capture_output=True).returncode == 0:
                stack.callback(subprocess.run, ["umount", "--lazy", disks / node])
            for name in ["one", "two"]:
                (disks / node / name).mkdir()
        shape = ["--datacenters", 3, "--nodes", 2, "--racks", 2]
        nodes = stack.enter_context(Nodes(home, *shape, *(f"--disk={disks}/{{node}}/{it}" for it in ["one", "two"])))
        nodes.start()
        fill(nodes)
        stop = threading.Event()
        client = threading.Thread(target=load, args=(nodes, stop))
        client.start()
        stack.callback(client.join)
        stack.callback(stop.set)
        one = Console(browser, nodes.nodes["dc-a-1"]["rest"])
        stack.callback(one.context.close)
        one.context.add_init_script(path=SOURCES / "node_modules/axe-core/axe.min.js")
        one.context.add_init_script(NOTE_CLICKABLES)
        one.page.reload()
        scene = Scene(nodes, disks, one)
        expect(one.page.get_by_label("Access key")).to_be_visible()
        assert scene.look("sign-in") == []
        one.sign_in(*nodes.keys)
        one.heading("Capacity")
        yield scene


def test_healthy_under_load(scene):
    one = scene.one
    expect(one.page.locator(".headline.ok")).to_be_visible()
    scene.look_at_all("healthy", with_data=True)
    for path, button in [(["objects"], "New bucket"), (["node", "dc-b", "dc-b-1"], "Replace"), (["access"], "Search")]:
        one.go(*path)
        one.page.get_by_role("button", name=button, exact=True).press("Enter")
        assert one.dialog().evaluate("(it) => it.contains(document.activeElement)")
        assert scene.look(f"healthy-dialog-{path[0]}") == []
        one.page.keyboard.press("Escape")


def test_a_failed_disk(scene, request):
    disk = scene.disks / "dc-c-2/one"
    away, endpoint = disk.rename(disk.with_name("away")), scene.nodes.nodes["dc-c-1"]["rest"]
    request.addfinalizer(lambda: scene.nodes.cli("disk", "add", "dc-c-2", disk, "--endpoint", endpoint))
    request.addfinalizer(lambda: away.rename(disk))
    scene.one.go("overview")
    expect(scene.one.page.locator(".checks")).to_contain_text(re.compile("DISK FAILED.*meridian disk add dc-c-2"))
    expect(scene.one.page.locator(".map .site.bad")).to_contain_text("dc-c1 failed disk")
    scene.look_at_all("failed-disk", "dc-c-2", not_green=["overview", "infrastructure", "node", "disk"])


def test_a_full_site(scene, request):
    fillers = [scene.disks / node / "filler" for node in ["dc-b-1", "dc-b-2"]]
    if not all(filler.parent.is_mount() for filler in fillers):
        pytest.skip("no tmpfs can be mounted")
    for filler in fillers:
        subprocess.run(["fallocate", "-l", "600M", filler], check=True)
        request.addfinalizer(filler.unlink)
    scene.one.go("replication")
    expect(scene.one.page.locator(".headline").first).to_have_class(re.compile("warn|bad"))
    scene.one.go("overview")
    expect(scene.one.page.locator(".checks")).to_contain_text(re.compile("full", re.IGNORECASE))
    expect(scene.one.page.locator(".figure", has_text="dc-b")).to_contain_text("It is full")
    not_green = ["overview", "replication", "protection", "infrastructure", "node", "disk"]
    scene.look_at_all("full-site", "dc-b-1", not_green)


def test_a_cut_and_then_the_loss_of_the_node_that_serves_the_page(scene):
    one = scene.one
    one.go("overview")
    expect(one.page.locator(".map .site.bad")).to_have_count(0)
    for node in ["dc-c-1", "dc-c-2"]:
        scene.nodes.processes[node].send_signal(signal.SIGSTOP)
    expect(one.page.locator(".map .site.bad")).to_contain_text("dc-cno response")
    expect(one.page.get_by_text("Not counted")).to_contain_text("dc-c")
    scene.look_at_all("cut", not_green=["overview", "replication", "protection", "infrastructure"])
    for node in ["dc-a-1", "dc-a-2", "dc-b-1", "dc-b-2"]:
        assert "a stream is held" not in (scene.nodes.home(node) / "log").read_text()
    one.go("infrastructure", "dc-c")
    expect(one.page.get_by_role("alert")).to_contain_text("dc-c")
    one.go("node", "dc-a", "dc-a-2")
    expect(one.page.locator(".headline")).to_contain_text("dc-a-2")
    expect(one.page.locator(".old")).to_have_count(0)
    scene.nodes.processes["dc-a-1"].send_signal(signal.SIGSTOP)
    eventually(lambda: one.page.locator(".old .headline").count() == 1, 90)
    expect(one.page.get_by_text("Below is the state of")).to_be_visible()
    scene.nodes.processes["dc-a-1"].send_signal(signal.SIGCONT)
