"""Tests uploads whose body is sent in signed chunks, as the SDKs for Java, Go and others do.

boto3 can't sign chunks, so this file builds the requests itself.
"""

import base64
import binascii
import datetime
import email.header
import hashlib
import hmac
import shutil
import subprocess
from types import SimpleNamespace

import botocore.awsrequest
import botocore.credentials
import pytest
from conftest import KEYS, Signer, body, refused

EMPTY = hashlib.sha256(b"").hexdigest()


class SignedStream:
    """A PUT whose chunk signatures are chained as specified by SigV4 for streaming uploads."""

    def __init__(self, raw, path, chunks, trailer=None, datacenter="dc-a", more=None):
        self.raw, self.path, self.chunks, self.trailer, self.region, self.more = (
            raw,
            path,
            chunks,
            trailer,
            datacenter,
            more or {},
        )
        self.kind = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" + ("-TRAILER" if trailer else "")
        now = datetime.datetime.now(datetime.timezone.utc)
        self.date, self.day = now.strftime("%Y%m%dT%H%M%SZ"), now.strftime("%Y%m%d")
        self.scope = f"{self.day}/{datacenter}/s3/aws4_request"
        key = ("AWS4" + KEYS["ann"][1]).encode()
        for part in (self.day, datacenter, "s3", "aws4_request"):
            key = hmac.new(key, part.encode(), hashlib.sha256).digest()
        self.key = key

    def sign(self, *lines):
        return hmac.new(self.key, "\n".join(lines).encode(), hashlib.sha256).hexdigest()

    def send(self, change=lambda document: document, announced=None, send=None):
        length = sum(map(len, self.chunks)) if announced is None else announced
        host = self.raw.endpoint(self.region).removeprefix("http://")
        headers = {
            "content-encoding": "aws-chunked",
            "host": host,
            "x-amz-content-sha256": self.kind,
            "x-amz-date": self.date,
            "x-amz-decoded-content-length": str(length),
            **self.more,
        }
        if self.trailer:
            headers["x-amz-trailer"] = self.trailer[0]
        names = ";".join(sorted(headers))
        canonical = "\n".join(
            ["PUT", self.path, "", *[f"{name}:{headers[name]}" for name in sorted(headers)], "", names, self.kind]
        )
        signature = self.sign("AWS4-HMAC-SHA256", self.date, self.scope, hashlib.sha256(canonical.encode()).hexdigest())
        headers["Authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={KEYS['ann'][0]}/{self.scope}, SignedHeaders={names}, Signature={signature}"
        )
        document = b""
        for chunk in [*self.chunks, b""]:
            signature = self.sign(
                "AWS4-HMAC-SHA256-PAYLOAD", self.date, self.scope, signature, EMPTY, hashlib.sha256(chunk).hexdigest()
            )
            document += f"{len(chunk):x};chunk-signature={signature}\r\n".encode() + chunk
            document += b"" if self.trailer and not chunk else b"\r\n"
        if self.trailer:
            line = f"{self.trailer[0]}:{self.trailer[1]}\n"
            signature = self.sign(
                "AWS4-HMAC-SHA256-TRAILER", self.date, self.scope, signature, hashlib.sha256(line.encode()).hexdigest()
            )
            document += f"{line.rstrip()}\r\nx-amz-trailer-signature:{signature}\r\n\r\n".encode()
        return (send or self.raw.send)("PUT", self.path, headers, change(document))


CHUNKS = [b"a" * 65536, b"b" * 65536, b"tail"]
CRC32 = ("x-amz-checksum-crc32", base64.b64encode(binascii.crc32(b"".join(CHUNKS)).to_bytes(4, "big")).decode())


@pytest.mark.parametrize("trailer", [None, CRC32])
def test_chunks_become_the_object(raw, s3, bucket, trailer):
    response = SignedStream(raw, f"/{bucket}/k", CHUNKS, trailer).send()
    assert response.status == 200, response.body
    got = s3.get_object(Bucket=bucket, Key="k", ChecksumMode="ENABLED")
    assert body(got) == b"".join(CHUNKS) and not got.get("ContentEncoding")
    if trailer:
        assert got["ChecksumCRC32"] == CRC32[1]


def test_an_empty_stream(raw, s3, bucket):
    assert SignedStream(raw, f"/{bucket}/k", []).send().status == 200
    assert body(s3.get_object(Bucket=bucket, Key="k")) == b""


@pytest.mark.parametrize(
    "change, statuses",
    [
        # Change the data of one chunk.
        (lambda document: document.replace(b"tail", b"TAIL"), (403,)),
        (lambda document: document.replace(b"chunk-signature=", b"chunk-signature=0", 1), (400, 403)),
        # Truncate the stream.
        (lambda document: document[: len(document) // 2], (400, 403)),
        (lambda document: document.replace(b"4;chunk", b"5;chunk"), (400, 403)),
        (lambda document: b"nonsense", (400, 403)),
    ],
)
def test_a_changed_stream_is_refused(raw, s3, bucket, change, statuses):
    response = SignedStream(raw, f"/{bucket}/k", CHUNKS).send(change)
    assert response.status in statuses, response.body
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


def test_a_changed_trailer_is_refused(raw, s3, bucket):
    wrong = SignedStream(raw, f"/{bucket}/k", CHUNKS, ("x-amz-checksum-crc32", "AAAAAA=="))
    response = wrong.send()
    assert (response.status, response.code) == (400, "BadDigest")
    changed = SignedStream(raw, f"/{bucket}/k", CHUNKS, CRC32)
    response = changed.send(lambda document: document.replace(CRC32[1].encode(), b"AAAAAA=="))
    assert response.status in (400, 403)
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


@pytest.mark.parametrize("announced", [1, 10_000_000])
def test_a_wrong_length_is_refused(raw, s3, bucket, announced):
    assert SignedStream(raw, f"/{bucket}/k", CHUNKS).send(announced=announced).status == 400
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


UNSIGNED = {
    "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
    "content-encoding": "aws-chunked",
    "x-amz-trailer": "x-amz-checksum-crc32",
    "x-amz-decoded-content-length": "5",
}
UNSIGNED_BODY = (
    b"5\r\nbytes\r\n0\r\nx-amz-checksum-crc32:"
    + base64.b64encode(binascii.crc32(b"bytes").to_bytes(4, "big"))
    + b"\r\n\r\n"
)


def over_http2(raw):
    """Returns a function that works like `raw.send`, but sends the request with curl over HTTP/2."""

    def send(method, path, headers, content=b"", datacenter="dc-a"):
        words = [
            "curl",
            "-sS",
            "--http2-prior-knowledge",
            "-X",
            method,
            "-w",
            "%{http_version} %{http_code}",
            "--data-binary",
            "@-",
            raw.endpoint(datacenter) + path,
        ]
        # An empty value keeps curl from adding its own Content-Type.
        named = {
            "content-type": "",
            **{name.lower(): value for name, value in headers.items()},
        }
        for name, value in named.items():
            words += ["-H", f"{name}: {value}" if value else f"{name}:"]
        done = subprocess.run(words, input=content, capture_output=True, timeout=60)
        response, version, status = (
            done.stdout.rsplit(None, 2)[-3:] if done.stdout.count(b" ") > 1 else (b"", *done.stdout.split())
        )
        assert version == b"2", (done.stdout, done.stderr)
        return SimpleNamespace(status=int(status), body=done.stdout)

    return send


TEXT = "/Grüße 日本.pdf"
TEXTS = [
    "Cache-Control",
    "Content-Disposition",
    "Content-Language",
    "Content-Type",
    "Expires",
    "x-amz-meta-name",
    "x-amz-website-redirect-location",
]


@pytest.mark.parametrize("http2", [False, True])
@pytest.mark.parametrize(
    "form",
    ["hashed", "unsigned", "signed chunks", "signed trailer", "unsigned trailer", "anonymous", "anonymous trailer"],
)
def test_non_ascii_headers_are_kept(raw, s3, bucket, form, http2):
    if http2 and not shutil.which("curl"):
        pytest.skip("no curl")
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    send, path, texts = over_http2(raw) if http2 else raw.send, f"/{bucket}/k", {name.lower(): TEXT for name in TEXTS}
    if form.startswith("signed"):
        trailer = (
            ("x-amz-checksum-crc32", base64.b64encode(binascii.crc32(b"bytes").to_bytes(4, "big")).decode())
            if "trailer" in form
            else None
        )
        response = SignedStream(raw, path, [b"bytes"], trailer, more=texts).send(send=send)
    elif form.startswith("anonymous"):
        response = (
            send("PUT", path, {**texts, **UNSIGNED}, UNSIGNED_BODY)
            if "trailer" in form
            else send("PUT", path, texts, b"bytes")
        )
    else:
        more = {
            "hashed": {"x-amz-content-sha256": hashlib.sha256(b"bytes").hexdigest()},
            "unsigned": {"x-amz-content-sha256": "UNSIGNED-PAYLOAD"},
            "unsigned trailer": UNSIGNED,
        }[form]
        signed = botocore.awsrequest.AWSRequest("PUT", raw.endpoint("dc-a") + path, headers={**texts, **more})
        Signer(botocore.credentials.Credentials(*KEYS["ann"]), "s3", "dc-a").add_auth(signed)
        response = send(
            "PUT", path, dict(signed.headers.items()), UNSIGNED_BODY if form == "unsigned trailer" else b"bytes"
        )
    assert response.status == 200, response.body
    got = raw("GET", path)
    seen = {name: got.headers[name.lower()].encode("latin-1").decode() for name in TEXTS}
    metadata = email.header.make_header(email.header.decode_header(seen.pop("x-amz-meta-name")))
    assert (
        got.body == b"bytes"
        and str(metadata) == TEXT
        and seen == {name: TEXT for name in TEXTS if name != "x-amz-meta-name"}
    )


@pytest.mark.parametrize(
    "change, code",
    [
        (lambda text: text.replace(b"bytes", b"bytez"), "BadDigest"),
        (lambda text: text.split(b"x-amz")[0] + b"\r\n", "MalformedTrailerError"),
        (lambda text: text[:10], "IncompleteBody"),
        (lambda text: text.replace(b"5\r\n", b"4\r\n"), "InvalidRequest"),
    ],
)
def test_a_changed_anonymous_stream_is_refused(raw, s3, bucket, change, code):
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    response = raw.send("PUT", f"/{bucket}/k", UNSIGNED, change(UNSIGNED_BODY))
    assert (response.status, response.code) == (400, code)
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


def test_an_anonymous_request_that_announces_signed_chunks_is_refused(raw, s3, bucket):
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    headers = {**UNSIGNED, "x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"}
    assert raw.send("PUT", f"/{bucket}/k", headers, UNSIGNED_BODY).status in (400, 403, 501)
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")
