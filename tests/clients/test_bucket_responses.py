"""Errors for buckets that exist already, belong to another account, or get an invalid configuration."""

import json

import pytest
from conftest import body, fresh_name, headers, refused, status


@pytest.mark.parametrize(
    "more", [{"ACL": "public-read"}, {"GrantRead": "id=bob"}, {"ObjectLockEnabledForBucket": True}]
)
def test_creating_an_existing_bucket_does_not_change_it(s3, bucket, more):
    with refused(409, "BucketAlreadyOwnedByYou"):
        s3.create_bucket(Bucket=bucket, **more)
    assert len(s3.get_bucket_acl(Bucket=bucket)["Grants"]) == 1


def test_an_unknown_location_constraint_is_refused(raw):
    document = "<CreateBucketConfiguration><LocationConstraint>{}</LocationConstraint></CreateBucketConfiguration>"
    for unknown in ("no region!", "mars", "dc-x"):
        response = raw("PUT", f"/{fresh_name()}", body=document.format(unknown).encode())
        assert (response.status, response.code) == (400, "InvalidLocationConstraint")
    for known in ("", "EU", "dc-c", "us-gov-west-1"):
        assert raw("PUT", f"/{fresh_name()}", body=document.format(known).encode()).status == 200


def test_tags_at_creation(s3):
    name, tags = fresh_name(), [{"Key": "team", "Value": "red"}]
    s3.create_bucket(Bucket=name, CreateBucketConfiguration={"LocationConstraint": "dc-b", "Tags": tags})
    assert s3.get_bucket_tagging(Bucket=name)["TagSet"] == tags
    assert s3.get_bucket_location(Bucket=name)["LocationConstraint"] == "dc-b"
    with refused(400, "InvalidTag"):
        s3.create_bucket(Bucket=fresh_name(), CreateBucketConfiguration={"Tags": [{"Key": "aws:x", "Value": "1"}]})


def test_buckets_of_a_region(s3):
    prefix = fresh_name()
    for region in ("dc-a", "dc-b"):
        s3.create_bucket(Bucket=f"{prefix}-{region}", CreateBucketConfiguration={"LocationConstraint": region})
    for region in ("dc-a", "dc-b"):
        assert [entry["Name"] for entry in s3.list_buckets(Prefix=prefix, BucketRegion=region)["Buckets"]] == [
            f"{prefix}-{region}"
        ]


def test_refusals_contain_the_region(raw, bucket):
    for method in ("HEAD", "GET"):
        response = raw(method, f"/{bucket}", user="bob")
        assert (response.status, response.headers["x-amz-bucket-region"]) == (403, "dc-a")


class TestRequesterPays:
    @pytest.fixture
    def paid(self, s3, bucket):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x", ACL="public-read")
        s3.put_bucket_request_payment(Bucket=bucket, RequestPaymentConfiguration={"Payer": "Requester"})
        return bucket

    def test_other_accounts_must_agree_to_pay(self, s3, bob, anonymous, paid):
        for client in (bob, anonymous):
            with refused(403, "AccessDenied"):
                client.get_object(Bucket=paid, Key="k")
        response = bob.get_object(Bucket=paid, Key="k", RequestPayer="requester")
        assert body(response) == b"x" and response["RequestCharged"] == "requester"
        assert "RequestCharged" not in s3.get_object(Bucket=paid, Key="k")

    def test_copying_from_the_bucket_needs_the_request_payer_header(self, bob, paid):
        bob.create_bucket(Bucket=(own := fresh_name()))
        copy = dict(Bucket=own, Key="k", CopySource={"Bucket": paid, "Key": "k"})
        with refused(403, "AccessDenied"):
            bob.copy_object(**copy)
        assert status(bob.copy_object(**copy, RequestPayer="requester")) == 200

    def test_a_presigned_url_needs_the_request_payer_parameter(self, raw, paid):
        assert raw("GET", f"/{paid}/k?x-amz-request-payer=requester", user="bob", presign=60).status == 200
        assert raw("GET", f"/{paid}/k", user="bob", presign=60).status == 403


class TestReplication:
    def put(self, s3, bucket, **changes):
        rule = {
            "ID": "a",
            "Status": "Enabled",
            "Priority": 1,
            "Filter": {"Prefix": ""},
            "DeleteMarkerReplication": {"Status": "Enabled"},
            "Destination": {"Bucket": f"arn:aws:s3:::{bucket}"},
            **changes,
        }
        rules = [
            {name: value for name, value in each.items() if value is not None}
            for each in (rule, {**rule, "ID": changes.get("ID", "b"), "Priority": changes.get("Priority", 2)})
        ]
        return s3.put_bucket_replication(
            Bucket=bucket, ReplicationConfiguration={"Role": "arn:aws:iam::ann:role/r", "Rules": rules}
        )

    @pytest.mark.parametrize(
        "changes, code",
        [
            ({"ID": "a"}, "InvalidArgument"),
            ({"Priority": 1}, "InvalidRequest"),
            ({"Priority": None}, "InvalidRequest"),
            ({"DeleteMarkerReplication": None}, "InvalidRequest"),
            ({"Prefix": "x"}, "MalformedXML"),
            ({"Filter": None}, "MalformedXML"),
            ({"Destination": {"Bucket": "other"}}, "InvalidArgument"),
            ({"Destination": {"Bucket": "arn:aws:s3:::other"}}, "InvalidRequest"),
            ({"DeleteMarkerReplication": {"Status": "Disabled"}}, "InvalidRequest"),
            ({"ExistingObjectReplication": {"Status": "Disabled"}}, "InvalidRequest"),
        ],
    )
    def test_invalid_replication_rules_are_refused(self, s3, versioned, changes, code):
        self.put(s3, versioned)
        with refused(400, code):
            self.put(s3, versioned, **changes)

    @pytest.mark.parametrize("more", [{"StorageClass": "GLACIER"}, {"Metrics": {"Status": "Enabled"}}])
    def test_a_destination_that_would_have_no_effect_is_refused(self, s3, versioned, more):
        with refused(501, "NotImplemented"):
            self.put(s3, versioned, Destination={"Bucket": f"arn:aws:s3:::{versioned}", **more})

    def test_versioning_cannot_be_suspended_with_replication(self, s3, versioned):
        self.put(s3, versioned)
        with refused(409, "InvalidBucketState"):
            s3.put_bucket_versioning(Bucket=versioned, VersioningConfiguration={"Status": "Suspended"})
        s3.delete_bucket_replication(Bucket=versioned)
        s3.put_bucket_versioning(Bucket=versioned, VersioningConfiguration={"Status": "Suspended"})


def test_unsupported_configurations_are_refused(s3, raw, bucket):
    dotted = f"{fresh_name()}.dot"
    s3.create_bucket(Bucket=dotted)
    with refused(400, "InvalidRequest"):
        s3.put_bucket_accelerate_configuration(Bucket=dotted, AccelerateConfiguration={"Status": "Enabled"})
    response = raw(
        "PUT",
        f"/{bucket}?versioning",
        body=b"<VersioningConfiguration><Status>Enabled</Status><MfaDelete>Maybe</MfaDelete></VersioningConfiguration>",
    )
    assert (response.status, response.code) == (400, "MalformedXML")
    # EventBridge is not supported. Its configuration is refused, so that the client does not expect notifications.
    with refused(501, "NotImplemented"):
        s3.put_bucket_notification_configuration(
            Bucket=bucket, NotificationConfiguration={"EventBridgeConfiguration": {}}
        )


@pytest.mark.parametrize(
    "key, value, good",
    [
        ("a b", "c.d:e/f=g+h-i@j_k", True),
        ("日本", "ключ", True),
        ("a!", "b", False),
        ("a", "b*", False),
        ("a<b", "c", False),
    ],
)
def test_bucket_tags_allow_the_characters_of_s3(s3, bucket, key, value, good):
    tagging = {"TagSet": [{"Key": key, "Value": value}]}
    if good:
        assert status(s3.put_bucket_tagging(Bucket=bucket, Tagging=tagging)) == 204
        assert s3.get_bucket_tagging(Bucket=bucket)["TagSet"] == tagging["TagSet"]
    else:
        with refused(400, "InvalidTag"):
            s3.put_bucket_tagging(Bucket=bucket, Tagging=tagging)


def test_a_lifecycle_returns_its_minimum_object_size(s3, raw, bucket):
    """After Terraform sets `TransitionDefaultMinimumObjectSize`, it polls until a response contains that value."""
    rules = {"Rules": [{"ID": "a", "Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 1}}]}
    for options, returned in (
        ({}, "all_storage_classes_128K"),
        ({"TransitionDefaultMinimumObjectSize": "varies_by_storage_class"}, "varies_by_storage_class"),
    ):
        assert (
            s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration=rules, **options)[
                "TransitionDefaultMinimumObjectSize"
            ]
            == returned
        )
        response = s3.get_bucket_lifecycle_configuration(Bucket=bucket)
        assert response["TransitionDefaultMinimumObjectSize"] == returned and response["Rules"] == rules["Rules"]
    assert 'rule-id="a"' in headers(s3.put_object(Bucket=bucket, Key="k"))["x-amz-expiration"]
    document = (
        b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>"
        b"<Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>"
    )
    response = raw("PUT", f"/{bucket}?lifecycle", {"x-amz-transition-default-minimum-object-size": "tiny"}, document)
    assert (response.status, response.code) == (400, "InvalidRequest")


class TestPolicyStatus:
    def test_a_bucket_without_a_policy_has_no_status(self, s3, bucket):
        s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
        with refused(404, "NoSuchBucketPolicy"):
            s3.get_bucket_policy_status(Bucket=bucket)

    @pytest.mark.parametrize(
        "blocks, public",
        [
            (["10.0.0.0/8", "192.168.0.0/16"], False),
            (["8.0.0.0/7"], True),
            (["2001:db8::/32"], False),
            (["2001::/16"], True),
        ],
    )
    def test_policies_for_wide_address_ranges_are_public(self, s3, bucket, blocks, public):
        statement = {
            "Effect": "Allow",
            "Principal": "*",
            "Action": "s3:GetObject",
            "Resource": f"arn:aws:s3:::{bucket}/*",
            "Condition": {"IpAddress": {"aws:SourceIp": blocks}},
        }
        s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
        assert s3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"]["IsPublic"] is public


def test_enforced_ownership_gives_all_objects_to_the_owner(s3, bob, bucket):
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    bob.put_object(Bucket=bucket, Key="k", Body=b"x")
    s3.put_bucket_acl(Bucket=bucket, ACL="private")
    s3.put_bucket_ownership_controls(
        Bucket=bucket, OwnershipControls={"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
    )
    response = s3.get_object_acl(Bucket=bucket, Key="k")
    assert response["Owner"]["ID"] == "ann" and [grant["Grantee"]["ID"] for grant in response["Grants"]] == ["ann"]
    for entries in (
        s3.list_objects(Bucket=bucket)["Contents"],
        s3.list_objects_v2(Bucket=bucket, FetchOwner=True)["Contents"],
        s3.list_object_versions(Bucket=bucket)["Versions"],
    ):
        assert [entry["Owner"]["ID"] for entry in entries] == ["ann"]
    assert (
        body(s3.get_object(Bucket=bucket, Key="k")) == b"x" and status(s3.delete_object(Bucket=bucket, Key="k")) == 204
    )


@pytest.mark.parametrize(
    "query, root",
    [
        ("acl", "AccessControlPolicy"),
        ("encryption", "ServerSideEncryptionConfiguration"),
        ("location", "LocationConstraint"),
        ("logging", "BucketLoggingStatus"),
        ("object-lock", "ObjectLockConfiguration"),
        ("ownershipControls", "OwnershipControls"),
        ("policyStatus", "PolicyStatus"),
        ("publicAccessBlock", "PublicAccessBlockConfiguration"),
        ("replication", "ReplicationConfiguration"),
        ("versioning", "VersioningConfiguration"),
    ],
)
def test_documents_have_their_namespace(s3, raw, locked, query, root):
    s3.put_bucket_encryption(
        Bucket=locked,
        ServerSideEncryptionConfiguration={
            "Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}]
        },
    )
    s3.put_bucket_ownership_controls(Bucket=locked, OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]})
    s3.put_public_access_block(Bucket=locked, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    s3.put_bucket_replication(
        Bucket=locked,
        ReplicationConfiguration={
            "Role": "r",
            "Rules": [{"Status": "Enabled", "Prefix": "", "Destination": {"Bucket": f"arn:aws:s3:::{locked}"}}],
        },
    )
    statement = {
        "Effect": "Allow",
        "Principal": {"AWS": "bob"},
        "Action": "s3:GetObject",
        "Resource": f"arn:aws:s3:::{locked}/*",
    }
    s3.put_bucket_policy(Bucket=locked, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    response = raw("GET", f"/{locked}?{query}")
    assert (
        response.status == 200 and f'<{root} xmlns="http://s3.amazonaws.com/doc/2006-03-01/">'.encode() in response.body
    )
    assert raw("GET", f"/{locked}?policy").headers["content-type"] == "application/json"


def test_the_owner_keeps_access_when_an_acl_omits_the_owner(s3, bob, bucket):
    """The AWS guides set an ACL that names only the log delivery group. The bucket owner still keeps full control."""
    logs = 'uri="http://acs.amazonaws.com/groups/s3/LogDelivery"'
    s3.put_bucket_acl(Bucket=bucket, GrantWrite=logs, GrantReadACP=logs)
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", GrantRead="id=bob")
    assert len(s3.get_object_acl(Bucket=bucket, Key="k")["Grants"]) == 1
    for client in (s3, bob):
        assert body(client.get_object(Bucket=bucket, Key="k")) == b"x"
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 1
