"""Data disks of real processes: what SMART reports about them, and their takeover by a new node."""

import json
import os
import shutil

from nodes import Nodes, eventually, raises

SPARE_BLOCKS, TEMPERATURE = 0x01, 0x02


def listing(nodes: Nodes, name: str) -> dict:
    """The command fails while a disk does."""
    listed, _ = json.JSONDecoder().raw_decode(nodes.cli("disk", "list", "--json", codes=(0, 1)))
    return next(node for node in listed["nodes"] if node["node"] == name)


def test_a_hot_drive_is_shown_and_only_a_failing_one_is_drained(tmp_path):
    def report(device, warning):
        status = {"passed": not warning, "nvme": {"value": warning}}
        (tmp_path / f"{device}.json").write_text(json.dumps({"smart_status": status, "temperature": {"current": 84}}))

    def in_use():
        disks = listing(nodes, "dc-a-1")["disks"]
        return {disk["smart"]["device"] for disk in disks if disk["smart"] and disk["state"] == "active"}

    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.set("node", smart_reports=f'"{tmp_path}"')
        nodes.start()
        for device, warning in [("hot", TEMPERATURE), ("worn", SPARE_BLOCKS | TEMPERATURE)]:
            (tmp_path / device).mkdir()
            nodes.cli("disk", "add", "dc-a-1", tmp_path / device, "--device", device)
            report(device, warning)
        with raises(nodes.directory, ["disk-warning", "disk-failing"]):
            eventually(lambda: in_use() == {"hot"})
            assert "84 °C" in nodes.cli("status", codes=(1,))
            report("hot", 0)
            report("worn", 0)
        eventually(lambda: in_use() == {"hot", "worn"})


def test_a_replacement_takes_over_the_only_copies_from_the_disks_of_a_dead_node(tmp_path):
    def full_files():
        return {it.stat().st_ino for it in tmp_path.glob("disk-*/volumes/*.data") if it.stat().st_size > 200_000}

    disks = [tmp_path / f"disk-{number}" for number in range(2)]
    objects = {f"key-{number}": os.urandom(200_000) for number in range(12)}
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 3, "--replication", "000") as nodes:
        nodes.start()
        for disk in disks:
            disk.mkdir()
            nodes.cli("disk", "add", "dc-a-3", disk)
        nodes.cli("disk", "remove", "dc-a-3", nodes.home("dc-a-3") / "data")
        s3 = nodes.client(node="dc-a-3")
        s3.create_bucket(Bucket="bucket")
        for key, body in objects.items():
            s3.put_object(Bucket="bucket", Key=key, Body=body)
        nodes.kill("dc-a-3")
        shutil.rmtree(nodes.home("dc-a-3") / "data")
        files = full_files()
        assert files

        dry_run = ["node", "remove", "dc-a-3", "--lost", "--dry-run"]
        eventually(lambda: "takes them over" in nodes.cli(*dry_run, codes=(0, 1)))
        nodes.cli("node", "replace", "dc-a-3", "dc-a-4", "--lost", "--dir", nodes.directory)
        nodes.start("dc-a-4")
        for disk in disks:
            eventually(lambda disk=disk: "error" not in nodes.cli("disk", "add", "dc-a-4", disk, codes=(0, 1)))
        eventually(lambda: not list(tmp_path.glob("disk-*/volumes/inherited/*")))

        assert full_files() >= files, "they were copied"
        for key, body in objects.items():
            assert nodes.client().get_object(Bucket="bucket", Key=key)["Body"].read() == body
