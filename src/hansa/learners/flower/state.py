"""Where a party keeps a Flower app's ``context.state`` between messages.

A :class:`~hansa.core.site.Site` holds one state per round, but an app gets two messages in a round and may change its
state in both. The states after evaluation therefore form a second series, in a folder below the site. A message starts
from the latest state of either series that precedes it, so its replay after a crash starts from the same one.
"""

from __future__ import annotations

import functools
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from hansa.core.site import Site

_EVALUATIONS: Final = "evaluations"


class StateFolders(NamedTuple):
    """Where one call of the app reads and writes its state.

    Args:
        previous: the folder of its earlier state; None if it has none.
        open_new: creates and returns the folder for its new state; None if that state cannot be kept.
    """

    previous: Path | None = None
    open_new: Callable[[], Path] | None = None


@contextmanager
def open_state(site: Site | None, round: int, *, is_evaluation: bool = False) -> Iterator[StateFolders]:
    """Yield the folders for one message, and commit the new state unless the block raises.

    Round 0 stands for a message outside the rounds. It starts from the latest state, and commits nothing.
    """
    if site is None:
        yield StateFolders()
        return

    evaluations = replace(site, folder=site.folder / _EVALUATIONS)
    previous = _find_previous(site, evaluations, round, is_evaluation)
    if not round:
        yield StateFolders(previous)
        return

    series = evaluations if is_evaluation else site
    with ExitStack() as stack:
        open_new = functools.cache(lambda: stack.enter_context(series.write_state(round)))
        yield StateFolders(previous, open_new)

        # An unchanged state is not written again, unless it must replace that of an earlier attempt at this round.
        is_unchanged = open_new.cache_info().currsize == 0
        if is_unchanged and series.find_last_round() >= round:
            folder = open_new()
            if previous is not None:
                shutil.copytree(previous, folder, dirs_exist_ok=True)


def _find_previous(trainings: Site, evaluations: Site, round: int, is_evaluation: bool) -> Path | None:
    """Return the latest state before a message. Within a round, evaluation follows training."""
    evaluated_before = round or None
    trained_before = round + 1 if round and is_evaluation else evaluated_before

    if evaluations.find_last_round(evaluated_before) >= trainings.find_last_round(trained_before):
        return evaluations.find_state(evaluated_before)
    return trainings.find_state(trained_before)
