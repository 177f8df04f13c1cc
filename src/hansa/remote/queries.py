"""What a federation's members need of analytics: to ask a query, to cross-validate, and to read the answer."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from hansa.analytics import Analysis, Query, RecordLevelDP
from hansa.analytics.query import Answer
from hansa.artifacts import result_table
from hansa.artifacts.saved_run import SavedRun
from hansa.core.message import decode
from hansa.plan import Plan
from hansa.remote.federation import QUERIES, Queries
from hansa.remote.run import DECODE_QUERY_ANSWER

if TYPE_CHECKING:
    from hansa.cross_validation import Folds, Runner


def _decode_answer(saved: SavedRun, frame: str) -> Answer:
    # Unlike the frame, this form keeps the order of the tables and notes.
    exact = result_table.get_answer(saved.status, "exact")
    answer = msgspec.msgpack.decode(b64decode(exact), type=Answer) if exact else decode(b64decode(frame), Answer)
    return result_table.convert_answer(answer, saved.status)


def _run_folds(
    plan: Plan, folds: Folds, selection: Plan | None, run: Runner, list_sites: Callable[[], Sequence[str]]
) -> Answer:
    from hansa.cross_validation import run_folds  # it imports the simulator, which a query does not need

    return run_folds(plan, folds, selection, run, list_sites)


def _make_analysis(query: Query, record_level_dp: RecordLevelDP | None, min_rows: int) -> Analysis:
    return Analysis(query=query, record_level_dp=record_level_dp, min_rows=min_rows)


DECODE_QUERY_ANSWER.provide(_decode_answer)


QUERIES.provide(
    Queries(
        is_query=lambda value: isinstance(value, Query),
        answer_class=Answer,
        make_analysis=_make_analysis,
        run_folds=_run_folds,
    )
)
