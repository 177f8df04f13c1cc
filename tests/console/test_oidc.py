"""Single sign-on against a mock provider that issues whatever token a test asks for.

Tokens are signed with ``cryptography`` directly, so that the library that verifies them is not its own oracle.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import json
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from typing import Any, cast
from urllib.parse import parse_qsl, unquote_plus, urlencode, urlsplit

import pytest

pytest.importorskip("authlib")

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ed25519, padding, rsa

from hansa.console.app import Console
from hansa.console.folders import Folders
from hansa.console.member import Member
from hansa.console.oidc.logins import LOGIN_TTL, OidcLogins
from hansa.console.sessions import Sessions
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.machine.settings import HubSettings, NodeSettings, parse
from hansa.deployment.oidc.claims import authorize_user
from hansa.deployment.oidc.provider import AuthorizationRequest, Provider
from hansa.deployment.oidc.settings import CALLBACK_PATH, OidcSettings
from hansa.deployment.wire import api
from hansa.errors import ConfigError, IdentityError, NotAuthorized
from tests.console.asgi_client import HOST, Browser
from tests.deployment.federation import TWO, certify, drive, federation

KEY, OTHER_KEY = (rsa.generate_private_key(65537, 2048) for _ in range(2))
ISSUER = "https://id.example.org"
HUB = OidcSettings(
    ISSUER, "hub", roles={"operator": ("admins",), "observer": ("staff",), "submitter": ("research",)},
    submitter_claim="email", submitters={"ada@example.org": "ada"},
)  # fmt: skip


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def to_jwk(key: rsa.RSAPrivateKey, kid: str) -> dict[str, str]:
    return {"kty": "RSA", "kid": kid, "e": "AQAB", "n": encode(key.public_key().public_numbers().n.to_bytes(256))}


def sign(claims: dict[str, Any], key: rsa.RSAPrivateKey | bytes = KEY, **header: Any) -> str:
    header = {"alg": "RS256", "kid": "first"} | header
    message = ".".join(encode(json.dumps(part).encode()) for part in (header, claims))
    if isinstance(key, bytes):
        signature = key and hmac.digest(key, message.encode(), "sha256")
    else:
        signature = key.sign(message.encode(), padding.PKCS1v15(), hashes.SHA256())
    return f"{message}.{encode(signature)}"


class Mock(HTTPServer):
    """The provider. It redeems any code, any number of times, so each rejection is the console's own."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.issuer, self.token_requests = f"http://127.0.0.1:{self.server_port}", list[dict[str, str]]()
        names = ("authorization_endpoint", "token_endpoint", "jwks_uri", "userinfo_endpoint")
        self.metadata: dict[str, Any] = {"issuer": self.issuer} | {name: f"{self.issuer}/{name}" for name in names}
        self.documents: dict[str, Any] = {
            "openid-configuration": self.metadata,
            "jwks_uri": {"keys": [to_jwk(KEY, "first"), {"kty": "oct", "kid": "shared", "k": encode(b"k" * 32)}]},
            "userinfo_endpoint": {"sub": "42"},
        }


class Handler(BaseHTTPRequestHandler):
    server: Mock

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(self.server.documents[self.path.rpartition("/")[2]]).encode())

    def do_POST(self) -> None:
        self.server.authorization = self.headers["authorization"]
        self.server.token_requests.append(
            dict(parse_qsl(self.rfile.read(int(self.headers["content-length"])).decode()))
        )
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass


class Site:
    """A node's console, its provider and a browser."""

    def __init__(self, home: Path, mock: Mock, **options: Any) -> None:
        self.mock, self.now, self.links = mock, 1000.0, list[str]()
        node = cast(Any, SimpleNamespace(identity=SimpleNamespace(kind="node", name="lund", federation="hearts")))
        settings = OidcSettings(mock.issuer, "console", roles={"approver": ("privacy",)}, session=300.0, **options)
        logins = OidcLogins(Provider(settings, home), home, lambda: node, lambda: self.now)
        self.sessions, member = Sessions(lambda: self.now), Member(home, lambda: node)
        console = Console(
            Folders(home), self.sessions, frozenset({HOST}), self.links.append, member=member, oidc=logins
        )
        self.browser = Browser(console, "")

    def begin(self, mint: Callable[[dict[str, Any]], str] = sign) -> tuple[dict[str, str], str]:
        """Start a login that the provider answers with a token of ``mint``; return its parameters and its cookie."""
        _, headers, _ = self.browser.ask("/login/oidc")
        request, now = dict(parse_qsl(urlsplit(headers["location"]).query)), int(time.time())
        claims = {"iss": self.mock.issuer, "aud": "console", "sub": "42", "iat": now, "exp": now + 300}
        claims |= {"nonce": request["nonce"], "name": "<b>Petra", "groups": ["privacy"]}
        self.mock.documents["token_endpoint"] = {"id_token": mint(claims), "access_token": "opaque"}
        return request, headers["set-cookie"].partition(";")[0]

    def finish(self, request: dict[str, str], cookie: str, **query: str) -> tuple[str, str]:
        """Follow the provider's redirect, and return the session's cookie, if any, and the page."""
        query = {"state": request["state"], "code": "c"} | query
        status, headers, page = self.browser.ask(f"{CALLBACK_PATH}?{urlencode(query)}", cookie=cookie)
        assert status == (200 if "set-cookie" in headers else 403), page
        return headers.get("set-cookie", "").partition(";")[0], page


@pytest.fixture
def mock() -> Iterator[Mock]:
    with Mock() as server:
        thread = Thread(target=server.serve_forever, args=(0.005,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def site(tmp_path: Path, mock: Mock) -> Site:
    return Site(tmp_path, mock)


def test_login_uses_pkce_and_session_ends_on_time(site: Site) -> None:
    request, cookie = site.begin()
    session, _ = site.finish(request, cookie)
    verifier = site.mock.token_requests[0]["code_verifier"]
    assert request["code_challenge"] == encode(hashlib.sha256(verifier.encode()).digest())
    assert verifier not in str(request) + cookie
    for site.now, logged_in in ((1299.0, True), (1301.0, False)):
        assert ("<small>approver</small>&lt;b&gt;Petra" in site.browser.ask("/nowhere", cookie=session)[2]) == logged_in


PUBLIC_PEM = KEY.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
INVALID_TOKENS: dict[str, Callable[[dict[str, Any]], str]] = {
    "forged": lambda claims: sign(claims, OTHER_KEY),
    "unknown key": lambda claims: sign(claims, OTHER_KEY, kid="other"),
    "key in the header": lambda claims: sign(claims, OTHER_KEY, jwk=to_jwk(OTHER_KEY, "first")),
    "unsigned": lambda claims: sign(claims, b"", alg="none"),
    "HMAC with the public key": lambda claims: sign(claims, PUBLIC_PEM, alg="HS256"),
    "HMAC with a published key": lambda claims: sign(claims, b"k" * 32, alg="HS256", kid="shared"),
    "algorithm of another key type": lambda claims: sign(claims, alg="ES256"),
    "expired": lambda claims: sign(claims | {"exp": claims["iat"] - 120}),
    "expiry is NaN": lambda claims: sign(claims | {"exp": float("nan")}),
    "not yet valid": lambda claims: sign(claims | {"nbf": claims["iat"] + 3600}),
    "wrong audience": lambda claims: sign(claims | {"aud": "another"}),
    "issued to another client": lambda claims: sign(claims | {"aud": ["console", "another"], "azp": "another"}),
    "wrong issuer": lambda claims: sign(claims | {"iss": ISSUER}),
    "several issuers": lambda claims: sign(claims | {"iss": [ISSUER, claims["iss"]]}),
    "wrong access token": lambda claims: sign(claims | {"at_hash": "AAAA"}),
    "empty subject": lambda claims: sign(claims | {"sub": ""}),
    "not a JWT": lambda _: "å.b",
    **{
        f"no {name}": lambda claims, name=name: sign({key: claims[key] for key in claims.keys() - {name}})  # type: ignore[misc]
        for name in ("iss", "aud", "exp", "sub", "nonce")
    },
}


@pytest.mark.parametrize("name", INVALID_TOKENS)
def test_invalid_id_token_is_rejected(site: Site, name: str) -> None:
    session, page = site.finish(*site.begin(INVALID_TOKENS[name]))
    assert not session and "ID token is invalid" in page


def test_replayed_token_and_callback_are_rejected(site: Site) -> None:
    first = site.begin()
    token = site.mock.documents["token_endpoint"]["id_token"]
    assert site.finish(*first)[0]
    assert "already been completed" in site.finish(*first)[1]
    assert "nonce" in site.finish(*site.begin(lambda _: token))[1]


def test_state_is_bound_to_browser_and_expires(site: Site) -> None:
    (_, other_cookie), (request, cookie) = site.begin(), site.begin()
    for wrong_cookie, state in (
        ("", request["state"]),
        (other_cookie, request["state"]),
        (cookie, "9" + request["state"]),
        (cookie, "é"),
    ):
        assert "not started in this browser" in site.finish(request, wrong_cookie, state=state)[1]
    assert "another provider" in site.finish(request, cookie, iss=ISSUER)[1]
    assert "access_denied: &lt;i&gt;" in site.finish(request, cookie, error="access_denied", error_description="<i>")[1]
    site.now += LOGIN_TTL + 1
    assert "more than 10 minutes" in site.finish(request, cookie)[1]
    assert not site.mock.token_requests


def test_key_rotation_takes_effect_at_once(site: Site) -> None:
    assert site.finish(*site.begin())[0]
    site.mock.documents["jwks_uri"] = {"keys": [to_jwk(OTHER_KEY, "second")]}
    assert site.finish(*site.begin(lambda claims: sign(claims, OTHER_KEY, kid="second", vendor="x")))[0]
    assert not site.finish(*site.begin())[0]


@pytest.mark.parametrize(
    ("userinfo", "expected"),
    [
        ({"sub": "42", "groups": "privacy"}, "Logged in"),
        ({"sub": "43", "groups": ["privacy"]}, "another subject"),
        ({"sub": "42"}, "sent no claim"),
        ({"sub": "42", "groups": "privacy-fans"}, "your groups: privacy-fans"),
    ],
)
def test_groups_fall_back_to_userinfo(site: Site, userinfo: dict[str, Any], expected: str) -> None:
    site.mock.documents["userinfo_endpoint"] = userinfo
    assert expected in site.finish(*site.begin(lambda claims: sign(claims | {"groups": None})))[1]


@pytest.mark.filterwarnings("ignore:EdDSA is deprecated")
@pytest.mark.parametrize("algorithm", ["EdDSA", "Ed25519"])
def test_ed25519_is_accepted_under_both_names(site, algorithm):
    key = ed25519.Ed25519PrivateKey.generate()
    public = {"kty": "OKP", "crv": "Ed25519", "kid": "ed", "x": encode(key.public_key().public_bytes_raw())}
    site.mock.documents["jwks_uri"]["keys"].append(public)

    def mint(claims):
        claims["at_hash"] = encode(hashlib.sha512(b"opaque").digest()[:32])
        message = sign(claims, b"", alg=algorithm, kid="ed").rstrip(".")
        return f"{message}.{encode(key.sign(message.encode()))}"

    assert site.finish(*site.begin(mint))[0]


def test_unusable_keys_do_not_hide_the_signing_key(site):
    unknown_curve = {"kty": "EC", "crv": "BP-256", "x": "AA", "y": "AA"}
    encryption = to_jwk(OTHER_KEY, "first") | {"use": "enc", "alg": "RSA-OAEP"}
    site.mock.documents["jwks_uri"]["keys"][:0] = [unknown_curve, {"kty": "RSA", "x5c": ["AA"]}, encryption]
    assert site.finish(*site.begin())[0]


def test_large_token_gives_a_small_cookie(site):
    groups = [f"/hospital/departments/research/{number}" for number in range(4000)] + ["privacy"]
    session, _ = site.finish(*site.begin(lambda claims: sign(claims | {"groups": groups}, x5c=["A" * 2000])))
    assert 0 < len(session) < 200


def test_entra_application_may_have_its_own_key(site):
    site.mock.metadata["jwks_uri"] = f"{site.mock.issuer}/discovery/v2.0/keys"
    site.mock.documents["keys"] = site.mock.documents["jwks_uri"]
    site.mock.documents["keys?appid=console"] = {"keys": [to_jwk(OTHER_KEY, "own") | {"issuer": ISSUER}]}
    assert site.finish(*site.begin(lambda claims: sign(claims, OTHER_KEY, kid="own")))[0]
    assert not site.finish(*site.begin(lambda claims: sign(claims, KEY, kid="own")))[0]


def test_entra_group_overage_names_the_remedy(site):
    overage = {"groups": None, "_claim_names": {"groups": "src1"}}
    session, page = site.finish(*site.begin(lambda claims: sign(claims | overage)))
    assert not session and "app roles" in page


def test_entra_issuer_must_name_a_tenant(site):
    site.mock.metadata["issuer"] = site.mock.issuer + "/{tenantid}/v2.0"
    assert "one tenant" in site.browser.ask("/login/oidc")[2]


def test_client_secret_survives_the_form_decoding_of_keycloak(tmp_path, mock):
    (tmp_path / "secret").write_text("a+b%c:d~")
    site = Site(tmp_path, mock, client_secret_file="secret")
    site.finish(*site.begin())
    pair = base64.b64decode(mock.authorization.removeprefix("Basic ")).decode()
    assert [unquote_plus(part) for part in pair.split(":")] == ["console", "a+b%c:d~"]


@pytest.mark.parametrize(
    ("in_token", "in_userinfo", "is_mapped"),
    [
        ({}, {"email_verified": True}, True),  # Okta's thin ID token
        ({}, {"email_verified": True, "email": "eve@example.org"}, False),
        ({"email_verified": False}, {"email_verified": True}, False),
        ({}, {}, False),
        ({"xms_edov": True}, {}, True),
        ({"xms_edov": False}, {}, False),
    ],
)
def test_address_is_verified_as_each_provider_states_it(site, tmp_path, in_token, in_userinfo, is_mapped):
    user = {"email": "ada@example.org", "groups": ["research"]}
    site.mock.documents["userinfo_endpoint"] |= user | in_userinfo
    request, _ = site.begin(lambda claims: sign(claims | user | in_token))

    provider = Provider(replace(HUB, issuer=site.mock.issuer, client_id="console"), tmp_path)
    login = AuthorizationRequest(request["redirect_uri"], request["state"], request["nonce"], "verifier")
    assert (provider.redeem("code", login).hub_name == "ada") == is_mapped


@pytest.mark.parametrize("exclusive", [False, True])
def test_exclusive_switches_login_links_off(tmp_path: Path, mock: Mock, exclusive: bool) -> None:
    site = Site(tmp_path, mock, exclusive=exclusive)
    assert "single sign-on" in site.browser.ask("/login")[2] and bool(site.links) != exclusive
    assert site.browser.ask("/login", "POST", site.sessions.link().encode())[0] == (403 if exclusive else 200)


@pytest.mark.parametrize(
    "change", [{"issuer": ISSUER}, {"token_endpoint": "http://id.example.org/token"}, {"jwks_uri": None}]
)
def test_unsafe_metadata_is_rejected(site: Site, change: dict[str, Any]) -> None:
    site.mock.metadata |= change
    status, headers, page = site.browser.ask("/login/oidc")
    assert status == 502 and "location" not in headers and next(iter(change)) in page


@pytest.mark.parametrize(
    ("claims", "expected"),
    [
        ({"groups": ["staff", "admins"]}, ("operator", "oidc:ada")),
        ({"groups": {"research": {}}, "name": "ada", "preferred_username": "ada"}, ("submitter", "oidc:ada")),
        ({"groups": ["research"], "email": "ada@example.org"}, ("submitter", "oidc:ada")),
        ({"groups": ["research"], "email": "ada@example.org", "email_verified": "false"}, ("submitter", "oidc:ada")),
        ({"groups": ["research", "staff"], "email": "ada@example.org", "email_verified": True}, ("submitter", "ada")),
        ({"groups": ["staff"], "email": "ada@example.org", "email_verified": True}, ("observer", "oidc:ada")),
    ],
)
def test_only_a_verified_mapping_yields_a_member_name(claims: dict[str, Any], expected: tuple[str, str]) -> None:
    user = authorize_user(HUB, {"sub": "ada"} | claims, {})
    assert (user.role, user.hub_name) == expected


def test_second_factor_counts_only_in_the_id_token() -> None:
    settings, claims = replace(HUB, acr=("gold",)), {"sub": "42", "groups": ["staff"]}
    assert authorize_user(settings, claims | {"acr": "gold"}, {}).role == "observer"
    with pytest.raises(NotAuthorized, match="acr must be gold"):
        authorize_user(settings, claims, {"acr": "gold"})


@pytest.mark.parametrize(
    ("kind", "change", "message"),
    [
        (HubSettings, {"issuer": '"http://id.example.org"'}, "must be an https URL"),
        (HubSettings, {"roles": "{}"}, "nobody could log in"),
        (HubSettings, {"roles": '{ approver = ["a"] }'}, "unknown role 'approver'"),
        (HubSettings, {"session": '"1d"'}, "session must be between"),
        (HubSettings, {"submitter_claim": '"name"'}, "submitter_claim"),
        (NodeSettings, {}, "the roles here are administrator, approver, auditor"),
    ],
)
def test_invalid_settings_are_rejected(kind: type, change: dict[str, str], message: str) -> None:
    table = {"issuer": f'"{ISSUER}"', "client_id": '"c"', "roles": '{ operator = ["a"] }'} | change
    with pytest.raises(ConfigError, match=message):
        parse(kind, "[oidc]\n" + "".join(f"{key} = {value}\n" for key, value in table.items()), Path("machine.toml"))


def test_hub_accepts_users_only_from_operators_and_within_its_settings(tmp_path: Path) -> None:
    def check(operator: Credentials, observer: Credentials) -> None:
        def greet(console: Credentials, user: OidcUser) -> tuple[str, str]:
            greeting = client.ask(replace(console, user=user), api.Greet("", 2), api.Greeting)
            return greeting.kind, greeting.name

        user = OidcUser(ISSUER, "operator", "operator", "observer")
        assert greet(operator, user) == ("observer", "oidc:operator")
        with pytest.raises(NotAuthorized):
            greet(observer, user)
        with pytest.raises(NotAuthorized):
            client.ask(replace(operator, user=OidcUser(ISSUER, "1", "", "operator")), api.RecordBackup(), api.Done)
        with pytest.raises(NotAuthorized, match="not a current submitter"):  # ada is an observer
            greet(operator, OidcUser(ISSUER, "1", "", "submitter", "ada"))
        for unknown in (
            OidcUser("https://other.example.org", "1", "", "observer"),
            OidcUser(ISSUER, "1", "", "node"),
            OidcUser(ISSUER, "1", "", "submitter", "bob"),
        ):
            with pytest.raises(IdentityError, match="does not provide"):
                greet(operator, unknown)

    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=()) as fed:
            await fed.stop_hub()
            hub = await fed.start_hub(HubSettings(oidc=HUB))
            observer = certify(fed.folder / "hub", hub.members, tmp_path / "ada", "ada", "observer")
            people = (Credentials.load(fed.folder / "hub" / "operator", fed.clock()), observer)
            await asyncio.to_thread(check, *(replace(each, addresses=(str(fed.address),)) for each in people))

    drive(scenario())
