"""The app of ``hansa fleet simulate``: a plan's parties as its data, and the policy of the command line."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any, final

import msgspec

from hansa.cli.plan_file import load_plan
from hansa.core.examples import Shard
from hansa.core.party.keys import public_rng
from hansa.core.tensor import Array
from hansa.data.signature.affine import Affine
from hansa.device.local_work import AppData
from hansa.device.policy import Policy
from hansa.device.statistics import Measurements, Statistic
from hansa.device.task import GraphInterface
from hansa.errors import ConfigError, nearest
from hansa.fleet.protocols.settings import FleetProtocol
from hansa.fleet.protocols.simulated_devices import check_columns, measure_columns
from hansa.plan import Plan
from hansa.simulation.plan_data import load_data, prepare_data
from hansa.simulation.settings import TABLES


def load_fleet_plan(file: Path) -> tuple[Plan, str]:
    """Return a plan and its population.

    Raises:
        ConfigError: it is invalid, or not for a fleet.
    """
    plan = load_plan(file, TABLES)
    if not isinstance(plan.protocol, FleetProtocol):
        raise ConfigError(f"{file}: devices take part only in the protocols fleet and fleet_statistics")
    return plan, plan.protocol.population


def parse_policy(assignments: Sequence[str]) -> Policy:
    """Return the SDK's default policy with some settings changed.

    >>> parse_policy(["min_reports=10", "allow_no_privacy=true"]).min_reports
    10

    Raises:
        ConfigError: a name or a value is invalid.
    """
    names = [field.name for field in fields(Policy)]
    changes: dict[str, Any] = {}
    for assignment in assignments:
        name, _, text = assignment.partition("=")
        if name not in names:
            raise ConfigError(f"--policy has no setting {name!r}; {nearest(name, names)}")

        try:
            changes[name] = msgspec.json.decode(text, type=bool | int | float)
        except msgspec.DecodeError:
            raise ConfigError(f"--policy {name} must be a number, true or false, not {text!r}") from None

    return Policy(**changes)


@final
class PlanDevices:
    """The data of virtual devices. Each has that of one party, and shuffles it as the party does in ``hansa simulate``."""

    def __init__(self, plan: Plan) -> None:
        self._seed = plan.seed
        self._data = prepare_data(plan, load_data(plan))
        self._lock = threading.Lock()  # a source need not be safe for threads
        self.n_parties = len(self._data)

    def get_data(self, device: int) -> AppData:
        """Return the callbacks of a device. After the last party, the first follows again."""
        party = device % self.n_parties
        with self._lock:
            shard = self._data.shard(party)
            name = self._data.names[party]

        return AppData(
            examples=partial(_list_arrays, shard, self._data.recipe),
            measurements=partial(_measure, shard),
            shuffle_key=lambda _run, round: public_rng(self._seed, name, "fit", round).digest,
        )


def _list_arrays(shard: Shard, recipe: Mapping[str, Any], interface: GraphInterface) -> tuple[Array, ...]:
    """Return a party's examples. They have been scaled, which is undone for a model that takes raw values."""
    invert = Affine.of(recipe if interface.applies_scaling else {}).invert
    if not len(shard.test):
        return invert(shard.train.x), shard.train.y
    return invert(shard.train.x), shard.train.y, invert(shard.test.x), shard.test.y


def _measure(shard: Shard, statistics: Sequence[Statistic]) -> Measurements:
    check_columns(shard.features, statistics)
    return measure_columns(shard, statistics)
