"""A datacenter takes a bucket over from its dead home."""

import json

from conftest import refused
from nodes import Nodes, eventually


def test_the_late_writes_of_the_old_home_are_listed_when_it_returns(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        old, new = nodes.client(), nodes.client(node="dc-b-1")
        nodes.cli("bucket", "create", "locks", "--home", "dc-a")
        nodes.settle()
        nodes.kill("dc-b-1")
        old.put_object(Bucket="locks", Key="late", Body="late")
        nodes.kill("dc-a-1")
        nodes.start("dc-b-1")
        assert "--force" in nodes.cli("bucket", "set", "locks", "--home", "dc-b", codes=(1,))
        report = nodes.cli("bucket", "set", "locks", "--home", "dc-b", "--force")
        assert "Writes that dc-a accepted after 20" in report
        new.put_object(Bucket="locks", Key="lock", IfNoneMatch="*")
        nodes.kill("dc-b-1")
        nodes.start("dc-a-1")
        assert "can't reach all" in nodes.cli("bucket", "set", "locks", "--home", "dc-a", "--force", codes=(1,))
        nodes.start("dc-b-1")
        eventually(lambda: json.loads(nodes.cli("bucket", "show", "locks", "--json"))["home"] == "dc-b")
        with refused(412, "PreconditionFailed"):
            old.put_object(Bucket="locks", Key="lock", IfNoneMatch="*")
        nodes.settle()
        (conflict,) = json.loads(nodes.cli("replication", "conflicts", "--json"))
        assert (conflict["key"], conflict["lost"], conflict["loser"]["datacenter"]) == ("late", "late write", "dc-a")
        assert new.get_object(Bucket="locks", Key="late")["Body"].read() == b"late"
        eventually(lambda: "1 in locks" in nodes.cli("status", codes=(0, 1)))
        assert "late write" in nodes.cli("replication", "conflicts", "--review")
        eventually(lambda: "conflicts-unreviewed" not in nodes.cli("status", codes=(0, 1)))
