"""A setting is refused unless it fits into everything that carries it to the other datacenters."""

import json

import pytest
from conftest import refused
from nodes import Nodes, eventually

KIB = 1024


def cors(size):
    origins = [f"https://{number:01000}" for number in range(size // KIB)]
    return {"CORSConfiguration": {"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": origins}]}}


def lifecycle(size):
    rule = {"Status": "Enabled", "Filter": {"Prefix": "p" * (size // 1000)}, "Expiration": {"Days": 9}}
    return {"LifecycleConfiguration": {"Rules": [{"ID": str(number), **rule} for number in range(1000)]}}


def website(size):
    return {"WebsiteConfiguration": {"RedirectAllRequestsTo": {"HostName": "h" * size}}}


def replication(size, bucket):
    rule = {"Status": "Enabled", "Prefix": "p" * size, "Destination": {"Bucket": f"arn:aws:s3:::{bucket}"}}
    return {"ReplicationConfiguration": {"Role": "", "Rules": [rule]}}


def settings(bucket):
    """The name of each setting in boto3, its limit, and a function that makes it with about that many bytes."""
    return {
        "cors": (128 * KIB, cors),
        "lifecycle_configuration": (2048 * KIB, lifecycle),
        "website": (256 * KIB, website),
        "replication": (1024 * KIB, lambda size: replication(size, bucket)),
    }


@pytest.mark.parametrize("name", settings(""))
def test_a_setting_above_its_limit_is_refused_and_changes_nothing(s3, versioned, name):
    limit, make = settings(versioned)[name]
    put, get = getattr(s3, f"put_bucket_{name}"), getattr(s3, f"get_bucket_{name}")
    put(Bucket=versioned, **make(2 * KIB))
    before = {**get(Bucket=versioned), "ResponseMetadata": None}
    with refused(400, "InvalidRequest") as caught:
        put(Bucket=versioned, **make(limit + KIB))
    assert f"at most {limit // KIB} KiB" in str(caught.value)
    assert {**get(Bucket=versioned), "ResponseMetadata": None} == before


def test_the_largest_settings_of_several_datacenters_replicate(cluster, clients, versioned):
    cluster.settle()
    sites = [clients(datacenter=name) for name in cluster.datacenters]
    for number, (name, (limit, make)) in enumerate(settings(versioned).items()):
        getattr(sites[number % len(sites)], f"put_bucket_{name}")(Bucket=versioned, **make(limit * 9 // 10))
    cluster.settle()
    sites[0].put_bucket_tagging(Bucket=versioned, Tagging={"TagSet": [{"Key": "merged", "Value": "yes"}]})
    cluster.settle()
    for s3 in sites:
        assert s3.get_bucket_tagging(Bucket=versioned)["TagSet"][0]["Key"] == "merged"
        assert len(s3.get_bucket_lifecycle_configuration(Bucket=versioned)["Rules"]) == 1000
    sites[0].delete_bucket_lifecycle(Bucket=versioned)
    sites[0].delete_bucket_replication(Bucket=versioned)


def test_a_group_stops_growing_and_still_replicates(tmp_path):
    statement = {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/" + "k" * 20_000}
    policy = {"document": json.dumps({"Version": "2012-10-17", "Statement": [statement]})}
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        eventually(lambda: nodes.admin("GET", "status").json()["log_feature_level"] > 1)
        assert nodes.admin("POST", "groups", {"name": "all"}).ok
        responses = (nodes.admin("PUT", f"groups/all/policies/p{number}", policy) for number in range(110))
        refusal = next(response for response in responses if not response.ok)
        assert (refusal.status_code, "would exceed 2 MiB" in refusal.text) == (409, True)
        assert nodes.admin("DELETE", "groups/all/policies/p0").ok
        nodes.settle()
