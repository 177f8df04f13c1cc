"""The implementation of ``hansa watermark``: key files, embedding and detection.

There are two kinds of key. A white-box :class:`Watermark` is embedded in a model's weights, and detected in a suspect's
weights. A black-box :class:`TriggerSet` consists of secret inputs (its ``questions``) with secret labels (its
``answers``). A model is trained on them, and a suspect is tested by its predictions for those inputs.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from json import dumps, loads
from pathlib import Path
from typing import Any, Final, TypeAlias, final

import numpy as np
import typer

from hansa.artifacts import model_file
from hansa.artifacts.saved_run import read_run
from hansa.cli.model.files import read_text, resolve_model_file, write_secret
from hansa.cli.output import emit, show
from hansa.core.file_format import FileFormat
from hansa.core.learner import SupportsPredict
from hansa.core.params import Params
from hansa.core.platforms import open_private
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.export.protection import trigger_set, watermark
from hansa.export.protection.trigger_set import TriggerSet
from hansa.export.protection.watermark import Watermark

WatermarkKey: TypeAlias = Watermark | TriggerSet

_KEY_FORMAT: Final = FileFormat("hansa.watermark-key", 1)
_MAX_PREDICTIONS_BYTES: Final = 1 << 14
"""A model that can carry a watermark is larger than this, which tells the two kinds of file apart."""
_MAX_LABEL_DIGITS: Final = 9
_MAX_FEATURES: Final = 1 << 24
_SECRET_BYTES: Final = 32


def embed_watermark(model: Path, key: Path, out: Path, json: bool) -> None:
    """Write a new key, and a copy of a model with that key's watermark in its weights."""
    source = resolve_model_file(model)
    params = model_file.read(source)
    mark = Watermark.over(params, secrets.token_bytes(_SECRET_BYTES))
    key_text = dumps(_KEY_FORMAT.mark({"secret": mark.secret.hex(), "tensors": mark.tensors}))
    _write_model_and_key(source, out, mark.embed(params), key, key_text, json)


def train_on_trigger_set(run: Path, key: Path, out: Path, shape: Sequence[int], json: bool) -> None:
    """Write a new key, and a copy of a run's model that is fine-tuned on that key's trigger set."""
    saved = read_run(run)
    if not isinstance(saved.learner, SupportsPredict):
        raise ConfigError(f"a trigger set needs predictions, which {type(saved.learner).__name__} does not support")

    scores = saved.learner.predict(saved.params, np.zeros((1, *shape), np.float32))
    if scores.ndim != 2 or scores.shape[1] < 2:
        raise ConfigError(f"a trigger set needs a classifier, but the model of {run} has no classes")

    triggers = TriggerSet(secrets.token_bytes(_SECRET_BYTES), tuple(shape), scores.shape[1])
    params = triggers.taught(saved.learner, saved.params)
    _write_model_and_key(
        source=resolve_model_file(run), out=out, params=params, key=key, key_text=_serialize(triggers), json=json
    )


def _write_model_and_key(source: Path, out: Path, params: Params, key: Path, key_text: str, json: bool) -> None:
    """Write a copy of the model file ``source`` with the marked ``params``, and its key; both or neither."""
    if out.exists():
        raise ConfigError(f"{out} already exists; choose another --out")

    model_file.copy(source, out, params)
    try:
        write_secret(key, key_text)
    except ConfigError:
        out.unlink()  # the watermark cannot be detected without its key
        raise

    if json:
        emit({"model": str(out), "key": str(key)})
    else:
        show(f"wrote {out}; keep its key {key} and the unmarked model secret")


def generate_trigger_set(key: Path, out: Path, shape: Sequence[int], classes: int, json: bool) -> None:
    """Write a new key, and its labelled trigger set for a server that trains on it in every round."""
    triggers = TriggerSet(secrets.token_bytes(_SECRET_BYTES), tuple(shape), classes)
    write_secret(key, _serialize(triggers))

    try:
        # The trigger set is as secret as its key, so only its owner may read the new file.
        with open(out, "xb", opener=open_private) as file:
            np.savez(file, x=triggers.questions, y=triggers.answers)
    except OSError as error:
        key.unlink()  # so that the command can be repeated
        raise ConfigError(f"{out} cannot be written: {error.strerror}") from None

    if json:
        emit({"key": str(key), "questions": str(out)})
    else:
        show(f"wrote the key {key} and its trigger set {out} for the server; keep both secret")


def _serialize(triggers: TriggerSet) -> str:
    return dumps(
        _KEY_FORMAT.mark({"secret": triggers.secret.hex(), "shape": triggers.shape, "classes": triggers.classes})
    )


def export_trigger_inputs(key: Path, out: Path, json: bool) -> None:
    """Write the unlabelled trigger inputs of a key, to query a service that may run a stolen copy."""
    triggers = _read_key(key)
    if isinstance(triggers, Watermark):
        raise ConfigError(
            f"{key} is a white-box watermark key and has no trigger set; use one from 'hansa watermark embed --trigger-set'"
        )

    try:
        with out.open("xb") as file:
            np.save(file, triggers.questions)
    except FileExistsError:
        raise ConfigError(f"{out} already exists; choose another --out") from None
    except OSError as error:
        raise ConfigError(f"{out} cannot be written: {error.strerror}") from None

    if json:
        emit({"questions": str(out), "shape": triggers.questions.shape})
    else:
        show(f"wrote {out}; query the service with these inputs and save the predicted classes, one per line")


@final
@dataclass(frozen=True)
class Detection:
    """The result of testing a model against one key.

    Args:
        key: the key's file.
        matches: the number of watermark bits or trigger labels that match, out of ``total``.
        p_value: the probability of at least that many matches in a model without this watermark.
        detected: whether ``p_value`` is below the detection threshold.
    """

    key: str
    matches: int
    total: int
    p_value: float
    detected: bool


def detect_watermark(suspect: Path, key: Path, json: bool) -> None:
    """Test a model, or a file of its predictions, against a key or a folder of keys; exit with 1 if none matches."""
    predictions = _read_predictions(suspect)
    if key.is_dir():
        paths = sorted(path for path in key.iterdir() if path.is_file())
    else:
        paths = [key]
    keys = {str(path): _read_key(path) for path in paths}

    results = []
    for name, mark in keys.items():
        if predictions is None and isinstance(mark, Watermark):
            results.append(_test_weights(suspect, name, mark))
        elif predictions is not None and isinstance(mark, TriggerSet):
            results.append(_test_predictions(predictions, name, mark))

    if not results:
        content = "a model" if predictions is None else "predictions"
        raise ConfigError(
            f"{key} has no key for {content}, which {suspect} holds: "
            "white-box keys test weights, and trigger-set keys test predictions"
        )

    _print_detections(suspect, results, json)
    if not any(result.detected for result in results):
        raise typer.Exit(1)


def _print_detections(suspect: Path, results: Sequence[Detection], json: bool) -> None:
    """Print the keys whose watermark was detected, or else the key that came closest."""
    hits = [result for result in results if result.detected]
    if json:
        checked = [
            {"key": result.key, "matches": result.matches, "of": result.total, "false_claim": result.p_value}
            for result in results
        ]
        emit({"found": [hit.key for hit in hits], "checked": checked})
        return

    verdict = "has the watermark" if hits else "does not have the watermark"
    closest = min(results, key=lambda result: result.p_value)
    for result in hits or [closest]:
        significance = f"p-value {result.p_value:.1e}"
        show(f"{suspect} {verdict} of {result.key}: {result.matches} of {result.total} match, {significance}")


def _test_weights(suspect: Path, name: str, mark: Watermark) -> Detection:
    matches = mark.matches(model_file.load_tensors(resolve_model_file(suspect)))
    p_value = watermark.watermark_p_value(matches)
    detected = p_value <= watermark.P_VALUE_THRESHOLD
    return Detection(key=name, matches=matches, total=watermark.BITS, p_value=p_value, detected=detected)


def _test_predictions(predictions: Array, name: str, triggers: TriggerSet) -> Detection:
    matches = triggers.right(predictions)
    p_value = trigger_set.unlikely(matches, triggers.classes)
    detected = p_value <= trigger_set.P_VALUE_THRESHOLD
    return Detection(key=name, matches=matches, total=trigger_set.QUESTIONS, p_value=p_value, detected=detected)


def _read_predictions(suspect: Path) -> Array | None:
    """Return the class labels that a file lists, one per line; None if it holds a model."""
    if not suspect.is_file() or suspect.stat().st_size > _MAX_PREDICTIONS_BYTES:
        return None
    words = suspect.read_bytes().split()
    are_labels = bool(words) and all(word.isdigit() and len(word) <= _MAX_LABEL_DIGITS for word in words)
    return np.array([int(word) for word in words]) if are_labels else None


def _read_key(path: Path) -> WatermarkKey:
    try:
        fields = _KEY_FORMAT.unmark(dict(loads(read_text(path))), path)
        key = _parse_key(fields)
    except ValueError, TypeError:
        key = None

    if key is None:
        raise ConfigError(f"{path} is not a watermark key; 'hansa watermark embed' and 'make-triggers' write one")
    return key


def _parse_key(fields: Mapping[str, Any]) -> WatermarkKey | None:
    """Return the key that the fields of a key file describe; None if they describe none."""
    secret = bytes.fromhex(fields.get("secret", ""))
    if len(secret) != _SECRET_BYTES:
        return None

    # The pattern [_, *_] matches a list that is not empty.
    match fields:
        case {"tensors": [_, *_] as names}:
            return Watermark(secret, tuple(str(name) for name in names))
        case {"shape": [_, *_] as dims, "classes": int(classes)}:
            shape = tuple(map(int, dims))
            if math.prod(shape) <= _MAX_FEATURES and classes < 10**_MAX_LABEL_DIGITS:
                return TriggerSet(secret, shape, classes)
    return None
