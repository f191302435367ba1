"""Tests single objects. For any key, a read returns the written data and headers. Ranges can be read too."""

import datetime
import hashlib

import pytest
from conftest import MIB, body, fresh_name, headers, refused, status


def test_bytes_and_etag(s3, bucket):
    put = s3.put_object(Bucket=bucket, Key="k", Body=b"hello")
    assert put["ETag"] == f'"{hashlib.md5(b"hello").hexdigest()}"'
    got = s3.get_object(Bucket=bucket, Key="k")
    assert (body(got), got["ETag"], got["ContentLength"]) == (b"hello", put["ETag"], 5)
    assert got["ContentType"] == "binary/octet-stream" and got["AcceptRanges"] == "bytes"
    assert "VersionId" not in got and "StorageClass" not in got


def test_an_empty_object(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"")
    got = s3.get_object(Bucket=bucket, Key="k")
    assert (body(got), got["ContentLength"], got["ETag"]) == (b"", 0, '"d41d8cd98f00b204e9800998ecf8427e"')


def test_an_object_of_several_chunks(s3, bucket):
    data = bytes(range(256)) * (9 * MIB // 256) + b"tail"
    s3.put_object(Bucket=bucket, Key="k", Body=data)
    assert body(s3.get_object(Bucket=bucket, Key="k")) == data


def test_an_overwrite_replaces_everything(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"one", Metadata={"a": "1"}, ContentType="text/plain")
    s3.put_object(Bucket=bucket, Key="k", Body=b"two!")
    got = s3.get_object(Bucket=bucket, Key="k")
    assert (body(got), got["Metadata"], got["ContentType"]) == (b"two!", {}, "binary/octet-stream")


def test_a_missing_object_is_reported(s3, bucket):
    with refused(404, "NoSuchKey"):
        s3.get_object(Bucket=bucket, Key="k")
    with refused(404):
        s3.head_object(Bucket=bucket, Key="k")


def test_deleting_a_missing_object_succeeds(s3, bucket):
    response = s3.delete_object(Bucket=bucket, Key="nothing")
    assert status(response) == 204 and "DeleteMarker" not in response and "VersionId" not in response


def test_a_deleted_object_is_gone(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    assert status(s3.delete_object(Bucket=bucket, Key="k")) == 204
    with refused(404, "NoSuchKey"):
        s3.get_object(Bucket=bucket, Key="k")


def test_last_modified(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    got = s3.head_object(Bucket=bucket, Key="k")
    age = datetime.datetime.now(datetime.timezone.utc) - got["LastModified"]
    assert abs(age) < datetime.timedelta(minutes=1)
    listed = s3.list_objects_v2(Bucket=bucket)["Contents"][0]["LastModified"]
    assert listed == got["LastModified"]


@pytest.mark.parametrize(
    "key",
    [
        "ключ",
        "日本語/鍵",
        "emoji-😀",
        "a b",
        "a+b",
        "a%2Fb",
        "a%b",
        "//",
        "/leading",
        "trailing/",
        "a//b",
        "..",
        "../x",
        "a/./b",
        ".",
        "a?b=c",
        "a#b",
        "a&b",
        "a=b",
        "a\\b",
        "a'b",
        'a"b',
        "a<b>",
        "a|b",
        "{a}",
        "[a]",
        "~a",
        "!*()",
        "a:b",
        "a;b",
        "a@b",
        "a$b",
        "a,b",
        "\t",
        "a\nb",
        "\x01",
        "\x7f",
        "k" * 1024,
        " ",
        "é" * 500,
    ],
)
def test_keys_are_kept_unchanged(s3, bucket, key):
    s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    assert body(s3.get_object(Bucket=bucket, Key=key)) == key.encode()
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]] == [key]
    deleted = (
        s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key}]})
        if "\x01" not in key
        else s3.delete_object(Bucket=bucket, Key=key)
    )
    assert "Errors" not in deleted
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0


@pytest.mark.parametrize("key, code", [("k" * 1025, "KeyTooLongError"), ("é" * 513, "KeyTooLongError")])
def test_a_key_that_is_too_long_is_refused(s3, bucket, key, code):
    with refused(400, code):
        s3.put_object(Bucket=bucket, Key=key, Body=b"")


@pytest.mark.parametrize("path", ["a%00b", "%ff%fe", "a%zz"])
def test_a_key_that_is_not_utf8_is_refused(raw, bucket, path):
    assert raw("PUT", f"/{bucket}/{path}", body=b"x").status == 400


def test_system_headers_are_returned(s3, bucket):
    when = datetime.datetime(2035, 1, 2, 3, 4, 5, tzinfo=datetime.timezone.utc)
    system = dict(
        ContentType="text/x-test; charset=utf-8",
        CacheControl="public, max-age=14400",
        ContentDisposition='attachment; filename="a b.txt"',
        ContentEncoding="gzip",
        ContentLanguage="de, en",
        Expires=when,
        WebsiteRedirectLocation="/other",
    )
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", **system)
    for got in (s3.get_object(Bucket=bucket, Key="k"), s3.head_object(Bucket=bucket, Key="k")):
        assert {name: got[name] for name in system} == system


def test_aws_chunked_is_removed_from_content_encoding(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", ContentEncoding="aws-chunked")
    assert not s3.head_object(Bucket=bucket, Key="k").get("ContentEncoding")
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", ContentEncoding="gzip,aws-chunked")
    assert s3.head_object(Bucket=bucket, Key="k")["ContentEncoding"] == "gzip"


@pytest.mark.parametrize(
    "metadata",
    [{"one": "1", "two": "Zwei"}, {"dashed-name": "a"}, {"space": "a  b"}, {"punct": "!@#$%^&*()_+={}[]:;<>,.?/"}],
)
def test_metadata_is_returned(s3, bucket, metadata):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", Metadata=metadata)
    assert s3.head_object(Bucket=bucket, Key="k")["Metadata"] == metadata


def test_names_of_metadata_are_lower_case(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", Metadata={"Mixed-Case": "Value"})
    assert s3.head_object(Bucket=bucket, Key="k")["Metadata"] == {"mixed-case": "Value"}


def test_metadata_may_be_empty(raw, s3, bucket):
    assert raw("PUT", f"/{bucket}/k", {"x-amz-meta-empty": ""}, b"x").status == 200
    assert s3.head_object(Bucket=bucket, Key="k")["Metadata"] == {"empty": ""}


def test_metadata_in_utf8(raw, bucket):
    assert raw("PUT", f"/{bucket}/k", {"x-amz-meta-name": "Grüße"}, b"x").status == 200
    assert raw("GET", f"/{bucket}/k").status == 200


def test_metadata_up_to_two_kilobytes(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", Metadata={"a": "v" * 2047})
    with refused(400, "MetadataTooLarge"):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x", Metadata={"a": "v" * 2048})


@pytest.mark.parametrize(
    "given, returned",
    [
        ("STANDARD", None),
        ("REDUCED_REDUNDANCY", "REDUCED_REDUNDANCY"),
        ("STANDARD_IA", "STANDARD_IA"),
        ("GLACIER_IR", "GLACIER_IR"),
        ("INTELLIGENT_TIERING", "INTELLIGENT_TIERING"),
        ("ONEZONE_IA", "ONEZONE_IA"),
    ],
)
def test_storage_classes_are_returned(s3, bucket, given, returned):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", StorageClass=given)
    assert s3.head_object(Bucket=bucket, Key="k").get("StorageClass") == returned
    assert s3.list_objects_v2(Bucket=bucket)["Contents"][0]["StorageClass"] == given


def test_an_unknown_storage_class_is_refused(s3, bucket):
    with refused(400, "InvalidStorageClass"):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x", StorageClass="MADE_UP")


RANGED = b"0123456789"


@pytest.fixture(scope="module")
def ranged(s3):
    name = fresh_name()
    s3.create_bucket(Bucket=name)
    s3.put_object(Bucket=name, Key="k", Body=RANGED)
    s3.put_object(Bucket=name, Key="empty", Body=b"")
    return name


class TestRanges:
    @pytest.mark.parametrize(
        "requested, first, last",
        [
            ("bytes=0-0", 0, 0),
            ("bytes=2-4", 2, 4),
            ("bytes=5-", 5, 9),
            ("bytes=-3", 7, 9),
            ("bytes=-100", 0, 9),
            ("bytes=8-100", 8, 9),
            ("bytes=0-9", 0, 9),
        ],
    )
    def test_a_range_is_read(self, s3, ranged, requested, first, last):
        got = s3.get_object(Bucket=ranged, Key="k", Range=requested)
        assert status(got) == 206 and body(got) == RANGED[first : last + 1]
        assert got["ContentRange"] == f"bytes {first}-{last}/10" and got["ContentLength"] == last - first + 1
        assert status(s3.head_object(Bucket=ranged, Key="k", Range=requested)) == 206

    @pytest.mark.parametrize("requested", ["bytes=10-", "bytes=10-20", "bytes=100-200", "bytes=-0"])
    def test_a_range_beyond_the_end(self, s3, ranged, requested):
        with refused(416, "InvalidRange") as caught:
            s3.get_object(Bucket=ranged, Key="k", Range=requested)
        assert caught.value.response["ResponseMetadata"]["HTTPHeaders"]["content-range"] == "bytes */10"

    @pytest.mark.parametrize("requested", ["bytes=0-", "bytes=0-0", "bytes=-0"])
    def test_a_range_of_an_empty_object(self, s3, ranged, requested):
        with refused(416, "InvalidRange"):
            s3.get_object(Bucket=ranged, Key="empty", Range=requested)

    def test_a_suffix_range_of_an_empty_object(self, s3, ranged):
        got = s3.get_object(Bucket=ranged, Key="empty", Range="bytes=-1")
        assert (status(got), body(got)) == (200, b"") and "ContentRange" not in got
        assert status(s3.head_object(Bucket=ranged, Key="empty", Range="bytes=-1")) == 200

    @pytest.mark.parametrize("requested", ["bytes=5-2", "bytes=x", "lines=0-1", "bytes=0-1,3-4", "bytes", "bytes=--1"])
    def test_invalid_ranges_are_ignored(self, s3, ranged, requested):
        got = s3.get_object(Bucket=ranged, Key="k", Range=requested)
        assert status(got) == 200 and body(got) == RANGED

    def test_if_range(self, raw, s3, ranged):
        etag = s3.head_object(Bucket=ranged, Key="k")["ETag"]
        assert raw("GET", f"/{ranged}/k", {"Range": "bytes=1-2", "If-Range": etag}).status == 206
        when = headers(s3.head_object(Bucket=ranged, Key="k"))["last-modified"]
        assert raw("GET", f"/{ranged}/k", {"Range": "bytes=1-2", "If-Range": when}).body == RANGED[1:3]
        assert raw("GET", f"/{ranged}/k", {"Range": "bytes=50-", "If-Range": etag}).status == 416

    @pytest.mark.parametrize("requested", ["bytes=1-2", "bytes=50-"])
    @pytest.mark.parametrize("other", ['"other"', "Sat, 01 Jan 2000 00:00:00 GMT"])
    def test_if_range_with_another_etag_returns_the_whole_object(self, raw, ranged, requested, other):
        response = raw("GET", f"/{ranged}/k", {"Range": requested, "If-Range": other})
        assert (response.status, response.body) == (200, RANGED) and "content-range" not in response.headers


class TestResponseOverrides:
    OVERRIDES = dict(
        ResponseContentType="foo/bar",
        ResponseCacheControl="no-cache",
        ResponseContentDisposition="bla",
        ResponseContentEncoding="aaa",
        ResponseContentLanguage="esperanto",
        ResponseExpires=datetime.datetime(2035, 1, 2, 3, 4, 5, tzinfo=datetime.timezone.utc),
    )

    def test_overrides_change_the_response_and_not_the_object(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x", ContentType="text/plain")
        for got in (
            s3.get_object(Bucket=bucket, Key="k", **self.OVERRIDES),
            s3.head_object(Bucket=bucket, Key="k", **self.OVERRIDES),
        ):
            seen = headers(got)
            assert (seen["content-type"], seen["cache-control"], seen["content-disposition"]) == (
                "foo/bar",
                "no-cache",
                "bla",
            )
            assert (seen["content-encoding"], seen["content-language"]) == ("aaa", "esperanto")
            assert seen["expires"] == "Tue, 02 Jan 2035 03:04:05 GMT"
        assert s3.head_object(Bucket=bucket, Key="k")["ContentType"] == "text/plain"

    @pytest.mark.parametrize("method", ["get_object", "head_object"])
    @pytest.mark.parametrize("value", ["a\nb", "a\r\nX-Injected: b", "\x00"])
    def test_invalid_header_values_are_refused(self, s3, bucket, method, value):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x")
        with refused(400, None if method == "head_object" else "InvalidRequest"):
            getattr(s3, method)(Bucket=bucket, Key="k", ResponseContentDisposition=value)

    @pytest.mark.parametrize("method", ["GET", "HEAD"])
    def test_other_headers_cannot_be_overridden(self, raw, s3, bucket, method):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x")
        response = raw(method, f"/{bucket}/k?response-etag=a")
        assert (response.status, response.code) == (400, "InvalidArgument" if method == "GET" else None)

    def test_anonymous_clients_cannot_override_headers(self, s3, anonymous, bucket):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x", ACL="public-read")
        assert status(anonymous.get_object(Bucket=bucket, Key="k")) == 200
        with refused(400, "InvalidRequest"):
            anonymous.get_object(Bucket=bucket, Key="k", ResponseContentType="foo/bar")


class TestDeleteObjects:
    def test_each_key_has_its_result(self, s3, bucket):
        for key in "ab":
            s3.put_object(Bucket=bucket, Key=key)
        response = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in "abc"]})
        assert sorted(entry["Key"] for entry in response["Deleted"]) == ["a", "b", "c"] and "Errors" not in response
        assert "Contents" not in s3.list_objects(Bucket=bucket)

    def test_quiet_returns_only_errors(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="a")
        response = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a"}], "Quiet": True})
        assert "Deleted" not in response and "Errors" not in response

    def test_at_most_a_thousand_keys(self, s3, bucket):
        assert (
            len(s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": str(n)} for n in range(1000)]})["Deleted"])
            == 1000
        )
        with refused(400, "MalformedXML"):
            s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": str(n)} for n in range(1001)]})

    def test_a_request_without_keys_is_refused(self, raw, bucket):
        import base64

        document = b"<Delete></Delete>"
        digest = base64.b64encode(hashlib.md5(document).digest()).decode()
        response = raw("POST", f"/{bucket}?delete", {"Content-MD5": digest}, document)
        assert (response.status, response.code) == (400, "MalformedXML")

    def test_a_key_that_is_too_long_does_not_fail_the_other_keys(self, s3, bucket):
        response = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "k" * 1025}, {"Key": "b"}]})
        assert [entry["Key"] for entry in response["Deleted"]] == ["b"]
        assert response["Errors"][0]["Code"] == "KeyTooLongError"

    def test_delete_by_etag(self, s3, bucket):
        etag = s3.put_object(Bucket=bucket, Key="a", Body=b"1")["ETag"]
        s3.put_object(Bucket=bucket, Key="b", Body=b"2")
        response = s3.delete_objects(
            Bucket=bucket, Delete={"Objects": [{"Key": "a", "ETag": etag}, {"Key": "b", "ETag": etag}]}
        )
        assert [entry["Key"] for entry in response["Deleted"]] == ["a"]
        assert (response["Errors"][0]["Key"], response["Errors"][0]["Code"]) == ("b", "PreconditionFailed")

    def test_access_denied_is_reported_per_key(self, s3, bob, bucket):
        s3.put_object(Bucket=bucket, Key="a")
        response = bob.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a"}]})
        assert response["Errors"][0]["Code"] == "AccessDenied"
        assert status(s3.head_object(Bucket=bucket, Key="a")) == 200


class TestTags:
    TAGS = {"TagSet": [{"Key": "a", "Value": "1"}, {"Key": "b c", "Value": "ü +-=._:/@"}]}

    def test_tags_are_set_read_and_deleted(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k")
        assert s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == []
        assert status(s3.put_object_tagging(Bucket=bucket, Key="k", Tagging=self.TAGS)) == 200
        assert s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == self.TAGS["TagSet"]
        assert s3.head_object(Bucket=bucket, Key="k").get("TagCount", 2) == 2
        assert s3.get_object(Bucket=bucket, Key="k")["TagCount"] == 2
        assert status(s3.delete_object_tagging(Bucket=bucket, Key="k")) == 204
        assert s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == []
        assert "TagCount" not in s3.get_object(Bucket=bucket, Key="k")

    def test_tags_are_set_by_a_put(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k", Tagging="a=1&b%20c=%C3%BC&empty=&bare")
        tags = {tag["Key"]: tag["Value"] for tag in s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"]}
        assert tags == {"a": "1", "b c": "ü", "empty": "", "bare": ""}

    def test_the_number_of_tags_is_returned(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k", Tagging="a=1&b=2")
        assert (
            s3.head_object(Bucket=bucket, Key="k")["TagCount"] == s3.get_object(Bucket=bucket, Key="k")["TagCount"] == 2
        )

    def test_an_overwrite_removes_the_tags(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k", Tagging="a=1")
        s3.put_object(Bucket=bucket, Key="k")
        assert s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == []

    def test_ten_tags_of_maximum_length_are_accepted(self, s3, bucket):
        tags = [{"Key": f"{n:0128}", "Value": "v" * 256} for n in range(10)]
        s3.put_object(Bucket=bucket, Key="k")
        s3.put_object_tagging(Bucket=bucket, Key="k", Tagging={"TagSet": tags})
        assert s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == tags

    @pytest.mark.parametrize(
        "tags, code",
        [
            ([{"Key": str(n), "Value": ""} for n in range(11)], "BadRequest"),
            ([{"Key": "k" * 129, "Value": "v"}], "InvalidTag"),
            ([{"Key": "k", "Value": "v" * 257}], "InvalidTag"),
            ([{"Key": "a", "Value": "1"}, {"Key": "a", "Value": "2"}], "InvalidTag"),
            ([{"Key": "aws:a", "Value": "1"}], "InvalidTag"),
            ([{"Key": "a|b", "Value": "1"}], "InvalidTag"),
        ],
    )
    def test_invalid_tags_are_refused(self, s3, bucket, tags, code):
        s3.put_object(Bucket=bucket, Key="k")
        with refused(400, code):
            s3.put_object_tagging(Bucket=bucket, Key="k", Tagging={"TagSet": tags})
        assert s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == []

    @pytest.mark.parametrize(
        "header, code",
        [
            ("&".join(f"{n}=" for n in range(11)), "BadRequest"),
            ("a=1&a=2", "InvalidArgument"),
            ("k" * 129 + "=v", "InvalidTag"),
        ],
    )
    def test_invalid_tags_in_a_header_are_refused(self, s3, bucket, header, code):
        with refused(400, code):
            s3.put_object(Bucket=bucket, Key="k", Tagging=header)

    def test_tags_of_a_missing_object(self, s3, bucket):
        with refused(404, "NoSuchKey"):
            s3.get_object_tagging(Bucket=bucket, Key="k")
        with refused(404, "NoSuchKey"):
            s3.put_object_tagging(Bucket=bucket, Key="k", Tagging=self.TAGS)

    def test_tags_of_a_bucket_are_set_and_deleted(self, s3, bucket):
        s3.put_bucket_tagging(Bucket=bucket, Tagging=self.TAGS)
        assert s3.get_bucket_tagging(Bucket=bucket)["TagSet"] == self.TAGS["TagSet"]
        assert status(s3.delete_bucket_tagging(Bucket=bucket)) == 204
        with refused(404, "NoSuchTagSet"):
            s3.get_bucket_tagging(Bucket=bucket)

    def test_a_bucket_has_at_most_fifty_tags(self, s3, bucket):
        s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": str(n), "Value": "v"} for n in range(50)]})
        with refused(400, "InvalidTag"):
            s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": str(n), "Value": "v"} for n in range(51)]})
        with refused(400, "InvalidTag"):
            s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": "a", "Value": "v"}] * 2})
