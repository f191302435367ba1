"""Buckets: names, creation, listing, deletion, and the responses for missing configurations."""

import datetime

import pytest
from conftest import fresh_name, headers, refused, status


@pytest.mark.parametrize("name", ["ab", "a" * 64, "1.2.3.4", "192.168.5.123"])
def test_a_name_of_bad_length_or_shape_is_refused(raw, name):
    response = raw("PUT", f"/{name}")
    assert (response.status, response.code) == (400, "InvalidBucketName")


@pytest.mark.parametrize(
    "name",
    [
        "Upper",
        "under_score",
        "-dash",
        "dash-",
        "dots..two",
        "dot.-dash",
        "dash-.dot",
        ".dot",
        "dot.",
        "a!b",
        "sp%20ace",
    ],
)
def test_a_name_with_bad_characters_is_refused(raw, name):
    response = raw("PUT", f"/{name}")
    assert (response.status, response.code) == (400, "InvalidBucketName")


@pytest.mark.parametrize("name", ["abc", "a.b.c", "0digit", "a" * 63, "with-dash-and.dot"])
def test_valid_names_are_accepted(s3, name):
    response = s3.create_bucket(Bucket=name)
    assert status(response) == 200 and response["Location"] == f"/{name}"
    assert status(s3.head_bucket(Bucket=name)) == 200


def test_creating_a_bucket_twice_conflicts(s3, bucket):
    with refused(409, "BucketAlreadyOwnedByYou"):
        s3.create_bucket(Bucket=bucket)


def test_the_owner_can_create_a_bucket_twice_in_us_east_1(clients, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k")
    old, of_bob = (clients(user, region="us-east-1") for user in ("ann", "bob"))
    assert status(old.create_bucket(Bucket=bucket)) == 200 and s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 1
    with refused(409, "BucketAlreadyExists"):
        of_bob.create_bucket(Bucket=bucket)


def test_creating_a_bucket_of_another_account_conflicts(bob, bucket):
    with refused(409, "BucketAlreadyExists"):
        bob.create_bucket(Bucket=bucket)


def test_anonymous_clients_create_no_buckets(anonymous):
    with refused(403, "AccessDenied"):
        anonymous.create_bucket(Bucket=fresh_name())


def test_the_requested_location_is_returned(s3):
    name = fresh_name()
    s3.create_bucket(Bucket=name, CreateBucketConfiguration={"LocationConstraint": "dc-a"})
    assert s3.get_bucket_location(Bucket=name)["LocationConstraint"] == "dc-a"


def test_a_malformed_configuration_creates_no_bucket(raw, s3):
    name = fresh_name()
    response = raw("PUT", f"/{name}", body=b"<CreateBucketConfiguration><LocationCons")
    assert (response.status, response.code) == (400, "MalformedXML")
    with refused(404):
        s3.head_bucket(Bucket=name)


def test_head_of_a_missing_bucket_has_no_body(raw):
    response = raw("HEAD", f"/{fresh_name()}")
    assert (response.status, response.body) == (404, b"")


def test_head_bucket_returns_the_region(s3, bucket):
    assert headers(s3.head_bucket(Bucket=bucket))["x-amz-bucket-region"] == "dc-a"


@pytest.mark.parametrize(
    "operation",
    [
        "list_objects",
        "list_objects_v2",
        "list_object_versions",
        "delete_bucket",
        "get_bucket_location",
        "get_bucket_acl",
        "get_bucket_policy",
        "get_bucket_versioning",
        "get_bucket_tagging",
        "get_bucket_cors",
        "get_bucket_lifecycle_configuration",
        "get_object_lock_configuration",
        "list_multipart_uploads",
        "get_public_access_block",
        "get_bucket_ownership_controls",
        "get_bucket_encryption",
    ],
)
def test_operations_on_a_missing_bucket_fail(s3, operation):
    with refused(404, "NoSuchBucket"):
        getattr(s3, operation)(Bucket=fresh_name())


def test_writes_to_a_missing_bucket_fail(s3):
    with refused(404, "NoSuchBucket"):
        s3.put_object(Bucket=fresh_name(), Key="k", Body=b"x")
    with refused(404, "NoSuchBucket"):
        s3.create_multipart_upload(Bucket=fresh_name(), Key="k")
    with refused(404, "NoSuchBucket"):
        s3.delete_object(Bucket=fresh_name(), Key="k")
    with refused(404, "NoSuchBucket"):
        s3.get_object(Bucket=fresh_name(), Key="k")
    with refused(404, "NoSuchBucket"):
        s3.delete_objects(Bucket=fresh_name(), Delete={"Objects": [{"Key": "k"}]})


def test_an_error_names_its_resource_and_request(raw):
    name = fresh_name()
    response = raw("GET", f"/{name}/k")
    assert response.headers["content-type"].startswith("application/xml")
    assert response.code == "NoSuchBucket" and response.text("BucketName") == name
    assert response.text("RequestId") == response.headers["x-amz-request-id"] and response.text("HostId")


def test_the_error_for_a_missing_key_names_the_key(raw, bucket):
    response = raw("GET", f"/{bucket}/nothing")
    assert (response.status, response.code, response.text("Key")) == (404, "NoSuchKey", "nothing")


def test_every_response_has_a_request_id(s3, bucket):
    first, second = headers(s3.head_bucket(Bucket=bucket)), headers(s3.head_bucket(Bucket=bucket))
    assert first["x-amz-request-id"] != second["x-amz-request-id"] and first["x-amz-id-2"]


def test_a_deleted_bucket_is_gone(s3, bucket):
    assert status(s3.delete_bucket(Bucket=bucket)) == 204
    with refused(404, "NoSuchBucket"):
        s3.delete_bucket(Bucket=bucket)


def test_a_bucket_with_an_object_is_not_deleted(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k")
    with refused(409, "BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)


def test_a_bucket_with_a_delete_marker_is_not_deleted(s3, versioned):
    s3.delete_object(Bucket=versioned, Key="k")
    with refused(409, "BucketNotEmpty"):
        s3.delete_bucket(Bucket=versioned)


def test_a_bucket_of_another_account_is_not_deleted(bob, bucket):
    with refused(403, "AccessDenied"):
        bob.delete_bucket(Bucket=bucket)


def test_the_expected_owner_is_checked(s3, bucket):
    assert status(s3.head_bucket(Bucket=bucket, ExpectedBucketOwner="ann")) == 200
    with refused(403, "AccessDenied"):
        s3.list_objects_v2(Bucket=bucket, ExpectedBucketOwner="bob")


class TestListBuckets:
    def test_own_buckets_are_listed_with_owner_and_date(self, s3, bucket):
        response = s3.list_buckets()
        found = next(entry for entry in response["Buckets"] if entry["Name"] == bucket)
        age = datetime.datetime.now(datetime.timezone.utc) - found["CreationDate"]
        assert age < datetime.timedelta(minutes=5) and response["Owner"]["ID"] == "ann"

    def test_accounts_see_only_their_own_buckets(self, bob, bucket):
        assert bucket not in [entry["Name"] for entry in bob.list_buckets()["Buckets"]]

    def test_buckets_are_listed_by_prefix(self, s3):
        prefix = fresh_name()
        for suffix in "abc":
            s3.create_bucket(Bucket=f"{prefix}-{suffix}")
        response = s3.list_buckets(Prefix=prefix)
        assert [entry["Name"] for entry in response["Buckets"]] == [f"{prefix}-{suffix}" for suffix in "abc"]
        assert response["Prefix"] == prefix and "ContinuationToken" not in response

    def test_a_continuation_token_returns_the_next_page(self, s3):
        prefix = fresh_name()
        for suffix in "abc":
            s3.create_bucket(Bucket=f"{prefix}-{suffix}")
        first = s3.list_buckets(Prefix=prefix, MaxBuckets=2)
        assert len(first["Buckets"]) == 2
        second = s3.list_buckets(Prefix=prefix, MaxBuckets=2, ContinuationToken=first["ContinuationToken"])
        assert [entry["Name"] for entry in second["Buckets"]] == [f"{prefix}-c"] and "ContinuationToken" not in second

    @pytest.mark.parametrize("value", ["0", "10001", "-1", "x"])
    def test_a_bad_page_size_is_refused(self, raw, value):
        response = raw("GET", f"/?max-buckets={value}")
        assert (response.status, response.code) == (400, "InvalidArgument")

    def test_a_bad_token_is_refused(self, raw):
        response = raw("GET", "/?continuation-token=%21%21not-one")
        assert (response.status, response.code) == (400, "InvalidArgument")

    def test_anonymous_clients_list_no_buckets(self, raw):
        response = raw("GET", "/", user=None)
        assert response.status in (307, 403)

    def test_buckets_are_listed_by_region(self, s3, bucket):
        assert bucket in [entry["Name"] for entry in s3.list_buckets(BucketRegion="dc-a")["Buckets"]]


class TestConfigurations:
    """Bucket configurations, including those that were never set. Tools such as Terraform read all configurations."""

    @pytest.mark.parametrize(
        "operation, code",
        [
            ("get_bucket_policy", "NoSuchBucketPolicy"),
            ("get_bucket_tagging", "NoSuchTagSet"),
            ("get_bucket_cors", "NoSuchCORSConfiguration"),
            ("get_bucket_website", "NoSuchWebsiteConfiguration"),
            ("get_bucket_lifecycle_configuration", "NoSuchLifecycleConfiguration"),
            ("get_bucket_replication", "ReplicationConfigurationNotFoundError"),
            ("get_object_lock_configuration", "ObjectLockConfigurationNotFoundError"),
        ],
    )
    def test_missing_configurations_are_reported(self, s3, bucket, operation, code):
        with refused(404, code):
            getattr(s3, operation)(Bucket=bucket)

    @pytest.mark.parametrize(
        "operation, code",
        [
            ("get_bucket_analytics_configuration", "NoSuchConfiguration"),
            ("get_bucket_inventory_configuration", "NoSuchConfiguration"),
            ("get_bucket_metrics_configuration", "NoSuchConfiguration"),
            ("get_bucket_intelligent_tiering_configuration", "NoSuchConfiguration"),
        ],
    )
    def test_missing_configurations_are_reported_by_id(self, s3, bucket, operation, code):
        with refused(404, code):
            getattr(s3, operation)(Bucket=bucket, Id="one")

    @pytest.mark.parametrize(
        "operation",
        [
            "list_bucket_analytics_configurations",
            "list_bucket_inventory_configurations",
            "list_bucket_metrics_configurations",
            "list_bucket_intelligent_tiering_configurations",
        ],
    )
    def test_lists_of_missing_configurations_are_empty(self, s3, bucket, operation):
        response = getattr(s3, operation)(Bucket=bucket)
        assert status(response) == 200 and not response.get("IsTruncated")

    def test_default_configurations_are_returned(self, s3, bucket):
        assert s3.get_bucket_request_payment(Bucket=bucket)["Payer"] == "BucketOwner"
        assert "LoggingEnabled" not in s3.get_bucket_logging(Bucket=bucket)
        assert "Status" not in s3.get_bucket_accelerate_configuration(Bucket=bucket)
        assert "Status" not in s3.get_bucket_versioning(Bucket=bucket)
        assert not [
            name for name in s3.get_bucket_notification_configuration(Bucket=bucket) if name.endswith("Configurations")
        ]

    def test_default_notifications_and_payer_are_accepted(self, s3, bucket):
        s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={})
        assert (
            status(s3.put_bucket_request_payment(Bucket=bucket, RequestPaymentConfiguration={"Payer": "BucketOwner"}))
            == 200
        )

    def test_versioning_is_returned(self, s3, bucket):
        for wanted in ("Enabled", "Suspended", "Enabled"):
            s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": wanted})
            assert s3.get_bucket_versioning(Bucket=bucket)["Status"] == wanted

    @pytest.mark.parametrize(
        "document", [b"", b"<VersioningConfiguration><Status>Maybe</Status></VersioningConfiguration>", b"<Versioning"]
    )
    def test_a_malformed_versioning_configuration_is_refused(self, raw, bucket, document):
        response = raw("PUT", f"/{bucket}?versioning", body=document)
        assert (response.status, response.code) in [(400, "MalformedXML"), (400, "MissingRequestBodyError")]

    def test_a_lifecycle_is_returned(self, s3, bucket):
        rules = [
            {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "logs/"}, "Expiration": {"Days": 30}},
            {
                "ID": "parts",
                "Status": "Disabled",
                "Filter": {"Prefix": ""},
                "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 2},
            },
        ]
        s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": rules})
        assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == rules
        assert status(s3.delete_bucket_lifecycle(Bucket=bucket)) == 204
        with refused(404, "NoSuchLifecycleConfiguration"):
            s3.get_bucket_lifecycle_configuration(Bucket=bucket)

    @pytest.mark.parametrize(
        "rule, code",
        [
            (
                {"ID": "a" * 256, "Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 1}},
                "InvalidArgument",
            ),
            ({"ID": "a", "Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 0}}, "InvalidArgument"),
            ({"ID": "a", "Status": "enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 1}}, "MalformedXML"),
            (
                {
                    "ID": "a",
                    "Status": "Enabled",
                    "Filter": {"Prefix": ""},
                    "Expiration": {"Date": "2017-09-27T13:14:15Z"},
                },
                "InvalidArgument",
            ),
        ],
    )
    def test_an_invalid_lifecycle_rule_is_refused(self, s3, bucket, rule, code):
        with refused(400, code):
            s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})

    def test_lifecycle_rules_with_the_same_id_are_refused(self, s3, bucket):
        rule = {"ID": "a", "Status": "Enabled", "Filter": {"Prefix": "x"}, "Expiration": {"Days": 1}}
        with refused(400, "InvalidArgument"):
            s3.put_bucket_lifecycle_configuration(
                Bucket=bucket, LifecycleConfiguration={"Rules": [rule, {**rule, "Filter": {"Prefix": "y"}}]}
            )


def test_terraform_refresh_reads_every_configuration(s3, versioned):
    """Infrastructure tools send these requests for every bucket. No request may return 501 or 500."""
    operations = [
        name
        for name in dir(s3)
        if name.startswith(("get_bucket_", "get_object_lock", "get_public"))
        and not name.endswith(("metadata_configuration", "metadata_table_configuration", "abac"))
    ]
    for name in operations:
        shape = s3.meta.service_model.operation_model(s3.meta.method_to_api_mapping[name]).input_shape
        more = {"Id": "one"} if "Id" in shape.required_members else {}
        try:
            response = getattr(s3, name)(Bucket=versioned, **more)
        except s3.exceptions.ClientError as failure:
            response = failure.response
            assert response["Error"]["Code"].startswith("NoSuch") or response["Error"]["Code"].endswith(
                "NotFoundError"
            ), (
                name,
                response,
            )
        assert status(response) in (200, 404), (name, response)
    assert len(operations) > 15


def test_an_upload_returns_its_abort_date(s3, bucket):
    rule = {
        "ID": "parts",
        "Status": "Enabled",
        "Filter": {"Prefix": "a/"},
        "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 3},
    }
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    response = s3.create_multipart_upload(Bucket=bucket, Key="a/k")
    assert response["AbortRuleId"] == "parts" and (response["AbortDate"].hour, response["AbortDate"].minute) == (0, 0)
    assert "AbortDate" not in s3.create_multipart_upload(Bucket=bucket, Key="k")


def test_names_reserved_by_s3_are_refused(raw):
    for name in (
        "xn--name",
        "sthree-name",
        "amzn-s3-demo-name",
        "name-s3alias",
        "name--ol-s3",
        "name.mrap",
        "name--x-s3",
        "name--table-s3",
    ):
        response = raw("PUT", f"/{name}")
        assert (response.status, response.code) == (400, "InvalidBucketName"), name


def test_logging_needs_an_existing_target_bucket(s3, bob, bucket):
    def to(target):
        s3.put_bucket_logging(
            Bucket=bucket, BucketLoggingStatus={"LoggingEnabled": {"TargetBucket": target, "TargetPrefix": "l/"}}
        )

    with refused(400, "InvalidTargetBucketForLogging"):
        to(fresh_name())
    others = fresh_name()
    bob.create_bucket(Bucket=others)
    with refused(400, "InvalidTargetBucketForLogging"):
        to(others)
    to(bucket)
    assert s3.get_bucket_logging(Bucket=bucket)["LoggingEnabled"]["TargetBucket"] == bucket


@pytest.mark.parametrize("kind", ["metrics", "analytics", "inventory", "intelligent-tiering"])
def test_deleting_a_missing_configuration(raw, bucket, kind):
    response = raw("DELETE", f"/{bucket}?{kind}&id=x")
    assert (response.status, response.code) == (404, "NoSuchConfiguration")


def test_a_bucket_with_an_unfinished_upload_is_deleted(s3, bucket):
    s3.create_multipart_upload(Bucket=bucket, Key="k")
    assert status(s3.delete_bucket(Bucket=bucket)) == 204
