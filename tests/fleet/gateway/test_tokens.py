"""Admission tokens, as a backend's JWT library would issue them, and the ways in which they can be wrong."""

import base64
import json
import time
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from joserfc import jwt
from joserfc.jwk import ECKey, OctKey, OKPKey

from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.errors import ConfigError
from hansa.fleet.gateway.tokens import InvalidToken, TokenVerifier, issue_token, load_keys

NOW = 1_700_000_000
SECRET = b"s" * 32
OLD_SECRET = b"o" * 40
KEYS: dict[str, Any] = {
    "HS256": OctKey.import_key(SECRET),
    "Ed25519": OKPKey.generate_key("Ed25519"),
    "ES256": ECKey.generate_key("P-256"),
}
CLAIMS = {"aud": "phones", "sub": "ada", "exp": NOW + 60}


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def sign(algorithm: str = "HS256", key: Any = None, **changes: Any) -> str:
    claims = {name: value for name, value in {**CLAIMS, **changes}.items() if value is not None}
    return jwt.encode({"alg": algorithm}, claims, key or KEYS[algorithm], algorithms=[algorithm])


def join(header: dict[str, Any]) -> str:
    """Return the part of a token that is signed."""
    return f"{encode(json.dumps(header).encode())}.{encode(json.dumps(CLAIMS).encode())}"


@pytest.fixture(scope="module")
def verifier(tmp_path_factory: pytest.TempPathFactory) -> TokenVerifier:
    home = tmp_path_factory.mktemp("home")
    (home / "token-secret").write_bytes(SECRET + b"\n" + OLD_SECRET + b"\n")
    for name in ("Ed25519", "ES256"):
        (home / name).write_bytes(KEYS[name].as_pem(private=False))
    return TokenVerifier(load_keys(home, GatewaySettings(token_public_key_files=("Ed25519", "ES256"))), 3600)


def test_valid_tokens_name_their_subject(verifier: TokenVerifier) -> None:
    former_name = join({"alg": "EdDSA", "kid": "1"})
    tokens = [
        *map(sign, KEYS),
        f"{former_name}.{encode(KEYS['Ed25519'].private_key.sign(former_name.encode()))}",
        sign(key=OctKey.import_key(OLD_SECRET)),
        sign(aud=["watches", "phones"], nbf=NOW + 5, iss="backend"),
        sign(sub=None, jti="ada"),
    ]
    assert {verifier.verify(token, "phones", NOW).subject for token in tokens} == {"ada"}
    assert verifier.verify(issue_token(SECRET, "phones", "bo", 60), "phones", time.time()).subject == "bo"


BAD_TOKENS = {
    "expired": (sign(exp=NOW), "expired"),
    "too long-lived": (sign(exp=NOW + 4000), "more than 3600"),
    "not valid yet": (sign(nbf=NOW + 50), "not valid yet"),
    "without an end": (sign(exp=None), "exp"),
    "another audience": (sign(aud="watches"), "aud"),
    "audience that contains the population": (sign(aud="smartphones"), "aud"),
    "without an audience": (sign(aud=None), "aud"),
    "without a subject": (sign(sub=None), "neither"),
    "another secret": (sign(key=OctKey.import_key(b"x" * 32)), "signature"),
    "another key": (sign("ES256", ECKey.generate_key("P-256")), "signature"),
    "public key as the secret": (
        sign(key=OctKey.import_key(KEYS["Ed25519"].public_key.public_bytes_raw())),
        "signature",
    ),
    "alg none": (join({"alg": "none"}) + ".", "algorithm"),
    "another algorithm": (sign("HS512", OctKey.import_key(SECRET)), "algorithm"),
    "critical extension": (join({"alg": "HS256", "crit": ["b64"]}) + ".", "critical"),
    **{f"{name} unsigned": (join({"alg": name}) + ".", "signature") for name in KEYS},
    "extra segment": (sign() + ".AAAA", "JWT"),
    "empty": ("", "JWT"),
    "huge": ("a" * 5000, "longer"),
}


@pytest.mark.parametrize("case", BAD_TOKENS)
def test_bad_token_is_rejected_with_its_reason(verifier: TokenVerifier, case: str) -> None:
    token, reason = BAD_TOKENS[case]
    with pytest.raises(InvalidToken, match=reason):
        verifier.verify(token, "phones", NOW)


@given(algorithm=st.sampled_from(list(KEYS)), position=st.integers(0, 120), text=st.text(max_size=3))
def test_edited_token_is_rejected(verifier: TokenVerifier, algorithm: str, position: int, text: str) -> None:
    token = sign(algorithm)
    edited = token[:position] + text + token[position + 1 :]
    if edited != token:
        with pytest.raises(InvalidToken):
            verifier.verify(edited, "phones", NOW)


def test_tag_is_the_same_for_a_subject_within_a_round_only(verifier: TokenVerifier) -> None:
    def tag(task: bytes, **changes: Any) -> bytes:
        return verifier.verify(sign(**changes), "phones", NOW).make_tag(task * 32)

    assert tag(b"1") == tag(b"1", exp=NOW + 99)
    assert len({tag(b"1"), tag(b"2"), tag(b"1", sub="bo")}) == 3


def test_unusable_keys_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHORT", "hunter2")
    with pytest.raises(ConfigError, match="token_secret_variable") as raised:
        load_keys(tmp_path, GatewaySettings(token_secret_variable="SHORT"))
    assert "hunter2" not in str(raised.value)

    (tmp_path / "private.pem").write_bytes(KEYS["ES256"].as_pem(private=True))
    (tmp_path / "p384.pem").write_bytes(ECKey.generate_key("P-384").as_pem(private=False))
    for name in ("private.pem", "p384.pem", "missing.pem"):
        with pytest.raises(ConfigError, match=name):
            load_keys(tmp_path, GatewaySettings(token_secret_file="", token_public_key_files=(name,)))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_secret_with_a_byte_order_mark_is_rejected_with_that_cause(tmp_path, encoding):
    (tmp_path / "token-secret").write_text(SECRET.decode(), encoding=encoding)
    with pytest.raises(ConfigError, match="byte-order mark"):
        load_keys(tmp_path, GatewaySettings())
