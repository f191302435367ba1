"""The console with many buckets and nodes. With FULL=1 there are 10,000 buckets, and times are checked too."""

import json
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from nodes import Nodes, eventually
from test_console import Console, browser, expect  # noqa: F401

IS_FULL = os.environ.get("FULL") == "1"
BUCKETS = 10_000 if IS_FULL else 220
TIB = 1 << 40


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("scale"), "--datacenters", 1) as nodes, ThreadPoolExecutor(8) as threads:
        nodes.start()
        nodes.user("ann")
        made = threads.map(lambda it: nodes.admin("POST", "buckets", {"name": f"bucket-{it:05}"}), range(BUCKETS))
        assert all(response.ok for response in made)
        yield nodes


def hundred_nodes(route):
    """Records the response about one node, and returns it for 100 nodes of 24 disks in ten racks."""
    site = route.fetch().json()

    def node(number):
        disks = [["failed" if (number, at) == (41, 7) else "active", 35 + (number + at * 7) % 40] for at in range(24)]
        space = {"used_bytes": (200 + number) * TIB, "free_bytes": (232 - number) * TIB}
        names = {"name": f"dc-a-{number + 1}", "rack": f"rack-{number // 10 + 1}"}
        return site["nodes"][0] | names | {"disks": disks, "space": space}

    route.fulfill(body=json.dumps(site | {"nodes": [node(it) for it in range(100)]}, separators=(",", ":")))


def test_pages_are_small_and_quick(browser, nodes):  # noqa: F811
    one = Console(browser, nodes.nodes["dc-a-1"]["rest"], viewport={"width": 1440, "height": 900})
    one.page.route("**/datacenters/dc-a/nodes", hundred_nodes)
    one.sign_in(*nodes.keys)
    expect(one.page.get_by_text(f"in {BUCKETS:,} buckets")).to_be_visible()
    first = one.page.evaluate("performance.getEntries().reduce((sum, it) => sum + (it.transferSize ?? 0), 0)")
    print(f"the first page has loaded {first} bytes")
    assert 50_000 < first <= 300_000

    responses = {}
    one.page.on("response", lambda response: responses.update({response.url: response}))
    pages = {
        ("objects",): "bucket-00049",
        ("objects", "bucket-00007"): "is empty",
        ("bucket", "bucket-00007"): "Loss budget",
        ("history", "bucket-00007"): "What is kept",
        ("access",): "own buckets",
        ("access", "ann"): "bucket-00009",
        ("vdisks",): "none yet",
        ("jobs",): "No bucket has one",
        ("replication",): "no other datacenter",
        ("protection",): "Incomplete",
        ("storage",): "STANDARD",
        ("node", "dc-a", "dc-a-1"): "Workers",
        ("overview",): "Stored by clients",
        ("infrastructure",): "dc-a-100",
    }
    for path, text in pages.items():
        responses.clear()
        began = time.monotonic()
        one.go(*path)
        one.page.wait_for_function("(text) => document.querySelector('main').textContent.includes(text)", arg=text)
        seconds = time.monotonic() - began
        expect(one.page.locator(".loading")).to_have_count(0)
        fetched = sum(len(response.body()) for response in list(responses.values()))
        print(f"{'/'.join(path)}: {seconds:.2f} s, {fetched} bytes")
        assert fetched <= 100_000 and (seconds <= 1 or not IS_FULL), path

    one.heading("dc-a: 1 failed disk.")
    if directory := os.environ.get("SCREENSHOTS"):
        one.page.screenshot(path=f"{directory}/hundred-nodes.png")
    one.press("Unusual")
    expect(one.page.locator(".node strong")).to_have_text(["dc-a-42"])
    one.open("Objects")
    one.press("Next page")
    expect(one.page.locator("tbody tr").first).to_contain_text("bucket-00050")
    one.page.get_by_label("Find a bucket").fill(f"{BUCKETS - 1:05}")
    expect(one.page.locator("tbody tr")).to_have_count(1)
    one.context.close()
    assert one.problems == []


@pytest.mark.slow
def test_the_traffic_of_a_node_survives_its_restart(nodes):
    def requests():
        return sum(step[0] * 10 for step in nodes.admin("GET", "traffic?range=hour").json()["steps"] if step)

    s3, file = nodes.client(), nodes.home("dc-a-1") / "data/traffic"
    for _ in range(100):
        s3.head_bucket(Bucket="bucket-00001")
    eventually(lambda: requests() >= 100)
    file.unlink(missing_ok=True)
    eventually(file.exists, 330)
    nodes.kill("dc-a-1")
    nodes.start()
    eventually(lambda: requests() >= 100)


@pytest.mark.slow
def test_the_overview_says_when_a_growing_site_will_be_full(browser, nodes):  # noqa: F811
    one, s3 = Console(browser, nodes.nodes["dc-a-1"]["rest"]), nodes.client()
    one.sign_in(*nodes.keys)
    trend, deadline = one.page.get_by_text(re.compile("Grows by .* a day: full on")), time.monotonic() + 900
    while not trend.count():
        assert time.monotonic() < deadline
        s3.put_object(Bucket="bucket-00002", Key=str(time.time()), Body=os.urandom(1 << 20))
        one.page.wait_for_timeout(5000)
    print(trend.inner_text())
    one.context.close()
