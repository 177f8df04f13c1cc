"""The members of a run that only a simulation can fill, because it sees every party's state and messages."""

from __future__ import annotations

from typing import Any, NoReturn

from hansa.core.protocol import View
from hansa.errors import RunError
from hansa.simulation.run import Run

# Where to find what a networked run lacks.
_STATES = "each party's state stays on its machine; to build on it there, submit a plan with inputs={'model': run}"
_MESSAGES = "messages are recorded by their senders; see hansa audit on a node, or simulate the plan"


class SimulationOnly(RunError, AttributeError):
    """An attribute that only a simulated run has. Debuggers and tab completion skip an ``AttributeError``."""


def _simulation_only(name: str, location: str) -> Any:
    """Return a property that raises :class:`SimulationOnly`."""

    def reject(_: object) -> NoReturn:
        raise SimulationOnly(f"a networked run has no {name}", remedy=location)

    return property(reject, doc=f"A networked run has no {name}; reading this raises ``RunError``.")


class RunWithoutPartyRecords(Run):
    """A run whose parties keep their own records. Reading one raises an error that says where it is.

    Programs pass a networked run wherever a ``Run`` is expected. The inherited defaults would tell them, wrongly, that
    no message was stale or refused.
    """

    states = _simulation_only("states", _STATES)
    journals = _simulation_only("journals", _STATES)
    log = _simulation_only("message log", _MESSAGES)
    stale = _simulation_only("count of stale messages", _MESSAGES)
    refused = _simulation_only("count of refused messages", _MESSAGES)
    answers = _simulation_only("answers to owners", "ask on the guest's node: hansa predict --id")
    failures = _simulation_only("tracebacks", "they are in each node's log; see Job.events()")

    def view(self, party: str) -> View:
        """Raise ``RunError``: only a simulation records a party's view."""
        raise SimulationOnly("a networked run has no party views", remedy=_MESSAGES)
