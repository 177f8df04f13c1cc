"""Signed tasks and models with fixed keys, for the SDK's tests and the golden vectors."""

from hashlib import sha256
from typing import Any

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from msgspec.structs import replace

from hansa.crypto.primitives.signed_statements import make_signed_message
from hansa.device.envelopes import Trust
from hansa.device.task import HELPER, MODEL_LABEL, SERVER, TASK_LABEL, Envelope, Model, Privacy, Task, Work

POPULATION = "sensors"
RUN = "run-1"


def make_bytes(label: str, length: int = 32) -> bytes:
    return sha256(label.encode()).digest()[:length]


SIGNING_KEYS = {party: Ed25519PrivateKey.from_private_bytes(make_bytes(party)) for party in (SERVER, HELPER, "other")}
REPORT_KEY = X25519PrivateKey.from_private_bytes(make_bytes("report key"))
TRUST = Trust(POPULATION, *(SIGNING_KEYS[party].public_key().public_bytes_raw() for party in (SERVER, HELPER)))


def make_privacy(**changes: Any) -> Privacy:
    privacy = Privacy(
        epsilon=4.0, delta=1e-8, min_separation=3, max_participations=2, min_reports=100, has_independent_helper=True
    )
    return replace(privacy, **changes)


def make_task(work: Work, **changes: Any) -> Task:
    task = Task(
        version=1,
        population=POPULATION,
        round=1,
        seconds=60.0,
        privacy=make_privacy(),
        summands=150,
        report_key=REPORT_KEY.public_key().public_bytes_raw(),
        work=work,
    )
    return replace(task, **changes)


def sign(payload: bytes, party: str, label: str, run: str = RUN, signer: str = "") -> bytes:
    """Sign as ``party``, with the key of ``signer`` if one is named."""
    return SIGNING_KEYS[signer or party].sign(make_signed_message(run, party, label, sha256(payload).digest()))


def sign_task(task: Task | dict[str, Any] | bytes, run: str = RUN) -> Envelope:
    payload = task if isinstance(task, bytes) else msgspec.json.encode(task)
    return Envelope(run, payload, {party: sign(payload, party, TASK_LABEL, run) for party in (SERVER, HELPER)})


def sign_model(model: Model, run: str = RUN) -> Envelope:
    payload = msgspec.json.encode(model)
    return Envelope(run, payload, {SERVER: sign(payload, SERVER, MODEL_LABEL, run)})
