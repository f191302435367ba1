"""Sends every operation of the SDK's model. None may be served as another one."""

import datetime
import re
from pathlib import Path

import botocore.session
import pytest
import requests
from botocore import xform_name
from botocore.exceptions import ClientError
from conftest import body

SOURCE = (Path(__file__).parents[2] / "node/gateways/s3/src/protocol/operation.rs").read_text()
KNOWN = set(re.search(r"\noperations! \{(.*?)\}", SOURCE, re.DOTALL)[1].split())
# The SDK has a second name for these.
KNOWN |= {f"{verb}Bucket{setting}" for verb in ("Get", "Put") for setting in ("Lifecycle", "Notification")}
MODEL = botocore.session.get_session().get_service_model("s3")
# These are sent to hosts of their own.
ELSEWHERE = {"ListDirectoryBuckets", "WriteGetObjectResponse"}
REPLACING = {"CopyObject", "DeleteObject", "DeleteObjects", "PutObject", "RenameObject"}


def example(shape, name="", depth=0):
    kind = shape.type_name
    if kind == "structure":
        payload = [shape.serialization["payload"]] if "payload" in shape.serialization else []
        names = {*shape.required_members, *payload} or (list(shape.members)[:1] if depth else [])
        return {name: example(shape.members[name], name, depth + 1) for name in names}
    if kind == "list":
        return [example(shape.member, name, depth + 1)]
    if kind == "string":
        return shape.enum[0] if shape.enum else {"Key": "k", "CopySource": "missing/k"}.get(name, "x" * 24)
    later = datetime.datetime(2099, 1, 1, tzinfo=datetime.UTC)
    return {"integer": 1, "long": 1, "boolean": False, "blob": b"new", "map": {}, "timestamp": later}[kind]


@pytest.mark.parametrize("operation", sorted(set(MODEL.operation_names) - ELSEWHERE))
def test_an_operation_is_known_or_refused(clients, s3, bucket, operation):
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    shape = MODEL.operation_model(operation).input_shape
    given = example(shape) | ({"Bucket": bucket} if "Bucket" in shape.members else {})
    try:
        getattr(clients(parameter_validation=False), xform_name(operation))(**given)
        assert operation in KNOWN
    except ClientError as error:
        status = error.response["ResponseMetadata"]["HTTPStatusCode"]
        assert status != 500 and (operation in KNOWN or status in (405, 501))
    assert operation in REPLACING or body(s3.get_object(Bucket=bucket, Key="k")) == b"old"


def test_a_read_of_an_unknown_subresource_is_refused(raw, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    upload = s3.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
    for path in ("?default-storage-class", "?acl&brandNew", "/k?brandNew", f"/k?part&partNumber=1&uploadId={upload}"):
        assert raw("GET", f"/{bucket}{path}").status == 501, path
    assert raw("HEAD", f"/{bucket}/k?brandNew").status == 501
    assert raw("GET", f"/{bucket}?attributes").status == 405
    assert raw("GET", f"/{bucket}/k?1700000000").body == b"x"


def test_a_misspelt_header_of_meridian_is_refused(raw, bucket):
    assert raw("PUT", f"/{bucket}/k", {"x-meridian-acks": "remote"}, b"x").status == 501
    assert raw("HEAD", f"/{bucket}/k").status == 404


@pytest.mark.parametrize(
    "name, value, status",
    [
        ("Content-Type", "image/png, image/gif", 204),
        ("Content-Type", "image/png, text/html", 403),
        ("Content-Type", "image/png;a=b,text/html", 403),
        ("x-amz-copy-source", "image/source", 400),
        ("If-None-Match", "image/", 400),
    ],
)
def test_a_field_of_a_form_means_what_its_condition_assumes(s3, bucket, name, value, status):
    form = s3.generate_presigned_post(bucket, "k", Conditions=[["starts-with", f"${name}", "image/"]])
    sent = requests.post(form["url"], data=form["fields"] | {name: value}, files={"file": b"x"}, timeout=30)
    assert sent.status_code == status, sent.text
