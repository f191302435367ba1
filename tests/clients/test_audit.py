"""The audit trail, the addresses of clients behind proxies, and the token for monitoring."""

import json
import socket
import urllib.parse

import pytest
import requests
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from conftest import refused
from nodes import Nodes, eventually
from receivers import Syslog, Webhook, serving


def test_every_administrative_change_is_recorded_without_its_secrets(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.configure('[audit]\nfile = "audit.log"\n[proxies]\ntrusted = ["127.0.0.1"]\nsource = "x-forwarded-for"')
        nodes.start()
        nodes.cli("user", "create", "ann", "--access-key", "ANN", "--secret-key", "ann-secret")
        nodes.cli("bucket", "create", "other")
        s3, iam = nodes.client(keys=("ANN", "ann-secret")), nodes.client("iam", keys=("ANN", "ann-secret"))
        s3.meta.events.register(
            "before-send", lambda request, **_: request.headers.update({"X-Forwarded-For": "7.7.7.7"})
        )
        created = s3.create_bucket(Bucket="own")["ResponseMetadata"]["RequestId"]
        s3.put_object(Bucket="own", Key="key")
        s3.get_bucket_acl(Bucket="own")
        with refused(403, "AccessDenied"):
            s3.delete_bucket(Bucket="other")
        assert requests.delete(nodes.nodes["dc-a-1"]["s3"] + "/other").status_code == 403
        iam.create_user(UserName="helper")
        secret = iam.create_access_key(UserName="helper")["AccessKey"]["SecretAccessKey"]
        for password in ["ann-secret", "wrong"]:
            assert nodes.admin("POST", "groups", {"name": "mine"}, ("ANN", password)).status_code == 403
        nodes.cli("repair", "pause")
        log = nodes.home("dc-a-1") / "audit.log"
        eventually(lambda: log.exists() and "repair" in log.read_text())
        records = [json.loads(line) for line in log.read_text().splitlines()]
        assert [tuple(it[name] for name in ["user", "action", "resource", "address", "status"]) for it in records] == [
            ("admin", "POST", "users", "127.0.0.1", 200),
            ("admin", "POST", "buckets", "127.0.0.1", 200),
            ("ann", "CreateBucket", "own", "7.7.7.7", 200),
            ("ann", "DeleteBucket", "other", "7.7.7.7", 403),
            ("ann", "CreateUser", "helper", "127.0.0.1", 200),
            ("ann", "CreateAccessKey", "helper", "127.0.0.1", 200),
            ("ann", "POST", "groups", "127.0.0.1", 403),
            ("admin", "POST", "repair", "127.0.0.1", 200),
        ]
        assert (records[0]["details"]["name"], records[2]["request_id"]) == ("ann", created)
        assert secret not in log.read_text() and "ann-secret" not in log.read_text()


@pytest.mark.parametrize("handler", [Webhook, Syslog])
def test_records_wait_for_their_target_across_a_kill(tmp_path, handler):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        port = nodes.spare_port
        hook = f'webhook = "siem"\n[[webhook]]\nname = "siem"\nurl = "http://127.0.0.1:{port}/"\naccounts = []'
        nodes.configure("[audit]\n" + (hook if handler is Webhook else f'syslog = "tcp://127.0.0.1:{port}"'))
        nodes.start()
        names = [f"bucket-{number}" for number in range(5)]
        for name in names:
            nodes.client().create_bucket(Bucket=name)
        nodes.kill("dc-a-1")
        nodes.start()

        def is_waiting(count):
            return (
                f"meridian_audit_waiting_records {count}\n"
                in requests.get(nodes.nodes["dc-a-1"]["rest"] + "/metrics").text
            )

        assert is_waiting(5)
        with serving(port, handler) as records:
            eventually(lambda: is_waiting(0))
            assert [(it["resource"], it["status"]) for it in records] == [(name, 200) for name in names]


def iam_call(nodes, keys, **form):
    url, data = nodes.nodes["dc-a-1"]["s3"] + "/", urllib.parse.urlencode(form)
    request = AWSRequest("POST", url, {"Content-Type": "application/x-www-form-urlencoded"}, data)
    SigV4Auth(Credentials(*keys), "iam", "dc-a").add_auth(request)
    return requests.post(url, data=data, headers=dict(request.headers), timeout=60)


def test_a_record_says_what_the_node_has_understood(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.configure('[audit]\nfile = "audit.log"')
        nodes.start()
        made = nodes.admin("POST", "users", ["backdoor", None, None, None, None, None, True]).json()
        keys = (made["access_key"], made["secret_key"])
        nodes.client("iam", keys=keys).create_user(UserName="boss")
        assert iam_call(nodes, keys, Action="CreateAccessKey", UserName="boss", Url="intern").status_code == 501
        key = nodes.client("iam", keys=keys).create_access_key(UserName="boss")["AccessKey"]["AccessKeyId"]
        secrets = ["--url", "http://ann:hidden@127.0.0.1:1", "--access-key", "a", "--secret-key", "hidden"]
        nodes.cli("remote", "add", "r", "s3://b12", *secrets, codes=(1, 2))
        nodes.cli("repair", "pause")
        log = nodes.home("dc-a-1") / "audit.log"
        eventually(lambda: log.exists() and "repair" in log.read_text())
        user, _, disguised, created, *_ = map(json.loads, log.read_text().splitlines())
        assert user["details"] == {"name": "backdoor", "admin": "true", "access_key": keys[0]}
        assert (disguised["resource"], created["details"]["AccessKeyId"]) == ("boss", key)
        assert "hidden" not in log.read_text()


class Choosy(Webhook):
    def do_POST(self):
        content = self.rfile.read(int(self.headers["Content-Length"]))
        if len(content) > 4096 or b"poison" in content:
            self.send_response(413)
        else:
            self.server.records.extend(json.loads(content)["Records"])
            self.send_response(204)
        self.end_headers()


def test_no_record_holds_up_the_others(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        hook = f'[[webhook]]\nname = "siem"\nurl = "http://127.0.0.1:{nodes.spare_port}/"\naccounts = []'
        nodes.configure(f'[audit]\nwebhook = "siem"\n{hook}')
        nodes.start()
        keys, poison = nodes.user("tenant")[1], nodes.user("poison")[1]
        iam_call(nodes, poison, Action="CreateUser", UserName="refused")
        for _ in range(20):
            assert iam_call(nodes, keys, Action="CreateUser", UserName="\x01" * 1024).status_code == 400
        nodes.user("last")
        with serving(nodes.spare_port, Choosy) as records:
            eventually(lambda: len(records) == 23)
            assert "last" in [record["details"].get("name") for record in records]
            assert sum(record["user"] == "tenant" and "refused" in record["details"] for record in records) == 20


def test_policies_see_the_address_that_a_trusted_proxy_names(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.configure('[proxies]\ntrusted = ["127.0.0.2"]\nsource = "proxy-protocol"')
        nodes.start()
        s3 = nodes.client()
        s3.create_bucket(Bucket="office")
        s3.put_object(Bucket="office", Key="key")
        statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::office/*"}
        statement["Condition"] = {"IpAddress": {"aws:SourceIp": "7.7.7.0/24"}}
        s3.put_bucket_policy(Bucket="office", Policy=json.dumps({"Statement": [statement]}))

        def status(source, client):
            port = int(nodes.nodes["dc-a-1"]["s3"].rsplit(":", 1)[1])
            header = f"PROXY TCP4 {client} 127.0.0.1 1 2\r\n" if client else ""
            with socket.create_connection(("127.0.0.1", port), 10, (source, 0)) as connection:
                connection.sendall(
                    f"{header}GET /office/key HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: 7.7.7.7\r\n\r\n".encode()
                )
                try:
                    return connection.recv(100)[9:12]
                except ConnectionResetError:
                    return b""

        assert [status("127.0.0.2", client) for client in ["7.7.7.7", "8.8.8.8", None]] == [b"200", b"403", b""]
        assert [status("127.0.0.1", client) for client in ["7.7.7.7", None]] == [b"400", b"403"]


def test_metrics_and_topology_need_the_token(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1) as nodes:
        nodes.configure('[monitoring]\ntoken = "token"', token="0123456789abcdef\n")
        nodes.start()
        for path in ["/metrics", "/dir/status", "/vol/status", "/cluster/status"]:
            tried = [{}, *({"Authorization": f"Bearer {token}"} for token in ["0123456789abcde", "0123456789abcdef"])]
            url = nodes.nodes["dc-a-1"]["rest"] + path
            assert [requests.get(url, headers=headers).status_code for headers in tried] == [401, 401, 200], path
