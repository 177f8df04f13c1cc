"""How many of a site's rows a plan's cohort and variables keep. This is for the owner, and never leaves the node."""

from __future__ import annotations

import numpy as np
from msgspec import structs

from hansa.core.study import Study, find_study_problems, restrict_study, select_cohort
from hansa.core.table import Table
from hansa.deployment.wire.definitions import NOT_APPLIED, DefinitionFindings


def review_definitions(study: Study, table: Table) -> DefinitionFindings:
    """Return what a study does to a site's table, which has all its rows and none of the variables.

    Raises:
        DataError: the study cannot be applied to the table.
    """
    cohort = select_cohort(study, table)
    rows_read, *rows = [len(table)] if cohort.attrition is None else cohort.attrition.count_remaining()
    for variable in study.variables:
        rows.append(int(np.count_nonzero(cohort[cohort.resolve(variable.name)].valid)))

    absent = [f"this site lacks the column '{name}', so it is missing in every row" for name in sorted(table.absent)]
    return DefinitionFindings(rows_read, tuple(rows), problems=(*absent, *find_study_problems(study, table)))


def review_vertical_definitions(study: Study, table: Table | None) -> DefinitionFindings:
    """Do as :func:`review_definitions` does, for a party that applies only the definitions whose columns it holds."""
    applied = restrict_study(study, table)
    findings = DefinitionFindings(0, ()) if table is None else review_definitions(applied, table.hide_auxiliary())

    applied_rows = iter(findings.rows)
    rows = [next(applied_rows) if criterion in applied.cohort else NOT_APPLIED for criterion in study.cohort]
    rows += [next(applied_rows) if variable in applied.variables else NOT_APPLIED for variable in study.variables]
    return structs.replace(findings, rows=tuple(rows))
