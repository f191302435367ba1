"""Contents of responses: the details in error responses, the order of XML elements, and unsupported S3 features."""

import xml.etree.ElementTree as ElementTree

import pytest
from conftest import body, headers, refused, status


def elements(response, *names):
    return tuple(response.text(name) for name in names)


class TestErrors:
    @pytest.fixture
    def known(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k", Body=b"0123456789")
        return bucket

    @pytest.mark.parametrize(
        "path, name, value",
        [
            ("/{}/k?versionId=no-version", "versionId", "no-version"),
            ("/{}/k?tagging&versionId=a%26b", "versionId", "a&b"),
            ("/{}/k?partNumber=0", "partNumber", "0"),
            ("/{}?encoding-type=base64", "encoding-type", "base64"),
            ("/{}?max-keys=-1", "max-keys", "-1"),
            ("/{}?list-type=2&continuation-token=x", "continuation-token", None),
        ],
    )
    def test_a_wrong_argument_is_named(self, raw, known, path, name, value):
        response = raw("GET", path.format(known))
        assert (response.status, *elements(response, "Code", "ArgumentName", "ArgumentValue")) == (
            400,
            "InvalidArgument",
            name,
            value,
        )

    def test_a_wrong_header_is_named(self, raw, known):
        response = raw(
            "PUT", f"/{known}/copy", {"x-amz-copy-source": f"{known}/k", "x-amz-metadata-directive": "MAYBE"}
        )
        assert elements(response, "Message", "ArgumentName", "ArgumentValue") == (
            "Unknown metadata directive.",
            "x-amz-metadata-directive",
            "MAYBE",
        )
        response = raw("PUT", f"/{known}/k", {"If-None-Match": '"etag"'}, b"x")
        assert (response.status, *elements(response, "Code", "Header")) == (501, "NotImplemented", "If-None-Match")

    def test_a_range_beyond_the_object_is_described(self, raw, known):
        response = raw("GET", f"/{known}/k", {"Range": "bytes=10-20"})
        assert elements(response, "Code", "RangeRequested", "ActualObjectSize") == ("InvalidRange", "bytes=10-20", "10")

    def test_a_missing_part_is_named(self, raw, known):
        response = raw("GET", f"/{known}/k?partNumber=7")
        assert elements(response, "Code", "PartNumberRequested", "ActualPartCount") == ("InvalidPartNumber", "7", "1")

    def test_invalid_parts_are_described(self, raw, s3, known):
        upload = s3.create_multipart_upload(Bucket=known, Key="parts")["UploadId"]
        etags = [
            s3.upload_part(Bucket=known, Key="parts", UploadId=upload, PartNumber=number, Body=b"small")["ETag"].strip(
                '"'
            )
            for number in (2, 3)
        ]

        def refusal(*parts):
            listed = "".join(
                f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>" for number, etag in parts
            )
            document = f"<CompleteMultipartUpload>{listed}</CompleteMultipartUpload>"
            return raw("POST", f"/{known}/parts?uploadId={upload}", body=document.encode())

        response = refusal((2, etags[0]), (3, etags[1]))
        returned = elements(response, "Code", "ProposedSize", "MinSizeAllowed", "PartNumber", "ETag")
        assert returned == ("EntityTooSmall", "5", "5242880", "2", etags[0])
        assert elements(refusal((9, "abc")), "Code", "UploadId", "PartNumber", "ETag") == (
            "InvalidPart",
            upload,
            "9",
            "abc",
        )
        assert elements(refusal((3, etags[1]), (2, etags[0])), "Code", "UploadId") == ("InvalidPartOrder", upload)

    def test_restore_is_refused_for_objects_that_are_not_archived(self, s3, known):
        with refused(403, "InvalidObjectState"):
            s3.restore_object(Bucket=known, Key="k", RestoreRequest={"Days": 1})
        with refused(404, "NoSuchKey"):
            s3.restore_object(Bucket=known, Key="nothing", RestoreRequest={"Days": 1})
        s3.put_object(Bucket=known, Key="archived", StorageClass="GLACIER")
        s3.restore_object(Bucket=known, Key="archived", RestoreRequest={"Days": 1})
        with refused(400, "InvalidArgument"):
            s3.restore_object(Bucket=known, Key="archived", RestoreRequest={"Days": 0})
        with refused(501, "NotImplemented"):
            s3.restore_object(Bucket=known, Key="archived", RestoreRequest={"Type": "SELECT"})

    def test_an_invalid_tag_is_named(self, raw, known):
        document = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b&amp;c</Value></Tag></TagSet></Tagging>"
        response = raw("PUT", f"/{known}/k?tagging", body=document)
        assert elements(response, "Code", "TagKey", "TagValue") == ("InvalidTag", "a", "b&c")
        assert raw("PUT", f"/{known}/k", {"x-amz-tagging": "=b"}, b"x").code == "InvalidArgument"

    def test_a_delete_marker_is_described(self, raw, s3, versioned):
        marker = s3.delete_object(Bucket=versioned, Key="k")["VersionId"]
        response = raw("GET", f"/{versioned}/k?versionId={marker}")
        assert elements(response, "Code", "Method", "ResourceType") == ("MethodNotAllowed", "GET", "DeleteMarker")

    def test_details_are_not_sent_as_headers(self, raw, known):
        for method in ("GET", "HEAD"):
            response = raw(method, f"/{known}/k?versionId=no-version")
            assert response.status == 400 and not [name for name in response.headers if "detail" in name]


MISPLACED = {"x-amz-copy-source": "bucket/key"}


@pytest.mark.parametrize(
    "method, path, named, code, message",
    [
        ("GET", "/k?uploads", {}, "InvalidRequest", "Key is not expected for the GET method ?uploads subresource"),
        ("GET", "/k?versions", {}, "InvalidRequest", "There is no such thing as the ?versions sub-resource for a key"),
        ("GET", "/k", MISPLACED, "InvalidArgument", "You can only specify a copy source header for copy requests."),
        ("DELETE", "/k", MISPLACED, "InvalidArgument", "You can only specify a copy source header for copy requests."),
        (
            "GET",
            "?start-after=a",
            {},
            "InvalidArgument",
            "startAfter only supported in REST.GET.BUCKET with list-type=2",
        ),
        (
            "GET",
            "?continuation-token=a",
            {},
            "InvalidArgument",
            "continuation-token only supported in REST.GET.BUCKET with list-type=2",
        ),
        ("PUT", "/k?partNumber=1", {}, "InvalidArgument", "This operation does not accept partNumber without uploadId"),
        (
            "POST",
            "/k?uploads",
            {"x-amz-checksum-type": "other"},
            "InvalidRequest",
            "Value for x-amz-checksum-type header is invalid.",
        ),
        (
            "POST",
            "/k?uploads",
            {"x-amz-checksum-algorithm": "crc32", "x-amz-checksum-type": "other"},
            "InvalidRequest",
            "Value for x-amz-checksum-type header is invalid.",
        ),
        (
            "POST",
            "/k?uploads",
            {"x-amz-checksum-algorithm": "sha1", "x-amz-checksum-type": "full_object"},
            "InvalidRequest",
            "The FULL_OBJECT checksum type cannot be used with the sha1 checksum algorithm.",
        ),
    ],
)
def test_contradictory_requests_are_refused(raw, bucket, method, path, named, code, message):
    response = raw(method, f"/{bucket}{path}", named)
    assert (response.status, response.code, response.text("Message")) == (400, code, message)


def test_versions_and_delete_markers_are_interleaved_in_a_listing(raw, s3, versioned):
    for key in "ab":
        s3.put_object(Bucket=versioned, Key=key)
        s3.delete_object(Bucket=versioned, Key=key)
        s3.put_object(Bucket=versioned, Key=key)
    document = ElementTree.fromstring(raw("GET", f"/{versioned}?versions").body)
    kinds = [element.tag.split("}")[-1] for element in document]
    assert [kind for kind in kinds if kind in ("Version", "DeleteMarker")] == ["Version", "DeleteMarker", "Version"] * 2


class TestWhatIsNotOffered:
    """Requests for an unknown sub-resource must not affect the object or the bucket itself."""

    def test_an_annotation_does_not_replace_the_object(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k", Body=b"object")
        call = dict(Bucket=bucket, Key="k", AnnotationName="note")
        for operation, more in (
            (s3.put_object_annotation, {"AnnotationPayload": b"note"}),
            (s3.get_object_annotation, {}),
            (s3.delete_object_annotation, {}),
        ):
            with refused(501, "NotImplemented"):
                operation(**call, **more)
        assert body(s3.get_object(Bucket=bucket, Key="k")) == b"object"

    @pytest.mark.parametrize("name", ["metadataConfiguration", "brandNew", "brandNew="])
    def test_deleting_a_configuration_does_not_delete_the_bucket(self, raw, s3, bucket, name):
        assert raw("DELETE", f"/{bucket}?{name}").status in (405, 501)
        assert status(s3.head_bucket(Bucket=bucket)) == 200

    def test_an_unsupported_configuration_gets_501(self, s3, bucket):
        for call, more in (
            (s3.get_bucket_abac, {}),
            (s3.put_bucket_abac, {"AbacStatus": {"Status": "Enabled"}}),
            (s3.get_bucket_metadata_configuration, {}),
        ):
            with refused(501, "NotImplemented"):
                call(Bucket=bucket, **more)

    @pytest.mark.parametrize("method", ["PUT", "DELETE"])
    def test_writes_with_an_unknown_subresource_are_refused(self, raw, s3, bucket, method):
        s3.put_object(Bucket=bucket, Key="k", Body=b"object")
        assert raw(method, f"/{bucket}/k?brandNew", body=b"x" if method == "PUT" else b"").status == 501
        assert body(s3.get_object(Bucket=bucket, Key="k")) == b"object"

    def test_unsupported_lock_headers_are_refused(self, raw, locked):
        response = raw("PUT", f"/{locked}/k", {"x-amz-object-lock-event-hold": "ON"}, b"x")
        assert (response.status, response.code) == (501, "NotImplemented")


def test_a_copy_request_with_a_body_is_refused(raw, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"object")
    response = raw("PUT", f"/{bucket}/copy", {"x-amz-copy-source": f"{bucket}/k"}, b"bytes that nobody would store")
    assert (response.status, response.code) == (400, "InvalidRequest")


def test_a_governance_bypass_without_object_lock_is_refused(s3, bucket):
    with refused(400, "InvalidArgument"):
        s3.delete_object(Bucket=bucket, Key="k", BypassGovernanceRetention=True)


@pytest.mark.parametrize("name, allowed", [("acl", "GET, PUT"), ("tagging", "GET, PUT, DELETE"), ("versions", "GET")])
def test_head_of_a_subresource_is_refused(raw, bucket, name, allowed):
    response = raw("HEAD", f"/{bucket}?{name}")
    assert (response.status, response.headers["allow"]) == (405, allowed)


@pytest.mark.parametrize("value", ['attachment; filename="Grüße.txt"', 'attachment; filename="日本語.txt"'])
def test_a_file_name_in_content_disposition_is_kept(raw, s3, bucket, value):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", ContentDisposition=value, ContentType="text/plain")
    response = raw("GET", f"/{bucket}/k")
    assert (
        response.headers["content-disposition"].encode("latin-1").decode() == value
        and response.headers["content-type"] == "text/plain"
    )
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/k")
    assert raw("HEAD", f"/{bucket}/copy").headers["content-disposition"].encode("latin-1").decode() == value


@pytest.mark.parametrize("sent", ['inline; filename="Grüße"'.encode(), 'inline; filename="Grüße"'.encode("latin-1")])
def test_a_file_name_in_latin_1_is_kept(s3, bucket, sent):
    import urllib.request

    url = s3.generate_presigned_url("put_object", Params={"Bucket": bucket, "Key": "k"})
    named = {"Content-Disposition": sent.decode("latin-1"), "Content-Type": ""}
    assert urllib.request.urlopen(urllib.request.Request(url, b"x", named, method="PUT")).status == 200
    assert (
        s3.head_object(Bucket=bucket, Key="k")["ContentDisposition"].encode("latin-1").decode()
        == 'inline; filename="Grüße"'
    )


def test_repeated_metadata_becomes_a_list(s3, bucket, cluster):
    import http.client
    import urllib.parse
    import botocore.auth
    import botocore.awsrequest
    import botocore.credentials
    from conftest import KEYS

    url = cluster.datacenters["dc-a"]["s3"] + f"/{bucket}/k"
    request = botocore.awsrequest.AWSRequest("PUT", url, headers={"x-amz-meta-a": "1"}, data=b"x")
    # Assigning to these headers adds a second value instead of replacing the first.
    request.headers["x-amz-meta-a"] = "2"
    botocore.auth.S3SigV4Auth(botocore.credentials.Credentials(*KEYS["ann"]), "s3", "dc-a").add_auth(request)
    parsed = urllib.parse.urlsplit(url)
    connection = http.client.HTTPConnection(parsed.hostname, parsed.port, timeout=30)
    connection.putrequest("PUT", parsed.path)
    for name, value in request.headers.items():
        connection.putheader(name, value)
    connection.putheader("Content-Length", "1")
    connection.endheaders(b"x")
    assert connection.getresponse().status == 200
    assert s3.head_object(Bucket=bucket, Key="k")["Metadata"] == {"a": "1,2"}


def test_an_event_hold_is_refused(raw, s3, locked):
    s3.put_object(Bucket=locked, Key="k")
    response = raw("PUT", f"/{locked}/k?retention", body=b"<Retention><EventHold>ON</EventHold></Retention>")
    assert (response.status, response.code) == (501, "NotImplemented")


def test_a_copy_names_its_missing_source(raw, bucket):
    response = raw("PUT", f"/{bucket}/copy", {"x-amz-copy-source": f"{bucket}/nothing"})
    assert elements(response, "Code", "Key") == ("NoSuchKey", "nothing")
    response = raw("PUT", f"/{bucket}/copy", {"x-amz-copy-source": "nowhere-at-all/nothing"})
    assert elements(response, "Code", "BucketName") == ("NoSuchBucket", "nowhere-at-all")
