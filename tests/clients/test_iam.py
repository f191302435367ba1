"""The IAM API: users, access keys, groups, roles and policies of an account, and the S3 permissions that result."""

import concurrent.futures
import json
import threading
import time
import urllib.request

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from conftest import KEYS, body, fresh_name, refused, status
from nodes import Nodes


def client_of(cluster, service, keys, datacenter="dc-a"):
    return boto3.client(
        service,
        endpoint_url=cluster.datacenters[datacenter]["s3"],
        region_name=datacenter,
        aws_access_key_id=keys[0],
        aws_secret_access_key=keys[1],
        config=Config(s3={"addressing_style": "path"}, retries={"total_max_attempts": 1}),
    )


def session_client(cluster, service, given, datacenter="dc-a"):
    """A client with temporary credentials from STS."""
    return boto3.client(
        service,
        endpoint_url=cluster.datacenters[datacenter]["s3"],
        region_name=datacenter,
        aws_access_key_id=given["AccessKeyId"],
        aws_secret_access_key=given["SecretAccessKey"],
        aws_session_token=given["SessionToken"],
        config=Config(s3={"addressing_style": "path"}, retries={"total_max_attempts": 1}),
    )


def role_of(iam, name):
    """Creates a role that has all permissions and that the user `name` may assume."""
    trust = json.dumps(
        {
            "Version": "2012-10-17",
            "Statement": [
                {
                    "Effect": "Allow",
                    "Principal": {"AWS": iam.get_user(UserName=name)["User"]["Arn"]},
                    "Action": "sts:AssumeRole",
                }
            ],
        }
    )
    role = iam.create_role(RoleName=f"role-{fresh_name()}", AssumeRolePolicyDocument=trust)["Role"]
    iam.put_role_policy(RoleName=role["RoleName"], PolicyName="all", PolicyDocument=policy("*"))
    return role


def delete_user(iam, name):
    for key in iam.list_access_keys(UserName=name)["AccessKeyMetadata"]:
        iam.delete_access_key(UserName=name, AccessKeyId=key["AccessKeyId"])
    for name_of_policy in iam.list_user_policies(UserName=name)["PolicyNames"]:
        iam.delete_user_policy(UserName=name, PolicyName=name_of_policy)
    iam.delete_user(UserName=name)


@pytest.fixture(scope="module")
def iam(cluster):
    return client_of(cluster, "iam", KEYS["ann"])


def policy(action, resource="*", effect="Allow"):
    return json.dumps(
        {"Version": "2012-10-17", "Statement": [{"Effect": effect, "Action": action, "Resource": resource}]}
    )


@pytest.fixture
def user(cluster, iam):
    name = f"user-{fresh_name()}"
    iam.create_user(UserName=name)
    key = iam.create_access_key(UserName=name)["AccessKey"]
    return name, (key["AccessKeyId"], key["SecretAccessKey"])


def test_a_user_is_created_found_and_deleted(iam):
    name = f"User-{fresh_name()}"
    made = iam.create_user(UserName=name, Path="/team/")["User"]
    assert made["UserName"] == name and made["Path"] == "/team/" and made["Arn"].endswith(f":user/team/{name}")
    assert iam.get_user(UserName=name)["User"]["UserId"] == made["UserId"]
    assert name in [entry["UserName"] for entry in iam.list_users(PathPrefix="/team/")["Users"]]
    with refused(409, "EntityAlreadyExists"):
        iam.create_user(UserName=name)
    iam.delete_user(UserName=name)
    with refused(404, "NoSuchEntity"):
        iam.get_user(UserName=name)


def test_a_user_may_do_only_what_its_policies_allow(cluster, s3, iam, user, bucket):
    name, keys = user
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    client = client_of(cluster, "s3", keys)
    with refused(403, "AccessDenied"):
        client.get_object(Bucket=bucket, Key="k")
    iam.put_user_policy(
        UserName=name, PolicyName="read", PolicyDocument=policy("s3:GetObject", f"arn:aws:s3:::{bucket}/*")
    )
    assert body(client.get_object(Bucket=bucket, Key="k")) == b"x"
    with refused(403, "AccessDenied"):
        client.put_object(Bucket=bucket, Key="k")
    iam.delete_user_policy(UserName=name, PolicyName="read")
    with refused(403, "AccessDenied"):
        client.get_object(Bucket=bucket, Key="k")


def test_logging_requires_the_right_to_write_to_the_target(cluster, s3, iam, user, bucket):
    name, keys = user
    target = fresh_name()
    s3.create_bucket(Bucket=target)
    client = client_of(cluster, "s3", keys)
    logging = {"LoggingEnabled": {"TargetBucket": target, "TargetPrefix": "logs/"}}
    iam.put_user_policy(
        UserName=name, PolicyName="log", PolicyDocument=policy("s3:PutBucketLogging", f"arn:aws:s3:::{bucket}")
    )
    with refused(403, "AccessDenied"):
        client.put_bucket_logging(Bucket=bucket, BucketLoggingStatus=logging)
    iam.put_user_policy(
        UserName=name, PolicyName="write", PolicyDocument=policy("s3:PutObject", f"arn:aws:s3:::{target}/logs/*")
    )
    client.put_bucket_logging(Bucket=bucket, BucketLoggingStatus=logging)
    client.put_bucket_logging(Bucket=bucket, BucketLoggingStatus={})


def test_a_policy_applies_in_other_datacenters(cluster, s3, iam, user, bucket):
    name, keys = user
    iam.attach_user_policy(UserName=name, PolicyArn="arn:aws:iam::aws:policy/AmazonS3FullAccess")
    cluster.settle()
    far = client_of(cluster, "s3", keys, "dc-b")
    far.put_object(Bucket=bucket, Key="k", Body=b"x")
    assert status(far.delete_object(Bucket=bucket, Key="k")) == 204


def test_the_policies_of_a_group_apply_to_its_members(cluster, s3, iam, user, bucket):
    name, keys = user
    group = f"group-{fresh_name()}"
    iam.create_group(GroupName=group)
    iam.put_group_policy(GroupName=group, PolicyName="list", PolicyDocument=policy("s3:ListBucket"))
    iam.add_user_to_group(GroupName=group, UserName=name)
    assert status(client_of(cluster, "s3", keys).list_objects_v2(Bucket=bucket)) == 200
    assert [entry["UserName"] for entry in iam.get_group(GroupName=group)["Users"]] == [name]
    iam.remove_user_from_group(GroupName=group, UserName=name)
    with refused(403, "AccessDenied"):
        client_of(cluster, "s3", keys).list_objects_v2(Bucket=bucket)


def test_a_managed_policy_cannot_be_deleted_while_attached(iam, user):
    name, _ = user
    arn = iam.create_policy(PolicyName=f"policy-{fresh_name()}", PolicyDocument=policy("s3:*"))["Policy"]["Arn"]
    iam.attach_user_policy(UserName=name, PolicyArn=arn)
    assert [entry["PolicyArn"] for entry in iam.list_attached_user_policies(UserName=name)["AttachedPolicies"]] == [arn]
    with refused(409, "DeleteConflict"):
        iam.delete_policy(PolicyArn=arn)
    iam.detach_user_policy(UserName=name, PolicyArn=arn)
    iam.delete_policy(PolicyArn=arn)


def test_conditions_on_the_tags_of_a_policy_apply_to_reading_it(cluster, iam, user):
    name, keys = user
    tags = [{"Key": "kept", "Value": "yes"}]
    arn = iam.create_policy(PolicyName=fresh_name(), PolicyDocument=policy("s3:*"), Tags=tags)["Policy"]["Arn"]
    other = iam.create_policy(PolicyName=fresh_name(), PolicyDocument=policy("s3:*"))["Policy"]["Arn"]
    condition = {"StringEquals": {"aws:ResourceTag/kept": "yes"}}
    statements = [
        {"Effect": "Allow", "Action": "iam:*", "Resource": "*"},
        {"Effect": "Deny", "Action": "iam:*", "Resource": "*", "Condition": condition},
    ]
    document = json.dumps({"Version": "2012-10-17", "Statement": statements})
    iam.put_user_policy(UserName=name, PolicyName="tagged", PolicyDocument=document)
    own = client_of(cluster, "iam", keys)
    for call in (own.get_policy, own.list_entities_for_policy, own.list_policy_versions):
        call(PolicyArn=other)
        with refused(403, "AccessDenied"):
            call(PolicyArn=arn)


def test_an_inactive_key_is_refused(cluster, s3, iam, user, bucket):
    name, keys = user
    iam.put_user_policy(UserName=name, PolicyName="all", PolicyDocument=policy("s3:*"))
    assert status(client_of(cluster, "s3", keys).list_objects_v2(Bucket=bucket)) == 200
    iam.update_access_key(UserName=name, AccessKeyId=keys[0], Status="Inactive")
    with pytest.raises(ClientError) as caught:
        client_of(cluster, "s3", keys).list_objects_v2(Bucket=bucket)
    assert status(caught.value.response) == 403
    iam.delete_access_key(UserName=name, AccessKeyId=keys[0])
    assert iam.list_access_keys(UserName=name)["AccessKeyMetadata"] == []


def test_a_malformed_policy_is_refused(iam, user):
    with refused(400, "MalformedPolicyDocument"):
        iam.put_user_policy(UserName=user[0], PolicyName="bad", PolicyDocument="{}")


def test_get_caller_identity(cluster, user):
    returned = client_of(cluster, "sts", user[1]).get_caller_identity()
    assert returned["Arn"].endswith(f":user/{user[0]}") and returned["Account"] == "ann"


def test_a_role_is_assumed(cluster, s3, iam, user, bucket):
    name, keys = user
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    trust = json.dumps(
        {
            "Version": "2012-10-17",
            "Statement": [
                {
                    "Effect": "Allow",
                    "Principal": {"AWS": iam.get_user(UserName=name)["User"]["Arn"]},
                    "Action": "sts:AssumeRole",
                }
            ],
        }
    )
    role = iam.create_role(RoleName=f"role-{fresh_name()}", AssumeRolePolicyDocument=trust)["Role"]
    iam.put_role_policy(RoleName=role["RoleName"], PolicyName="read", PolicyDocument=policy("s3:GetObject"))
    sts = client_of(cluster, "sts", keys)
    taken = sts.assume_role(RoleArn=role["Arn"], RoleSessionName="session")
    given = taken["Credentials"]

    def session(token=given["SessionToken"], datacenter="dc-a"):
        return boto3.client(
            "s3",
            endpoint_url=cluster.datacenters[datacenter]["s3"],
            region_name=datacenter,
            aws_access_key_id=given["AccessKeyId"],
            aws_secret_access_key=given["SecretAccessKey"],
            aws_session_token=token,
            config=Config(s3={"addressing_style": "path"}, retries={"total_max_attempts": 1}),
        )

    assert body(session().get_object(Bucket=bucket, Key="k")) == b"x"
    with refused(403, "AccessDenied"):
        session().put_object(Bucket=bucket, Key="k")
    for token in (None, given["SessionToken"][:-4] + "AAAA"):
        with pytest.raises(ClientError) as caught:
            session(token).get_object(Bucket=bucket, Key="k")
        assert status(caught.value.response) in (400, 403)
    cluster.settle()
    assert body(session(datacenter="dc-b").get_object(Bucket=bucket, Key="k")) == b"x"
    with refused(403, "AccessDenied"):
        client_of(cluster, "sts", KEYS["bob"]).assume_role(RoleArn=role["Arn"], RoleSessionName="session")


def test_a_managed_policy_has_versions(cluster, s3, iam, user, bucket):
    name, keys = user
    arn = iam.create_policy(PolicyName=f"policy-{fresh_name()}", PolicyDocument=policy("s3:ListBucket"))["Policy"][
        "Arn"
    ]
    iam.attach_user_policy(UserName=name, PolicyArn=arn)
    client = client_of(cluster, "s3", keys)
    with refused(403, "AccessDenied"):
        client.put_object(Bucket=bucket, Key="k")
    assert (
        iam.create_policy_version(PolicyArn=arn, PolicyDocument=policy("s3:PutObject"), SetAsDefault=True)[
            "PolicyVersion"
        ]["VersionId"]
        == "v2"
    )
    assert status(client.put_object(Bucket=bucket, Key="k")) == 200
    with refused(403, "AccessDenied"):
        client.list_objects_v2(Bucket=bucket)
    assert (
        iam.create_policy_version(PolicyArn=arn, PolicyDocument=policy("s3:*"))["PolicyVersion"]["IsDefaultVersion"]
        is False
    )
    returned = iam.list_policy_versions(PolicyArn=arn)["Versions"]
    assert [(version["VersionId"], version["IsDefaultVersion"]) for version in returned] == [
        ("v3", False),
        ("v2", True),
        ("v1", False),
    ]
    assert (
        iam.get_policy_version(PolicyArn=arn, VersionId="v1")["PolicyVersion"]["Document"]["Statement"][0]["Action"]
        == "s3:ListBucket"
    )
    iam.set_default_policy_version(PolicyArn=arn, VersionId="v1")
    assert (
        status(client.list_objects_v2(Bucket=bucket)) == 200
        and iam.get_policy(PolicyArn=arn)["Policy"]["DefaultVersionId"] == "v1"
    )
    with refused(409, "DeleteConflict"):
        iam.delete_policy_version(PolicyArn=arn, VersionId="v1")
    iam.detach_user_policy(UserName=name, PolicyArn=arn)
    with refused(409, "DeleteConflict"):
        iam.delete_policy(PolicyArn=arn)
    for version in ("v2", "v3"):
        iam.delete_policy_version(PolicyArn=arn, VersionId=version)
    assert iam.create_policy_version(PolicyArn=arn, PolicyDocument=policy("s3:*"))["PolicyVersion"]["VersionId"] == "v4"
    for _ in range(3):
        iam.create_policy_version(PolicyArn=arn, PolicyDocument=policy("s3:*"))
    with refused(409, "LimitExceeded"):
        iam.create_policy_version(PolicyArn=arn, PolicyDocument=policy("s3:*"))


def test_listings_of_unsupported_credentials_and_providers_are_empty(iam, user):
    name, _ = user
    for call, members in (
        ("list_mfa_devices", "MFADevices"),
        ("list_ssh_public_keys", "SSHPublicKeys"),
        ("list_signing_certificates", "Certificates"),
        ("list_service_specific_credentials", "ServiceSpecificCredentials"),
    ):
        assert getattr(iam, call)(UserName=name)[members] == []
    assert iam.list_virtual_mfa_devices()["VirtualMFADevices"] == []
    assert (
        iam.list_open_id_connect_providers()["OpenIDConnectProviderList"] == []
        and iam.list_saml_providers()["SAMLProviderList"] == []
    )
    with refused(404, "NoSuchEntity"):
        iam.delete_login_profile(UserName=name)


def test_creating_a_bucket_needs_the_rights_for_its_settings(cluster, iam, user):
    name, keys = user
    iam.put_user_policy(UserName=name, PolicyName="create", PolicyDocument=policy("s3:CreateBucket"))
    client = client_of(cluster, "s3", keys)
    client.create_bucket(Bucket=fresh_name(), ACL="private")
    for more in ({"ACL": "public-read"}, {"ObjectOwnership": "ObjectWriter"}, {"ObjectLockEnabledForBucket": True}):
        with refused(403, "AccessDenied"):
            client.create_bucket(Bucket=fresh_name(), **more)


def test_managed_policies_limit_a_session(cluster, s3, iam, user, bucket):
    name, keys = user
    trust = json.dumps(
        {
            "Version": "2012-10-17",
            "Statement": [
                {
                    "Effect": "Allow",
                    "Principal": {"AWS": iam.get_user(UserName=name)["User"]["Arn"]},
                    "Action": "sts:AssumeRole",
                }
            ],
        }
    )
    role = iam.create_role(RoleName=f"role-{fresh_name()}", AssumeRolePolicyDocument=trust)["Role"]
    iam.put_role_policy(RoleName=role["RoleName"], PolicyName="all", PolicyDocument=policy("s3:*"))
    sts = client_of(cluster, "sts", keys)
    given = sts.assume_role(
        RoleArn=role["Arn"],
        RoleSessionName="session",
        Policy=policy("s3:DeleteObject"),
        PolicyArns=[{"arn": "arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess"}],
    )["Credentials"]
    client = boto3.client(
        "s3",
        endpoint_url=cluster.datacenters["dc-a"]["s3"],
        region_name="dc-a",
        aws_access_key_id=given["AccessKeyId"],
        aws_secret_access_key=given["SecretAccessKey"],
        aws_session_token=given["SessionToken"],
        config=Config(s3={"addressing_style": "path"}, retries={"total_max_attempts": 1}),
    )
    assert (
        status(client.list_objects_v2(Bucket=bucket)) == 200
        and status(client.delete_object(Bucket=bucket, Key="k")) == 204
    )
    with refused(403, "AccessDenied"):
        client.put_object(Bucket=bucket, Key="k")
    with refused(404, "NoSuchEntity"):
        sts.assume_role(
            RoleArn=role["Arn"], RoleSessionName="session", PolicyArns=[{"arn": "arn:aws:iam::aws:policy/None"}]
        )


def test_a_policy_can_end_sessions_by_their_issue_time(cluster, s3, iam, user, bucket):
    name, keys = user
    trust = json.dumps(
        {
            "Version": "2012-10-17",
            "Statement": [
                {
                    "Effect": "Allow",
                    "Principal": {"AWS": iam.get_user(UserName=name)["User"]["Arn"]},
                    "Action": "sts:AssumeRole",
                }
            ],
        }
    )
    role = iam.create_role(RoleName=f"role-{fresh_name()}", AssumeRolePolicyDocument=trust)["Role"]
    iam.put_role_policy(RoleName=role["RoleName"], PolicyName="all", PolicyDocument=policy("s3:*"))
    given = client_of(cluster, "sts", keys).assume_role(RoleArn=role["Arn"], RoleSessionName="session")["Credentials"]
    client = boto3.client(
        "s3",
        endpoint_url=cluster.datacenters["dc-a"]["s3"],
        region_name="dc-a",
        aws_access_key_id=given["AccessKeyId"],
        aws_secret_access_key=given["SecretAccessKey"],
        aws_session_token=given["SessionToken"],
        config=Config(s3={"addressing_style": "path"}, retries={"total_max_attempts": 1}),
    )
    for moment, passes in (("2020-01-01T00:00:00Z", True), ("2100-01-01T00:00:00Z", False)):
        revoke = {
            "Effect": "Deny",
            "Action": "*",
            "Resource": "*",
            "Condition": {"DateLessThan": {"aws:TokenIssueTime": moment}},
        }
        iam.put_role_policy(
            RoleName=role["RoleName"],
            PolicyName="revoke",
            PolicyDocument=json.dumps({"Version": "2012-10-17", "Statement": [revoke]}),
        )
        if passes:
            assert status(client.list_objects_v2(Bucket=bucket)) == 200
        else:
            with refused(403, "AccessDenied"):
                client.list_objects_v2(Bucket=bucket)


def test_a_deny_with_notprincipal_does_not_apply_to_the_named_user(cluster, s3, iam, user, bucket):
    other = f"user-{fresh_name()}"
    iam.create_user(UserName=other)
    key = iam.create_access_key(UserName=other)["AccessKey"]
    for name in (user[0], other):
        iam.put_user_policy(UserName=name, PolicyName="all", PolicyDocument=policy("s3:*"))
    spared = ["arn:aws:iam::ann:root", f"arn:aws:iam::ann:user/{user[0]}"]
    statement = {
        "Effect": "Deny",
        "NotPrincipal": {"AWS": spared},
        "Action": "s3:*",
        "Resource": f"arn:aws:s3:::{bucket}",
    }
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": statement}))
    for client in (s3, client_of(cluster, "s3", user[1])):
        assert status(client.list_objects_v2(Bucket=bucket)) == 200
    with refused(403, "AccessDenied"):
        client_of(cluster, "s3", (key["AccessKeyId"], key["SecretAccessKey"])).list_objects_v2(Bucket=bucket)


def test_a_permissions_boundary_is_refused(iam):
    name, boundary = f"user-{fresh_name()}", "arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess"
    with refused(501, "NotImplemented"):
        iam.create_user(UserName=name, PermissionsBoundary=boundary)
    with refused(404, "NoSuchEntity"):
        iam.get_user(UserName=name)


def test_iam_full_access_gives_no_control_over_the_root_user_or_administrators(cluster):
    root, helper = f"root-{fresh_name()}", f"helper-{fresh_name()}"
    keys = {name: (f"{name.upper().replace('-', '')}KEY", "secret") for name in (root, helper)}
    for name, more in ((root, ()), (helper, ("--account", root))):
        cluster.cli(
            "user",
            "create",
            name,
            "--id",
            name,
            "--access-key",
            keys[name][0],
            "--secret-key",
            keys[name][1],
            "--admin",
            *more,
        )
    administrator = client_of(cluster, "iam", keys[root])
    administrator.create_user(UserName="clerk")
    administrator.create_group(GroupName="everybody")
    administrator.attach_user_policy(UserName="clerk", PolicyArn="arn:aws:iam::aws:policy/IAMFullAccess")
    key = administrator.create_access_key(UserName="clerk")["AccessKey"]
    clerk = client_of(cluster, "iam", (key["AccessKeyId"], key["SecretAccessKey"]))
    allow_all = policy("*")
    for target in (root, helper, "ann", "admin"):
        name = {"UserName": target}
        for call, fields in (
            ("create_access_key", {}),
            ("list_access_keys", {}),
            ("get_user", {}),
            ("delete_user", {}),
            ("list_user_policies", {}),
            ("update_access_key", {"AccessKeyId": keys[root][0], "Status": "Inactive"}),
            ("delete_access_key", {"AccessKeyId": keys[root][0]}),
            ("put_user_policy", {"PolicyName": "p", "PolicyDocument": allow_all}),
            ("delete_user_policy", {"PolicyName": "p"}),
            ("attach_user_policy", {"PolicyArn": "arn:aws:iam::aws:policy/AdministratorAccess"}),
            ("update_user", {"NewUserName": "x"}),
            ("add_user_to_group", {"GroupName": "everybody"}),
            ("tag_user", {"Tags": [{"Key": "a", "Value": "b"}]}),
            ("list_user_tags", {}),
            ("list_groups_for_user", {}),
            ("list_attached_user_policies", {}),
        ):
            with refused(404, "NoSuchEntity"):
                getattr(clerk, call)(**name, **fields)
    with refused(409, "EntityAlreadyExists"):
        clerk.create_user(UserName=root)
    # The root user, the helper and the clerk can each still list their own access keys.
    assert administrator.list_access_keys(UserName=root)["AccessKeyMetadata"][0]["AccessKeyId"] == keys[root][0]
    assert (
        client_of(cluster, "iam", keys[helper]).list_access_keys()["AccessKeyMetadata"][0]["AccessKeyId"]
        == keys[helper][0]
    )
    assert len(clerk.list_access_keys()["AccessKeyMetadata"]) == 1


def test_an_account_cannot_create_an_access_key_for_its_own_administrator(cluster, iam):
    name = f"helper-{fresh_name()}"
    cluster.cli("user", "create", name, "--account", "ann", "--admin")
    with refused(404, "NoSuchEntity"):
        iam.create_access_key(UserName=name)


def test_a_session_cannot_renew_itself(cluster, iam, user, bucket):
    name, keys = user
    iam.put_user_policy(UserName=name, PolicyName="all", PolicyDocument=policy("*"))
    given = client_of(cluster, "sts", keys).get_session_token()["Credentials"]
    assert status(session_client(cluster, "s3", given).list_objects_v2(Bucket=bucket)) == 200
    # As in AWS, a session from GetSessionToken may call only AssumeRole and GetCallerIdentity in STS. It may not call
    # IAM.
    sts, own_iam = session_client(cluster, "sts", given), session_client(cluster, "iam", given)
    assert sts.get_caller_identity()["Arn"].endswith(f":user/{name}")
    with refused(403, "AccessDenied"):
        sts.get_session_token()
    for call in (own_iam.create_access_key, own_iam.list_access_keys, own_iam.list_users):
        with refused(403, "InvalidClientTokenId"):
            call()
    # A role session has the permissions of the role's policies, so it may call IAM. It still can't call
    # GetSessionToken.
    taken = sts.assume_role(RoleArn=role_of(iam, name)["Arn"], RoleSessionName="session")["Credentials"]
    assert session_client(cluster, "iam", taken).list_users()["Users"]
    with refused(403, "AccessDenied"):
        session_client(cluster, "sts", taken).get_session_token()


@pytest.mark.parametrize("ending", ["disabled", "deleted"])
def test_revoking_an_access_key_ends_its_sessions_in_every_datacenter(cluster, iam, user, bucket, ending):
    name, keys = user
    iam.put_user_policy(UserName=name, PolicyName="all", PolicyDocument=policy("*"))
    role = role_of(iam, name)
    cluster.settle()
    given = client_of(cluster, "sts", keys).get_session_token()["Credentials"]
    taken = session_client(cluster, "sts", given).assume_role(RoleArn=role["Arn"], RoleSessionName="session")[
        "Credentials"
    ]
    sessions = [
        session_client(cluster, "s3", credentials, datacenter)
        for credentials in (given, taken)
        for datacenter in ("dc-a", "dc-b")
    ]
    for session in sessions:
        assert status(session.list_objects_v2(Bucket=bucket)) == 200
    if ending == "disabled":
        iam.update_access_key(UserName=name, AccessKeyId=keys[0], Status="Inactive")
    else:
        iam.delete_access_key(UserName=name, AccessKeyId=keys[0])
    cluster.settle()
    for session in sessions:
        with refused(403, "InvalidAccessKeyId"):
            session.list_objects_v2(Bucket=bucket)
    with refused(403, "InvalidClientTokenId"):
        session_client(cluster, "sts", taken).assume_role(RoleArn=role["Arn"], RoleSessionName="session")


def test_a_recreated_user_inherits_nothing(cluster, s3, iam, bucket):
    name = f"user-{fresh_name()}"

    def make():
        arn = iam.create_user(UserName=name, Path="/team/")["User"]["Arn"]
        key = iam.create_access_key(UserName=name)["AccessKey"]
        return arn, client_of(cluster, "s3", (key["AccessKeyId"], key["SecretAccessKey"]))

    def principal():
        return json.loads(s3.get_bucket_policy(Bucket=bucket)["Policy"])["Statement"][0]["Principal"]["AWS"]

    arn, first = make()
    user_id = iam.get_user(UserName=name)["User"]["UserId"]
    statement = {
        "Effect": "Allow",
        "Principal": {"AWS": arn},
        "Action": "s3:ListBucket",
        "Resource": f"arn:aws:s3:::{bucket}",
    }
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    trust = {
        "Version": "2012-10-17",
        "Statement": [{"Effect": "Allow", "Principal": {"AWS": arn}, "Action": "sts:AssumeRole"}],
    }
    role = iam.create_role(RoleName=f"role-{fresh_name()}", AssumeRolePolicyDocument=json.dumps(trust))["Role"]
    assert principal() == arn and role["AssumeRolePolicyDocument"] == trust
    assert status(first.list_objects_v2(Bucket=bucket)) == 200
    delete_user(iam, name)
    assert principal() == user_id
    assert (
        iam.get_role(RoleName=role["RoleName"])["Role"]["AssumeRolePolicyDocument"]["Statement"][0]["Principal"]["AWS"]
        == user_id
    )
    again, second = make()
    assert again == arn and principal() == user_id
    with refused(403, "AccessDenied"):
        second.list_objects_v2(Bucket=bucket)


def test_access_to_kms_objects_needs_permission_for_the_kms_key(cluster, s3, iam, user, bucket):
    name, keys = user
    client = client_of(cluster, "s3", keys)

    def may(*statements):
        document = {
            "Version": "2012-10-17",
            "Statement": [{"Effect": effect, "Action": actions, "Resource": "*"} for effect, actions in statements],
        }
        iam.put_user_policy(UserName=name, PolicyName="keys", PolicyDocument=json.dumps(document))

    kms, named = {"ServerSideEncryption": "aws:kms"}, {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "some-key"}
    s3.put_object(Bucket=bucket, Key="kms", Body=b"x", **kms)
    s3.put_object(Bucket=bucket, Key="named", Body=b"x", **named)
    s3.put_object(Bucket=bucket, Key="plain", Body=b"x")

    # The default KMS key can be used unless a policy denies it. Any other KMS key must be allowed explicitly.
    may(("Allow", "s3:*"))
    assert body(client.get_object(Bucket=bucket, Key="kms")) == b"x"
    client.put_object(Bucket=bucket, Key="new", Body=b"x", **kms)
    for call in (
        lambda: client.get_object(Bucket=bucket, Key="named"),
        lambda: client.put_object(Bucket=bucket, Key="new", Body=b"x", **named),
    ):
        with refused(403, "AccessDenied"):
            call()
    may(("Allow", ["s3:*", "kms:Decrypt", "kms:GenerateDataKey"]))
    assert body(client.get_object(Bucket=bucket, Key="named")) == b"x"
    client.put_object(Bucket=bucket, Key="new", Body=b"x", **named)

    upload = client.create_multipart_upload(Bucket=bucket, Key="parts", **kms)["UploadId"]
    part = {"Bucket": bucket, "Key": "parts", "UploadId": upload}
    may(("Allow", "s3:*"), ("Deny", "kms:*"))
    assert body(client.get_object(Bucket=bucket, Key="plain")) == b"x"
    assert status(client.head_object(Bucket=bucket, Key="kms")) == 200
    for call in (
        lambda: client.get_object(Bucket=bucket, Key="kms"),
        lambda: client.get_object(Bucket=bucket, Key="kms", Range="bytes=0-0"),
        lambda: client.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/kms"),
        lambda: client.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/plain", **kms),
        lambda: client.put_object(Bucket=bucket, Key="new", Body=b"x", **kms),
        lambda: client.create_multipart_upload(Bucket=bucket, Key="new", **kms),
        lambda: client.upload_part(**part, PartNumber=1, Body=b"x"),
        lambda: client.complete_multipart_upload(**part, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": "x"}]}),
    ):
        with refused(403, "AccessDenied"):
            call()
    with refused(403):
        client.head_object(Bucket=bucket, Key="kms", ChecksumMode="ENABLED")
    # The KMS permission is also needed if a write is encrypted only because of the bucket's default encryption.
    rule = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms"}}]}
    s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration=rule)
    with refused(403, "AccessDenied"):
        client.put_object(Bucket=bucket, Key="new", Body=b"x")
    may(("Allow", "s3:*"), ("Deny", "kms:GenerateDataKey"))
    assert body(client.get_object(Bucket=bucket, Key="kms")) == b"x"


def test_anonymous_clients_read_no_kms_objects(s3, anonymous, bucket):
    for key, encryption in (("plain", {}), ("kms", {"ServerSideEncryption": "aws:kms"})):
        s3.put_object(Bucket=bucket, Key=key, Body=b"x", ACL="public-read", **encryption)
    assert body(anonymous.get_object(Bucket=bucket, Key="plain")) == b"x"
    with refused(400, "InvalidArgument"):
        anonymous.get_object(Bucket=bucket, Key="kms")


def test_a_misspelt_action_is_refused_with_a_suggestion(s3, iam, user, bucket):
    with refused(400, "MalformedPolicyDocument") as caught:
        iam.put_user_policy(UserName=user[0], PolicyName="read", PolicyDocument=policy("s3:GettObject"))
    assert "s3:GetObject?" in str(caught.value)
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GettObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    with refused(400, "MalformedPolicy") as caught:
        s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    assert "s3:GetObject?" in str(caught.value)


def test_expensive_policies_of_one_client_do_not_delay_others(cluster, s3, bucket):
    """The patterns are a worst case: a matcher that backtracks to the last `*` needs ten million steps per key."""
    patterns = [f"arn:aws:s3:::{bucket}/*{'a' * 500}{letter}{'a' * 480}*" for letter in "bcdefghijklmnopqr"]
    statement = {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject", "Resource": patterns}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    objects = [{"Key": f"{number:04}{'a' * 1000}"} for number in range(1000)]
    ended, gaps = threading.Event(), []

    def watch():
        last = time.monotonic()
        while not ended.is_set():
            with urllib.request.urlopen(cluster.datacenters["dc-a"]["rest"] + "/healthz", timeout=60) as response:
                assert response.status == 200
            now = time.monotonic()
            gaps.append(now - last)
            last = now

    started = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        watcher = pool.submit(watch)
        deletions = [
            pool.submit(s3.delete_objects, Bucket=bucket, Delete={"Objects": objects, "Quiet": True}) for _ in range(3)
        ]
        try:
            assert all("Errors" not in deletion.result() for deletion in deletions)
        finally:
            ended.set()
        watcher.result()
    took = time.monotonic() - started
    print(f"three DeleteObjects took {took:.2f} s; /healthz was silent for {max(gaps):.3f} s at most")
    assert max(gaps) < max(1, took / 4), (max(gaps), took)


def test_tags_at_the_creation_need_their_own_action(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.start()
        root = nodes.client("iam", keys=nodes.user("acme")[1])
        root.create_user(UserName="clerk")
        allow = {"Statement": [{"Effect": "Allow", "Action": "iam:Create*", "Resource": "*"}]}
        root.put_user_policy(UserName="clerk", PolicyName="create", PolicyDocument=json.dumps(allow))
        key = root.create_access_key(UserName="clerk")["AccessKey"]
        clerk = nodes.client("iam", keys=(key["AccessKeyId"], key["SecretAccessKey"]))
        trust = {"Statement": [{"Effect": "Allow", "Principal": "*", "Action": "sts:AssumeRole"}]}
        for create in (
            lambda **tags: clerk.create_user(UserName="new", **tags),
            lambda **tags: clerk.create_role(RoleName="new", AssumeRolePolicyDocument=json.dumps(trust), **tags),
            lambda **tags: clerk.create_policy(PolicyName="new", PolicyDocument=json.dumps(allow), **tags),
        ):
            with refused(403, "AccessDenied"):
                create(Tags=[{"Key": "team", "Value": "payroll"}])
            create()
