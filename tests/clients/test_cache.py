"""The gateway's cache. dc-b has no copy of the bytes that are written in dc-a."""

import os
import re

import pytest
import requests
from conftest import MIB, body, refused
from nodes import Nodes


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("cache"), "--datacenters", 2, "--replication", "000") as nodes:
        nodes.set("encryption", customer_keys_over_http="true")
        nodes.start()
        nodes.client().create_bucket(Bucket="far")
        yield nodes


def metric(nodes, name, node="dc-b-1"):
    return float(re.search(rf"^{name} (.*)", requests.get(nodes.nodes[node]["rest"] + "/metrics").text, re.M)[1])


def test_cached_bytes_need_no_other_datacenter_but_all_rights(nodes):
    near, far = nodes.client(), nodes.client(node="dc-b-1")
    nodes.cli("kms", "create", "own")
    customer = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": b"k" * 32}
    objects = {
        "plain": (os.urandom(5 * MIB), {}, {}),
        "text": (os.urandom(3 * MIB).hex().encode(), {}, {}),
        "kms": (os.urandom(MIB), {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "own"}, {}),
        "customer": (os.urandom(MIB), customer, customer),
    }
    for key, (content, options, _) in objects.items():
        near.put_object(Bucket="far", Key=key, Body=content, **options)
    near.put_object(Bucket="far", Key="unread", Body=os.urandom(MIB))
    eve = nodes.client(node="dc-b-1", keys=nodes.user("eve")[1])
    nodes.settle()
    for key, (content, _, options) in objects.items():
        assert all(body(s3.get_object(Bucket="far", Key=key, **options)) == content for s3 in [near, far])
    assert metric(nodes, "meridian_cache_bytes", "dc-a-1") == 0 and metric(nodes, "meridian_cache_bytes") > 10 * MIB

    nodes.kill("dc-a-1")
    for key, (content, _, options) in objects.items():
        assert body(far.get_object(Bucket="far", Key=key, **options)) == content
        assert body(far.get_object(Bucket="far", Key=key, Range="bytes=70001-", **options)) == content[70001:]
    assert metric(nodes, 'meridian_cache_read_bytes_total{outcome="hit"}') > 19 * MIB
    with refused(503, "ServiceUnavailable"):
        far.get_object(Bucket="far", Key="unread")
    with refused(403, "AccessDenied"):
        eve.get_object(Bucket="far", Key="plain")
    with refused(403, "AccessDenied"):
        far.get_object(Bucket="far", Key="customer", **customer | {"SSECustomerKey": b"x" * 32})
    nodes.cli("kms", "disable", "own", "--endpoint", nodes.nodes["dc-b-1"]["rest"])
    with refused(400, "KMS.DisabledException"):
        far.get_object(Bucket="far", Key="kms")
    far.put_object(Bucket="far", Key="plain", Body=b"new")
    assert body(far.get_object(Bucket="far", Key="plain")) == b"new"
    nodes.start("dc-a-1")


def test_the_size_zero_switches_the_cache_off(nodes):
    nodes.kill("dc-b-1")
    nodes.set("limits", object_cache_mib=0)
    nodes.start("dc-b-1")
    nodes.client().put_object(Bucket="far", Key="once", Body=b"bytes" * 10_000)
    nodes.settle()
    assert body(nodes.client(node="dc-b-1").get_object(Bucket="far", Key="once")) == b"bytes" * 10_000
    nodes.kill("dc-a-1")
    with refused(503, "ServiceUnavailable"):
        nodes.client(node="dc-b-1").get_object(Bucket="far", Key="once")
