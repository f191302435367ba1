"""Events name their request, reach NATS JetStream, and go only to the targets that an account may use."""

import base64
import json

import pytest
import requests
from conftest import refused
from nodes import Nodes, eventually
from receivers import Nats, Webhook, serving


def notify(s3, bucket, webhook, event="s3:ObjectCreated:*"):
    queue = {"Id": "rule", "QueueArn": f"arn:meridian:sqs::{webhook}:webhook", "Events": [event]}
    s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={"QueueConfigurations": [queue]})


def test_events_name_their_request_and_targets_their_accounts(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes, serving(nodes.spare_port, Webhook) as records:
        url = f"http://127.0.0.1:{nodes.spare_port}/"
        nodes.configure(f'[[webhook]]\nname = "hook"\nurl = "{url}"\naccounts = ["111111111111"]')
        nodes.start()
        nodes.cli("user", "create", "ann", "--id", "111111111111", "--access-key", "ANN", "--secret-key", "secret")
        s3, other = nodes.client(keys=("ANN", "secret")), nodes.client(keys=nodes.user("bob")[1])
        other.create_bucket(Bucket="other")
        with refused(400, "InvalidArgument"):
            notify(other, "other", "hook")
        s3.create_bucket(Bucket="own")
        notify(s3, "own", "hook")
        s3.put_object(Bucket="own", Key=".meridian/locks/of-a-mount", Body=b"x")
        put = s3.put_object(Bucket="own", Key="Put", Body=b"x")["ResponseMetadata"]["RequestId"]
        s3.copy_object(Bucket="own", Key="Copy", CopySource="own/Put")
        form = s3.generate_presigned_post("own", "Post")
        requests.post(form["url"], data=form["fields"], files={"file": b"x"}).raise_for_status()
        eventually(lambda: len(records) >= 3)
        by_key = {it["s3"]["object"]["key"]: it for it in records}
        assert set(by_key) == {"Put", "Copy", "Post"}
        for key in ["Put", "Copy", "Post"]:
            record = by_key[key]
            found = record["eventName"], record["userIdentity"], record["requestParameters"]
            assert found == (f"ObjectCreated:{key}", {"principalId": "111111111111"}, {"sourceIPAddress": "127.0.0.1"})
        assert by_key["Put"]["responseElements"]["x-amz-request-id"] == put

        nodes.cli("bucket", "set", "own", "--owner", "bob")
        eventually(lambda: "for this owner" in nodes.cli("bucket", "events", "status", codes=(0, 1)))
        other.put_object(Bucket="own", Key="of bob")
        (rule,) = json.loads(nodes.cli("bucket", "events", "status", "--json", codes=(1,)))
        assert rule["waiting"] >= 1
        assert "of+bob" not in json.dumps(records)


@pytest.mark.integration
def test_events_wait_for_a_stream_of_jetstream(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nats, s3 = Nats(nodes.spare_port, tmp_path / "nats"), nodes.client()
        url = f"nats://127.0.0.1:{nats.port}/files.new"
        nodes.configure(f'[[webhook]]\nname = "nats"\nurl = "{url}"\ncredentials = "login"', login="u:p")
        nodes.start()
        s3.create_bucket(Bucket="files")
        notify(s3, "files", "nats")

        def sizes():
            count = nats.request("$JS.API.STREAM.INFO.files")["state"]["messages"]
            stored = [nats.request("$JS.API.STREAM.MSG.GET.files", {"seq": n + 1})["message"] for n in range(count)]
            return [json.loads(base64.b64decode(it["data"]))["Records"][0]["s3"]["object"]["size"] for it in stored]

        with nats:
            s3.put_object(Bucket="files", Key="key", Body=b"1")
            eventually(lambda: "no stream of JetStream" in nodes.cli("bucket", "events", "status", codes=(0, 1)))
            nats.request("$JS.API.STREAM.CREATE.files", {"name": "files", "subjects": ["files.*"]})
            eventually(lambda: sizes() == [1])
        for size in [2, 3]:
            s3.put_object(Bucket="files", Key="key", Body=b"1" * size)
        with nats:
            eventually(lambda: sizes() == [1, 2, 3], 120)
