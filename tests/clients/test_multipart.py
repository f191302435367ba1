"""Multipart uploads: sizes, order, replaced parts, copied parts, listings, and repeated completion."""

import base64
import hashlib

import pytest
from conftest import MIB, body, fresh_name, headers, refused, status

PART = 5 * MIB


@pytest.fixture
def upload(s3, bucket):
    return Upload(s3, bucket, "k")


class Upload:
    def __init__(self, s3, bucket, key, **more):
        self.s3, self.named = s3, dict(Bucket=bucket, Key=key)
        self.id = s3.create_multipart_upload(**self.named, **more)["UploadId"]
        self.named["UploadId"] = self.id
        self.parts = []

    def part(self, number, data, **more):
        response = self.s3.upload_part(**self.named, PartNumber=number, Body=data, **more)
        self.parts.append({"PartNumber": number, "ETag": response["ETag"]})
        return response

    def complete(self, parts=None, **more):
        return self.s3.complete_multipart_upload(
            **self.named, MultipartUpload={"Parts": self.parts if parts is None else parts}, **more
        )


def etag_of(*parts):
    return f'"{hashlib.md5(b"".join(hashlib.md5(part).digest() for part in parts)).hexdigest()}-{len(parts)}"'


def test_parts_become_one_object(s3, bucket):
    upload = Upload(s3, bucket, "k", ContentType="text/x", Metadata={"a": "b"}, Tagging="t=1", CacheControl="no-cache")
    data = [b"a" * PART, b"b" * PART, b"tail"]
    for number, part in enumerate(data, 1):
        assert upload.part(number, part)["ETag"] == f'"{hashlib.md5(part).hexdigest()}"'
    response = upload.complete()
    assert (response["ETag"], response["Bucket"], response["Key"]) == (etag_of(*data), bucket, "k") and response[
        "Location"
    ].endswith(f"/{bucket}/k")
    got = s3.get_object(Bucket=bucket, Key="k")
    assert body(got) == b"".join(data) and got["ETag"] == etag_of(*data)
    assert (got["ContentType"], got["Metadata"], got["TagCount"], got["CacheControl"]) == (
        "text/x",
        {"a": "b"},
        1,
        "no-cache",
    )
    assert s3.list_objects_v2(Bucket=bucket)["Contents"][0]["ETag"] == etag_of(*data)
    assert body(s3.get_object(Bucket=bucket, Key="k", Range=f"bytes={PART - 2}-{PART + 1}")) == b"aabb"


def test_an_incomplete_upload_is_not_visible(s3, bucket, upload):
    upload.part(1, b"x")
    with refused(404, "NoSuchKey"):
        s3.get_object(Bucket=bucket, Key="k")


def test_a_single_part_may_be_small(upload):
    upload.part(1, b"x")
    assert upload.complete()["ETag"] == etag_of(b"x")


def test_an_object_may_have_the_content_type_multipart_form_data(s3, bucket):
    upload = Upload(s3, bucket, "k", ContentType="multipart/form-data; boundary=x")
    upload.part(1, b"x")
    upload.complete()
    assert s3.head_object(Bucket=bucket, Key="k")["ContentType"] == "multipart/form-data; boundary=x"


def test_only_the_last_part_may_be_small(upload):
    upload.part(1, b"small")
    upload.part(2, b"x" * PART)
    with refused(400, "EntityTooSmall"):
        upload.complete()


def test_complete_without_parts_is_refused(raw, upload):
    with refused(400, "MalformedXML"):
        upload.complete([])
    response = raw(
        "POST",
        f"/{upload.named['Bucket']}/k?uploadId={upload.id}",
        body=b"<CompleteMultipartUpload></CompleteMultipartUpload>",
    )
    assert (response.status, response.code) == (400, "MalformedXML")


def test_complete_with_a_missing_part_is_refused(upload):
    upload.part(1, b"x")
    with refused(400, "InvalidPart"):
        upload.complete([{"PartNumber": 9999, "ETag": upload.parts[0]["ETag"]}])


@pytest.mark.parametrize("part", [b"<PartNumber>1</PartNumber>", b"<ETag>a</ETag>"])
def test_complete_requires_number_and_etag_of_each_part(raw, upload, part):
    document = b"<CompleteMultipartUpload><Part>" + part + b"</Part></CompleteMultipartUpload>"
    response = raw("POST", f"/{upload.named['Bucket']}/k?uploadId={upload.id}", body=document)
    assert (response.status, response.code) == (400, "MalformedXML")


def test_a_part_needs_a_number(raw, upload):
    response = raw("PUT", f"/{upload.named['Bucket']}/k?uploadId={upload.id}", body=b"x")
    assert (response.status, response.code) == (405, "MethodNotAllowed")


def test_complete_with_a_wrong_etag_is_refused(upload):
    upload.part(1, b"x")
    with refused(400, "InvalidPart"):
        upload.complete([{"PartNumber": 1, "ETag": '"ffffffffffffffffffffffffffffffff"'}])


def test_complete_requires_ascending_part_numbers(upload):
    upload.part(1, b"x" * PART)
    upload.part(2, b"y")
    with refused(400, "InvalidPartOrder"):
        upload.complete(upload.parts[::-1])


def test_part_numbers_may_have_gaps(s3, bucket, upload):
    upload.part(10000, b"tail")
    upload.part(3, b"x" * PART)
    upload.complete(upload.parts[::-1])
    assert s3.head_object(Bucket=bucket, Key="k")["ContentLength"] == PART + 4


def test_a_part_sent_again_replaces_the_first(s3, bucket, upload):
    upload.part(1, b"one")
    upload.part(1, b"two")
    with refused(400, "InvalidPart"):
        upload.complete(upload.parts[:1])
    upload.complete(upload.parts[1:])
    assert body(s3.get_object(Bucket=bucket, Key="k")) == b"two"


def test_parts_not_listed_in_complete_are_dropped(s3, bucket, upload):
    upload.part(1, b"one")
    upload.part(2, b"two")
    upload.complete(upload.parts[:1])
    assert body(s3.get_object(Bucket=bucket, Key="k")) == b"one"


def test_etags_without_quotes_are_accepted(upload):
    upload.part(1, b"x")
    upload.complete([{"PartNumber": 1, "ETag": upload.parts[0]["ETag"].strip('"')}])


@pytest.mark.parametrize("number", [0, 10001, -1])
def test_part_numbers_are_limited(upload, number):
    with refused(400, "InvalidArgument"):
        upload.part(number, b"x")


def test_an_invalid_part_number_is_refused(raw, upload):
    response = raw("PUT", f"/{upload.named['Bucket']}/k?partNumber=one&uploadId={upload.id}", body=b"x")
    assert (response.status, response.code) == (400, "InvalidArgument")


def test_an_unknown_upload_is_reported(s3, bucket):
    named = dict(Bucket=bucket, Key="k", UploadId="nonsense")
    with refused(404, "NoSuchUpload"):
        s3.upload_part(**named, PartNumber=1, Body=b"x")
    with refused(404, "NoSuchUpload"):
        s3.complete_multipart_upload(**named, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": "x"}]})
    with refused(404, "NoSuchUpload"):
        s3.abort_multipart_upload(**named)
    with refused(404, "NoSuchUpload"):
        s3.list_parts(**named)


def test_an_upload_belongs_to_its_key(s3, bucket, upload):
    with refused(404, "NoSuchUpload"):
        s3.upload_part(Bucket=bucket, Key="other", UploadId=upload.id, PartNumber=1, Body=b"x")


def test_anonymous_clients_cannot_create_uploads(s3, anonymous, bucket):
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    anonymous.put_object(Bucket=bucket, Key="k", Body=b"x")
    with refused(403, "AccessDenied"):
        anonymous.create_multipart_upload(Bucket=bucket, Key="k")


def test_an_aborted_upload_is_gone(s3, bucket, upload):
    upload.part(1, b"x")
    assert status(s3.abort_multipart_upload(**upload.named)) == 204
    for operation in (
        lambda: upload.part(2, b"y"),
        upload.complete,
        lambda: s3.list_parts(**upload.named),
        lambda: s3.abort_multipart_upload(**upload.named),
    ):
        with refused(404, "NoSuchUpload"):
            operation()
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)


def test_a_repeated_complete_gets_the_same_response(s3, bucket, upload):
    upload.part(1, b"x")
    first, second = upload.complete(), upload.complete()
    assert first["ETag"] == second["ETag"] and body(s3.get_object(Bucket=bucket, Key="k")) == b"x"


def test_a_multipart_object_is_a_new_version(s3, versioned):
    s3.put_object(Bucket=versioned, Key="k", Body=b"old")
    upload = Upload(s3, versioned, "k")
    upload.part(1, b"new")
    version = upload.complete()["VersionId"]
    assert s3.list_object_versions(Bucket=versioned)["Versions"][0]["VersionId"] == version


def test_a_multipart_object_replaces_an_object(s3, bucket, upload):
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    upload.part(1, b"new")
    assert body(s3.get_object(Bucket=bucket, Key="k")) == b"old"
    upload.complete()
    assert body(s3.get_object(Bucket=bucket, Key="k")) == b"new"


@pytest.fixture(scope="module")
def parted(s3):
    name = fresh_name()
    s3.create_bucket(Bucket=name)
    upload = Upload(s3, name, "k", ChecksumAlgorithm="CRC32C")
    for number, data in ((1, b"a" * PART), (2, b"tail")):
        response = upload.part(number, data, ChecksumAlgorithm="CRC32C")
        upload.parts[-1]["ChecksumCRC32C"] = response["ChecksumCRC32C"]
    upload.complete()
    s3.put_object(Bucket=name, Key="plain", Body=b"plain")
    return name


class TestReads:
    def test_a_part_is_read_by_its_number(self, s3, parted):
        first = s3.get_object(Bucket=parted, Key="k", PartNumber=1)
        assert (status(first), first["ContentLength"], first["PartsCount"], first["ContentRange"]) == (
            206,
            PART,
            2,
            f"bytes 0-{PART - 1}/{PART + 4}",
        )
        second = s3.get_object(Bucket=parted, Key="k", PartNumber=2)
        assert body(second) == b"tail" and second["ContentRange"] == f"bytes {PART}-{PART + 3}/{PART + 4}"
        head = s3.head_object(Bucket=parted, Key="k", PartNumber=2)
        assert (head["ContentLength"], head["PartsCount"]) == (4, 2)

    def test_a_part_number_beyond_the_last_is_refused(self, s3, parted):
        with refused(416, "InvalidPartNumber"):
            s3.get_object(Bucket=parted, Key="k", PartNumber=3)
        with refused(416):
            s3.head_object(Bucket=parted, Key="k", PartNumber=3)

    def test_an_object_without_parts_has_part_1(self, s3, parted):
        got = s3.get_object(Bucket=parted, Key="plain", PartNumber=1)
        assert (status(got), body(got)) == (206, b"plain") and "PartsCount" not in got
        with refused(416, "InvalidPartNumber"):
            s3.get_object(Bucket=parted, Key="plain", PartNumber=2)

    @pytest.mark.parametrize("number", ["0", "10001", "x"])
    def test_an_invalid_part_number_is_refused(self, raw, parted, number):
        response = raw("GET", f"/{parted}/k?partNumber={number}")
        assert (response.status, response.code) == (400, "InvalidArgument")

    def test_a_part_number_together_with_a_range_is_refused(self, s3, parted):
        with refused(400, "InvalidRequest"):
            s3.get_object(Bucket=parted, Key="k", PartNumber=1, Range="bytes=0-1")

    def test_object_attributes(self, s3, parted):
        wanted = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"]
        response = s3.get_object_attributes(Bucket=parted, Key="k", ObjectAttributes=wanted)
        assert (
            response["ObjectSize"] == PART + 4
            and response["StorageClass"] == "STANDARD"
            and response["ETag"].endswith("-2")
        )
        assert response["Checksum"]["ChecksumType"] == "COMPOSITE" and "-" not in response["Checksum"]["ChecksumCRC32C"]
        parts = response["ObjectParts"]
        assert parts["TotalPartsCount"] == 2 and [part["Size"] for part in parts["Parts"]] == [PART, 4]
        page = s3.get_object_attributes(Bucket=parted, Key="k", ObjectAttributes=["ObjectParts"], MaxParts=1)[
            "ObjectParts"
        ]
        assert page["IsTruncated"] and page["NextPartNumberMarker"] == 1 and page["MaxParts"] == 1
        with refused(400, "InvalidArgument"):
            s3.get_object_attributes(Bucket=parted, Key="k", ObjectAttributes=["ObjectParts"], PartNumberMarker=-1)
        page = s3.get_object_attributes(Bucket=parted, Key="k", ObjectAttributes=["ObjectParts"], PartNumberMarker=1)[
            "ObjectParts"
        ]
        assert [part["PartNumber"] for part in page["Parts"]] == [2] and not page["IsTruncated"]

    def test_part_checksums_are_returned_for_composite_checksums(self, s3, bucket):
        for kind in ("COMPOSITE", "FULL_OBJECT"):
            upload = Upload(s3, bucket, kind, ChecksumAlgorithm="CRC32", ChecksumType=kind)
            for number, data in ((1, b"a" * PART), (2, b"tail")):
                checksum = upload.part(number, data)["ChecksumCRC32"]
                upload.parts[-1]["ChecksumCRC32"] = checksum
            upload.complete()
            head = s3.head_object(Bucket=bucket, Key=kind, PartNumber=2, ChecksumMode="ENABLED")
            assert ("ChecksumCRC32" in head) == (kind == "COMPOSITE")
            parts = s3.get_object_attributes(Bucket=bucket, Key=kind, ObjectAttributes=["ObjectParts"])["ObjectParts"]
            assert parts["TotalPartsCount"] == 2 and ("Parts" in parts) == (kind == "COMPOSITE")

    def test_only_requested_attributes_are_returned(self, s3, parted):
        response = s3.get_object_attributes(Bucket=parted, Key="plain", ObjectAttributes=["ObjectSize"])
        assert response["ObjectSize"] == 5 and not {"ETag", "Checksum", "ObjectParts", "StorageClass"} & set(response)
        assert "ObjectParts" not in s3.get_object_attributes(
            Bucket=parted, Key="plain", ObjectAttributes=["ObjectParts"]
        )

    def test_attributes_must_be_named(self, raw, parted):
        assert raw("GET", f"/{parted}/k?attributes").status == 400
        response = raw("GET", f"/{parted}/k?attributes", {"x-amz-object-attributes": "Nonsense"})
        assert (response.status, response.code) == (400, "InvalidArgument")

    def test_attributes_of_a_missing_object(self, s3, parted):
        with refused(404, "NoSuchKey"):
            s3.get_object_attributes(Bucket=parted, Key="nothing", ObjectAttributes=["ETag"])


class TestCopiedParts:
    def test_whole_objects_and_ranges(self, s3, bucket, upload):
        data = bytes(range(256)) * (PART // 256)
        s3.put_object(Bucket=bucket, Key="source", Body=data)
        first = s3.upload_part_copy(**upload.named, PartNumber=1, CopySource=f"{bucket}/source")
        second = s3.upload_part_copy(
            **upload.named, PartNumber=2, CopySource={"Bucket": bucket, "Key": "source"}, CopySourceRange="bytes=10-19"
        )
        parts = [
            {"PartNumber": number, "ETag": response["CopyPartResult"]["ETag"]}
            for number, response in ((1, first), (2, second))
        ]
        assert (
            parts[1]["ETag"] == f'"{hashlib.md5(data[10:20]).hexdigest()}"'
            and "LastModified" in second["CopyPartResult"]
        )
        upload.complete(parts)
        assert body(s3.get_object(Bucket=bucket, Key="k")) == data + data[10:20]

    def test_versions_are_copied(self, s3, versioned):
        old = s3.put_object(Bucket=versioned, Key="source", Body=b"old")["VersionId"]
        s3.put_object(Bucket=versioned, Key="source", Body=b"new")
        upload = Upload(s3, versioned, "k")
        response = s3.upload_part_copy(
            **upload.named, PartNumber=1, CopySource={"Bucket": versioned, "Key": "source", "VersionId": old}
        )
        assert response["CopySourceVersionId"] == old
        upload.complete([{"PartNumber": 1, "ETag": response["CopyPartResult"]["ETag"]}])
        assert body(s3.get_object(Bucket=versioned, Key="k")) == b"old"

    def test_keys_with_special_characters_are_copied(self, s3, bucket, upload):
        for number, key in enumerate([" ", "ü/é", "a?versionId=x", "a+b%20c", "_"], 1):
            s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
            s3.upload_part_copy(**upload.named, PartNumber=number, CopySource={"Bucket": bucket, "Key": key})

    @pytest.mark.parametrize(
        "requested, code",
        [
            ("bytes=0-100", "InvalidArgument"),
            ("bytes=5-2", "InvalidArgument"),
            ("bytes=0-", "InvalidArgument"),
            ("bytes=-5", "InvalidArgument"),
            ("0-2", "InvalidArgument"),
            ("bytes=a-b", "InvalidArgument"),
            ("bytes=0-1,2-3", "InvalidArgument"),
            ("bytes=10-12", "InvalidArgument"),
        ],
    )
    def test_invalid_ranges_are_refused(self, s3, bucket, upload, requested, code):
        s3.put_object(Bucket=bucket, Key="source", Body=b"0123456789")
        with pytest.raises(s3.exceptions.ClientError) as caught:
            s3.upload_part_copy(**upload.named, PartNumber=1, CopySource=f"{bucket}/source", CopySourceRange=requested)
        seen = (status(caught.value.response), caught.value.response["Error"]["Code"])
        assert seen in [(400, code), (416, "InvalidRange")]

    def test_a_missing_source_is_reported(self, s3, bucket, upload):
        with refused(404, "NoSuchKey"):
            s3.upload_part_copy(**upload.named, PartNumber=1, CopySource=f"{bucket}/nothing")
        with refused(404, "NoSuchBucket"):
            s3.upload_part_copy(**upload.named, PartNumber=1, CopySource="no-such-bucket-at-all/nothing")

    def test_conditions_on_the_source(self, s3, bucket, upload):
        etag = s3.put_object(Bucket=bucket, Key="source", Body=b"x")["ETag"]
        call = dict(**upload.named, PartNumber=1, CopySource=f"{bucket}/source")
        s3.upload_part_copy(**call, CopySourceIfMatch=etag)
        with refused(412, "PreconditionFailed"):
            s3.upload_part_copy(**call, CopySourceIfNoneMatch=etag)

    def test_an_object_of_another_account_is_not_copied(self, s3, bob, bucket):
        s3.put_object(Bucket=bucket, Key="source", Body=b"x")
        own = fresh_name()
        bob.create_bucket(Bucket=own)
        upload = Upload(bob, own, "k")
        with refused(403, "AccessDenied"):
            bob.upload_part_copy(**upload.named, PartNumber=1, CopySource=f"{bucket}/source")


class TestLists:
    def test_parts_are_listed(self, s3, upload):
        for number in (1, 2, 3, 7):
            upload.part(number, str(number).encode())
        response = s3.list_parts(**upload.named)
        assert [part["PartNumber"] for part in response["Parts"]] == [1, 2, 3, 7] and not response["IsTruncated"]
        assert (
            response["Parts"][0]["Size"] == 1
            and response["Parts"][0]["ETag"] == upload.parts[0]["ETag"]
            and "LastModified" in response["Parts"][0]
        )
        assert (response["PartNumberMarker"], response["NextPartNumberMarker"]) == (0, 7)
        assert (
            response["Initiator"]["ID"] == response["Owner"]["ID"] == "ann" and response["StorageClass"] == "STANDARD"
        )
        page = s3.list_parts(**upload.named, MaxParts=2)
        assert (
            [part["PartNumber"] for part in page["Parts"]] == [1, 2]
            and page["IsTruncated"]
            and page["NextPartNumberMarker"] == 2
        )
        page = s3.list_parts(**upload.named, MaxParts=2, PartNumberMarker=2)
        assert [part["PartNumber"] for part in page["Parts"]] == [3, 7] and not page["IsTruncated"]

    def test_a_page_past_the_last_part_has_no_next_marker(self, s3, upload):
        """Some clients, such as the AWS SDK for JavaScript, request further pages until a response has no marker."""
        assert "NextPartNumberMarker" not in s3.list_parts(**upload.named)
        upload.part(1, b"x")
        page = s3.list_parts(**upload.named, PartNumberMarker=1)
        assert "Parts" not in page and "NextPartNumberMarker" not in page and page["PartNumberMarker"] == 1

    @pytest.mark.parametrize("query", ["max-parts=-1", "max-parts=x", "part-number-marker=x"])
    def test_invalid_page_parameters_are_refused(self, raw, upload, query):
        response = raw("GET", f"/{upload.named['Bucket']}/k?uploadId={upload.id}&{query}")
        assert (response.status, response.code) == (400, "InvalidArgument")

    def test_uploads_are_listed(self, s3, bucket):
        ids = {key: [Upload(s3, bucket, key).id for _ in range(2)] for key in ("a", "b/1", "b/2")}
        response = s3.list_multipart_uploads(Bucket=bucket)
        assert [entry["Key"] for entry in response["Uploads"]] == ["a", "a", "b/1", "b/1", "b/2", "b/2"]
        assert {entry["UploadId"] for entry in response["Uploads"]} == {
            upload for each in ids.values() for upload in each
        }
        entry = response["Uploads"][0]
        assert (
            entry["Owner"]["ID"] == "ann"
            and entry["Initiator"]["ID"] == "ann"
            and entry["StorageClass"] == "STANDARD"
            and entry["Initiated"]
        )
        seen, at = [], {}
        for _ in range(10):
            page = s3.list_multipart_uploads(Bucket=bucket, MaxUploads=1, **at)
            seen += [entry["UploadId"] for entry in page["Uploads"]]
            if not page["IsTruncated"]:
                break
            at = {"KeyMarker": page["NextKeyMarker"], "UploadIdMarker": page["NextUploadIdMarker"]}
        assert seen == [entry["UploadId"] for entry in response["Uploads"]]

    def test_uploads_by_prefix_and_delimiter(self, s3, bucket):
        for key in ("a", "b/1", "b/2", "c"):
            Upload(s3, bucket, key)
        response = s3.list_multipart_uploads(Bucket=bucket, Delimiter="/")
        assert [entry["Key"] for entry in response["Uploads"]] == ["a", "c"] and response["CommonPrefixes"] == [
            {"Prefix": "b/"}
        ]
        response = s3.list_multipart_uploads(Bucket=bucket, Prefix="b/")
        assert [entry["Key"] for entry in response["Uploads"]] == ["b/1", "b/2"] and response["Prefix"] == "b/"
        response = s3.list_multipart_uploads(Bucket=bucket, KeyMarker="a")
        assert [entry["Key"] for entry in response["Uploads"]] == ["b/1", "b/2", "c"]

    def test_uploads_of_a_key_are_listed_by_start_time(self, s3, bucket):
        ids = [Upload(s3, bucket, "k").id for _ in range(5)]
        assert [entry["UploadId"] for entry in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == ids
        page = s3.list_multipart_uploads(Bucket=bucket, KeyMarker="k", UploadIdMarker=ids[1])
        assert [entry["UploadId"] for entry in page["Uploads"]] == ids[2:]

    def test_uploads_show_their_initiator(self, s3, bob, bucket):
        s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
        upload = Upload(bob, bucket, "of-bob")
        Upload(s3, bucket, "of-ann")
        uploads = s3.list_multipart_uploads(Bucket=bucket)["Uploads"]
        assert [(entry["Owner"]["ID"], entry["Initiator"]["ID"]) for entry in uploads] == [
            ("ann", "ann"),
            ("bob", "bob"),
        ]
        assert s3.list_parts(**upload.named)["Owner"] == {"ID": "bob", "DisplayName": "bob"}

    def test_the_abort_date_is_listed(self, s3, bucket):
        rule = {
            "ID": "r",
            "Status": "Enabled",
            "Filter": {"Prefix": ""},
            "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 3},
        }
        s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
        made = s3.create_multipart_upload(Bucket=bucket, Key="k")
        listed = s3.list_parts(Bucket=bucket, Key="k", UploadId=made["UploadId"])
        assert (listed["AbortRuleId"], listed["AbortDate"]) == ("r", made["AbortDate"]) and made["AbortRuleId"] == "r"

    def test_an_empty_list_of_uploads(self, s3, bucket):
        response = s3.list_multipart_uploads(Bucket=bucket)
        assert "Uploads" not in response and response["IsTruncated"] is False and response["MaxUploads"] == 1000


class TestChecksums:
    @pytest.mark.parametrize(
        "algorithm, kind",
        [
            ("CRC32", "COMPOSITE"),
            ("CRC32C", "COMPOSITE"),
            ("SHA1", "COMPOSITE"),
            ("SHA256", "COMPOSITE"),
            ("CRC32", "FULL_OBJECT"),
            ("CRC32C", "FULL_OBJECT"),
            ("CRC64NVME", "FULL_OBJECT"),
        ],
    )
    def test_checksums_of_parts_and_of_the_object(self, s3, bucket, algorithm, kind):
        name = f"Checksum{algorithm}"
        response = s3.create_multipart_upload(Bucket=bucket, Key="k", ChecksumAlgorithm=algorithm, ChecksumType=kind)
        assert (response["ChecksumAlgorithm"], response["ChecksumType"]) == (algorithm, kind)
        named, parts, data = dict(Bucket=bucket, Key="k", UploadId=response["UploadId"]), [], [b"a" * PART, b"b"]
        for number, part in enumerate(data, 1):
            sent = s3.upload_part(**named, PartNumber=number, Body=part, ChecksumAlgorithm=algorithm)
            parts.append({"PartNumber": number, "ETag": sent["ETag"], name: sent[name]})
        listed = s3.list_parts(**named)
        assert (listed["ChecksumAlgorithm"], listed["ChecksumType"]) == (algorithm, kind) and listed["Parts"][0][
            name
        ] == parts[0][name]
        done = s3.complete_multipart_upload(**named, MultipartUpload={"Parts": parts}, ChecksumType=kind)
        assert done["ChecksumType"] == kind and done[name].endswith("-2") == (kind == "COMPOSITE")
        head = s3.head_object(Bucket=bucket, Key="k", ChecksumMode="ENABLED")
        assert (head[name], head["ChecksumType"]) == (done[name], kind)
        if kind == "FULL_OBJECT":
            s3.put_object(Bucket=bucket, Key="whole", Body=b"".join(data), ChecksumAlgorithm=algorithm)
            assert s3.head_object(Bucket=bucket, Key="whole", ChecksumMode="ENABLED")[name] == done[name]

    @pytest.mark.parametrize(
        "algorithm, kind", [("SHA1", "FULL_OBJECT"), ("SHA256", "FULL_OBJECT"), ("CRC64NVME", "COMPOSITE")]
    )
    def test_unsupported_checksum_types_are_refused(self, s3, bucket, algorithm, kind):
        with refused(400, "InvalidRequest"):
            s3.create_multipart_upload(Bucket=bucket, Key="k", ChecksumAlgorithm=algorithm, ChecksumType=kind)

    def test_a_part_with_a_wrong_checksum_is_refused(self, s3, bucket):
        upload = Upload(s3, bucket, "k", ChecksumAlgorithm="SHA256")
        with refused(400, "BadDigest"):
            upload.part(1, b"x", ChecksumSHA256="AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=")

    def test_complete_with_a_wrong_checksum_is_refused(self, s3, bucket):
        upload = Upload(s3, bucket, "k", ChecksumAlgorithm="SHA256")
        upload.part(1, b"x", ChecksumAlgorithm="SHA256")
        with refused(400, "InvalidPart"):
            upload.complete([{**upload.parts[0], "ChecksumSHA256": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="}])

    @pytest.mark.parametrize("algorithm", [None, "CRC32"])
    def test_complete_is_refused_if_it_names_a_checksum_that_the_part_does_not_have(self, s3, bucket, algorithm):
        upload = Upload(s3, bucket, "k", **({"ChecksumAlgorithm": algorithm} if algorithm else {}))
        crc32, part = upload.part(1, b"x", ChecksumAlgorithm="CRC32")["ChecksumCRC32"], upload.parts[0]
        for digest in (hashlib.sha256(b"x").digest(), bytes(32)):
            with refused(400, "BadDigest"):
                upload.complete([{**part, "ChecksumSHA256": base64.b64encode(digest).decode()}])
        upload.complete([{**part, "ChecksumCRC32": crc32}])

    @pytest.mark.parametrize(
        "algorithm, kind, refusal",
        [
            ("SHA256", "COMPOSITE", True),
            ("CRC32", "COMPOSITE", True),
            ("CRC32", "FULL_OBJECT", False),
            ("CRC64NVME", "FULL_OBJECT", False),
        ],
    )
    def test_complete_requires_part_checksums_only_for_the_composite_type(self, s3, bucket, algorithm, kind, refusal):
        upload = Upload(s3, bucket, "k", ChecksumAlgorithm=algorithm, ChecksumType=kind)
        upload.part(1, b"x", ChecksumAlgorithm=algorithm)
        bare = [{"PartNumber": 1, "ETag": upload.parts[0]["ETag"]}]
        if not refusal:
            assert upload.complete(bare)["ChecksumType"] == kind
            return
        with refused(400, "InvalidRequest"):
            upload.complete(bare)

    def test_several_checksums_are_refused(self, raw, s3, bucket):
        upload = Upload(s3, bucket, "k")
        etag = upload.part(1, b"123456789")["ETag"].strip('"')
        part = f"<PartNumber>1</PartNumber><ETag>{etag}</ETag><ChecksumCRC32>y/Q5Jg==</ChecksumCRC32>"
        document = "<CompleteMultipartUpload><Part>{}</Part></CompleteMultipartUpload>"
        path, false = f"/{bucket}/k?uploadId={upload.id}", "<ChecksumCRC32C>AAAAAA==</ChecksumCRC32C>"
        response = raw("POST", path, body=document.format(part + false).encode())
        assert (response.status, response.code, response.text("ArgumentValue")) == (
            400,
            "InvalidArgument",
            "CRC32:y/Q5Jg==;CRC32C:AAAAAA==;",
        )
        response = raw(
            "POST",
            path,
            {"x-amz-checksum-crc32": "y/Q5Jg==", "x-amz-checksum-crc32c": "AAAAAA=="},
            document.format(part).encode(),
        )
        assert (response.status, response.code) == (400, "InvalidRequest")
        assert (
            raw("POST", path, {"x-amz-mp-object-size": "-1"}, document.format(part).encode()).code == "InvalidRequest"
        )
        assert raw("POST", path, body=document.format(part).encode()).status == 200

    def test_checksum_names_are_case_insensitive(self, raw, bucket):
        response = raw(
            "POST", f"/{bucket}/k?uploads", {"x-amz-checksum-algorithm": "crc32c", "x-amz-checksum-type": "full_Object"}
        )
        seen = response.headers
        assert (response.status, seen["x-amz-checksum-algorithm"], seen["x-amz-checksum-type"]) == (
            200,
            "CRC32C",
            "FULL_OBJECT",
        )

    def test_a_part_with_another_algorithm_is_refused(self, s3, bucket):
        upload = Upload(s3, bucket, "k", ChecksumAlgorithm="SHA256")
        with refused(400, "InvalidRequest"):
            upload.part(1, b"x", ChecksumAlgorithm="CRC32C")

    def test_complete_checks_the_announced_size(self, s3, bucket, upload):
        upload.part(1, b"12345")
        with refused(400, "InvalidRequest"):
            upload.complete(MpuObjectSize=6)
        upload.complete(MpuObjectSize=5)


@pytest.mark.parametrize(
    "document",
    [
        b"",
        b"nonsense",
        b"<CompleteMultipartUpload><Part><PartNumber>x</PartNumber></Part></CompleteMultipartUpload>",
        b"<CompleteMultipartUpload><Part><ETag>a</ETag></Part></CompleteMultipartUpload>",
        b"<Other/>",
        b"<!DOCTYPE a [<!ENTITY b 'c'>]><CompleteMultipartUpload>&b;</CompleteMultipartUpload>",
    ],
)
def test_a_malformed_complete_is_refused(raw, upload, document):
    upload.part(1, b"x")
    response = raw("POST", f"/{upload.named['Bucket']}/k?uploadId={upload.id}", body=document)
    assert response.status == 400 and response.code in ("MalformedXML", "InvalidRequest", "InvalidPart"), response.body
