"""Single sign-on with a real OpenID Connect provider and a real LDAP directory, also in the console."""

import base64
import hashlib
import hmac
import json
import re
import ssl
import subprocess
import sys
import time
import urllib.request

import pytest
import requests
from botocore.exceptions import ClientError
from conftest import fresh_name
from minio.credentials import LdapIdentityProvider
from nodes import Nodes, eventually
from services import Directory, Provider, certificate
from test_console import Console, browser, expect  # noqa: F401

PIXEL = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    home = tmp_path_factory.mktemp("sign-on")
    with (
        Nodes(home, "--datacenters", 2) as nodes,
        Directory(nodes.spare_port, home / "ldap") as nodes.ldap,
        Provider(nodes.spare_port + 1, nodes.nodes["dc-a-1"]["rest"]) as nodes.oidc,
    ):
        nodes.ldap.configure(nodes)
        nodes.set("timing", write_ms_max=10_000)
        website = f'[website]\nlisten = "127.0.0.1:{nodes.spare_port + 2}"\ndomains = ["web.test"]'
        hook = '[[webhook]]\nname = "hook"\nurl = "http://127.0.0.1:1/"'
        nodes.configure(f'[audit]\nfile = "audit.log"\n{website}\n{hook}', "dc-a-1")
        nodes.start()
        nodes.client().create_bucket(Bucket="shared")
        nodes.client().put_object(Bucket="shared", Key="file", Body="text")
        homes = ["arn:aws:s3:::shared/${ldap:username}/*", "arn:aws:s3:::shared/${jwt:preferred_username}/*"]
        reads = (["s3:GetObject", "s3:ListBucket"], ["arn:aws:s3:::shared", "arn:aws:s3:::shared/*"])
        nodes.group("readers", reads, ("s3:PutObject", homes))
        claims = ["--groups-claim", "groups", "--policy-claim", "policy", "--name-claim", "preferred_username"]
        clients = ["--client", "app", "--console-client", "console", "--scope", "profile"]
        nodes.cli("sso", "add", nodes.oidc.url, *clients, *claims, "--admin-group", "admins")
        nodes.settle()
        yield nodes


def sts(nodes, action, **fields):
    """Returns temporary keys, or the code of the error."""
    form = {"Action": action, "Version": "2011-06-15", **fields}
    text = requests.post(nodes.nodes["dc-a-1"]["s3"], form, timeout=60).text
    keys = tuple(re.findall("<(?:AccessKeyId|SecretAccessKey|SessionToken)>(.*?)<", text))
    return keys or re.search("<Code>(.*?)<", text)[1]


def with_token(nodes, token, **fields):
    return sts(nodes, "AssumeRoleWithWebIdentity", WebIdentityToken=token, **fields)


def with_password(nodes, name, password, **fields):
    return sts(nodes, "AssumeRoleWithLDAPIdentity", LDAPUsername=name, LDAPPassword=password, **fields)


def code(call, **arguments):
    try:
        call(**arguments)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return "ok"


def reads(nodes, keys, node="dc-a-1"):
    assert isinstance(keys, tuple), keys
    return code(nodes.client(node=node, keys=keys).get_object, Bucket="shared", Key="file")


def writes(nodes, keys, key):
    return code(nodes.client(keys=keys).put_object, Bucket="shared", Key=key)


def test_claims_become_groups_and_policies(nodes):
    keys = with_token(nodes, nodes.oidc.token(groups=["other", "readers"], preferred_username="ann"))
    assert reads(nodes, keys) == reads(nodes, keys, "dc-b-1") == writes(nodes, keys, "ann/a") == "ok"
    assert writes(nodes, keys, "bob/a") == "AccessDenied" and nodes.admin("GET", "users", keys=keys).status_code == 403
    wild = with_token(nodes, nodes.oidc.token(groups="readers", preferred_username="*"))
    assert writes(nodes, wild, "bob/a") == "AccessDenied"
    keys = with_token(nodes, nodes.oidc.token(policy="none, AmazonS3ReadOnlyAccess"))
    assert (reads(nodes, keys), writes(nodes, keys, "ann/a")) == ("ok", "AccessDenied")
    nodes.cli("user", "create", "powerful")
    for groups in [[], ["Readers"], ["powerful", "admin"]]:
        assert with_token(nodes, nodes.oidc.token(groups=groups)) == "AccessDenied"


def test_the_libraries_of_aws_sign_in_with_the_role_sso(nodes, tmp_path):
    token, account = nodes.oidc.token(groups=["readers"]), nodes.client("sts").get_caller_identity()["Account"]
    (tmp_path / "token").write_text(token)
    env = {"AWS_ENDPOINT_URL": nodes.nodes["dc-a-1"]["s3"], "AWS_WEB_IDENTITY_TOKEN_FILE": tmp_path / "token"}
    env |= {"AWS_ROLE_ARN": f"arn:aws:iam::{account}:role/sso", "AWS_DEFAULT_REGION": "us-east-1", "HOME": tmp_path}
    program = "import boto3; boto3.client('s3').get_object(Bucket='shared', Key='file')"
    subprocess.run([sys.executable, "-c", program], env=env, check=True)
    for arn in ["", "arn:minio:iam:::role/any", "arn:aws:iam:::role/sso"]:
        assert reads(nodes, with_token(nodes, token, RoleArn=arn, RoleSessionName="ann")) == "ok"
    assert with_token(nodes, token, RoleArn="arn:aws:iam:::role/mistyped", RoleSessionName="ann") == "AccessDenied"


def test_groups_have_the_names_that_providers_send(nodes, tmp_path):
    policy = tmp_path / "policy"
    policy.write_text(json.dumps({"Statement": {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "*"}}))
    for name in ["/staff/storage", "acme/R&D 100%"]:
        token = nodes.oidc.token(groups=[name])
        with pytest.raises(ClientError, match=f'its claim groups has "{name}"; its claim policy is missing'):
            nodes.client("sts").assume_role_with_web_identity(
                RoleArn="arn:aws:iam:::role/sso", RoleSessionName="ann", WebIdentityToken=token
            )
        nodes.cli("group", "create", name)
        nodes.cli("group", "policy", "put", name, "read", "--file", policy)
        assert reads(nodes, with_token(nodes, token)) == "ok"


def test_tokens_as_other_providers_sign_and_address_them(nodes):
    readers = {"groups": ["readers"]}
    for token in [nodes.oidc.token("ES512", **readers), nodes.oidc.token(aud="account", azp="app", **readers)]:
        assert reads(nodes, with_token(nodes, token)) == "ok"
    signed, other = nodes.oidc.token("ES512", groups=["admins"]), nodes.oidc.token("ES512", **readers)
    forged = f"{signed.rpartition('.')[0]}.{other.rpartition('.')[2]}"
    for token in [forged, nodes.oidc.token(aud="account", azp="other", **readers)]:
        assert with_token(nodes, token) == "InvalidIdentityToken"


def test_session_tags_come_from_the_token(nodes):
    claim, home = "https://aws.amazon.com/tags", "arn:aws:s3:::shared/${aws:PrincipalTag/team}/*"
    nodes.group("tagged", ("s3:PutObject", home))
    nested, flat = {claim: {"principal_tags": {"team": ["red"]}}}, {f"{claim}/principal_tags/team": "red"}
    for tags in [nested, flat]:
        keys = with_token(nodes, nodes.oidc.token(groups=["tagged"], **tags))
        assert (writes(nodes, keys, "red/a"), writes(nodes, keys, "blue/a")) == ("ok", "AccessDenied")
    many = {f"key{number}": ["v" * 256] for number in range(40)}
    for wrong in [{"aws:Key/jwt:sub": ["root"]}, {"team": ["a", "b"]}, {"team": ["a"], "Team": ["b"]}, many]:
        token = nodes.oidc.token(groups=["tagged"], **{claim: {"principal_tags": wrong}})
        assert isinstance(with_token(nodes, token), str)
    iam = nodes.client("iam")
    provider = {"Federated": iam.list_open_id_connect_providers()["OpenIDConnectProviderList"][0]["Arn"]}
    for name, more in [("plain", []), ("tagging", ["sts:TagSession"])]:
        allow = {"Effect": "Allow", "Principal": provider, "Action": ["sts:AssumeRoleWithWebIdentity", *more]}
        role = iam.create_role(RoleName=name, AssumeRolePolicyDocument=json.dumps({"Statement": allow}))["Role"]
        keys = with_token(nodes, nodes.oidc.token(**nested), RoleArn=role["Arn"], RoleSessionName="ann")
        assert isinstance(keys, tuple) if more else keys == "AccessDenied"


def test_an_administrator_from_outside_is_named_in_the_audit_trail(nodes):
    token = nodes.oidc.token(groups=["admins"], preferred_username="carol")
    assert nodes.admin("POST", "groups", {"name": "new"}, with_token(nodes, token)).ok
    policy = json.dumps({"Statement": {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "*"}})
    assert nodes.admin("GET", "users", keys=with_token(nodes, token, Policy=policy)).status_code == 403
    own = nodes.client("sts").get_session_token()["Credentials"]
    own = (own["AccessKeyId"], own["SecretAccessKey"], own["SessionToken"])
    assert nodes.admin("GET", "users", keys=own).status_code == 403

    def actions():
        lines = (nodes.home("dc-a-1") / "audit.log").read_text().splitlines()
        return {record["action"] for record in map(json.loads, lines) if record["user"] == "carol"}

    eventually(lambda: actions() == {"AssumeRoleWithWebIdentity", "POST"})


def test_forged_expired_and_foreign_tokens_get_nothing(nodes):
    def encoded(value):
        return base64.urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode()).rstrip(b"=")

    oidc, admins = nodes.oidc, {"groups": ["admins"]}
    header, _, signature = oidc.token(groups=["readers"]).encode().split(b".")
    claims = oidc.token(**admins).encode().split(b".")[1]
    symmetric = encoded({"alg": "HS256"}) + b"." + claims
    modulus = base64.urlsafe_b64decode(requests.get(oidc.url + "/jwks", timeout=30).json()["keys"][0]["n"] + "==")
    with Provider(nodes.spare_port + 3) as other:
        foreign = [other.token(**admins), other.token(iss=oidc.url, **admins)]
    for token in [
        b".".join([header, claims, signature]),
        b".".join([header, claims, b""]),
        b".".join([encoded({"alg": "none"}), claims, b""]),
        symmetric + b"." + encoded(hmac.digest(modulus, symmetric, "sha256")),
        oidc.token(aud="other", **admins),
        oidc.token(exp=None, **admins),
        oidc.token(nbf=int(time.time()) + 600, **admins),
        *foreign,
        "text",
    ]:
        assert with_token(nodes, token) == "InvalidIdentityToken", token
    assert with_token(nodes, oidc.token(exp=int(time.time()) - 1, **admins)) == "ExpiredTokenException"


def test_a_service_account_assumes_a_role_of_another_account(nodes, tmp_path):
    """The provider has a private CA, as that of Kubernetes has."""
    tls, (account, keys) = certificate(tmp_path), nodes.user(fresh_name())
    iam, subject = nodes.client("iam", keys=keys), "system:serviceaccount:shop:backup"
    thumbprint = hashlib.sha1(ssl.PEM_cert_to_DER_cert(tls[0].read_text())).hexdigest()
    with Provider(nodes.spare_port + 4, tls=tls) as cluster:
        settings = {"Url": cluster.url, "ClientIDList": ["app"]}
        assert code(iam.create_open_id_connect_provider, **settings) == "AccessDenied"
        assert "--thumbprint" in nodes.cli("sso", "add", cluster.url, "--client", "unused", codes=(2,))
        assert cluster.url not in nodes.cli("sso", "list")
        nodes.cli("sso", "add", cluster.url, "--client", "unused", "--thumbprint", thumbprint)
        arn = iam.create_open_id_connect_provider(**settings)["OpenIDConnectProviderArn"]
        provider = {"OpenIDConnectProviderArn": arn}
        assert code(iam.create_open_id_connect_provider, **settings) == "EntityAlreadyExists"
        assert iam.list_open_id_connect_providers()["OpenIDConnectProviderList"] == [{"Arn": arn}]
        allow = {"Effect": "Allow", "Action": "sts:*"}
        condition = {"StringEquals": {f"{cluster.name}:sub": subject}}
        statements = [{**allow, "Principal": {"Federated": arn}, "Condition": condition}, {**allow, "Principal": "*"}]
        role = iam.create_role(RoleName="backup", AssumeRolePolicyDocument=json.dumps({"Statement": statements}))
        iam.attach_role_policy(RoleName="backup", PolicyArn="arn:aws:iam::aws:policy/AdministratorAccess")
        role = {"RoleArn": role["Role"]["Arn"], "RoleSessionName": "pod"}
        token = cluster.token(sub=subject, aud=["app"])
        assert with_token(nodes, token, **role) == "IDPCommunicationError"
        iam.update_open_id_connect_provider_thumbprint(ThumbprintList=[thumbprint], **provider)
        iam.tag_open_id_connect_provider(Tags=[{"Key": "a", "Value": "b"}], **provider)
        shown = iam.get_open_id_connect_provider(**provider)
        assert (shown["Url"], shown["ThumbprintList"], len(shown["Tags"])) == (cluster.name, [thumbprint], 1)
        assumed = nodes.client("sts").assume_role_with_web_identity(WebIdentityToken=token, **role)
        assert assumed["AssumedRoleUser"]["Arn"] == f"arn:aws:sts::{account}:assumed-role/backup/pod"
        assert with_token(nodes, cluster.token(SUB=subject), **role) == "AccessDenied"
        assert with_token(nodes, nodes.oidc.token(sub=subject), **role) == "InvalidIdentityToken"
    with cluster:  # The provider now has another key.
        token = cluster.token(sub=subject)
        session = eventually(lambda: isinstance(keys := with_token(nodes, token, **role), tuple) and keys)
    s3 = nodes.client(keys=session)
    assert (code(s3.create_bucket, Bucket=fresh_name()), reads(nodes, session)) == ("ok", "AccessDenied")
    assert code(nodes.client("sts", keys=session).assume_role, **role) == "AccessDenied"
    iam.remove_client_id_from_open_id_connect_provider(ClientID="app", **provider)
    assert code(s3.list_buckets) == "InvalidAccessKeyId"
    iam.add_client_id_to_open_id_connect_provider(ClientID="app", **provider)
    assert code(s3.list_buckets) == "ok"
    nodes.cli("sso", "remove", cluster.url)
    stranger = nodes.client("iam", keys=nodes.user(fresh_name())[1])
    assert code(stranger.create_open_id_connect_provider, **settings) == "AccessDenied"
    iam.delete_open_id_connect_provider(**provider)
    assert code(s3.list_buckets) == "InvalidAccessKeyId"
    assert cluster.url not in nodes.cli("sso", "list")


def test_iam_can_not_change_the_provider_of_administrators(nodes):
    iam = nodes.client("iam", keys=with_token(nodes, nodes.oidc.token(policy="IAMFullAccess")))
    (provider,) = iam.list_open_id_connect_providers()["OpenIDConnectProviderList"]
    change = {"OpenIDConnectProviderArn": provider["Arn"], "ClientID": "mine"}
    assert code(iam.add_client_id_to_open_id_connect_provider, **change) == "UnmodifiableEntity"
    assert "https" in nodes.cli("sso", "add", "http://login.example", "--client", "a", codes=(1, 2))


def test_an_ldap_user_who_leaves_a_group_loses_its_rights(nodes):
    given = LdapIdentityProvider(nodes.nodes["dc-a-1"]["s3"], "ANN", "ann-secret").retrieve()
    keys = (given.access_key, given.secret_key, given.session_token)
    assert reads(nodes, keys) == reads(nodes, keys, "dc-b-1") == writes(nodes, keys, "ann/a") == "ok"
    assert writes(nodes, keys, "ANN/a") == "AccessDenied"
    nodes.ldap.set_member("delete", "readers", "ann")
    eventually(lambda: reads(nodes, keys) == reads(nodes, keys, "dc-b-1") == "AccessDenied")
    nodes.ldap.set_member("add", "readers", "ann")
    eventually(lambda: reads(nodes, keys) == "ok")
    nodes.ldap.__exit__()
    try:
        eventually(lambda: reads(nodes, keys) == "ServiceUnavailable")
        assert with_password(nodes, "ann", "ann-secret") == "IDPCommunicationError"
    finally:
        nodes.ldap.__enter__()
    eventually(lambda: reads(nodes, keys) == "ok")


def test_an_ldap_user_is_in_the_groups_of_its_groups(nodes):
    keys = with_password(nodes, "ned", "ned-secret")
    assert reads(nodes, keys) == "ok" and nodes.admin("GET", "users", keys=keys).status_code == 403


def test_only_the_right_password_signs_in(nodes):
    wrong = [("ann", ""), ("ann", "boss-secret"), ("a*", "ann-secret"), ("nobody", "x"), ("eve", "eve-secret")]
    assert {with_password(nodes, *pair) for pair in wrong} == {"AccessDenied"}
    assert nodes.admin("GET", "users", keys=with_password(nodes, "boss", "boss-secret")).ok
    assert nodes.admin("GET", "users", keys=with_password(nodes, "ann", "ann-secret")).status_code == 403


@pytest.fixture
def one(browser, nodes):  # noqa: F811
    one = Console(browser, nodes.nodes["dc-a-1"]["rest"], also=nodes.oidc.url, viewport={"width": 1200, "height": 900})
    yield one
    one.context.close()
    assert one.problems == []


def save(one, button, fields, action="Save"):
    one.press(button)
    for label, value in fields.items():
        field = one.dialog().get_by_label(label).first
        if value is True:
            field.check()
        elif isinstance(value, list):
            field.select_option(value)
        else:
            field.fill(value)
    one.press(action, one.dialog())
    expect(one.dialog()).to_have_count(0)


def enter(one, nodes, login):
    one.press(f"Sign in with {nodes.oidc.name}")
    one.page.get_by_label("Login").fill(login)
    one.press("Continue")


def test_the_life_of_a_bucket_in_the_console(nodes, one, tmp_path):
    s3, bucket = nodes.client(), "brochure"
    enter(one, nodes, "dora+admins")
    one.heading("Capacity")
    assert "code=" not in one.page.url
    one.open("Objects")
    save(one, "New bucket", {"Name": bucket}, "Create")
    one.heading(bucket)
    files = [tmp_path / "index.html", tmp_path / "dot.png"]
    files[0].write_text("<script>alert(1)</script>")
    files[1].write_bytes(base64.b64decode(PIXEL))
    with one.page.expect_file_chooser() as chooser:
        one.press("Upload")
    chooser.value.set_files(files)
    expect(one.page.get_by_text("Uploads are complete")).to_be_visible()

    one.open("dot.png")
    one.press("Preview")
    expect(one.dialog().get_by_role("img")).to_have_js_property("naturalWidth", 1)
    one.page.go_back()
    one.open("index.html")
    one.press("Preview")
    expect(one.dialog().locator("pre")).to_have_text(files[0].read_text())
    one.page.keyboard.press("Escape")
    one.press("Share")
    one.press("Create the link", one.dialog())
    link = one.dialog().locator("code").inner_text()
    assert link.startswith(nodes.nodes["dc-a-1"]["s3"])
    with urllib.request.urlopen(link) as response:
        assert response.read() == files[0].read_bytes()
    one.page.go_back()

    one.open("Settings")
    save(one, "Change website", {})
    save(one, "Change access", {"Everyone": True})
    visit = requests.get(f"http://127.0.0.1:{nodes.spare_port + 2}", headers={"Host": f"{bucket}.web.test"}, timeout=30)
    assert visit.text == files[0].read_text()
    kept = {
        "ID": "tagged",
        "Status": "Enabled",
        "Filter": {"Tag": {"Key": "a b", "Value": "ü"}},
        "Expiration": {"Days": 3},
    }
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [kept]})
    save(one, "New lifecycle rule", {"Name": "logs", "Prefix": "logs/", "Delete objects after": "30"})
    made = {"ID": "logs", "Status": "Enabled", "Filter": {"Prefix": "logs/"}, "Expiration": {"Days": 30}}
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == [kept, made]
    save(one, "New event rule", {"Name": "new", "Webhook": "hook", "Suffix": ".png"})
    save(one, "Change encryption", {"For new objects": ["AES256"]})
    save(one, "Change object lock", {"to confirm": bucket})
    save(one, "Change loss budget", {"Seconds": "30"})
    save(one, "Change home", {"Writes are accepted in": ["dc-a"]})
    save(one, "Change class", {})
    save(one, "Change owner", {})
    for text in [
        "public",
        "SSE-S3",
        "only dc-a accepts",
        "the last 30 s",
        "Delete objects after 30 days",
        "suffix .png",
    ]:
        expect(one.page.get_by_role("main")).to_contain_text(re.compile(text, re.I))
    one.open("Objects")
    expect(one.row(bucket)).to_contain_text(re.compile("public.*admin"))

    one.open(bucket)
    save(one, "New folder", {"Name": "old"}, "Create")
    s3.put_object(Bucket=bucket, Key="old/deep/<&>", Body="")
    for name in ["old/", "dot.png"]:
        one.page.get_by_label(f"Select {name}").check()
    expect(one.page.get_by_text("2 selected")).to_be_visible()
    save(one, "Delete selected", {}, "Delete")
    assert [it["Key"] for it in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["index.html"]
    one.open("Settings")
    save(one, "Delete the bucket", {"Also delete": True, "to confirm": bucket}, "Delete the bucket")
    assert code(s3.head_bucket, Bucket=bucket) == "404"


def test_a_user_of_one_bucket_gets_a_working_page(nodes, one):
    one.page.get_by_label("User name").fill("ann")
    one.page.get_by_label("Password").fill("ann-secret")
    one.press("Sign in with LDAP")
    one.page.get_by_label("Bucket, or").fill("shared")
    one.press("Open")
    one.open("file")
    one.press("Preview")
    expect(one.dialog().locator("pre")).to_have_text("text")
    one.page.go_back()
    one.open("Settings")
    expect(one.page.get_by_text("not allowed")).to_have_count(7)
    one.open("Objects")
    expect(one.row("shared")).to_be_visible()


def test_the_console_refuses_a_sign_in_that_it_did_not_begin(nodes, one):
    one.page.goto(one.rest + "/ui?code=stolen&state=guessed")
    expect(one.page.get_by_role("alert")).to_contain_text("did not begin in this tab")
    enter(one, nodes, "mallory")
    expect(one.page.get_by_role("alert")).to_contain_text("names no group and no policy")


def test_the_console_refuses_a_code_that_comes_back_at_the_address_of_another_provider(nodes, one):
    one.press(f"Sign in with {nodes.oidc.name}")
    expect(one.page.get_by_label("Login")).to_be_visible()
    one.page.goto(one.rest + "/ui")
    state = json.loads(one.page.evaluate("sessionStorage.getItem('meridian-sign-in')"))["state"]
    one.page.goto(f"{one.rest}/ui/from/other.example?code=theirs&state={state}")
    expect(one.page.get_by_role("alert")).to_contain_text("did not begin in this tab")


def test_a_client_with_a_secret_gets_its_groups_from_the_userinfo_endpoint(nodes, one, tmp_path):
    """It changes the provider and the cluster key, so it runs last."""
    secret, oidc = tmp_path / "secret", nodes.oidc
    add = ["sso", "add", oidc.url, "--client", "app", "--console-client", "confidential", "--scope", "profile"]
    add += ["--groups-claim", "groups", "--admin-group", "admins", "--userinfo"]
    assert f"/ui/from/{oidc.name}" in nodes.cli(*add)
    one.page.reload()
    enter(one, nodes, "dora+admins")
    expect(one.page.get_by_role("alert")).to_contain_text("invalid_client")
    secret.write_text("a secret:+%\n")
    nodes.cli(*add, "--client-secret-file", secret)
    assert "a secret" not in nodes.cli("sso", "list", "--json") + (nodes.home("dc-a-1") / "audit.log").read_text()
    nodes.cli("secrets", "rotate", "cluster-key")
    retire = ["secrets", "rotate", "cluster-key", "--retire", "--end-sessions"]
    eventually(lambda: "error:" not in nodes.cli(*retire, codes=(0, 1)), 300)  # It waits for running writes.
    one.press(f"Sign in with {oidc.name}")
    one.heading("Capacity")

    own, other = (requests.post(oidc.url + "/access", "ann+readers", timeout=30).text for _ in range(2))
    at_hash = base64.urlsafe_b64encode(hashlib.sha256(own.encode()).digest()[:16]).decode().rstrip("=")
    token = oidc.token(sub="ann+readers", at_hash=at_hash)
    assert reads(nodes, with_token(nodes, token, WebIdentityAccessToken=own)) == "ok"
    assert with_token(nodes, token) == with_token(nodes, token, WebIdentityAccessToken=other) == "InvalidIdentityToken"
    assert isinstance(with_token(nodes, oidc.token(sub="eve", at_hash=at_hash), WebIdentityAccessToken=own), str)
