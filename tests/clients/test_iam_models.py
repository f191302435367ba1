"""Calls every action of IAM and STS, and compares its response with the model of the SDK."""

import json
import re
from pathlib import Path

import pytest
from botocore import xform_name
from botocore.validate import ParamValidator
from conftest import fresh_name
from nodes import Nodes

SOURCE = (Path(__file__).parents[2] / "node/gateways/s3/src/iam/actions.rs").read_text()
ACTIONS = re.findall(r'\(\s*"(\w+)",', re.search(r"const ACTIONS.*?= \[(.*?)\];", SOURCE, re.DOTALL)[1])
ALLOW = {"Effect": "Allow", "Action": "sts:*"}
POLICY = json.dumps({"Version": "2012-10-17", "Statement": [{**ALLOW, "Resource": "*"}]})
TRUST = json.dumps({"Version": "2012-10-17", "Statement": [{**ALLOW, "Principal": "*"}]})
KINDS = ["User", "Group", "Role"]


@pytest.fixture(scope="module")
def clients(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("models"), "--datacenters", 1) as nodes:
        nodes.start()
        yield [nodes.client("iam"), nodes.client("sts")]


# Users have no passwords, so the calls for login profiles always get an error.
@pytest.mark.parametrize("action", [action for action in ACTIONS if "LoginProfile" not in action])
def test_the_response_matches_the_model(clients, action):
    name = fresh_name()
    values = {f"{kind}Name": name for kind in [*KINDS, "Policy", "RoleSession"]}
    values |= {"PolicyDocument": POLICY, "AssumeRolePolicyDocument": TRUST, "Url": f"https://{name}.example"}
    values |= {"Tags": [{"Key": "a", "Value": "b"}], "TagKeys": ["a"], "Status": "Inactive", "VersionId": "v2"}
    values |= {"ClientID": "c", "ThumbprintList": ["0" * 40], "Description": "text"}

    def call(action, **more):
        client = next(it for it in clients if action in it.meta.service_model.operation_names)
        model = client.meta.service_model.operation_model(action)
        given = {key: value for key, value in (values | more).items() if key in model.input_shape.members}
        response = getattr(client, xform_name(action))(**given)
        del response["ResponseMetadata"]
        if model.output_shape:
            errors = ParamValidator().validate(response, model.output_shape).generate_report().splitlines()
            # The SDK itself decodes policies. The ids of accounts are shorter than the model allows, in AWS too.
            assert [it for it in errors if not re.search("Document, value: {|length for parameter .*UserId", it)] == []
        return response

    for kind in [*KINDS, "Policy", "OpenIDConnectProvider"]:
        made = call(f"Create{kind}")
        values[f"{kind}Arn"] = made.get(f"{kind}Arn") or made[kind]["Arn"]
        if action in [f"Create{kind}", f"Delete{kind}"]:
            call(f"Delete{kind}")
            return
    values["AccessKeyId"] = call("CreateAccessKey")["AccessKey"]["AccessKeyId"]
    for step in ["AddUserToGroup", "CreatePolicyVersion"]:
        call(step)
    for kind in KINDS:
        call(f"Put{kind}Policy")
        call(f"Attach{kind}Policy")
    call(action, **({"PolicyDocument": TRUST} if action == "UpdateAssumeRolePolicy" else {}))
