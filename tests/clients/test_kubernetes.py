"""`meridian operator` against a real Kubernetes API server, with the arguments and the rights that the chart gives it.

Except in the test of `meridian updater`, no controllers of Kubernetes run. So no pod starts, and a Secret is not
deleted with its owner.
"""

import base64
import contextlib
import http.server
import json
import os
import secrets
import shutil
import subprocess
import threading
from pathlib import Path

import pytest
import requests
from botocore.exceptions import ClientError
from conftest import body, fresh_name, refused
from nodes import Nodes, eventually

pytestmark = pytest.mark.slow
CHART = Path(__file__).parents[2] / "compose/helm/meridian"


class Relay(http.server.BaseHTTPRequestHandler):
    """Passes the operator's calls to a node. It can kill the operator before or after a change."""

    def relay(self):
        data = self.rfile.read(int(self.headers.get("content-length", 0)))
        if self.server.is_down or self.crashes(data):
            return
        response = requests.request(self.command, self.server.node + self.path, data=data, headers=dict(self.headers))
        if not self.crashes(data):
            self.send_response_only(response.status_code)
            self.end_headers()
            self.wfile.write(response.content)

    do_GET = do_PUT = do_POST = do_DELETE = relay

    def crashes(self, data):
        # The operator also retries the refused resources of earlier tests.
        if self.command == "GET" or self.server.namespace not in self.path + data.decode():
            return False
        self.server.steps_left -= 1
        if is_due := self.server.steps_left == 0:
            self.server.kill()
        return is_due


class Kubernetes:
    def __init__(self, directory, nodes, stack):
        self.directory, self.nodes, self.stack, self.port = directory, nodes, stack, nodes.spare_port
        self.start_api_server()
        self.relay = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Relay)
        vars(self.relay).update(node=nodes.nodes["dc-a-1"]["rest"], kill=self.kill, is_down=False, steps_left=0)
        self.relay.namespace = ""
        threading.Thread(target=self.relay.serve_forever, daemon=True).start()
        stack.callback(self.relay.shutdown)
        self.endpoint = f"http://127.0.0.1:{self.relay.server_port}"
        values = f"tls=false,operator.enabled=true,operator.clusterName=test,operator.endpoints={{{self.endpoint}}}"
        self.run("helm", "install", "store", CHART, "--namespace=meridian", "--create-namespace", "--set", values)
        self.run("kubectl", "wait", "--for=condition=Established", "crd", "--all")
        deployment = json.loads(self.run("kubectl", "-nmeridian", "get", "deployment/store-operator", "-ojson"))
        pod = deployment["spec"]["template"]["spec"]
        self.arguments = pod["containers"][0]["args"]
        self.sign_in("operator", self.run("kubectl", "-nmeridian", "create", "token", pod["serviceAccountName"]))
        made = json.loads(nodes.cli("user", "create", "test", "--driver", "--json"))
        self.keys = {"MERIDIAN_ACCESS_KEY": made["access_key"], "MERIDIAN_SECRET_KEY": made["secret_key"]}

    def start_api_server(self):
        etcd, peer = (f"http://127.0.0.1:{self.port + offset}" for offset in [1, 2])
        words = f"""etcd --listen-client-urls {etcd} --advertise-client-urls {etcd} --listen-peer-urls {peer}
            --initial-advertise-peer-urls {peer} --initial-cluster default={peer}"""
        self.spawn(words.split())
        token = secrets.token_hex()
        (self.directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        self.run("openssl", "genrsa", "-out", self.directory / "accounts.key", "2048")
        words = f"""kube-apiserver --etcd-servers {etcd} --bind-address 127.0.0.1 --secure-port {self.port}
            --cert-dir certificates --service-cluster-ip-range 10.0.0.0/16 --token-auth-file tokens
            --authorization-mode RBAC --enable-admission-plugins OwnerReferencesPermissionEnforcement
            --service-account-issuer https://localhost --service-account-key-file accounts.key
            --service-account-signing-key-file accounts.key"""
        self.spawn(words.split())
        self.sign_in("admin", token)
        eventually(lambda: self.run("kubectl", "get", "--raw=/readyz", check=False) == "ok", 300)

    def sign_in(self, name, token):
        cluster = {"server": f"https://127.0.0.1:{self.port}", "insecure-skip-tls-verify": True}
        parts = {"cluster": cluster, "user": {"token": token}, "context": {"cluster": name, "user": name}}
        config = {f"{kind}s": [{"name": name, kind: part}] for kind, part in parts.items()}
        (self.directory / name).write_text(json.dumps({**config, "current-context": name}))

    def spawn(self, words, **variables):
        with open(self.directory / f"{Path(words[0]).name}.log", "ab") as log:
            process = subprocess.Popen(words, cwd=self.directory, env=os.environ | variables, stdout=log, stderr=log)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def run(self, *words, input=None, check=True):
        variables = os.environ | {"KUBECONFIG": str(self.directory / "admin"), "HOME": str(self.directory)}
        done = subprocess.run(words, input=input, env=variables, capture_output=True, text=True)
        assert done.returncode == 0 or not check, done.stderr
        return done.stdout.strip()

    def start(self, *more):
        self.operator = self.spawn([self.nodes.program, *self.arguments, *more], KUBECONFIG="operator", **self.keys)

    def kill(self):
        self.operator.kill()
        self.operator.wait()


class Namespace:
    """Its name is also free for a bucket."""

    def __init__(self, kubernetes):
        self.kubernetes, self.nodes, self.name = kubernetes, kubernetes.nodes, fresh_name()
        self.kubectl("create", "namespace", self.name)

    def kubectl(self, *words, **options):
        return self.kubernetes.run("kubectl", "--namespace", self.name, *words, **options)

    def get(self, kind, name):
        return json.loads(self.kubectl("get", kind, name, "--ignore-not-found", "-ojson") or "{}")

    def apply(self, kind, name, until="Reconciled", **spec):
        resource = {"apiVersion": "meridian.storage/v1alpha1", "kind": kind, "metadata": {"name": name}}
        self.kubectl("apply", "-f-", input=json.dumps(resource | ({"spec": spec} if spec else {})))
        if until:
            self.wait(kind, name, until)

    def wait(self, kind, name, reason="Reconciled"):
        def has_reason():
            resource = self.get(kind, name)
            condition = resource.get("status", {}).get("conditions", [{}])[0]
            is_current = condition.get("observedGeneration") == resource["metadata"]["generation"]
            return is_current and condition["reason"] == reason

        eventually(has_reason)

    def delete(self, kind, name, *options):
        self.kubectl("delete", kind, name, "--timeout=60s", *options)

    def secret(self, name):
        return {key: base64.b64decode(text).decode() for key, text in self.get("secret", name).get("data", {}).items()}

    def client(self, name, service="s3"):
        secret = self.secret(name)
        return self.nodes.client(service, keys=(secret["AWS_ACCESS_KEY_ID"], secret["AWS_SECRET_ACCESS_KEY"]))

    def key(self, name="app", **spec):
        self.apply("AccessKey", name, bucket=self.name, **spec)
        return self.client(spec.get("secretName", name))

    def opens(self, client):
        try:
            return bool(client.list_objects_v2(Bucket=self.name))
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 403
            return False

    def valid_keys(self):
        users = [user for user in self.nodes.admin("GET", "users").json() if self.name in user["name"]]
        return [key["access_key"] for user in users for key in user["access_keys"]]

    def bucket(self):
        return self.nodes.admin("GET", f"buckets/{self.name}")


class PodAddresses(http.server.BaseHTTPRequestHandler):
    """Stands for the DNS names of the pods: it passes `/POD/PATH` to that node."""

    def do_GET(self):
        _, pod, path = self.path.split("/", 2)
        with contextlib.suppress(requests.ConnectionError):
            response = requests.get(f"{self.server.nodes[pod]['rest']}/{path}", timeout=60)
            self.send_response_only(response.status_code)
            self.end_headers()
            self.wfile.write(response.content)


class Update:
    """Runs the chart's updater with its rights, and the controllers of Kubernetes. The test acts as the kubelet."""

    def __init__(self, kubernetes):
        self.kubernetes = kubernetes
        words = """kube-controller-manager --kubeconfig admin --controllers statefulset,disruption
            --leader-elect=false --secure-port 0"""
        self.kubectl("create", "serviceaccount", "default")
        kubernetes.spawn(words.split())
        addresses = http.server.ThreadingHTTPServer(("127.0.0.1", 0), PodAddresses)
        addresses.nodes = kubernetes.nodes.nodes
        threading.Thread(target=addresses.serve_forever, daemon=True).start()
        kubernetes.stack.callback(addresses.shutdown)
        pod = json.loads(self.kubectl("get", "deployment/store-updater", "-ojson"))["spec"]["template"]["spec"]
        kubernetes.sign_in("updater", self.kubectl("create", "token", pod["serviceAccountName"]))
        config = json.loads((kubernetes.directory / "updater").read_text())
        config["contexts"][0]["context"]["namespace"] = "meridian"
        (kubernetes.directory / "updater").write_text(json.dumps(config))
        *arguments, _ = pod["containers"][0]["args"]
        address = f"--address=http://127.0.0.1:{addresses.server_port}/{{pod}}"
        kubernetes.spawn([kubernetes.nodes.program, *arguments, address], KUBECONFIG="updater")

    def kubectl(self, *words):
        return self.kubernetes.run("kubectl", "-nmeridian", *words)

    def pods(self):
        found = json.loads(self.kubectl("get", "pods", "-ojson"))["items"]
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in found}

    def report(self, pod, is_ready):
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": "2021-01-04T10:00:00Z"}
        status = {"status": {"phase": "Running", "conditions": [ready]}}
        self.kubectl("patch", "pod", pod, "--subresource=status", "-p", json.dumps(status))

    def await_log(self, text):
        log = self.kubernetes.directory / f"{Path(self.kubernetes.nodes.program).name}.log"
        eventually(lambda: text in log.read_text())


def test_an_update_stops_no_second_node(tmp_path):
    if not shutil.which("kube-controller-manager"):
        pytest.skip("kube-controller-manager is missing: run `make operator-test`")
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 3) as nodes, contextlib.ExitStack() as stack:
        nodes.start()
        update = Update(Kubernetes(tmp_path, nodes, stack))
        eventually(lambda: len(update.pods()) == 3)
        before = update.pods()

        def replaced():
            now = update.pods()
            return len(now) == 3 and [pod for pod in sorted(before) if now[pod] != before[pod]]

        for pod in before:
            update.report(pod, is_ready=True)
        # Kubernetes does not know yet that this node is down.
        nodes.kill("dc-a-1")
        update.kubectl("rollout", "restart", "statefulset/dc-a")
        update.await_log("dc-a-1 is down or behind")
        assert replaced() == []

        update.report("dc-a-1", is_ready=False)
        eventually(lambda: replaced() == ["dc-a-1"])
        update.await_log("waits until dc-a-1 is ready")
        nodes.start("dc-a-1")
        update.report("dc-a-1", is_ready=True)
        update.await_log("waits until dc-a-3 is ready")
        eventually(lambda: replaced() == ["dc-a-1", "dc-a-3"])
        update.report("dc-a-3", is_ready=True)
        eventually(lambda: replaced() == sorted(before))


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    if not shutil.which("kube-apiserver"):
        pytest.skip("kube-apiserver is missing: run `make operator-test`")
    directory = tmp_path_factory.mktemp("kubernetes")
    with Nodes(directory, "--datacenters", 1, "--nodes", 3) as nodes, contextlib.ExitStack() as stack:
        nodes.start()
        yield Kubernetes(directory, nodes, stack)


@pytest.fixture
def kubernetes(installed):
    installed.relay.is_down, installed.relay.steps_left = False, 0
    installed.start()
    yield installed
    installed.kill()
    log = (installed.directory / f"{Path(installed.nodes.program).name}.log").read_text()
    print(log[-4000:])
    assert "panicked" not in log and "forbidden" not in log


@pytest.fixture
def shop(kubernetes):
    namespace = Namespace(kubernetes)
    namespace.apply("Bucket", namespace.name)
    return namespace


def test_a_key_has_the_rights_of_its_access_until_it_is_deleted(shop):
    s3, bucket = shop.key(secretName="keys"), {"Bucket": shop.name}
    assert shop.secret("keys")["BUCKET_NAME"] == shop.name
    assert shop.secret("keys")["AWS_ENDPOINT_URL"] == "http://dc-a-clients.meridian.svc.cluster.local:9000"
    s3.put_object(**bucket, Key="a", Body=b"data", ACL="private")
    versioning = {**bucket, "VersioningConfiguration": {"Status": "Enabled"}}
    with refused(403, "AccessDenied"):
        s3.put_bucket_versioning(**versioning)
    shop.key(secretName="keys", access="Manage")
    s3.put_bucket_versioning(**versioning)
    for forbidden in [
        lambda: s3.create_bucket(Bucket=fresh_name()),
        lambda: s3.put_object(**bucket, Key="a", ACL="public-read"),
        lambda: s3.put_bucket_acl(**bucket, ACL="public-read"),
        lambda: shop.client("keys", "iam").create_user(UserName="second"),
    ]:
        with refused(403, "AccessDenied"):
            forbidden()
    shop.key(secretName="keys", access="ReadOnly")
    assert body(s3.get_object(**bucket, Key="a")) == b"data"
    with refused(403, "AccessDenied"):
        s3.delete_object(**bucket, Key="a")
    with pytest.raises(AssertionError, match="secretName can't be changed"):
        shop.key(secretName="other")
    shop.delete("AccessKey", "app")
    assert not shop.opens(s3) and shop.valid_keys() == []


def test_settings_are_applied_or_reported(shop):
    shop.apply("Bucket", shop.name, quota={"objects": 5}, replication="000")
    assert (shop.bucket().json()["quota"]["objects"], shop.bucket().json()["replication"]) == (5, "000")
    shop.apply("Bucket", shop.name, "Invalid", replication="200")
    shop.apply("Bucket", "x", "Invalid", deletionPolicy="DeleteIfEmpty")
    shop.delete("Bucket", "x")


def test_a_bucket_is_deleted_only_if_that_is_asked_and_it_is_empty(shop):
    shop.delete("Bucket", shop.name)
    before = shop.bucket().json()["id"]
    shop.apply("Bucket", shop.name, deletionPolicy="DeleteIfEmpty")
    assert shop.bucket().json()["id"] == before
    s3 = shop.key()
    s3.put_object(Bucket=shop.name, Key="a", Body=b"data")
    shop.delete("Bucket", shop.name, "--wait=false")
    shop.wait("Bucket", shop.name, "Conflict")
    assert body(s3.get_object(Bucket=shop.name, Key="a")) == b"data"
    s3.delete_object(Bucket=shop.name, Key="a")
    eventually(lambda: not shop.get("Bucket", shop.name))
    assert shop.bucket().status_code == 404


def test_a_namespace_gets_nothing_of_another_owner(kubernetes, shop):
    thief, outside = Namespace(kubernetes), fresh_name()
    shop.nodes.cli("bucket", "create", outside)
    for bucket in [shop.name, outside]:
        thief.apply("Bucket", bucket, "NotOwned", quota={"objects": 1}, deletionPolicy="DeleteIfEmpty")
        thief.apply("AccessKey", "app", "NotOwned", bucket=bucket)
        thief.delete("Bucket", bucket)
        assert shop.nodes.admin("GET", f"buckets/{bucket}").json()["quota"]["objects"] is None
    assert (thief.secret("app"), thief.valid_keys()) == ({}, [])
    s3 = shop.key()
    forged = json.dumps({"status": shop.get("AccessKey", "app")["status"]})
    thief.kubectl("patch", "AccessKey", "app", "--subresource=status", "--type=merge", "-p", forged)
    thief.delete("AccessKey", "app")
    assert shop.opens(s3)

    kubernetes.kill()
    assert shop.nodes.admin("PUT", f"buckets/{shop.name}/owner", {"owner": f"test.{thief.name}"}).ok
    assert not shop.opens(s3)
    kubernetes.start()
    shop.wait("AccessKey", "app", "NotOwned")
    thief.apply("AccessKey", "app", bucket=shop.name)
    assert shop.opens(thief.client("app"))


def test_a_user_with_the_name_of_a_namespace_is_not_adopted(kubernetes):
    namespace = Namespace(kubernetes)
    _, keys = kubernetes.nodes.user(f"test.{namespace.name}")
    kubernetes.nodes.client(keys=keys).create_bucket(Bucket=namespace.name)
    namespace.apply("Bucket", namespace.name, "NotOwned")
    namespace.apply("AccessKey", "app", "NotOwned", bucket=namespace.name)
    assert namespace.valid_keys() == [keys[0]]


def test_a_foreign_secret_is_left_alone(shop):
    shop.kubectl("create", "secret", "generic", "database", "--from-literal=password=mine")
    shop.key()
    for name in ["database", "app"]:
        before = shop.get("secret", name)
        shop.apply("AccessKey", "second", "ForeignSecret", bucket=shop.name, secretName=name)
        assert len(shop.valid_keys()) == 1
        shop.delete("AccessKey", "second")
        assert shop.get("secret", name) == before


def test_deleting_the_secret_replaces_the_key_unless_it_is_disabled(shop):
    old = shop.key()
    shop.delete("secret", "app", "--wait=false")
    eventually(lambda: shop.secret("app") and shop.opens(shop.client("app")))
    assert not shop.opens(old)
    status = shop.get("AccessKey", "app")["status"]
    assert shop.nodes.admin("PUT", f"users/{status['user']}/keys/{status['accessKeyId']}", {"active": False}).ok
    shop.delete("secret", "app", "--wait=false")
    shop.wait("AccessKey", "app", "Disabled")
    assert shop.secret("app") == {}


def test_a_key_that_an_administrator_has_deleted_does_not_come_back(kubernetes, shop):
    leaked = shop.key()
    kubernetes.kill()
    assert shop.nodes.admin("DELETE", f"users/{shop.get('AccessKey', 'app')['status']['user']}").ok
    shop.kubectl("label", "secret", "app", "team=shop")
    kubernetes.start()
    eventually(lambda: shop.opens(shop.client("app")))
    assert not shop.opens(leaked)


@pytest.mark.parametrize("step", [1, 2, 3, 4])
@pytest.mark.parametrize("is_deleted_meanwhile", [False, True])
def test_a_crash_leaves_no_key_outside_its_secret(kubernetes, shop, step, is_deleted_meanwhile):
    kubernetes.relay.namespace, kubernetes.relay.steps_left = shop.name, step
    shop.apply("AccessKey", "app", None, bucket=shop.name)
    assert kubernetes.operator.wait(60) == -9
    s3, stored = shop.client("app"), [shop.secret("app")["AWS_ACCESS_KEY_ID"]]
    assert shop.valid_keys() == (stored if step > 1 else [])
    if is_deleted_meanwhile:
        shop.delete("AccessKey", "app", "--wait=false")
    kubernetes.start()
    if not is_deleted_meanwhile:
        shop.wait("AccessKey", "app")
        assert shop.opens(s3) and shop.valid_keys() == stored
    shop.delete("AccessKey", "app", "--ignore-not-found")
    assert shop.valid_keys() == []


def test_a_deletion_waits_until_some_node_revokes_the_key(kubernetes, shop):
    s3, kubernetes.relay.is_down = shop.key(), True
    shop.delete("AccessKey", "app", "--wait=false")
    shop.wait("AccessKey", "app", "Unavailable")
    kubernetes.kill()
    kubernetes.start("--fallback", shop.nodes.nodes["dc-a-2"]["rest"])
    eventually(lambda: not shop.get("AccessKey", "app"))
    assert shop.valid_keys() == []
    eventually(lambda: not shop.opens(s3))


def test_a_key_is_revoked_even_if_its_finalizer_was_removed(kubernetes, shop):
    orphan, kept = shop.key(), shop.key("kept")
    kubernetes.kill()
    shop.kubectl("patch", "AccessKey", "app", "--type=merge", "-p", '{"metadata": {"finalizers": null}}')
    shop.delete("AccessKey", "app")
    assert shop.opens(orphan)
    kubernetes.start()
    eventually(lambda: not shop.opens(orphan))
    assert shop.opens(kept)
