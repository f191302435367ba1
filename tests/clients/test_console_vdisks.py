"""The console's page for virtual disks, in a real browser."""

import re

from nodes import Nodes, eventually
from test_console import NARROW, Console, browser, expect, submit  # noqa: F401
from vdisks import Vdisks


def test_a_disk_is_managed_with_buttons_from_its_creation_to_its_deletion(browser, tmp_path):  # noqa: F811
    with Nodes(tmp_path, "--datacenters", 2) as nodes, Vdisks(nodes.directory / "ready.json", tmp_path) as disks:
        nodes.start()
        nodes.settle()
        near, far = (Console(browser, nodes.nodes[name]["rest"], viewport=NARROW) for name in ["dc-a-1", "dc-b-1"])
        for one in near, far:
            one.sign_in(*nodes.keys)

        def shown(name, node="dc-a-1"):
            return nodes.admin("GET", f"vdisks/{name}", node=node).json()

        def has_the_first_write(name):
            host = disks.attach(name)
            host.io("read -P 1 0 4k")
            host.stop()

        def fits(one):
            return one.page.evaluate("document.documentElement.scrollWidth") <= NARROW["width"]

        near.open("Virtual disks")
        near.press("New virtual disk")
        for label, value in {"Name": "boot", "Size": "large", "Failover datacenters": "dc-b"}.items():
            near.dialog().get_by_label(label).fill(value)
        near.dialog().get_by_label("Compress").check()
        near.press("Create", near.dialog())
        expect(near.dialog().get_by_role("alert")).to_contain_text("large is not a size")
        expect(near.dialog().locator("code")).to_contain_text("meridian vdisk create")
        near.dialog().get_by_label("Size").fill("8 MiB")
        near.press("Create", near.dialog())
        expect(near.row("boot")).to_contain_text("detached")
        disk = shown("boot")
        assert (disk["size"], disk["compressed"], disk["thick"]) == (8 << 20, True, False)

        host = disks.attach("boot", "--host", "first-host")
        host.io("write -P 1 0 4k")
        near.open("Objects")
        expect(near.page.get_by_text("There is no bucket yet.")).to_be_visible()
        near.open("Virtual disks")
        expect(near.row("boot")).to_contain_text(re.compile(r"attached.*first-host.*8\.0 MiB.*dc-b: .*\d\d:\d\d"))
        assert fits(near)
        near.open("boot")
        submit(near, "Resize", "Resize", {"Size": "16 MiB"})
        assert shown("boot")["size"] == 16 << 20
        submit(near, "New snapshot", "Create", {"Name": "before"})
        host.io("write -P 2 0 4k")
        generation = shown("boot")["generation"]
        with near.page.expect_request(re.compile("/detach")) as sent:
            submit(near, "Detach", "Detach", {})
        assert sent.value.post_data_json["generation"] == generation
        assert host.process.wait(60) != 0, "the host has not noticed its fence"
        with near.page.expect_request(re.compile("vdisks/.*/restore")) as sent:
            submit(near, "Restore", "Restore", {"to confirm": "boot"}, near.row("before"))
        assert sent.value.post_data_json["if_generation"] == generation
        has_the_first_write("boot")
        assert fits(near)

        nodes.settle()
        far.open("Virtual disks")
        far.open("boot")
        submit(far, "Fail over", "Fail over", {"Name": "standby"})
        far.heading("standby")
        expect(far.page.get_by_text("may be missing")).to_be_visible()
        submit(far, "Move", "Move", {"Datacenter": "dc-a"})
        eventually(lambda: {"datacenter": "dc-a", "state": "detached"}.items() <= shown("standby").items())
        has_the_first_write("standby")

        near.open("Overview")
        near.page.get_by_role("link", name=f"Virtual disk {disk['id']}").click()
        submit(near, "Delete the disk", "Delete", {"to confirm": "boot"})
        near.heading("Snapshots of deleted disks")
        assert nodes.admin("GET", "vdisks/boot").status_code == 404
        submit(near, "Clone", "Clone", {"Name": "copy"}, near.row("before"))
        near.heading("copy")
        has_the_first_write("copy")
        near.open("Virtual disks")
        submit(near, "Delete", "Delete", {}, near.row("before"))
        submit(near, "Delete", "Delete", {}, near.row("undo-"))
        assert nodes.admin("GET", "vdisk-snapshots").json() == []
        for one in near, far:
            one.context.close()
            assert one.problems == []
