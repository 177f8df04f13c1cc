"""What a plan's cohort and variables do to a site's rows: the rows that they keep, and the few people they may set apart.

The history holds no rows, only the definitions of earlier queries. They are evaluated again here, so the comparison does
not depend on the order of the rows or on the names in a plan. All of this is for the owner; nothing of it leaves the node.
"""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterator, Sequence
from typing import Final, final

import numpy as np

from hansa.core.disclosure.extremes import is_dominated
from hansa.core.disclosure.sketches import Sketcher, count_differences
from hansa.core.disclosure.suppression import find_small_cells
from hansa.core.study import Study, find_study_problems
from hansa.core.table import Table
from hansa.deployment.wire.definitions import Comparison, Concern, DefinitionFindings, EncodedDefinitions
from hansa.deployment.worker.review.definition_parts import COHORT, Part, StudyColumns, list_parts
from hansa.errors import HansaError

_MAX_QUOTED_CHARS: Final = 200
_INDIRECT: Final = "/indirect"
"""Ends the key of an indirect concern, so that an owner who has seen it is still asked about a direct one."""


def review_definitions(study: Study, table: Table, comparison: Comparison) -> DefinitionFindings:
    """Return what a study does to a site's table, which has all its rows and none of the variables.

    Raises:
        DataError: the study cannot be applied to the table.
    """
    columns = StudyColumns(study, table)
    rows_read, *rows = columns.remaining
    for variable in columns.visit_variables():
        has_value = columns.compute(variable.expression).valid
        rows.append(int(np.count_nonzero(has_value & columns.in_cohort)))

    concerns = _list_concerns(columns, comparison) if comparison.min_rows > 1 else []
    return DefinitionFindings(rows_read, tuple(rows), tuple(concerns), tuple(find_study_problems(study, table)))


def _list_concerns(columns: StudyColumns, comparison: Comparison) -> list[Concern]:
    """Return the first concern about each definition, and about each earlier study."""
    sketcher = Sketcher(len(columns.table), columns.table.persons)
    inspection = _Inspection(columns.study.digest, list_parts(columns, sketcher), comparison.min_rows)

    concerns = [*inspection.inspect_alone(), *inspection.compare_parts()]
    for earlier in comparison.earlier:
        concerns += inspection.compare_with(earlier.digest, _list_earlier_parts(earlier, columns.table, sketcher))

    # A concern about a whole definition says more than one about a part of it, and the owner must see it in any case.
    by_subject: dict[str, Concern] = {}
    for concern in sorted(concerns, key=lambda concern: concern.is_indirect):
        by_subject.setdefault(concern.key.removesuffix(_INDIRECT), concern)
    return list(by_subject.values())


def _list_earlier_parts(earlier: EncodedDefinitions, table: Table, sketcher: Sketcher) -> list[Part]:
    """Return the parts of an earlier study; none if the table no longer has its columns."""
    try:
        study = Study.from_dict(json.loads(earlier.encoded))
        return list_parts(StudyColumns(study, table), sketcher)
    except (HansaError, ValueError, TypeError):  # after an accident, the record may have come from the hub
        return []


@final
class _Inspection:
    """Looks for the concerns about one study.

    Args:
        digest, parts: those of the study.
        min_rows: fewer people than this are few.
    """

    def __init__(self, digest: str, parts: Sequence[Part], min_rows: int) -> None:
        self._digest = digest
        self._parts = parts
        self._computed = [part for part in parts if part.role != "stored"]
        self._min_rows = min_rows
        self._few = f"fewer than {min_rows} people"

    def inspect_alone(self) -> Iterator[Concern]:
        """Yield a concern for each part that covers few people, or that few dominate."""
        for part in self._computed:
            # The output checker judges a variable's own small cells, on the rows of all sites.
            is_indirect = part.subject != COHORT
            if find_small_cells(count_differences(part.sketch, 0.0), self._min_rows):
                verb = "holds" if part.magnitudes is None else "has a value"
                yield self._make_concern(part, f"{_quote(part)} {verb} for {self._few}", is_indirect)
            elif part.magnitudes is not None and is_dominated(part.magnitudes, self._min_rows):
                yield self._make_concern(part, f"{self._few} hold nearly all of the variance of {_quote(part)}", True)

    def compare_parts(self) -> Iterator[Concern]:
        """Yield a concern for each part that nearly equals a stored column, or another part of the study."""
        for part, other in self._find_near_matches(self._parts):
            is_direct = part.role == "result" and other.role == "stored" and part.subject != COHORT
            text = f"{_quote(part)} differs from {_quote(other)} in {self._few}"
            if part.text == other.text and part.is_of_cohort != other.is_of_cohort:
                text = f"{_quote(part)} differs between the cohort and the whole table in {self._few}"
            yield self._make_concern(part, text, not is_direct)

    def compare_with(self, digest: str, earlier: Sequence[Part]) -> Iterator[Concern]:
        """Yield a concern for each part that nearly equals one of the earlier study with this digest."""
        # The key is the same from either side, so that the owner judges a pair of studies once.
        key = "/".join(sorted((self._digest, digest)))
        for part, other in self._find_near_matches([part for part in earlier if part.role != "stored"]):
            is_indirect = (part.role, other.role) != ("result", "result")
            text = (
                f"In {part.subject}, {_quote(part)} differs in {self._few} from {_quote(other)}, which an earlier query"
                f" used (definitions {digest[:12]})."
            )
            yield Concern(key + _INDIRECT if is_indirect else key, text, is_indirect)

    def _find_near_matches(self, others: Sequence[Part]) -> Iterator[tuple[Part, Part]]:
        """Yield the pairs of a computed part and one of ``others`` that differ in few people, and each cover more."""
        others = [other for other in others if self._covers_many(other)]
        if not others:
            return

        sketches = np.array([other.sketch for other in others])
        for part in filter(self._covers_many, self._computed):
            is_near = find_small_cells(count_differences(part.sketch, sketches), self._min_rows)
            for index in np.flatnonzero(is_near):
                yield part, others[index]

    def _covers_many(self, part: Part) -> bool:
        return bool(count_differences(part.sketch, 0.0) >= self._min_rows)

    def _make_concern(self, part: Part, clause: str, is_indirect: bool) -> Concern:
        key = f"{self._digest}/{part.subject}"
        return Concern(key + _INDIRECT if is_indirect else key, f"In {part.subject}, {clause}.", is_indirect)


def _quote(part: Part) -> str:
    return f"`{textwrap.shorten(part.text, _MAX_QUOTED_CHARS)}`"
