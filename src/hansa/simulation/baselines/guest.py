"""The baseline of a vertical run: the model that the guest would get from its own features."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

import numpy as np

from hansa.artifacts.gains import Gains
from hansa.artifacts.gains.stored import compare_models
from hansa.core.introspection import get_field_values
from hansa.core.protocol import get_protocol_facts
from hansa.data import Columns, Dataset, FederatedData
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.simulation.baselines.trainers import select_test_metrics
from hansa.simulation.baselines.training import Baselines
from hansa.simulation.run import Run

_WITHOUT_NOISE: Final = {
    "label_epsilon": None,
    "label_defense": "none",
    "bin_noise": 0.0,
    "noise_multiplier": 0.0,
    "embedding_clip_norm": None,
}
"""The settings with which vertical protocols protect one party from another, and the values that switch them off."""


def train_guest_alone(
    run: Run, role_data: Mapping[str, FederatedData], simulate: Callable[[Plan, Mapping[str, FederatedData]], Run]
) -> Baselines:
    """Repeat a completed run without the hosts' features and without its noise, and compare the two on the guest's test rows."""
    note = get_protocol_facts(run.plan.protocol).vertical.no_guest_baseline
    if note:
        return Baselines(gains=Gains(notes=(note,)))

    guest_data = zero_host_features(role_data)
    try:
        guest_run = simulate(_remove_noise(run.plan), guest_data)
        noise = "without DP noise"
    except ConfigError:  # the plan requires its protection
        guest_run = simulate(run.plan, guest_data)
        noise = "with the plan's noise, which understates it"

    if guest_run.status == "interrupted":
        raise KeyboardInterrupt
    if guest_run.status != "completed":
        return Baselines(gains=Gains(notes=(f"The guest's own model could not be trained: {guest_run.cause}.",)))

    alone = select_test_metrics(guest_run.metrics)
    if not alone:
        return Baselines()

    guest = role_data["guest"].names[0] if "guest" in role_data else "guest"
    note = f"Only the guest has labels. Its own model trains on the rows that the sites have in common, {noise}."
    gains = compare_models(
        {"local": {guest: alone}, "federated": {guest: select_test_metrics(run.metrics)}},
        declared={},
        notes=[note],
        labels={"local": "Guest's features only"},
    )
    return Baselines({"guest alone": alone}, gains)


def _remove_noise(plan: Plan) -> Plan:
    protocol: Any = plan.protocol
    settings = get_field_values(protocol)
    changes = {name: off for name, off in _WITHOUT_NOISE.items() if settings.get(name, off) != off}
    return replace(plan, protocol=replace(protocol, **changes)) if changes else plan


def zero_host_features(role_data: Mapping[str, FederatedData]) -> dict[str, FederatedData]:
    """Zero the features of every party that has no labels.

    A run on the result finds the same intersection, but its model can use only the guest's features.
    """
    zeroed = dict(role_data)
    for role, data in role_data.items():
        if isinstance(data, Columns):
            tables = {name: _zero_if_unlabelled(data.table(index)) for index, name in enumerate(data.names)}
            zeroed[role] = Columns(tables)
    return zeroed


def _zero_if_unlabelled(table: Dataset) -> Dataset:
    is_unlabelled = table.y.shape[1:] == (0,)  # each row's target has no elements
    return replace(table, x=np.zeros_like(table.x)) if is_unlabelled else table
