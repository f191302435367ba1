"""Checksums of request bodies: every algorithm, in headers and trailers, and wrong values."""

import base64
import hashlib
import zlib

import pytest
from awscrt.checksums import XXHash
from conftest import MIB, body, headers, refused, status


def xxhash(make):
    def digest(data):
        hasher = make()
        hasher.update(data)
        return hasher.finalize()

    return digest


DIGESTS = {
    "SHA1": lambda data: hashlib.sha1(data).digest(),
    "SHA256": lambda data: hashlib.sha256(data).digest(),
    "SHA512": lambda data: hashlib.sha512(data).digest(),
    "MD5": lambda data: hashlib.md5(data).digest(),
    "XXHASH64": xxhash(XXHash.new_xxhash64),
    "XXHASH3": xxhash(XXHash.new_xxhash3_64),
    "XXHASH128": xxhash(XXHash.new_xxhash3_128),
}
# The checksums of b"123456789". The CRC values are the standard check values from the catalogue of CRC algorithms.
CHECKS = {
    "CRC32": b"\xcb\xf4\x39\x26",
    "CRC32C": b"\xe3\x06\x92\x83",
    "CRC64NVME": b"\xae\x8b\x14\x86\x0a\x79\x98\x88",
    **{name: digest(b"123456789") for name, digest in DIGESTS.items()},
}
ALGORITHMS = list(CHECKS)


def base64_of(algorithm):
    return base64.b64encode(CHECKS[algorithm]).decode()


# MD5 is left out, because botocore can't compute it as a trailing checksum.
@pytest.mark.parametrize("algorithm", [name for name in ALGORITHMS if name != "MD5"])
def test_a_checksum_in_a_trailer_is_verified(s3, bucket, algorithm):
    import io

    response = s3.put_object(Bucket=bucket, Key="k", Body=io.BytesIO(b"123456789"), ChecksumAlgorithm=algorithm)
    assert response[f"Checksum{algorithm}"] == base64_of(algorithm) and response["ChecksumType"] == "FULL_OBJECT"
    got = s3.get_object(Bucket=bucket, Key="k", ChecksumMode="ENABLED")
    assert (body(got), got[f"Checksum{algorithm}"], got["ChecksumType"]) == (
        b"123456789",
        base64_of(algorithm),
        "FULL_OBJECT",
    )
    head = s3.head_object(Bucket=bucket, Key="k", ChecksumMode="ENABLED")
    assert head[f"Checksum{algorithm}"] == base64_of(algorithm)
    attributes = s3.get_object_attributes(Bucket=bucket, Key="k", ObjectAttributes=["Checksum"])["Checksum"]
    assert attributes[f"Checksum{algorithm}"] == base64_of(algorithm)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_checksum_in_a_header_is_verified(s3, bucket, algorithm):
    response = s3.put_object(
        Bucket=bucket, Key="k", Body=b"123456789", **{f"Checksum{algorithm}": base64_of(algorithm)}
    )
    assert response[f"Checksum{algorithm}"] == base64_of(algorithm)
    assert f"x-amz-checksum-{algorithm.lower()}" not in headers(s3.head_object(Bucket=bucket, Key="k"))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_wrong_checksum_header_is_refused(s3, bucket, algorithm):
    wrong = base64.b64encode(bytes(len(CHECKS[algorithm]))).decode()
    with refused(400, "BadDigest"):
        s3.put_object(Bucket=bucket, Key="k", Body=b"123456789", **{f"Checksum{algorithm}": wrong})
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("value", ["bad", "!!!!", "AAAA"])
def test_a_malformed_checksum_header_is_refused(raw, bucket, algorithm, value):
    response = raw("PUT", f"/{bucket}/k", {f"x-amz-checksum-{algorithm.lower()}": value}, b"123456789")
    assert (response.status, response.code) == (400, "InvalidRequest")


def trailer(data, name, value):
    return f"{len(data):x}\r\n".encode() + data + b"\r\n0\r\n" + f"{name}:{value}\r\n\r\n".encode()


def streamed(raw, bucket, document, length=9, trailers="x-amz-checksum-crc32", **more):
    named = {
        "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        "x-amz-decoded-content-length": str(length),
        "x-amz-trailer": trailers,
        "Content-Encoding": "aws-chunked",
    }
    return raw("PUT", f"/{bucket}/k", named, document, **more)


def test_a_raw_trailer_is_verified(raw, s3, bucket):
    assert streamed(raw, bucket, trailer(b"123456789", "x-amz-checksum-crc32", base64_of("CRC32"))).status == 200
    assert body(s3.get_object(Bucket=bucket, Key="k")) == b"123456789"
    assert not s3.head_object(Bucket=bucket, Key="k").get("ContentEncoding")


@pytest.mark.parametrize(
    "encoding, kept",
    [("gzip,aws-chunked", "gzip"), ("aws-chunked, gzip", "gzip"), ("gzip", "gzip"), ("aws-chunked", None)],
)
def test_other_content_encodings_of_a_stream_are_kept(raw, s3, bucket, encoding, kept):
    named = {
        "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        "x-amz-decoded-content-length": "9",
        "x-amz-trailer": "x-amz-checksum-crc32",
        "Content-Encoding": encoding,
    }
    assert (
        raw("PUT", f"/{bucket}/k", named, trailer(b"123456789", "x-amz-checksum-crc32", base64_of("CRC32"))).status
        == 200
    )
    assert (s3.head_object(Bucket=bucket, Key="k").get("ContentEncoding") or None) == kept


def test_a_wrong_trailer_is_refused(raw, s3, bucket):
    response = streamed(raw, bucket, trailer(b"123456789", "x-amz-checksum-crc32", "AAAAAA=="))
    assert (response.status, response.code) == (400, "BadDigest")
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


@pytest.mark.parametrize(
    "document, length",
    [
        (trailer(b"123456789", "x-amz-checksum-crc32", "nonsense"), 9),
        (trailer(b"12345", "x-amz-checksum-crc32", "AAAAAA=="), 9),
        (b"nonsense", 9),
        (b"9\r\n12345", 9),
        (trailer(b"123456789", "x-amz-checksum-sha1", base64_of("SHA1")), 9),
    ],
)
def test_a_malformed_stream_is_refused(raw, s3, bucket, document, length):
    assert streamed(raw, bucket, document, length).status == 400
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


def test_a_stream_without_its_decoded_length_is_refused(raw, bucket):
    document = trailer(b"123456789", "x-amz-checksum-crc32", base64_of("CRC32"))
    named = {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "x-amz-trailer": "x-amz-checksum-crc32"}
    response = raw("PUT", f"/{bucket}/k", named, document)
    assert (response.status, response.code) == (411, "MissingContentLength")


def test_two_checksums_are_refused(raw, bucket):
    named = {f"x-amz-checksum-{name.lower()}": base64_of(name) for name in ("CRC32", "SHA1")}
    response = raw("PUT", f"/{bucket}/k", named, b"123456789")
    assert (response.status, response.code) == (400, "InvalidRequest")


def test_objects_without_a_checksum_get_a_default_one(clients, bucket):
    plain = clients(request_checksum_calculation="when_required", response_checksum_validation="when_required")
    put = plain.put_object(Bucket=bucket, Key="k", Body=b"123456789")
    assert body(plain.get_object(Bucket=bucket, Key="k")) == b"123456789"
    head = plain.head_object(Bucket=bucket, Key="k", ChecksumMode="ENABLED")
    for response in (put, head):
        assert (response["ChecksumCRC64NVME"], response["ChecksumType"]) == (base64_of("CRC64NVME"), "FULL_OBJECT")
    assert plain.list_objects_v2(Bucket=bucket)["Contents"][0]["ChecksumAlgorithm"] == ["CRC64NVME"]
    copied = plain.copy_object(Bucket=bucket, Key="copy", CopySource={"Bucket": bucket, "Key": "k"})["CopyObjectResult"]
    assert copied["ChecksumCRC64NVME"] == base64_of("CRC64NVME")


def test_a_multipart_upload_gets_the_default_checksum(clients, bucket):
    plain = clients(request_checksum_calculation="when_required", response_checksum_validation="when_required")
    named = {"Bucket": bucket, "Key": "k"}
    named["UploadId"] = plain.create_multipart_upload(**named)["UploadId"]
    data, parts = [b"a" * (5 << 20), b"123456789"], []
    for number, part in enumerate(data, 1):
        sent = plain.upload_part(**named, PartNumber=number, Body=part)
        parts.append({"PartNumber": number, "ETag": sent["ETag"]})
    # The default checksum covers only the whole object, so the response to UploadPart has no such checksum.
    assert "ChecksumCRC64NVME" not in sent
    done = plain.complete_multipart_upload(**named, MultipartUpload={"Parts": parts})
    whole = plain.put_object(Bucket=bucket, Key="whole", Body=b"".join(data))
    assert (done["ChecksumCRC64NVME"], done["ChecksumType"]) == (whole["ChecksumCRC64NVME"], "FULL_OBJECT")


@pytest.mark.parametrize("algorithm", DIGESTS)
def test_parts_have_a_composite_checksum(s3, bucket, algorithm):
    digest, name = DIGESTS[algorithm], f"Checksum{algorithm}"
    encoded = lambda data: base64.b64encode(digest(data)).decode()
    made = s3.create_multipart_upload(Bucket=bucket, Key="k", ChecksumAlgorithm=algorithm)
    assert (made["ChecksumAlgorithm"], made["ChecksumType"]) == (algorithm, "COMPOSITE")
    named, data, parts = dict(Bucket=bucket, Key="k", UploadId=made["UploadId"]), [b"a" * 5 * MIB, b"b"], []
    for number, part in enumerate(data, 1):
        sent = s3.upload_part(**named, PartNumber=number, Body=part, **{name: encoded(part)})
        assert sent[name] == encoded(part)
        parts.append({"PartNumber": number, "ETag": sent["ETag"], name: sent[name]})
    assert [part[name] for part in s3.list_parts(**named)["Parts"]] == [part[name] for part in parts]
    with refused(400, "InvalidPart"):
        s3.complete_multipart_upload(**named, MultipartUpload={"Parts": [parts[0], {**parts[1], name: parts[0][name]}]})
    whole = encoded(b"".join(digest(part) for part in data))
    assert s3.complete_multipart_upload(**named, MultipartUpload={"Parts": parts})[name] == f"{whole}-2"
    assert s3.head_object(Bucket=bucket, Key="k", ChecksumMode="ENABLED")[name] == f"{whole}-2"
    assert s3.head_object(Bucket=bucket, Key="k", PartNumber=2, ChecksumMode="ENABLED")[name] == parts[1][name]
    returned = s3.get_object_attributes(Bucket=bucket, Key="k", ObjectAttributes=["Checksum", "ObjectParts"])
    assert (returned["Checksum"][name], returned["ObjectParts"]["Parts"][1][name]) == (whole, parts[1][name])
    # A copy has no parts, and its checksum covers the whole object.
    copied = s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/k")["CopyObjectResult"]
    assert (copied[name], copied["ChecksumType"]) == (encoded(b"".join(data)), "FULL_OBJECT")


def test_parts_may_have_checksums_that_their_upload_did_not_request(s3, bucket):
    named = dict(Bucket=bucket, Key="k")
    named["UploadId"] = s3.create_multipart_upload(**named)["UploadId"]
    sent = s3.upload_part(**named, PartNumber=1, Body=b"123456789")
    assert sent["ChecksumCRC32"] == base64_of("CRC32")
    done = s3.complete_multipart_upload(**named, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": sent["ETag"]}]})
    assert (done["ChecksumCRC64NVME"], done["ChecksumType"]) == (base64_of("CRC64NVME"), "FULL_OBJECT")


def test_a_part_must_have_the_checksum_that_its_upload_requests(clients, bucket):
    plain = clients(request_checksum_calculation="when_required", response_checksum_validation="when_required")
    for given in ({}, {"ChecksumCRC32": base64_of("CRC32")}):
        upload = plain.create_multipart_upload(Bucket=bucket, Key="k", ChecksumAlgorithm="SHA256")["UploadId"]
        with refused(400, "InvalidRequest"):
            plain.upload_part(Bucket=bucket, Key="k", UploadId=upload, PartNumber=1, Body=b"123456789", **given)


@pytest.mark.parametrize(
    "said, more",
    [("CRC32", {}), ("CRC32", {"x-amz-checksum-sha1": "SHA1"}), ("MD4", {"x-amz-checksum-sha1": "SHA1"}), ("MD4", {})],
)
def test_a_missing_trailer_is_refused(raw, bucket, said, more):
    more = {name: base64_of(algorithm) for name, algorithm in more.items()}
    response = raw("PUT", f"/{bucket}/k", {"x-amz-sdk-checksum-algorithm": said, **more}, b"123456789")
    assert (response.status, response.code) == (400, "InvalidRequest")


def test_delete_objects_requires_a_digest(raw, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k")
    document = b"<Delete><Object><Key>k</Key></Object></Delete>"
    response = raw("POST", f"/{bucket}?delete", body=document)
    assert (response.status, response.code) == (400, "InvalidRequest")
    digest = base64.b64encode(hashlib.md5(document).digest()).decode()
    assert raw("POST", f"/{bucket}?delete", {"Content-MD5": digest}, document).status == 200
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


class TestContentMd5:
    def test_a_correct_md5_is_accepted(self, s3, bucket):
        digest = base64.b64encode(hashlib.md5(b"bar").digest()).decode()
        assert status(s3.put_object(Bucket=bucket, Key="k", Body=b"bar", ContentMD5=digest)) == 200

    def test_a_wrong_md5_is_refused(self, s3, bucket):
        with refused(400, "BadDigest"):
            s3.put_object(Bucket=bucket, Key="k", Body=b"bar", ContentMD5="rL0Y20xC+Fzt72VPzMSk2A==")

    @pytest.mark.parametrize("value", ["", "YWJyYWNhZGFicmE=", "not base64", "\x07"])
    def test_a_malformed_md5_is_refused(self, raw, bucket, value):
        response = raw("PUT", f"/{bucket}/k", {"Content-MD5": value}, b"bar")
        assert (response.status, response.code) == (400, "InvalidDigest")


class TestPayloadHash:
    def test_a_wrong_hash_is_refused(self, raw, s3, bucket):
        response = raw("PUT", f"/{bucket}/k", {"x-amz-content-sha256": hashlib.sha256(b"other").hexdigest()}, b"bar")
        assert response.code in ("XAmzContentSHA256Mismatch",) and response.status == 400
        with refused(404):
            s3.head_object(Bucket=bucket, Key="k")

    @pytest.mark.parametrize("path", ["", "?acl", "?tagging", "/k", "/k?tagging"])
    def test_a_wrong_hash_is_refused_for_a_put_without_a_body(self, raw, bucket, path):
        response = raw("PUT", f"/{bucket}{path}", {"x-amz-content-sha256": hashlib.sha256(b"other").hexdigest()})
        assert (response.status, response.code) == (400, "XAmzContentSHA256Mismatch")

    @pytest.mark.parametrize(
        "kind", ["STREAMING-AWS4-HMAC-SHA256-PAYLOAD", "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "STREAMING-X"]
    )
    @pytest.mark.parametrize("path", ["", "?acl", "?tagging", "/k?tagging"])
    def test_documents_in_signed_chunks_are_refused(self, raw, bucket, path, kind):
        response = raw(
            "PUT",
            f"/{bucket}{path}",
            {"x-amz-content-sha256": kind, "x-amz-decoded-content-length": "3"},
            b"3\r\nabc\r\n0\r\n\r\n",
        )
        assert response.status in (400, 403) and response.code in ("InvalidArgument", "InvalidRequest"), response.body

    def test_a_malformed_hash_is_refused(self, raw, bucket):
        response = raw("PUT", f"/{bucket}/k", {"x-amz-content-sha256": "nonsense"}, b"bar")
        assert (response.status, response.code) == (400, "InvalidArgument")

    @pytest.mark.parametrize("method", ["GET", "HEAD", "DELETE"])
    def test_a_wrong_hash_is_refused_for_get_head_and_delete(self, raw, s3, bucket, method):
        s3.put_object(Bucket=bucket, Key="k", Body=b"bar")
        assert raw(method, f"/{bucket}/k", {"x-amz-content-sha256": hashlib.sha256(b"other").hexdigest()}).status == 400

    def test_an_unsigned_payload_is_accepted(self, raw, bucket):
        assert raw("PUT", f"/{bucket}/k", {"x-amz-content-sha256": "UNSIGNED-PAYLOAD"}, b"bar").status == 200
