"""The rule for nearly equal sets of rows, applied to the counts that a forest plot prints beside a model's estimates.

These counts only illustrate a result, so they are judged after everything else. They never cause rounding, and are left out
if they nearly equal a sum that stays exact.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from hansa.analytics.disclosure.footprints import Footprint
from hansa.analytics.disclosure.near_sums import Comparison, Outcome, round_near_sums
from hansa.analytics.inference.level_counts import list_counted_lines, mentions, remove_counts
from hansa.analytics.query import Answer
from hansa.presentation.model_layout import COUNT_COLUMNS


def protect_near_sums(outcome: Outcome, min_rows: int, earlier: Sequence[Footprint] | None) -> Outcome:
    """Apply :func:`~.near_sums.round_near_sums` to the estimates, and then judge the models' counts.

    ``earlier`` is None if the approval covers no other query. Otherwise no count is shown, because it could force the
    rounding of a later answer.
    """
    of_counts = [footprint for footprint in outcome.footprints if footprint.counted_variable]
    of_estimates = [footprint for footprint in outcome.footprints if not footprint.counted_variable]
    answer, exact = round_near_sums(Outcome(outcome.answer, of_estimates), min_rows, earlier or ())
    if not of_counts:
        return Outcome(answer, exact)

    members = defaultdict(list)
    for index, footprint in enumerate(of_counts, start=len(exact)):
        members[footprint.path, footprint.counted_variable].append(index)

    comparison = Comparison([*exact, *of_counts], min_rows)
    is_exact = np.arange(len(exact) + len(of_counts)) < len(exact)
    for (path, variable), indices in members.items():
        if earlier is None and comparison.find_near(indices, is_exact) is None:
            is_exact[indices] = True
        else:
            answer = _remove_at(answer, path, variable)
    return Outcome(answer, exact)


def _remove_at(answer: Answer, path: Sequence[str], variable: str) -> Answer:
    """Return the answer without a variable's counts in one analysis, and in each of its groups."""
    if path and path[0] in answer.tables:
        analysis = _remove_at(answer.tables[path[0]], path[1:], variable)
        return replace(answer, tables={**answer.tables, path[0]: analysis})

    if answer.kind == "meta_analysis":
        columns = {name: values for name, values in answer.columns.items() if name not in COUNT_COLUMNS}
        answer = replace(answer, names=list(columns), values=list(columns.values()))

    answer = remove_counts(answer, [line for line in list_counted_lines(answer) if mentions(line, variable)])
    return replace(answer, tables={name: _remove_at(table, path, variable) for name, table in answer.tables.items()})
