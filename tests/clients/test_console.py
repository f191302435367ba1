"""The web console in a real browser, as an operator uses it: Debian's Chromium, controlled by Playwright.

test_console_states.py looks at every page in several states, and test_console_scale.py at a large cluster.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import time
import urllib.parse
import urllib.request
from pathlib import Path

import boto3
import pytest
from botocore.config import Config
from conftest import KEYS, MIB, READY_DEADLINE_S, free_ports, fresh_name
from nodes import Nodes, eventually
from remotes import Minio
from test_monitoring import Separate

sync_api = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
expect = sync_api.expect

ROOT = Path(__file__).parents[2]
SOURCES = ROOT / "node/gateways/console"
DATACENTERS = ["dc-a", "dc-b", "dc-c"]
# How long the page may take to show something, in milliseconds. A slow machine must not fail the tests.
DEADLINE = 60_000
NARROW = {"width": 360, "height": 740}
# Each page of the navigation, with a heading that it shows once it has loaded.
PAGES = {
    "Objects": "Buckets",
    "Virtual disks": "Virtual disks",
    "Jobs": "Restores",
    "Access": "Groups",
    "Replication": "Links",
    "Protection": "Repair",
    "Infrastructure": "Nodes",
    "Storage": "Remote stores",
    "Overview": "Capacity",
}
@pytest.fixture(scope="module")
def browser():
    program = next(filter(None, map(shutil.which, ["chromium", "chromium-browser", "google-chrome"])), None)
    if not program:
        pytest.skip("no Chromium is installed")
    expect.set_options(timeout=DEADLINE)
    with sync_api.sync_playwright() as playwright:
        # Browsers offer WebCrypto only over HTTPS or on localhost. The host console.test is neither, so a test can
        # open the console without WebCrypto.
        arguments = ["--no-sandbox", "--host-resolver-rules=MAP console.test 127.0.0.1"]
        browser = playwright.chromium.launch(executable_path=program, args=arguments)
        yield browser
        browser.close()


class Console:
    """A tab with the console of one datacenter. The test fails if the page reports an error or calls another host."""

    def __init__(self, browser, rest, also="data:", **options):
        self.rest, self.also, self.problems = rest, also, []
        self.context = browser.new_context(accept_downloads=True, **options)
        self.context.set_default_timeout(DEADLINE)
        self.page = self.context.new_page()
        self.page.on("pageerror", lambda error: self.problems.append(str(error)))
        self.page.on("console", self.note)
        self.page.on("request", self.check)
        self.page.goto(rest + "/ui")

    def note(self, message):
        # Two kinds of errors are expected. Chromium logs every error response, such as the 403 for a wrong secret key.
        # It also logs that it ignores the Cross-Origin-Opener-Policy header on a connection without TLS.
        expected = ("Failed to load resource", "Cross-Origin-Opener-Policy header has been ignored")
        if message.type == "error" and not any(text in message.text for text in expected):
            self.problems.append(message.text)

    def check(self, request):
        if not request.url.startswith((self.rest, self.also, "data:", "blob:")):
            self.problems.append(f"a request to {request.url}")

    def sign_in(self, access_key, secret_key):
        self.page.get_by_label("Access key").fill(access_key)
        self.page.get_by_label("Secret key").fill(secret_key)
        self.page.get_by_role("button", name="Sign in").click()

    def open(self, page):
        self.page.get_by_role("link", name=page, exact=True).first.click()

    def go(self, *path):
        self.page.goto(f"{self.rest}/ui#/" + "/".join(urllib.parse.quote(str(part), safe="") for part in path))

    def open_bucket(self, name):
        """The list has pages, and other tests make buckets too."""
        self.open("Objects")
        self.page.get_by_label("Find a bucket").fill(name)
        self.open(name)

    def node(self, name):
        return self.page.locator(".node", has_text=name)

    def heading(self, text):
        expect(self.page.get_by_role("heading", name=text).first).to_be_visible()

    def row(self, text):
        return self.page.locator("tr", has_text=text).first

    def press(self, name, within=None):
        (within or self.page).get_by_role("button", name=name, exact=True).click()

    def dialog(self):
        return self.page.get_by_role("dialog")


@pytest.fixture
def console(browser, cluster):
    """Yields a function that opens a console and signs in with `keys`. If `keys` is None, it does not sign in.

    After the test, the fixture closes every console and checks that none has recorded a problem.
    """
    opened = []

    def opens(keys=cluster.admin, rest=cluster.datacenters["dc-a"]["rest"], **options):
        opened.append(Console(browser, rest, **options))
        if keys:
            opened[-1].sign_in(*keys)
        return opened[-1]

    yield opens
    for one in opened:
        one.context.close()
        assert one.problems == []


def client(datacenter, keys, **config):
    """An S3 client for `datacenter`, which is an entry of the cluster's ready.json."""
    return boto3.client(
        "s3",
        endpoint_url=datacenter["s3"],
        region_name=datacenter["name"],
        aws_access_key_id=keys[0],
        aws_secret_access_key=keys[1],
        config=Config(s3={"addressing_style": "path"}, **config),
    )


def test_every_datacenter_shows_the_replication_state_of_the_cluster(console, cluster):
    for name in DATACENTERS:
        one = console(rest=cluster.datacenters[name]["rest"])
        one.heading(re.compile("Every datacenter has everything up to"))
        expect(one.page.locator(".map .site.ok")).to_have_count(3)
        expect(one.page.locator(".map .link")).to_have_count(3)
        expect(one.page.locator(".figure", has_text=re.compile(r"dc-.*iB free"))).to_have_count(3)
        one.open("Replication")
        cells = one.page.locator(".matrix .cell")
        expect(cells).to_have_count(6)
        expect(one.page.locator(".tile")).to_have_count(3)
        cells.first.click()
        expect(one.dialog()).to_contain_text("Has everything up to")
        one.page.keyboard.press("Escape")
        expect(one.dialog()).to_have_count(0)
        one.page.get_by_role("button", name="Last week").click()
        expect(one.page.get_by_role("img", name=re.compile("How far"))).to_be_visible()


def test_a_wrong_key_is_refused_and_signing_out_clears_the_session(console, cluster):
    one = console(keys=None)
    one.sign_in(cluster.admin[0], "wrong")
    expect(one.page.get_by_role("alert")).to_contain_text("The access key or the secret key is wrong.")
    one.sign_in(*cluster.admin)
    one.heading(re.compile("Every datacenter"))
    one.page.reload()
    one.heading(re.compile("Every datacenter"))
    one.press("Sign out")
    expect(one.page.get_by_label("Access key")).to_be_visible()
    assert one.page.evaluate("sessionStorage.length + localStorage.length") == 0


def test_objects_are_uploaded_found_shared_and_restored(console, cluster, clients, tmp_path):
    s3, bucket = clients("admin"), fresh_name()
    one = console()
    one.open("Objects")
    one.press("New bucket")
    one.dialog().get_by_label("Name").fill(bucket)
    one.press("Create", one.dialog())
    one.heading(bucket)

    small, large = tmp_path / "größe & co.txt", tmp_path / "large.bin"
    small.write_text("first")
    large.write_bytes(os.urandom(1024) * (40 * 1024))
    with one.page.expect_file_chooser() as chooser:
        one.press("Upload")
    chooser.value.set_files([small, large])
    expect(one.page.get_by_text("Uploads are complete")).to_be_visible()
    stored = s3.get_object(Bucket=bucket, Key="large.bin")
    assert stored["Body"].read() == large.read_bytes() and stored["ETag"].endswith('-3"'), "wrong bytes or part count"

    cluster.settle()
    one.page.get_by_role("link", name=small.name).click()
    one.heading(small.name)
    for name in DATACENTERS:
        expect(one.row(name)).to_contain_text("complete")
    with one.page.expect_download() as download:
        one.press("Download")
    assert Path(download.value.path()).read_text() == "first" and download.value.suggested_filename == small.name

    one.press("Share")
    one.press("Create the link", one.dialog())
    link = one.dialog().locator("code").inner_text()
    with urllib.request.urlopen(link) as response:
        assert response.read() == b"first"
    one.page.keyboard.press("Escape")

    s3.put_object(Bucket=bucket, Key=small.name, Body=b"second")
    one.page.reload()
    one.press("Restore")
    one.press("Restore", one.dialog())
    expect(one.page.get_by_role("row").get_by_role("button", name="Restore")).to_have_count(2)
    assert s3.get_object(Bucket=bucket, Key=small.name)["Body"].read() == b"first"
    one.press("Delete")
    one.press("Delete", one.dialog())
    expect(one.page.get_by_text("It is deleted.")).to_be_visible()


def test_a_dropped_directory_is_uploaded_with_its_subdirectories(console, s3, bucket, tmp_path):
    keys = ["trip/a.txt", "trip/day one/b.txt"]
    (tmp_path / "trip/day one").mkdir(parents=True)
    for key in keys:
        (tmp_path / key).write_text(key)
    one = console(keys=KEYS["ann"])
    one.open_bucket(bucket)
    # A script can't make a directory for a drop; only the browser itself can.
    box, devtools = one.page.locator(".drop").bounding_box(), one.context.new_cdp_session(one.page)
    data = {"items": [], "files": [str(tmp_path / "trip")], "dragOperationsMask": 1}
    for step in ["dragEnter", "dragOver", "drop"]:
        devtools.send("Input.dispatchDragEvent", {"type": step, "x": box["x"] + 50, "y": box["y"] + 200, "data": data})
    expect(one.page.get_by_text("Uploads are complete")).to_be_visible()
    assert [s3.get_object(Bucket=bucket, Key=key)["Body"].read().decode() for key in keys] == keys


def test_drag_and_drop_uploads_a_file_and_a_legal_hold_is_shown(console, s3):
    bucket = fresh_name()
    s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    one = console(keys=KEYS["ann"])
    one.open_bucket(bucket)
    files = one.page.evaluate_handle(
        "() => { const files = new DataTransfer(); files.items.add(new File(['dropped'], 'a.txt')); return files }"
    )
    one.page.locator(".drop").dispatch_event("drop", {"dataTransfer": files})
    expect(one.page.get_by_text("Uploads are complete")).to_be_visible()
    assert s3.get_object(Bucket=bucket, Key="a.txt")["Body"].read() == b"dropped"
    s3.put_object_legal_hold(Bucket=bucket, Key="a.txt", LegalHold={"Status": "ON"})
    one.page.get_by_role("link", name="a.txt").click()
    expect(one.page.locator("dt:text('Legal hold') + dd")).to_have_text("ON")


def test_large_folders_are_paginated(console, s3, bucket):
    for number in range(130):
        s3.put_object(Bucket=bucket, Key=f"logs/{number:03}", Body=b"")
    one = console(keys=KEYS["ann"])
    one.open_bucket(bucket)
    one.page.get_by_role("link", name="logs/").click()
    expect(one.row("099")).to_be_visible()
    one.press("Next page")
    expect(one.row("129")).to_be_visible()
    one.press("Previous page")
    expect(one.row("000")).to_be_visible()
    one.page.get_by_role("searchbox").fill("12")
    one.page.keyboard.press("Enter")
    expect(one.page.locator("tbody tr")).to_have_count(10)


def test_users_without_the_admin_policy_see_their_objects_only(console, s3, bucket):
    s3.put_object(Bucket=bucket, Key="mine", Body=b"1")
    one = console(keys=KEYS["ann"])
    one.page.get_by_label("Find a bucket").fill(bucket)
    expect(one.page.get_by_role("link", name=bucket)).to_be_visible()
    expect(one.page.locator(".user")).to_have_text("ann")
    pages = one.page.get_by_role("navigation", name="Pages").get_by_role("link")
    assert pages.all_inner_texts() == ["Objects", "Virtual disks"]
    other = console(keys=KEYS["bob"])
    other.heading("Buckets")
    other.page.goto(f"{other.rest}/ui#/objects/{bucket}")
    expect(other.page.get_by_role("alert")).to_contain_text("Sign in with a key that may do this")


def test_commands_for_nodes_are_offered(console):
    one = console()
    one.open("Protection")
    one.heading("Every volume has all of its copies")
    one.open("Infrastructure")
    one.node("dc-a-1").click()
    one.press("Replace")
    expect(one.dialog()).to_contain_text("meridian node replace dc-a-1 dc-a-2")
    one.page.keyboard.press("Escape")
    one.open("Infrastructure")
    one.heading(re.compile("dc-a works"))
    for button, within, command in [
        ("Add a node", None, "meridian node add dc-a-2"),
        ("Add a datacenter", None, "meridian dc add"),
        ("Change", one.row("dc-c"), "meridian dc forget dc-c --lost"),
    ]:
        one.press(button, within)
        expect(one.dialog()).to_contain_text(command)
        one.page.keyboard.press("Escape")


def test_remotes_are_changed_with_buttons(console, tmp_path):
    with Minio(tmp_path) as store:
        one = console()
        one.open("Storage")
        one.press("New remote")
        values = ["far-store", "s3://cloud", store.url, *store.keys]
        for label, value in zip(["Name", "Location", "Address", "Access key", "Secret key"], values, strict=True):
            one.dialog().get_by_label(label).fill(value)
        one.press("Check and save", one.dialog())
        one.press("Change", one.row("far-store"))
        one.press("Check and save", one.dialog())
        one.press("Check", one.row("far-store"))
        one.press("Check", one.dialog())
        expect(one.dialog()).to_contain_text("It works")
        one.dialog().press("Escape")
        one.press("Remove", one.row("far-store"))
        one.press("Remove", one.dialog())
        expect(one.row("far-store")).to_have_count(0)


def test_a_tier_shows_its_estimate_first_and_a_backup_is_begun_and_ended(console, tmp_path):
    with Minio(tmp_path) as store, Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.start()
        store.register(nodes.cli)
        nodes.client().create_bucket(Bucket="warm")
        nodes.client().put_object(Bucket="warm", Key="key", Body=os.urandom(MIB))
        one = console(nodes.keys, nodes.nodes["dc-a-1"]["rest"])
        one.open("Storage")
        one.press("Change", one.row("STANDARD"))
        one.dialog().get_by_label("Layouts").fill("remote=cloud")
        one.press("Save", one.dialog())
        expect(one.dialog()).to_contain_text("MiB are uploaded")
        assert "remote=" not in nodes.cli("class", "list")
        one.press("Save", one.dialog())
        expect(one.row("remote=cloud")).to_be_visible()
        nodes.cli("volume", "compact")

        for link in ["Objects", "warm", "Settings"]:
            one.open(link)
        one.press("New backup")
        one.dialog().get_by_label("Destination").fill("cloud")
        one.press("Begin", one.dialog())
        expect(one.row("backups/warm")).to_be_visible()
        one.open("Replication")
        one.heading("Tiers")
        one.press("End", one.row("backups/warm"))
        one.press("End it", one.dialog())
        expect(one.row("backups/warm")).to_have_count(0)
        expect(one.row("cloud")).to_contain_text("MiB")
        one.page.close()


def test_disks_and_classes_are_changed_with_buttons(console, cluster):
    disk, far = cluster.directory / "second-disk", cluster.directory / "far-disk"
    disk.mkdir()
    far.mkdir()
    one = console()
    one.open("Infrastructure")
    for datacenter, directory in [("dc-a", disk), ("dc-b", far)]:
        one.open(datacenter)
        one.node(f"{datacenter}-1").click()
        one.press("Add a disk")
        one.dialog().get_by_label("Directory").fill("relative")
        one.press("Add", one.dialog())
        expect(one.dialog().get_by_role("alert")).to_contain_text("absolute")
        one.dialog().get_by_label("Directory").fill(str(directory))
        one.press("Add", one.dialog())
        for state, button in [("active", "Drain"), ("drained", "Remove")]:
            expect(one.row(directory.name)).to_contain_text(state)
            submit(one, button, button, {}, one.row(directory.name))
        expect(one.row(directory.name)).to_have_count(0)
        one.open("Infrastructure")

    one.open("Storage")
    one.press("New class")
    one.dialog().get_by_label("Name", exact=True).fill("EUROPE")
    one.dialog().get_by_label("Datacenters").fill("dc-a, dc-b")
    one.press("Save", one.dialog())
    one.press("Change", one.row("EUROPE"))
    one.dialog().get_by_label("Compression").fill("off")
    one.press("Save", one.dialog())
    expect(one.row("EUROPE")).to_contain_text("off")
    assert json.loads(cluster.cli("class", "show", "EUROPE", "--json"))["datacenters"] == ["dc-a", "dc-b"]


def test_users_get_keys_policies_and_quotas(console, cluster, bucket):
    name = fresh_name()
    one = console()
    one.open("Access")
    one.press("New user")
    one.dialog().get_by_label("Name").fill(name)
    one.press("Create", one.dialog())
    keys = one.dialog().locator("code")
    expect(keys).to_have_count(2)
    access_key, secret_key = keys.all_inner_texts()
    one.page.keyboard.press("Escape")

    one.page.get_by_label("Find a user").fill(name)
    one.open(name)
    one.press("Quota")
    one.dialog().get_by_label("Bytes").fill("2 GiB")
    one.press("Save", one.dialog())
    expect(one.page.get_by_text("0 B of 2.0 GiB")).to_be_visible()
    one.press("New policy")
    one.dialog().get_by_label("Name").fill("reads")
    one.dialog().get_by_label("Document").fill("{}")
    one.press("Save", one.dialog())
    expect(one.dialog().get_by_role("alert")).to_contain_text("malformed")
    document = {"Statement": {"Effect": "Allow", "Action": "s3:*", "Resource": "*"}}
    one.dialog().get_by_label("Document").fill(json.dumps(document))
    one.press("Save", one.dialog())
    expect(one.row("reads")).to_be_visible()
    one.open("Access")
    one.press("May a user …?")
    one.dialog().get_by_label("User").fill(name)
    one.dialog().get_by_label("Bucket, or bucket/object").fill(f"{bucket}/a.jpg")
    one.press("Check", one.dialog())
    expect(one.dialog().get_by_role("status")).to_contain_text("denied")
    own = fresh_name()
    client(cluster.datacenters["dc-a"], (access_key, secret_key)).create_bucket(Bucket=own)
    one.dialog().get_by_label("Bucket, or bucket/object").fill(f"{own}/a.jpg")
    one.press("Check", one.dialog())
    expect(one.dialog().get_by_role("status").locator("tr", has_text="reads")).to_contain_text(
        re.compile("allow", re.I)
    )
    one.page.keyboard.press("Escape")
    one.press("New group")
    one.dialog().get_by_label("Name").fill(f"{name}-group")
    one.press("Create", one.dialog())
    expect(one.page.get_by_text(f"{name}-group").first).to_be_visible()
    console(keys=(access_key, secret_key)).heading("Buckets")


def test_the_overview_shows_rates_of_requests_and_errors_of_other_datacenters(console, cluster, s3):
    one = console(rest=cluster.datacenters["dc-b"]["rest"])
    refused = one.page.locator(".figure", has_text="Refused").locator(".large")

    def is_counted():
        with pytest.raises(s3.exceptions.ClientError):
            s3.head_bucket(Bucket="missing")
        return re.fullmatch(r"[1-9].* /s", refused.inner_text())

    eventually(is_counted, 90)
    expect(one.page.get_by_role("img", name="Errors over time")).to_be_visible()
    expect(one.page.locator(".figure", has_text="Failed").locator(".large")).to_have_text("0.0 /s")


def test_providers_are_added_and_removed_with_buttons(console, cluster):
    one = console()
    one.open("Access")
    one.press("New provider")
    one.dialog().get_by_label("Issuer").fill("https://login.example")
    one.dialog().get_by_label("Claim with groups").fill("groups")
    one.dialog().get_by_label("Clients").fill("app")
    one.dialog().get_by_label("Save without contacting").check()
    one.press("Save", one.dialog())
    expect(one.row("login.example")).to_contain_text("claims and roles")
    assert json.loads(cluster.cli("sso", "list", "--json"))[0]["settings"]["client_ids"] == ["app"]
    one.press("Remove", one.row("login.example"))
    one.press("Remove", one.dialog())
    expect(one.row("login.example")).to_have_count(0)


def test_html_objects_cannot_read_the_credentials_of_the_console(console, cluster, clients):
    s3, bucket = clients("admin"), fresh_name()
    s3.create_bucket(Bucket=bucket)
    script = (
        "<body><script>try { document.title = sessionStorage.length } catch { document.title = 'refused' }</script>"
    )
    s3.put_object(Bucket=bucket, Key="page", Body=script.encode(), ContentType="text/html")
    one = console()
    one.heading(re.compile("Every datacenter"))
    signer = client({"name": "dc-a", "s3": one.rest}, cluster.admin, signature_version="s3v4")
    address = signer.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "page"})
    one.page.goto(address.replace(one.rest, one.rest + "/ui/s3"))
    assert one.page.title() == "refused"


def test_requests_are_signed_where_browsers_have_no_webcrypto(console, cluster):
    rest = cluster.datacenters["dc-a"]["rest"].replace("127.0.0.1", "console.test")
    one = console(keys=None, rest=rest)
    assert one.page.evaluate("crypto.subtle === undefined")
    expect(one.page.get_by_text("This page came without TLS")).to_be_visible()
    one.sign_in(*cluster.admin)
    one.heading(re.compile("Every datacenter"))


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_pages_fit_a_phone_and_are_used_by_keyboard(console, scheme):
    one = console(viewport=NARROW, color_scheme=scheme)
    for page, heading in PAGES.items():
        link = one.page.get_by_role("link", name=page, exact=True)
        link.focus()
        one.page.keyboard.press("Enter")
        one.heading(heading)
        assert one.page.evaluate("document.documentElement.scrollWidth") <= NARROW["width"], page


def test_a_network_failure_and_the_recovery_are_shown(browser, console, tmp_path):
    """Pauses dc-c with SIGSTOP to simulate a network failure, and then resumes it."""
    separate = Separate(tmp_path / "cluster")
    with contextlib.ExitStack() as stack:
        for name in DATACENTERS:
            stack.callback(separate.stop, name)
        separate.cli("replication", "wait", "--until", "now", "--in", ",".join(DATACENTERS), "--timeout", "60s")
        ready = json.loads((separate.directory / "ready.json").read_text())
        one = console(keys=(ready["access_key"], ready["secret_key"]), rest=separate.rest["dc-a"])
        one.heading(re.compile("Every datacenter has everything up to"))
        separate.processes["dc-c"].send_signal(signal.SIGSTOP)
        try:
            one.heading(re.compile("dc-a (and dc-b )?can't reach dc-c since"))
            expect(one.page.locator(".map .link.bad")).to_have_count(2)
            expect(one.page.locator(".figure", has_text="dc-c")).to_contain_text("unknown")
            one.open("Replication")
            expect(one.page.get_by_role("status").first).to_contain_text("Check that the nodes of dc-c run")
            expect(one.row("dc-a → dc-c")).to_contain_text("cut off")
            unknown = re.compile("amount unknown: any writes that it accepted after .* would be lost")
            expect(one.page.get_by_text(unknown)).to_be_visible()
            expect(one.page.get_by_role("heading", name=re.compile("dc-a and dc-b can't reach"))).to_be_visible()
            expect(one.row("dc-a → dc-c").locator("[data-label='Arrives']")).to_have_text("unknown")
            expect(one.page.locator(".tile .ok")).to_have_count(0)
            one.open("Infrastructure")
            one.heading(re.compile("dc-c can't be reached"))
            expect(one.row("dc-c")).to_contain_text("member, can't be reached")
            one.open("Protection")
            one.heading("A copy is missing or can't be reached")
            one.open("Replication")
        finally:
            separate.processes["dc-c"].send_signal(signal.SIGCONT)
        one.heading(re.compile("Every datacenter has everything up to"))


def test_every_node_of_a_healthy_datacenter_shows_that_it_works(console, cluster, tmp_path):
    """With four nodes, each node follows some partitions, and has no replica of others."""
    directory, names = tmp_path / "cluster", [f"dc-a-{number}" for number in range(1, 5)]
    words = ["--dir", directory, "--port-base", free_ports(), "--datacenters", 1, "--nodes", 4, "--partitions", 4]
    subprocess.run([cluster.program, "init", *map(str, words)], check=True, capture_output=True)
    ready = json.loads((directory / "ready.json").read_text())
    with contextlib.ExitStack() as stack:
        processes = []
        for name in names:
            log = stack.enter_context(open(directory / f"{name}.log", "wb"))
            line = [cluster.program, "node", "--config", directory / "dc-a" / name / "node.toml"]
            processes.append(stack.enter_context(subprocess.Popen(line, stdout=log, stderr=log)))
            stack.callback(processes[-1].kill)
        for node in ready["datacenters"][0]["nodes"]:
            deadline = time.monotonic() + READY_DEADLINE_S
            line = [cluster.program, "ready", "--endpoint", node["rest"]]
            while subprocess.run(line, capture_output=True, timeout=60).returncode != 0:
                assert time.monotonic() < deadline, f"{node['name']} is not ready"
                time.sleep(0.2)
            one = console(keys=(ready["access_key"], ready["secret_key"]), rest=node["rest"])
            one.open("Infrastructure")
            one.heading("dc-a works. All 4 nodes run.")
        for button, state in [("Drain", "is emptied"), ("Use again", "runs")]:
            one.node("dc-a-3").click()
            submit(one, button, button, {}, one.page.locator(".title"))
            one.open("Infrastructure")
            expect(one.node("dc-a-3")).to_contain_text(state)
        for process in processes[:2]:
            process.kill()
        one.heading(re.compile("partitions? can't be written now"))


def test_the_losing_write_of_a_conflict_can_be_restored(browser, console, tmp_path):
    separate = Separate(tmp_path / "cluster")
    with contextlib.ExitStack() as stack:
        for name in DATACENTERS:
            stack.callback(separate.stop, name)
        ready = json.loads((separate.directory / "ready.json").read_text())
        keys = (ready["access_key"], ready["secret_key"])
        a, _, c = (client(datacenter, keys) for datacenter in ready["datacenters"])
        settle = ("replication", "wait", "--until", "now", "--in", ",".join(DATACENTERS), "--timeout", "60s")
        a.create_bucket(Bucket="reports")
        separate.cli(*settle)
        one = console(keys=keys, rest=separate.rest["dc-a"])
        one.heading(re.compile("Every datacenter"))
        with separate.cut("dc-c"):
            c.put_object(Bucket="reports", Key="may", Body=b"lost")
            a.put_object(Bucket="reports", Key="may", Body=b"won")
            one.page.goto(f"{one.rest}/ui#/object/reports/may")
            expect(one.row("dc-c")).to_contain_text("can't be reached")
        separate.cli(*settle)
        one.page.goto(f"{one.rest}/ui#/objects/reports")
        one.press("Conflicts")
        conflict = one.dialog().locator("tbody tr")
        expect(conflict).to_contain_text(re.compile("may.*dc-c.*dc-a"))
        one.press("Restore", conflict)
        one.press("Restore", one.dialog().last)
        expect(one.dialog()).to_have_count(0)
        separate.cli(*settle)
        assert [s3.get_object(Bucket="reports", Key="may")["Body"].read() for s3 in (a, c)] == [b"lost"] * 2
        one.page.goto(f"{one.rest}/ui")
        one.heading(re.compile("problems? found"))
        one.page.goto(f"{one.rest}/ui#/objects/reports")
        one.press("Conflicts")
        one.press("Mark as seen", one.dialog())
        expect(one.dialog()).to_have_count(0)
        one.page.goto(f"{one.rest}/ui")
        one.heading(re.compile("^Every datacenter"))


def test_an_import_is_shown_with_its_rate_and_time_left(console, cluster, tmp_path):
    old, bucket = Separate(tmp_path / "old"), fresh_name()
    with contextlib.ExitStack() as stack:
        for name in DATACENTERS:
            stack.callback(old.stop, name)
        ready = json.loads((old.directory / "ready.json").read_text())
        keys, source = (ready["access_key"], ready["secret_key"]), ready["datacenters"][0]
        s3 = client(source, keys)
        s3.create_bucket(Bucket=bucket)
        for number in range(300):
            s3.put_object(Bucket=bucket, Key=str(number), Body=bytes(50_000))
        words = ["--from", source["s3"], "--access-key", keys[0], "--secret-key", keys[1], "--bandwidth", "100KiB"]
        cluster.cli("import", "start", bucket, *words)
        stack.callback(cluster.cli, "import", "cut-over", bucket, "--without-source", codes=(0, 1, 2))
        one = console()
        one.open("Replication")
        row = one.row(bucket)
        expect(row.locator("[data-label='Rate']")).to_contain_text(re.compile(r"KiB/s"))
        expect(row.locator("[data-label='Time left']")).to_contain_text(re.compile(r"\d"))
        one.open("Jobs")
        expect(row.get_by_role("progressbar")).to_be_visible()
        for button, state in [("Pause", "paused"), ("Continue", "copying")]:
            one.press(button, row)
            expect(row).to_contain_text(state)
        submit(one, "Cancel", "Cancel it", {"to confirm": bucket}, row)
        expect(one.page.get_by_text("No import is running")).to_be_visible()


def submit(one, opener, action, fields, within=None):
    """Opens a dialog, fills its fields by their labels, and sends it."""
    one.press(opener, within)
    for label, value in fields.items():
        one.dialog().get_by_label(label).fill(value)
    one.press(action, one.dialog())
    expect(one.dialog()).to_have_count(0)


def test_the_owner_finds_an_attack_in_the_chart_restores_the_bucket_and_undoes_that(console, cluster, s3, bucket):
    def contents():
        keys = [it["Key"] for it in s3.list_objects_v2(Bucket=bucket)["Contents"]]
        return {key: s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys}

    cluster.cli("bucket", "set", bucket, "--history", "1d")
    for key in ("changed", "in/deleted"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"good")
    good, second = contents(), int(time.time()) + 1
    time.sleep(2)  # The shortest bar is a second.
    s3.delete_object(Bucket=bucket, Key="in/deleted")
    for key in ("changed", "ransom"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"pay")
    bad = contents()

    one = console(keys=KEYS["ann"], timezone_id="Asia/Tokyo")
    one.open_bucket(bucket)
    one.open("History")
    expect(one.page.locator(".legend")).to_contain_text("4 writes1 delete")
    local = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second + 9 * 3600))
    one.page.get_by_label("Local time").fill(local.removesuffix(":00"))
    one.press("Go to this time")
    expect(one.page.locator("tbody a")).to_have_text(["in/", "changed"])
    expect(one.page.locator("main input[type=checkbox], .drop, button:text-is('Upload')")).to_have_count(0)
    one.open("changed")
    one.press("Preview")
    expect(one.dialog().locator("pre")).to_have_text("good")
    one.press("Close", one.dialog())
    expect(one.page.get_by_role("button", name="Delete")).to_have_count(0)

    # The address of a zoomed chart, so that the bars do not depend on the speed of the machine.
    one.page.goto(f"{one.rest}/ui#/history/{bucket}/{second * 1000}/{(second + 3600) * 1000}")
    bar = one.page.get_by_role("button", name=re.compile(", 1 delete$"))
    bar.click()
    one.open("Zoom in")
    expect(one.page.locator(".legend")).to_contain_text("A bar is 1.0 s")
    bar.press("Enter")
    one.press("Browse", one.dialog())
    one.press("Restore this moment")
    expect(one.dialog()).to_contain_text("1 to revert, 1 to undelete, 1 to delete")
    expect(one.dialog().locator("tr", has_text="in/deleted")).to_contain_text("undelete")
    one.press("Restore", one.dialog())
    expect(one.dialog().locator("input:invalid")).to_have_count(1)
    one.dialog().get_by_label("to confirm").fill(bucket)
    one.press("Restore", one.dialog())
    one.heading(re.compile(r"The restore to \d+t\d+z is done"))
    assert contents() == good
    submit(one, "Undo", "Restore", {"to confirm": bucket})
    one.heading(re.compile(r"The restore to undo-\w+-\d+ is done"))
    assert contents() == bad

    one.page.go_back()
    one.page.locator("a.folder").click()
    submit(one, "Restore this folder", "Restore", {"to confirm": bucket})
    one.heading(re.compile(r"The restore of in. to \w+ is done"))
    assert contents() == {**bad, "in/deleted": b"good"}


def test_windows_snapshots_and_forks_are_made_with_buttons_and_show_their_space(console, s3, bucket):
    s3.put_object(Bucket=bucket, Key="report", Body=os.urandom(2048))
    one = console()
    one.open_bucket(bucket)
    one.open("History")
    settings = one.page.locator(".settings")
    submit(one, "Change window", "Save", {"Keep every change": "7d"})
    for name in ("monday", "tuesday"):
        submit(one, "New snapshot", "Create", {"Name": name})
    s3.delete_object(Bucket=bucket, Key="report")
    submit(one, "Delete", "Delete", {}, one.row("tuesday"))
    expect(one.row("tuesday")).to_have_count(0)
    submit(one, "Lock", "Lock", {"From now": "1h"}, one.row("monday"))
    expect(one.row("monday").get_by_role("button")).to_have_text(["Browse", "Restore", "Fork", "Lock"])
    submit(one, "Change window", "Save", {"Keep every change": ""})
    expect(settings).to_contain_text("The window of 7 days stays in force")
    for interval, shown in [("12h", "Scheduleevery 12 h, keeps 3"), ("", "Scheduleoff")]:
        submit(one, "Change schedule", "Save", {"Interval": interval, "Number to keep": "3"})
        expect(settings).to_contain_text(shown)

    one.open("Overview")
    expect(one.row(bucket).locator("[data-label=Held]")).to_have_text("2.0 KiB")
    expect(one.row(bucket)).to_contain_text("monday: 0 B")  # The window keeps the object too.
    one.page.set_viewport_size(NARROW)
    one.open(bucket)
    expect(settings).to_contain_text("2.0 KiB in the window")
    assert one.page.evaluate("document.documentElement.scrollWidth") <= NARROW["width"]
    one.press("Browse", one.row("monday"))
    expect(one.page.locator("tbody a")).to_have_text(["report"])
    submit(one, "Fork", "Create", {"Name of the new bucket": f"copy-{bucket}"})
    one.heading(f"copy-{bucket}")
    assert s3.head_object(Bucket=f"copy-{bucket}", Key="report")["ContentLength"] == 2048


def test_rows_sort_and_have_actions_and_any_key_is_listed(console, s3, bucket):
    for key, size in [("a b+c.txt", 3), ("big.png", 2000), ("odd\x01key", 10)]:
        s3.put_object(Bucket=bucket, Key=key, Body=b"x" * size)
    one = console(keys=KEYS["ann"])
    one.open_bucket(bucket)
    names = one.page.locator("tbody a")
    expect(names).to_have_text(["a b+c.txt", "big.png", "odd\x01key"])
    for _ in range(2):
        one.press("Size")
    expect(names).to_have_text(["big.png", "odd\x01key", "a b+c.txt"])
    one.press("Preview a b+c.txt")
    expect(one.dialog().locator("pre")).to_have_text("xxx")
    one.page.keyboard.press("Escape")
    submit(one, "Delete big.png", "Delete", {})
    expect(names).to_have_count(2)
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 2


def test_a_folder_that_begins_with_many_delete_markers_is_shown_and_deleted(console, s3, versioned):
    for thousand in range(12):
        keys = [{"Key": f"d/{thousand:02}{number:03}"} for number in range(1000)]
        s3.delete_objects(Bucket=versioned, Delete={"Objects": keys, "Quiet": True})
    for key in ["d/last", "stays"]:
        s3.put_object(Bucket=versioned, Key=key, Body=b"")
    one = console(keys=KEYS["ann"])
    one.open_bucket(versioned)
    expect(one.page.locator("tbody a")).to_have_text(["d/", "stays"])
    submit(one, "Delete d/", "Delete", {})
    assert [it["Key"] for it in s3.list_objects(Bucket=versioned)["Contents"]] == ["stays"]


def test_the_search_finds_buckets_users_and_nodes_by_keyboard(console, bucket):
    one = console()
    one.heading("Capacity")
    for text, name in [(bucket[3:], bucket), ("bob", "bob"), ("c-c-1", "dc-c-1")]:
        one.page.keyboard.press("/")
        one.page.keyboard.type(text)
        expect(one.dialog().get_by_role("link").first).to_contain_text(name)
        one.page.keyboard.press("Enter")
        expect(one.page.get_by_role("heading", level=1)).to_have_text(name)


def test_the_page_of_a_user_shows_its_rights_with_their_exceptions(console, cluster, s3, bucket):
    def statement(effect, action, keys):
        return {"Effect": effect, "Principal": "*", "Action": action, "Resource": f"arn:aws:s3:::{bucket}/{keys}"}

    statements = [("Allow", "s3:GetObject", "*"), ("Deny", "s3:GetObject", "*.key"), ("Allow", "s3:PutObject", "in/*")]
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": [statement(*it) for it in statements]}))
    one = console()
    one.heading("Capacity")
    for user, cells in [("bob", ["no", "not *.key", "only in/*", "no"]), ("ann", ["yes", "not *.key", "yes", "yes"])]:
        one.go("access", user)
        one.heading(user)
        one.page.get_by_label("Find a bucket").fill(bucket)
        expect(one.page.locator("tr", has=one.page.locator(".plain"))).to_have_count(1)
        assert one.row(bucket).get_by_role("button").all_inner_texts()[:4] == cells
    one.press("not *.key")
    one.press("Check", one.dialog())
    expect(one.dialog().get_by_role("status")).to_contain_text(re.compile("denied.*bucket policy"))


def test_nodes_and_repair_of_another_datacenter_are_changed_after_a_dry_run(console, tmp_path):
    with Nodes(tmp_path, "--datacenters", 2, "--nodes", 3) as nodes:
        nodes.start()
        nodes.client().create_bucket(Bucket="kept")
        nodes.client().put_object(Bucket="kept", Key="key", Body=os.urandom(MIB))
        nodes.settle()

        def there(route):
            return nodes.admin("GET", route, node="dc-b-1").json()

        one = console(nodes.keys, nodes.nodes["dc-a-1"]["rest"])
        one.open("Protection")
        expect(one.row("STANDARD")).to_contain_text("1 datacenter or 2 nodes")
        for button, is_paused in [("Pause", True), ("Continue", False)]:
            submit(one, button, button, {}, one.row("dc-b"))
            eventually(lambda is_paused=is_paused: there("repair")["paused"] == is_paused)
        assert not nodes.admin("GET", "repair").json()["paused"]

        one.open("Infrastructure")
        one.press("Change", one.row("dc-b"))
        one.press("Show what would move")
        expect(one.dialog().get_by_role("status")).to_contain_text("Bytes to copy")
        assert [it["state"] for it in there("datacenters")] == ["member", "member"]
        one.press("Begin the removal")
        eventually(lambda: [it["state"] for it in there("datacenters")] == ["member", "leaving"])
        expect(one.row("dc-b")).to_contain_text("leaving")
        one.press("Change", one.row("dc-b"))
        one.press("Show what would move")
        one.press("Let it stay")
        eventually(lambda: [it["state"] for it in there("datacenters")] == ["member", "member"])

        nodes.kill("dc-b-3")
        one.go("overview")
        submit(one, "Mute", "Mute", {}, one.page.locator(".checks li", has_text="dc-b-3 is down"))
        eventually(lambda: [it["change"] for it in there("health/events")].count("muted") == 1)
        one.go("node", "dc-b", "dc-b-3")
        one.press("Give up")
        expect(one.dialog()).to_contain_text("Lost for goodnothing")
        assert there("nodes")[2]["state"] == "member"
        one.dialog().get_by_label("to confirm").fill("dc-b-3")
        one.press("Give up", one.dialog())
        eventually(lambda: all(it["state"] == "removed" for it in there("nodes") if it["name"] == "dc-b-3"))
        one.page.close()


def test_another_datacenter_takes_over_from_the_decider(console, tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        nodes.client().create_bucket(Bucket="tables")
        nodes.settle()
        nodes.kill("dc-a-1")
        one = console(nodes.keys, nodes.nodes["dc-b-1"]["rest"])
        one.open_bucket("tables")
        one.open("Settings")
        one.press("Change conditional writes")
        one.dialog().get_by_label("Decided in").select_option("dc-b")
        one.dialog().get_by_label("Take over").check()
        one.press("Save", one.dialog())
        expect(one.page.get_by_text("decided in dc-b")).to_be_visible()
        nodes.client(node="dc-b-1").put_object(Bucket="tables", Key="lock", IfNoneMatch="*")


def test_failover_is_switched_on(console, tmp_path):
    with Nodes(tmp_path, "--datacenters", 3) as nodes:
        nodes.start()
        nodes.client().create_bucket(Bucket="tables")
        one = console(nodes.keys, nodes.nodes["dc-a-1"]["rest"])
        one.open_bucket("tables")
        one.open("Settings")
        one.press("Change failover")
        one.dialog().get_by_label("takes over by itself").check()
        one.press("Save", one.dialog())
        expect(one.page.get_by_text("to dc-b or dc-c")).to_be_visible()


def test_a_conversion_is_cancelled_after_a_dry_run(console, tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.set("limits", coded_kib_min="1")
        nodes.start()
        nodes.client().create_bucket(Bucket="kept")
        nodes.client().put_object(Bucket="kept", Key="key", Body=os.urandom(MIB))
        nodes.cli("class", "set", "STANDARD", "--layout", "2+1")
        # With a node down, there is no place for the third segment.
        nodes.kill("dc-a-3")
        nodes.cli("volume", "compact", "--no-wait", codes=(1,))

        def layouts():
            return nodes.admin("GET", "classes").json()[0]["layouts"]

        eventually(lambda: nodes.admin("GET", "jobs/everywhere").json()["conversions"].get("dc-a"))
        one = console(nodes.keys, nodes.nodes["dc-a-1"]["rest"])
        one.open("Jobs")
        one.page.get_by_role("button", name="Cancel").first.click()
        one.press("Remove its layouts")
        expect(one.dialog().get_by_role("status")).to_contain_text("That was a dry run")
        assert layouts()
        one.press("Remove its layouts")
        expect(one.page.get_by_text("No conversion is waiting")).to_be_visible(timeout=30_000)
        assert not layouts()
        one.page.close()


def test_a_restore_in_another_datacenter_is_listed_and_cancelled(console, tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.set("encryption", customer_keys_over_http="true")
        nodes.start()
        s3 = nodes.client()
        s3.create_bucket(Bucket="parent")
        s3.put_object(Bucket="parent", Key="secret", Body=b"1", SSECustomerAlgorithm="AES256", SSECustomerKey=b"k" * 32)
        nodes.cli("bucket", "fork", "parent", "child")
        eventually(lambda: nodes.admin("POST", "buckets/child/snapshots", {"name": "good"}).ok)
        s3.delete_object(Bucket="child", Key="secret")
        # An inherited object with SSE-C can't be restored without its key, so the job stays.
        eventually(lambda: nodes.admin("POST", "buckets/child/restore", {"to": "good"}).ok)
        one = console(nodes.keys, nodes.nodes["dc-b-1"]["rest"])
        one.open("Jobs")
        row = one.page.locator("tr", has=one.page.get_by_role("progressbar"))
        expect(row).to_contain_text(re.compile("childdc-afailed.*1 of 1 keys"))
        submit(one, "Cancel", "Cancel it", {}, row)
        expect(one.page.get_by_text("No restore is running")).to_be_visible()
        assert nodes.admin("GET", "buckets/child/restore").json()["state"] == "cancelled"
        one.page.close()


def test_a_saved_form_widens_no_policy_and_a_refused_deletion_keeps_the_objects(console, s3, bucket):
    resource = f"arn:aws:s3:::{bucket}"
    read = {"Sid": "ConsolePublicRead", "Effect": "Allow", "Action": "s3:GetObject", "Resource": f"{resource}/open/*"}
    deny = {"Effect": "Deny", "Action": "s3:DeleteBucket", "Resource": resource}
    policy = {"Statement": [{**statement, "Principal": "*"} for statement in [read, deny]]}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps(policy))
    s3.put_object(Bucket=bucket, Key="kept")
    one = console(keys=KEYS["ann"])
    one.open_bucket(bucket)
    one.open("Settings")
    one.press("Change access")
    expect(one.dialog().get_by_label("Everyone")).not_to_be_checked()
    one.press("Save", one.dialog())
    expect(one.dialog()).to_have_count(0)
    assert json.loads(s3.get_bucket_policy(Bucket=bucket)["Policy"]) == policy
    one.press("Delete the bucket")
    one.dialog().get_by_label("Also delete").check()
    one.dialog().get_by_label("to confirm").fill(bucket)
    one.press("Delete the bucket", one.dialog())
    expect(one.dialog().get_by_role("alert")).to_contain_text("Access Denied")
    s3.head_object(Bucket=bucket, Key="kept")
    s3.delete_bucket_policy(Bucket=bucket)


def test_a_cloud_drive_is_created_and_shows_its_cache(console, cluster, clients, tmp_path):
    with Minio(tmp_path) as store:
        store.register(cluster.cli, "shown")
        store.create_bucket("far")
        store.put("key", bytes(2048), "far")
        tab = console()
        tab.open("Objects")
        tab.press("New cloud drive")
        tab.dialog().get_by_label("Name").fill("shown-drive")
        tab.dialog().get_by_label("Remote bucket").fill("shown/far")
        tab.press("Create")
        expect(tab.dialog()).to_have_count(0)
        tab.open_bucket("shown-drive")
        expect(tab.row("key")).to_be_visible()
        clients("admin").get_object(Bucket="shown-drive", Key="key")["Body"].read()
        tab.open("Settings")
        tab.press("Cache size")
        tab.dialog().get_by_label("Cache size").fill("3 GiB")
        tab.press("Save")
        expect(tab.page.get_by_text(re.compile(r"2\S* KiB of 3\S* GiB cached"))).to_be_visible()
        cluster.cli("bucket", "delete", "shown-drive")
        cluster.cli("remote", "remove", "shown")
