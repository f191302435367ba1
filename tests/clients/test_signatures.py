"""Signatures: errors say what is wrong with the signature and reveal nothing else."""

import datetime
import http.client
import urllib.parse
import urllib.request

import pytest
from conftest import KEYS, body, fresh_name, refused, status


@pytest.fixture
def thing(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"bytes")
    return f"/{bucket}/k"


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
def test_a_wrong_secret_is_refused(raw, thing, method):
    response = raw(method, thing, user=("ANNANNANNANNANNANNAN", "wrong"))
    assert (response.status, response.code) == (403, "SignatureDoesNotMatch")


def test_an_unknown_key_is_refused(raw, thing):
    response = raw("GET", thing, user=("NOSUCHKEYNOSUCHKEYXX", "wrong"))
    assert (response.status, response.code) == (403, "InvalidAccessKeyId")


def test_a_refused_head_has_a_status_and_no_body(raw, thing):
    response = raw("HEAD", thing, user=("ANNANNANNANNANNANNAN", "wrong"))
    assert (response.status, response.body) == (403, b"")


def test_a_forged_authorization_header_is_refused(raw, thing, bucket):
    response = raw("GET", thing)
    assert response.status == 200
    response = raw(
        "GET",
        thing,
        after={
            "Authorization": "AWS4-HMAC-SHA256 Credential=ANNANNANNANNANNANNAN/20990101/dc-a/s3/aws4_request, SignedHeaders=host, Signature="
            + "0" * 64
        },
    )
    assert response.status in (400, 403)


def test_an_added_amz_header_is_refused(raw, thing):
    response = raw("PUT", thing, body=b"x", after={"x-amz-acl": "public-read"})
    assert (response.status, response.code) == (403, "AccessDenied")


@pytest.mark.parametrize(
    "value, statuses",
    [
        ("", (403,)),
        ("AWS4-HMAC-SHA256", (400, 403)),
        ("nonsense", (400,)),
        ("AWS AKIA", (400,)),
        ("Bearer token", (400,)),
        ("AWS4-HMAC-SHA256 Credential=a", (400, 403)),
        ("AWS4-HMAC-SHA256 Credential=a/b/c, SignedHeaders=host, Signature=x", (400, 403)),
        ("\x07", (400, 403)),
        ("Basic YTpi", (400,)),
    ],
)
def test_an_invalid_authorization_is_refused(raw, thing, value, statuses):
    response = raw("GET", thing, after={"Authorization": value})
    assert response.status in statuses and response.code in (
        "AccessDenied",
        "InvalidArgument",
        "InvalidRequest",
        "AuthorizationHeaderMalformed",
    ), response.body


@pytest.mark.parametrize(
    "scope, words",
    [
        ("{day}/dc-a/ec2/aws4_request", 'incorrect service "ec2"'),
        ("{day}/dc-a/s3/aws5_request", 'incorrect terminal "aws5_request"'),
        ("20200101/dc-a/s3/aws4_request", 'Invalid credential date "20200101"'),
        ("{day}/s3/aws4_request", "the Credential is mal-formed"),
        (None, "requires three components"),
    ],
)
def test_a_signature_for_another_scope_is_refused(raw, thing, scope, words):
    day = datetime.datetime.now(datetime.timezone.utc).strftime("%Y%m%d")
    credential = f"Credential={KEYS['ann'][0]}/{scope.format(day=day)}, " if scope else ""
    signed = "SignedHeaders=host;x-amz-content-sha256;x-amz-date"
    response = raw(
        "GET", thing, after={"Authorization": f"AWS4-HMAC-SHA256 {credential}{signed}, Signature={'0' * 64}"}
    )
    assert (response.status, response.code) == (400, "AuthorizationHeaderMalformed") and words in response.text(
        "Message"
    )


def test_anonymous_requests_are_refused(raw, thing):
    response = raw("GET", thing, drop=["Authorization"])
    assert (response.status, response.code) == (403, "AccessDenied")


def test_a_signature_without_a_date_is_refused(raw, thing):
    response = raw("GET", thing, drop=["X-Amz-Date"])
    assert (response.status, response.code) == (403, "AccessDenied")


@pytest.mark.parametrize("value", ["", "Bad Date", "\x07", "20200101", "-1"])
def test_an_invalid_date_is_refused(raw, thing, value):
    response = raw("GET", thing, after={"X-Amz-Date": value})
    assert response.status == 403, response.body


@pytest.mark.parametrize(
    "shift",
    [
        datetime.timedelta(hours=-1),
        datetime.timedelta(hours=1),
        datetime.timedelta(days=-3650),
        datetime.timedelta(days=3650),
    ],
)
def test_a_wrong_clock_is_refused(cluster, raw, thing, monkeypatch, shift):
    import botocore.auth

    moment = datetime.datetime.now(datetime.timezone.utc) + shift
    monkeypatch.setattr(botocore.auth, "get_current_datetime", lambda *_, **__: moment.replace(tzinfo=None))
    response = raw("GET", thing)
    assert (response.status, response.code) == (403, "RequestTimeTooSkewed")


def test_any_region_is_accepted(clients, thing, cluster):
    import boto3
    from botocore.config import Config

    client = boto3.client(
        "s3",
        endpoint_url=cluster.datacenters["dc-a"]["s3"],
        region_name="us-east-1",
        aws_access_key_id=KEYS["ann"][0],
        aws_secret_access_key=KEYS["ann"][1],
        config=Config(s3={"addressing_style": "path"}),
    )
    assert status(client.get_object(Bucket=thing.split("/")[1], Key="k")) == 200


class TestPresigned:
    def url(self, s3, operation="get_object", expires=100, **named):
        return s3.generate_presigned_url(operation, Params=named, ExpiresIn=expires)

    def fetch(self, url, method="GET", data=None, headers=None):
        parsed = urllib.parse.urlsplit(url)
        connection = http.client.HTTPConnection(parsed.hostname, parsed.port, timeout=30)
        connection.request(method, f"{parsed.path}?{parsed.query}", data, headers or {})
        response = connection.getresponse()
        return response.status, response.read()

    def test_get_head_put_delete(self, s3, bucket):
        assert self.fetch(self.url(s3, "put_object", Bucket=bucket, Key="a b/ü"), "PUT", b"bytes")[0] == 200
        assert self.fetch(self.url(s3, Bucket=bucket, Key="a b/ü")) == (200, b"bytes")
        assert self.fetch(self.url(s3, "head_object", Bucket=bucket, Key="a b/ü"), "HEAD") == (200, b"")
        assert self.fetch(self.url(s3, "delete_object", Bucket=bucket, Key="a b/ü"), "DELETE")[0] == 204
        assert self.fetch(self.url(s3, Bucket=bucket, Key="a b/ü"))[0] == 404

    def test_response_overrides(self, s3, thing, bucket):
        parsed = urllib.parse.urlsplit(self.url(s3, Bucket=bucket, Key="k", ResponseContentType="text/z"))
        with urllib.request.urlopen(parsed.geturl()) as response:
            assert response.headers["content-type"] == "text/z"

    def test_a_signed_content_type(self, s3, bucket):
        url = self.url(s3, "put_object", Bucket=bucket, Key="k", ContentType="text/plain")
        assert self.fetch(url, "PUT", b"x", {"Content-Type": "text/other"})[0] == 403
        assert self.fetch(url, "PUT", b"x", {"Content-Type": "text/plain"})[0] == 200

    def test_signed_metadata(self, s3, bucket):
        url = self.url(s3, "put_object", Bucket=bucket, Key="k", Metadata={"a": "1"})
        assert self.fetch(url, "PUT", b"x", {"x-amz-meta-a": "1"})[0] == 200
        assert s3.head_object(Bucket=bucket, Key="k")["Metadata"] == {"a": "1"}

    def test_headers_in_the_query_apply(self, raw, s3, bucket):
        """When the AWS SDK for JavaScript presigns a URL, it moves the headers into the query string.

        The SDK also adds the checksum of an empty body. That checksum must not cause the upload to fail.
        """
        said = "x-amz-acl=public-read&x-amz-meta-colour=dark%20blue&x-amz-storage-class=GLACIER_IR&x-amz-tagging=a%3D1%26b%3D2"
        nothing = "x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32"
        assert raw("PUT", f"/{bucket}/k?{said}&{nothing}&x-id=PutObject", body=b"bytes", presign=60).status == 200
        head = s3.head_object(Bucket=bucket, Key="k")
        assert (head["Metadata"], head["StorageClass"], head["TagCount"]) == ({"colour": "dark blue"}, "GLACIER_IR", 2)
        assert raw("GET", f"/{bucket}/k", user=None).body == b"bytes"

    def test_conditions_in_the_query_apply(self, raw, s3, bucket):
        etag = s3.put_object(Bucket=bucket, Key="k", Body=b"first")["ETag"]
        for condition in ("If-None-Match=*", "if-none-match=%2A", "If-Match=%22other%22"):
            # The headers in `own` are added after signing, so they must not override the signed condition.
            for own in ({}, {"If-None-Match": '"other"'}, {"If-Match": etag}):
                response = raw("PUT", f"/{bucket}/k?{condition}", body=b"second", presign=60, after=own)
                assert response.status in (400, 412, 501), (condition, own, response.body)
                assert body(s3.get_object(Bucket=bucket, Key="k")) == b"first", (condition, own)
        assert raw("PUT", f"/{bucket}/k?If-None-Match=*", body=b"second", presign=60).code == "PreconditionFailed"
        assert raw("PUT", f"/{bucket}/new?If-None-Match=*", body=b"first", presign=60).status == 200
        assert raw("PUT", f"/{bucket}/k?If-Match={urllib.parse.quote(etag)}", body=b"second", presign=60).status == 200
        assert raw("GET", f"/{bucket}/k?If-None-Match=%22{'0' * 32}%22&Range=bytes%3D0-2", presign=60).body == b"sec"

    def test_a_copy_with_conditions_in_the_query(self, raw, s3, bucket):
        etag = urllib.parse.quote(s3.put_object(Bucket=bucket, Key="k", Body=b"bytes")["ETag"])
        copy = f"/{bucket}/copy?x-amz-copy-source={bucket}%2Fk"
        for condition, expected in (
            (f"if-none-match={etag}", 412),
            ("if-match=%22other%22", 412),
            (f"if-match={etag}", 200),
        ):
            assert raw("PUT", f"{copy}&x-amz-copy-source-{condition}", presign=60).status == expected, condition

    def test_content_headers_in_the_query_apply(self, raw, s3, bucket):
        import base64
        import hashlib

        digest = urllib.parse.quote(base64.b64encode(hashlib.md5(b"bytes").digest()).decode(), safe="")
        said = f"Content-MD5={digest}&Content-Type=text%2Fplain&Cache-Control=no-store&Content-Disposition=inline&Content-Language=de"
        path = f"/{bucket}/k?{said}"
        assert raw("PUT", path, body=b"other", presign=60).code == "BadDigest"
        assert raw("PUT", path, body=b"bytes", presign=60, after={"Content-Type": "text/html"}).status == 200
        head = s3.head_object(Bucket=bucket, Key="k")
        assert [head[name] for name in ("ContentType", "CacheControl", "ContentDisposition", "ContentLanguage")] == [
            "text/plain",
            "no-store",
            "inline",
            "de",
        ]

    def test_policies_see_headers_in_the_query(self, raw, s3, bucket):
        import json

        statement = {
            "Effect": "Deny",
            "Principal": "*",
            "Action": "s3:PutObject",
            "Resource": f"arn:aws:s3:::{bucket}/*",
            "Condition": {"StringEquals": {"s3:x-amz-acl": "public-read"}},
        }
        s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
        assert raw("PUT", f"/{bucket}/k?x-amz-acl=public-read", body=b"x", presign=60).status == 403
        assert raw("PUT", f"/{bucket}/k?x-amz-acl=private", body=b"x", presign=60).status == 200

    def test_a_copy_source_in_the_query_needs_the_right_to_read(self, raw, s3, bob, thing, bucket):
        own = fresh_name()
        bob.create_bucket(Bucket=own)
        copy = f"/{own}/copy?x-amz-copy-source={bucket}%2Fk"
        assert raw("PUT", copy, user="bob", presign=60).status == 403
        s3.put_object_acl(Bucket=bucket, Key="k", ACL="authenticated-read")
        assert (
            raw("PUT", copy, user="bob", presign=60).status == 200
            and body(bob.get_object(Bucket=own, Key="copy")) == b"bytes"
        )

    def test_an_expired_url_is_refused(self, raw, thing, monkeypatch):
        import botocore.auth

        moment = datetime.datetime.now(datetime.timezone.utc) - datetime.timedelta(seconds=120)
        monkeypatch.setattr(botocore.auth, "get_current_datetime", lambda *_, **__: moment.replace(tzinfo=None))
        response = raw("GET", thing, presign=60)
        assert (response.status, response.code, response.text("Message")) == (
            403,
            "AccessDenied",
            "Request has expired",
        )
        assert raw("GET", thing, presign=600).status == 200

    @pytest.mark.parametrize("expires", [604801, 0, -7, 10**12])
    def test_an_invalid_expiry_is_refused(self, raw, thing, expires):
        response = raw("GET", thing, presign=expires)
        assert response.status in (400, 403) and response.code in ("AuthorizationQueryParametersError", "AccessDenied")

    def test_a_changed_method_key_or_query_is_refused(self, s3, thing, bucket):
        s3.put_object(Bucket=bucket, Key="other", Body=b"secret")
        url = self.url(s3, Bucket=bucket, Key="k")
        assert self.fetch(url, "PUT", b"x")[0] == 403
        assert self.fetch(url, "DELETE")[0] == 403
        assert self.fetch(url.replace("/k?", "/other?"))[0] == 403
        assert self.fetch(url + "&versionId=null")[0] == 403
        assert self.fetch(url.replace("X-Amz-Expires=100", "X-Amz-Expires=1000"))[0] == 403
        assert self.fetch(url[:-1] + ("0" if url[-1] != "0" else "1"))[0] == 403

    def test_a_missing_parameter_is_named(self, s3, thing, bucket):
        url = self.url(s3, Bucket=bucket, Key="k")
        for name in ("X-Amz-Expires", "X-Amz-Date", "X-Amz-Credential", "X-Amz-SignedHeaders", "X-Amz-Algorithm"):
            parsed = urllib.parse.urlsplit(url)
            query = "&".join(pair for pair in parsed.query.split("&") if not pair.startswith(name + "="))
            code, document = self.fetch(parsed._replace(query=query).geturl())
            assert code == 400 and b"<Code>AuthorizationQueryParametersError</Code>" in document, name

    def test_a_url_has_the_rights_of_its_signer(self, bob, thing, bucket):
        assert self.fetch(self.url(bob, Bucket=bucket, Key="k"))[0] == 403


def test_an_invalid_signature_does_not_reveal_what_exists(raw, thing, bucket):
    wrong = ("ANNANNANNANNANNANNAN", "wrong")
    seen = {
        (response.status, response.code)
        for response in (
            raw("GET", thing, user=wrong),
            raw("GET", f"/{bucket}/nothing", user=wrong),
            raw("GET", f"/{fresh_name()}/nothing", user=wrong),
        )
    }
    assert seen == {(403, "SignatureDoesNotMatch")}


def test_callers_without_list_permission_cannot_tell_whether_an_object_exists(bob, anonymous, thing, bucket):
    for client in (bob, anonymous):
        for key in ("k", "nothing"):
            with refused(403, "AccessDenied"):
                client.get_object(Bucket=bucket, Key=key)
            with refused(403):
                client.head_object(Bucket=bucket, Key=key)


def test_a_signature_may_use_the_date_header(raw, thing):
    import email.utils

    response = raw("GET", thing, {"Date": email.utils.formatdate(usegmt=True)})
    assert response.status == 200 and response.body == b"bytes"
    assert (
        raw(
            "GET", thing, {"Date": email.utils.formatdate(usegmt=True)}, after={"Date": "Sat, 01 Jan 2000 00:00:00 GMT"}
        ).status
        == 403
    )


class TestVersion2:
    """Signature Version 2.

    By default, boto3 uses version 2 for presigned URLs in the oldest AWS regions.
    boto3 can also be configured to use version 2 for other requests.
    """

    @pytest.fixture(scope="class")
    def client(self, cluster):
        import boto3
        from botocore.config import Config

        def make(version=None, keys=KEYS["ann"], token=None):
            config = Config(
                signature_version=version, s3={"addressing_style": "path"}, retries={"total_max_attempts": 1}
            )
            return boto3.client(
                "s3",
                endpoint_url=cluster.datacenters["dc-a"]["s3"],
                region_name="us-east-1",
                config=config,
                aws_access_key_id=keys[0],
                aws_secret_access_key=keys[1],
                aws_session_token=token,
            )

        return make

    def fetch(self, url, method="GET", data=None, headers=None):
        return TestPresigned().fetch(url, method, data, headers)

    def test_presigned_urls(self, client, s3, bucket):
        sign = client().generate_presigned_url
        put = sign(
            "put_object",
            Params=dict(Bucket=bucket, Key="a b/ü+", Metadata={"a": "1 2"}, ContentType="text/x", ACL="public-read"),
        )
        assert "Signature=" in put and "X-Amz-" not in put
        assert self.fetch(put, "PUT", b"bytes")[0] == 200
        head = s3.head_object(Bucket=bucket, Key="a b/ü+")
        assert (head["ContentType"], head["Metadata"]) == ("text/x", {"a": "1 2"})
        named = dict(Bucket=bucket, Key="a b/ü+")
        assert self.fetch(sign("get_object", Params=named)) == (200, b"bytes")
        got = urllib.request.urlopen(
            sign("get_object", Params={**named, "ResponseContentType": "a/b;c=d e", "ResponseCacheControl": "x"})
        )
        assert (got.headers["content-type"], got.headers["cache-control"]) == ("a/b;c=d e", "x")
        assert self.fetch(sign("list_objects", Params=dict(Bucket=bucket, Prefix="a")))[0] == 200
        assert self.fetch(sign("get_object_tagging", Params=named))[0] == 200
        assert self.fetch(sign("delete_object", Params=named), "DELETE")[0] == 204

    def test_signed_requests(self, client, bucket):
        old = client("s3")
        old.put_object(
            Bucket=bucket, Key="k", Body=b"bytes", Metadata={"a": "1"}, ContentType="text/x", ContentDisposition="é.pdf"
        )
        old.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/k")
        assert body(old.get_object(Bucket=bucket, Key="copy", Range="bytes=1-2")) == b"yt"
        upload = old.create_multipart_upload(Bucket=bucket, Key="m")["UploadId"]
        part = old.upload_part(Bucket=bucket, Key="m", UploadId=upload, PartNumber=1, Body=b"part")["ETag"]
        old.complete_multipart_upload(
            Bucket=bucket, Key="m", UploadId=upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part}]}
        )
        old.put_object_tagging(Bucket=bucket, Key="m", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
        assert [entry["Key"] for entry in old.list_objects_v2(Bucket=bucket, Prefix="")["Contents"]] == [
            "copy",
            "k",
            "m",
        ]
        deleted = old.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "copy"}, {"Key": "m"}]})
        assert len(deleted["Deleted"]) == 2 and not deleted.get("Errors")

    def test_a_wrong_secret_and_a_wrong_clock_are_refused(self, client, bucket, monkeypatch):
        with refused(403, "SignatureDoesNotMatch"):
            client("s3", (KEYS["ann"][0], "wrong")).list_objects(Bucket=bucket)
        with refused(403, "InvalidAccessKeyId"):
            client("s3", ("NOSUCHKEYNOSUCHKEYXX", "wrong")).list_objects(Bucket=bucket)
        import botocore.auth

        monkeypatch.setattr(botocore.auth, "formatdate", lambda **_: "Sat, 01 Jan 2000 00:00:00 GMT")
        with refused(403, "RequestTimeTooSkewed"):
            client("s3").list_objects(Bucket=bucket)

    def test_a_url_allows_only_what_was_signed(self, client, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k", Body=b"bytes")
        s3.put_object(Bucket=bucket, Key="other", Body=b"secret")
        url = client().generate_presigned_url("get_object", Params=dict(Bucket=bucket, Key="k"))
        expired = client().generate_presigned_url("get_object", Params=dict(Bucket=bucket, Key="k"), ExpiresIn=-5)
        assert self.fetch(expired)[0] == 403 and b"Request has expired" in self.fetch(expired)[1]
        changes = [
            url.replace("/k?", "/other?"),
            url + "&acl",
            url + "&versionId=null",
            url + "&response-content-type=text/html",
            url + "&x-amz-acl=private",
            url.replace("Expires=", "Expires=9"),
            url.replace("Signature=", "Signature=A"),
            url.replace("Expires=", "x="),
            url + "&publicAccessBlock",
        ]
        for changed in changes:
            assert self.fetch(changed)[0] == 403, changed
        assert self.fetch(url, "DELETE")[0] == 403 and self.fetch(url, headers={"x-amz-meta-a": "1"})[0] == 403
        put = client().generate_presigned_url("put_object", Params=dict(Bucket=bucket, Key="k"))
        assert self.fetch(put, "PUT", b"", {"x-amz-copy-source": f"/{bucket}/other"})[0] == 403
        assert self.fetch(url) == (200, b"bytes")

    def test_requests_of_a_session(self, client, cluster, bucket):
        import boto3

        sts = boto3.client(
            "sts",
            endpoint_url=cluster.datacenters["dc-a"]["s3"],
            region_name="dc-a",
            aws_access_key_id=KEYS["ann"][0],
            aws_secret_access_key=KEYS["ann"][1],
        )
        keys = sts.get_session_token()["Credentials"]
        pair = (keys["AccessKeyId"], keys["SecretAccessKey"])
        client("s3", pair, keys["SessionToken"]).put_object(Bucket=bucket, Key="k", Body=b"bytes")
        url = client(None, pair, keys["SessionToken"]).generate_presigned_url(
            "get_object", Params=dict(Bucket=bucket, Key="k")
        )
        assert self.fetch(url) == (200, b"bytes")
        with refused(403, "InvalidAccessKeyId"):
            client("s3", pair).get_object(Bucket=bucket, Key="k")

    def test_policies_see_the_signature_version(self, client, s3, bucket):
        import json

        s3.put_object(Bucket=bucket, Key="k", Body=b"bytes")

        def deny(key, value):
            statement = {
                "Effect": "Deny",
                "Principal": "*",
                "Action": "s3:GetObject",
                "Resource": f"arn:aws:s3:::{bucket}/*",
                "Condition": {"StringEquals": {key: value}},
            }
            s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
            url = client().generate_presigned_url("get_object", Params=dict(Bucket=bucket, Key="k"))
            named = dict(Bucket=bucket, Key="k")
            seen = [self.fetch(url)[0], self.fetch(s3.generate_presigned_url("get_object", Params=named))[0]]
            for made in (client("s3"), s3):
                try:
                    seen.append(status(made.get_object(**named)))
                except made.exceptions.ClientError as error:
                    seen.append(status(error.response))
            return seen

        assert deny("s3:signatureversion", "AWS") == [403, 200, 403, 200]
        assert deny("s3:signatureversion", "AWS4-HMAC-SHA256") == [200, 403, 200, 403]
        assert deny("s3:authType", "REST-QUERY-STRING") == [403, 403, 200, 200]
        assert deny("s3:authType", "REST-HEADER") == [200, 200, 403, 403]
