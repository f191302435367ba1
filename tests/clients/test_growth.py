"""Background work and requests cost what has changed, and not what is stored."""

import os
import re
import time
from concurrent.futures import ThreadPoolExecutor

import requests
from nodes import Nodes, eventually

MIB = 1 << 20


def metric(nodes, name):
    text = requests.get(nodes.nodes["dc-a-1"]["rest"] + "/metrics", timeout=10).text
    return float(re.search(f"^{re.escape(name)} (.*)$", text, re.MULTILINE)[1])


def test_lifecycle_reads_no_row_of_an_unchanged_bucket_also_after_a_restart(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 1) as nodes:
        nodes.set("lifecycle", day_seconds=6)
        nodes.start()
        s3 = nodes.client()
        nodes.cli("class", "create", "COLD")
        later = {"Expiration": {"Days": 2000}, "Transitions": [{"Days": 1000, "StorageClass": "COLD"}]}
        tagged = {"Filter": {"Tag": {"Key": "go", "Value": "now"}}, "Expiration": {"Days": 1}}
        rules = [{"Status": "Enabled", "Filter": {}, **later}, {"Status": "Enabled", **tagged}]
        for bucket in ["full", *(f"empty-{number}" for number in range(100))]:
            s3.create_bucket(Bucket=bucket)
            s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": rules})
        for number in range(50):
            s3.put_object(Bucket="full", Key=str(number), Body=b"1")

        def scanned_after_rounds():
            rounds = metric(nodes, "meridian_lifecycle_rounds_total")
            eventually(lambda: metric(nodes, "meridian_lifecycle_rounds_total") >= rounds + 3)
            return metric(nodes, "meridian_lifecycle_scanned_total")

        assert 50 <= scanned_after_rounds() == scanned_after_rounds()
        nodes.kill("dc-a-1")
        nodes.start()
        assert scanned_after_rounds() == 0

        s3.put_object_tagging(Bucket="full", Key="7", Tagging={"TagSet": [{"Key": "go", "Value": "now"}]})
        eventually(lambda: s3.list_objects_v2(Bucket="full")["KeyCount"] == 49)


def test_a_listing_among_many_delete_markers_has_bounded_pages_and_misses_nothing(s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for thousand in range(24):
        keys = [{"Key": f"{'ab'[thousand // 12]}/{thousand:02}{number:03}"} for number in range(1000)]
        s3.delete_objects(Bucket=bucket, Delete={"Objects": keys, "Quiet": True})
    for key in ["b/12000x", "b/9", "c"]:
        s3.put_object(Bucket=bucket, Key=key, Body=b"")

    def names(page):
        return [it["Prefix"] for it in page.get("CommonPrefixes", [])] + [it["Key"] for it in page.get("Contents", [])]

    for delimiter, expected in [("", ["b/12000x", "b/9", "c"]), ("/", ["b/", "c"])]:
        pages = list(s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, Delimiter=delimiter))
        assert names(pages[0]) == [] and [name for page in pages for name in names(page)] == expected
        # These clients can't continue after an empty page.
        assert names(s3.list_objects(Bucket=bucket, Delimiter=delimiter)) == expected
        assert names(s3.list_objects_v2(Bucket=bucket, Delimiter=delimiter, MaxKeys=1)) == expected[:1]


def test_an_import_lists_a_folder_that_begins_with_many_delete_markers(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 1) as nodes:
        nodes.start()
        s3 = nodes.client()
        s3.create_bucket(Bucket="source")
        s3.put_bucket_versioning(Bucket="source", VersioningConfiguration={"Status": "Enabled"})
        for thousand in range(12):
            keys = [{"Key": f"d/{thousand:02}{number:03}"} for number in range(1000)]
            s3.delete_objects(Bucket="source", Delete={"Objects": keys, "Quiet": True})
        for key in ["d/", "d/last"]:
            s3.put_object(Bucket="source", Key=key, Body=b"")
        source = ["--from", nodes.nodes["dc-a-1"]["s3"], "--region", "dc-a", "--bucket", "copy=source/d/"]
        keys = ["--access-key", nodes.keys[0], "--secret-key", nodes.keys[1]]
        nodes.cli("import", "start", "folder", *source, *keys, "--bandwidth", "1KiB", "--no-count")
        pages = s3.get_paginator("list_objects_v2").paginate(Bucket="copy")
        assert [it["Key"] for page in pages for it in page.get("Contents", [])] == ["last"]


def test_a_busy_node_appends_to_all_its_disks(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 1) as nodes:
        nodes.start()
        for number in range(3):
            (tmp_path / f"disk-{number}").mkdir()
            nodes.cli("disk", "add", "dc-a-1", tmp_path / f"disk-{number}")
        s3, body, written = nodes.client(), os.urandom(16 * MIB), []
        s3.create_bucket(Bucket="busy")

        def sizes():
            (node,) = nodes.admin("GET", "disks").json()["nodes"]
            return [disk["occupied_bytes"] for disk in node["disks"]]

        def copy(number):
            s3.put_object(Bucket="busy", Key=f"{len(written)}-{number}", Body=body[: MIB // 16])

        with ThreadPoolExecutor(32) as pool:
            end = time.time() + 60
            while True:
                before = sizes()
                written += pool.map(copy, range(256))
                if all(now > then for now, then in zip(sizes(), before, strict=True)):
                    break
                assert time.time() < end, (before, sizes())
        assert len(sizes()) == 4
