"""Simulated TEE hardware that signs arbitrary evidence under its own test root."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import NameOID

from hansa.crypto.attestation import Collateral

NOW = datetime(2026, 6, 1, tzinfo=UTC)
CHIP = bytes(range(64))


def public_der(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def certificate(
    name: str, key: ec.EllipticCurvePrivateKey, issuer: str, signer: ec.EllipticCurvePrivateKey,
    *, issues: bool = True, extensions: Mapping[str, bytes] | None = None, days: int = 365,
) -> bytes:  # fmt: skip
    """Return a DER certificate that is valid from a year before NOW until ``days`` after it."""
    subject, by = (x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, item)]) for item in (name, issuer))
    builder = x509.CertificateBuilder(by, subject, key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(NOW - timedelta(365)).not_valid_after(NOW + timedelta(days))
    if issues:
        builder = builder.add_extension(x509.BasicConstraints(True, None), critical=True)
    for oid, value in (extensions or {}).items():
        builder = builder.add_extension(x509.UnrecognizedExtension(x509.ObjectIdentifier(oid), value), critical=False)
    return builder.sign(signer, hashes.SHA384()).public_bytes(Encoding.DER)


class SnpProcessor:
    """A simulated SEV-SNP processor with TCB version (4, 0, 23, 84)."""

    def __init__(self) -> None:
        self.root, self.middle, self.key = (ec.generate_private_key(ec.SECP384R1()) for _ in range(3))
        self.roots = {hashlib.sha256(public_der(self.root)).hexdigest(): "test"}
        self.chain = self.certificates()

    def certificates(self, *, days: int = 365, issues: bool = True) -> list[bytes]:
        versions = {
            f"1.3.6.1.4.1.3704.1.3.{part}": bytes((2, 1, value)) for part, value in ((1, 4), (2, 0), (3, 23), (8, 84))
        }
        return [
            certificate("VCEK", self.key, "ASK", self.middle, issues=False, days=days,
                        extensions={**versions, "1.3.6.1.4.1.3704.1.4": CHIP}),
            certificate("ASK", self.middle, "ARK", self.root, issues=issues),
            certificate("ARK", self.root, "ARK", self.root),
        ]  # fmt: skip

    def report(self, data: bytes, changes: Mapping[int, bytes] | None = None) -> bytes:
        """Return a signed report on ``data``; ``changes`` overwrites bytes by offset before signing."""
        body = bytearray(0x2A0)
        fields = {0x00: b"\x03", 0x0A: b"\x03", 0x34: b"\x01", 0x50: data, 0x90: b"\xaa" * 48, 0x1A0: CHIP}
        fields[0x180] = bytes((4, 0, 0, 0, 0, 0, 23, 84))
        for offset, value in {**fields, **(changes or {})}.items():
            body[offset : offset + len(value)] = value
        numbers = decode_dss_signature(self.key.sign(bytes(body), ec.ECDSA(hashes.SHA384())))
        return bytes(body) + b"".join(number.to_bytes(72, "little") for number in numbers) + bytes(368)


def sign_raw(key: ec.EllipticCurvePrivateKey, signed: bytes) -> bytes:
    """Return a raw ECDSA signature, r then s with 32 bytes each, as in Intel's formats."""
    return b"".join(
        item.to_bytes(32, "big") for item in decode_dss_signature(key.sign(signed, ec.ECDSA(hashes.SHA256())))
    )


def der(tag: int, *parts: bytes) -> bytes:
    content = b"".join(parts)
    if len(content) < 0x80:
        return bytes((tag, len(content))) + content
    return bytes((tag, 0x82)) + len(content).to_bytes(2, "big") + content


def overlay(length: int, parts: Mapping[int, bytes]) -> bytes:
    """Return ``length`` zero bytes with ``parts`` written at their offsets."""
    body = bytearray(length)
    for offset, value in parts.items():
        body[offset : offset + len(value)] = value
    return bytes(body)


INTEL = bytes.fromhex("2a864886f84d010d01")  # 1.2.840.113741.1.13.1


class TdxProcessor:
    """A simulated TDX 1.0 and SGX processor whose TCB components have SVN 5, with Intel-style collateral."""

    def __init__(self) -> None:
        self.root, self.middle, self.key, self.quoting, self.signer = (
            ec.generate_private_key(ec.SECP256R1()) for _ in range(5)
        )
        self.roots = {hashlib.sha256(public_der(self.root)).hexdigest(): "test"}
        components = [der(0x30, der(6, INTEL, bytes((2, n))), der(2, b"\x05")) for n in range(1, 18)]
        extension = der(
            0x30, der(0x30, der(6, INTEL, b"\x02"), der(0x30, *components)), der(0x30, der(6, INTEL, b"\x03"), der(4, bytes(2))),
            der(0x30, der(6, INTEL, b"\x04"), der(4, bytes(6))),
        )  # fmt: skip
        root = certificate("root", self.root, "root", self.root)
        self.chain = [
            certificate(
                "PCK", self.key, "CA", self.middle, issues=False, extensions={"1.2.840.113741.1.13.1": extension}
            ),
            certificate("CA", self.middle, "root", self.root),
            root,
        ]
        self.issuers = [certificate("Intel SGX TCB Signing", self.signer, "root", self.root, issues=False), root]

    def crl(self, issuer: str, key: ec.EllipticCurvePrivateKey, *certificates: bytes, days: int = 20) -> bytes:
        """Return a CRL that revokes ``certificates`` and expires ``days`` after NOW."""
        builder = x509.CertificateRevocationListBuilder(
            x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, issuer)]), NOW - timedelta(10), NOW + timedelta(days)
        )
        for item in certificates:
            serial = x509.load_der_x509_certificate(item).serial_number
            builder = builder.add_revoked_certificate(
                x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(NOW).build()
            )
        return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)

    def collateral(self, tcb: Mapping[str, Any] | None = None, enclave: Mapping[str, Any] | None = None) -> Collateral:
        """Return signed collateral, with overrides for the TCB info and the QE identity."""
        dates = {"issueDate": "2026-05-20T00:00:00Z", "nextUpdate": "2026-06-20T00:00:00Z"}
        part = [{"svn": 5}] * 16
        level = {"sgxtcbcomponents": part, "tdxtcbcomponents": [part[0], {"svn": 0}, *part[2:]], "pcesvn": 5}
        module = {"mrsigner": "00" * 48, "attributes": "00" * 8, "attributesMask": "ff" * 8}
        info = {
            "id": "TDX", **dates, "fmspc": "00" * 6, "pceId": "0000", "tdxModule": module,
            "tcbLevels": [{"tcb": level, "tcbStatus": "UpToDate"}], **(tcb or {}),
        }  # fmt: skip
        identity = {
            "id": "TD_QE", **dates, "miscselect": "00" * 4, "miscselectMask": "ff" * 4, "attributes": "00" * 16,
            "attributesMask": "ff" * 16, "mrsigner": "bb" * 32, "isvprodid": 2,
            "tcbLevels": [{"tcb": {"isvsvn": 5}, "tcbStatus": "UpToDate"}, {"tcb": {"isvsvn": 1}, "tcbStatus": "OutOfDate"}],
            **(enclave or {}),
        }  # fmt: skip
        tcb_info, qe_identity = (json.dumps(statement).encode() for statement in (info, identity))
        return Collateral(
            tcb_info, sign_raw(self.signer, tcb_info), qe_identity, sign_raw(self.signer, qe_identity), self.issuers,
            self.crl("CA", self.middle), self.crl("root", self.root),
        )  # fmt: skip

    def quote(
        self, data: bytes, machine: Mapping[int, bytes] | None = None, enclave: Mapping[int, bytes] | None = None,
        *, kind: int = 0, more: int = 0,
    ) -> bytes:  # fmt: skip
        """Return a TDX quote on ``data``; ``machine`` and ``enclave`` modify the TD and QE reports before signing.

        A nonzero ``kind`` gives a version 5 quote with that body type and ``more`` extra bytes in the body.
        """
        body = overlay(584 + more, {0: b"\x05\x00" + b"\x05" * 14, 136: b"\xaa" * 48, 520: data, **(machine or {})})
        version = b"\x05" if kind else b"\x04"
        descriptor = kind.to_bytes(2, "little") + len(body).to_bytes(4, "little") if kind else b""
        signed = version + bytes.fromhex("00020081000000") + bytes(40) + descriptor + body
        certified = self.certification_data(enclave)
        return self.sign_quote(signed, b"\x06\x00" + len(certified).to_bytes(4, "little") + certified)

    def sgx_quote(
        self, data: bytes, program: Mapping[int, bytes] | None = None, enclave: Mapping[int, bytes] | None = None
    ) -> bytes:
        """Return an SGX quote on ``data``; ``program`` and ``enclave`` modify the enclave and QE reports."""
        body = overlay(384, {48: b"\x05", 64: b"\xaa" * 32, 320: data, **(program or {})})
        return self.sign_quote(bytes.fromhex("0300020000000000") + bytes(40) + body, self.certification_data(enclave))

    def certification_data(self, enclave: Mapping[int, bytes] | None) -> bytes:
        """Return the QE report that certifies the attestation key, followed by the PCK certificate chain."""
        key = hashlib.sha256(public_der(self.quoting)[-64:] + b"more").digest()
        report = overlay(384, {128: b"\xbb" * 32, 256: b"\x02\x00\x05\x00", 320: key, **(enclave or {})})
        pem = b"".join(x509.load_der_x509_certificate(item).public_bytes(Encoding.PEM) for item in self.chain)
        return (
            report + sign_raw(self.key, report) + b"\x04\x00more" + b"\x05\x00" + len(pem).to_bytes(4, "little") + pem
        )

    def sign_quote(self, signed: bytes, certified: bytes) -> bytes:
        """Sign a header and body with the attestation key, and append the certification data."""
        rest = sign_raw(self.quoting, signed) + public_der(self.quoting)[-64:] + certified
        return signed + len(rest).to_bytes(4, "little") + rest


def cbor(value: object) -> bytes:
    """Encode a value as CBOR."""

    def head(kind: int, number: int) -> bytes:
        if number < 24:
            return bytes((32 * kind + number,))
        return bytes((32 * kind + 27,)) + number.to_bytes(8)

    match value:
        case None:
            return b"\xf6"
        case int():
            return head(0, value) if value >= 0 else head(1, -1 - value)
        case bytes():
            return head(2, len(value)) + value
        case str():
            return head(3, len(value)) + value.encode()
        case list():
            return head(4, len(value)) + b"".join(map(cbor, value))
        case dict():
            return head(5, len(value)) + b"".join(cbor(key) + cbor(item) for key, item in value.items())
    raise TypeError(type(value))


class NitroMachine:
    """A simulated AWS Nitro host. Its enclave image has a PCR0 of repeated ``aa`` bytes."""

    def __init__(self) -> None:
        self.root, self.middle, self.key = (ec.generate_private_key(ec.SECP384R1()) for _ in range(3))
        self.roots = {hashlib.sha256(public_der(self.root)).hexdigest(): "test"}
        self.chain = self.certificates()

    def certificates(self, *, days: int = 1, issues: bool = True) -> list[bytes]:
        return [
            certificate("enclave", self.key, "instance", self.middle, issues=False, days=days),
            certificate("instance", self.middle, "root", self.root, issues=issues),
            certificate("root", self.root, "root", self.root),
        ]

    def payload(self, data: bytes, changes: Mapping[str, Any] | None = None) -> dict[str, Any]:
        return {
            "module_id": "i-0-enc0", "digest": "SHA384", "timestamp": int(NOW.timestamp() * 1000),
            "pcrs": {0: b"\xaa" * 48, 4: b"\xdd" * 48}, "certificate": self.chain[0], "cabundle": self.chain[:0:-1],
            "public_key": None, "user_data": data, "nonce": None, **(changes or {}),
        }  # fmt: skip

    def sign(self, payload: bytes, protected: bytes = bytes.fromhex("a1013822")) -> bytes:
        """Wrap a payload in a signed COSE_Sign1 message."""
        signed = cbor(["Signature1", protected, b""])[1:] + b"\x59" + len(payload).to_bytes(2) + payload
        numbers = decode_dss_signature(self.key.sign(b"\x84" + signed, ec.ECDSA(hashes.SHA384())))
        return cbor([protected, {}, payload, b"".join(item.to_bytes(48) for item in numbers)])

    def document(self, data: bytes, changes: Mapping[str, Any] | None = None) -> bytes:
        """Return an attestation document on ``data``; ``changes`` overrides fields before signing."""
        return self.sign(cbor(self.payload(data, changes)))


class Gpu:
    """A simulated NVIDIA GPU with two measurements, certified for a firmware ID of repeated ``cc`` bytes."""

    def __init__(self) -> None:
        self.root, self.key = (ec.generate_private_key(ec.SECP384R1()) for _ in range(2))
        self.roots = {hashlib.sha256(public_der(self.root)).hexdigest(): "test"}
        self.chain = self.certificates()

    def certificates(self, *, days: int = 365) -> list[bytes]:
        extension = {"2.23.133.5.4.1": der(4, b"\xcc" * 48)}
        return [
            certificate("GPU", self.key, "root", self.root, issues=False, extensions=extension, days=days),
            certificate("root", self.root, "root", self.root),
        ]

    def report(self, nonce: bytes, firmware: bytes = b"\xcc" * 48) -> bytes:
        blocks = b"".join(bytes((n, 1, 51, 0, 1, 48, 0)) + bytes((n,)) * 48 for n in (1, 2))
        opaque = b"\x14\x00" + len(firmware).to_bytes(2, "little") + firmware
        body = (
            b"\x11\xe0\x01\xff" + nonce + b"\x00" + b"\x11\x60\x00\x00\x02" + len(blocks).to_bytes(3, "little") + blocks
        )
        body += bytes(32) + len(opaque).to_bytes(2, "little") + opaque
        return self.sign(body)

    def sign(self, body: bytes) -> bytes:
        numbers = decode_dss_signature(self.key.sign(body, ec.ECDSA(hashes.SHA384())))
        return body + b"".join(number.to_bytes(48, "big") for number in numbers)
