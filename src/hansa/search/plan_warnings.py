"""Shows each warning about a plan's components once per search, although every trial's simulation would give it."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import final

from hansa.core.capabilities import OPTIONS, Conflict, DataDescription, compare_components
from hansa.core.pipeline import stages
from hansa.plan import Plan

_STACKLEVEL_OF_CALLER = 4
"""The distance from :meth:`WarningLog.show_new` to the code that calls ``tune``."""


@final
class WarningLog:
    """The warnings that a search has shown, in its main process."""

    def __init__(self) -> None:
        self._shown: set[tuple[str, str]] = set()

    def show_new(self, plan: Plan) -> None:
        """Show the warnings of a trial's plan, except those that an earlier trial had with another value of the setting."""
        for conflict in _list_conflicts(plan, None):
            key = (conflict.code, conflict.setting)
            if conflict.severity == "warning" and key not in self._shown:
                self._shown.add(key)
                warnings.warn(conflict.message, stacklevel=_STACKLEVEL_OF_CALLER)


@contextmanager
def hide_shown_warnings(plan: Plan, *, is_first_trial: bool) -> Iterator[None]:
    """Hide what :class:`WarningLog` shows. The warnings that depend on the data are left to the first trial."""
    data = None if is_first_trial else DataDescription(options=OPTIONS.keys())
    with warnings.catch_warnings():
        for conflict in _list_conflicts(plan, data):
            warnings.filterwarnings("ignore", re.escape(conflict.message))
        yield


def _list_conflicts(plan: Plan, data: DataDescription | None) -> list[Conflict]:
    return compare_components(plan.protocol, plan.learner, stages=stages(plan.aggregation), data=data)
