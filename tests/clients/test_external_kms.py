"""Keys that depend on the transit engine of Vault."""

import signal
import time

import pytest
from botocore.exceptions import ClientError
from nodes import Nodes, eventually
from services import Vault


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    """dc-a and dc-b use the KMS, and dc-c does not."""
    with Nodes(tmp_path_factory.mktemp("kms"), "--datacenters", 3) as nodes, Vault(nodes.spare_port) as vault:
        eventually(lambda: vault.send("POST", "sys/mounts/transit", type="transit").ok)
        section = f'[kms]\nurl = "{vault.url}/transit"\ntoken = "kms_token"\ncache_seconds = 1'
        nodes.configure(section, "dc-a-1", "dc-b-1", kms_token=vault.token("encrypt", "decrypt"))
        nodes.start()
        nodes.client().create_bucket(Bucket="vault")
        yield nodes, vault


def outcome(call, **arguments):
    """The body or `ok`; for an error its status and message."""
    try:
        response = call(Bucket="vault", **arguments)
    except ClientError as error:
        return f"{error.response['ResponseMetadata']['HTTPStatusCode']} {error.response['Error']['Message']}"
    return response["Body"].read().decode() if "Body" in response else "ok"


def writer(nodes, name):
    nodes.cli("kms", "create", name)
    encryption = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": name}
    return lambda key: outcome(nodes.client().put_object, Key=key, Body=key, **encryption)


def test_every_kind_of_write_needs_the_kms_to_be_read(both):
    nodes, vault = both
    s3, sse = nodes.client(), {"Bucket": "vault", "ServerSideEncryption": "AES256"}
    assert writer(nodes, "team/a")("named") == "ok"
    assert s3.head_object(Bucket="vault", Key="named")["SSEKMSKeyId"].startswith("arn:aws:kms:")
    s3.put_object(Key="old", Body="renamed", **sse)
    s3.rename_object(Bucket="vault", Key="renamed", RenameSource="vault/old")
    s3.put_object(Bucket="vault", Key="plain", Body="copied")
    s3.copy_object(Key="copied", CopySource="vault/plain", **sse)
    upload = {"Bucket": "vault", "Key": "parts", "UploadId": s3.create_multipart_upload(Key="parts", **sse)["UploadId"]}
    part = {"PartNumber": 1, "ETag": s3.upload_part(PartNumber=1, Body="parts", **upload)["ETag"]}
    s3.complete_multipart_upload(MultipartUpload={"Parts": [part]}, **upload)
    nodes.settle()
    for key in ["named", "renamed", "copied", "parts"]:
        assert outcome(nodes.client(node="dc-b-1").get_object, Key=key) == key
        assert outcome(nodes.client(node="dc-c-1").get_object, Key=key).startswith("503 the object's key is in")
    assert {"meridian-aws.2fs3", "meridian-team.2fa"} <= set(vault.call("transit/keys", "LIST")["data"]["keys"])


def test_an_outage_gives_503_and_loses_nothing(both):
    nodes, vault = both
    s3, put = nodes.client(), writer(nodes, "outage")
    assert put("before") == "ok"
    vault.process.send_signal(signal.SIGSTOP)
    try:
        eventually(lambda: outcome(s3.get_object, Key="before").startswith("503 the KMS can't be used"))
        assert put("before").startswith("503 the KMS can't be used")
        assert outcome(s3.put_object, Key="open", Body="open") == "ok"
        assert outcome(s3.list_objects_v2) == "ok"
    finally:
        vault.process.send_signal(signal.SIGCONT)
    nodes.kill("dc-a-1")
    nodes.start("dc-a-1")
    assert (outcome(s3.get_object, Key="before"), put("after")) == ("before", "ok")


def test_the_kms_retires_versions_and_destroys_keys(both):
    nodes, vault = both
    s3, put, key = nodes.client(), writer(nodes, "short"), "transit/keys/meridian-short"
    assert put("first") == "ok"
    assert put("moved") == writer(nodes, "short-")("other") == "ok"
    vault.call(f"{key}/rotate")
    time.sleep(1.1)  # cache_seconds
    s3.copy_object(
        Bucket="vault", Key="moved", CopySource="vault/moved", ServerSideEncryption="aws:kms", SSEKMSKeyId="short"
    )
    vault.call(f"{key}/config", min_decryption_version=2, deletion_allowed=True)
    eventually(lambda: outcome(s3.get_object, Key="first").startswith("400 The KMS can't decrypt"))
    time.sleep(1.1)
    assert outcome(s3.get_object, Key="moved") == "moved"
    assert (put("second"), outcome(s3.get_object, Key="second")) == ("ok", "second")
    vault.call(f"{key}/config", min_decryption_version=1)
    assert outcome(s3.get_object, Key="first") == "first"
    vault.call(key, "DELETE")
    eventually(lambda: outcome(s3.get_object, Key="second").startswith("400 The KMS can't decrypt"))
    assert outcome(s3.get_object, Key="other") == "other"


def test_a_token_that_can_not_decrypt_writes_nothing(both):
    nodes, vault = both
    file, put = nodes.home("dc-a-1") / "kms_token", writer(nodes, "half")
    file.write_text(vault.token("encrypt"))
    refusal = put("half")
    file.write_text(vault.token("encrypt", "decrypt"))
    assert refusal.startswith("503") and "403" in refusal
    assert put("half") == "ok"


def test_the_token_of_an_agent_is_accepted_and_renewed(both):
    nodes, vault = both
    file, token = nodes.home("dc-a-1") / "kms_token", vault.token("encrypt", "decrypt", period="1h")
    file.write_text(token)
    eventually(lambda: "last_renewal_time" in vault.call("auth/token/lookup", token=token)["data"])
    for mode, code in [(0o660, 2), (0o644, 2), (0o640, 0)]:
        file.chmod(mode)
        nodes.cli("node", "check", "--config", file.with_name("node.toml"), codes=(code,))
