"""Volumes in a remote, with real stores. FULL=1 moves 2 GiB."""

import json
import os
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import MIB, body, refused
from nodes import Nodes, eventually
from remotes import Azurite, Minio

COUNT = 2048 if os.environ.get("FULL") == "1" else 48


def content(number):
    return random.Random(number).randbytes(MIB - 16) + b"a telltale text."


def stored_bytes(nodes):
    """The space of the volumes, stubs and indexes on all nodes."""
    files = [file for folder in ("volumes", "stubs") for file in nodes.directory.glob(f"*/*/data/{folder}/*")]
    return sum(file.stat().st_blocks * 512 for file in files)


@pytest.mark.parametrize("kind", [Minio, Azurite])
def test_a_class_moves_to_a_remote_and_back(kind, tmp_path):
    with kind(tmp_path) as store, Nodes(tmp_path, "--datacenters", 1, "--nodes", 3) as nodes, ThreadPoolExecutor(4) as pool:
        nodes.start()
        s3, requests = nodes.client(), store.proxy.requests

        def get(number):
            return body(s3.get_object(Bucket="payroll", Key=f"secret-{number}"))

        def put(number, data=None):
            s3.put_object(Bucket="payroll", Key=f"secret-{number}", Body=data or content(number))

        def segments():
            return sorted(key for key in store.objects() if key.endswith(".v1"))

        s3.create_bucket(Bucket="payroll")
        list(pool.map(put, range(COUNT)))
        text = random.randbytes(5 * MIB).hex().encode()
        put("text", text)
        change = ["class", "set", "STANDARD", "--layout", "remote=cloud", "--json"]
        assert "there is no remote" in nodes.cli(*change, codes=(1, 2))
        store.register(nodes.cli)
        estimate = json.loads(nodes.cli(*change, "--dry-run"))["estimate"]
        assert "remote=" not in nodes.cli("class", "list")

        requests.clear()
        nodes.cli(*change)
        nodes.cli("volume", "compact")
        uploaded, kept = sum(store.objects().values()), stored_bytes(nodes)
        print(f"{uploaded} bytes and {len(requests)} requests for {estimate}; {kept} bytes stay")
        assert uploaded == pytest.approx(estimate["uploaded_bytes"], rel=0.01) and uploaded > COUNT * MIB
        assert len(requests) == pytest.approx(estimate["write_requests"] + estimate["read_requests"], rel=0.4)
        assert kept <= 0.02 * COUNT * MIB
        for seen in map(store.get, segments()):
            assert not any(word in seen for word in (b"telltale", b"secret-", b"payroll"))
        assert "secret" not in str(requests) and "payroll" not in str(requests)

        for key, data, counts in [(0, content(0), (1, 0)), ("text", text, (3, 0))]:
            for count in counts:
                requests.clear()
                assert get(key) == data
                assert len(requests) == count

        for mode in ["down", "wrong"] + ["slow"] * (kind is Minio):
            store.proxy.mode = mode
            with refused(503, "ServiceUnavailable") as caught:
                get(1)
            assert "remote cloud" in str(caught.value)
            put(mode)
            assert get(mode) == content(mode)
        store.proxy.mode = "down"
        found = nodes.cli("replication", "verify", "--now", codes=(1,))
        assert "remote cloud" in found and "secret-" not in found, "an outage is no loss"
        store.proxy.mode = "up"

        name = segments()[0]
        intact = store.get(name)
        store.put(name, b"")
        assert name in nodes.cli("volume", "verify", "--all", codes=(1,))
        store.delete(name)
        for words in [("volume", "verify", "--all"), ("replication", "verify", "--now")]:
            found = nodes.cli(*words, codes=(1,))
            assert name in found and "secret-" in found
        assert "TIER DAMAGED" in nodes.cli("status", codes=(1,))
        store.bucket("cloud").put(name, intact)
        nodes.cli("volume", "verify", "--all")

        nodes.cli("class", "set", "STANDARD", "--layout", "none")
        eventually(lambda: json.loads(nodes.cli("volume", "status", "--json"))["tiers"][0]["volumes"] == 0, 600)
        store.proxy.mode = "down"
        assert all(pool.map(lambda number: get(number) == content(number), range(COUNT)))
        assert name in segments(), "objects are deleted only after a week"
