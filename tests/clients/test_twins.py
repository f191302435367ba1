"""The only node of a datacenter keeps each of its volumes on two disks."""

import json
import os
import shutil

import pytest
from nodes import Nodes, eventually

SIZE = 300_000


def disks_with(disks, body):
    """The disks that have these bytes in a volume."""

    def has(path):
        try:
            return body in path.read_bytes()
        except FileNotFoundError:
            return False

    return [disk for disk in disks if any(has(path) for path in disk.glob("volumes/*.data"))]


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
def test_objects_outlive_the_loss_of_one_disk_after_another(tmp_path, is_running):
    disks = [tmp_path / f"disk-{number}" for number in range(3)]
    for disk in disks:
        disk.mkdir()
    with Nodes(tmp_path, "--datacenters", 1, *(f"--disk={disk}" for disk in disks)) as nodes:
        nodes.start()
        s3 = nodes.client()
        s3.create_bucket(Bucket="twins")
        bodies = {}

        def write(copies):
            body = os.urandom(SIZE)
            s3.put_object(Bucket="twins", Key=str(len(bodies)), Body=body)
            bodies[str(len(bodies))] = body
            assert len(disks_with(disks, body)) == copies

        def listed():
            return json.loads(nodes.cli("disk", "list", "--json", codes=(0, 1)))["nodes"][0]

        write(2)
        assert sum(disk["occupied_bytes"] for disk in listed()["disks"]) > 2 * SIZE
        for copies in (2, 1):
            lost = disks_with(disks, bodies["0"])[0]
            if not is_running:
                nodes.kill("dc-a-1")
            shutil.rmtree(lost / "volumes")
            if not is_running:
                nodes.start()
            eventually(lambda: any(disk["state"] == "failed" for disk in listed()["disks"]))
            for key, body in bodies.items():
                assert s3.get_object(Bucket="twins", Key=key)["Body"].read() == body
            eventually(lambda n=copies: all(len(disks_with(disks, body)) == n for body in bodies.values()))
            if copies == 1:
                assert "second-drive-missing" in nodes.cli("status", "--json", codes=(1,))
            nodes.cli("disk", "remove", "dc-a-1", lost, "--lost")
            eventually(lambda: listed()["volumes_on_one_drive"] == 0)
            write(copies)
