"""The form of a site's evaluation up to 0.6.0: one mapping, whose keys tell metrics, flags and totals apart.

A run with a machine of such a release still uses this form, and so does a client whose server is a user's own. Those
releases also named the columns in which a site's people stand out, and how many it left out. This release never sends
those entries. When it receives them, it keeps only ``SiteEvaluation.outliers``.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from hansa.core.disclosure import Released
from hansa.core.learner.script_reports import ENDING, UNCOUNTED, Ending
from hansa.learners.evaluation.metric_checks import NO_METRICS, accept_received, add_statistics
from hansa.learners.evaluation.site_evaluation import Offer, OutlierHandling, Scores, SiteEvaluation, make_evaluation
from hansa.learners.metrics import WITHHELD

_NOTICE: Final = "notice:"
_POOLED_ONLY: Final = f"{_NOTICE}pooled_only"
_NEUTRALIZED: Final = f"{_NOTICE}neutralized:"
_LEFT_OUT: Final = f"{_NOTICE}left_out:"
_OFFER: Final = f"{_NOTICE}totals:"
_CELL: Final = f"{_NOTICE}cell:"
_MIN_ROWS: Final = f"{_NOTICE}min_rows"
_IS_ALTERED: Final = f"{_NOTICE}is_altered"
_COUNT: Final = "examples:count"
"""The number of examples, in a message that has no field for it."""


def write_entries(evaluation: SiteEvaluation, *, is_outline: bool = False, with_count: bool = False) -> Released:
    """Return an evaluation as the former mapping.

    Args:
        evaluation: the evaluation to convert.
        is_outline: whether it precedes a secure sum. Its flags then have the value 0, as its metrics do.
        with_count: whether the mapping holds the number of examples too.
    """
    entries = dict(evaluation.flatten())
    del entries["examples"]

    flags = {
        WITHHELD: evaluation.has_withheld,
        UNCOUNTED: evaluation.is_uncounted,
        _POOLED_ONLY: evaluation.is_pooled_only,
    }
    entries |= {key: 0.0 if is_outline else 1.0 for key, is_set in flags.items() if is_set}

    if evaluation.offer is not None:
        entries[_OFFER + msgspec.json.encode(evaluation.offer).decode()] = 1.0
    entries |= {f"{_CELL}{position}": value for position, value in evaluation.cells}

    if evaluation.ending is not None:
        entries[ENDING] = float(evaluation.ending)
    if with_count:
        entries[_COUNT] = float(evaluation.examples)
    return add_statistics(evaluation.metrics, entries)


def write_stored_entries(evaluation: SiteEvaluation) -> Released:
    """Return :func:`write_entries` with the flag of the people who stand out, for a state that stays at its party."""
    flags = {"none": {}, "left out": {_LEFT_OUT: 1.0}, "replaced": {_NEUTRALIZED: 1.0}}
    return add_statistics(write_entries(evaluation), flags[evaluation.outliers])


def read_entries(round: int, entries: Mapping[str, float], examples: int | None = None) -> SiteEvaluation:
    """Return the evaluation in a former mapping. If ``examples`` is None, their number is read from the mapping."""
    if examples is None:
        count = entries.get(_COUNT, 0.0)
        examples = int(count) if math.isfinite(count) else 0

    measured = {key: value for key, value in entries.items() if not key.startswith(_NOTICE) and key != _COUNT}
    ending = entries.get(ENDING)
    return replace(
        make_evaluation(round, accept_received(measured), examples),
        is_pooled_only=_POOLED_ONLY in entries,
        outliers=_read_outliers(entries),
        offer=_read_offer(entries),
        cells=_read_cells(entries),
        ending=next((known for known in Ending if known == ending), None),
    )


def write_scores(evaluation: SiteEvaluation, *, is_outline: bool = False) -> Scores:
    """Return an evaluation as the former message of a client."""
    return Scores(evaluation.round, write_entries(evaluation, is_outline=is_outline), evaluation.examples)


def to_base_class_if_plain(evaluation: SiteEvaluation) -> Scores:
    """Return an evaluation that has nothing but metrics as ``Scores``, because programs compare recorded messages' types."""
    plain = Scores(evaluation.round, evaluation.metrics, evaluation.examples)
    return plain if read_scores(plain) == evaluation else evaluation


def read_scores(message: Scores) -> SiteEvaluation:
    """Return the evaluation in a client's message of either form."""
    if isinstance(message, SiteEvaluation):
        return message
    return read_entries(message.round, message.metrics, message.examples)


def _read_outliers(entries: Mapping[str, float]) -> OutlierHandling:
    if any(key.startswith(_LEFT_OUT) for key in entries):
        return "left out"
    if any(key.startswith(_NEUTRALIZED) for key in entries):
        return "replaced"
    return "none"


def _read_offer(entries: Mapping[str, float]) -> Offer | None:
    """Return the offer. A malformed one counts as none, so that one site cannot fail the run; scores are then not pooled."""
    key = next((key for key in entries if key.startswith(_OFFER)), None)
    if key is None:
        return None

    try:
        return msgspec.json.decode(key.removeprefix(_OFFER), type=Offer)
    except msgspec.DecodeError:
        return None


def _read_cells(entries: Mapping[str, float]) -> list[tuple[int, float]]:
    try:
        return [(int(key.removeprefix(_CELL)), value) for key, value in entries.items() if key.startswith(_CELL)]
    except ValueError:
        return []


def write_tree_rules(min_rows: int, is_altered: bool) -> Scores:
    """Return a boosting client's rules as a message for round 0, in which no client evaluates."""
    rules = {_MIN_ROWS: float(min_rows), _IS_ALTERED: float(is_altered)}
    return Scores(0, add_statistics(NO_METRICS, rules), 0)


def read_tree_rules(message: Scores) -> tuple[int, bool]:
    """Invert :func:`write_tree_rules`. An invalid ``min_rows`` becomes 0."""
    min_rows = message.metrics.get(_MIN_ROWS, 0.0)
    is_valid = 0 < min_rows < 2**53  # this excludes NaN and infinity
    return int(min_rows) if is_valid else 0, bool(message.metrics.get(_IS_ALTERED))
