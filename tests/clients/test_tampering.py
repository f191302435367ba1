"""A request must be refused, without any effect, if its `x-amz-*` headers were tampered with after signing.

All forms of signatures are tested. The seed is printed; `TAMPER_SEED=N` repeats a run.
"""

import http.client
import os
import random
import urllib.parse

import botocore.auth
import botocore.awsrequest
import botocore.credentials
import pytest
from conftest import KEYS, Signer, body

ROUNDS = 60
SECRET = b"nobody else may read this"
DELETE = b"<Delete><Object><Key>kept</Key></Object></Delete>"
TAGGING = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
# Method, path in the bucket, headers, body.
OPERATIONS = [
    ("GET", "/secret", {"x-amz-checksum-mode": "ENABLED"}, b""),
    ("GET", "?list-type=2", {"x-amz-optional-object-attributes": "RestoreStatus"}, b""),
    ("PUT", "/new", {"x-amz-meta-a": "1", "x-amz-storage-class": "STANDARD_IA"}, b"bytes"),
    ("PUT", "/new", {"x-amz-copy-source": "{bucket}/kept", "x-amz-metadata-directive": "COPY"}, b""),
    ("PUT", "/kept?acl", {"x-amz-acl": "private", "x-amz-expected-bucket-owner": "ann"}, b""),
    ("PUT", "/kept?tagging", {"x-amz-expected-bucket-owner": "ann"}, TAGGING),
    ("POST", "/new?uploads", {"x-amz-meta-a": "1"}, b""),
    ("POST", "?delete", {"x-amz-expected-bucket-owner": "ann"}, DELETE),
    ("DELETE", "/kept", {"x-amz-expected-bucket-owner": "ann"}, b""),
]
ADDED = {
    "x-amz-acl": "public-read",
    "x-amz-copy-source": "/{bucket}/secret",
    "x-amz-meta-z": "1",
    "x-amz-tagging": "a=b",
    "x-amz-grant-read": "id=bob",
    "x-amz-website-redirect-location": "/x",
    "x-amz-bypass-governance-retention": "true",
    "x-amz-security-token": "x",
    "x-amz-mfa": "1",
}
FORMS = ["header", "url", "version 2 header", "version 2 url"]


def signed(form, method, url, headers, content):
    """Signs a request. Returns its target (path and query) and its headers."""
    keys = botocore.credentials.Credentials(*KEYS["ann"])
    request = botocore.awsrequest.AWSRequest(
        method, url, headers=dict(headers), data=content if form == "header" else b""
    )
    signers = {
        "header": lambda: Signer(keys, "s3", "dc-a"),
        "url": lambda: botocore.auth.S3SigV4QueryAuth(keys, "s3", "dc-a"),
        "version 2 header": lambda: botocore.auth.HmacV1Auth(keys),
        "version 2 url": lambda: botocore.auth.HmacV1QueryAuth(keys),
    }
    signers[form]().add_auth(request)
    parsed = urllib.parse.urlsplit(request.url)
    sent = [
        (name, value)
        for name, value in request.headers.items()
        if form != "version 2 url" and not (form == "url" and name.lower() == "date")
    ]
    return f"{parsed.path}?{parsed.query}".rstrip("?"), [("Host", parsed.netloc), *sent]


def exchange(endpoint, method, target, headers, content):
    connection = http.client.HTTPConnection(urllib.parse.urlsplit(endpoint).netloc, timeout=30)
    try:
        connection.putrequest(method, target, skip_host=True, skip_accept_encoding=True)
        for name, value in [*headers, ("Content-Length", str(len(content)))]:
            connection.putheader(name, value)
        connection.endheaders(content or None)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def is_amz(pair):
    return pair[0].lower().startswith("x-amz-")


def in_capitals(authorization, choice):
    """Returns the `Authorization` header or URL with the name of one signed header in upper or title case."""
    before, marker, rest = authorization.partition("SignedHeaders=")
    names, separator, after = rest.partition("," if "Signature=" in rest and "&" not in rest else "&")
    parts = names.replace("%3B", ";").split(";")
    place = choice(range(len(parts)))
    parts[place] = choice([parts[place].upper(), parts[place].title()])
    joined = ";".join(parts)
    return (
        before + marker + (joined.replace(";", "%3B") if "%3B" in names or "&" in rest else joined) + separator + after
    )


def tampered(form, target, headers, bucket, choice):
    """Changes the request; returns a description of the change, the target and the headers."""
    amz = [place for place, pair in enumerate(headers) if is_amz(pair)]
    parameters = [
        place for place, pair in enumerate(target.split("&")) if pair.split("?")[-1].lower().startswith("x-amz-")
    ]
    name = choice(
        [
            name
            for name in ADDED
            if not any(name == known.lower() for known, _ in headers) and f"{name}=" not in target.lower()
        ]
    )
    value = ADDED[name].format(bucket=bucket)
    ways = [
        "add",
        *(["remove", "repeat", "change"] if amz else []),
        *(["capital"] if "version 2" not in form else []),
        *(["add a parameter"] if "url" in form else []),
        *(["remove a parameter", "repeat a parameter"] if parameters and "url" in form else []),
    ]
    way, headers = choice(ways), list(headers)
    if way == "add":
        headers.insert(choice(range(len(headers) + 1)), (choice([name, name.title()]), value))
    elif way == "capital" and form == "url":
        target = in_capitals(target, choice)
    elif way == "capital":
        headers = [
            (known, in_capitals(value, choice) if known == "Authorization" else value) for known, value in headers
        ]
    elif way == "add a parameter":
        target += f"&{name}={urllib.parse.quote(value, safe='')}"
    elif "parameter" in way:
        pairs, place = target.split("&"), choice(parameters)
        pairs[place : place + 1] = (
            [] if way.startswith("remove") and "?" not in pairs[place] else [pairs[place], pairs[place].split("?")[-1]]
        )
        target = "&".join(pairs)
    else:
        place = choice(amz)
        known, value = headers[place]
        headers[place : place + 1] = {
            "remove": [],
            "repeat": [(known, value), (known, value)],
            "change": [(known, value + "x")],
        }[way]
    return way, target, headers


@pytest.mark.parametrize("form", FORMS)
def test_a_changed_request_is_refused(raw, s3, anonymous, bucket, form):
    seed = int(os.environ.get("TAMPER_SEED") or random.SystemRandom().randrange(2**32))
    print(f"TAMPER_SEED={seed}")
    choice, endpoint = random.Random(seed).choice, raw.endpoint("dc-a")
    s3.put_object(Bucket=bucket, Key="kept", Body=b"kept")
    s3.put_object(Bucket=bucket, Key="secret", Body=SECRET)

    def state():
        objects = [
            (entry["Key"], entry["ETag"], entry["LastModified"])
            for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]
        ]
        grants = [len(s3.get_object_acl(Bucket=bucket, Key=key)["Grants"]) for key in ("kept", "secret")]
        tags = s3.get_object_tagging(Bucket=bucket, Key="kept")["TagSet"]
        return objects, grants, tags, len(s3.list_multipart_uploads(Bucket=bucket).get("Uploads", []))

    before = state()
    for _ in range(ROUNDS):
        method, path, headers, content = choice(OPERATIONS)
        if "url" in form and content and method == "POST":
            # DeleteObjects needs a Content-MD5 header, so it is not tested with presigned URLs.
            continue
        headers = {name: value.format(bucket=bucket) for name, value in headers.items()}
        if path == "?delete":
            import base64
            import hashlib

            headers["Content-MD5"] = base64.b64encode(hashlib.md5(content).digest()).decode()
        target, sent = signed(form, method, f"{endpoint}/{bucket}{path}", headers, content)
        way, changed, left = tampered(form, target, sent, bucket, choice)
        status, response = exchange(endpoint, method, changed, left, content)
        returned = f"TAMPER_SEED={seed} {form}, {way}: {method} {changed} {left}: {status} {response[:300]}"
        assert 400 <= status < 500 and SECRET not in response, returned
        assert state() == before, returned
    assert body(s3.get_object(Bucket=bucket, Key="secret")) == SECRET


@pytest.mark.parametrize("form", FORMS)
def test_header_names_are_case_insensitive(raw, s3, bucket, form):
    endpoint = raw.endpoint("dc-a")
    s3.put_object(Bucket=bucket, Key="kept", Body=b"kept")
    s3.put_object(Bucket=bucket, Key="secret", Body=SECRET)
    for method, path, headers, content in OPERATIONS:
        if path == "?delete":
            continue
        headers = {name: value.format(bucket=bucket) for name, value in headers.items()}
        target, sent = signed(form, method, f"{endpoint}/{bucket}{path}", headers, content)
        for change in (str.upper, str.title, str.lower):
            status, response = exchange(
                endpoint, method, target, [(change(name), value) for name, value in sent], content
            )
            assert status < 300, (form, method, target, response)
