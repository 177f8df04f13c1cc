"""The parsers of untrusted input, each with a valid sample and the mutator for its format.

A target named "signed ..." signs or checksums its input first, as a malicious peer would, so that mutations reach the
code behind the verification.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.analytics.formulas.parser import parse_formula
from hansa.cli.home import date
from hansa.core.expressions import parse_expression
from hansa.crypto import attestation
from hansa.crypto.attestation.nitro import read_cbor, read_document
from hansa.crypto.attestation.sev_snp import read_report
from hansa.crypto.attestation.sgx import read_enclave
from hansa.crypto.attestation.tdx import read_td_report
from hansa.crypto.attestation.vendor_chain import parse_pem_chain, read_certificate, verify_chain
from hansa.crypto.primitives import ssh_signature
from hansa.crypto.transparency import opentimestamps, signed_note, witness
from hansa.crypto.transparency.ethereum_transaction import hash_transaction, sign_transaction
from hansa.crypto.transparency.inclusion_proof import open_proof
from hansa.crypto.transparency.merkle_tree import MerkleTree
from hansa.crypto.transparency.tiled_log import TiledLog
from hansa.deployment.audit_log import ethereum, mirror
from hansa.deployment.audit_log import opentimestamps as calendars
from hansa.deployment.identity import invitation
from hansa.deployment.identity.authority import Authority
from hansa.driver.local_settings import decode_settings
from hansa.errors import AuditError
from hansa.learners import Softmax
from tests.crypto.attestation import fake_hardware as fake
from tests.crypto.attestation import real_evidence as real
from tests.crypto.primitives.encrypted_streams import decrypt_bytes, encrypt_as_0_2_0, encrypt_bytes
from tests.crypto.transparency.tiled_logs import KEY, PUBLIC, build_log
from tests.crypto.transparency.vectors import FILE, TEXT
from tests.fuzzing.mutations import Mutator, mutate_bytes, mutate_cbor, mutate_der, mutate_json, mutate_text


class Target(NamedTuple):
    sample: bytes
    parse: Callable[[bytes], object]
    mutate: Mutator = mutate_bytes


def as_text(data: bytes) -> str:
    """Decode as Python decodes command lines, so that invalid UTF-8 becomes lone surrogates."""
    return data.decode("utf-8", "surrogateescape")


def build_attestation_targets() -> dict[str, Target]:
    report, chain = real.SNP["genoa"]
    snp, td = read_report(report), read_td_report(real.QUOTE[48:632])
    enclave, payload = read_enclave(real.SGX_QUOTE[48:432]), read_cbor(real.NITRO)[2]
    nitro = read_document(payload)
    gpu = bytes.fromhex((real.VECTORS / "nvidia_h100.hex").read_text())
    gpu_pem = (real.VECTORS / "nvidia_h100.pem").read_bytes()
    gpu_chain, gpu_policy = parse_pem_chain(gpu_pem.decode()), attestation.GpuPolicy({64: ("00" * 48,)})
    snp_policy = attestation.SnpPolicy((snp.measurement.hex(),), snp.firmware)
    sgx_policy = attestation.SgxPolicy((enclave.measurement.hex(),), ("UpToDate", "ConfigurationAndSWHardeningNeeded"))

    def verify_snp(report: bytes, chain: list[bytes]) -> object:
        return attestation.verify_snp(report, chain, snp_policy, snp.data, real.DAY)

    def verify_tdx(quote: bytes, collateral: attestation.Collateral = real.COLLATERAL) -> object:
        return attestation.verify_tdx(
            quote, collateral, attestation.TdxPolicy((td.measurement.hex(),)), td.data, real.DAY
        )

    def verify_sgx(quote: bytes) -> object:
        return attestation.verify_sgx(quote, real.SGX_COLLATERAL, sgx_policy, enclave.data, real.DAY)

    def verify_nitro(document: bytes) -> object:
        policy = attestation.NitroPolicy((nitro.registers[0].hex(),))
        return attestation.verify_nitro(document, policy, nitro.data, real.NITRO_DAY)

    def verify_gpu(report: bytes, chain: list[bytes] = gpu_chain) -> object:
        return attestation.verify_gpu(report, chain, gpu_policy, gpu[4:36], real.DAY)

    intel = real.COLLATERAL
    return {
        "CBOR": Target(payload, read_cbor),
        "certificate": Target(chain[0], read_certificate, mutate_der),
        "RSA issuer": Target(chain[1], lambda data: verify_snp(report, [chain[0], data, chain[2]]), mutate_der),
        "ECDSA issuer": Target(gpu_chain[1], lambda data: verify_gpu(gpu, [gpu_chain[0], data, *gpu_chain[2:]]), mutate_der),
        "root certificate": Target(
            intel.issuers[1], lambda data: verify_chain([intel.issuers[0], data], attestation.dcap.INTEL_ROOTS, real.DAY), mutate_der
        ),
        "PEM chain": Target(gpu_pem, lambda data: verify_gpu(gpu, parse_pem_chain(as_text(data))), mutate_text),
        "SEV-SNP report": Target(report, lambda data: verify_snp(data, chain)),
        "TDX quote": Target(real.QUOTE, verify_tdx),
        "SGX quote": Target(real.SGX_QUOTE, verify_sgx),
        "DCAP collateral": Target(
            real.COLLATERAL_TEXT.encode(), lambda data: verify_tdx(real.QUOTE, attestation.read_collateral(as_text(data))), mutate_json
        ),
        "CRL": Target(intel.root_crl, lambda data: verify_tdx(real.QUOTE, replace(intel, root_crl=data)), mutate_der),
        "Nitro document": Target(real.NITRO, verify_nitro, mutate_cbor),
        "NVIDIA report": Target(gpu, verify_gpu),
    }  # fmt: skip


def build_signed_attestation_targets() -> dict[str, Target]:
    processor, machine, gpu, nonce = fake.TdxProcessor(), fake.NitroMachine(), fake.Gpu(), bytes(64)
    quote, collateral = processor.quote(nonce), processor.collateral()

    def verify_document(name: str, text: bytes) -> object:
        signed = replace(collateral, **{name: text, f"{name}_signature": fake.sign_raw(processor.signer, text)})
        return attestation.verify_tdx(
            quote, signed, attestation.TdxPolicy(("aa" * 48,)), nonce, fake.NOW, processor.roots
        )

    def verify_payload(payload: bytes) -> object:
        policy = attestation.NitroPolicy(("aa" * 48,))
        return attestation.verify_nitro(machine.sign(payload[:60_000]), policy, nonce, fake.NOW, machine.roots)

    def verify_transcript(data: bytes) -> object:
        policy, report = (
            attestation.GpuPolicy({2: ("02" * 48,)}),
            type(data)(gpu.sign(data)),
        )  # keeps a metered input metered
        return attestation.verify_gpu(report, gpu.chain, policy, nonce[:32], fake.NOW, gpu.roots)

    return {
        "signed TCB info": Target(collateral.tcb_info, lambda data: verify_document("tcb_info", data), mutate_json),
        "signed QE identity": Target(
            collateral.qe_identity, lambda data: verify_document("qe_identity", data), mutate_json
        ),
        "signed Nitro payload": Target(fake.cbor(machine.payload(nonce)), verify_payload, mutate_cbor),
        "signed NVIDIA report": Target(gpu.report(nonce[:32])[:-96], verify_transcript),
    }


ENTRIES = [b"record %d" % n for n in range(5)]
LOG = build_log(ENTRIES)
NOTE = LOG["checkpoint"].decode()
WITNESS_KEY = Ed25519PrivateKey.from_private_bytes(bytes([3]) * 32)
OLD_NOTE = build_log(ENTRIES[:3])["checkpoint"].decode()
PROOF = MerkleTree(ENTRIES).consistency(3, 5)


def sign_note(data: bytes) -> str:
    return signed_note.sign_note(data.decode("utf-8", "replace"), "hearts", KEY)


def read_log(changes: dict[str, bytes]) -> object:
    files = {**LOG, **changes}
    log = TiledLog(lambda path, _: files.get(path, b""), PUBLIC)
    log.require_continues(signed_note.read_checkpoint(OLD_NOTE))
    return log.prove(1), log.entries()


def ask_witness(request: str) -> object:
    """A witness answers every request, so any exception is a failure."""
    server = witness.LogWitness("w", WITNESS_KEY, {"hearts": PUBLIC}, lambda _: OLD_NOTE, lambda *_: None, lambda: 5.0)
    try:
        answer = server.add_checkpoint(request)
    except AuditError as error:
        raise AssertionError("the witness did not answer") from error
    if answer.text.encode() and answer.status != 200:
        raise AuditError(answer.text)
    return answer


def build_transparency_targets() -> dict[str, Target]:
    def open_cosigned(data: bytes) -> object:
        note = as_text(data)
        return signed_note.open_checkpoint(note, PUBLIC), signed_note.verify_cosignature(
            note, "w", WITNESS_KEY.public_key()
        )

    def ask_signed(data: bytes) -> object:
        return ask_witness(witness.write_request(3, PROOF, sign_note(data)))

    text, cosigned = (
        str(signed_note.read_checkpoint(NOTE)).encode(),
        NOTE + signed_note.cosign(NOTE, "w", WITNESS_KEY, 5),
    )
    proof = TiledLog(lambda path, _: LOG[path], PUBLIC).prove(1)
    fields = {"run": "r", "round": 1, "parties": {"a": {"sent": "00"}}}
    record = json.dumps({"n": 1, "time": "", "previous": "", "kind": "round", "fields": fields}).encode()
    return {
        "verifier key": Target(signed_note.write_key("hearts", PUBLIC).encode(), lambda data: signed_note.read_log_key(as_text(data)), mutate_text),
        "note": Target(cosigned.encode(), open_cosigned, mutate_text),
        "signed checkpoint": Target(text, lambda data: read_log({"checkpoint": sign_note(data).encode()}), mutate_text),
        "witness request": Target(witness.write_request(3, PROOF, NOTE).encode(), lambda data: ask_witness(as_text(data)), mutate_text),
        "signed witness request": Target(text + b"extension\n", ask_signed, mutate_text),
        "inclusion proof": Target(proof.encode(), lambda data: open_proof(as_text(data), PUBLIC), mutate_text),
        "tile": Target(LOG["tile/0/000.p/5"], lambda data: read_log({"tile/0/000.p/5": data})),
        "entry bundle": Target(LOG["tile/entries/000.p/5"], lambda data: read_log({"tile/entries/000.p/5": data})),
        "mirrored record": Target(record, lambda data: mirror.resolve_run_prefix([data], "r"), mutate_json),
    }  # fmt: skip


def rewrite_timestamp(file: bytes) -> None:
    branches = opentimestamps.read_timestamp(TEXT, file)
    assert {*opentimestamps.read_timestamp(TEXT, opentimestamps.write_timestamp(TEXT, branches))} == {*branches}


def upgrade_timestamp(response: bytes) -> None:
    """Whatever a calendar answers, the stored proof must stay readable."""
    url = calendars.CALENDARS[0].encode()
    pending = opentimestamps.Branch(((8, b""),) * 2, bytes.fromhex("83dfe30d2ef90c8e"), bytes([len(url)]) + url)
    with patch.object(calendars, "_request", lambda _: response[: calendars.MAX_RESPONSE_BYTES]):
        file = opentimestamps.write_timestamp(TEXT, [calendars._upgrade_branch(pending, bytes(32))])
    try:
        opentimestamps.read_timestamp(TEXT, file)
    except AuditError as error:
        raise AssertionError("the upgraded proof is unreadable") from error


TRANSACTION = sign_transaction(
    bytes([1] * 32), hashlib.sha256(NOTE.encode()).digest(), chain=1, number=0, gas=1, fee=1, tip=0
)
RPC_RESULTS = {
    "eth_chainId": "0x1",
    "eth_getTransactionByHash": {"blockNumber": "0x7"},
    "eth_getBlockByNumber": {
        "timestamp": "0x65000000",
        "baseFeePerGas": "0x1",
        "transactions": [hash_transaction(TRANSACTION)],
    },
    "eth_blockNumber": "0x9",
    "eth_getTransactionCount": "0x1",
    "eth_estimateGas": "0x5208",
    "eth_maxPriorityFeePerGas": "0x1",
    "eth_getBalance": "0xffffffff",
    "eth_sendRawTransaction": "0x0",
}
RPC_RESPONSES = "\n".join(json.dumps({"result": result}) for result in RPC_RESULTS.values()).encode()


@contextlib.contextmanager
def ethereum_folder(responses: bytes, transaction: bytes = TRANSACTION) -> Iterator[Path]:
    """Yield a folder with one anchor, while a mock node answers each method with its line of ``responses``."""
    bodies = dict(zip(RPC_RESULTS, responses.split(b"\n"), strict=False))

    def request(*_: object, body: bytes, **__: object) -> object:
        return SimpleNamespace(ok=True, body=bodies.get(json.loads(body)["method"], b""))

    with tempfile.TemporaryDirectory() as folder, patch.object(ethereum, "request", request):
        Path(folder, "5.head").write_text(NOTE, encoding="utf-8")
        Path(folder, "5.head.ethereum-1").write_bytes(transaction)
        yield Path(folder)


def anchor(responses: bytes) -> object:
    with ethereum_folder(responses) as folder, patch.object(ethereum, "_load_or_create_key", lambda _: bytes([1] * 32)):
        anchors = ethereum.anchor_on_ethereum(OLD_NOTE, folder, "http://127.0.0.1:1", folder / "key")
    return [date(anchored.time) for anchored in anchors]


def check_unindexed(transaction: bytes = TRANSACTION, block_record: bytes | None = None) -> object:
    responses = RPC_RESPONSES.replace(b'{"blockNumber": "0x7"}', b"null")
    with ethereum_folder(responses, transaction) as folder:
        if block_record is not None:
            (folder / "5.head.ethereum-1.block").write_bytes(block_record)
        return ethereum.Node("http://127.0.0.1:1").is_nonce_spent(folder / "5.head.ethereum-1") and (
            block_record is None or ethereum.check_on_ethereum(folder / "5.head.ethereum-1", "http://127.0.0.1:1")
        )


def build_other_targets() -> dict[str, Target]:
    def pack(*strings: bytes) -> bytes:
        return b"".join(len(string).to_bytes(4) + string for string in strings)

    def armor(blob: bytes) -> bytes:
        return b"-----BEGIN SSH SIGNATURE-----\n" + base64.encodebytes(blob) + b"-----END SSH SIGNATURE-----\n"

    def verify_ssh(text: bytes) -> object:
        return ssh_signature.verify_ssh_signature(as_text(text), b"", "hansa")

    def read_content(content: bytes) -> object:
        return invitation.read_invitation(invitation._encode_token(content))

    def read_with(certificate: bytes, replacement: bytes) -> object:
        old, new = (b"\xc5" + len(der[:60_000]).to_bytes(2) + der[:60_000] for der in (certificate, replacement))
        assert old in content
        return read_content(content.replace(old, new))

    key = pack(b"ssh-ed25519", PUBLIC.public_bytes_raw())
    signature = KEY.sign(b"SSHSIG" + pack(b"hansa", b"", b"sha512", hashlib.sha512().digest()))
    blob = b"SSHSIG\0\0\0\1" + pack(key, b"hansa", b"", b"sha512", pack(b"ssh-ed25519", signature))
    with tempfile.TemporaryDirectory() as folder:
        authority = Authority.create(Path(folder, "ca"), "hearts", 1.7e9)
        token, _ = invitation.make_invitation(
            authority, ["[::1]:7400", "wss://hub.example.org/hansa"], "node", "a", 1.7e9
        )
    content = invitation._decode_token(token)
    ca, leaf = map(invitation._der, (authority.certificate_pem, invitation.read_invitation(token).certificate.pem))
    return {
        "OpenTimestamps file": Target(FILE, rewrite_timestamp),
        "calendar response": Target(bytes.fromhex("f0010308000588960d73d7190103c0a233"), upgrade_timestamp),
        "Ethereum responses": Target(RPC_RESPONSES, anchor, mutate_text),
        "Ethereum transaction": Target(TRANSACTION, check_unindexed),
        "Ethereum block record": Target(b'{"number": 7, "other": 1}', lambda data: check_unindexed(block_record=data), mutate_text),
        "SSH key": Target(key, lambda data: ssh_signature.read_key(f"ssh-ed25519 {base64.b64encode(data).decode()}")),
        "SSH signature": Target(armor(blob), verify_ssh, mutate_text),
        "SSH signature blob": Target(blob, lambda data: verify_ssh(armor(data))),
        "invitation": Target(token.encode(), lambda data: invitation.read_invitation(as_text(data)), mutate_text),
        "signed invitation": Target(content, read_content),
        "signed invitation's CA": Target(ca, lambda data: read_with(ca, data), mutate_der),
        "signed invitation's certificate": Target(leaf, lambda data: read_with(leaf, data), mutate_der),
        "hub address": Target(b"wss://[::1]:443/hansa", lambda data: invitation.hub_address(as_text(data)), mutate_text),
        "driver's settings": Target(
            b'{"epochs": 2, "lr_scale": 0.5, "proximal": 0.1, "config": {}}', lambda data: decode_settings(data, Softmax(), is_training=True), mutate_json
        ),
        "encrypted file of 0.2.0": Target(encrypt_as_0_2_0(b"model"), decrypt_bytes),
        "SQL expression": Target(
            b"CASE WHEN \"a b\" IN (1, 'x') THEN YEAR(d + INTERVAL '1 day') END", lambda data: parse_expression(as_text(data)), mutate_text
        ),
        "formula": Target(
            b"y ~ (a + `b c`)**2 * C(d, Treatment('x')) + bs(log(e), df=4) - 1", lambda data: parse_formula(as_text(data)), mutate_text
        ),
        "age file": Target(encrypt_bytes(b"model"), decrypt_bytes, mutate_text),
    }  # fmt: skip


@cache
def build_targets() -> dict[str, Target]:
    return (
        build_attestation_targets()
        | build_signed_attestation_targets()
        | build_transparency_targets()
        | build_other_targets()
    )
