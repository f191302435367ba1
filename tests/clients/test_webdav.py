"""Tests WebDAV at the REST port with direct requests, the litmus suite and rclone, and checks users' permissions."""

import base64
import hashlib
import http.client
import json
import shutil
import subprocess
import time
import xml.etree.ElementTree as ElementTree
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from botocore.exceptions import ClientError
from conftest import KEYS, MIB, fresh_name


def rest_of(cluster, datacenter="dc-a"):
    return cluster.datacenters[datacenter]["rest"]


def signed_in(user):
    """`user` is a name in `KEYS`, or an access key with its secret key."""
    return {"Authorization": "Basic " + base64.b64encode(":".join(KEYS.get(user, user)).encode()).decode()}


def connect(cluster):
    return http.client.HTTPConnection(urlsplit(rest_of(cluster)).netloc, timeout=120)


def dav(cluster, method, path, body=None, user="ann", headers=None):
    connection = connect(cluster)
    connection.request(method, path, body, {**signed_in(user), **(headers or {})})
    response = connection.getresponse()
    return response.status, response.read()


def begin_put(cluster, path, headers, start, user="ann"):
    """Sends the head of a PUT and the first bytes of its body."""
    connection = connect(cluster)
    connection.putrequest("PUT", path)
    for name, value in {**signed_in(user), **headers}.items():
        connection.putheader(name, value)
    connection.endheaders(start)
    return connection


def wait_for(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def contents(s3, bucket):
    return {item["Key"]: item["ETag"] for item in s3.list_objects_v2(Bucket=bucket).get("Contents", [])}


def uploads(s3, bucket):
    return s3.list_multipart_uploads(Bucket=bucket).get("Uploads", [])


def fill(s3, bucket):
    for key in ("top", "a/one", "a/two", "a/deep/three", "b/old", "b/kept"):
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    return contents(s3, bucket)


def allow_bob(s3, bucket, denied=None):
    """Allows bob everything in a bucket, except for the actions and key patterns in `denied`."""
    arn, bob = f"arn:aws:s3:::{bucket}", {"CanonicalUser": "bob"}
    statements = [{"Effect": "Allow", "Principal": bob, "Action": "s3:*", "Resource": [arn, f"{arn}/*"]}]
    for action, keys in denied or []:
        statements.append({"Effect": "Deny", "Principal": bob, "Action": action, "Resource": f"{arn}/{keys}"})
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))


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


def test_refused_requests_change_nothing(cluster, s3, folder):
    before = fill(s3, folder)
    allow_bob(s3, folder, [("s3:DeleteObject", "b/kept"), ("s3:GetObject", "a/two"), ("s3:PutObject", "c/three")])
    for user, method, source, destination, headers, expected in [
        ("ann", "DELETE", "..", None, {}, 403),
        ("ann", "DELETE", "", None, {}, 403),
        ("ann", "DELETE", "a/..", None, {}, 403),
        ("ann", "DELETE", "a/", None, {"Depth": "0"}, 400),
        ("ann", "DELETE", "top", None, {"If-Match": '"other"'}, 412),
        ("ann", "DELETE", "top", None, {"If": "(unreadable"}, 400),
        ("ann", "PUT", "top", None, {"Content-Range": "bytes 1000000-1000000/*"}, 400),
        ("ann", "PATCH", "top", None, {"X-Update-Range": "bytes=1000000-"}, 405),
        ("ann", "MOVE", "top", "", {}, 403),
        ("ann", "MOVE", "top", "top", {}, 403),
        ("ann", "MOVE", "top", "b/old#x", {}, 400),
        ("ann", "MOVE", "top", "b/old", {"If-Match": '"other"'}, 412),
        ("ann", "MOVE", "top", "b/old", {"Overwrite": "F"}, 412),
        ("ann", "MOVE", "a/deep/", "a/", {}, 403),
        ("ann", "MOVE", "a/", "a/deep/", {}, 403),
        ("ann", "MOVE", "a/", "a", {}, 403),
        ("ann", "COPY", "a/one", "a/", {}, 403),
        ("ann", "COPY", "", "b/", {}, 403),
        ("ann", "COPY", "absent", "b/", {}, 404),
        ("ann", "COPY", "a/", "absent/a/", {}, 409),
        ("bob", "DELETE", "b/", None, {}, 403),
        ("bob", "MOVE", "b/", "c/", {}, 403),
        ("bob", "MOVE", "b/kept", "top", {}, 403),
        ("bob", "MOVE", "top", "b/", {}, 403),
        ("bob", "COPY", "a/", "top", {}, 403),
        ("bob", "COPY", "a/deep/", "c/", {}, 403),
    ]:
        if destination is not None:
            headers = {**headers, "Destination": f"/dav/{folder}/{destination}"}
        status, text = dav(cluster, method, f"/dav/{folder}/{source}", user=user, headers=headers)
        assert (status, contents(s3, folder)) == (expected, before), (user, method, source, destination, text)


def test_a_move_that_can_have_no_record_does_not_replace_a_folder(cluster, s3, folder):
    """The destination could hold the files that an interrupted attempt has moved."""
    before = fill(s3, folder)
    allow_bob(s3, folder, [("s3:*", ".meridian/*")])
    for destination, expected in [("b/", 403), ("c/", 201)]:
        assert contents(s3, folder) == before
        headers = {"Destination": f"/dav/{folder}/{destination}"}
        assert dav(cluster, "MOVE", f"/dav/{folder}/a/", user="bob", headers=headers)[0] == expected


def test_a_move_that_is_repeated_while_it_runs_loses_no_file(cluster, s3, folder):
    def move(delay):
        time.sleep(delay)
        return dav(cluster, "MOVE", f"/dav/{folder}/a/", headers={"Destination": f"/dav/{folder}/b/"})[0]

    moved = {f"b/f{number}" for number in range(100)}
    for key in [*(key.replace("b/", "a/") for key in moved), *(f"b/old{number}" for number in range(20))]:
        s3.put_object(Bucket=folder, Key=key, Body=b"x")
    claim = ".meridian/renames/claim-" + hashlib.sha256(b"b").hexdigest()
    s3.put_object(Bucket=folder, Key=claim)
    before = contents(s3, folder)
    assert (move(0), contents(s3, folder)) == (423, before)
    s3.delete_object(Bucket=folder, Key=claim)
    with ThreadPoolExecutor(16) as pool:
        statuses = list(pool.map(move, [number / 50 for number in range(16)]))
    assert 204 in statuses and set(contents(s3, folder)) == moved, statuses


def test_a_file_that_is_set_aside_keeps_the_policy_of_its_name(s3, bob, folder):
    allow_bob(s3, folder, [("s3:GetObject", "secret/*")])
    for side in ["{}.replaced-0123abcd/f", ".meridian/deleted/0123/{}/f"]:
        for name, expected in [("secret", 403), ("public", 200)]:
            key = side.format(name)
            s3.put_object(Bucket=folder, Key=key, Body=b"x")
            copy = {"Bucket": folder, "Key": "copy", "CopySource": {"Bucket": folder, "Key": key}}
            for read, request in [(bob.get_object, {"Bucket": folder, "Key": key}), (bob.copy_object, copy)]:
                try:
                    status = read(**request)["ResponseMetadata"]["HTTPStatusCode"]
                except ClientError as error:
                    status = error.response["ResponseMetadata"]["HTTPStatusCode"]
                assert status == expected, key


def test_a_copy_that_fails_halfway_restores_its_destination(cluster, s3, folder):
    before = fill(s3, folder)
    # This file passes the rehearsal, but can't be copied without its key.
    s3.put_object(Bucket=folder, Key="a/sealed", Body=b"x", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32)
    status, text = dav(cluster, "COPY", f"/dav/{folder}/a/", headers={"Destination": f"/dav/{folder}/b/"})
    s3.delete_object(Bucket=folder, Key="a/sealed")
    assert (status, contents(s3, folder)) == (400, before), text


@pytest.mark.parametrize("method", ["COPY", "MOVE"])
def test_a_folder_replaces_a_folder_and_keeps_its_encryption_and_class(cluster, s3, folder, method):
    fill(s3, folder)
    s3.put_object(Bucket=folder, Key="a/one", Body=b"one", ServerSideEncryption="AES256", StorageClass="STANDARD_IA")
    assert dav(cluster, method, f"/dav/{folder}/a/", headers={"Destination": f"/dav/{folder}/b/"})[0] == 204
    source = ["a/deep/three", "a/one", "a/two"] if method == "COPY" else []
    assert list(contents(s3, folder)) == [*source, "b/deep/three", "b/one", "b/two", "top"]
    head = s3.head_object(Bucket=folder, Key="b/one")
    assert (head["ServerSideEncryption"], head.get("StorageClass")) == ("AES256", "STANDARD_IA")


def test_a_saved_file_keeps_its_attributes(cluster, s3, folder):
    kept = {"ContentType": "text/x-note", "ServerSideEncryption": "AES256"}
    s3.put_object(Bucket=folder, Key="a.txt", Body=b"old", Tagging="a=b", **kept)
    assert dav(cluster, "PUT", f"/dav/{folder}/a.txt", b"new")[0] == 204
    saved = s3.get_object(Bucket=folder, Key="a.txt")
    assert ({name: saved[name] for name in kept}, saved["TagCount"], saved["Body"].read()) == (kept, 1, b"new")


def test_a_listing_is_complete_or_an_error(cluster, s3, folder):
    names = [f"{number:04}" for number in range(1010)]
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda name: s3.put_object(Bucket=folder, Key=f"many/{name}"), names))
    status, text = dav(cluster, "PROPFIND", f"/dav/{folder}/many/", headers={"Depth": "1"})
    listed = [href.text for href in ElementTree.fromstring(text).findall("{DAV:}response/{DAV:}href")]
    assert (status, listed) == (207, [f"/dav/{folder}/many/{name}" for name in ["", *names]])
    assert dav(cluster, "PROPFIND", f"/dav/{folder}/", headers={"Depth": "infinity", "X-Litmus": "x"})[0] == 403


@pytest.mark.parametrize("size", [8, 200_000])
@pytest.mark.parametrize("exists", [True, False])
def test_of_two_puts_with_one_condition_only_one_succeeds(cluster, s3, folder, size, exists):
    path = f"/dav/{folder}/f"
    condition = {"If-Match": s3.put_object(Bucket=folder, Key="f")["ETag"]} if exists else {"If-None-Match": "*"}
    slow = begin_put(cluster, path, {**condition, "Content-Length": size, "Expect": "100-continue"}, None)
    # The node requests the body after it has evaluated the condition for the first time.
    assert slow.sock.recv(100).startswith(b"HTTP/1.1 100")
    assert dav(cluster, "PUT", path, b"quick", headers=condition)[0] in (201, 204)
    slow.send(b"s" * size)
    assert slow.getresponse().status == 412
    assert dav(cluster, "GET", path) == (200, b"quick")


@pytest.mark.parametrize(
    ("size", "is_announced"), [(0, False), (100_000, True), (100_000, False), (9 * MIB, False), (65 * MIB, True)]
)
def test_files_of_any_size_are_stored_with_their_type(cluster, s3, folder, size, is_announced):
    content, path = (bytes(range(251)) * (size // 251 + 1))[:size], f"/dav/{folder}/f"
    body = content if is_announced else iter([content[:70_000], content[70_000:]])
    assert dav(cluster, "PUT", path, body, headers={"Content-Type": "text/html"})[0] == 201
    assert dav(cluster, "GET", path) == (200, content)
    assert s3.head_object(Bucket=folder, Key="f")["ContentType"] == "text/html"
    if size:
        assert dav(cluster, "GET", path, headers={"Range": "bytes=5-9"}) == (206, content[5:10])


def test_an_incomplete_put_stores_nothing(cluster, s3, folder):
    path = f"/dav/{folder}/f"
    for sent in (99_999, 100_001):
        announced = {"X-Expected-Entity-Length": "100000"}
        assert dav(cluster, "PUT", path, iter([b"x" * sent]), headers=announced)[0] == 400
    begun = begin_put(cluster, path, {"Content-Length": 100 * MIB}, b"x")
    wait_for(lambda: uploads(s3, folder))
    begun.close()
    wait_for(lambda: not uploads(s3, folder))
    assert contents(s3, folder) == {}


def test_uploads_of_one_account_leave_room_for_others(cluster, s3, folder):
    allow_bob(s3, folder, [("s3:PutObject", "closed")])
    chunked, chunk = {"Transfer-Encoding": "chunked"}, b"%x\r\n%s\r\n" % (100_000, b"x" * 100_000)
    for headers, expected in [({"Content-Length": 10**15}, 413), ({"Content-Length": 10**12}, 403), (chunked, 403)]:
        assert begin_put(cluster, f"/dav/{folder}/closed", headers, chunk, "bob").getresponse().status == expected
    held = [begin_put(cluster, f"/dav/{folder}/{number}", chunked, chunk, "bob") for number in range(8)]
    wait_for(lambda: len(uploads(s3, folder)) == len(held))
    wait_for(lambda: dav(cluster, "PUT", f"/dav/{folder}/more", iter([b"x" * 100_000]), "bob")[0] == 503)
    assert dav(cluster, "PUT", f"/dav/{folder}/other", iter([b"x" * 100_000]))[0] == 201


def test_only_valid_keys_sign_in(cluster):
    for keys in [("é", "x"), ("", ""), ("a b", "x"), ("a/b", "x"), (KEYS["ann"][0], "wrong")]:
        for method in ("OPTIONS", "PROPFIND"):
            assert dav(cluster, method, "/dav/", user=keys, headers={"Depth": "0"})[0] == 401, keys


def test_nested_xml_is_refused_in_requests_and_ignored_in_stored_properties(cluster, s3, folder):
    s3.put_object(Bucket=folder, Key="f")
    for method in ("PROPFIND", "PROPPATCH", "LOCK"):
        for document in (b"<a>" * 21_000, b"<a>" * 1000, ("<a>" * 10_000).encode("utf-16")):
            assert dav(cluster, method, f"/dav/{folder}/f", document, headers={"Depth": "0"})[0] == 400
    stored = [{"namespace": "n", "name": "a", "prefix": None, "xml": "<a>" * 20_000}]
    s3.put_object(Bucket=folder, Key=".meridian/properties/f.properties", Body=json.dumps(stored))
    assert dav(cluster, "PROPFIND", f"/dav/{folder}/f", headers={"Depth": "0"})[0] == 207


def test_stored_properties_do_not_grow_in_a_response(cluster, s3, folder):
    s3.put_object(Bucket=folder, Key="f")
    stored = [{"name": f"r{n}", "xml": f"<r{n} xmlns:p='{'>' * 1200}'>{'<p:a/>' * 200}</r{n}>"} for n in range(26)]
    s3.put_object(Bucket=folder, Key=".meridian/properties/f.properties", Body=json.dumps(stored))
    status, text = dav(cluster, "PROPFIND", f"/dav/{folder}/f", headers={"Depth": "0"})
    assert status == 207 and len(text) < 70_000


def test_concurrent_patches_keep_all_properties_and_a_move_takes_them_along(cluster, s3, folder):
    def patch(number):
        update = f"<propertyupdate xmlns='DAV:'><set><prop><p{number} xmlns='n'/></prop></set></propertyupdate>"
        return dav(cluster, "PROPPATCH", f"/dav/{folder}/a/f", update)[0]

    s3.put_object(Bucket=folder, Key="a/f")
    with ThreadPoolExecutor(6) as pool:
        assert list(pool.map(patch, range(6))) == [207] * 6
    assert dav(cluster, "MOVE", f"/dav/{folder}/a/", headers={"Destination": f"/dav/{folder}/b/"})[0] == 201
    found = ElementTree.fromstring(dav(cluster, "PROPFIND", f"/dav/{folder}/b/", headers={"Depth": "1"})[1])
    assert len(found.findall(".//{n}*")) == 6
    assert dav(cluster, "DELETE", f"/dav/{folder}/b/")[0] == 204
    assert contents(s3, folder) == {}


def test_a_file_that_another_user_has_read_still_needs_its_kms_key(cluster, s3, folder):
    name = fresh_name()
    keys = (name.upper(), "secret")
    cluster.cli("user", "create", name, "--account", "ann", "--access-key", keys[0], "--secret-key", keys[1])
    statements = [
        {"Effect": "Allow", "Action": "s3:*", "Resource": "*"},
        {"Effect": "Deny", "Action": "kms:Decrypt", "Resource": "*"},
    ]
    policy = cluster.directory / f"{name}.json"
    policy.write_text(json.dumps({"Version": "2012-10-17", "Statement": statements}))
    cluster.cli("user", "policy", "put", name, "no-key", "--file", str(policy))
    s3.put_object(Bucket=folder, Key="plain", Body=b"plain")
    s3.put_object(Bucket=folder, Key="sealed", Body=b"sealed", ServerSideEncryption="aws:kms", SSEKMSKeyId="some-key")
    wait_for(lambda: dav(cluster, "GET", f"/dav/{folder}/plain", user=keys) == (200, b"plain"))
    assert dav(cluster, "GET", f"/dav/{folder}/sealed") == (200, b"sealed")
    assert dav(cluster, "GET", f"/dav/{folder}/sealed", user=keys)[0] == 403
    copy = {"Destination": f"/dav/{folder}/copy"}
    assert dav(cluster, "COPY", f"/dav/{folder}/sealed", user=keys, headers=copy)[0] == 403


@pytest.mark.integration
def test_litmus(cluster, folder, tmp_path):
    if not shutil.which("litmus"):
        pytest.skip("litmus is not installed")
    access_key, secret_key = KEYS["ann"]
    words = ["litmus", f"{rest_of(cluster)}/dav/{folder}/", access_key, secret_key]
    # litmus writes logs into its working directory, so run it in a temporary one.
    done = subprocess.run(words, capture_output=True, text=True, timeout=170, cwd=tmp_path)
    assert done.returncode == 0, done.stdout[-4000:]


@pytest.mark.integration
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


def test_every_way_to_set_a_date_has_the_same_effect(cluster, s3, folder):
    date, seconds = "Sat, 03 Feb 2001 04:05:06 GMT", "981173106"

    def patch(path, *values):
        listed = "".join(f"<{name}>{value}</{name}>" for name, value in values)
        names = 'xmlns:d="DAV:" xmlns:w="urn:schemas-microsoft-com:"'
        text = f"<d:propertyupdate {names}><d:set><d:prop>{listed}</d:prop></d:set></d:propertyupdate>"
        return dav(cluster, "PROPPATCH", path, text)[1]

    def dates(path):
        tree = ElementTree.fromstring(dav(cluster, "PROPFIND", path, headers={"Depth": "0"})[1])
        return {it.text for it in tree.iter() if it.tag.endswith(("}getlastmodified", "}Win32LastModifiedTime"))}

    ways = [("w:Win32LastModifiedTime", date), ("d:getlastmodified", date), ("d:lastmodified", seconds), None]
    for method in ["PUT", "MKCOL"]:
        for number, way in enumerate(ways):
            path = f"/dav/{folder}/{method}-{number}"
            assert dav(cluster, method, path, headers={} if way else {"X-OC-Mtime": seconds})[0] == 201
            assert not way or b"200 OK" in patch(path, way, ("w:Win32FileAttributes", "00000020"))
            assert dates(path) == {date}, path
    path = f"/dav/{folder}/PUT-0"
    assert s3.head_object(Bucket=folder, Key="PUT-0")["Metadata"]["mtime"] == seconds
    assert dav(cluster, "PUT", path, b"later", headers={"X-OC-Mtime": "yesterday"})[0] == 400
    assert dav(cluster, "PUT", path, b"later")[0] == 204
    assert b"200 OK" not in patch(path, ("d:lastmodified", "yesterday")) + patch(path, ways[0], ("d:getetag", "a"))
    assert len(dates(path) - {date}) == 1 and date not in dates(path)
