"""One datacenter decides the conditional writes of a bucket (docs/design/conditions.md)."""

import json
from concurrent.futures import ThreadPoolExecutor

import requests
from botocore.exceptions import ClientError
from conftest import headers, refused
from nodes import Nodes

CLAIM = {"Bucket": "tables", "IfNoneMatch": "*"}


def test_writers_of_two_datacenters_never_both_win(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        near, far = nodes.client(), nodes.client(node="dc-b-1")
        near.create_bucket(Bucket="tables")
        nodes.settle()

        def claim(client, key):
            try:
                return client.put_object(**CLAIM, Key=key)["ResponseMetadata"]["HTTPStatusCode"]
            except ClientError as error:
                return error.response["ResponseMetadata"]["HTTPStatusCode"]

        with ThreadPoolExecutor(2) as pool:
            for number in range(20):
                assert sorted(pool.map(claim, [near, far], 2 * [f"log/{number}"])) == [200, 412]
        assert headers(far.put_object(**CLAIM, Key="far"))["x-meridian-decided-in"] == "dc-a"
        assert "Conditional writes: decided in dc-a." in nodes.cli("replication", "explain", "tables/far")

        assert json.loads(nodes.cli("bucket", "set", "tables", "--conditions", "dc-b", "--json"))["decider"] == "dc-b"
        nodes.settle()
        assert headers(near.put_object(**CLAIM, Key="near"))["x-meridian-decided-in"] == "dc-b"
        assert "Conditional writes: decided in dc-b." in nodes.cli("bucket", "show", "tables")
        assert "dc-a, dc-b, or local" in nodes.cli("bucket", "set", "tables", "--conditions", "dc-z", codes=(1, 2))


def test_files_are_saved_without_the_decider(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        nodes.client().create_bucket(Bucket="tables")
        nodes.settle()
        nodes.kill("dc-a-1")
        far = nodes.client(node="dc-b-1")
        with refused(503, "ServiceUnavailable") as caught:
            far.put_object(**CLAIM, Key="lock")
        assert "meridian dc forget dc-a" in str(caught.value)

        def dav(method, name, **more):
            url = f"{nodes.nodes['dc-b-1']['rest']}/dav/tables/{name}"
            return requests.request(method, url, auth=nodes.keys, timeout=30, **more).status_code

        assert dav("PUT", "draft", data="one", headers={"If-None-Match": "*"}) == 201
        assert dav("PUT", "draft", data="two", headers={"If-None-Match": "*"}) == 412
        assert dav("MOVE", "draft", headers={"Destination": "/dav/tables/report", "Overwrite": "F"}) == 201
        assert far.get_object(Bucket="tables", Key="report")["Body"].read() == b"one"
