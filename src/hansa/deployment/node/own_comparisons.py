"""The comparison of a finished run's model with training alone, which a node makes only when its owner asks.

The owner's command copies the model to ``HOME/comparisons/RUN``, and asks over the control socket. A worker of its own then
trains under the node's limits, and may import only the code that the current policy allows. The result stays in that
folder until the node forgets the run. Nothing of it reaches the hub or a log. A vertical run's guest needs no copy,
because the node has its part of the model.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, final

from hansa.artifacts.comparison_file import read_own_comparison, write_own_comparison
from hansa.core.assessment import OwnComparison
from hansa.deployment.guard.active_runs import ActiveRuns
from hansa.deployment.machine.data_guard import has_test_set
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.machine.supervisor import Supervisor
from hansa.deployment.node.comparison_messages import StartComparison, locate_compared_model
from hansa.deployment.store import NodeRunTable
from hansa.errors import HansaError

_RUNNING: Final = OwnComparison("running")


@final
@dataclass
class OwnComparisons:
    """Makes and keeps the comparisons of the node ``name``, one at a time. ``spawn`` starts a background task."""

    name: str
    home: Path
    settings: Callable[[], NodeSettings]
    runs: NodeRunTable
    active_runs: ActiveRuns
    supervisor: Supervisor
    spawn: Callable[[Awaitable[Any]], None]
    _latest: dict[str, OwnComparison] = field(default_factory=dict, init=False)
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)

    def get(self, run: str) -> OwnComparison:
        """Return the state of a run's comparison, without reading any data."""
        if not self._has_trained_here(run):
            return OwnComparison("none")

        stored = self._latest.get(run) or read_own_comparison(locate_compared_model(self.home, run).parent)
        if stored is not None:
            return stored

        obstacle = self._find_obstacle(run)
        return OwnComparison("impossible", reason=obstacle) if obstacle else OwnComparison("available")

    def start(self, request: StartComparison) -> OwnComparison:
        """Begin a comparison unless it is known or in progress, and return its state."""
        current = self.get(request.run)
        if not current.can_start:
            return current

        self._latest[request.run] = _RUNNING
        self.spawn(self._compare_and_keep(request))
        return _RUNNING

    def _has_trained_here(self, run: str) -> bool:
        """Return whether a run has completed the training of a horizontal model with this node's rows, or had it as its guest."""
        if not self.runs.is_completed(run):
            return False

        described = self.runs.described(run)
        start = self.runs.start(run)
        if described is None or start is None:
            return False
        if not has_test_set(described):
            return "guest" in described.roles_at(self.name, self.runs.offer(run).hosts)
        return any(self.name in parties and described.roles[role].owns for role, parties in start.roles.items())

    def _find_obstacle(self, run: str) -> str:
        """Return what rules out a comparison, as far as the node's records tell; otherwise nothing."""
        offer = self.runs.offer(run)
        shape = self.runs.shape(run)
        if offer.bundle:
            return "the run's submitted code was approved for that run, and a node does not start it again"

        described = self.runs.described(run)
        is_language_model = described is not None and described.summary.safeguards.trains_language_model
        if shape is not None and shape.is_lazy and not is_language_model:
            return "the data is read lazily or by a program, and the comparison needs a table or arrays"
        if not offer.data:
            return "the model was restored from a fetched folder, which does not say what data it was trained on"
        if offer.data not in self.settings().data:
            return f"node.toml no longer binds the dataset {offer.data!r}"

        bound = self.runs.data_versions.get(run)
        if bound is None or bound.attempt != offer.attempt:
            return "this node has no record of which rows the run has read"

        # A change between the offer and the approval is recorded too, but nothing has trained on the earlier rows then.
        review = self.runs.review(run)
        if bound.previous and (bound.attempt > 1 or review is None or review.may_change):
            return "the dataset changed during the run, so rows that were held out in the end may have trained before"

        for earlier in map(self.runs.data_versions.get, offer.inputs.values()):
            if earlier is not None and earlier.version.fingerprint != bound.version.fingerprint:
                return "the run continued a model of other data of this site, which may have included its held-out rows"
        return ""

    async def _compare_and_keep(self, request: StartComparison) -> None:
        model = locate_compared_model(self.home, request.run)
        outcome = OwnComparison("failed", reason="it ended unexpectedly; see the node's log")
        try:
            async with self._turn:
                outcome = await self._compare(request, model)
        finally:
            self._latest[request.run] = outcome

            # If the disk is full, the result is still there until the node stops.
            with suppress(OSError):
                model.unlink(missing_ok=True)
                if outcome.state == "done":
                    for folder in (model.parent.parent, model.parent):
                        folder.mkdir(mode=0o700, exist_ok=True)
                    write_own_comparison(model.parent, outcome)
                    del self._latest[request.run]

    async def _compare(self, request: StartComparison, model: Path) -> OwnComparison:
        seconds = self.settings().limits.max_run_time
        try:
            spec = self.active_runs.rebuild_spec(request.run)
            party = spec.roles["guest"][0] if "guest" in spec.roles else self.name
            async with asyncio.timeout(seconds):
                return await self.supervisor.compare_alone(spec, party, str(model), is_personal=request.is_personal)
        except TimeoutError:
            return OwnComparison("failed", reason=f"training alone exceeded [limits] max_run_time of {seconds:g} s")
        except HansaError as error:
            return OwnComparison("failed", reason=str(error))
