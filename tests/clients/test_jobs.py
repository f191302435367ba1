"""`meridian jobs` on three processes."""

import json

import pytest
from nodes import Nodes, eventually

RULES = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 9}}]}
CUSTOMER = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": b"k" * 32}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("jobs"), "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.set("encryption", customer_keys_over_http="true")
        nodes.start()
        yield nodes


def jobs(nodes, *buckets):
    return {(it["bucket"], it["kind"]): it for it in json.loads(nodes.cli("jobs", "--json")) if it["bucket"] in buckets}


def test_jobs_that_follow_from_settings_are_listed_and_name_their_command(nodes):
    s3 = nodes.client()
    s3.create_bucket(Bucket="photos")
    s3.put_object(Bucket="photos", Key="one", Body=b"1")
    assert jobs(nodes, "photos") == {}
    s3.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration=RULES)
    assert nodes.admin("PUT", "buckets/photos/schedule", {"every_ms": 3_600_000, "keep": 2}).ok
    nodes.cli("bucket", "fork", "photos", "trial")
    assert {name: (it["state"], it["datacenter"]) for name, it in jobs(nodes, "photos", "trial").items()} == {
        ("photos", "lifecycle"): ("periodic", None),
        ("photos", "schedule"): ("periodic", None),
        ("trial", "fork"): ("inheriting", "dc-a"),
    }
    assert "inheriting" in nodes.cli("jobs")
    for kind, advice in [("schedule", "snapshot schedule"), ("restore", "no such job"), ("nonsense", "no such job")]:
        refused = nodes.admin("DELETE", f"jobs/{kind}/photos")
        assert refused.status_code == 400 and advice in refused.text
    assert len(jobs(nodes, "photos")) == 2


def test_a_failed_restore_is_listed_until_it_is_cancelled(nodes):
    s3 = nodes.client()
    s3.create_bucket(Bucket="parent")
    s3.put_object(Bucket="parent", Key="secret", Body=b"1", **CUSTOMER)
    nodes.cli("bucket", "fork", "parent", "child")
    eventually(lambda: nodes.admin("POST", "buckets/child/snapshots", {"name": "good"}).ok)
    s3.delete_object(Bucket="child", Key="secret")
    # An inherited object with SSE-C can't be restored without its key.
    assert nodes.admin("POST", "buckets/child/restore", {"to": "good"}).ok
    eventually(lambda: jobs(nodes, "child")["child", "restore"]["state"] == "failed")
    assert [jobs(nodes, "child")["child", "restore"][field] for field in ("done", "left")] == [1, 0]
    nodes.cli("jobs", "cancel", "restore", "child")
    eventually(lambda: ("child", "restore") not in jobs(nodes, "child"))
    assert nodes.admin("GET", "buckets/child/restore").json()["state"] == "cancelled"
