"""Compressed objects take less space, and clients can't tell them from others."""

import hashlib
import json
import os
import time
from pathlib import Path

import pytest
from conftest import READY_DEADLINE_S, body

SOURCES = b"".join(path.read_bytes() for path in sorted((Path(__file__).parents[2] / "node").rglob("*.rs")))
BLOCK, CHUNK = 64 << 10, 4 << 20


def create_class(cluster, name):
    """A new cluster refuses this until it knows which release every datacenter runs."""
    deadline = time.monotonic() + READY_DEADLINE_S
    while not cluster.cli("class", "create", name, "--compression", "all", codes=(0, 1)):
        assert time.monotonic() < deadline
        time.sleep(0.2)


def test_source_code_takes_a_third_of_its_size_in_every_datacenter(cluster, s3, bucket):
    create_class(cluster, "SOURCES")
    etag = s3.put_object(Bucket=bucket, Key="sources", Body=SOURCES, StorageClass="SOURCES")["ETag"]
    assert etag.strip('"') == hashlib.md5(SOURCES).hexdigest()
    assert s3.list_objects_v2(Bucket=bucket)["Contents"][0]["Size"] == len(SOURCES)
    cluster.settle()
    volumes = [it for it in json.loads(cluster.cli("volume", "list", "--json")) if it["class"] == "SOURCES"]
    for name in cluster.datacenters:
        stored = sum(copy["length"] or 0 for it in volumes for copy in it["copies"] if copy["datacenter"] == name)
        assert 0.1 < stored / len(SOURCES) <= 0.35, name


@pytest.mark.parametrize("encryption", [{}, {"ServerSideEncryption": "AES256"}], ids=["plain", "encrypted"])
def test_ranges_and_copies_across_blocks_chunks_and_parts(cluster, clients, s3, bucket, encryption):
    name, where = f"RANGES{len(encryption)}", {"Bucket": bucket, "Key": "parts"}
    create_class(cluster, name)
    # A compressed part with a chunk that does not shrink, a part that is not compressed, and a short compressed one.
    parts = [(SOURCES * 2)[:CHUNK] + os.urandom(CHUNK) + SOURCES[:99_999], os.urandom(5 << 20), SOURCES[:70_001]]
    upload = where | {"UploadId": s3.create_multipart_upload(**where, StorageClass=name, **encryption)["UploadId"]}
    done = [
        {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=part)["ETag"]}
        for number, part in enumerate(parts, 1)
    ]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": done})
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=where)
    cluster.settle()
    whole = b"".join(parts)
    edges = [1, BLOCK, CHUNK, 2 * CHUNK, len(parts[0]), len(whole) - len(parts[2]), len(whole) - 1]
    for reader, key in [(s3, "copy"), (clients(datacenter="dc-b"), "parts")]:
        assert body(reader.get_object(Bucket=bucket, Key=key)) == whole
        for first, last in [pair for edge in edges for pair in [(edge - 1, edge), (edge, edge + BLOCK + 1)]]:
            read = reader.get_object(Bucket=bucket, Key=key, Range=f"bytes={first}-{last}")
            assert body(read) == whole[first : last + 1], (key, first, last)
