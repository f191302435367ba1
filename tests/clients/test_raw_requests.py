"""Requests that no library sends: malformed headers, lengths, encodings and request bodies."""

import socket
import urllib.parse

import pytest
from conftest import body, fresh_name, refused


@pytest.mark.parametrize("value", ["", "nonsense", "text/plain; charset", "\x07"])
def test_any_content_type_is_accepted(raw, bucket, value):
    assert raw("PUT", f"/{bucket}/k", {"Content-Type": value}, b"x").status in (
        (400, 403) if value == "\x07" else (200,)
    )


@pytest.mark.parametrize("value", ["", "-1", "one", "1.5", "1, 2"])
def test_an_invalid_length_is_refused(raw, bucket, value):
    assert raw("PUT", f"/{bucket}/k", after={"Content-Length": value}).status == 400


def test_a_body_without_a_length(raw, bucket):
    response = raw("PUT", f"/{bucket}/k", length=False)
    assert (response.status, response.code) == (411, "MissingContentLength")


@pytest.mark.parametrize(
    "chunks, stored",
    [
        (b"3\r\none\r\n3\r\ntwo\r\n0\r\n\r\n", b"onetwo"),
        (b"0\r\n\r\n", b""),
        (b"3\r\none\r\n3\r\nt", None),
        (b"zz\r\none", None),
    ],
)
def test_a_body_of_unknown_length(s3, bucket, chunks, stored):
    url = urllib.parse.urlsplit(s3.generate_presigned_url("put_object", Params={"Bucket": bucket, "Key": "k"}))
    with socket.create_connection((url.hostname, url.port), 30) as connection:
        connection.sendall(
            f"PUT {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nTransfer-Encoding: chunked\r\n\r\n".encode()
            + chunks
        )
        if stored is None:
            connection.shutdown(socket.SHUT_WR)
        response = connection.recv(65536)
    if stored is not None:
        assert response.startswith(b"HTTP/1.1 200"), response
        assert body(s3.get_object(Bucket=bucket, Key="k")) == stored
        return
    assert not response.startswith(b"HTTP/1.1 2"), response
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


def test_a_short_body_is_refused(cluster, s3, bucket):
    url = urllib.parse.urlsplit(s3.generate_presigned_url("put_object", Params={"Bucket": bucket, "Key": "k"}))
    with socket.create_connection((url.hostname, url.port), 30) as connection:
        connection.sendall(
            f"PUT {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nContent-Length: 10\r\n\r\nfour".encode()
        )
        connection.shutdown(socket.SHUT_WR)
        connection.recv(65536)
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


@pytest.mark.parametrize("value", ["", "200", "nonsense"])
def test_an_unknown_expect_header_is_ignored_or_refused(raw, bucket, value):
    assert raw("PUT", f"/{bucket}/k", after={"Expect": value}, body=b"x").status in (200, 417)


def test_100_continue(cluster, s3, bucket):
    url = urllib.parse.urlsplit(s3.generate_presigned_url("put_object", Params={"Bucket": bucket, "Key": "k"}))
    with socket.create_connection((url.hostname, url.port), 30) as connection:
        connection.sendall(
            f"PUT {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n".encode()
        )
        assert connection.recv(4096).startswith(b"HTTP/1.1 100")
        connection.sendall(b"four")
        assert connection.recv(4096).startswith(b"HTTP/1.1 200")


def test_a_refusal_is_sent_before_the_body(cluster, bucket, anonymous):
    endpoint = urllib.parse.urlsplit(cluster.datacenters["dc-a"]["s3"])
    with socket.create_connection((endpoint.hostname, endpoint.port), 30) as connection:
        connection.sendall(
            f"PUT /{bucket}/k HTTP/1.1\r\nHost: {endpoint.netloc}\r\nContent-Length: 1000000\r\nExpect: 100-continue\r\n\r\n".encode()
        )
        assert connection.recv(4096).startswith(b"HTTP/1.1 403")


@pytest.mark.parametrize(
    "name, value",
    [("User-Agent", ""), ("User-Agent", "a\tb"), ("Date", "nonsense"), ("Accept", "nonsense"), ("Cookie", "a=b")],
)
def test_unknown_headers_are_ignored(raw, bucket, name, value):
    assert raw("PUT", f"/{bucket}/k", after={name: value}, body=b"x").status == 200


def test_headers_that_are_too_large_are_refused(raw, bucket):
    response = raw("GET", f"/{bucket}", after={"X-Long": "a" * 10_000})
    assert response.status in (400, 431)


@pytest.mark.parametrize(
    "path",
    [
        "?policy",
        "?acl",
        "?versioning",
        "?tagging",
        "?cors",
        "?lifecycle",
        "?object-lock",
        "?publicAccessBlock",
        "?ownershipControls",
        "?encryption",
    ],
)
@pytest.mark.parametrize(
    "document", [b"<a>", b"not xml", b"<?xml version='1.0'?><!DOCTYPE a [<!ENTITY b 'c'>]><a>&b;</a>", b"\xff\xfe"]
)
def test_invalid_documents_are_refused(raw, bucket, path, document):
    import base64
    import hashlib

    response = raw(
        "PUT", f"/{bucket}{path}", {"Content-MD5": base64.b64encode(hashlib.md5(document).digest()).decode()}, document
    )
    assert response.status == 400 and response.code in (
        "MalformedXML",
        "MalformedPolicy",
        "MalformedACLError",
        "InvalidRequest",
        "InvalidBucketState",
    ), response.body


@pytest.mark.parametrize("query", ["torrent", "restore"])
def test_unsupported_operations_get_501(raw, s3, bucket, query):
    s3.put_object(Bucket=bucket, Key="k")
    response = raw(
        "GET" if query == "torrent" else "POST",
        f"/{bucket}/k?{query}",
        body=b"" if query == "torrent" else b"<RestoreRequest><Days>1</Days></RestoreRequest>",
    )
    assert response.status in (403, 405, 501)


@pytest.mark.parametrize(
    "method, path", [("PATCH", "/{}/k"), ("POST", "/{}/k"), ("PUT", "/"), ("DELETE", "/"), ("TRACE", "/{}")]
)
def test_unknown_methods_are_refused(raw, bucket, method, path):
    response = raw(method, path.format(bucket))
    assert response.status in (400, 405, 411, 412, 501) and response.headers.get("content-type", "").startswith(
        "application/xml"
    ), response.body


def test_the_host_header_selects_no_bucket_if_no_domain_is_configured(raw, bucket):
    assert raw("GET", f"/{bucket}", {"Host": "example.com"}).status == 200


def test_unknown_parameters_are_ignored(raw, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    assert raw("GET", f"/{bucket}/k?x-id=GetObject&unknown=1").body == b"x"
    assert raw("GET", f"/{bucket}?unknown=1").status == 200


def test_a_percent_encoded_parameter_name_is_refused(raw, s3, versioned):
    private = s3.put_object(Bucket=versioned, Key="k", Body=b"private")["VersionId"]
    s3.put_object(Bucket=versioned, Key="k", Body=b"public", ACL="public-read")
    assert raw("GET", f"/{versioned}/k", user=None).body == b"public"
    response = raw("GET", f"/{versioned}/k?%76ersionId={private}", user=None)
    assert (response.status, response.code) == (400, "InvalidURI")


def test_a_delete_document_must_be_utf8(raw, s3, bucket):
    import base64
    import hashlib

    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    document = b"<Delete><!--\xff--><Object><Key>k</Key></Object></Delete>"
    digest = {"Content-MD5": base64.b64encode(hashlib.md5(document).digest()).decode()}
    response = raw("POST", f"/{bucket}?delete", digest, document, user="bob")
    assert (response.status, response.code) == (400, "MalformedXML")
    assert body(s3.get_object(Bucket=bucket, Key="k")) == b"x"


METHODS = {
    "": {
        "accelerate": "GP",
        "acl": "GP",
        "analytics": "GPD",
        "cors": "GPD",
        "delete": "O",
        "encryption": "GPD",
        "intelligent-tiering": "GPD",
        "inventory": "GPD",
        "lifecycle": "GPD",
        "location": "G",
        "logging": "GP",
        "metrics": "GPD",
        "notification": "GP",
        "object-lock": "GP",
        "ownershipControls": "GPD",
        "policy": "GPD",
        "policyStatus": "G",
        "publicAccessBlock": "GPD",
        "replication": "GPD",
        "requestPayment": "GP",
        "tagging": "GPD",
        "uploads": "G",
        "versioning": "GP",
        "versions": "G",
        "website": "GPD",
    },
    "/k": {
        "acl": "GP",
        "attributes": "G",
        "legal-hold": "GP",
        "retention": "GP",
        "tagging": "GPD",
        "torrent": "G",
        "uploads": "O",
        "restore": "O",
    },
}


@pytest.mark.parametrize("key, name", [(key, name) for key, names in METHODS.items() for name in names])
def test_unsupported_methods_of_subresources_are_refused(raw, bucket, key, name):
    for letter, method in {"G": "GET", "P": "PUT", "D": "DELETE", "O": "POST", "-": "PATCH"}.items():
        if letter not in METHODS[key][name]:
            response = raw(method, f"/{bucket}{key}?{name}", body=b"<a/>" if method in ("PUT", "POST") else b"")
            if (key, name, method) == ("/k", "uploads", "GET"):
                # This is an exception: like AWS S3, Meridian responds with 400 instead of 405.
                assert (response.status, response.code) == (400, "InvalidRequest")
                continue
            assert (response.status, response.code) == (405, "MethodNotAllowed"), (method, response.body)
            assert method not in response.headers["allow"]


def test_a_post_to_a_bucket_must_be_a_form(raw, bucket):
    response = raw("POST", f"/{bucket}", body=b"x")
    assert (response.status, response.code) == (412, "PreconditionFailed")


@pytest.mark.parametrize(
    "path, headers, status",
    [
        ("/{}/k", {}, 403),
        ("/{}/k", {"Authorization": "AWS4-HMAC-SHA256 nonsense"}, 400),
        ("/absent-bucket-of-nobody/k", {}, 404),
        ("/{}/" + "k" * 1025, {}, 400),
    ],
)
def test_a_client_that_keeps_sending_reads_the_refusal(cluster, bucket, path, headers, status):
    """A client that sends a large body before it reads the response gets the response, not a broken pipe."""
    import http.client

    endpoint = urllib.parse.urlsplit(cluster.datacenters["dc-a"]["s3"])
    for _ in range(3):
        connection = http.client.HTTPConnection(endpoint.hostname, endpoint.port, timeout=60)
        connection.request("PUT", path.format(bucket), body=b"x" * (24 << 20), headers=headers)
        response = connection.getresponse()
        assert response.status == status and b"<Error>" in response.read()
        connection.close()


def test_a_client_that_keeps_sending_reads_the_refusal_of_the_rest_port(cluster):
    import http.client

    endpoint = urllib.parse.urlsplit(cluster.datacenters["dc-a"]["rest"])
    for path, status in [
        ("/admin/v1/users", (401, 403, 413)),
        ("/3,zz", (400, 401, 404)),
        ("/nowhere/at/all", (404, 405)),
    ]:
        connection = http.client.HTTPConnection(endpoint.hostname, endpoint.port, timeout=60)
        connection.request("POST", path, body=b"x" * (24 << 20))
        response = connection.getresponse()
        assert response.status in status and response.read(), path
        connection.close()


@pytest.mark.parametrize("spelling", ['"{}', '{}"', "{}"])
def test_the_quotes_of_an_etag_are_optional_everywhere(s3, bucket, spelling):
    def etag(response):
        return spelling.format(response["ETag"].strip('"'))

    target = {"Bucket": bucket, "Key": "k"}
    stored = etag(s3.put_object(**target, Body=b"x"))
    s3.get_object(**target, IfMatch=stored)
    with refused(304):
        s3.get_object(**target, IfNoneMatch=stored)
    s3.put_object(**target, Body=b"x", IfMatch=stored)
    for key in ["one", "other"]:
        s3.copy_object(Bucket=bucket, Key=key, CopySource=target, CopySourceIfMatch=stored)
    s3.delete_object(Bucket=bucket, Key="one", IfMatch=stored)
    assert "Errors" not in s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "other", "ETag": stored}]})
    target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
    parts = [{"PartNumber": 1, "ETag": etag(s3.upload_part(**target, PartNumber=1, Body=b"y"))}]
    s3.complete_multipart_upload(**target, MultipartUpload={"Parts": parts}, IfMatch=stored)
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 1


def test_metadata_that_only_looks_encoded_is_kept(s3, bucket):
    odd = {"padding": "=?UTF-8?B?=GGG?=", "kind": "=?UTF-8?X?a?=", "between": "=?UTF-8?Q?a?= and =?UTF-8?Q?b?="}
    s3.put_object(Bucket=bucket, Key="k", Metadata={**odd, "long": f"=?UTF-8?Q?{'=C3=A9' * 40}?="})
    assert s3.head_object(Bucket=bucket, Key="k")["Metadata"] == {**odd, "long": f"=?UTF-8?Q?{'=C3=A9' * 40}?="}


def test_the_source_of_a_copy_may_be_a_url_of_this_endpoint(raw, s3, bucket):
    s3.put_object(Bucket=bucket, Key="a b", Body=b"x")
    for endpoint, status in [("http://elsewhere.example", 400), (s3.meta.endpoint_url, 200)]:
        assert raw("PUT", f"/{bucket}/copy", {"x-amz-copy-source": f"{endpoint}/{bucket}/a+b"}).status == status
    assert body(s3.get_object(Bucket=bucket, Key="copy")) == b"x"
