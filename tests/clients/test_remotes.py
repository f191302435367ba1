"""`meridian remote` against real stores."""

import json
import ssl

import pytest
from nodes import Nodes
from remotes import Azurite, Minio, Proxy
from services import certificate


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("remotes"), "--datacenters", 2) as nodes:
        nodes.start()
        yield nodes


@pytest.fixture(scope="module")
def minio(tmp_path_factory):
    with Minio(tmp_path_factory.mktemp("minio")) as store:
        yield store


@pytest.fixture
def azurite(tmp_path):
    with Azurite(tmp_path) as store:
        yield store


def states(nodes):
    return {remote["name"]: remote["state"] for remote in json.loads(nodes.cli("remote", "list", "--json"))}


def refusal(nodes, *words):
    return nodes.cli("remote", *words, codes=(1, 2))


@pytest.mark.parametrize(("name", "storage_class"), [("minio", "REDUCED_REDUNDANCY"), ("azurite", "Cool")])
def test_a_remote_is_added_checked_and_removed(nodes, request, name, storage_class):
    store = request.getfixturevalue(name)
    store.put("other", b"bytes")
    store.register(nodes.cli, name, "cloud/a b/", "--storage-class", storage_class)
    probes = len(store.proxy.requests)
    store.register(nodes.cli, name, "cloud/a b/", "--storage-class", storage_class)
    assert states(nodes)[name] == "active" and len(store.proxy.requests) == probes
    assert "/cloud/a%20b/.meridian-probe/" in store.proxy.requests[0][1]
    assert "403" in refusal(nodes, "set", name, "--secret-key", "d3Jvbmc=")
    assert "400" in refusal(nodes, "set", name, "--storage-class", "Unheard")
    assert nodes.admin("POST", "remotes/set", {"name": name, "location": f"{store.scheme}://cloud"}).status_code == 400
    for store.proxy.mode, cause in [("down", "is unavailable"), ("wrong", "returned wrong data")]:
        assert f"the remote {name} {cause}" in refusal(nodes, "check", name)
    store.proxy.mode = "up"
    nodes.cli("remote", "check", name, "--endpoint", nodes.nodes["dc-b-1"]["rest"])
    assert store.objects() == {"other": 5} and store.get("other") == b"bytes"
    assert store.keys[1] not in nodes.cli("remote", "list", "--json")
    files = [*nodes.directory.glob("*/*/log"), *nodes.directory.glob("*/*/data/meta/*.log")]
    stored = b"".join(file.read_bytes() for file in files)
    assert b"://cloud/a b" in stored and store.keys[1].encode() not in stored
    nodes.cli("remote", "remove", name)
    assert name not in states(nodes)
    store.register(nodes.cli, name, "cloud/a b")
    assert states(nodes)[name] == "active"


def test_wrong_settings_are_refused_and_not_stored(nodes, minio):
    keys = {"access_key": minio.keys[0], "secret_key": minio.keys[1]}
    right = {"name": "wrong", "location": "s3://cloud", "url": minio.url, **keys}
    for change, cause in [
        ({"location": "s3://missing"}, "404 NoSuchBucket"),
        ({"location": "s3://cloud/../x"}, "a location is"),
        ({"location": "s3://a b"}, "a location is"),
        ({"location": "gs://cloud", "access_key": None}, "malformed"),
        ({"url": "http://ann:secret@host"}, "without a user"),
        ({"url": "http://1.2.3.4.5:99999"}, "the address"),
        ({"access_key": "a\nb"}, "not valid"),
        ({"region": "a/b"}, "only letters"),
        ({"storage_class": "DEEP_ARCHIVE"}, "restored"),
        ({"name": "a/b"}, "the name"),
    ]:
        response = nodes.admin("POST", "remotes", right | change)
        assert response.status_code == 400 and cause in response.text and minio.keys[1] not in response.text, change
    assert "wrong" not in states(nodes)
    assert nodes.admin("POST", "remotes", right, keys=nodes.user("eve")[1]).status_code == 403


def test_the_client_for_google_with_a_private_ca(nodes, minio, tmp_path):
    """Google's XML interface resembles S3, so a public bucket of MinIO stands in for it."""
    minio.create_bucket("public")
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::public*"}
    minio.client.put_bucket_policy(
        Bucket="public", Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    )
    (ca, *own), tls = certificate(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*own)
    key = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
    (tmp_path / "key").write_text(json.dumps(key))
    with Proxy(minio.port, tls) as proxy:
        words = ["add", "google", "gs://public", "--url", proxy.url, "--secret-file", tmp_path / "key"]
        assert "certificate" in refusal(nodes, *words)
        nodes.cli("remote", *words, "--ca", ca)
        assert [method for method, _ in proxy.requests] == ["PUT", "GET", "GET", "DELETE"]
