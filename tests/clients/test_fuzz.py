"""Random input for the parsers that need a running node: every call of the console's API, and the tokens of clients.

The calls come from the OpenAPI document, so a new one is covered by itself. `FULL=1` sends 20 times as many.
"""

import base64
import json
import os
import random
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote, urlencode

import pytest
import requests
from botocore.auth import S3SigV4Auth, SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from nodes import Nodes

ROUNDS = 400 if os.environ.get("FULL") else 20
SEED = int(os.environ.get("SEED", 1))
NUMBERS = [0, 1, 2, 255, 4096, 2**16 - 1, 2**31, 2**32 - 1, 2**53, 2**63 - 1, 2**63, 2**64 - 1, -1, 0.5, 1e308]
NAMES = ["fuzzed", "fuzzed", "dc-a", "dc-a-1", "dc-b", "STANDARD", "1", "257", "now", "110", "2+1", "{}", "none"]
TEXTS = ["", " ", "..", "a/../b", "%", "\0", "é" * 70, "x" * 1100, "\u202e💥", "http://127.0.0.1:1/", "9" * 40, "-1"]
TIMES = ["1h", "99999999999999999d", "9999-12-31T23:59:59Z", "0001-01-01T00:00:00Z", "18446744073709551615s ago"]
# These would lock the test out, or stop the node for the calls after them.
ENDING = {"changeSecrets", "leaveDatacenter", "addNode", "addDatacenter", "changeDisk", "changeDiskIn"}


@pytest.fixture
def nodes(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.start()
        nodes.client().create_bucket(Bucket="fuzzed")
        yield nodes
        log = (nodes.home("dc-a-1") / "log").read_text()
        assert not [line for line in log.splitlines() if "panick" in line]
        assert nodes.processes["dc-a-1"].poll() is None


def value_of(schema, schemas, dice, depth=0):
    """A value that usually has the right type, and often lies at a limit."""
    schema = schemas[schema["$ref"].rsplit("/", 1)[1]] if "$ref" in schema else schema
    kind = schema.get("type", "string")
    kind = dice.choice([kind[0], *kind]) if isinstance(kind, list) else kind
    if depth > 5 or dice.random() < 0.02:
        return dice.choice([None, [], {}, "", 0, True])
    if "allOf" in schema:
        parts = [value_of(part, schemas, dice, depth + 1) for part in schema["allOf"]]
        return {name: value for part in parts if isinstance(part, dict) for name, value in part.items()}
    if "oneOf" in schema:
        return value_of(dice.choice(schema["oneOf"]), schemas, dice, depth + 1)
    if kind == "object":
        fields = schema.get("properties", {}).items()
        fields = [it for it in fields if it[0] in schema.get("required", []) or dice.random() < 0.4]
        return {name: value_of(field, schemas, dice, depth + 1) for name, field in fields}
    if kind == "array":
        return [value_of(schema.get("items") or {}, schemas, dice, depth + 1) for _ in range(dice.randrange(3))]
    others = {"integer": NUMBERS, "number": NUMBERS, "boolean": [True, False], "null": [None]}
    return dice.choice(schema.get("enum") or others.get(kind) or dice.choice([NAMES, NAMES, TEXTS, TIMES]))


def send(signer, method, url, data="", headers=None):
    """Returns the request if its response is an internal error."""
    request = AWSRequest(method, url, data=data, headers=headers or {})
    signer.add_auth(request)
    try:
        response = requests.request(method, url, data=data, headers=dict(request.headers), timeout=(60, 2))
    except requests.ReadTimeout:  # Some calls wait for as long as their input says.
        return None
    return (
        f"{method} {url[:300]} {data[:300]} {headers}: {response.text[:300]}" if response.status_code == 500 else None
    )


def test_no_call_of_the_console_causes_an_internal_error(nodes):
    rest, dice, calls = nodes.nodes["dc-a-1"]["rest"], random.Random(SEED), []
    document = requests.get(rest + "/openapi.json", timeout=60).json()
    paths = {path: methods for path, methods in document["paths"].items() if path.startswith(("/admin/", "/ui/sign"))}
    operations = [(path, method, it) for path, methods in paths.items() for method, it in methods.items()]
    assert len(operations) > 100 and ENDING < {it["operationId"] for *_, it in operations}
    for path, method, operation in [it for it in operations if it[2]["operationId"] not in ENDING] * ROUNDS:
        query, body = {}, operation.get("requestBody", {}).get("content", {}).get("application/json")
        for parameter in operation.get("parameters", []):
            value = value_of(parameter["schema"], document["components"]["schemas"], dice)
            value = value if isinstance(value, str) else json.dumps(value)
            if parameter["in"] == "path":
                path = path.replace(f"{{{parameter['name']}}}", quote(dice.choice([value, "fuzzed"]), safe=""))
            elif parameter.get("required") or dice.random() < 0.4:
                query[parameter["name"]] = value
        data = json.dumps(value_of(body["schema"], document["components"]["schemas"], dice)) if body else ""
        calls.append((method.upper(), f"{rest}{path}?{urlencode(query, quote_via=quote)}".rstrip("?"), data))
    calls = sorted(set(calls))
    dice.shuffle(calls)
    signer = SigV4Auth(Credentials(*nodes.keys), "meridian", "dc-a")
    with ThreadPoolExecutor(8) as pool:
        failures = [failure for failure in pool.map(lambda call: send(signer, *call), calls) if failure]
    assert not failures, "\n".join(failures[:30])
    assert nodes.admin("GET", "status").ok


def changed(token, dice):
    at, end = sorted(dice.randrange(len(token) + 1) for _ in range(2))
    other = dice.choice(["", token[at:end] * 2, "A" * 5000, *"=.-_/+0Zf"])
    return dice.choice([token[:at] + other + token[end:], token[:at] + other + token[at + 1 :], token[:at]]) or "x"


def test_no_token_causes_an_internal_error(nodes):
    url, dice, s3, failures = nodes.nodes["dc-a-1"]["s3"], random.Random(SEED), nodes.client(), []
    signer, session = S3SigV4Auth(Credentials(*nodes.keys), "s3", "dc-a"), nodes.client("sts").get_session_token()
    *keys, token = (session["Credentials"][name] for name in ["AccessKeyId", "SecretAccessKey", "SessionToken"])
    s3.put_bucket_versioning(Bucket="fuzzed", VersioningConfiguration={"Status": "Enabled"})
    *_, put = (s3.put_object(Bucket="fuzzed", Key=key, Body=b"x") for key in "ab")
    queries = {
        "?list-type=2&continuation-token=": s3.list_objects_v2(Bucket="fuzzed", MaxKeys=1)["NextContinuationToken"],
        "/b?uploadId=": s3.create_multipart_upload(Bucket="fuzzed", Key="b")["UploadId"],
        "/b?versionId=": put["VersionId"],
        "?versions&key-marker=b&version-id-marker=": put["VersionId"],
    }
    for _ in range(ROUNDS * 5):
        for query, valid in queries.items():
            failures.append(send(signer, "GET", f"{url}/fuzzed{query}{quote(changed(valid, dice), safe='')}"))
        forged = changed(token, dice)
        request = AWSRequest("GET", f"{url}/fuzzed/b")
        S3SigV4Auth(Credentials(*keys, forged), "s3", "dc-a").add_auth(request)
        status = requests.get(request.url, headers=dict(request.headers), timeout=60).status_code
        assert status in ([200] if forged == token else [400, 403, 431]), forged
        names = ["alg", "kid", "iss", "aud", "sub", "exp", "nbf"]
        claims = [{name: dice.choice([*NUMBERS, *TEXTS, "none", [], {}]) for name in names} for _ in range(3)]
        web = ".".join(base64.urlsafe_b64encode(json.dumps(it).encode()).decode().rstrip("=") for it in claims)
        form = {"Action": "AssumeRoleWithWebIdentity", "Version": "2011-06-15", "RoleSessionName": "fuzzed"}
        form["WebIdentityToken"] = dice.choice([web, changed(web, dice)])
        assert requests.post(url, data=form, timeout=60).status_code in [400, 403], form
    assert not any(failures), "\n".join(filter(None, failures))
