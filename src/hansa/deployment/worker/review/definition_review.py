"""How many of a site's rows a plan's cohort and variables keep. This is for the owner, and never leaves the node."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import structs

from hansa.core.study import Definition, Study, find_exclusions, find_study_problems, restrict_study, select_cohort
from hansa.core.study.selection import offers_columns
from hansa.core.table import IN_COHORT, Table
from hansa.deployment.wire.definitions import NOT_APPLIED, DefinitionFindings


def review_definitions(study: Study, table: Table, query_criteria: Sequence[Definition] = ()) -> DefinitionFindings:
    """Return what a study and its queries' ``where`` do to a site's table, which has all rows and no variables.

    Raises:
        DataError: the study cannot be applied to the table.
    """
    cohort = select_cohort(study, table)
    rows_read, *rows = [len(table)] if cohort.attrition is None else cohort.attrition.count_remaining()
    for variable in study.variables:
        rows.append(int(np.count_nonzero(cohort[cohort.resolve(variable.name)].valid)))

    for criterion in query_criteria:
        if offers_columns(cohort, criterion):
            rows.append(int(np.count_nonzero(find_exclusions([criterion], cohort) == IN_COHORT)))
        else:
            rows.append(NOT_APPLIED)

    problems = find_study_problems(study, table, query_criteria=query_criteria)
    absent = [f"this site lacks the column '{name}', so it is missing in every row" for name in sorted(table.absent)]
    return DefinitionFindings(rows_read, tuple(rows), problems=(*absent, *problems))


def review_vertical_definitions(study: Study, table: Table | None) -> DefinitionFindings:
    """Do as :func:`review_definitions` does, for a party that applies only the definitions whose columns it holds."""
    applied = restrict_study(study, table)
    findings = DefinitionFindings(0, ()) if table is None else review_definitions(applied, table.hide_auxiliary())

    applied_rows = iter(findings.rows)
    rows = [next(applied_rows) if criterion in applied.cohort else NOT_APPLIED for criterion in study.cohort]
    rows += [next(applied_rows) if variable in applied.variables else NOT_APPLIED for variable in study.variables]
    return structs.replace(findings, rows=tuple(rows))
