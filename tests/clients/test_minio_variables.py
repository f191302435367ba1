"""`meridian server` obeys a variable of MinIO, knows that it is harmless, or refuses to start."""

import subprocess

import pytest
import requests
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from conftest import body, free_ports, release_ports
from nodes import eventually
from test_server import KEYS, MINIO, PROGRAM, Server

REFUSED = {
    "MINIO_KMS_AUTO_ENCRYPTION": "on",
    "MINIO_KMS_SECRET_KEY": "key:c2VjcmV0",
    "MINIO_KMS_SECRET_KEY_FILE": "/run/secrets/key",
    "MINIO_KMS_KES_ENDPOINT": "https://kes.invalid",
    "MINIO_IDENTITY_OPENID_CONFIG_URL_COMPANY": "https://provider.invalid",
    "MINIO_IDENTITY_LDAP_SERVER_ADDR": "ldap.invalid:636",
    "MINIO_IDENTITY_TLS_ENABLE": "on",
    "MINIO_POLICY_PLUGIN_URL": "https://opa.invalid",
    "MINIO_IAM_OPA_URL": "https://opa.invalid",
    "MINIO_STS_DURATION": "15m",
    "MINIO_API_ROOT_ACCESS": "off",
    "MINIO_API_CORS_ALLOW_ORIGIN": "https://app.invalid",
    "MINIO_API_OBJECT_MAX_VERSIONS": "10",
    "MINIO_WORM": "on",
    "MINIO_STORAGE_CLASS_STANDARD": "EC:4",
    "MINIO_COMPRESSION_ENABLE": "on",
    "MINIO_NOTIFY_WEBHOOK_ENABLE_FIRST": "on",
    "MINIO_NOTIFY_WEBHOOK_ENDPOINT_FIRST": "https://hook.invalid",
    "MINIO_AUDIT_WEBHOOK_ENDPOINT": "https://hook.invalid",
    "MINIO_LAMBDA_WEBHOOK_ENABLE": "on",
    "MINIO_ETCD_ENDPOINTS": "https://etcd.invalid",
    "MINIO_VOLUMES": "/mnt/elsewhere",
    "MINIO_CONFIG": "/etc/minio.yaml",
    "MINIO_CONSOLE_ADDRESS": "127.0.0.1:9090",
    "MINIO_SCHEME": "https",
    "MINIO_BRAND_NEW": "on",
}
HARMLESS = {
    "MINIO_UPDATE": "off",
    "MINIO_BROWSER": "on",
    "MINIO_BROWSER_REDIRECT_URL": "https://console.invalid",
    "MINIO_SERVER_URL": "https://s3.invalid",
    "MINIO_SITE_REGION": "eu-central-1",
    "MINIO_PROMETHEUS_AUTH_TYPE": "public",
    "MINIO_CONSOLE_ADDRESS": ":9001",
    # Defaults.
    "MINIO_KMS_AUTO_ENCRYPTION": "off",
    "MINIO_KMS_SECRET_KEY": "",
    "MINIO_API_ROOT_ACCESS": "on",
    "MINIO_API_CORS_ALLOW_ORIGIN": "*",
    "MINIO_NOTIFY_WEBHOOK_ENABLE_FIRST": "off",
    "MINIO_NOTIFY_WEBHOOK_ENDPOINT_FIRST": "https://hook.invalid",
    # Kubernetes and Docker.
    "MINIO_SERVICE_HOST": "192.0.2.1",
    "MINIO_SERVICE_PORT_API": "9000",
    "MINIO_PORT": "tcp://192.0.2.1:9000",
    "MINIO_PORT_9000_TCP_ADDR": "192.0.2.1",
    "MINIO_KMS_PORT": "tcp://192.0.2.2:7373",
    "MINIO_KMS_PORT_7373_TCP": "tcp://192.0.2.2:7373",
    "MINIO_NAME": "/app/minio",
    "MINIO_ENV_MINIO_KMS_AUTO_ENCRYPTION": "on",
    # An application that shares the file of variables.
    "MINIO_ENDPOINT": "minio:9000",
    "MINIO_BUCKET_NAME": "uploads",
    "MINIO_USE_SSL": "true",
}


@pytest.fixture
def server(tmp_path):
    port = free_ports()
    yield Server(tmp_path, port)
    release_ports(port)


def put_at(server, host, path):
    """Writes with this name in the header `Host`."""
    request = AWSRequest("PUT", f"http://{host}:{server.port}{path}", data=b"new")
    S3SigV4Auth(Credentials(*KEYS), "s3", "us-east-1").add_auth(request)
    headers = {**request.headers, "Host": f"{host}:{server.port}"}
    return requests.put(server.url + path, b"new", headers=headers, timeout=60)


def keys_of(server, bucket):
    return [it["Key"] for it in server.client(KEYS).list_objects_v2(Bucket=bucket).get("Contents", [])]


def test_each_variable_that_would_be_ignored_stops_the_start(server):
    for name, value in REFUSED.items():
        assert f"{name}: " in server.refusal(**MINIO, **{name: value})
    said = server.refusal(**MINIO, **REFUSED)
    assert all(name in said for name in REFUSED) and "c2VjcmV0" not in said
    assert "no domain" in server.refusal(MINIO_DOMAIN="http://localhost:9000")
    assert "AUTO_ENCRYPTION" in server.refusal(MINIO_KMS_AUTO_ENCRYPTION="on", MINIO_KMS_ENABLE="off")
    assert not server.directory.exists()


def test_harmless_variables_are_only_named(server):
    with server.running(**MINIO, **HARMLESS, MINIO_VOLUMES=str(server.directory)) as printed:
        assert all(name in printed for name, value in HARMLESS.items() if value)


def test_a_file_of_variables_counts_like_the_environment(server, tmp_path):
    file = tmp_path / "config.env"
    assert "MINIO_CONFIG_ENV_FILE" in server.refusal(MINIO_CONFIG_ENV_FILE=file)
    file.write_text("export MINIO_KMS_AUTO_ENCRYPTION='on'\n")
    assert "MINIO_KMS_AUTO_ENCRYPTION" in server.refusal(MINIO_CONFIG_ENV_FILE=file, MINIO_KMS_AUTO_ENCRYPTION="off")
    file.write_text(f'# keys\n\nMINIO_ROOT_USER={KEYS[0]}\nexport MINIO_ROOT_PASSWORD="{KEYS[1]}"\n')
    with server.running("--bucket", "app", MINIO_CONFIG_ENV_FILE=file):
        assert keys_of(server, "app") == []


def test_a_bucket_in_the_host_name_is_never_taken_for_another(server):
    with server.running("--bucket", "app,public", **MINIO):
        refusal = put_at(server, "app.localhost", "/public/logo")
        assert refusal.status_code == 400 and "MINIO_DOMAIN" in refusal.text
        assert put_at(server, "s3.localhost", "/public/by-alias").ok
        assert put_at(server, "app.example.com", "/public/by-name").ok
    with server.running(MINIO_DOMAIN="localhost,example.com", **MINIO):
        assert put_at(server, "app.localhost", "/public/logo").ok
        assert put_at(server, "app.example.com.", "/public/second").ok
        assert put_at(server, "minio.example.com", "/public/by-server").ok
        assert keys_of(server, "app") == ["public/logo", "public/second"]
        assert keys_of(server, "public") == ["by-alias", "by-name", "by-server"]


def test_a_datacenter_without_the_domain_refuses_a_forwarded_write(server):
    with server.running("--bucket", "app,public", "--partitions", "2", MINIO_DOMAIN="example.com", **MINIO):
        assert server.cli("dc", "add", "dc-b")[0] == 0
        words = [PROGRAM, "node", "--config", server.directory / "dc-b/dc-b-1/node.toml"]
        with open(server.home / "dc-b.log", "wb") as log, subprocess.Popen(words, stdout=log, stderr=log) as other:
            try:
                eventually(lambda: server.cli("bucket", "set", "app", "--home", "dc-b")[0] == 0, 120)
                eventually(lambda: put_at(server, "example.com", "/app/by-path").ok, 120)
                refusal = put_at(server, "app.example.com", "/public/logo")
                assert refusal.status_code == 400 and "s3.domains" in refusal.text
                assert body(server.client(KEYS).get_object(Bucket="app", Key="by-path")) == b"new"
            finally:
                other.kill()


def test_blobs_are_at_the_public_address(server):
    rest = f"http://127.0.0.1:{server.port + 1}"
    for options in [["--public-address", "store.example.com"], []]:
        with server.running(*options, **MINIO):
            request = AWSRequest("GET", f"{rest}/dir/assign")
            S3SigV4Auth(Credentials(*KEYS), "meridian", "dc-a").add_auth(request)
            assigned = requests.get(request.url, headers=dict(request.headers), timeout=30).json()
            found = requests.get(f"{rest}/dir/lookup", {"fileId": assigned["fid"]}, timeout=30).json()
            assert {it["publicUrl"] for it in [assigned, *found["locations"]]} == {
                f"store.example.com:{server.port + 1}"
            }
