"""What Meridian does not understand, it refuses, with an error that names it, and before anything changes.

The names are those that the servers of SeaweedFS and MinIO read, and some that no server knows.
"""

import base64
import gzip
import hashlib
import http.client
import json
import zlib
from contextlib import closing
from urllib.parse import quote, urlsplit

import pytest
import requests
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from conftest import MIB, body
from test_streams import SignedStream
from test_webdav import dav, rest_of, signed_in

OLD = b"the old bytes"
WRONG_MD5 = base64.b64encode(bytes(16)).decode()
PRESENT = ["dir/a", "file"]


def md5_of(data):
    return base64.b64encode(hashlib.md5(data).digest()).decode()


class Rest:
    """Sends requests of the administrator to the REST port."""

    def __init__(self, cluster):
        self.url = rest_of(cluster)
        self.keys = Credentials(*cluster.admin)

    def headers(self, method, path, more=None):
        request = AWSRequest(
            method, self.url + path, headers={"x-amz-content-sha256": "UNSIGNED-PAYLOAD", **(more or {})}
        )
        SigV4Auth(self.keys, "meridian", "dc-a").add_auth(request)
        return {name: value.encode() for name, value in request.headers.items()}

    def __call__(self, method, path, headers=None, **content):
        return requests.request(
            method, self.url + path, headers=self.headers(method, path, headers), timeout=30, **content
        )

    def assign(self):
        return "/" + self("GET", "/dir/assign").json()["fid"]


@pytest.fixture(scope="module")
def rest(cluster):
    return Rest(cluster)


@pytest.fixture
def top(s3, bucket):
    """The path of a bucket with a file and a directory."""
    for key in PRESENT:
        s3.put_object(Bucket=bucket, Key=key, Body=OLD, Tagging="a=1&b=2")
    return f"/buckets/{bucket}"


def keys_of(s3, bucket):
    return [it["Key"] for it in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


def assert_unchanged(s3, bucket):
    assert keys_of(s3, bucket) == PRESENT
    for key in PRESENT:
        found = s3.get_object(Bucket=bucket, Key=key)
        assert (body(found), found.get("TagCount")) == (OLD, 2)


def assert_refused(response, name, statuses=(400, 415)):
    assert response.status_code in statuses, (response.request.method, response.url, name, response.text)
    assert name.lower() in response.json()["error"].lower(), response.text


def with_query(path, query):
    return f"{path}{'&' if '?' in path else '?'}{query}"


def with_trailer(url, method, path, headers, data, trailer):
    """Sends a body in HTTP's own chunks, and a trailer after them. Returns the status and the text of the response."""
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)) as connection:
        chunks = b"%x\r\n%s\r\n0\r\n%s\r\n\r\n" % (len(data), data, trailer.encode())
        connection.request(method, path, chunks, {**headers, "Transfer-Encoding": "chunked"})
        response = connection.getresponse()
        return response.status, response.read().decode()


FOREIGN_PARAMETERS = [
    *["offset=0", "offset=10000", "cm=true", "collection=photos", "disk=ssd", "mode=0600", "saveInside=true"],
    *["skipChunkDeletion=true", "type=replicate", "dataOnly=true", "overwrite=false", "versionId=1", "brand-new=1"],
]
PLACES = ["replication=010", "dataCenter=dc-b", "rack=rack-2", "dataNode=other"]
FOREIGN_HEADERS = {
    "Seaweed-Owner": "ann",
    "X-SeaweedFS-Destination": "/buckets/other/file",
    "Content-Range": "bytes 4-7/8",
    "Content-Encoding": "aws-chunked",
    "Content-Digest": "sha-256=:AAAA:",
    "Digest": "md5=AAAA",
    "x-amz-acl": "public-read",
    "x-amz-checksum-crc32": "AAAAAA==",
    "x-amz-copy-source": "/other/file",
    "x-amz-object-lock-legal-hold": "ON",
    "x-amz-server-side-encryption": "AES256",
    "x-amz-storage-class": "GLACIER_IR",
    "x-amz-tagging": "a=b",
    "x-minio-force-delete": "true",
    "x-meridian-akc": "remote",
}
FILE_CHANGES = {
    "write": ("PUT", "/file", {"data": b"new"}),
    "append": ("POST", "/file?op=append", {"data": b"new"}),
    "form": ("POST", "/dir/", {"files": {"file": ("a", b"new")}}),
    "new directory": ("PUT", "/new/", {}),
    "copy": ("POST", "/new?cp.from={top}%2Ffile", {}),
    "move": ("POST", "/new?mv.from={top}%2Ffile", {}),
    "delete": ("DELETE", "/file", {}),
    "delete a directory": ("DELETE", "/dir/?recursive=true", {}),
    "set tags": ("PUT", "/file?tagging=", {"json": {"c": "3"}}),
    "delete tags": ("DELETE", "/file?tagging=", {}),
}


@pytest.mark.parametrize("change", FILE_CHANGES)
def test_each_change_of_files_refuses_what_it_would_ignore(rest, s3, bucket, top, change):
    method, path, content = FILE_CHANGES[change]
    path = top + path.format(top=quote(top, safe=""))
    for query in FOREIGN_PARAMETERS + PLACES:
        assert_refused(rest(method, with_query(path, query), **content), query.split("=")[0])
    for name, value in FOREIGN_HEADERS.items():
        assert_refused(rest(method, path, {name: value}, **content), name)
    assert_unchanged(s3, bucket)
    harmless = with_query(path, "_=1&cm=false&collection=&fsync=true&maxMB=4&pretty=y&ttl=")
    done = rest(method, harmless, {"Cache-Control": "no-cache", "X-Request-Id": "1"}, **content)
    assert done.ok, done.text


@pytest.mark.parametrize(
    "method, path, headers, name",
    [
        ("DELETE", "/file?tagging=a", {}, "tagging"),
        ("DELETE", "/dir/?recursive=true&tagging=", {}, "tagging"),
        ("DELETE", "/dir/?recursive=yes", {}, "recursive"),
        ("DELETE", "/file", {"If-Match": '"other"'}, "if-match"),
        ("PUT", "/new/?tagging=", {}, "tagging"),
        ("PUT", "/new/?ttl=1m", {}, "ttl"),
        ("PUT", "/new/", {"x-amz-meta-a": "b"}, "x-amz-meta-a"),
        ("PUT", "/file?ttl=1m&ttl=1y", {}, "ttl"),
        ("PUT", "/file?ts=5", {}, "ts"),
        ("PUT", "/file", {"If-Unmodified-Since": "Sun, 06 Nov 1994 08:49:37 GMT"}, "if-unmodified-since"),
        ("PUT", "/file", {"x-amz-meta-name": "Grüße"}, "x-amz-meta-name"),
        ("PUT", "/file?op=append", {"Content-Encoding": "gzip"}, "content-encoding"),
        ("POST", "/file?mv.from={top}%2Fdir%2Fa", {"If-None-Match": "*"}, "if-none-match"),
        ("POST", "/new?cp.from={top}%2Ffile&ttl=1m", {}, "ttl"),
        ("POST", "/new?cp.from={top}%2Ffile&mv.from={top}%2Ffile", {}, "cp.from"),
        ("GET", "/file?metadata=true", {}, "metadata"),
        ("GET", "/file?versionId=1", {}, "versionId"),
        ("GET", "/file?width=10", {}, "width"),
        ("GET", "/file?tagging=a", {}, "tagging"),
        ("GET", "/dir/?tagging=", {}, "tagging"),
        ("GET", "/dir/?namePatternExclude=a", {}, "namePatternExclude"),
    ],
)
def test_what_only_another_operation_obeys_is_refused(rest, s3, bucket, top, method, path, headers, name):
    assert_refused(rest(method, top + path.format(top=quote(top, safe="")), headers), name)
    assert_unchanged(s3, bucket)


def test_a_copy_refuses_a_body(rest, s3, bucket, top):
    assert_refused(rest("PUT", f"{top}/new?cp.from={quote(top, safe='')}%2Ffile", data=b"lost"), "cp.from")
    assert_unchanged(s3, bucket)


def test_reads_take_parameters_that_defeat_caches(rest, top):
    blob = rest.assign()
    assert rest("PUT", blob, data=OLD).ok
    for path in [blob, f"{top}/file"]:
        assert rest("GET", f"{path}?1700000000=&ts=5&v=2").content == OLD
    for query in ["crop_x1=1", "readDeleted=true"]:
        assert_refused(rest("GET", f"{blob}?{query}"), query.split("=")[0])


def test_the_list_of_buckets_obeys_a_pattern(rest, s3, bucket, top):
    s3.create_bucket(Bucket=f"{bucket}-other")
    entries = rest("GET", f"/buckets/?limit=1000&namePattern={bucket}").json()["Entries"]
    assert [it["FullPath"] for it in entries] == [f"{top}/"]


def test_a_file_keeps_its_encoding(rest, top):
    for path in ["/packed", "/packed?op=append"]:
        assert rest("PUT", top + path, {"Content-Encoding": "gzip"}, data=gzip.compress(b"text")).ok
    assert rest("GET", f"{top}/packed").content == b"texttext"


@pytest.mark.parametrize("method", ["PUT", "POST", "DELETE"])
def test_each_change_of_a_blob_refuses_what_it_would_ignore(rest, method):
    blob = rest.assign()
    if method == "DELETE":
        assert rest("PUT", blob, data=OLD).ok
    before = rest("GET", blob).status_code
    content = {"PUT": {"data": OLD}, "POST": {"files": {"file": ("a", OLD)}}, "DELETE": {}}[method]
    for query in [*FOREIGN_PARAMETERS, *PLACES, "op=append"]:
        assert_refused(rest(method, f"{blob}?{query}", **content), query.split("=")[0])
    own = {"x-amz-meta-a": "b", "x-meridian-ack": "remote", "If-Match": '"a"', "Content-Disposition": "filename=a"}
    for name, value in {**FOREIGN_HEADERS, **own}.items():
        assert_refused(rest(method, blob, {name: value}, **content), name)
    assert rest("GET", blob).status_code == before
    assert rest(method, f"{blob}?cm=false&fsync=true&pretty=y", **content).ok


def test_a_blob_must_have_its_announced_hash_also_without_a_signature(rest):
    url = rest.url + rest.assign()
    for data, status in [(b"other", 400), (OLD, 201)]:
        sent = requests.put(url, data, headers={"x-amz-content-sha256": hashlib.sha256(OLD).hexdigest()}, timeout=30)
        assert sent.status_code == status


@pytest.mark.parametrize("path, more", [("/dir/assign", []), ("/vol/grow", ["ttl=3d", *PLACES[1:]])])
def test_an_assignment_refuses_what_it_would_ignore(rest, path, more):
    for query in ["collection=photos", "disk=ssd", "brand-new=1", *more]:
        name, value = query.split("=")
        assert_refused(rest("GET", f"{path}?{query}"), name)
        assert_refused(rest("POST", path, data={name: value}), name)
    assert rest("GET", f"{path}?collection=&count=1&dataCenter=&preallocate=1&replication=&ttl=").ok


@pytest.mark.parametrize("kind", ["blob", "file"])
def test_the_headers_of_a_file_in_a_form_are_obeyed_or_refused(rest, top, kind):
    path = rest.assign() if kind == "blob" else f"{top}/new"

    def send(headers):
        return rest("POST", path, files={"note": (None, "a field"), "file": ("ü.txt", OLD, "text/plain", headers)})

    for name, value in [("Content-Encoding", "gzip"), ("Content-Transfer-Encoding", "base64"), ("Seaweed-A", "b")]:
        assert_refused(send({name: value}), name)
    assert_refused(rest("POST", path, {"Content-Encoding": "gzip"}, files={"file": ("a", OLD)}), "Content-Encoding")
    assert send({"Content-MD5": WRONG_MD5}).status_code == 400
    assert rest("GET", path).status_code == 404
    assert send({"Content-MD5": md5_of(OLD), "Content-Transfer-Encoding": "binary"}).ok
    assert rest("GET", path).content == OLD


@pytest.mark.parametrize("kind", ["blob", "file", "form", "webdav", "s3"])
def test_a_checksum_in_a_trailer_of_http_is_refused(cluster, rest, s3, bucket, top, kind):
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    stored = rest.assign() if kind == "blob" else f"{top}/new"
    url, path, headers, data = rest.url, stored, rest.headers("PUT", stored), OLD
    if kind == "form":
        headers["Content-Type"] = "multipart/form-data; boundary=b"
        data = b'--b\r\nContent-Disposition: form-data; name="file"; filename="a"\r\n\r\n' + OLD + b"\r\n--b--\r\n"
    elif kind == "webdav":
        path, headers = f"/dav/{bucket}/new", signed_in("ann")
    elif kind == "s3":
        url, path, headers = cluster.datacenters["dc-a"]["s3"], f"/{bucket}/new", {}
    status, text = with_trailer(url, "PUT", path, headers, data, "x-amz-checksum-crc32: AAAAAA==")
    assert status == 400 and "x-amz-checksum-crc32" in text, text
    assert rest("GET", stored).status_code == 404
    assert with_trailer(url, "PUT", path, headers, data, "x-timing: 5")[0] in (200, 201)
    assert rest("GET", stored).content == OLD


def test_a_directory_may_be_named_without_its_slash(rest, s3, bucket, top):
    source = quote(top, safe="")
    assert rest("GET", f"{top}/dir").json() == rest("GET", f"{top}/dir/").json()
    assert [rest(method, f"{top}/di").status_code for method in ["GET", "DELETE"]] == [404, 204]
    assert_refused(rest("DELETE", f"{top}/dir"), "recursive", [409])
    assert_refused(rest("POST", f"{top}/dir", files={"file": ("b", b"new")}), "slash", [409])
    for to, start in [("dir", "file"), ("file", "dir"), ("other/", "dir")]:
        assert_refused(rest("POST", f"{top}/{to}?mv.from={source}%2F{start}"), "slash", [409])
    assert_unchanged(s3, bucket)
    assert rest("POST", f"{top}/copied?cp.from={source}%2Fdir").ok
    assert rest("POST", f"{top}/moved?mv.from={source}%2Fdir").ok
    assert rest("PUT", f"{top}/empty/").ok and rest("DELETE", f"{top}/empty").ok
    assert keys_of(s3, bucket) == ["copied/a", "file", "moved/a"]


def test_a_file_takes_precedence_over_the_directory_of_its_name(rest, s3, bucket, top):
    assert rest("PUT", f"{top}/dir", data=b"first").ok
    assert rest("POST", f"{top}/dir", files={"file": ("b", b"second")}).ok
    assert rest("GET", f"{top}/dir").content == b"second"
    assert rest("DELETE", f"{top}/dir").ok
    assert_unchanged(s3, bucket)


def test_a_deny_covers_a_directory_without_its_slash(rest, s3, bucket, top):
    deny = {"Effect": "Deny", "Principal": "*"}
    statements = [
        {**deny, "Action": "s3:DeleteObject", "Resource": f"arn:aws:s3:::{bucket}/dir/*"},
        {**deny, "Action": "s3:ListBucket", "Resource": f"arn:aws:s3:::{bucket}"},
    ]
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))
    move = f"/new?mv.from={quote(top, safe='')}%2Fdir"
    for method, path in [("DELETE", "/dir?recursive=true"), ("POST", move), ("GET", "/dir")]:
        assert rest(method, top + path).status_code == 403
    s3.delete_bucket_policy(Bucket=bucket)
    assert_unchanged(s3, bucket)


@pytest.mark.parametrize("method", ["PUT", "DELETE", "COPY", "MOVE"])
def test_each_change_through_webdav_refuses_what_it_would_ignore(cluster, s3, bucket, top, method):
    path, data = f"/dav/{bucket}/file", b"new" if method == "PUT" else None
    usual = {"Destination": f"/dav/{bucket}/new"}
    for name, value in {**FOREIGN_HEADERS, "Content-Encoding": "gzip"}.items():
        status, text = dav(cluster, method, path, data, headers={**usual, name: value})
        assert status in (400, 415) and name.lower() in text.decode().lower(), name
    assert dav(cluster, method, f"{path}?offset=4", data, headers=usual)[0] == 400
    assert_unchanged(s3, bucket)


@pytest.mark.parametrize("size", [5, MIB])
def test_webdav_verifies_a_digest(cluster, s3, bucket, top, size):
    data, path = bytes(size), f"/dav/{bucket}/file"
    assert dav(cluster, "PUT", path, data, headers={"Content-MD5": WRONG_MD5})[0] == 400
    assert_unchanged(s3, bucket)
    assert dav(cluster, "PUT", path, data, headers={"Content-MD5": md5_of(data)})[0] == 204


def crc32_of(data):
    return "x-amz-checksum-crc32:" + base64.b64encode(zlib.crc32(data).to_bytes(4, "big")).decode()


DECLARED = {"x-amz-trailer": "x-amz-checksum-crc32"}
WRONG_CRC32 = "x-amz-checksum-crc32:AAAAAQ=="


@pytest.mark.parametrize(
    "target, data", [("object", b"hello"), ("object", b""), ("part", b"hello"), ("part", b""), ("append", b"hello")]
)
def test_only_the_declared_trailer_is_accepted(raw, s3, bucket, top, target, data):
    upload = s3.create_multipart_upload(Bucket=bucket, Key="file")["UploadId"]
    path = f"/{bucket}/file" + (f"?partNumber=1&uploadId={upload}" if target == "part" else "")
    usual = {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "x-amz-decoded-content-length": len(data)}
    if target == "append":
        usual["x-amz-write-offset-bytes"] = len(OLD)

    def send(headers, trailers):
        chunks = (b"%x\r\n%s\r\n" % (len(data), data) if data else b"") + b"0\r\n"
        lines = "".join(f"{line}\r\n" for line in [*trailers, ""])
        return raw(
            "PUT", path, {name: str(value) for name, value in {**usual, **headers}.items()}, chunks + lines.encode()
        )

    right = crc32_of(data)
    for headers, trailers in [
        ({}, [WRONG_CRC32]),
        ({}, ["x-amz-meta-late:1"]),
        (dict([right.split(":")]), [WRONG_CRC32]),
        (DECLARED, []),
        (DECLARED, [right, WRONG_CRC32]),
        (DECLARED, [right, "x-amz-checksum-crc32:zzzzzw=="]),
        (DECLARED, [right, "x-amz-checksum-crc32c:AAAAAQ=="]),
        (DECLARED, [right, "x-amz-trailer-signature:00"]),
    ]:
        response = send(headers, trailers)
        assert (response.status, response.code) == (400, "MalformedTrailerError"), (headers, trailers)
    assert_unchanged(s3, bucket)
    assert not s3.list_parts(Bucket=bucket, Key="file", UploadId=upload).get("Parts")
    assert send(DECLARED, [right]).status == 200


def test_a_signed_trailer_must_be_declared_too(raw, s3, bucket, top):
    stream = SignedStream(raw, f"/{bucket}/file", [b"hello"])

    def add_trailer(document):
        last = document.rsplit(b"=", 1)[1].strip().decode()
        digest = hashlib.sha256(f"{WRONG_CRC32}\n".encode()).hexdigest()
        signature = stream.sign("AWS4-HMAC-SHA256-TRAILER", stream.date, stream.scope, last, digest)
        return document[:-2] + f"{WRONG_CRC32}\r\nx-amz-trailer-signature:{signature}\r\n\r\n".encode()

    stream.kind += "-TRAILER"
    response = stream.send(add_trailer)
    assert (response.status, response.code) == (400, "MalformedTrailerError")
    assert_unchanged(s3, bucket)


@pytest.mark.parametrize(
    "method, path, name",
    [
        ("PUT", "/file", "x-amz-meta-snowball-auto-extract"),
        ("PUT", "/file", "x-minio-source-mtime"),
        ("PUT", "/file", "x-minio-source-etag"),
        ("PUT", "/file", "x-minio-brand-new"),
        ("POST", "/file?uploads", "x-minio-source-replication-request"),
        ("DELETE", "/dir", "x-minio-force-delete"),
        ("DELETE", "/file", "x-minio-source-deletemarker"),
        ("GET", "/file", "x-minio-extract"),
    ],
)
def test_the_headers_of_minio_are_refused(raw, s3, bucket, top, method, path, name):
    response = raw(method, f"/{bucket}{path}", {name: "true"})
    assert (response.status, response.text("Header")) == (501, name)
    assert_unchanged(s3, bucket)


def test_other_additions_of_minio_do_not_pass_unnoticed(raw, s3, bucket, top):
    assert raw("GET", f"/{bucket}/file?lambdaArn=redact").status == 501
    assert raw("DELETE", f"/{bucket}", {"x-minio-force-delete": "true"}).code == "BucketNotEmpty"
    assert raw("GET", f"/{bucket}/file", {"x-minio-extract": "false"}).body == OLD
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    fields = {"key": "file", "x-minio-fanout-list": '{"key":"other"}'}
    sent = requests.post(f"{raw.endpoint('dc-a')}/{bucket}", data=fields, files={"file": b"new"}, timeout=30)
    assert sent.status_code == 400 and "x-minio-fanout-list" in sent.text
    assert_unchanged(s3, bucket)
