"""Strict validation of the X.509 profile: issuer, extensions, keys, encoding and validity period."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

from hansa.deployment.identity.authority import AUTHORITY_LIFETIME, DAY, Authority
from hansa.deployment.identity.certificates import (
    BACKDATE,
    HUB_TLS_NAME,
    SEALING_KEYS,
    date,
    member_extensions,
    read,
    read_anchor,
    read_undated,
    tls_name,
)
from hansa.deployment.identity.keys import SealingKeys, make_tls_key, private_pem, tls_key_from_pem
from hansa.deployment.identity.names import Identity
from hansa.errors import IdentityError

pytestmark = pytest.mark.essential

Forge = Callable[..., bytes]
Issue = Callable[..., bytes]
Extensions = list[tuple[x509.ExtensionType, bool]]
NODE = Identity("hearts", "node", "hospital-a")


def valid_extensions(authority: Authority, who: Identity = NODE) -> Extensions:
    extensions = member_extensions(who, SealingKeys.make().public, authority._anchor.public_key)
    return [(extension.value, extension.critical) for extension in extensions]


def flip_bits(pem: bytes, index: int, bit: int = 1) -> bytes:
    der = bytearray(x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.DER))
    der[index] ^= bit
    return ssl.DER_cert_to_PEM_cert(bytes(der)).encode()


def test_member_certificate_parses(authority: Authority, issue: Issue, now: float) -> None:
    certificate = read(issue(authority), authority.certificate_pem, now)
    assert certificate.identity == NODE
    assert certificate.not_before == now - BACKDATE and certificate.not_after == now + 7 * DAY
    assert certificate.sealing is not None and certificate.serial > 1 << 100


def test_forged_certificate_with_valid_profile_is_accepted(authority: Authority, forge: Forge, now: float) -> None:
    """Positive control for the forgery tests below."""
    assert read(forge(valid_extensions(authority)), authority.certificate_pem, now).identity == NODE


def test_ca_with_same_name_is_not_trusted(authority: Authority, impostor: Authority, issue: Issue, now: float) -> None:
    for pem, verifier in ((issue(impostor), authority), (issue(authority), impostor)):
        with pytest.raises(IdentityError, match="not issued by the CA"):
            read(pem, verifier.certificate_pem, now)


def test_wrong_issuer_name_is_rejected(authority: Authority, forge: Forge, now: float) -> None:
    with pytest.raises(IdentityError, match="not issued by the CA"):
        read(forge(issuer=x509.Name([])), authority.certificate_pem, now)


def test_validity_period_is_enforced(authority: Authority, issue: Issue, now: float) -> None:
    pem, ca_pem = issue(authority), authority.certificate_pem
    read(pem, ca_pem, now - BACKDATE)
    read(pem, ca_pem, now + 7 * DAY)
    with pytest.raises(IdentityError, match=f"expired on {date(now + 7 * DAY)}.*new invitation"):
        read(pem, ca_pem, now + 7 * DAY + 1)
    with pytest.raises(IdentityError, match="check the clocks"):
        read(pem, ca_pem, now - BACKDATE - 1)
    for odd in (float("inf"), float("-inf"), 0.0, -1e18, 1e18):
        with pytest.raises(IdentityError):
            read(pem, ca_pem, odd)


def test_nan_time_is_rejected(authority: Authority, issue: Issue) -> None:
    with pytest.raises(IdentityError):
        read(issue(authority), authority.certificate_pem, float("nan"))


def test_one_hour_of_clock_skew_is_tolerated(authority: Authority, issue: Issue, now: float) -> None:
    for hours in (-1, 1):
        read(issue(authority), authority.certificate_pem, now + hours * 3600)


def test_member_cannot_issue_certificates(authority: Authority, forge: Forge, issue: Issue, now: float) -> None:
    """A certificate signed by a member fails both in a chain and with that member as the trust anchor."""
    key = make_tls_key()
    member = forge(valid_extensions(authority), key=key.public_key())
    subject = x509.load_pem_x509_certificate(member).subject
    child = forge(valid_extensions(authority, Identity("hearts", "operator", "boss")), signer=key, issuer=subject)
    with pytest.raises(IdentityError, match="not issued by the CA"):
        read(child, authority.certificate_pem, now)
    with pytest.raises(IdentityError, match="CA"):
        read(child, member, now)
    for chain in (child + member, member + child, child + member + authority.certificate_pem, member + member):
        with pytest.raises(IdentityError, match="exactly one certificate"):
            read(chain, authority.certificate_pem, now)


def test_ca_certificate_is_not_a_member_certificate(authority: Authority, now: float) -> None:
    with pytest.raises(IdentityError):
        read(authority.certificate_pem, authority.certificate_pem, now)


def alt(*names: x509.GeneralName) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName(names)


def uri(text: str) -> x509.UniformResourceIdentifier:
    return x509.UniformResourceIdentifier(text)


def usage(**on: bool) -> x509.KeyUsage:
    names = (
        "digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement",
        "key_cert_sign", "crl_sign", "encipher_only", "decipher_only",
    )  # fmt: skip
    return x509.KeyUsage(**{name: on.get(name, False) for name in names})


def unknown(value: bytes, oid: x509.ObjectIdentifier = SEALING_KEYS) -> x509.UnrecognizedExtension:
    return x509.UnrecognizedExtension(oid, value)


GOOD = SealingKeys.make().public.raw
OTHER_OID = x509.ObjectIdentifier("2.25.1")
BASIC, USAGE, PURPOSE, NAMES, ISSUER, SEALING = range(6)
INVALID_EXTENSIONS: dict[str, tuple[int, x509.ExtensionType, bool]] = {
    "a CA": (BASIC, x509.BasicConstraints(ca=True, path_length=None), True),
    "a CA of length 0": (BASIC, x509.BasicConstraints(ca=True, path_length=0), True),
    "constraints not critical": (BASIC, x509.BasicConstraints(ca=False, path_length=None), False),
    "may sign certificates": (USAGE, usage(digital_signature=True, key_cert_sign=True), True),
    "may not sign": (USAGE, usage(key_agreement=True), True),
    "usage not critical": (USAGE, usage(digital_signature=True), False),
    "a node that serves": (PURPOSE, x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), False),
    "any purpose": (PURPOSE, x509.ExtendedKeyUsage([ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE]), False),
    "a node that only calls": (PURPOSE, x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), False),
    "purposes in another order": (
        PURPOSE,
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
        False,
    ),
    "another node's DNS name": (NAMES, alt(uri(NODE.uri), x509.DNSName(tls_name("hospital-b"))), False),
    "no DNS name": (NAMES, alt(uri(NODE.uri)), False),
    "the hub's DNS name": (NAMES, alt(uri(NODE.uri), x509.DNSName(HUB_TLS_NAME)), False),
    "a DNS name": (NAMES, alt(uri(NODE.uri), x509.DNSName("example.org")), False),
    "two URIs": (NAMES, alt(uri(NODE.uri), uri("hansa://hearts/operator/boss")), False),
    "the same URI twice": (NAMES, alt(uri(NODE.uri), uri(NODE.uri)), False),
    "no URI": (NAMES, alt(x509.DNSName(HUB_TLS_NAME)), False),
    "a mail address": (NAMES, alt(uri(NODE.uri), x509.RFC822Name("a@example.org")), False),
    "names critical": (NAMES, alt(uri(NODE.uri)), True),
    "another scheme": (NAMES, alt(uri("spiffe://hearts/node/hospital-a")), False),
    "a path": (NAMES, alt(uri("hansa://hearts/node/../hub/hub")), False),
    "upper case": (NAMES, alt(uri("hansa://hearts/node/Hospital-A")), False),
    "another federation": (NAMES, alt(uri("hansa://lungs/node/hospital-a")), False),
    "a reserved name": (NAMES, alt(uri("hansa://hearts/node/hub")), False),
    "an unknown kind": (NAMES, alt(uri("hansa://hearts/root/hospital-a")), False),
    "an authority's URI": (NAMES, alt(uri("hansa://hearts/authority")), False),
    "an invitation with sealing keys": (NAMES, alt(uri("hansa://hearts/invited/node/hospital-a")), False),
    "a hub without its DNS name": (NAMES, alt(uri("hansa://hearts/hub/hub")), False),
    "another issuer's key": (
        ISSUER,
        x509.AuthorityKeyIdentifier.from_issuer_public_key(make_tls_key().public_key()),
        False,
    ),
    "short keys": (SEALING, unknown(GOOD[:63]), False),
    "long keys": (SEALING, unknown(GOOD + b"\0"), False),
    "no keys": (SEALING, unknown(b""), False),
    "weak keys": (SEALING, unknown(bytes(64)), False),
    "keys critical": (SEALING, unknown(GOOD), True),
    "keys elsewhere": (SEALING, unknown(GOOD, OTHER_OID), False),
}


@pytest.mark.parametrize("what", INVALID_EXTENSIONS)
def test_modified_extension_is_rejected(authority: Authority, forge: Forge, now: float, what: str) -> None:
    index, value, critical = INVALID_EXTENSIONS[what]
    extensions = valid_extensions(authority)
    extensions[index] = (value, critical)
    with pytest.raises(IdentityError):
        read(forge(extensions), authority.certificate_pem, now)


@pytest.mark.parametrize("place", range(6))
def test_missing_extension_is_rejected(authority: Authority, forge: Forge, now: float, place: int) -> None:
    extensions = valid_extensions(authority)
    del extensions[place]
    with pytest.raises(IdentityError):
        read(forge(extensions), authority.certificate_pem, now)


def test_extra_or_reordered_extensions_are_rejected(authority: Authority, forge: Forge, now: float) -> None:
    good = valid_extensions(authority)
    for extensions in (
        [*good, (unknown(b"x", OTHER_OID), False)],
        [*good, (unknown(b"x", OTHER_OID), True)],
        good[::-1],
        [],
    ):
        with pytest.raises(IdentityError, match="not a Hansa certificate"):
            read(forge(extensions), authority.certificate_pem, now)


def test_error_names_the_extension(authority: Authority, forge: Forge, now: float) -> None:
    extensions = valid_extensions(authority)
    extensions[BASIC] = (x509.BasicConstraints(ca=True, path_length=None), True)
    with pytest.raises(IdentityError, match="unexpected or missing basic constraints"):
        read(forge(extensions), authority.certificate_pem, now)


@pytest.mark.parametrize(
    "key",
    [
        ec.generate_private_key(ec.SECP384R1()).public_key(),
        ec.generate_private_key(ec.SECP256K1()).public_key(),
        rsa.generate_private_key(65537, 2048).public_key(),
        ed25519.Ed25519PrivateKey.generate().public_key(),
    ],
    ids=["P-384", "secp256k1", "RSA", "Ed25519"],
)
def test_non_p256_keys_are_rejected(authority: Authority, forge: Forge, now: float, key: Any) -> None:
    with pytest.raises(IdentityError, match="P-256"):
        read(forge(key=key), authority.certificate_pem, now)


def test_non_sha256_signature_is_rejected(authority: Authority, forge: Forge, now: float) -> None:
    with pytest.raises(IdentityError, match="SHA-256"):
        read(forge(algorithm=hashes.SHA512()), authority.certificate_pem, now)


def test_validity_beyond_ca_is_rejected(authority: Authority, forge: Forge, now: float) -> None:
    for times in ({"ends": now + AUTHORITY_LIFETIME + DAY}, {"begins": now - BACKDATE - 1}):
        with pytest.raises(IdentityError, match="exceeds its CA's validity"):
            read(forge(**times), authority.certificate_pem, now)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::cryptography.utils.CryptographyDeprecationWarning")
def test_any_bit_flip_is_rejected(authority: Authority, issue: Issue, now: float) -> None:
    """Flip one bit in every byte, including the signature and its encoding."""
    pem = issue(authority)
    length = len(x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.DER))
    for index in range(length):
        with pytest.raises(IdentityError):
            read(flip_bits(pem, index, 1 << index % 8), authority.certificate_pem, now)


def test_non_canonical_signature_is_rejected(authority: Authority, issue: Issue, now: float) -> None:
    """The BIT STRING's unused-bits count is unsigned, so it is malleable when the trailing bits are zero."""
    for _ in range(20):
        pem = issue(authority)
        parsed = x509.load_pem_x509_certificate(pem)
        index = len(parsed.public_bytes(serialization.Encoding.DER)) - len(parsed.signature) - 1
        for unused in range(1, 8):
            with pytest.raises(IdentityError):
                read(flip_bits(pem, index, unused), authority.certificate_pem, now)


@pytest.mark.parametrize(
    "pem",
    [
        b"", b"x", b"\0" * 100, b"-----BEGIN CERTIFICATE-----\n-----END CERTIFICATE-----\n",
        b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", b"x" * 10_000_000,
        b"-----BEGIN CERTIFICATE-----\nMIIB\n", private_pem(make_tls_key()),
    ],
    ids=["empty", "x", "zeros", "no body", "no DER", "10 MB", "cut off", "a key"],
)  # fmt: skip
def test_malformed_pem_is_rejected(authority: Authority, now: float, pem: bytes) -> None:
    with pytest.raises(IdentityError):
        read(pem, authority.certificate_pem, now)
    with pytest.raises(IdentityError):
        read_anchor(pem)


def test_truncated_pem_is_rejected(authority: Authority, issue: Issue, now: float) -> None:
    pem = issue(authority)
    # Only the final newline is optional.
    for length in range(0, len(pem) - 1, 7):
        with pytest.raises(IdentityError):
            read(pem[:length], authority.certificate_pem, now)


def test_read_undated_accepts_expired_certificate(authority: Authority, issue: Issue, now: float) -> None:
    assert read_undated(issue(authority, lifetime=1.0), authority.certificate_pem).not_after == now + 1


def test_member_certificate_is_not_a_trust_anchor(authority: Authority, forge: Forge, issue: Issue) -> None:
    ca = [(x509.BasicConstraints(ca=True, path_length=0), True)]
    for pem in (issue(authority), forge(), forge(ca + valid_extensions(authority)[1:])):
        with pytest.raises(IdentityError, match="CA"):
            read_anchor(pem)


def test_pem_is_normalized(authority: Authority, issue: Issue, now: float) -> None:
    pem = issue(authority)
    assert read(pem.replace(b"\n", b"\r\n"), authority.certificate_pem, now).pem == pem


# An independent TLS implementation must agree on who may act as server and as client.


def make_ssl_context(folder: Path, server: bool, authority: bytes, key: bytes, pem: bytes) -> ssl.SSLContext:
    ssl_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    ssl_context.load_verify_locations(cadata=authority.decode())
    ssl_context.verify_mode = ssl.CERT_REQUIRED
    ssl_context.verify_flags |= ssl.VERIFY_X509_STRICT
    (folder / "pair.pem").write_bytes(key + pem)
    ssl_context.load_cert_chain(folder / "pair.pem")
    return ssl_context


def handshake(client: ssl.SSLContext, server: ssl.SSLContext) -> str:
    """Perform an in-memory handshake, and return the client's URI as the server sees it."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        client.wrap_bio(down, up, server_side=False, server_hostname=HUB_TLS_NAME),
        server.wrap_bio(up, down, server_side=True),
    ]
    done = [False, False]
    for _ in range(8):
        for number, end in enumerate(ends):
            try:
                if not done[number]:
                    end.do_handshake()
                    done[number] = True
            except ssl.SSLWantReadError:
                continue
    assert all(done)
    peer: Any = ends[1].getpeercert()
    return str(dict(peer["subjectAltName"])["URI"])


@pytest.fixture
def today() -> float:
    """TLS libraries read the clock themselves."""
    import time

    return time.time()


def make_key_pair(authority: Authority, kind: str, now: float) -> tuple[bytes, bytes]:
    key, sealing = make_tls_key(), SealingKeys.make().public
    if kind == "hub":
        return private_pem(key), authority.issue_hub(key.public_key(), sealing, now)
    invited, pem = authority.issue_invitation("node", "hospital-a", now)
    return private_pem(invited), pem


def test_openssl_accepts_hub_and_client(tmp_path: Path, today: float) -> None:
    authority = Authority.create(tmp_path / "authority", "hearts", today)
    ca_pem = authority.certificate_pem
    hub = make_ssl_context(tmp_path, True, ca_pem, *make_key_pair(authority, "hub", today))
    caller = make_ssl_context(tmp_path, False, ca_pem, *make_key_pair(authority, "invited", today))
    assert handshake(caller, hub) == "hansa://hearts/invited/node/hospital-a"


def test_openssl_rejects_client_certificate_as_hub(tmp_path: Path, today: float) -> None:
    authority = Authority.create(tmp_path / "authority", "hearts", today)
    ca_pem = authority.certificate_pem
    caller = make_ssl_context(tmp_path, False, ca_pem, *make_key_pair(authority, "invited", today))
    false_hub = make_ssl_context(tmp_path, True, ca_pem, *make_key_pair(authority, "invited", today))
    with pytest.raises(ssl.SSLCertVerificationError, match=r"purpose|mismatch"):
        handshake(caller, false_hub)


def test_openssl_rejects_other_ca(tmp_path: Path, today: float) -> None:
    first = Authority.create(tmp_path / "one", "hearts", today)
    second = Authority.create(tmp_path / "two", "hearts", today)
    caller = make_ssl_context(tmp_path, False, first.certificate_pem, *make_key_pair(first, "invited", today))
    hub = make_ssl_context(tmp_path, True, second.certificate_pem, *make_key_pair(second, "hub", today))
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(caller, hub)


def test_tls_key_round_trips_through_pem(tmp_path: Path, today: float) -> None:
    key, _ = make_key_pair(Authority.create(tmp_path / "authority", "hearts", today), "hub", today)
    assert private_pem(tls_key_from_pem(key)) == key
