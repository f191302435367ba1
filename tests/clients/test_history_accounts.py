"""History with quotas, policies and deleted users."""

import json
import os

import pytest
from botocore.exceptions import ClientError
from conftest import refused
from nodes import Nodes, eventually


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("history"), "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.start()
        yield nodes


def fits(s3, bucket, key, size):
    try:
        return bool(s3.put_object(Bucket=bucket, Key=key, Body=os.urandom(size)))
    except ClientError as error:
        assert "history included" in str(error)
        return False


def is_full(s3, bucket):
    """Whether 60,000 more bytes are refused."""
    return not (fits(s3, bucket, "probe", 60_000) and s3.delete_object(Bucket=bucket, Key="probe"))


def test_held_bytes_count_for_a_bucket_until_the_snapshot_is_deleted(nodes):
    s3 = nodes.client()
    s3.create_bucket(Bucket="small")
    nodes.cli("bucket", "set", "small", "--quota", "100KiB")
    assert fits(s3, "small", "a", 60_000) and fits(s3, "small", "a", 60_000)
    nodes.cli("snapshot", "create", "small", "one")
    assert not fits(s3, "small", "a", 60_000)
    s3.put_object(Bucket="small", Key="a", Body=b"more", WriteOffsetBytes=60_000)
    s3.delete_object(Bucket="small", Key="a")
    eventually(lambda: is_full(s3, "small"))
    assert len(s3.get_object(Bucket="small--at-one", Key="a")["Body"].read()) == 60_000
    nodes.cli("snapshot", "delete", "small", "one")
    eventually(lambda: not is_full(s3, "small"))


def test_a_deleted_bucket_counts_for_its_account_and_is_closed_to_a_namesake(nodes):
    s3 = nodes.client(keys=nodes.user("ann")[1])
    nodes.cli("user", "set", "ann", "--quota", "100KiB")
    for bucket in ("gone", "next"):
        s3.create_bucket(Bucket=bucket)
    nodes.cli("bucket", "set", "gone", "--history", "1d")
    assert fits(s3, "gone", "a", 60_000)
    nodes.cli("snapshot", "create", "gone", "one")
    s3.delete_object(Bucket="gone", Key="a")
    s3.delete_bucket(Bucket="gone")
    eventually(lambda: is_full(s3, "next"))
    s3.delete_bucket(Bucket="next")
    nodes.cli("user", "delete", "ann")
    fork = ("POST", "buckets/gone/fork", {"name": "found", "at": "one"})
    assert nodes.admin(*fork, keys=nodes.user("ann")[1]).status_code == 403
    assert nodes.admin(*fork).ok


def test_a_bucket_policy_denies_actions_on_history_and_user_may_agrees(nodes):
    (_, bob), _ = nodes.user("bob"), nodes.user("eve")
    s3 = nodes.client(keys=bob)
    s3.create_bucket(Bucket="ruled")

    def deny(action):
        statement = {"Effect": "Deny", "Principal": "*", "Action": action, "Resource": "arn:aws:s3:::ruled"}
        s3.put_bucket_policy(Bucket="ruled", Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))

    def may(user, action):
        return nodes.cli("user", "may", user, f"meridian:{action}", "ruled", codes=(0, 1))

    with refused(400, "MalformedPolicy"):
        deny("meridian:DeleteSnapshots")
    deny("meridian:Delete*")
    assert nodes.admin("POST", "buckets/ruled/snapshots", {"name": "one"}, keys=bob).ok
    assert nodes.admin("DELETE", "buckets/ruled/snapshots/one", keys=bob).status_code == 403
    assert "of the bucket policy denies it" in may("bob", "DeleteSnapshot")
    for action in ("CreateSnapshot", "ReadHistory"):
        assert may("bob", action).startswith("allowed") and may("eve", action).startswith("denied")


def test_the_restores_of_a_user_copy_at_most_twice_the_quota(nodes):
    keys = nodes.user("mallory")[1]
    nodes.cli("user", "set", "mallory", "--quota", "100KiB")
    s3 = nodes.client(keys=keys)
    s3.create_bucket(Bucket="data")
    assert fits(s3, "data", "k", 80_000)

    def restored(fork, by):
        assert nodes.admin("POST", "buckets/data/fork", {"name": fork}, keys).ok
        assert nodes.admin("POST", f"buckets/{fork}/snapshots", {"name": "one"}, keys).ok
        s3.delete_object(Bucket=fork, Key="k")
        assert nodes.admin("POST", f"buckets/{fork}/restore", {"to": "one", "no_snapshot": True}, by).ok
        return eventually(lambda: {nodes.admin("GET", f"buckets/{fork}/restore").json()["state"]} & {"done", "failed"})

    assert [restored("first", keys), restored("second", keys)] == [{"done"}, {"failed"}]
    assert restored("third", None) == {"done"}
