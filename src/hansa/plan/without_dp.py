"""The plans with which a rehearsal compares a private plan: the job without DP, and the one with the other kind of noise.

A plan does not record which of its settings were defaults, and those of a private plan suit noise. So the other plans are read
from the file's tables.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal, final

from hansa.config import schema
from hansa.config.toml import to_toml
from hansa.core.protocol import get_protocol_facts
from hansa.errors import ConfigError
from hansa.plan.parsing import STARTER
from hansa.plan.plan import Plan, parse
from hansa.plan.preparation import BENDS, NON_NEGATIVE

_DP_SETTINGS: Final = {
    "protocol": ("record_level_dp", "ranges"),
    "learner": ("dp_sgd",),
}
_STARTER_STOPPING: Final = {"evaluation": {"parties_every": 10}, "stop": {"metric": "party_loss", "patience": 1}}
"""For boosting that does not stop by itself. Deep trees would otherwise overfit, and make privacy look cheap."""
_STARTER_TREES: Final = {"protocol": {"name": "boosting"}, "learner": {"name": "boosted_trees"}}
_SIMULATION_TABLES: Final = ("simulation", "attack")


@final
@dataclass(frozen=True, kw_only=True)
class Alternatives:
    """What the author of a private plan could run instead.

    Args:
        plain: the job without DP.
        starter_model: the model of ``plain``, if that is what ``hansa init`` writes without ``--private``; empty if
            ``plain`` is the private plan itself without DP.
        noise: who adds the private plan's noise under example-level DP; empty under client-level DP.
        other_noise: the private plan with shared noise in place of each site's own, or the reverse; None if it has none.
    """

    plain: Plan
    starter_model: Literal["", "trees", "linear"] = ""
    noise: Literal["", "own", "shared"] = ""
    other_noise: Plan | None = None


def read_alternatives(
    plan: Plan,
    document: Mapping[str, Any],
    folder: Path,
    draft_linear: Callable[[], Mapping[str, Any]],
    *,
    is_non_negative: Callable[[], bool] = lambda: False,
) -> Alternatives | None:
    """Return the plans to compare with; None if the plan gets no comparison, as for :func:`read_without_dp`.

    Args:
        plan, document, folder: a plan, with its file's tables and folder.
        draft_linear: returns the protocol, learner and aggregation of the starter without ``--private``, for the jobs on
            which that trains a linear model too.
        is_non_negative: returns whether that starter would keep the predictions at or above 0.
    """
    if plan.privacy is None:
        return None

    starter_model: Literal["", "trees", "linear"] = ""
    plain_document = dict(document)
    if _has_starter_model(plan, document):
        starter_model = "linear" if plan.embeddings or plan.targets else "trees"
        plain_document |= draft_linear() if starter_model == "linear" else _STARTER_TREES

        # Only the private starter gives each number a second input.
        preparation = document.get("preparation", {})
        plain_document["preparation"] = {key: value for key, value in preparation.items() if key != BENDS}
        if is_non_negative():
            plain_document["preparation"][NON_NEGATIVE] = True

    plain = read_without_dp(plan, plain_document, folder)
    if plain is None:
        return None
    if plan.dp_unit != "example":
        return Alternatives(plain=plain, starter_model=starter_model)

    is_shared = document["privacy"].get("noise") == "shared"
    return Alternatives(
        plain=plain,
        starter_model=starter_model,
        noise="shared" if is_shared else "own",
        other_noise=_read_with_noise(document, folder, "own" if is_shared else "shared"),
    )


def _has_starter_model(plan: Plan, document: Mapping[str, Any]) -> bool:
    """Return whether ``hansa init --private`` chose the plan's linear model, and the user has kept it."""
    is_linear = schema.display_name(type(plan.learner)) in ("softmax", "linear")
    return document.get(STARTER) is True and is_linear


def _read_with_noise(document: Mapping[str, Any], folder: Path, noise: str) -> Plan | None:
    """Return the plan with another value of ``privacy.noise``; None if it cannot have that noise."""
    tables = {key: value for key, value in document.items() if key not in _SIMULATION_TABLES}
    tables["privacy"] = {**tables["privacy"], "noise": noise}
    try:
        return _parse_quietly(tables, folder)
    except ConfigError:
        return None


def read_without_dp(plan: Plan, document: Mapping[str, Any], folder: Path) -> Plan | None:
    """Return the same job without DP, given a plan with its file's tables and folder; None if it gets no comparison.

    That needs a budget, and one global model of a built-in learner that is trained from scratch.
    """
    if plan.privacy is None or "inputs" in document:
        return None

    can_evaluate = get_protocol_facts(plan.protocol).can_evaluate_privately
    if can_evaluate is None or not can_evaluate(plan.learner):
        return None

    tables = {key: value for key, value in document.items() if key not in ("privacy", *_SIMULATION_TABLES)}
    for part, dp_settings in _DP_SETTINGS.items():
        table = {"name": tables[part]} if isinstance(tables[part], str) else tables[part]
        tables[part] = {key: value for key, value in table.items() if key not in dp_settings}

    is_boosting = schema.display_name(type(plan.protocol)) == "boosting"
    if is_boosting:  # it changes no tree, and only the noise allowed a plan without a secure sum
        tables["aggregation"] = [{"name": "secure_sum"}]

    try:
        plain_plan = _parse_quietly(tables, folder)
        has_fixed_length = bool(tables["protocol"].keys() & {"rounds", *_STARTER_STOPPING})
        if is_boosting and not has_fixed_length and not get_protocol_facts(plain_plan.protocol).own_patience:
            tables["protocol"] |= _STARTER_STOPPING
            plain_plan = _parse_quietly(tables, folder)
    except ConfigError:  # the job exists only with its budget
        return None

    # A pipeline with a noise stage of its own has no obvious counterpart.
    return None if plain_plan.dp_unit else plain_plan


def _parse_quietly(tables: Mapping[str, Any], folder: Path) -> Plan:
    with warnings.catch_warnings(action="ignore"):
        plan, _ = parse(to_toml(tables), {}, folder=folder)
    return plan
