"""An OpenID Connect relying party: discovery, the authorization code flow with PKCE, and ID token validation.

A login has two halves. :meth:`Provider.make_authorization_url` sends the browser to the provider, and
:meth:`Provider.redeem` turns the code with which it returns into a user.

Authlib builds the requests and validates the claims, and joserfc verifies the signature. The requests themselves go
through :mod:`~hansa.deployment.process.http_client`, for its proxies, CAs and limits.

References: OpenID Connect Core 1.0, section 3.1; OpenID Connect Discovery 1.0; RFC 7636 (PKCE); RFC 9700.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, final
from urllib.parse import quote

from authlib.oauth2.auth import ClientAuth
from authlib.oauth2.rfc6749.parameters import prepare_grant_uri, prepare_token_request
from authlib.oauth2.rfc7636 import create_s256_code_challenge
from authlib.oidc.core import CodeIDToken
from joserfc import jws, jwt
from joserfc.errors import InvalidKeyIdError, JoseError
from joserfc.jwk import KeySet, import_key

from hansa.core.escaping import printable
from hansa.deployment.identity.oidc_users import MAX_SUBJECT_CHARS, OidcUser
from hansa.deployment.oidc.claims import authorize_user, find_claim, find_display_name, identifies_submitter
from hansa.deployment.oidc.settings import OidcSettings, is_secure_url
from hansa.deployment.process import http_client
from hansa.deployment.process.address import DEFAULT_ROUTE, Route
from hansa.errors import ConfigError, HansaError, IdentityError, Unreachable

ALGORITHMS: Final = (
    "RS256",
    "RS384",
    "RS512",
    "PS256",
    "PS384",
    "PS512",
    "ES256",
    "ES384",
    "ES512",
    "Ed25519",
    "EdDSA",
)
"""Asymmetric only: with HMAC, a public key could be misused as the secret. EdDSA is the name from before RFC 9864."""
CLOCK_SKEW: Final = 60
"""Tolerance for the times in an ID token, in seconds."""
TIMEOUT: Final = 15.0
"""Timeout for a request to the provider, in seconds."""
METADATA_TTL: Final = 3600.0
"""Seconds for which the provider's metadata is cached."""
_MAX_TOKEN_PART_BYTES: Final = 1 << 20
"""The limit on a token's header and on its payload. joserfc's own are too low for a certificate, or thousands of groups."""
_ENTRA_KEY_PATHS: Final = ("/discovery/v2.0/keys", "/discovery/keys")
_MAX_CONCURRENT_DISCOVERIES: Final = 4
_ENDPOINTS: Final = ("authorization_endpoint", "token_endpoint", "jwks_uri")
_INVALID: Final = (JoseError, ValueError, TypeError, KeyError, AttributeError, RecursionError)
"""What the libraries raise for malformed tokens and keys."""


@final
@dataclass(frozen=True)
class AuthorizationRequest:
    """The values that tie the two halves of one login together."""

    redirect_uri: str
    state: str
    nonce: str
    code_verifier: str = field(repr=False)


@final
class Provider:
    """The client of one OpenID provider. Its methods block.

    Args:
        settings: the provider and the client.
        home: the folder against which the settings' paths are resolved.
        route: the machine's proxy and CAs.
    """

    def __init__(self, settings: OidcSettings, home: Path, route: Route = DEFAULT_ROUTE) -> None:
        self.settings = settings
        self._home = home
        self._route = replace(route, ca_file=str(home / settings.ca_file)) if settings.ca_file else route
        self._metadata: Mapping[str, Any] = {}
        self._metadata_expiry = 0.0
        self._discovering = threading.BoundedSemaphore(_MAX_CONCURRENT_DISCOVERIES)

    def discover(self) -> Mapping[str, Any]:
        """Return the provider's metadata.

        Raises:
            HansaError: the provider is unreachable, or its metadata is unusable.
        """
        if self._metadata and time.monotonic() < self._metadata_expiry:
            return self._metadata

        # Anyone can start a login, and a provider that hangs must not occupy all of the console's threads.
        if not self._discovering.acquire(blocking=False):
            raise Unreachable("the provider is slow to answer; try again")

        issuer = self.settings.issuer
        try:
            metadata = self._get_json("discovery document", f"{issuer.rstrip('/')}/.well-known/openid-configuration")
        finally:
            self._discovering.release()

        _validate_metadata(metadata, issuer)
        self._metadata = metadata
        self._metadata_expiry = time.monotonic() + METADATA_TTL
        return metadata

    def make_authorization_url(self, request: AuthorizationRequest, *, reauthenticate: bool = False) -> str:
        """Return the URL at which the browser logs in. ``reauthenticate`` ignores a session at the provider."""
        scopes = dict.fromkeys(("openid", *self.settings.scopes))
        optional = {"acr_values": " ".join(self.settings.acr), "prompt": "login" if reauthenticate else ""}
        url: str = prepare_grant_uri(
            self.discover()["authorization_endpoint"],
            client_id=self.settings.client_id,
            response_type="code",
            redirect_uri=request.redirect_uri,
            scope=" ".join(scopes),
            state=request.state,
            nonce=request.nonce,
            code_challenge=create_s256_code_challenge(request.code_verifier),
            code_challenge_method="S256",
            **{name: value for name, value in optional.items() if value},
        )
        return url

    def redeem(self, code: str, request: AuthorizationRequest) -> OidcUser:
        """Exchange an authorization code, and return the user whom it authenticates.

        Raises:
            NotAuthorized: the user is authentic, but has no role or lacks a second factor.
            HansaError: the provider is unreachable or refuses, or its ID token is invalid.
        """
        tokens = self._request_tokens(code, request.redirect_uri, request.code_verifier)
        if "error" in tokens or not isinstance(tokens.get("id_token"), str):
            raise IdentityError(f"the provider issued no ID token: {describe_oauth_error(tokens)}")

        access_token = str(tokens.get("access_token", ""))
        claims = self._verify(tokens["id_token"], request.nonce, access_token)
        return authorize_user(self.settings, claims, self._fetch_userinfo(claims, access_token))

    def fetch_keys(self, *, query: str = "") -> KeySet:
        """Return the provider's current signing keys. They are not cached, so a rotation takes effect at once."""
        entries = self._get_json("JWKS", self.discover()["jwks_uri"] + query).get("keys")

        # Symmetric ("oct") keys and encryption keys are left out, and so are unreadable ones (RFC 7517, section 5).
        keys = []
        for entry in entries if isinstance(entries, list) else ():
            with contextlib.suppress(*_INVALID):
                if entry["kty"] != "oct" and entry.get("use", "sig") == "sig":
                    keys.append(import_key(entry))

        if not keys:
            raise ConfigError("the provider's JWKS has no usable public signing key")
        return KeySet(keys)

    def check_client(self, redirect_uri: str) -> None:
        """Check the client's credentials by redeeming a random code: a provider authenticates the client first.

        Raises:
            HansaError: the provider rejects the client, or is unreachable.
        """
        answer = self._request_tokens(secrets.token_urlsafe(32), redirect_uri, secrets.token_urlsafe(32))
        if answer.get("error") in ("invalid_client", "unauthorized_client"):
            raise ConfigError(f"the provider rejects [oidc] client_id or its secret: {describe_oauth_error(answer)}")

    def _request_tokens(self, code: str, redirect_uri: str, code_verifier: str) -> dict[str, Any]:
        """Redeem a code at the token endpoint, and return its answer: the tokens, or an OAuth error."""
        metadata = self.discover()
        secret = self.settings.read_secret(self._home)
        client = ClientAuth(self.settings.client_id, secret, _choose_auth_method(metadata, has_secret=bool(secret)))
        url, headers, body = client.prepare(
            "POST",
            metadata["token_endpoint"],
            {"Content-Type": "application/x-www-form-urlencoded", "Accept": "application/json"},
            prepare_token_request("authorization_code", "", redirect_uri, code=code, code_verifier=code_verifier),
        )
        response = http_client.request(
            "POST", url, body=body.encode(), headers=headers, timeout=TIMEOUT, route=self._route
        )

        return _parse_json("token response", response, accept_errors=True)

    def _verify(self, id_token: str, nonce: str, access_token: str) -> Mapping[str, Any]:
        """Verify an ID token's signature and claims, and return the claims."""
        keys = self.fetch_keys()
        client_id = self.settings.client_id
        required_claims: dict[str, Any] = {
            "iss": {"essential": True, "value": self.settings.issuer},
            "aud": {"essential": True, "value": client_id},
            "exp": {"essential": True},
        }
        login = {"nonce": nonce, "client_id": client_id, "access_token": access_token}

        try:
            token = self._verify_signature(id_token, keys)
            claims = CodeIDToken(token.claims, token.header, required_claims, login)
            claims.validate(leeway=CLOCK_SKEW)
        except _INVALID as error:
            raise IdentityError(f"the provider's ID token is invalid: {printable(str(error))}") from None

        if claims["iss"] != self.settings.issuer:  # the library also accepts a list that contains it
            raise IdentityError("the provider's ID token is invalid: its 'iss' is not the issuer")
        if not isinstance(claims["sub"], str) or not 0 < len(claims["sub"]) <= MAX_SUBJECT_CHARS:
            raise IdentityError("the provider's ID token is invalid: its 'sub' is not a subject identifier")
        return dict(claims)

    def _verify_signature(self, id_token: str, keys: KeySet) -> jwt.Token:
        """Return the decoded token, if one of the provider's keys has signed it."""
        registry = jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)  # providers add their own headers
        registry.max_header_length = registry.max_payload_length = _MAX_TOKEN_PART_BYTES
        try:
            return jwt.decode(id_token, keys, registry=registry)
        except InvalidKeyIdError:
            if not self.discover()["jwks_uri"].endswith(_ENTRA_KEY_PATHS):
                raise

        # Entra ID lists an application's own signing key, which claims mapping needs, only on request.
        own_keys = self.fetch_keys(query=f"?appid={quote(self.settings.client_id, safe='')}")
        return jwt.decode(id_token, own_keys, registry=registry)

    def _fetch_userinfo(self, claims: Mapping[str, Any], access_token: str) -> Mapping[str, Any]:
        """Return the UserInfo response if the ID token lacks a claim that the console uses; otherwise nothing."""
        settings = self.settings
        url = self.discover().get("userinfo_endpoint")

        # The console needs the groups and the submitter's claim, but can do without a display name or a verified address.
        lacks_groups = find_claim(claims, settings.groups_claim) is None
        lacks_submitter = bool(settings.submitters) and settings.submitter_claim not in claims
        is_required = lacks_groups or lacks_submitter
        lacks_verification = bool(settings.submitters) and not identifies_submitter(settings, claims)
        is_useful = is_required or lacks_verification or not find_display_name(claims)
        if not url or not is_useful:
            return {}

        try:
            userinfo = self._get_json("UserInfo response", url, {"Authorization": f"Bearer {access_token}"})
        except HansaError:
            if is_required:
                raise
            return {}

        if userinfo.get("sub") != claims["sub"]:
            raise IdentityError("the provider's UserInfo response is about another subject than its ID token")
        return userinfo

    def _get_json(self, what: str, url: str, headers: Mapping[str, str] = {}) -> dict[str, Any]:
        headers = {"Accept": "application/json", **headers}
        return _parse_json(what, http_client.request("GET", url, headers=headers, timeout=TIMEOUT, route=self._route))


def _choose_auth_method(metadata: Mapping[str, Any], *, has_secret: bool) -> str:
    """Return how the client authenticates at the token endpoint. A provider that lists no method supports HTTP Basic."""
    if not has_secret:
        return "none"

    supported = metadata.get("token_endpoint_auth_methods_supported") or ["client_secret_basic"]
    return "client_secret_basic" if "client_secret_basic" in supported else "client_secret_post"


def _validate_metadata(metadata: Mapping[str, Any], issuer: str) -> None:
    """Check that a discovery document is the configured issuer's, and that its endpoints are safe to call."""
    if metadata.get("issuer") != issuer:
        stated = printable(str(metadata.get("issuer")))
        if "{tenantid}" in stated:
            raise ConfigError(f"[oidc] issuer must name one tenant of Entra ID; put your tenant's ID into {stated}")
        raise ConfigError(f"the provider's issuer is {stated}, not {issuer}; [oidc] issuer must match it exactly")

    endpoints = list(_ENDPOINTS)
    if "userinfo_endpoint" in metadata:
        endpoints.append("userinfo_endpoint")

    # Plain HTTP on loopback is allowed only if the issuer itself uses it.
    allow_loopback = not issuer.startswith("https:")
    for name in endpoints:
        url = metadata.get(name)
        if not isinstance(url, str) or not is_secure_url(url, allow_loopback=allow_loopback):
            raise ConfigError(f"the provider's {name} is missing, or is not an https URL")


def describe_oauth_error(answer: Mapping[str, Any]) -> str:
    """Return the printable code and description of an OAuth error response."""
    parts = [str(answer[name]) for name in ("error", "error_description") if answer.get(name)]
    return printable(": ".join(parts), 500) or "no reason given"


def _parse_json(what: str, response: http_client.Response, *, accept_errors: bool = False) -> dict[str, Any]:
    """Return a successful response's JSON object, or with ``accept_errors`` an OAuth error. ``what`` names it in errors."""
    try:
        value = json.loads(response.body)
    except ValueError, RecursionError:
        value = None

    if isinstance(value, dict) and (response.ok or (accept_errors and "error" in value)):
        return value

    problem = "it is not a JSON object" if response.ok else response.status_text
    raise Unreachable(f"the provider's {what} cannot be read: {problem}")
