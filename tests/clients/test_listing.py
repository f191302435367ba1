"""Listings: order, prefixes, delimiters, markers, pages, encodings."""

import pytest
from conftest import fresh_name, refused, status

KEYS = ["asdf", "boo/bar", "boo/baz/xyzzy", "cquux/thud", "cquux/bla"]


@pytest.fixture(scope="module")
def filled(s3):
    made = {}

    def fill(*keys):
        if keys not in made:
            name = fresh_name()
            s3.create_bucket(Bucket=name)
            for key in keys:
                s3.put_object(Bucket=name, Key=key, Body=b"x")
            made[keys] = name
        return made[keys]

    return fill


def keys(response):
    return [entry["Key"] for entry in response.get("Contents", [])]


def prefixes(response):
    return [entry["Prefix"] for entry in response.get("CommonPrefixes", [])]


@pytest.fixture(params=["list_objects", "list_objects_v2"])
def listed(s3, request):
    return getattr(s3, request.param)


def test_times_have_a_resolution_of_seconds(raw, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k")
    upload = s3.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
    s3.upload_part(Bucket=bucket, Key="k", UploadId=upload, PartNumber=1, Body=b"x")
    for path, name in (
        (f"/{bucket}", "LastModified"),
        (f"/{bucket}?list-type=2", "LastModified"),
        (f"/{bucket}?versions", "LastModified"),
        (f"/{bucket}?uploads", "Initiated"),
        (f"/{bucket}/k?uploadId={upload}", "LastModified"),
        ("/", "CreationDate"),
    ):
        assert raw("GET", path).text(name).endswith(".000Z"), path


def test_an_empty_bucket(listed, bucket):
    response = listed(Bucket=bucket)
    assert (
        keys(response) == []
        and response["IsTruncated"] is False
        and response["Name"] == bucket
        and response["MaxKeys"] == 1000
    )


def test_keys_are_in_byte_order(listed, filled):
    names = ["a", "B", "é", "z", "a/b", "a-b", "日本", "\U0001f600", "\uff5e"]
    assert keys(listed(Bucket=filled(*names))) == sorted(names, key=str.encode)


@pytest.mark.parametrize(
    "prefix, delimiter, wanted, common",
    [
        ("", "/", ["asdf"], ["boo/", "cquux/"]),
        ("boo/", "/", ["boo/bar"], ["boo/baz/"]),
        ("boo", "/", [], ["boo/"]),
        ("boo/b", "", ["boo/bar", "boo/baz/xyzzy"], []),
        ("", "z/", ["asdf", "boo/bar", "cquux/bla", "cquux/thud"], ["boo/baz/"]),
        ("", "uu", ["asdf", "boo/bar", "boo/baz/xyzzy"], ["cquu"]),
        ("", "none", sorted(KEYS), []),
        ("", "\n", sorted(KEYS), []),
        ("\x0a", "/", [], []),
        ("nothing", "/", [], []),
        ("asdf", "/", ["asdf"], []),
    ],
)
def test_prefixes_and_delimiters(listed, filled, prefix, delimiter, wanted, common):
    response = listed(Bucket=filled(*KEYS), Prefix=prefix, Delimiter=delimiter)
    assert (keys(response), prefixes(response)) == (wanted, common)
    assert response.get("Prefix", "") in (prefix, "%0A") and response.get("Delimiter", "") == delimiter


@pytest.mark.parametrize("delimiter", ["%", " ", ".", "\x0a", "\x07", "ü"])
def test_delimiters_may_be_any_text(listed, filled, delimiter):
    names = [f"b{delimiter}ar", f"b{delimiter}az", f"c{delimiter}ab", "foo"]
    response = listed(Bucket=filled(*names), Delimiter=delimiter)
    assert (keys(response), prefixes(response)) == (["foo"], [f"b{delimiter}", f"c{delimiter}"])


def test_a_delimiter_within_the_prefix_is_ignored(listed, filled):
    response = listed(Bucket=filled("a/b/c", "a/b/d/e"), Prefix="a/b/", Delimiter="/")
    assert (keys(response), prefixes(response)) == (["a/b/c"], ["a/b/d/"])


def test_a_key_equal_to_the_prefix_is_listed(listed, filled):
    response = listed(Bucket=filled("a/", "a/b"), Prefix="a/", Delimiter="/")
    assert (keys(response), prefixes(response)) == (["a/", "a/b"], [])


@pytest.mark.parametrize("value", ["abc", "-1", "1.5"])
@pytest.mark.parametrize("form", ["", "list-type=2&"])
def test_invalid_page_sizes_are_refused(raw, filled, form, value):
    response = raw("GET", f"/{filled(*KEYS)}?{form}max-keys={value}")
    assert (response.status, response.code) == (400, "InvalidArgument")


def test_an_empty_page_size_is_accepted_or_refused_with_400(raw, filled):
    assert raw("GET", f"/{filled(*KEYS)}?max-keys=").status in (200, 400)


def test_a_page_of_zero_keys_is_empty(listed, filled):
    response = listed(Bucket=filled(*KEYS), MaxKeys=0)
    assert keys(response) == [] and response["IsTruncated"] is False and response["MaxKeys"] == 0


def test_a_page_has_at_most_a_thousand_keys(listed, filled):
    response = listed(Bucket=filled(*KEYS), MaxKeys=2_000_000)
    assert keys(response) == sorted(KEYS) and response["MaxKeys"] == 1000


def test_more_than_a_thousand_keys(s3, bucket):
    import concurrent.futures

    names = [f"{n:04}" for n in range(1005)]
    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda key: s3.put_object(Bucket=bucket, Key=key), names))
    first = s3.list_objects_v2(Bucket=bucket)
    assert len(first["Contents"]) == first["KeyCount"] == 1000 and first["IsTruncated"]
    seen = [
        entry["Key"]
        for page in s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, PaginationConfig={"PageSize": 300})
        for entry in page["Contents"]
    ]
    assert seen == names


class TestV1:
    def test_a_listing_starts_after_its_marker(self, s3, filled):
        name = filled(*KEYS)
        response = s3.list_objects(Bucket=name, Marker="boo/bar")
        assert keys(response) == ["boo/baz/xyzzy", "cquux/bla", "cquux/thud"] and response["Marker"] == "boo/bar"
        assert keys(s3.list_objects(Bucket=name, Marker="b")) == sorted(KEYS)[1:]
        assert keys(s3.list_objects(Bucket=name, Marker="zzz")) == []
        assert keys(s3.list_objects(Bucket=name, Marker="")) == sorted(KEYS)

    def test_pages_continue(self, s3, filled):
        name = filled(*KEYS)
        first = s3.list_objects(Bucket=name, MaxKeys=2)
        assert keys(first) == ["asdf", "boo/bar"] and first["IsTruncated"]
        # S3 returns NextMarker only if the request has a delimiter.
        assert "NextMarker" not in first
        second = s3.list_objects(Bucket=name, MaxKeys=2, Marker="boo/bar")
        assert keys(second) == ["boo/baz/xyzzy", "cquux/bla"]

    def test_pages_with_a_delimiter(self, s3, filled):
        name = filled(*KEYS)
        first = s3.list_objects(Bucket=name, Delimiter="/", MaxKeys=1)
        assert (keys(first), prefixes(first), first["NextMarker"]) == (["asdf"], [], "asdf")
        second = s3.list_objects(Bucket=name, Delimiter="/", MaxKeys=1, Marker="asdf")
        assert (keys(second), prefixes(second), second["NextMarker"]) == ([], ["boo/"], "boo/")
        third = s3.list_objects(Bucket=name, Delimiter="/", MaxKeys=1, Marker="boo/")
        assert (keys(third), prefixes(third), third["IsTruncated"]) == ([], ["cquux/"], False)
        assert "NextMarker" not in third

    def test_a_marker_inside_a_common_prefix(self, s3, filled):
        response = s3.list_objects(Bucket=filled(*KEYS), Delimiter="/", Marker="boo/bar")
        assert prefixes(response) == ["boo/", "cquux/"] or prefixes(response) == ["cquux/"]

    def test_owners_are_listed(self, s3, filled):
        entry = s3.list_objects(Bucket=filled(*KEYS))["Contents"][0]
        assert entry["Owner"]["ID"] == "ann" and entry["Size"] == 1 and entry["StorageClass"] == "STANDARD"
        assert entry["ETag"] == '"9dd4e461268c8034f5c8564e155c67a6"'


class TestV2:
    def test_start_after(self, s3, filled):
        name = filled(*KEYS)
        response = s3.list_objects_v2(Bucket=name, StartAfter="boo/bar")
        assert keys(response) == ["boo/baz/xyzzy", "cquux/bla", "cquux/thud"] and response["StartAfter"] == "boo/bar"
        assert keys(s3.list_objects_v2(Bucket=name, StartAfter="zzz")) == []

    def test_pages_continue(self, s3, filled):
        name, seen, token = filled(*KEYS), [], {}
        for count in (2, 2, 1):
            response = s3.list_objects_v2(Bucket=name, MaxKeys=2, **token)
            assert response["KeyCount"] == count
            if token:
                assert response["ContinuationToken"] == token["ContinuationToken"]
            token = {"ContinuationToken": response.get("NextContinuationToken")}
            seen += keys(response)
        assert seen == sorted(KEYS) and token["ContinuationToken"] is None

    def test_a_token_takes_precedence_over_start_after(self, s3, filled):
        name = filled(*KEYS)
        first = s3.list_objects_v2(Bucket=name, MaxKeys=1, StartAfter="asdf")
        second = s3.list_objects_v2(
            Bucket=name, MaxKeys=1, StartAfter="asdf", ContinuationToken=first["NextContinuationToken"]
        )
        assert keys(second) == ["boo/baz/xyzzy"]

    def test_common_prefixes_count_towards_the_page(self, s3, filled):
        name = filled(*KEYS)
        first = s3.list_objects_v2(Bucket=name, Delimiter="/", MaxKeys=2)
        assert (keys(first), prefixes(first), first["KeyCount"]) == (["asdf"], ["boo/"], 2)
        second = s3.list_objects_v2(
            Bucket=name, Delimiter="/", MaxKeys=2, ContinuationToken=first["NextContinuationToken"]
        )
        assert (keys(second), prefixes(second), second["IsTruncated"]) == ([], ["cquux/"], False)

    def test_owners_are_listed_only_on_request(self, s3, filled):
        name = filled(*KEYS)
        assert "Owner" not in s3.list_objects_v2(Bucket=name)["Contents"][0]
        assert s3.list_objects_v2(Bucket=name, FetchOwner=True)["Contents"][0]["Owner"]["ID"] == "ann"

    @pytest.mark.parametrize("token", ["%21not-base64%21", "bm9uc2Vuc2U"])
    def test_invalid_tokens_are_refused(self, raw, filled, token):
        response = raw("GET", f"/{filled(*KEYS)}?list-type=2&continuation-token={token}")
        assert (response.status, response.code) == (400, "InvalidArgument")

    def test_checksum_algorithms_are_listed(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x", ChecksumAlgorithm="SHA256")
        entry = s3.list_objects_v2(Bucket=bucket)["Contents"][0]
        assert entry["ChecksumAlgorithm"] == ["SHA256"] and entry["ChecksumType"] == "FULL_OBJECT"


class TestEncoding:
    def test_url_encoding(self, raw, filled):
        name = filled("a b/c+d", "a b/%", "ü/\x01")
        for form in ("", "list-type=2&"):
            response = raw("GET", f"/{name}?{form}encoding-type=url&prefix=a%20b%2F")
            text = response.body.decode()
            assert (
                "<EncodingType>url</EncodingType>" in text
                and "<Key>a+b/c%2Bd</Key>" in text
                and "<Key>a+b/%25</Key>" in text
            )
            assert "<Prefix>a+b/</Prefix>" in text
            response = raw("GET", f"/{name}?{form}encoding-type=url&delimiter=%2F")
            assert "<Prefix>%C3%BC/</Prefix>" in response.body.decode()

    @pytest.mark.parametrize("form", ["", "list-type=2&", "versions&", "uploads&"])
    def test_an_unknown_encoding_is_refused(self, raw, filled, form):
        response = raw("GET", f"/{filled(*KEYS)}?{form}encoding-type=base64")
        assert (response.status, response.code) == (400, "InvalidArgument")

    def test_control_characters_in_keys_are_preserved_in_xml(self, raw, filled):
        response = raw("GET", f"/{filled('plain', 'tab' + chr(9), 'nl' + chr(10))}")
        assert response.status == 200 and keys_of(response) == ["nl\n", "plain", "tab\t"]


def keys_of(response):
    import xml.etree.ElementTree as ElementTree

    return [element.text for element in ElementTree.fromstring(response.body).iter() if element.tag.endswith("}Key")]


class TestAnonymous:
    @pytest.mark.parametrize("operation", ["list_objects", "list_objects_v2", "list_object_versions"])
    def test_a_private_bucket_is_not_listed(self, anonymous, bucket, operation):
        with refused(403, "AccessDenied"):
            getattr(anonymous, operation)(Bucket=bucket)

    @pytest.mark.parametrize("operation", ["list_objects", "list_objects_v2"])
    def test_a_public_bucket_is_listed(self, s3, anonymous, bucket, operation):
        s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
        s3.put_object(Bucket=bucket, Key="k")
        assert keys(getattr(anonymous, operation)(Bucket=bucket)) == ["k"]
