"""Reads, numbers and signs the documents of the models that a hub releases to devices."""

from __future__ import annotations

from hashlib import sha256

import msgspec

from hansa.deployment.hub.fleet_releases import MODEL_DOCUMENTS, ModelDocuments, ModelSummary
from hansa.deployment.machine.signatures import Signatures
from hansa.device.interface import summarize_model
from hansa.device.task import MODEL_LABEL, SERVER, Envelope, Model
from hansa.errors import ConfigError


def _summarize(document: bytes) -> ModelSummary:
    try:
        model = msgspec.json.decode(document, type=Model)
    except msgspec.DecodeError as error:
        raise ConfigError(f"the model's description is invalid: {error}") from None

    interface = summarize_model(model)
    return ModelSummary(
        population=model.population,
        round=model.round,
        interface=str((model.protocol, interface)),
        examples={key: value for key, value in interface.items() if key != "applies_scaling"},
        blobs=[(blob.sha256, blob.size) for blob in model.blobs],
    )


def _set_sequence(document: bytes, sequence: int) -> bytes:
    model = msgspec.json.decode(document, type=Model)
    return msgspec.json.encode(msgspec.structs.replace(model, sequence=sequence))


def _sign(signatures: Signatures, run: str, document: bytes) -> bytes:
    signature = signatures.sign(run, SERVER, MODEL_LABEL, sha256(document).digest())
    return msgspec.json.encode(Envelope(run, document, {SERVER: signature}))


MODEL_DOCUMENTS.provide(ModelDocuments(summarize=_summarize, set_sequence=_set_sequence, sign=_sign))
