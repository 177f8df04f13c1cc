"""A simulation whose settings can be changed by path, and the aspects of its outcome that a setting can affect."""

import dataclasses
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import msgspec
import numpy as np

import hansa as hs
from hansa.core.params import Params
from hansa.core.pipeline_typing import compose
from hansa.core.tensor import Tensor
from hansa.errors import ConfigError, DataError
from hansa.simulation.simulate import try_simulate
from hansa.testing.learner_variants import replace_setting

ROUNDING = 1e-5
"""The relative difference up to which numbers count as equal, because another order of summation can cause it."""


@dataclass(frozen=True)
class Scenario:
    """The parts of a run.

    Args:
        protocol, learner, data: as usual; no learner for a protocol that uses none.
        before, stage, after: the aggregation, with the stage whose settings are under test in the middle.
        options: further arguments of ``hs.simulate``.
        name: the plan's name.
    """

    protocol: Any
    data: Any
    learner: Any = None
    before: tuple = ()
    stage: Any = None
    after: tuple = ()
    options: Mapping = field(default_factory=dict)
    name: str = "effects"

    def change(self, values):
        """Return a copy with new values by path, such as ``{"learner.optimizer.momentum": 0.9}``, set in that order."""
        scenario = self
        for path, value in values.items():
            if path.startswith("options."):
                scenario = dataclasses.replace(scenario, options={**scenario.options, path.partition(".")[2]: value})
            else:
                scenario = replace_setting(scenario, path, value)
        return scenario

    def get(self, path):
        value = self
        for name in path.split("."):
            value = getattr(value, name)
        return value

    def make_plan(self):
        parts = {}
        if self.learner is not None:
            parts["learner"] = self.learner
        if self.stage is not None:
            stages = [*self.before, self.stage, *self.after]
            parts["aggregation"] = compose(stages, [type(stage).__name__ for stage in stages])

        inputs = dict.fromkeys(self.options.get("inputs", ()), "run:earlier")
        return hs.Plan(self.protocol, **parts, inputs=inputs, name=self.name)

    def run(self):
        # Simulated secrets derive from the plan's digest, so every setting would change masks and DP noise.
        fixed_digest = mock.patch.object(hs.Plan, "digest", "0" * 64)
        with fixed_digest, warnings.catch_warnings(record=True, action="always") as caught:
            try:
                run = try_simulate(self.make_plan(), self.data, progress=False, **self.options)
            except (ConfigError, DataError) as error:
                return Outcome(rejection=str(error))

        if isinstance(run.error, ConfigError) and not any(record.round for record in run.history):
            return Outcome(rejection=run.cause)
        return Outcome(run, warnings=[str(warning.message) for warning in caught])


def _read_models(run):
    """Return the results, and the parties' states, which hold their personal models."""
    return run.results, {party: state for party, state in run.states.items() if party not in run.results}


def _read_records(run):
    return [(record.metrics, record.parties, record.verdicts, record.credits) for record in run.history]


def _read_course(run):
    return run.status, run.time, [(record.note, record.invited, record.time) for record in run.history]


def _read_statement(run):
    """Return the privacy statement without its copy of the plan's settings, which every setting would change."""
    return repr(msgspec.structs.replace(run.statement, settings={}))


ASPECTS = {
    "models": _read_models,
    "best model": lambda run: run.best,
    "records": _read_records,
    "course": _read_course,
    "messages": lambda run: run.log.traffic(),
    "privacy statement": _read_statement,
    "assessments": lambda run: repr(run.assessments),
    "answers": lambda run: run.answers,
}
"""What a setting can affect. The course of a run is who took part in each round, when, and how the run ended."""


@dataclass(frozen=True)
class Outcome:
    """A run and its warnings, or why it was rejected before round 1."""

    run: Any = None
    warnings: list = field(default_factory=list)
    rejection: str = ""

    @property
    def failure(self):
        """Why the run did not end well; empty if it did."""
        if self.run is None:
            return self.rejection
        if self.run.status == "failed":
            return self.run.cause
        return str(self.run.failures[0]) if self.run.failures else ""

    def differs(self, other, aspect):
        first, second = (list(_flatten(ASPECTS[aspect](outcome.run))) for outcome in (self, other))
        return len(first) != len(second) or not all(map(_are_equal, first, second, strict=True))


def _flatten(value):
    """Yield the arrays, numbers and strings in a value. Bytes are keys and digests, which follow from the whole plan."""
    if isinstance(value, Params):
        yield value.flat
    elif isinstance(value, Tensor):
        yield value.array
    elif isinstance(value, Mapping):
        for key in sorted(value):
            yield key
            yield from _flatten(value[key])
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _flatten(item)
    elif isinstance(value, msgspec.Struct):
        yield from _flatten(msgspec.structs.astuple(value))
    elif dataclasses.is_dataclass(value):
        yield from _flatten([getattr(value, part.name) for part in dataclasses.fields(value)])
    elif isinstance(value, np.ndarray | np.generic | int | float | str):
        yield value


def _are_equal(first, second):
    first = np.asarray(first)
    second = np.asarray(second)
    if first.shape != second.shape or first.dtype != second.dtype:
        return False
    if first.dtype.kind != "f":
        return np.array_equal(first, second)

    scale = np.abs(first[np.isfinite(first)]).max(initial=0.0)
    return np.allclose(first, second, rtol=0, atol=ROUNDING * scale, equal_nan=True)
