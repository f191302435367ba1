"""Buckets as websites, on their own port."""

import json

import pytest
import requests
from conftest import fresh_name, refused
from nodes import Nodes

INDEX = {"IndexDocument": {"Suffix": "index.html"}}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("websites"), "--datacenters", 1) as nodes:
        nodes.configure(f'[website]\nlisten = "127.0.0.1:{nodes.spare_port}"\ndomains = ["web.test"]')
        nodes.start()
        yield nodes


def site(nodes, configuration, keys=(), name=None, **condition):
    """Makes a bucket in which all but `private/` is public. Returns a function that visits it."""
    s3, bucket = nodes.client(), name or fresh_name()
    s3.create_bucket(Bucket=bucket)
    read = {"Principal": "*", "Action": "s3:GetObject"}
    statements = [
        {**read, "Effect": "Allow", "Resource": f"arn:aws:s3:::{bucket}/*", **condition},
        {**read, "Effect": "Deny", "Resource": f"arn:aws:s3:::{bucket}/private/*"},
    ]
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": statements}))
    if configuration:
        s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration=configuration)
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=key, ContentType="text/html")

    def visit(path, method="GET", **headers):
        headers = {"Host": name or f"{bucket}.web.test:80", **{k.replace("_", "-"): v for k, v in headers.items()}}
        url = f"http://127.0.0.1:{nodes.spare_port}{path}"
        return requests.request(method, url, headers=headers, allow_redirects=False, timeout=30)

    visit.bucket = bucket
    return visit


def seen(response):
    return response.status_code, response.headers.get("Location") or response.content.decode()


def test_indexes_folders_and_the_error_document(nodes):
    keys = ["index.html", "a b/index.html", "ü.html", "404.html", "private/index.html"]
    visit = site(nodes, {**INDEX, "ErrorDocument": {"Key": "404.html"}}, keys)
    assert seen(visit("/")) == seen(visit("/?acl&versionId=x")) == (200, "index.html")
    assert seen(visit("/a%20b/")) == (200, "a b/index.html")
    assert seen(visit("/a%20b?x=1")) == (302, "/a%20b/?x=1")
    assert seen(visit("/ü.html", Range="bytes=3-")) == (206, "html")
    assert visit("/", If_None_Match=visit("/", "HEAD").headers["ETag"]).status_code == 304
    for path in ["/missing", "/private/", "/private", "/private/index.html"]:
        assert seen(visit(path, Range="bytes=1-")) == (403, "404.html"), path
    assert {visit("/index.html", method).status_code for method in ["PUT", "POST", "DELETE"]} == {405}
    assert seen(visit("/")) == (200, "index.html")


def test_a_website_shows_only_what_is_public(nodes):
    visit = site(nodes, {**INDEX, "ErrorDocument": {"Key": "private/404"}}, ["private/404", "private/x"])
    signed = nodes.client().generate_presigned_url("get_object", {"Bucket": visit.bucket, "Key": "private/x"})
    response = visit("/private/x?" + signed.split("?")[1])
    assert response.status_code == 403 and "private/" not in response.text
    assert "<script>" not in visit("/<script>").text
    assert "NoSuchWebsiteConfiguration" in site(nodes, None, ["index.html"])("/index.html").text
    assert "NoSuchBucket" in visit("/", Host="none.web.test").text
    visit = site(nodes, INDEX, ["index.html"], Condition={"StringLike": {"aws:Referer": "https://own/*"}})
    assert (visit("/").status_code, visit("/", Referer="https://own/a").status_code) == (403, 200)


def test_redirects(nodes):
    rules = [
        {"Condition": {"KeyPrefixEquals": "old/"}, "Redirect": {"ReplaceKeyPrefixWith": "new/"}},
        {
            "Condition": {"HttpErrorCodeReturnedEquals": "403"},
            "Redirect": {"HostName": "other.test", "Protocol": "https", "HttpRedirectCode": "307"},
        },
    ]
    visit = site(nodes, {**INDEX, "RoutingRules": rules}, ["old/a", "b"])
    nodes.client().put_object(Bucket=visit.bucket, Key="moved", WebsiteRedirectLocation="/b")
    assert [seen(visit(path)) for path in ["/old/a", "/b", "/c", "/moved"]] == [
        (301, "/new/a"),
        (200, "b"),
        (307, "https://other.test/c"),
        (301, "/b"),
    ]
    visit = site(nodes, {"RedirectAllRequestsTo": {"HostName": "example.test"}}, name="www.example.test")
    assert seen(visit("/a/b?c")) == (301, "http://example.test/a/b?c")
    for redirect in [{"Protocol": "ftp"}, {"HttpRedirectCode": "200"}, {"HostName": "a b"}]:
        with refused(400, "InvalidRequest"):
            site(nodes, {**INDEX, "RoutingRules": [{"Redirect": redirect}]})
