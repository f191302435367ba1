"""Tests WebDAV at the REST port with direct requests, the litmus suite and rclone, and checks users' permissions."""

import base64
import hashlib
import http.client
import shutil
import subprocess
from urllib.parse import urlsplit

import pytest
from conftest import KEYS, fresh_name


def rest_of(cluster, datacenter="dc-a"):
    return cluster.datacenters[datacenter]["rest"]


def dav(cluster, method, path, body=None, user="ann", headers=None):
    access_key, secret_key = KEYS[user]
    token = base64.b64encode(f"{access_key}:{secret_key}".encode()).decode()
    connection = http.client.HTTPConnection(urlsplit(rest_of(cluster)).netloc, timeout=60)
    connection.request(method, path, body, {"Authorization": f"Basic {token}", **(headers or {})})
    response = connection.getresponse()
    return response.status, response.read()


@pytest.fixture
def folder(s3):
    name = fresh_name()
    s3.create_bucket(Bucket=name)
    return name


def test_files_are_objects(cluster, s3, folder):
    assert dav(cluster, "MKCOL", f"/dav/{folder}/a")[0] == 201
    assert dav(cluster, "MKCOL", f"/dav/{folder}/x/y")[0] == 409
    assert dav(cluster, "PUT", f"/dav/{folder}/a/%C3%BC.txt", b"text")[0] == 201
    assert s3.get_object(Bucket=folder, Key="a/ü.txt")["Body"].read() == b"text"
    destination = {"Destination": f"{rest_of(cluster)}/dav/{folder}/a/b.txt"}
    assert dav(cluster, "MOVE", f"/dav/{folder}/a/%C3%BC.txt", headers=destination)[0] in (201, 204)
    assert dav(cluster, "GET", f"/dav/{folder}/a/b.txt") == (200, b"text")
    listing = dav(cluster, "PROPFIND", f"/dav/{folder}/a/", headers={"Depth": "1"})
    assert listing[0] == 207 and b"b.txt" in listing[1] and b".txt" in listing[1]
    assert dav(cluster, "DELETE", f"/dav/{folder}/a")[0] == 204
    assert [
        key["Key"]
        for key in s3.list_objects_v2(Bucket=folder).get("Contents", [])
        if not key["Key"].startswith(".meridian/")
    ] == []


def test_a_move_that_fails_or_is_repeated_keeps_its_destination(cluster, s3, bucket, folder):
    def move(source, destination):
        return dav(cluster, "MOVE", f"/dav/{source}", headers={"Destination": f"{rest_of(cluster)}/dav/{destination}"})[
            0
        ]

    s3.put_object(Bucket=folder, Key="old/left", Body=b"left")
    s3.put_object(Bucket=bucket, Key="other", Body=b"other")
    assert move(f"{folder}/old/left", f"{bucket}/other") == 502
    assert dav(cluster, "GET", f"/dav/{bucket}/other") == (200, b"other")
    # Simulate an interrupted move of a directory: one file has moved, and the record of the unfinished rename exists.
    s3.put_object(Bucket=folder, Key="new/moved", Body=b"moved")
    s3.put_object(Bucket=folder, Key=".meridian/renames/" + hashlib.sha256(b"old\0new").hexdigest())
    assert move(f"{folder}/old/", f"{folder}/new/") == 201
    assert [item["Key"] for item in s3.list_objects_v2(Bucket=folder)["Contents"]] == ["new/left", "new/moved"]


def test_user_permissions_are_enforced(cluster, folder):
    assert dav(cluster, "PUT", f"/dav/{folder}/f", b"x")[0] == 201
    assert dav(cluster, "GET", f"/dav/{folder}/f", user="bob")[0] in (403, 404)
    assert dav(cluster, "PUT", f"/dav/{folder}/g", b"x", user="bob")[0] == 403
    connection = http.client.HTTPConnection(urlsplit(rest_of(cluster)).netloc, timeout=60)
    for headers in ({}, {"Authorization": "Basic " + base64.b64encode(b"nobody:wrong").decode()}):
        connection.request("PROPFIND", f"/dav/{folder}/", headers=headers)
        response = connection.getresponse()
        response.read()
        assert response.status == 401 and response.headers["WWW-Authenticate"].startswith("Basic")


def test_litmus(cluster, folder, tmp_path):
    if not shutil.which("litmus"):
        pytest.skip("litmus is not installed")
    access_key, secret_key = KEYS["ann"]
    words = ["litmus", f"{rest_of(cluster)}/dav/{folder}/", access_key, secret_key]
    # litmus writes logs into its working directory, so run it in a temporary one.
    done = subprocess.run(words, capture_output=True, text=True, timeout=170, cwd=tmp_path)
    assert done.returncode == 0, done.stdout[-4000:]


def test_rclone(cluster, folder, tmp_path):
    if not shutil.which("rclone"):
        pytest.skip("rclone is not installed")
    (tmp_path / "in/sub").mkdir(parents=True)
    (tmp_path / "in/sub/a b.txt").write_bytes(b"text" * 3_000_000)
    access_key, secret_key = KEYS["ann"]
    hidden = subprocess.run(
        ["rclone", "obscure", secret_key], capture_output=True, text=True, check=True
    ).stdout.strip()
    remote = f":webdav,url='{rest_of(cluster)}/dav/{folder}',vendor=other,user='{access_key}',pass='{hidden}':"
    for words in (
        ["copy", tmp_path / "in", remote],
        ["check", "--download", tmp_path / "in", remote],
        ["copy", remote, tmp_path / "out"],
    ):
        done = subprocess.run(["rclone", *map(str, words)], capture_output=True, text=True, timeout=170)
        assert done.returncode == 0, done.stderr
    assert (tmp_path / "out/sub/a b.txt").read_bytes() == b"text" * 3_000_000
