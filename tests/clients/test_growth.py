"""One node grows to three sites of three, with no option about protection, and loses a node at each step."""

import shutil

import pytest
from nodes import eventually
from test_founding import BODY, grown  # noqa: F401

SITES = ["dc-a", "dc-b", "dc-c"]


class Growth:
    def __init__(self, cluster):
        self.cluster, self.keys = cluster, []
        self.offsets = {"dc-a-1": 0}

    def start(self, name, offset):
        shutil.copytree(self.cluster.directory / name[:4] / name, self.cluster.top / name)
        self.cluster.start(name)
        self.offsets[name] = offset

    def port(self, name):
        return self.cluster.port + self.offsets[name]

    def at(self, name):
        return ["--endpoint", f"http://127.0.0.1:{self.port(name) + 1}"]

    def write(self):
        for offset in self.offsets.values():
            key = f"key-{len(self.keys)}"
            eventually(lambda offset=offset: self.cluster.is_ready(offset), 120)
            self.cluster.client(offset).put_object(Bucket="photos", Key=key, Body=key.encode() + BODY)
            self.keys.append(key)

    def await_green(self):
        first = next(iter(self.offsets))
        eventually(lambda: self.cluster.is_ready(self.offsets[first]), 120)
        eventually(lambda: self.cluster.cli("status", *self.at(first)).returncode == 0, 300)
        if "dc-b-2" in self.offsets:
            sites = {name[:4]: name for name in self.offsets}
            for name in sites.values():
                words = ["--until", "now", "--in", ",".join(sites), "--timeout", "60s", *self.at(name)]
                self.cluster.must("replication", "wait", *words)

    def read_all(self):
        for offset in self.offsets.values():
            eventually(lambda offset=offset: self.cluster.is_ready(offset), 120)
            for key in self.keys:
                assert self.cluster.read(key, offset) == key.encode() + BODY

    def destroy_and_replace(self, name, heir, offset):
        self.write()
        self.await_green()
        self.cluster.kill(name)
        del self.offsets[name]
        shutil.rmtree(self.cluster.home / "data" if name == "dc-a-1" else self.cluster.top / name)
        other = next(it for it in self.offsets if it[:4] == name[:4])
        eventually(lambda: self.cluster.cli("node", "list", *self.at(other)).stdout.count("live") == 2, 60)
        self.write()
        self.read_all()
        self.cluster.must("node", "replace", name, heir, "--port", str(self.cluster.port + offset), *self.at(other))
        self.start(heir, offset)


@pytest.mark.slow
def test_one_node_grows_to_three_sites_and_survives_a_loss_at_each_step(grown):  # noqa: F811
    growth = Growth(grown)
    grown.serve("--bucket", "photos")
    growth.write()
    for number in [2, 3]:
        eventually(lambda number=number: grown.cli("node", "add", f"dc-a-{number}").returncode == 0)
        growth.start(f"dc-a-{number}", 10 * (number - 1))
    growth.destroy_and_replace("dc-a-1", "dc-a-4", 30)
    for index, site in enumerate(SITES[1:], 1):
        growth.await_green()
        grown.must("dc", "add", site, "--nodes", "3", *growth.at("dc-a-2"))
        for number in [1, 2, 3]:
            growth.start(f"{site}-{number}", 100 * index + 10 * (number - 1))
        growth.destroy_and_replace(f"{site}-1", f"{site}-4", 100 * index + 30)
    growth.await_green()

    burned = [name for name in growth.offsets if name.startswith("dc-a")]
    for name in burned:
        grown.kill(name)
        shutil.rmtree(grown.top / name)
    for name in burned:
        growth.start(name, growth.offsets[name])
    growth.await_green()
    growth.read_all()
