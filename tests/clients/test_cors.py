"""Cross-origin rules: their configuration, and the responses to browsers."""

import pytest
from conftest import refused, status

RULES = {
    "CORSRules": [
        {
            "AllowedMethods": ["GET", "PUT"],
            "AllowedOrigins": ["https://*.example.com"],
            "AllowedHeaders": ["x-amz-*", "content-type"],
            "ExposeHeaders": ["ETag"],
            "MaxAgeSeconds": 300,
            "ID": "one",
        },
        {"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]},
    ]
}


@pytest.fixture
def cors(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", ACL="public-read")
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration=RULES)
    return bucket


def preflight(raw, bucket, origin="https://a.example.com", method="PUT", headers=None):
    named = {"Origin": origin, "Access-Control-Request-Method": method}
    if headers:
        named["Access-Control-Request-Headers"] = headers
    return raw("OPTIONS", f"/{bucket}/k", named, user=None)


def test_rules_are_returned_and_deleted(s3, cors):
    assert s3.get_bucket_cors(Bucket=cors)["CORSRules"] == RULES["CORSRules"]
    assert status(s3.delete_bucket_cors(Bucket=cors)) == 204
    with refused(404, "NoSuchCORSConfiguration"):
        s3.get_bucket_cors(Bucket=cors)


def test_an_allowed_preflight(raw, cors):
    response = preflight(raw, cors, headers="Content-Type, x-amz-meta-a")
    assert response.status == 200
    assert response.headers["access-control-allow-origin"] == "https://a.example.com"
    assert response.headers["access-control-allow-methods"] == "GET, PUT"
    assert response.headers["access-control-allow-headers"].lower() == "content-type, x-amz-meta-a"
    assert (
        response.headers["access-control-max-age"] == "300"
        and response.headers["access-control-expose-headers"] == "ETag"
    )
    assert response.headers["access-control-allow-credentials"] == "true"
    assert "origin" in response.headers["vary"].lower()


@pytest.mark.parametrize(
    "origin, method, headers",
    [
        ("https://example.org", "PUT", None),
        ("https://a.example.com", "DELETE", None),
        ("https://a.example.com", "PUT", "x-other"),
        ("http://a.example.com", "PUT", None),
    ],
)
def test_a_preflight_without_a_matching_rule_is_refused(raw, cors, origin, method, headers):
    response = preflight(raw, cors, origin, method, headers)
    assert (response.status, response.code) == (403, "AccessForbidden")
    assert "access-control-allow-origin" not in response.headers


def test_a_preflight_to_a_bucket_without_rules_is_refused(raw, bucket):
    response = preflight(raw, bucket)
    assert (response.status, response.code) == (403, "AccessForbidden")


def test_a_preflight_without_the_required_headers_is_refused(raw, cors):
    response = raw("OPTIONS", f"/{cors}/k", user=None)
    assert (response.status, response.code) == (400, "BadRequest")
    response = raw("OPTIONS", f"/{cors}/k", {"Origin": "https://a.example.com"}, user=None)
    assert response.status in (400, 403)


def test_a_cross_origin_request_gets_its_headers(raw, cors):
    response = raw("GET", f"/{cors}/k", {"Origin": "https://a.example.com"}, user=None)
    assert response.status == 200 and response.headers["access-control-allow-origin"] == "https://a.example.com"
    assert response.headers["access-control-expose-headers"] == "ETag"
    response = raw("GET", f"/{cors}/k", {"Origin": "http://anywhere"}, user=None)
    assert (
        response.headers["access-control-allow-origin"] == "*"
        and "access-control-allow-credentials" not in response.headers
    )


def test_an_error_has_the_cross_origin_headers_too(raw, cors):
    response = raw("GET", f"/{cors}/closed", {"Origin": "https://a.example.com"}, user=None)
    assert response.status == 403 and response.headers["access-control-allow-origin"] == "https://a.example.com"


def test_a_request_without_an_origin_gets_no_cors_headers(raw, cors):
    assert "access-control-allow-origin" not in raw("GET", f"/{cors}/k", user=None).headers


@pytest.mark.parametrize(
    "rule",
    [
        {"AllowedMethods": ["PATCH"], "AllowedOrigins": ["*"]},
        {"AllowedMethods": ["GET"], "AllowedOrigins": ["http://*.*.com"]},
        {"AllowedMethods": [], "AllowedOrigins": ["*"]},
        {"AllowedMethods": ["GET"], "AllowedOrigins": []},
    ],
)
def test_invalid_rules_are_refused(s3, bucket, rule):
    with pytest.raises(s3.exceptions.ClientError) as caught:
        s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})
    assert status(caught.value.response) == 400 and caught.value.response["Error"]["Code"] in (
        "InvalidRequest",
        "MalformedXML",
    )


def test_at_most_a_hundred_rules(s3, bucket):
    rule = RULES["CORSRules"][1]
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule] * 100})
    with pytest.raises(s3.exceptions.ClientError):
        s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule] * 101})
