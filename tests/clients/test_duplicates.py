"""Equal chunks are stored once within a segment. With FULL=1, the file has 8 MiB."""

import json
import os
import subprocess

from conftest import MIB, body
from nodes import Nodes, eventually

SIZE = 8 * MIB if os.environ.get("FULL") == "1" else MIB // 2


def test_a_hundred_copies_take_a_tenth_and_the_last_one_outlives_the_others(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 6) as nodes:
        nodes.set("limits", object_cache_mib=0)
        nodes.set("timing", read_grace_ms=3000, reclaim_retry_ms=1000)
        nodes.start()
        s3, content = nodes.client(), os.urandom(SIZE)
        s3.create_bucket(Bucket="copies")
        for number in range(100):
            s3.put_object(Bucket="copies", Key=str(number), Body=content)
        for key in ["secret", "secret too"]:
            s3.put_object(Bucket="copies", Key=key, Body=content[:20_000], ServerSideEncryption="AES256")
        shown = json.loads(nodes.cli("bucket", "show", "copies", "--json"))
        assert shown["duplicates"] == {"objects": 99, "bytes": 99 * SIZE, "is_complete": True}
        assert "in 99 objects" in nodes.cli("bucket", "show", "copies")
        nodes.cli("class", "set", "STANDARD", "--layout", "4+2")

        def compacted():
            nodes.cli("volume", "compact")
            words = ["du", "-scB1", *nodes.directory.glob("*/*/data/volumes"), *nodes.directory.glob("*/*/data/stubs")]
            return int(subprocess.run(words, capture_output=True, text=True).stdout.split()[-2])

        eventually(lambda: compacted() <= 10 * SIZE)
        occupied = compacted()
        print(f"100 copies occupy {occupied} bytes, {occupied / SIZE:.2f} % of their size")
        assert all(body(s3.get_object(Bucket="copies", Key=str(number))) == content for number in range(100))
        for number in range(99):
            s3.delete_object(Bucket="copies", Key=str(number))
        eventually(lambda: compacted() < occupied - 2 * SIZE, 120)
        assert body(s3.get_object(Bucket="copies", Key="99")) == content
