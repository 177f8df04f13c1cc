"""The kinds of progress report that the run's owner receives.

Any report may have the codes of its verdicts, and its notes as records. The parties' pooled counts and a final report's
assessments disclose more than the metrics do, so each of the two has a kind of its own.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from hansa.core.assessment import Assessment
from hansa.core.codes import Code, decode_code, encode_code
from hansa.core.message import MAX_FRAME, Frame, decode
from hansa.core.metric_names import parse_metric_name
from hansa.core.protocol import VERDICT_CODES, Progress
from hansa.core.protocol.coalitions import Training
from hansa.core.round_notes import RoundNote, join_notes, resolve_notes


class PooledProgress(Progress, frozen=True):
    """A round's report under a plan with the metric `pooled_roc_auc`.

    Args:
        counts: the parties' summed confusion counts and score histograms.
    """

    tag = "hansa.pooled-progress/1"
    discloses = (
        "a round's progress report, with the sum of the parties' test counts by class, prediction and score bin, to the"
        " owner of the run"
    )
    plain_contents = ("the test scores' counts by class, over all sites",)

    counts: list[float] = []


class AssessedProgress(Progress, frozen=True):
    """The report of a run's last evaluation.

    Args:
        assessments: the model's results on each set of rows, as JSON.
    """

    tag = "hansa.assessed-progress/1"
    discloses = (
        "the last progress report, with the model's ROC curves, calibration, thresholds and confusion matrix on the"
        " parties' test rows together, to the owner of the run"
    )
    plain_contents = ("the model's curves and confusion matrix on the test rows",)

    details: dict[str, bytes] = {}  # this kind's encoding always has the field
    assessments: list[bytes] = []


REPORTS: Final = (Progress, PooledProgress, AssessedProgress)

MAX_SUMS: Final = 8192
"""The maximum number of sufficient statistics in a report."""
_SUMS_PREFIX: Final = "sums:"
_MAX_RECORDED_CHARS: Final = 100_000
"""Longer notes travel only as text, because their records would double their size, and a hub rejects a report of 1 MiB."""


def drop_hidden_spread(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics without the spread over the parties where it is NaN, as it is without ``per_site_output``."""
    return {
        name: value for name, value in metrics.items() if not (math.isnan(value) and parse_metric_name(name).is_spread)
    }


def pack_sums(sums: Mapping[str, Sequence[float]]) -> dict[str, float]:
    """Return the sufficient statistics of metrics, by name, as further entries of a report's ``metrics``.

    A metric's statistics are left out if they would exceed :data:`MAX_SUMS`.
    """
    entries: dict[str, float] = {}
    for name, parts in sums.items():
        if len(entries) + len(parts) <= MAX_SUMS:
            entries |= {f"{_SUMS_PREFIX}{name}:{index}": part for index, part in enumerate(parts)}
    return entries


def unpack_sums(entries: dict[str, float]) -> tuple[dict[str, float], dict[str, list[float]]]:
    """Separate a report's ``metrics`` into the metrics proper, and what :func:`pack_sums` has added.

    >>> unpack_sums({"loss": 0.5, **pack_sums({"f1": [3.0, 4.0]})})
    ({'loss': 0.5}, {'f1': [3.0, 4.0]})
    """
    metrics = {name: value for name, value in entries.items() if not name.startswith(_SUMS_PREFIX)}
    first_keys = [key for key in entries if key.startswith(_SUMS_PREFIX) and key.endswith(":0")]

    sums: dict[str, list[float]] = {}
    for first_key in first_keys:
        stem = first_key.removesuffix(":0")
        parts = sums.setdefault(stem.removeprefix(_SUMS_PREFIX), [])
        while f"{stem}:{len(parts)}" in entries:
            parts.append(entries[f"{stem}:{len(parts)}"])

    return metrics, sums


def describe_coalition(training: Training, score: float, remaining: int) -> Progress:
    """Return the report of a coalition's score, after which ``remaining`` coalitions are still to be trained."""
    metrics = {"coalition_score": score, "coalition_seed": float(training.seed), "coalitions_left": float(remaining)}
    return Progress(0, metrics, invited=dict.fromkeys(training.members, ""))


def read_coalition(metrics: Mapping[str, float], invited: Mapping[str, str]) -> tuple[Training, float] | None:
    """Return the training and the score in these fields of a report; None if it is not that of a coalition.

    >>> report = describe_coalition(Training(1, ("north",)), 0.9, remaining=0)
    >>> read_coalition(report.metrics, report.invited)
    (Training(seed=1, members=('north',)), 0.9)
    """
    score = metrics.get("coalition_score", math.nan)
    seed = metrics.get("coalition_seed", math.nan)
    if not (math.isfinite(score) and math.isfinite(seed)):
        return None
    return Training(int(seed), tuple(sorted(invited))), score


def decode_progress(frame: Frame, max_bytes: int = MAX_FRAME) -> Progress:
    """Decode a progress report of any kind. Raises as :func:`~hansa.core.message.decode` does."""
    report = decode(frame, REPORTS, max_bytes)
    assert isinstance(report, Progress)
    return report


def read_notes(progress: Progress) -> tuple[RoundNote, ...]:
    """Return the notes of a report of any kind."""
    return resolve_notes(progress.note, progress.notes or ())


def add_notes(progress: Progress, notes: Iterable[RoundNote]) -> Progress:
    """Return the report with further notes, except for empty ones. Without any, the report is unchanged.

    >>> report = add_notes(Progress(5, {}), [RoundNote("north", "timed out"), RoundNote("", "")])
    >>> report.note
    'north: timed out'
    """
    added = [note for note in notes if note.topic or note.text]
    if not added:
        return progress

    all_notes = (*read_notes(progress), *added)
    text = join_notes(all_notes)
    return replace(progress, note=text, notes=all_notes if len(text) <= _MAX_RECORDED_CHARS else msgspec.UNSET)


def attach_codes(progress: Progress, codes: Mapping[str, Code]) -> Progress:
    """Return the report with the codes of its verdicts, by contributor. Without any, the report is unchanged.

    >>> from hansa.core.protocol import Quarantined
    >>> report = attach_codes(Progress(5, {}), {"eve": Quarantined(since_round=4, strikes=3.4)})
    >>> read_codes(report)
    {'eve': Quarantined(since_round=4, strikes=3.4)}
    """
    if not codes:
        return progress

    return replace(progress, details={party: encode_code(code) for party, code in codes.items()})


def read_codes(progress: Progress) -> dict[str, Code]:
    """Return the codes of a report's verdicts by contributor, except for unknown ones."""
    if not progress.details:
        return {}

    codes = {party: decode_code(detail, VERDICT_CODES) for party, detail in progress.details.items()}
    return {party: code for party, code in codes.items() if code is not None}


def _get_common_fields(progress: Progress) -> dict[str, Any]:
    """Return those fields of a report that every kind has, as far as they are set."""
    values = {name: getattr(progress, name) for name in Progress.__struct_fields__}
    return {name: value for name, value in values.items() if value is not msgspec.UNSET}


def attach_counts(progress: Progress, counts: list[float]) -> Progress:
    """Return the report with the parties' pooled counts. Without any, the report is unchanged."""
    return PooledProgress(**_get_common_fields(progress), counts=counts) if counts else progress


def attach_assessments(progress: Progress, assessments: Sequence[Assessment]) -> Progress:
    """Return the report with assessments, which replace its pooled counts. Without any, the report is unchanged.

    >>> list_assessments(attach_assessments(Progress(5, {}), [Assessment(source="parties", rows=80)]))[0].rows
    80
    """
    if not assessments:
        return progress

    encoded = [msgspec.json.encode(assessment) for assessment in assessments]
    return AssessedProgress(**_get_common_fields(progress), assessments=encoded)


def list_assessments(progress: Progress) -> list[Assessment]:
    """Return a report's assessments, except for malformed ones."""
    if not isinstance(progress, AssessedProgress):
        return []

    assessments = []
    for encoded in progress.assessments:
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            assessments.append(msgspec.json.decode(encoded, type=Assessment))
    return assessments
