"""A node's survey for a private setup. It is made during the data review, and leaves once all sites have accepted."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Any, Final

from msgspec import structs

from hansa.core.table.column_survey import PrivateSetup
from hansa.core.table.run_schema import RunSchema
from hansa.core.table.spelling import fold
from hansa.data.site.preparation import PreparedSite
from hansa.deployment.worker.data import output_checks
from hansa.errors import DataError
from hansa.privacy.setup.survey import survey_party

_REMEDY: Final = "or have the plan's [codebook] list every column"


def add_survey(
    shared: RunSchema | None, site: PreparedSite, setup: PrivateSetup, entries: Mapping[str, Any]
) -> RunSchema:
    """Return what the site shares of its table, with its survey. ``entries`` has the node's rules.

    Raises:
        DataError: the site's settings keep back what the survey would disclose.
    """
    min_rows = output_checks.read_min_rows(entries)
    survey = survey_party(site.divided, site.index, setup, min_people=min_rows, key=secrets.token_bytes(32))
    if shared is None or not shared.names.is_complete or not (shared.target or site.request.study.targets):
        raise DataError(f"a private setup needs the columns' names; share and confirm them in the binding, {_REMEDY}")

    for name in survey.levels:
        is_class = fold(name) == fold(shared.target)
        if not site.binding.shares("classes" if is_class else "categories"):
            raise DataError(
                f"a private setup would name the frequent values of {name!r}; allow that in the binding's share, {_REMEDY}"
            )

    surveyed = structs.replace(shared, survey=survey)
    if not surveyed.is_sendable:
        raise DataError(f"the table has too many columns for a private setup; use fewer, {_REMEDY}")
    return surveyed
