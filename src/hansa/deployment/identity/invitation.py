"""Invitations: single-use enrolment tokens.

An invitation is one line of text that the operator delivers out of band. It has everything that a new member needs to
locate the hub, authenticate it and enrol once::

    hansa1-<unpadded base64url of:>
        MessagePack array: [addresses, CA certificate (DER), private key (32 bytes), its certificate (DER)]
        8 bytes             truncated SHA-256 checksum of the array, to detect typos

The certificate is short-lived and of kind ``invited``, and its serial number is good for one enrolment. The hub
decides in a single store transaction:

1. The serial is unknown or revoked: reject.
2. It was redeemed with a different CSR ``fingerprint``: reject, and warn the operator that the token was copied.
3. It was redeemed with this ``fingerprint``: the response was lost, so return the same certificate.
4. Otherwise: issue a certificate, and persist the serial, fingerprint and certificate before responding.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, final

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from hansa.deployment.identity.authority import LIFETIME, Authority
from hansa.deployment.identity.certificates import PARSE_ERRORS, Certificate, read_anchor, read_undated
from hansa.deployment.identity.keys import private_pem, public_der
from hansa.deployment.identity.names import MemberKind
from hansa.deployment.process.address import parse_hub_address
from hansa.errors import ConfigError, IdentityError

MAX_TOKEN: Final = 8192
"""Maximum length of a token, in characters; a typical one has about 1,700."""
MAX_ADDRESSES: Final = 8
"""Maximum number of hub addresses in an invitation."""

_PREFIX: Final = "hansa1-"
_CHECKSUM_BYTES: Final = 8
_KEY_BYTES: Final = 32
_DNS_LABEL: Final = r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_HOST: Final = re.compile(rf"(?=.{{1,253}}\Z){_DNS_LABEL}(\.{_DNS_LABEL})*")
"""A DNS name of at most 253 characters. An IPv4 address matches too."""


@final
@dataclass(frozen=True)
class Invitation:
    """A parsed and verified token. Its expiry and single use are checked elsewhere.

    Args:
        addresses: the hub's addresses, as ``host:port`` or ``wss://`` URLs.
        authority_pem: the CA certificate, which the new member stores.
        certificate: the one-time certificate, whose identity names the member that the holder may become.
        key: the private key for that certificate.
    """

    addresses: tuple[str, ...]
    authority_pem: bytes
    certificate: Certificate
    key: ec.EllipticCurvePrivateKey = field(repr=False, compare=False)

    @property
    def federation(self) -> str:
        """The federation it invites to."""
        return self.certificate.identity.federation

    @property
    def name(self) -> str:
        """The name that its holder will have."""
        return self.certificate.identity.name

    @property
    def kind(self) -> MemberKind:
        """The kind of member that its holder will be."""
        kind = self.certificate.identity.admits
        assert kind is not None
        return kind

    @property
    def key_pem(self) -> bytes:
        """The private key, as PEM."""
        return private_pem(self.key)


def make_invitation(
    authority: Authority,
    address: str | Sequence[str],
    kind: MemberKind,
    name: str,
    now: float,
    lifetime: float = LIFETIME["invited"],
) -> tuple[str, int]:
    """Create a token that admits ``name`` as a ``kind``, and return it with its certificate's serial number.

    Args:
        authority: the federation's CA.
        address: the hub's external address, or several in order of preference.
        kind: the new member's kind.
        name: the new member's name.
        now: POSIX seconds.
        lifetime: seconds until the token expires.

    Raises:
        IdentityError: an address or the name is invalid.
    """
    addresses = _validate_addresses((address,) if isinstance(address, str) else tuple(address))
    key, pem = authority.issue_invitation(kind, name, now, lifetime)
    certificate = read_undated(pem, authority.certificate_pem)
    content = _Content(
        addresses=addresses,
        authority=_der(authority.certificate_pem),
        key=key.private_numbers().private_value.to_bytes(_KEY_BYTES, "big"),
        certificate=_der(pem),
    )

    return _encode_token(msgspec.msgpack.encode(content)), certificate.serial


def read_invitation(token: str) -> Invitation:
    """Parse and verify ``token``, ignoring whitespace, because mail clients wrap long lines.

    Expiry is not checked; call ``certificate.require_valid(now)`` for that.

    Raises:
        IdentityError: the token is mistyped, truncated, too long, of another version, or was not issued by a CA.
    """
    raw = _decode_token(token)
    try:
        content = msgspec.msgpack.decode(raw, type=_Content)
        authority_pem = _pem(content.authority)
        pem = _pem(content.certificate)
        key = ec.derive_private_key(int.from_bytes(content.key, "big"), ec.SECP256R1())
    except (*PARSE_ERRORS, msgspec.DecodeError, RecursionError) as error:
        raise IdentityError(f"malformed invitation: {error}") from None

    if len(content.key) != _KEY_BYTES or msgspec.msgpack.encode(content) != raw:
        raise IdentityError("malformed invitation: non-canonical encoding")

    authority_pem = read_anchor(authority_pem).pem
    certificate = read_undated(pem, authority_pem)
    if certificate.identity.kind != "invited":
        raise IdentityError(f"invalid invitation: it contains the member certificate of {certificate.identity}")
    if public_der(key.public_key()) != certificate.tls:
        raise IdentityError("invalid invitation: its key does not match its certificate")

    return Invitation(_validate_addresses(content.addresses), authority_pem, certificate, key)


def hub_address(text: str) -> str:
    """Check that ``text`` is the address of a hub, ``host:port`` or ``wss://host[:port][/path]``, and return it.

    The host is a DNS name, an IPv4 address, or an IPv6 address in brackets; the port is from 1 to 65535.

    Raises:
        IdentityError: it is not.

    >>> hub_address("hub.hospital.example:8443"), hub_address("[::1]:8443")
    ('hub.hospital.example:8443', '[::1]:8443')
    """
    if text.startswith(("wss://", "ws://")):
        try:
            parse_hub_address(text)
        except ConfigError as error:
            raise IdentityError(str(error)) from None
        return text

    host, colon, port = text.rpartition(":")
    is_port = re.fullmatch(r"[1-9][0-9]{0,4}", port, re.ASCII) is not None and int(port) <= 65535
    if not (colon and is_port and _is_host(host)):
        raise IdentityError(f"the hub's address {text[:80]!a} is not host:port, such as hub.example.org:8443")
    return text


class _Content(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The MessagePack array in a token, as the module's docstring describes it."""

    addresses: tuple[str, ...]
    authority: bytes
    key: bytes
    certificate: bytes


def _encode_token(content: bytes) -> str:
    raw = content + _checksum(content)
    return _PREFIX + base64.urlsafe_b64encode(raw).rstrip(b"=").decode("ascii")


def _decode_token(token: str) -> bytes:
    """Decode a token, verify its checksum and return its payload."""
    if len(token) > MAX_TOKEN:
        raise IdentityError(f"invitation too long: {len(token)} characters, at most {MAX_TOKEN} allowed")

    text = "".join(token.split())
    if not text.startswith(_PREFIX):
        other_prefix = re.match(r"hansa(?P<version>[0-9]{1,3})-", text, re.ASCII)
        if other_prefix:
            raise IdentityError(f"unsupported invitation version {other_prefix['version']}; upgrade Hansa")
        raise IdentityError(f"not an invitation: it must begin with '{_PREFIX}'")

    body = text.removeprefix(_PREFIX)
    padding = b"=" * (-len(body) % 4)
    try:
        raw = base64.b64decode(body.encode("ascii") + padding, altchars=b"-_", validate=True)
    except binascii.Error, UnicodeEncodeError:
        raw = b""  # fails the checksum, whose error gives the right advice

    # Base64 ignores the spare bits of its last character, so only encoding again detects a typo in them.
    content = raw[:-_CHECKSUM_BYTES]
    checksum = raw[-_CHECKSUM_BYTES:]
    if not hmac.compare_digest(checksum, _checksum(content)) or _encode_token(content) != text:
        raise IdentityError("invitation checksum mismatch: the token is mistyped or truncated; copy all of it again")
    return content


def _checksum(content: bytes) -> bytes:
    return hashlib.sha256(b"hansa invitation v1" + content).digest()[:_CHECKSUM_BYTES]


def _validate_addresses(addresses: tuple[str, ...]) -> tuple[str, ...]:
    if not 1 <= len(addresses) <= MAX_ADDRESSES:
        raise IdentityError(f"an invitation must have 1 to {MAX_ADDRESSES} addresses of the hub, not {len(addresses)}")
    return tuple(hub_address(address) for address in addresses)


def _is_host(host: str) -> bool:
    if host.startswith("[") and host.endswith("]"):
        try:
            return ipaddress.IPv6Address(host[1:-1]).scope_id is None
        except ValueError:
            return False
    return _HOST.fullmatch(host) is not None


def _der(pem: bytes) -> bytes:
    return x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.DER)


def _pem(der: bytes) -> bytes:
    return x509.load_der_x509_certificate(der).public_bytes(serialization.Encoding.PEM)
