"""Verification of AWS Nitro Enclaves attestation documents.

The hypervisor signs the enclave's platform configuration registers (PCRs) and user data that the enclave chooses. The
document is a COSE_Sign1 message in CBOR. Its signing certificate is valid for three hours and chains to AWS's root.

**Not proved.** AWS provides the machine, the hypervisor and the signature, so the verifier trusts AWS, whereas other
platforms require trust only in the CPU vendor. PCR0 covers the whole image, but no program that it loads later. AWS's
revocation lists are not consulted.

| | |
|---|---|
| tested on evidence from a real enclave | a document from December 2024, us-east-2 |
| rejected | enclaves in debug mode, whose PCR0 to PCR2 are zero |

References: AWS, Nitro Secure Module API, "Attestation process"; RFC 9052, section 4.4, for the signed structure.
"""

from __future__ import annotations

import io
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, final

from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from hansa.crypto.attestation.measurements import require_measurements
from hansa.crypto.attestation.vendor_chain import ECDSA_SHA384, verify_chain, verify_signature
from hansa.errors import ConfigError, MissingExtra, TrustError

AWS_ROOTS: Final[Mapping[str, str]] = {
    "f2caf5ecc6190b4a8399b78bc58a2bbcd0382375db8a1bfd78a82743874fd225": "aws.nitro-enclaves"
}
"""AWS's root key for Nitro Enclaves, by the SHA-256 of the public key."""
MAX_DOCUMENT: Final = 1 << 14
"""The maximum size of a document in bytes; a real one has about 5,000."""
_PROTECTED: Final = bytes.fromhex("a1013822")  # the algorithm is ECDSA with SHA-384
_SIGN1: Final = b"\xd2"  # the COSE_Sign1 tag, which AWS omits
_MAX_DEPTH: Final = 8
_SCALAR_BYTES: Final = 48  # the size of each of r and s
_REGISTERS: Final = 16
_DEBUG_PCR: Final = "00" * 48


@final
@dataclass(frozen=True, slots=True)
class NitroPolicy:
    """The Nitro enclaves that a verifier accepts. Enclaves in debug mode are always rejected.

    Args:
        measurements: the accepted values of PCR0, which covers the image, 96 hexadecimal digits each.
        registers: the accepted values of other PCRs, by index 1 to 15: 3 covers the parent instance's role, 4 the
            instance, and 8 the image's signer. An unlisted register may have any value.

    Raises:
        ConfigError: there is no measurement, or a value is malformed or is debug mode's all-zero PCR0.
    """

    measurements: Sequence[str]
    registers: Mapping[int, Sequence[str]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if not set(self.registers) <= set(range(1, _REGISTERS)):
            raise ConfigError("registers are numbered 1 to 15; measurements has the values of register 0")
        require_measurements(self.measurements, self.registers.values())
        if _DEBUG_PCR in self.measurements:
            raise ConfigError("measurements holds only zeros, which every enclave in debug mode has")


@final
@dataclass(frozen=True, slots=True)
class NitroDocument:
    """The fields of a document that are checked."""

    certificate: bytes
    issuers: tuple[bytes, ...]
    registers: Mapping[int, bytes]
    data: bytes


def read_document(payload: bytes) -> NitroDocument:
    """Parse a document's payload without verifying it.

    Raises:
        TrustError: it is malformed.
    """
    match read_cbor(payload):
        case {
            "digest": "SHA384",
            "certificate": bytes(leaf),
            "cabundle": [*issuers],
            "pcrs": dict(registers),
            "user_data": data,
        }:
            if _are_bytes(issuers) and _are_bytes(registers.values()) and (data is None or isinstance(data, bytes)):
                return NitroDocument(leaf, tuple(issuers), registers, data or b"")
    raise TrustError("malformed AWS Nitro attestation document")


def verify_nitro(
    document: bytes, policy: NitroPolicy, data: bytes, at: datetime, roots: Mapping[str, str] = AWS_ROOTS
) -> NitroDocument:
    """Verify a Nitro attestation document, and return its fields.

    *Guarantee.* AWS attests that one of its machines runs an enclave from an accepted image, and that this enclave
    requested a document over ``data``.

    Args:
        document: the COSE_Sign1 message, as returned by the Nitro Secure Module.
        policy: what the verifier accepts.
        data: the expected ``user_data``.
        at: the time of verification, timezone-aware.
        roots: the trusted roots, by the SHA-256 of their public keys.

    Raises:
        TrustError: verification failed; the message gives the first reason.
    """
    payload, signature = _parse_cose_sign1(document)
    fields = read_document(payload)
    signer, *_ = verify_chain([fields.certificate, *reversed(fields.issuers)], roots, at)

    # COSE stores the ECDSA signature as r and s, and signs a structure that wraps the payload.
    r = int.from_bytes(signature[:_SCALAR_BYTES])
    s = int.from_bytes(signature[_SCALAR_BYTES:])
    external_data = b""
    signed = _import_cbor2().dumps(["Signature1", _PROTECTED, external_data, payload])
    verify_signature(signer.key, ECDSA_SHA384, encode_dss_signature(r, s), signed)

    if fields.data != data:
        raise TrustError("the document is bound to another nonce, connection or plan; ask the machine for a new one")

    image = fields.registers.get(0, b"").hex()
    if image == _DEBUG_PCR:
        raise TrustError("the enclave is in debug mode: its host can read its console, and its image is not measured")
    if image not in policy.measurements:
        raise TrustError(f"the policy does not list the enclave's measurement {image}")

    for index, accepted in policy.registers.items():
        value = fields.registers.get(index, b"").hex()
        if value not in accepted:
            raise TrustError(f"the policy does not list the value {value} of register {index}")

    return fields


def _parse_cose_sign1(document: bytes) -> tuple[bytes, bytes]:
    """Return the payload and the signature of a COSE_Sign1."""
    if len(document) <= MAX_DOCUMENT:
        match read_cbor(document.removeprefix(_SIGN1)):
            case [bytes(protected), {}, bytes(payload), bytes(signature)]:
                if protected == _PROTECTED and len(signature) == 2 * _SCALAR_BYTES:
                    return payload, signature
    raise TrustError("the evidence is not an AWS Nitro COSE_Sign1 message")


def read_cbor(data: bytes) -> Any:
    """Decode the single CBOR item in ``data``.

    Raises:
        TrustError: it is malformed or has a tag. Duplicate keys and trailing bytes are rejected too, because two
            verifiers could read them differently.
    """
    cbor2 = _import_cbor2()
    stream = io.BytesIO(data)

    # cbor2 would otherwise compile regular expressions and parse MIME messages from evidence that is not yet verified.
    tag_decoders: Mapping[int, Any] = defaultdict(lambda: _reject_tag)
    try:
        value = cbor2.load(stream, semantic_decoders=tag_decoders, max_depth=_MAX_DEPTH, allow_duplicate_keys=False)
    except cbor2.CBORDecodeError:  # its text may quote the evidence
        raise TrustError(
            "invalid CBOR in the evidence: it is malformed, too deep, or has a tag or a duplicate key"
        ) from None

    if stream.read(1):
        raise TrustError("trailing bytes after the CBOR in the evidence")
    return value


def _reject_tag(*_: object) -> None:
    raise ValueError("an attestation document has no tags")


def _import_cbor2() -> Any:
    try:
        import cbor2
    except ImportError:
        raise MissingExtra("AWS Nitro attestation", "site") from None
    return cbor2


def _are_bytes(values: Any) -> bool:
    return all(isinstance(value, bytes) for value in values)
