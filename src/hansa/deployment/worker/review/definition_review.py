"""How many of a site's rows a plan's cohort and variables keep. This is for the owner, and never leaves the node."""

from __future__ import annotations

import numpy as np

from hansa.core.study import Study, find_study_problems, select_cohort
from hansa.core.table import Table
from hansa.deployment.wire.definitions import DefinitionFindings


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
