"""A standby takes over from a decider that is destroyed under writers (docs/design/failover.md)."""

import itertools
import json
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import refused
from nodes import Nodes, eventually

PAUSE_MAX_S = 15


def content(key):
    return key.encode() * 3000


def commit(client, name, done, is_over):
    """Writes a file and then a commit, as a table format does. Notes when each commit was acknowledged."""
    for number in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
        key = f"{name}-{number}"
        try:
            client.put_object(Bucket="tables", Key=f"data/{key}", Body=content(key))
            client.put_object(Bucket="tables", Key=f"log/{key}", Body=content(key), IfNoneMatch="*")
            done[key] = time.monotonic()
        except (BotoCoreError, ClientError):
            time.sleep(0.1)


@pytest.mark.parametrize("role", ["decider", "home"])
def test_writes_continue_when_their_site_is_destroyed(tmp_path, role):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        nodes.cli("bucket", "create", "tables", *(["--home", "dc-a"] if role == "home" else []))
        assert "three datacenters" in nodes.cli("bucket", "set", "tables", "--failover", "on", codes=(1, 2))
        nodes.cli("dc", "add", "dc-c", "--no-copies", "--port-base", str(nodes.spare_port))
        nodes.start("dc-c-1")
        assert "Failover: to dc-b." in nodes.cli("bucket", "set", "tables", "--failover", "on")
        old, new = nodes.client(), nodes.client(node="dc-b-1")
        near, far, is_over = {}, {}, threading.Event()
        with ThreadPoolExecutor(3) as pool:
            writers = [(old, "a", near), (old, "also", near), (new, "b", far)]
            running = [pool.submit(commit, *writer, is_over) for writer in writers]
            try:
                eventually(lambda: len(near) >= 20 and len(far) >= 5)
                nodes.kill("dc-a-1")
                destroyed = time.monotonic()
                pause = eventually(lambda: max(0, sorted(far.values())[-2] - destroyed))
            finally:
                is_over.set()
            for writer in running:
                writer.result()
        print(f"{role}: the second commit was acknowledged {pause:.1f} s after the loss")
        assert pause <= PAUSE_MAX_S
        committed = [row["Key"][4:] for row in new.list_objects_v2(Bucket="tables", Prefix="log/")["Contents"]]
        assert {*near, *far} <= set(committed)
        for folder, key in itertools.product(["log", "data"], committed):
            assert new.get_object(Bucket="tables", Key=f"{folder}/{key}")["Body"].read() == content(key)

        # The old site returns: first alone, and then with empty disks.
        for name in ["dc-b-1", "dc-c-1"]:
            nodes.kill(name)
        nodes.start("dc-a-1")
        with refused(503, "ServiceUnavailable"):
            old.put_object(Bucket="tables", Key=f"log/{max(far, key=far.get)}", IfNoneMatch="*")
        nodes.kill("dc-a-1")
        shutil.rmtree(nodes.home("dc-a-1") / "data")
        nodes.start("dc-b-1", "dc-c-1")
        nodes.start("dc-a-1")
        eventually(lambda: json.loads(nodes.cli("bucket", "show", "tables", "--json"))["standbys"] == ["dc-a"], 120)
        with refused(412, "PreconditionFailed"):
            old.put_object(Bucket="tables", Key=f"log/{max(far, key=far.get)}", IfNoneMatch="*")
