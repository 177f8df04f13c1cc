"""What the run folders of earlier releases lack, recovered in memory from their other files."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from hansa.artifacts import model_file
from hansa.artifacts.prediction import described
from hansa.artifacts.unfinished_model import read_mark
from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.errors import ConfigError
from hansa.migrations import checkpoint, statements
from hansa.migrations.model_file import order_for, probe_layouts
from hansa.privacy.lineage import make_unknown, select_data_inputs
from hansa.privacy.statement_record import Statement

if TYPE_CHECKING:
    from hansa.artifacts.records import RoundRecord
    from hansa.data import FederatedData
    from hansa.plan import Plan

_TOLERANCE: Final = 1e-3
"""The tolerance for a metric that is computed again, perhaps on another processor."""


class Run(Protocol):
    """The members of :class:`~hansa.artifacts.saved_run.SavedRun` that this module reads. That class calls it."""

    @property
    def folder(self) -> Path: ...
    @property
    def status(self) -> Mapping[str, Any]: ...
    @property
    def records(self) -> Sequence[RoundRecord]: ...
    @property
    def virtual(self) -> bool: ...
    @property
    def params(self) -> Params: ...
    def parse_plan(self) -> Plan: ...
    def table(self, key: str) -> dict[str, Any]: ...
    def number(self, key: str) -> float | None: ...


def read_statement(run: Run) -> Statement | None:
    """Return a run's privacy statement in today's form; None if it has none, as in 0.1.0.

    Raises:
        msgspec.ValidationError: it is malformed.
    """
    statement = statements.read_statement(run.status)
    if statement is None:
        return None

    # Up to 0.6.0, a simulation did not record that its noise is public.
    if run.virtual and not run.table("settings").get("has_secret_noise"):
        statement = statement.as_rehearsal()

    inputs = select_data_inputs(run.table("inputs"))
    if statement.ancestors or not inputs:
        return statement

    # 0.2.0 recorded the inputs, but not their origin.
    return statement.with_lineage((make_unknown(str(source)) for source in inputs.values()), statement.fingerprints)


def restore_order(run: Run, path: Path, params: Params, learner: Learner | None) -> Params:
    """Return the parameters of a run's model file in the order that ``learner``, or else the plan's, expects.

    Only a file of 0.1.0 does not record that order.
    """
    if model_file.has_layout(path):
        return params
    if learner is not None:
        return order_for(learner, params)

    with contextlib.suppress(ConfigError):  # a plan that names a lambda gives no learner
        return order_for(run.parse_plan().learner, params)
    return params


def recover_features(run: Run) -> dict[str, Any] | None:
    """Return what can be known of the ``features.json`` that 0.1.0 did not write; None for a run of a later release.

    That is all of it if the plan's ``[data]`` can be loaded, and otherwise the input width.

    Raises:
        ConfigError: the plan's data have changed since the run, so their scales and categories may be others.
    """
    path = run.folder / model_file.FILE
    if model_file.has_layout(path) and not checkpoint.is_version_1(run.folder):
        return None

    from hansa.simulation.plan_data import load_data  # a reader of other runs does not need the simulator

    try:
        plan = run.parse_plan()
    except ConfigError:
        return {}

    params = run.params
    try:
        data = load_data(plan)
    except ConfigError:
        return _infer_input_shape(plan.learner, params)

    metrics = _find_model_metrics(run, path)
    if run.number("parties") != len(data) or not _reproduces_metrics(metrics, plan.learner, params, data):
        raise ConfigError(
            f"{run.folder} has no features.json, and the data of its plan no longer give the recorded test metrics;"
            f" restore the data that the run was trained on, or use hansa.read_run({str(run.folder)!r}).model()"
        )

    return described(data)


def _find_model_metrics(run: Run, path: Path) -> Mapping[str, float]:
    """Return the metrics of the round that gave a model file. That of an unfinished model need not be the last."""
    records = run.records
    mark = read_mark(path)
    if mark:
        records = [record for record in records if record.round == int(mark[model_file.UNFINISHED])]
    return records[-1].metrics if records else {}


def _infer_input_shape(learner: Learner, params: Params) -> dict[str, Any]:
    """Return the ``shape`` entry of ``features.json`` if exactly one input width gives these tensors; else nothing."""
    shapes = dict(zip(params.layout.names, params.layout.shapes, strict=True))

    widths = set()
    for width, layout in probe_layouts(learner, params):
        if dict(zip(layout.names, layout.shapes, strict=True)) == shapes:
            widths.add(width)

    return {"shape": list(widths)} if len(widths) == 1 else {}


def _reproduces_metrics(recorded: Mapping[str, float], learner: Learner, params: Params, data: FederatedData) -> bool:
    """Return whether the model still has its recorded test metrics on ``data``."""
    if not len(data.central_test):
        return True

    for name, value in learner.evaluate(params, data.central_test).items():
        # A metric that was not recorded passes, because every comparison with NaN is false.
        recorded_value = recorded.get(f"test_{name}", math.nan)
        if abs(value - recorded_value) > _TOLERANCE * max(1.0, abs(recorded_value)):
            return False
    return True
