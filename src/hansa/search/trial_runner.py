"""Run one hyperparameter trial: build its plan, account for its privacy budget and simulate it.

A trial has two records. :meth:`TrialRunner.prepare` returns a *provisional* one, which says that the trial failed and
spent its whole privacy budget. The search saves it before a DP trial starts, so that it stands if the process is killed.
:meth:`TrialRunner.run` then returns the final record.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any, final

from msgspec import structs

from hansa import plan as plans
from hansa.core.privacy.claim import DPClaim
from hansa.errors import ConfigError, HansaError, nearest
from hansa.plan import Plan
from hansa.plan.overrides import Override, override_settings
from hansa.privacy.claims import list_claims
from hansa.search.plan_warnings import hide_shown_warnings
from hansa.search.pruner import MedianPruner
from hansa.search.settings import Search
from hansa.search.trial import Trial
from hansa.simulation.plan_data import resolve_for_own_data
from hansa.simulation.run import Run
from hansa.simulation.settings import TABLES, build_settings
from hansa.simulation.simulate import try_simulate

INTERRUPTED_NOTE = "interrupted before it finished"
"""The note of a trial that started but did not finish."""


@final
@dataclass(frozen=True)
class TrialRunner:
    """Runs the trials of one search, in this or a worker process.

    Args:
        search: the search settings.
        data: the plan file's tables, without ``[search]``.
        file: the plan file.
        folder: the search folder.
    """

    search: Search
    data: Mapping[str, Any]
    file: Path
    folder: Path

    def plan(self, number: int, settings: Mapping[str, Any]) -> tuple[Plan, Mapping[str, Any]]:
        """Build a trial's plan and return it with its auxiliary tables.

        Raises:
            ConfigError: the settings give an invalid plan.
        """
        text = plans.to_toml(with_settings(self.data, settings, self.file.parent))
        return plans.parse(text, TABLES, f"{self.file}, trial {number}", self.file.parent)

    def prepare(self, number: int, settings: dict[str, Any]) -> Trial:
        """Create a trial's provisional record: failed, and charged its full privacy budget unless its plan is invalid.

        Raises:
            ConfigError: the first trial's plan is invalid, which usually means an unknown or unusable setting.
        """
        try:
            plan, _ = self.plan(number, settings)
            epsilon, delta = get_trial_budget(plan, self.search)
        except ConfigError as error:
            if number == 1:
                raise
            return Trial(number, settings, "failed", note=str(error))

        return Trial(
            number=number,
            settings=settings,
            state="failed",
            value=None,
            epsilon=epsilon,
            delta=delta,
            note=INTERRUPTED_NOTE,
        )

    def find_claim(self, trial: Trial) -> DPClaim | None:
        """Return the DP claim that a trial is charged for; None if it has none, or its plan is invalid."""
        try:
            plan, _ = self.plan(trial.number, trial.settings)
            return _find_charged_claim(plan)
        except ConfigError:
            return None

    def run(self, provisional: Trial, curves: Sequence[Mapping[int, float]]) -> Trial:
        """Run a trial and return its final record. Errors are recorded as a failed trial, except in the first trial.

        Args:
            provisional: the provisional record.
            curves: the learning curves (metric by round) of the trials completed so far.
        """
        if not has_valid_plan(provisional):
            return provisional

        plan, tables = self.plan(provisional.number, provisional.settings)
        search = self.search
        folder = self.folder / f"trial-{provisional.number}"
        pruner = MedianPruner(search, curves)
        try:
            with hide_shown_warnings(plan, is_first_trial=provisional.number == 1):
                run = try_simulate(
                    plan,
                    settings=build_settings(tables),
                    folder=folder,
                    replace=True,
                    trackers=[pruner],
                    progress=False,
                )
            if run.status == "completed" and search.metric not in run.metrics:
                raise ConfigError(
                    f"[search] metric: the run has no {search.metric!r}; {nearest(search.metric, run.metrics)}"
                )
        except HansaError as error:
            if provisional.number == 1:
                raise
            return structs.replace(provisional, note=str(error))

        return _record_outcome(provisional, run, pruner, search.metric)


def _record_outcome(provisional: Trial, run: Run, pruner: MedianPruner, metric: str) -> Trial:
    """Return a trial's final record from its simulated run. A failed run keeps the provisional state and charge.

    Raises:
        KeyboardInterrupt: the user interrupted the run.
    """
    # A run that ended early may report a smaller epsilon than it was charged.
    spent = min(provisional.epsilon, run.metrics.get("epsilon", provisional.epsilon))
    if pruner.pruned:
        return structs.replace(provisional, state="pruned", value=pruner.last, epsilon=spent, note="")
    if run.status == "interrupted":  # by the user, since the pruner did not stop it
        raise KeyboardInterrupt
    if run.status != "completed":
        return structs.replace(provisional, note=run.cause)

    value = run.metrics[metric]
    if not math.isfinite(value):
        return structs.replace(provisional, epsilon=spent, note=f"{metric} is not finite: training diverged")
    return structs.replace(provisional, state="complete", value=value, epsilon=spent, note="")


def has_valid_plan(provisional: Trial) -> bool:
    """Return whether a record from :meth:`TrialRunner.prepare` can run. The note of any other holds the plan's error."""
    return provisional.note == INTERRUPTED_NOTE


def get_trial_budget(plan: Plan, search: Search) -> tuple[float, float]:
    """Return the (epsilon, delta) budget of one trial of this plan.

    Raises:
        ConfigError: the search's privacy loss would be unaccounted or unbounded, or its budget is below one trial's.
    """
    plan = resolve_for_own_data(plan)
    claim = _find_charged_claim(plan)
    has_privacy_table = plan.protocol.allowance is not None
    if not has_privacy_table and any(claim.unit != "label" for claim in list_claims(plan)):
        raise ConfigError(
            "this plan adds noise without a [privacy] table; add one so that each trial's privacy loss is accounted"
        )
    if claim is None:
        return 0.0, 0.0

    epsilon = claim.budget or claim.epsilon or 0.0
    if search.epsilon is None and has_privacy_table:
        raise ConfigError(
            f"each trial may spend {claim.format(epsilon)}, on the same data; set [search] epsilon to limit their sum"
        )
    if search.epsilon is not None and search.epsilon < epsilon:
        raise ConfigError(
            f"[search] epsilon = {search.epsilon:g} does not allow one trial, which may spend {claim.format(epsilon)}"
        )

    return epsilon, claim.delta


def _find_charged_claim(plan: Plan) -> DPClaim | None:
    """Return the claim of the plan's ``[privacy]`` table, or else that of its ``label_epsilon``."""
    claims = list_claims(plan)
    candidates = [claim for claim in claims if claim.budget is not None]
    if not candidates:
        candidates = [claim for claim in claims if claim.unit == "label"]
    return candidates[0] if candidates else None


def with_settings(data: Mapping[str, Any], settings: Mapping[str, Any], folder: Path | None = None) -> dict[str, Any]:
    """Return a copy of the tables of a plan in ``folder``, with ``settings`` applied."""
    changed = deepcopy(dict(data))
    override_settings(changed, [Override(path, value) for path, value in settings.items()], folder)
    return changed
