"""A grid's cells, each one configuration with one seed: their plans and data, and the check before any of them runs."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, Final, final

from hansa.artifacts.manifest import Manifest
from hansa.core.introspection import get_signature
from hansa.errors import ConfigError
from hansa.plan import DataSpec, Plan
from hansa.search.grid_design import Configuration
from hansa.search.plan_template import PlanTemplate, get_table_name
from hansa.simulation.secure_sums import emulates_by_default
from hansa.simulation.settings import Simulation

_KEY_LENGTH: Final = 12
_OUTPUT_SETTINGS: Final = ("baselines", "baseline_parties", "attack_controls", "on_failure", "keep_checkpoints")
"""The simulation settings that change what a run's folder holds, but not its model, so that no manifest records them."""


@final
@dataclass(frozen=True, kw_only=True)
class Cell:
    """One run of a grid. It holds no data, so that a large grid needs little memory.

    Args:
        template: the grid's plan.
        changes: the changes to it, by dotted path.
        seed: the run's seed.
        partition_seed: the seed of the plan's ``[data]``; None keeps it.
    """

    template: PlanTemplate
    changes: Mapping[str, Any]
    seed: int
    partition_seed: int | None

    def build(self) -> tuple[Plan, Simulation]:
        """Return the run's plan and simulation settings.

        Raises:
            ConfigError: they are invalid.
        """
        plan, settings = self.template.build(self.changes)
        if self.template.counts_bytes and emulates_by_default(plan, settings):
            settings = replace(settings, emulate_secure_sums=False)

        data = plan.data
        if data is not None and self.partition_seed is not None:
            data = replace(data, seed=self.partition_seed)
        return replace(plan, seed=self.seed, data=data), settings


@final
@dataclass(frozen=True)
class DataRequest:
    """Where a cell's data comes from.

    Args:
        source: the data, a function that returns it, or None for the plan's ``[data]`` table.
        seed, keywords: the function's arguments.
    """

    source: Any
    seed: int
    keywords: Mapping[str, Any] = field(default_factory=dict)


@final
class DataProvider:
    """Answers requests for data. It remembers a function's last result, which consecutive methods share."""

    def __init__(self) -> None:
        self._last_request: DataRequest | None = None
        self._last_data: Any = None

    def provide(self, request: DataRequest) -> Any:
        """Return the requested data; None if the plan's own is to be loaded."""
        if not callable(request.source):
            return request.source

        if request != self._last_request:
            self._last_data = request.source(request.seed, **request.keywords)
            self._last_request = request
        if self._last_data is None:
            raise ConfigError("the data function returned None; it must return the parties' data")
        return self._last_data


def make_cell(
    template: PlanTemplate, configuration: Configuration, seed: int, data: Any, *, redraw_partition: bool
) -> tuple[Cell, DataRequest]:
    """Return a configuration's cell for one seed, and the request for its data.

    If the data comes from Python, the changes below ``data`` are arguments of its function, and none to the plan.

    Raises:
        ConfigError: a change below ``data`` would have no effect.
    """
    changes = dict(configuration.changes)
    if not isinstance(changes.get("data"), DataSpec | None):
        data = changes.pop("data")

    if data is None:
        is_redrawn = redraw_partition and "data.seed" not in changes
        cell = Cell(template=template, changes=changes, seed=seed, partition_seed=seed if is_redrawn else None)
        return cell, DataRequest(None, seed)

    data_paths = [path for path in changes if get_table_name(path) == "data"]
    keywords = {path.rpartition(".")[2]: changes.pop(path) for path in data_paths}
    partition_seed = keywords.pop("seed", seed if redraw_partition else 0)
    if callable(data):
        _check_arguments(data, keywords)
    elif data_paths:
        raise ConfigError(
            f"{data_paths[0]} cannot change data that is passed as a value; pass a function instead, such as"
            f" data=lambda seed, {data_paths[0].rpartition('.')[2]}: ..."
        )

    cell = Cell(template=template, changes=changes, seed=seed, partition_seed=None)
    return cell, DataRequest(data, partition_seed, keywords)


def _check_arguments(function: Any, keywords: Mapping[str, Any]) -> None:
    try:
        get_signature(function).bind(0, **keywords)
    except TypeError as error:
        parameters = ", ".join(["seed", *keywords])
        raise ConfigError(f"the data function must take the arguments ({parameters}): {error}") from None


def compute_key(manifest: Manifest, configuration: Configuration, settings: Simulation) -> str:
    """Return the digest by which a cell's run is found again, even if the grid's axes or labels have changed.

    Cells with one key share one run. A manifest may be equal for different cells if it is not verified in full, or if they
    differ in something that a code digest does not cover, so the labels count too in these cases.
    """
    is_conclusive = not manifest.unverified and not manifest.code
    labels = {} if is_conclusive else configuration.effective_labels
    content: list[object] = [manifest.values(), labels]

    defaults = Simulation()
    outputs = {name: getattr(settings, name) for name in _OUTPUT_SETTINGS}
    requested_outputs = {name: value for name, value in outputs.items() if value != getattr(defaults, name)}
    if requested_outputs:
        content.append(requested_outputs)

    return sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()[:_KEY_LENGTH]
