"""`meridian server`: one node from one command."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess

import boto3
import pytest
import requests
from botocore.config import Config
from botocore.exceptions import ClientError
from conftest import free_ports, release_ports
from nodes import eventually

PROGRAM = os.environ.get("MERIDIAN_BIN") or shutil.which("meridian")
KEYS = ("root-user", "a secret:/+")
MINIO = {"MINIO_ROOT_USER": KEYS[0], "MINIO_ROOT_PASSWORD": KEYS[1]}


class Server:
    def __init__(self, home, port, name="store"):
        self.home, self.directory, self.port = home, home / name, port
        self.url = f"http://127.0.0.1:{port}"

    def words(self, *options):
        return [PROGRAM, "server", self.directory, "--address", f"127.0.0.1:{self.port}", *options]

    @contextlib.contextmanager
    def running(self, *options, **env):
        """Yields what the server has printed when it is ready."""
        output = self.home / "output"
        with open(output, "wb") as log, subprocess.Popen(self.words(*options), env=env, stdout=log, stderr=log) as run:
            try:
                eventually(lambda: run.poll() is not None or "For commands" in output.read_text())
                assert run.poll() is None, output.read_text()
                yield output.read_text()
                run.send_signal(signal.SIGTERM)
                assert run.wait(60) == 0 and "notice_ms" not in output.read_text()
            finally:
                run.kill()

    def refusal(self, *options, **env):
        done = subprocess.run(self.words(*options), env=env, capture_output=True, text=True, timeout=60)
        assert done.returncode == 2, done.stderr
        return done.stderr

    def cli(self, *words):
        env = {"MERIDIAN_DATA": self.directory}
        done = subprocess.run([PROGRAM, *words], env=env, capture_output=True, text=True, timeout=120)
        return done.returncode, done.stdout + done.stderr

    def client(self, keys, region="us-east-1", verify=None):
        access = {"aws_access_key_id": keys[0], "aws_secret_access_key": keys[1]}
        url = self.url.replace("http", "https") if verify else self.url
        once = Config(retries={"total_max_attempts": 1})
        return boto3.client("s3", endpoint_url=url, region_name=region, verify=verify, config=once, **access)


@pytest.fixture
def server(tmp_path):
    port = free_ports()
    yield Server(tmp_path, port)
    release_ports(port)


def test_generated_keys_are_printed_once_and_given_keys_replace_them(server):
    with server.running("--bucket", "first") as printed:
        generated = tuple(re.findall(r"(?:Access|Secret) key +(\S+)", printed))
        server.client(generated).put_object(Bucket="first", Key="key", Body=b"kept")
        console = re.search(r"Console +(\S+)", printed)[1]
        assert requests.get(console.removesuffix("ui"), timeout=30).url == console
        assert "another server" in server.refusal(**MINIO)
    with server.running() as printed:
        assert generated[1] not in printed and server.client(generated).list_buckets()
    with server.running("--bucket", "first", MINIO_DEFAULT_BUCKETS="second,third", MINIO_BROWSER="off", **MINIO) as text:
        assert "no effect: MINIO_BROWSER;" in text and KEYS[1] not in text
        for region in ["us-east-1", "eu-central-1", "auto"]:
            assert server.client(KEYS, region).get_object(Bucket="first", Key="key")["Body"].read() == b"kept"
        assert [it["Name"] for it in server.client(KEYS).list_buckets()["Buckets"]] == ["first", "second", "third"]
        with pytest.raises(ClientError, match="InvalidAccessKeyId"):
            server.client(generated).list_buckets()
        assert server.cli("ready")[0] == server.cli("bucket", "set", "first", "--quota", "1MB")[0] == 0
        assert max(map(len, server.cli("bucket", "list")[1].splitlines())) <= 80
        assert "History: off.\n" in server.cli("bucket", "show", "first")[1]


def test_the_manual_names_values_and_variables(server, tmp_path):
    assert server.cli("manual", tmp_path)[0] == 0
    assert "config <CONFIG>" in (tmp_path / "meridian-node-check.1").read_text()
    assert "MERIDIAN_ACCESS_KEY" in (tmp_path / "meridian-server.1").read_text()


def test_wrong_settings_create_nothing(server):
    assert "set both" in server.refusal(MINIO_ROOT_USER="someone")
    assert "8 to 256" in server.refusal(MINIO_ROOT_USER="someone", MINIO_ROOT_PASSWORD="short")
    assert "no bucket name" in server.refusal(MINIO_DEFAULT_BUCKETS="open:public")
    assert not server.directory.exists()


def test_tls_holds_until_it_is_switched_off(server, tmp_path):
    with server.running("--tls", **MINIO):
        assert server.client(KEYS, verify=str(server.directory / "ca/ca.pem")).list_buckets()
    subprocess.run([PROGRAM, "init", "--dir", tmp_path / "other", "--tls"], check=True, capture_output=True)
    files, ca = tmp_path / "other/dc-a/dc-a-1/client-tls", tmp_path / "other/ca/ca.pem"
    given = ["--tls-certificate", files / "cert.pem", "--tls-key", files / "key.pem", "--ca-file", ca]
    for options in [given, []]:
        with server.running(*options):
            assert server.client(KEYS, verify=str(ca)).list_buckets() and server.cli("ready")[0] == 0
    with server.running("--tls=false"):
        assert server.client(KEYS).list_buckets()


def test_new_nodes_get_the_present_address_and_then_fix_it(server):
    with server.running(**MINIO):
        code, text = server.cli("node", "add", "dc-a-2", "--address", "192.0.2.1")
        assert code == 2 and "--peer-address" in text
    with server.running("--peer-address", "127.0.0.2", "--bucket", "old"):
        server.client(KEYS).put_object(Bucket="old", Key="key", Body=os.urandom(100_000))
        for words in [["node", "add", "dc-a-2"], ["dc", "add", "dc-b"]]:
            code, text = server.cli(*words, "--json")
            assert code == 0, text
        # Otherwise there is a moment in which dc-b is a member, and seems to have everything.
        eventually(lambda: json.loads(server.cli("dc", "list", "--json")[1])[1]["bytes_to_copy"] >= 100_000)
        eventually(lambda: "start its nodes" in server.cli("status")[1])
        assert "READY" not in server.cli("status")[1]
    for home in ["dc-a/dc-a-2", "dc-b/dc-b-1"]:
        listed = (server.directory / home / "node.toml").read_text()
        assert all(f'"127.0.0.2:{server.port + offset}"' in listed for offset in [2, 3, 4]), listed
    assert "name the one with ready.json" in Server(server.directory / "dc-a", server.port, "dc-a-1").refusal()
    assert "keep that" in server.refusal("--peer-address", "127.0.0.3")
    assert "secrets rotate" in server.refusal(MINIO_ROOT_USER="another", MINIO_ROOT_PASSWORD="another-secret")
    assert json.loads((server.directory / "ready.json").read_text())["access_key"] == KEYS[0]


@pytest.mark.integration
def test_a_script_for_the_container_of_minio_works(server, tmp_path):
    from test_import import program

    script = f"""
        until curl -fs {server.url}/minio/health/live; do sleep 0.01; done
        mc alias set local {server.url} "$MINIO_ROOT_USER" "$MINIO_ROOT_PASSWORD"
        mc mb --ignore-existing local/public
        mc anonymous set download local/public
        echo served > file && mc cp file local/public/
        mc admin user list local 2>&1 | grep -q 'meridian user'
        curl -fs {server.url}/public/file"""
    env = {**MINIO, "HOME": tmp_path, "PATH": f"{os.path.dirname(program('mc'))}:{os.environ['PATH']}"}
    with subprocess.Popen(server.words("--console-address", f"127.0.0.1:{server.port + 50}"), env=env) as run:
        try:
            done = subprocess.run(["sh", "-ec", script], env=env, cwd=tmp_path, capture_output=True, timeout=120)
        finally:
            run.kill()
    assert done.stdout.endswith(b"served\n"), done


def test_a_ready_file_from_before_a_rotation_gets_the_keys_in_use(server):
    with server.running(**MINIO):
        before = (server.directory / "ready.json").read_text()
        assert server.cli("secrets", "rotate", "admin", "--overlap", "0s")[0] == 0
    (server.directory / "ready.json").write_text(before)
    with server.running():
        assert server.cli("bucket", "list")[0] == 0
