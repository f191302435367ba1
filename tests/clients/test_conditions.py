"""Conditions on reads and writes, and their precedence."""

import datetime
import http.client
import urllib.parse

import pytest
from conftest import MIB, body, headers, refused, status

PAST = datetime.datetime(2000, 1, 1, tzinfo=datetime.timezone.utc)
LATER = datetime.datetime(2100, 1, 1, tzinfo=datetime.timezone.utc)
OTHER = '"00000000000000000000000000000000"'


@pytest.fixture
def etag(s3, bucket):
    return s3.put_object(Bucket=bucket, Key="k", Body=b"bytes", CacheControl="no-cache")["ETag"]


def given(etag, **conditions):
    return {name: etag if value == "same" else value for name, value in conditions.items()}


READS = [
    (dict(IfMatch="same"), 200),
    (dict(IfMatch=OTHER), 412),
    (dict(IfMatch="*"), 200),
    (dict(IfNoneMatch="same"), 304),
    (dict(IfNoneMatch=OTHER), 200),
    (dict(IfNoneMatch="*"), 304),
    (dict(IfModifiedSince=PAST), 200),
    (dict(IfUnmodifiedSince=PAST), 412),
    (dict(IfUnmodifiedSince=LATER), 200),
    (dict(IfModifiedSince=LATER), 200),  # a date in the future is ignored
    # A condition on the ETag takes precedence over a condition on the date.
    (dict(IfMatch="same", IfUnmodifiedSince=PAST), 200),
    (dict(IfMatch=OTHER, IfUnmodifiedSince=LATER), 412),
    (dict(IfNoneMatch="same", IfModifiedSince=PAST), 304),
    (dict(IfNoneMatch=OTHER, IfModifiedSince=PAST), 200),
    # 412 takes precedence over 304.
    (dict(IfMatch=OTHER, IfNoneMatch="same"), 412),
    (dict(IfMatch="same", IfNoneMatch="same"), 304),
]


@pytest.mark.parametrize("conditions, wanted", READS)
def test_conditional_reads(s3, bucket, etag, conditions, wanted):
    conditions = given(etag, **conditions)
    if wanted == 200:
        assert body(s3.get_object(Bucket=bucket, Key="k", **conditions)) == b"bytes"
        assert status(s3.head_object(Bucket=bucket, Key="k", **conditions)) == 200
        return
    with refused(wanted, "PreconditionFailed" if wanted == 412 else None) as caught:
        s3.get_object(Bucket=bucket, Key="k", **conditions)
    if wanted == 304:
        assert headers(caught.value.response)["etag"] == etag
    with refused(wanted):
        s3.head_object(Bucket=bucket, Key="k", **conditions)


def test_an_unmodified_object_gives_304(s3, bucket, etag):
    when = s3.head_object(Bucket=bucket, Key="k")["LastModified"]
    with refused(304):
        s3.get_object(Bucket=bucket, Key="k", IfModifiedSince=when)
    assert status(s3.get_object(Bucket=bucket, Key="k", IfUnmodifiedSince=when)) == 200


def test_etags_without_quotes_are_accepted(s3, bucket, etag):
    assert status(s3.get_object(Bucket=bucket, Key="k", IfMatch=etag.strip('"'))) == 200
    with refused(304):
        s3.get_object(Bucket=bucket, Key="k", IfNoneMatch=etag.strip('"'))


def test_a_failed_condition_is_named(raw, bucket, etag):
    response = raw("GET", f"/{bucket}/k", {"If-Match": OTHER})
    assert (response.status, response.code, response.text("Condition")) == (412, "PreconditionFailed", "If-Match")
    response = raw("GET", f"/{bucket}/k", {"If-Unmodified-Since": "Sat, 01 Jan 2000 00:00:00 GMT"})
    assert (response.status, response.text("Condition")) == (412, "If-Unmodified-Since")


def test_a_304_has_no_body(raw, bucket, etag):
    response = raw("GET", f"/{bucket}/k", {"If-None-Match": etag})
    assert (response.status, response.body, response.headers["etag"]) == (304, b"", etag)


def test_conditional_reads_of_a_missing_object(s3, bucket):
    with refused(404, "NoSuchKey"):
        s3.get_object(Bucket=bucket, Key="k", IfMatch=OTHER)
    with refused(404, "NoSuchKey"):
        s3.get_object(Bucket=bucket, Key="k", IfNoneMatch="*")


def test_a_conditional_read_of_a_range(s3, bucket, etag):
    assert body(s3.get_object(Bucket=bucket, Key="k", Range="bytes=1-2", IfMatch=etag)) == b"yt"
    with refused(412, "PreconditionFailed"):
        s3.get_object(Bucket=bucket, Key="k", Range="bytes=100-", IfMatch=OTHER)


class TestPut:
    def test_if_none_match_refuses_to_overwrite(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k", Body=b"1", IfNoneMatch="*")
        with refused(412, "PreconditionFailed"):
            s3.put_object(Bucket=bucket, Key="k", Body=b"2", IfNoneMatch="*")
        assert body(s3.get_object(Bucket=bucket, Key="k")) == b"1"
        s3.delete_object(Bucket=bucket, Key="k")
        s3.put_object(Bucket=bucket, Key="k", Body=b"3", IfNoneMatch="*")

    def test_if_match_requires_the_expected_object(self, s3, bucket, etag):
        with refused(412, "PreconditionFailed"):
            s3.put_object(Bucket=bucket, Key="k", Body=b"2", IfMatch=OTHER)
        s3.put_object(Bucket=bucket, Key="k", Body=b"2", IfMatch=etag)
        with refused(412, "PreconditionFailed"):
            s3.put_object(Bucket=bucket, Key="k", Body=b"3", IfMatch=etag)
        assert body(s3.get_object(Bucket=bucket, Key="k")) == b"2"

    def test_if_match_on_a_missing_object_fails(self, s3, bucket):
        with refused(404, "NoSuchKey"):
            s3.put_object(Bucket=bucket, Key="k", Body=b"2", IfMatch=OTHER)

    @pytest.mark.parametrize("condition", ["*", "same"])
    def test_an_object_deleted_during_the_upload_fails_the_condition(self, clients, s3, bucket, etag, condition):
        def pieces():
            yield b"a" * MIB
            s3.delete_object(Bucket=bucket, Key="k")
            yield b"a" * MIB

        condition = etag if condition == "same" else condition
        url = s3.generate_presigned_url("put_object", Params={"Bucket": bucket, "Key": "k", "IfMatch": condition})
        target, sent = urllib.parse.urlsplit(url), {"If-Match": condition, "Content-Length": str(2 * MIB)}
        connection = http.client.HTTPConnection(target.hostname, target.port, timeout=60)
        connection.request("PUT", f"{target.path}?{target.query}", pieces(), sent)
        response = connection.getresponse()
        assert response.status == 404 and b"<Code>NoSuchKey</Code>" in response.read()
        connection.close()

    def test_if_none_match_accepts_only_a_star(self, s3, bucket):
        with refused(501, "NotImplemented"):
            s3.put_object(Bucket=bucket, Key="k", Body=b"2", IfNoneMatch=OTHER)

    def test_both_conditions_together_are_refused(self, s3, bucket, etag):
        with refused(501, "NotImplemented"):
            s3.put_object(Bucket=bucket, Key="k", Body=b"2", IfMatch=etag, IfNoneMatch="*")

    def test_a_delete_marker_counts_as_missing(self, s3, versioned):
        etag = s3.put_object(Bucket=versioned, Key="k", Body=b"1")["ETag"]
        s3.delete_object(Bucket=versioned, Key="k")
        with refused(404, "NoSuchKey"):
            s3.put_object(Bucket=versioned, Key="k", Body=b"2", IfMatch=etag)
        s3.put_object(Bucket=versioned, Key="k", Body=b"2", IfNoneMatch="*")
        with refused(412, "PreconditionFailed"):
            s3.put_object(Bucket=versioned, Key="k", Body=b"2", IfNoneMatch="*")


class TestDelete:
    def test_delete_by_etag(self, s3, bucket, etag):
        with refused(412, "PreconditionFailed"):
            s3.delete_object(Bucket=bucket, Key="k", IfMatch=OTHER)
        assert status(s3.delete_object(Bucket=bucket, Key="k", IfMatch=etag)) == 204

    @pytest.mark.parametrize("condition", ["*", OTHER])
    def test_a_conditional_delete_of_a_missing_object_fails(self, s3, bucket, condition):
        with refused(404, "NoSuchKey"):
            s3.delete_object(Bucket=bucket, Key="none", IfMatch=condition)
        response = s3.delete_objects(
            Bucket=bucket, Delete={"Objects": [{"Key": "none", "ETag": condition}, {"Key": "other"}]}
        )
        assert ([error["Code"] for error in response["Errors"]], [gone["Key"] for gone in response["Deleted"]]) == (
            ["NoSuchKey"],
            ["other"],
        )

    def test_a_conditional_delete_of_a_delete_marker_fails(self, s3, versioned):
        etag = s3.put_object(Bucket=versioned, Key="k", Body=b"1")["ETag"]
        s3.delete_object(Bucket=versioned, Key="k")
        for condition in ("*", etag):
            with refused(404, "NoSuchKey"):
                s3.delete_object(Bucket=versioned, Key="k", IfMatch=condition)
        assert len(s3.list_object_versions(Bucket=versioned)["DeleteMarkers"]) == 1

    def test_delete_by_size_and_time(self, raw, s3, bucket, etag):
        when = headers(s3.head_object(Bucket=bucket, Key="k"))["last-modified"]
        for wrong in (
            {"x-amz-if-match-size": "6"},
            {"x-amz-if-match-last-modified-time": "Sat, 01 Jan 2000 00:00:00 GMT"},
            {"If-Match": etag, "x-amz-if-match-size": "6"},
        ):
            assert raw("DELETE", f"/{bucket}/k", wrong).code == "PreconditionFailed"
        assert (
            raw(
                "DELETE",
                f"/{bucket}/k",
                {"If-Match": etag, "x-amz-if-match-size": "5", "x-amz-if-match-last-modified-time": when},
            ).status
            == 204
        )
        # The object no longer exists, so the size condition is ignored.
        assert raw("DELETE", f"/{bucket}/k", {"x-amz-if-match-size": "6"}).status == 204

    def test_a_star_matches_any_object(self, s3, bucket, etag):
        assert status(s3.delete_object(Bucket=bucket, Key="k", IfMatch="*")) == 204
        with refused(404):
            s3.head_object(Bucket=bucket, Key="k")


class TestComplete:
    def complete(self, s3, bucket, meanwhile=lambda: None, **conditions):
        upload = s3.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
        meanwhile()
        part = s3.upload_part(Bucket=bucket, Key="k", UploadId=upload, PartNumber=1, Body=b"part")
        parts = {"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}
        return s3.complete_multipart_upload(
            Bucket=bucket, Key="k", UploadId=upload, MultipartUpload=parts, **conditions
        )

    def test_if_none_match_refuses_to_overwrite(self, s3, bucket):
        self.complete(s3, bucket, IfNoneMatch="*")
        with refused(412, "PreconditionFailed"):
            self.complete(s3, bucket, IfNoneMatch="*")

    def test_if_match_requires_the_expected_object(self, s3, bucket, etag):
        with refused(412, "PreconditionFailed"):
            self.complete(s3, bucket, IfMatch=OTHER)
        self.complete(s3, bucket, IfMatch=etag)

    def test_if_match_on_a_missing_object_fails(self, s3, bucket):
        with refused(404, "NoSuchKey"):
            self.complete(s3, bucket, IfMatch=OTHER)

    def test_a_key_changed_during_the_upload_conflicts(self, s3, bucket, etag):
        # In the first two cases, the condition holds when the upload completes. The request still fails, because the
        # object was overwritten or deleted after the upload began.
        with refused(409, "ConditionalRequestConflict"):
            self.complete(s3, bucket, lambda: s3.put_object(Bucket=bucket, Key="k", Body=b"bytes"), IfMatch=etag)
        with refused(409, "ConditionalRequestConflict"):
            self.complete(s3, bucket, lambda: s3.delete_object(Bucket=bucket, Key="k"), IfNoneMatch="*")
        with refused(412, "PreconditionFailed"):
            self.complete(s3, bucket, lambda: s3.put_object(Bucket=bucket, Key="k"), IfNoneMatch="*")
        self.complete(s3, bucket, lambda: s3.put_object(Bucket=bucket, Key="k"))


class TestCopy:
    CASES = [
        (dict(CopySourceIfMatch="same"), True),
        (dict(CopySourceIfMatch=OTHER), False),
        (dict(CopySourceIfNoneMatch="same"), False),
        (dict(CopySourceIfNoneMatch=OTHER), True),
        (dict(CopySourceIfModifiedSince=PAST), True),
        (dict(CopySourceIfUnmodifiedSince=PAST), False),
        (dict(CopySourceIfModifiedSince=LATER), True),
        (dict(CopySourceIfMatch="same", CopySourceIfUnmodifiedSince=PAST), True),
        (dict(CopySourceIfNoneMatch="same", CopySourceIfModifiedSince=PAST), False),
    ]

    @pytest.mark.parametrize("conditions, taken", CASES)
    def test_conditions_on_the_source(self, s3, bucket, etag, conditions, taken):
        call = dict(Bucket=bucket, Key="copy", CopySource={"Bucket": bucket, "Key": "k"}, **given(etag, **conditions))
        if taken:
            assert s3.copy_object(**call)["CopyObjectResult"]["ETag"] == etag
        else:
            with refused(412, "PreconditionFailed"):
                s3.copy_object(**call)

    def test_conditions_on_the_destination(self, s3, bucket, etag):
        call = dict(Bucket=bucket, Key="copy", CopySource={"Bucket": bucket, "Key": "k"})
        s3.copy_object(**call, IfNoneMatch="*")
        with refused(412, "PreconditionFailed"):
            s3.copy_object(**call, IfNoneMatch="*")
        s3.copy_object(**call, IfMatch=etag)
        with refused(412, "PreconditionFailed"):
            s3.copy_object(**call, IfMatch=OTHER)
