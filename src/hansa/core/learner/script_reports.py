"""What a party tells the server about its script, among the scalars of an update or the metrics of an evaluation.

The names begin with ``script:``, so that they are not mistaken for metrics of the script.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from enum import IntEnum
from functools import cache
from typing import Any, Final, Protocol, runtime_checkable

from hansa.core.examples import Examples
from hansa.core.params import Params

PREFIX: Final = "script:"
RECEIVED: Final = f"{PREFIX}received_"
"""The prefix of a metric of the model that the party received, as opposed to the one that it trained."""
UNCOUNTED: Final = f"{PREFIX}uncounted"
"""The mark of metrics that came without a number of examples."""
ENDING: Final = f"{PREFIX}ending"
_PROJECTION: Final = f"{PREFIX}frozen"
_SQUARED_PROJECTION: Final = f"{PREFIX}frozen_squared"
_SQUARED_TOLERANCE: Final = f"{PREFIX}frozen_tolerance"
_ONE: Final = f"{PREFIX}frozen_one"
FROZEN_SCALARS: Final = (_PROJECTION, _SQUARED_PROJECTION, _SQUARED_TOLERANCE, _ONE)
"""The scalars of :func:`describe_frozen`. A secure sum takes them as 0 from a script without such weights."""


class Ending(IntEnum):
    """How a party's script ended after the last round. The numbers are sent."""

    NOT_RUNNING = 0
    FINISHED = 1
    FAILED = 2
    TIMED_OUT = 3


@runtime_checkable
class RunsScripts(Protocol):
    """A learner whose parties' code goes on after the last round."""

    def check_options(self, party: str, options: Collection[str], program: Any) -> list[str]:
        """Check that the options of a party's data fill its script's placeholders, and return any warnings."""
        ...

    def set_launcher(self, program: Any, options: Mapping[str, Any]) -> None:
        """Name the program in which the initial model is built on this machine, and the values of its placeholders."""
        ...

    def finish_script(self, params: Params, data: Examples) -> Mapping[str, float]:
        """Hand the final model to the party's script, wait for its end, and return that as :data:`ENDING`."""
        ...


@cache
def runs_scripts(kind: Hashable) -> bool:
    """Return whether a class of learners runs scripts. It is cached, because the check is too slow for every round."""
    return isinstance(kind, type) and issubclass(kind, RunsScripts)


def is_script_report(key: str) -> bool:
    """Return whether a key is one of this module's, and no metric."""
    return key.startswith((RECEIVED, UNCOUNTED, ENDING, _PROJECTION))


def describe_frozen(projection: float, tolerance: float) -> dict[str, float]:
    """Return the scalars whose means give the variance of a projection of the frozen weights across the parties."""
    return {_PROJECTION: projection, _SQUARED_PROJECTION: projection**2, _SQUARED_TOLERANCE: tolerance**2, _ONE: 1.0}


def do_frozen_weights_differ(means: Mapping[str, float]) -> bool:
    """Return whether the means of :func:`describe_frozen` show more than rounding."""
    projection = means.get(_PROJECTION, 0.0)

    # A secure sum rounds the total weight, which scales all means alike. The mean of a constant cancels that error.
    variance = means.get(_ONE, 1.0) * means.get(_SQUARED_PROJECTION, 0.0) - projection * projection
    return variance > means.get(_SQUARED_TOLERANCE, 0.0)
