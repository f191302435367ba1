"""Waits until reclaim has passed the present, for tests that check what it must leave alone."""

import json
import os
import uuid

from conftest import fresh_name
from nodes import eventually

# Each partition has a queue of its own. So many keys miss one of two partitions once in two billion times.
MARKERS = 32
MARKER_BYTES = 1024


def live_bytes(nodes, node, storage_class):
    """The bytes of a class that are not deleted yet, in the datacenter of `node`."""
    listed = json.loads(nodes.cli("volume", "list", "--json", "--endpoint", nodes.nodes[node]["rest"]))
    copies = [copy for volume in listed if volume["class"] == storage_class for copy in volume["copies"]]
    return sum(copy["live_bytes"] for copy in copies if copy["role"] == "primary")


def wait_for_reclaim(nodes):
    """Deletes some objects of its own in each datacenter, and waits until their bytes are gone.

    Reclaim works in the order of time, so it has then decided on everything that was replaced or deleted before the
    call. The read grace has passed too. The objects have their own class, so their volumes hold nothing else.
    """
    bucket = fresh_name()
    storage_class = f"MARKER{uuid.uuid4().hex[:8].upper()}"
    entrances = [datacenter["nodes"][0]["name"] for datacenter in nodes.ready["datacenters"]]
    nodes.cli("class", "create", storage_class)
    nodes.client().create_bucket(Bucket=bucket)
    nodes.settle()
    for node in entrances:
        s3 = nodes.client(node=node)
        keys = [f"{node}/{number}" for number in range(MARKERS)]
        for key in keys:
            s3.put_object(Bucket=bucket, Key=key, Body=os.urandom(MARKER_BYTES), StorageClass=storage_class)
        # Until the nodes have reported the bytes, their absence would prove nothing.
        eventually(lambda node=node: live_bytes(nodes, node, storage_class) >= MARKERS * MARKER_BYTES)
        for key in keys:
            s3.delete_object(Bucket=bucket, Key=key)
    eventually(lambda: not any(live_bytes(nodes, node, storage_class) for node in entrances), 120)
