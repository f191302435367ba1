"""`user disable` stops every credential of an account, and every request that has begun."""

import base64
import hashlib
import itertools
import json
import signal
import socket
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError
from conftest import Signer, body
from nodes import Nodes, eventually

ALL = json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]})


@pytest.fixture
def nodes(tmp_path):
    with Nodes(tmp_path, "--datacenters", 2) as nodes:
        nodes.start()
        yield nodes


def new_key(iam, **user):
    made = iam.create_access_key(**user)["AccessKey"]
    return made["AccessKeyId"], made["SecretAccessKey"]


def session(response):
    return tuple(response["Credentials"][name] for name in ("AccessKeyId", "SecretAccessKey", "SessionToken"))


def working(nodes, credentials, node="dc-a-1"):
    def works(keys):
        try:
            return bool(nodes.client(node=node, keys=keys).list_buckets())
        except ClientError as error:
            assert error.response["Error"]["Code"] == "InvalidAccessKeyId"
            return False

    return {name for name, keys in credentials.items() if works(keys)}


def begin(nodes, keys, method, path, content, port="s3"):
    """Sends all of a request but its last byte. Returns a function that ends it, and returns the status."""
    url = urllib.parse.urlsplit(nodes.nodes["dc-a-1"][port])
    digest = base64.b64encode(hashlib.md5(content).digest()).decode()
    request = AWSRequest(method, url.geturl() + path, {"Host": url.netloc, "Content-MD5": digest}, content)
    Signer(Credentials(*keys), "s3" if port == "s3" else "meridian", "dc-a").add_auth(request)
    head = "".join(f"{name}: {value}\r\n" for name, value in request.headers.items())
    link = socket.create_connection((url.hostname, url.port), 60)
    link.sendall(f"{method} {path} HTTP/1.1\r\n{head}Content-Length: {len(content)}\r\n\r\n".encode() + content[:-1])

    def end():
        with link:
            link.sendall(content[-1:])
            return int(link.recv(4096).split()[1])

    return end


def test_every_credential_ends_and_only_the_named_ones_return(nodes):
    (_, owner), (outsider, foreign) = nodes.user("office"), nodes.user("outsider")
    s3, iam = nodes.client(keys=owner), nodes.client("iam", keys=owner)
    s3.create_bucket(Bucket="invoices")
    s3.put_object(Bucket="invoices", Key="k", Body=b"real")
    iam.create_user(UserName="app")
    iam.put_user_policy(UserName="app", PolicyName="all", PolicyDocument=ALL)
    trust = {"Statement": [{"Effect": "Allow", "Principal": {"AWS": outsider}, "Action": "sts:AssumeRole"}]}
    role = iam.create_role(RoleName="door", AssumeRolePolicyDocument=json.dumps(trust))["Role"]["Arn"]
    iam.put_role_policy(RoleName="door", PolicyName="all", PolicyDocument=ALL)

    def assumed():
        return session(nodes.client("sts", keys=foreign).assume_role(RoleArn=role, RoleSessionName="thief"))

    credentials = {"owner": owner, "app": new_key(iam, UserName="app"), "role": assumed()}
    credentials["session"] = session(nodes.client("sts", keys=credentials["app"]).get_session_token())
    assert working(nodes, credentials) == set(credentials)
    rule = b"<Rule><Filter/><Status>Enabled</Status><Expiration><Days>1</Days></Expiration></Rule>"
    rules = b"<LifecycleConfiguration>%s</LifecycleConfiguration>" % rule
    slow = [begin(nodes, keys, "PUT", "/invoices/k", b"encrypted") for keys in credentials.values()]
    slow.append(begin(nodes, owner, "PUT", "/invoices?lifecycle", rules))
    nodes.settle()

    # The other datacenter is down during the disabling, and then cut off.
    nodes.kill("dc-b-1")
    assert json.loads(nodes.cli("user", "disable", "office", "--json"))["not_confirmed_by"] == ["dc-b"]
    assert [end() for end in slow] == [403] * len(slow)
    assert working(nodes, credentials) == set()
    assert body(nodes.client().get_object(Bucket="invoices", Key="k")) == b"real"
    assert "does not belong" in nodes.cli("user", "enable", "office", "--key", foreign[0], codes=(1, 2))
    nodes.cli("user", "enable", "office", "--key", credentials["app"][0])
    nodes.kill("dc-a-1")
    nodes.start("dc-b-1")
    credentials["from the cut"] = new_key(nodes.client("iam", "dc-b-1", owner))
    nodes.start("dc-a-1")
    nodes.settle()
    nodes.cli("replication", "wait", "--until", "now", "--in", "dc-a", "--endpoint", nodes.nodes["dc-b-1"]["rest"])

    made = json.loads(nodes.cli("user", "key", "create", "office", "--json"))
    credentials |= {"new": (made["access_key"], made["secret_key"]), "role again": assumed()}
    nodes.settle()
    for node in nodes.nodes:
        assert working(nodes, credentials, node) == {"app", "new"}
    keys = json.loads(nodes.cli("user", "show", "office", "--json"))["access_keys"]
    assert (len(keys), [key["access_key"] for key in keys if key["active"]]) == (3, [made["access_key"]])
    assert "user enable" in nodes.cli("user", "key", "enable", "office", owner[0], codes=(1, 2))
    nodes.cli("user", "enable", "office", "--role", "door")
    assert working(nodes, {"old": credentials["role"], "new": assumed(), "app": credentials["app"]}) == {"new", "app"}


def test_a_session_does_not_pass_to_the_next_user_of_a_name(nodes):
    keys = ("KEYOFBOB", "the-secret-of-bob")
    given = ("--access-key", keys[0], "--secret-key", keys[1])
    nodes.cli("user", "create", "bob", *given)
    old = session(nodes.client("sts", keys=keys).get_session_token())
    nodes.client(keys=old).list_buckets()
    nodes.cli("user", "delete", "bob")
    nodes.cli("user", "create", "former-bob", *given)
    nodes.cli("user", "create", "bob")
    with pytest.raises(ClientError) as refusal:
        nodes.client(keys=old).list_buckets()
    assert refusal.value.response["ResponseMetadata"]["HTTPStatusCode"] in (400, 403)


def test_a_slow_write_of_a_disabled_administrator_to_the_file_api_is_refused(nodes):
    made = json.loads(nodes.cli("user", "create", "deputy", "--admin", "--json"))
    nodes.client().create_bucket(Bucket="files")
    keys = (made["access_key"], made["secret_key"])
    ends = [begin(nodes, keys, "PUT", f"/buckets/files/{key}", b"bytes", "rest") for key in ("early", "late")]
    assert ends[0]() in (200, 201)
    nodes.cli("user", "disable", "deputy")
    assert ends[1]() == 403
    assert [it["Key"] for it in nodes.client().list_objects_v2(Bucket="files")["Contents"]] == ["early"]


def test_no_write_that_waited_in_a_frozen_node_commits_after_the_command(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 3) as nodes, ThreadPoolExecutor(12) as pool:
        nodes.start()
        keys, frozen = nodes.user("ann")[1], nodes.processes["dc-a-2"]
        nodes.client(keys=keys).create_bucket(Bucket="books")
        listed = lambda: [it["Key"] for page in pages.paginate(Bucket="books") for it in page.get("Contents", [])]
        pages = nodes.client().get_paginator("list_objects_v2")

        def write(s3, writer):
            for number in itertools.count():
                try:
                    s3.put_object(Bucket="books", Key=f"{writer}-{number}")
                except ClientError as error:
                    if error.response["Error"]["Code"] == "InvalidAccessKeyId":
                        return

        writers = [pool.submit(write, nodes.client(node=f"dc-a-{it % 3 + 1}", keys=keys), it) for it in range(12)]
        eventually(lambda: len(listed()) > 50)
        frozen.send_signal(signal.SIGSTOP)
        try:
            eventually(lambda: nodes.admin("POST", "users/ann/disable", {}).ok)
            before = listed()
        finally:
            frozen.send_signal(signal.SIGCONT)
        [writer.result(60) for writer in writers]
        assert listed() == before
