"""AWS's variables and files give the same signed request as in botocore. Keys are dummies, servers are on loopback."""

import json
import os
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from hansa.deployment.identity.keys import SealingKeys
from hansa.deployment.store.backends.aws_settings import read_aws_settings
from hansa.deployment.store.backends.blob_replicas import open_replicas
from hansa.errors import ConfigError, Unavailable

pytest.importorskip("obstore")
botocore_session = pytest.importorskip("botocore.session")

KEYS = "aws_access_key_id = {}\naws_secret_access_key = dummy\n"
ROLE = "[default]\nrole_arn = arn:aws:iam::123456789012:role/hub\nsource_profile = default\n"
ASSUMED = b"""<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>ROLE</AccessKeyId>
<SecretAccessKey>dummy</SecretAccessKey><SessionToken>session</SessionToken><Expiration>2099-01-01T00:00:00Z</Expiration>
</Credentials></AssumeRoleResult></AssumeRoleResponse>"""


@pytest.fixture
def configure(tmp_path, monkeypatch):
    """Yield a function that sets the variables and files, and returns each request's path, key, region and token."""
    signed = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            key, region = re.search(r"Credential=(\w+)/\d+/([\w-]+)/", self.headers["authorization"]).groups()
            signed.append((self.path.partition("/hearts")[0], key, region, self.headers["x-amz-security-token"]))
            self.respond(b"<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>")

        def do_POST(self):
            self.rfile.read(int(self.headers["content-length"]))
            self.respond(ASSUMED)

        def respond(self, body):
            self.send_response(200)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    def apply(variables, config="", credentials=None):
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        (tmp_path / "config").write_text(config.replace("URL", url))
        (tmp_path / "credentials").write_text(
            "[default]\n" + KEYS.format("FILE") if credentials is None else credentials
        )
        fixed = {
            "CONFIG_FILE": str(tmp_path / "config"), "SHARED_CREDENTIALS_FILE": str(tmp_path / "credentials"),
            "EC2_METADATA_DISABLED": "true", "METADATA_ENDPOINT": url, "ENDPOINT_URL_STS": url,
            **({} if "endpoint_url" in config else {"ENDPOINT_URL": url}),
        }  # fmt: skip
        for name, value in (fixed | variables).items():
            monkeypatch.setenv(f"AWS_{name}", value.replace("URL", url))
        return signed

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        yield apply
        server.shutdown()


def list_frames():
    return open_replicas("s3://hearts/frames", "e", SealingKeys.make()).names()


PROCESS = json.dumps({"Version": 1, "AccessKeyId": "PROCESS", "SecretAccessKey": "dummy"})
CASES = {
    "variable wins": ({"DEFAULT_REGION": "eu-west-3"}, "[default]\nregion = us-west-2\n"),
    "endpoint for S3": ({"ENDPOINT_URL": "https://127.0.0.1:1", "ENDPOINT_URL_S3": "URL/s3"},),
    "services": ({}, "[default]\nendpoint_url = URL/all\nservices = own\n[services own]\ns3 =\n  endpoint_url = URL/s3\n"),
    "keys in config": ({"PROFILE": "a"}, "[profile a]\nregion = eu-north-1\n" + KEYS.format("CONFIG")),
    "credentials win": ({}, "[default]\n" + KEYS.format("CONFIG")),
    "former profile variable": ({"DEFAULT_PROFILE": "a"}, "", "[a]\naws_session_token = t\n" + KEYS.format("A")),
    "empty variables": ({"ACCESS_KEY_ID": "", "SECRET_ACCESS_KEY": "", "SESSION_TOKEN": ""},),
    "stray token": ({"SESSION_TOKEN": "stray"},),
    "role": ({"DEFAULT_REGION": "eu-west-3"}, ROLE),
    "keys win over role": ({"ACCESS_KEY_ID": "VARIABLE", "SECRET_ACCESS_KEY": "dummy"}, ROLE),
    "process": ({}, f"[default]\ncredential_process = echo '{PROCESS}'\n", ""),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_request_equals_that_of_botocore(configure, case):
    signed = configure(*CASES[case])
    client = botocore_session.Session().create_client("s3")
    client.list_objects_v2(Bucket="hearts")
    client.close()
    assert list_frames() == []
    expected, seen = signed
    assert seen == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "endpoint"),
    [
        ({"PROFILE": "", "REGION": ""}, "https://s3.us-east-1.amazonaws.com"),
        ({"REGION": "cn-north-1", "DEFAULT_REGION": "eu-west-3"}, "https://s3.cn-north-1.amazonaws.com.cn"),
        ({"USE_FIPS_ENDPOINT": "true"}, "https://hearts.s3-fips.us-east-1.amazonaws.com"),
        ({"USE_DUALSTACK_ENDPOINT": "true"}, "https://s3.dualstack.us-east-1.amazonaws.com"),
        ({"ENDPOINT": "http://127.0.0.1:1/"}, "http://127.0.0.1:1"),
    ],
)
def test_address_of_the_bucket(configure, monkeypatch, variables, endpoint):
    configure({"ENDPOINT_URL": "", **variables})

    # Reading the settings must not reach the network.
    monkeypatch.delattr("socket.getaddrinfo")
    assert read_aws_settings("hearts").config["endpoint"] == endpoint


@pytest.mark.slow(except_for=["arguments0-ConfigError-no AWS credentials"])
@pytest.mark.parametrize(
    ("arguments", "kind", "reason"),
    [
        (({}, "", ""), ConfigError, "no AWS credentials"),
        (({"PROFILE": "typo"},), ConfigError, "profile 'typo'"),
        (({"ACCESS_KEY_ID": "VARIABLE"},), ConfigError, "AWS_SECRET_ACCESS_KEY is not"),
        (({"ENDPOINT_URL": "http://a:hunter2@127.0.0.1:1"},), ConfigError, "must not contain credentials"),
        (({"CA_BUNDLE": "/missing.pem"},), ConfigError, "missing.pem cannot be read"),
        (
            ({}, "[default]\ncredential_process = sh -c 'echo hunter2 >&2; exit 1'\n", ""),
            Unavailable,
            "credential_process",
        ),
    ],
)
def test_unusable_settings_send_no_request(configure, arguments, kind, reason):
    signed = configure(*arguments)
    with pytest.raises(kind, match=reason) as raised:
        list_frames()
    assert not signed and "hunter2" not in str(raised.value)


@pytest.mark.slow
@pytest.mark.parametrize(("config", "key"), [("[default]\n", "FILE"), (ROLE, "ROLE")], ids=["keys", "role"])
def test_files_may_begin_with_a_byte_order_mark(configure, tmp_path, monkeypatch, config, key):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    signed = configure({}, f"\ufeff{config}region = eu-west-3\n", "\ufeff[default]\n" + KEYS.format("FILE"))

    assert list_frames() == []
    assert signed[0][1:3] == (key, "eu-west-3")
    assert not list(tmp_path.glob("hansa-*"))
