"""Real servers that Meridian relies on: an OpenID Connect provider, an LDAP directory and a KMS."""

import json
import os
import shutil
import socket
import subprocess
import time
from pathlib import Path

import pytest
import requests
from nodes import eventually

BASE = "dc=example"


def certificate(directory):
    """Makes a CA, and a certificate of it for this machine. Returns the files: CA, certificate with chain, key."""
    directory.mkdir(exist_ok=True)
    new = "openssl req -x509 -newkey rsa:2048 -nodes -days 2"
    own = "-addext subjectAltName=IP:127.0.0.1,DNS:localhost -addext basicConstraints=CA:FALSE"
    line = f"""{new} -subj /CN=ca -keyout ca.key -out ca.pem
        {new} -subj /CN=server -CA ca.pem -CAkey ca.key {own} -keyout server.key -out server.pem
        cat ca.pem >>server.pem"""
    subprocess.run(["sh", "-ec", line], cwd=directory, check=True, capture_output=True)
    return [directory / name for name in ["ca.pem", "server.pem", "server.key"]]


class Server:
    """Use it in a `with` statement."""

    def __init__(self, port, words):
        self.port, self.words = port, [str(word) for word in words]

    def __enter__(self):
        self.process = subprocess.Popen(self.words)
        eventually(self.listens)
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def listens(self):
        assert self.process.poll() is None, f"{self.words} has ended"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


class Provider(Server):
    """It has a new key at each start."""

    def __init__(self, port, console="http://127.0.0.1", tls=()):
        if not Path(os.environ.get("OIDC_MODULES", "/nowhere"), "node_modules").exists():
            pytest.skip("oidc-provider is not installed")
        super().__init__(port, ["node", Path(__file__).with_name("identity_provider.mjs"), port, console, *tls[1:]])
        self.name, self.ca = f"127.0.0.1:{port}", str(tls[0]) if tls else True
        self.url = f"{'https' if tls else 'http'}://{self.name}"

    def token(self, algorithm="RS256", **claims):
        claims = {"iss": self.url, "aud": "app", "sub": "ann", "exp": int(time.time()) + 600, **claims}
        return requests.post(f"{self.url}/mint/{algorithm}", json.dumps(claims), verify=self.ca, timeout=30).text


class Directory(Server):
    """ann is in `readers`, boss in `admins`, and eve in no group. ned is in `team`, which is in `unit`, which is in
    `team` and in `readers`. Each has the password `NAME-secret`."""

    def __init__(self, port, directory):
        if not Path("/usr/sbin/slapd").exists():
            pytest.skip("slapd is not installed")
        self.ca, chain, key = certificate(directory)
        (directory / "slapd.conf").write_text(
            "include /etc/ldap/schema/core.schema\nmodulepath /usr/lib/ldap\nmoduleload back_mdb\n"
            f"TLSCertificateFile {chain}\nTLSCertificateKeyFile {key}\nallow bind_anon_dn\n"
            f"database mdb\nsuffix {BASE}\nrootdn cn=root,{BASE}\nrootpw root-secret\ndirectory {directory}\n"
        )
        entries = [f"dn: {BASE}\nobjectClass: dcObject\nobjectClass: organization\no: example\n"]
        for name in ["ann", "boss", "eve", "ned"]:
            classes = "objectClass: person\nobjectClass: uidObject"
            entries.append(f"dn: uid={name},{BASE}\n{classes}\ncn: {name}\nsn: x\nuserPassword: {name}-secret\n")
        groups = {"readers": "uid=ann cn=unit", "admins": "uid=boss", "team": "uid=ned cn=unit", "unit": "cn=team"}
        for group, names in groups.items():
            members = "".join(f"member: {name},{BASE}\n" for name in names.split())
            entries.append(f"dn: cn={group},{BASE}\nobjectClass: groupOfNames\nmember: {BASE}\n{members}")
        options = ["-f", directory / "slapd.conf"]
        subprocess.run(["/usr/sbin/slapadd", *options], input="\n".join(entries), text=True, check=True)
        self.url = f"ldap://127.0.0.1:{port}"
        super().__init__(port, ["/usr/sbin/slapd", "-d", 0, "-h", self.url, *options])

    def configure(self, nodes):
        section = f"""[ldap]
            urls = ["ldap://127.0.0.1:1", "{self.url}"]
            ca = "{self.ca}"
            bind_dn = "cn=root,{BASE}"
            bind_password = "ldap_password"
            user_base = "{BASE}"
            group_base = "{BASE}"
            nested_groups = true
            admin_group = "admins"
            cache_seconds = 1"""
        nodes.configure(section, ldap_password="root-secret")

    def set_member(self, change, group, name):
        text = f"dn: cn={group},{BASE}\nchangetype: modify\n{change}: member\nmember: uid={name},{BASE}\n"
        words = ["ldapmodify", "-x", "-H", self.url, "-D", f"cn=root,{BASE}", "-w", "root-secret"]
        subprocess.run(words, input=text, text=True, check=True, capture_output=True)


class Vault(Server):
    """It keeps its keys in memory."""

    def __init__(self, port):
        if not shutil.which("vault"):
            pytest.skip("vault is not installed")
        options = ["-dev", "-dev-no-store-token", "-dev-root-token-id=root", f"-dev-listen-address=127.0.0.1:{port}"]
        super().__init__(port, ["vault", "server", "-log-level=error", *options])
        self.url = f"http://127.0.0.1:{port}/v1"

    def send(self, method, path, **body):
        headers = {"X-Vault-Token": "root"}
        return requests.request(method, f"{self.url}/{path}", json=body, headers=headers, timeout=30)

    def call(self, path, method="POST", **body):
        response = self.send(method, path, **body)
        assert response.ok, response.text
        return response.json() if response.content else None

    def token(self, *verbs, **limits):
        """A token with the policy of docs/reference/kms.md, or a part of it."""
        rights = {"encrypt": '["create", "update"]', "decrypt": '["update"]'}
        policy = "\n".join(f'path "transit/{verb}/meridian-*" {{ capabilities = {rights[verb]} }}' for verb in verbs)
        self.call(f"sys/policy/{'-'.join(verbs)}", policy=policy)
        return self.call("auth/token/create", policies=["-".join(verbs)], **limits)["auth"]["client_token"]
