"""The verification of tasks and models. A payload is parsed only after its signatures are verified."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from hansa.crypto.primitives.signed_statements import verify_statement
from hansa.device.failures import Refusal
from hansa.device.interface import check_fit
from hansa.device.report import digest_task
from hansa.device.task import HELPER, MODEL_LABEL, PROTOCOL, SERVER, TASK_LABEL, Envelope, Model, Task
from hansa.errors import ConfigError, IdentityError

_KEY_BYTES: Final = 32
_KEY_SETTINGS: Final = {SERVER: "federation_key", HELPER: "helper_key"}


class VerifiedTask(NamedTuple):
    """An authentic task, with the ID of its run and the digest that identifies it."""

    run: str
    digest: bytes
    task: Task


class VerifiedModel(NamedTuple):
    """An authentic model, with the ID of its run."""

    run: str
    model: Model


class _Versioned(msgspec.Struct):
    version: int = 1
    protocol: int = 1


class Trust(NamedTuple):
    """What an app ships in order to recognize its federation: the population's name and its signers' Ed25519 keys.

    ``interface`` is the summary of the app's :class:`~hansa.device.Interface`, which every model must fit.
    """

    population: str
    federation_key: bytes | tuple[bytes, ...]
    helper_key: bytes | tuple[bytes, ...]
    interface: Mapping[str, str] = {}

    @staticmethod
    def from_hex(population: str, federation_key: str | Sequence[str], helper_key: str | Sequence[str]) -> Trust:
        """Return the trust for keys as ``hansa fleet key`` prints them. Of several keys, any may sign.

        Raises:
            ConfigError: a key is malformed.
        """
        return Trust(population, _parse_keys("federation_key", federation_key), _parse_keys("helper_key", helper_key))

    def open_task(self, envelope: Envelope) -> VerifiedTask:
        """Return the task in an envelope.

        Raises:
            Refusal: the server and the helper have not both signed it, or it is not a valid task for this population.
        """
        _verify(envelope, SERVER, self.federation_key, TASK_LABEL)
        _verify(envelope, HELPER, self.helper_key, TASK_LABEL)
        _check_version(envelope, "the task")

        task = parse_document(envelope.payload, Task, "the task")
        self._check_population(task.population)
        if task.work.model is not None:
            self._check_model(task.work.model)
        if task.work.size == 0:
            raise Refusal("malformed", "the task asks for neither an update nor a statistic")

        return VerifiedTask(envelope.run, digest_task(envelope.payload), task)

    def open_model(self, envelope: Envelope) -> VerifiedModel:
        """Return the model in an envelope.

        Raises:
            Refusal: the server has not signed it, or it is not a valid model for this population.
        """
        _verify(envelope, SERVER, self.federation_key, MODEL_LABEL)
        _check_version(envelope, "the model")

        model = parse_document(envelope.payload, Model, "the model")
        self._check_model(model)
        return VerifiedModel(envelope.run, model)

    def _check_model(self, model: Model) -> None:
        self._check_population(model.population)
        check_fit(self.interface, model)
        if model.graphs is None:
            raise Refusal("malformed", "the model has no graphs; submit its plan with hansa submit, which exports them")
        if model.parameters.size % 4:
            raise Refusal(
                "malformed",
                f"{model.parameters.size} bytes of parameters are not a multiple of 4, the size of a float32",
            )

    def _check_population(self, population: str) -> None:
        if population != self.population:
            message = f"the document is for the population {population!r}, and this device is in {self.population!r}"
            raise Refusal("wrong_population", message)


def parse_document[D](content: bytes, kind: type[D], name: str) -> D:
    """Return the document that some JSON holds.

    Raises:
        Refusal: it is not of this kind.
    """
    try:
        return msgspec.json.decode(content, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Refusal("malformed", f"{name} is malformed: {error}") from None


def _check_version(envelope: Envelope, name: str) -> None:
    stated = parse_document(envelope.payload, _Versioned, name)
    if stated.version != 1 or stated.protocol > PROTOCOL:
        needed = f"version {stated.version} and protocol {stated.protocol}"
        raise Refusal("unsupported_version", f"{name} has {needed}, and this SDK reads 1 and {PROTOCOL}; upgrade it")


def _verify(envelope: Envelope, party: str, keys: bytes | tuple[bytes, ...], label: str) -> None:
    for key in [keys] if isinstance(keys, bytes) else keys:
        with suppress(IdentityError):
            verify_statement(key, envelope.run, party, label, envelope.payload, envelope.signatures.get(party, b""))
            return

    remedy = f"check that {_KEY_SETTINGS[party]} is what hansa fleet key prints on its machine"
    raise Refusal("bad_signature", f"the {party}'s signature is missing or invalid; {remedy}")


def _parse_keys(name: str, given: str | Sequence[str]) -> tuple[bytes, ...]:
    texts = [given] if isinstance(given, str) or not isinstance(given, Sequence) else given
    return tuple(_parse_key(name, text) for text in texts or [""])


def _parse_key(name: str, text: str) -> bytes:
    try:
        key = bytes.fromhex(text)
    except TypeError, ValueError:
        key = b""

    if len(key) != _KEY_BYTES:
        raise ConfigError(
            f"{name} must be the {2 * _KEY_BYTES} hex digits that hansa fleet key prints, or a list of such keys"
        )
    return key
