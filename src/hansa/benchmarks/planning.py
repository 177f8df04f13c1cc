"""Build the plan of a benchmark for a method, and find where it differs from the published setting.

The differences come from comparing the finished plan with the published one, so it does not matter how they were made.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from hansa.benchmarks.setting import Benchmark, Method
from hansa.config import registry, schema
from hansa.config.toml import inline, to_toml
from hansa.core.introspection import get_field_values, get_signature
from hansa.core.pipeline import stages
from hansa.core.protocol import Aggregation, Protocol
from hansa.errors import ConfigError, PlanError
from hansa.horizontal import Evaluation
from hansa.plan import Plan, parse
from hansa.plan.overrides import Override, override_settings

MethodChoice = str | Protocol | Callable[..., Protocol]
"""A protocol's name, a protocol, or a class or function that makes one from ``rounds``, ``cohort`` and ``evaluation``."""

_TABLES: Final = ("protocol", "learner", "aggregation", "privacy")

_AS_PUBLISHED: Final = {"standardize": "none", "missing": "error"}
"""Each data set is already prepared as in its source, so the sites must not agree on further scales."""

_BUDGET_AND_MODEL: Final = (
    "protocol.rounds",
    "protocol.cohort",
    "protocol.evaluation.held_out_clients",
    "protocol.evaluation.held_out_site",
    "protocol.evaluation.folds",
    "learner.model",
    "learner.epochs",
    "learner.steps",
    "learner.batch_size",
    "learner.accumulate_grad_batches",
    "learner.drop_last",
)
"""The settings that a benchmark fixes. The others, such as the optimizer, belong to the method."""

_WITHOUT_EFFECT: Final = (
    "protocol.name",
    "protocol.quorum",
    "protocol.evaluation.every",
    "protocol.evaluation.parties",
    "protocol.evaluation.parties_every",
    "protocol.evaluation.keep_best",
    "learner.device",
    "learner.engine",
    "learner.evaluation_batch_size",
    "learner.metrics",
)
"""The settings that change the trained model by rounding at most. A benchmark has no dropouts, so the quorum is among them."""


@dataclass(frozen=True)
class Experiment:
    """A plan for a benchmark, and how it relates to the published setting.

    Args:
        plan: the plan, without a seed.
        method: the protocol's name.
        variations: each hyperparameter that differs from those of the published method, or else from the defaults.
        departures: each way in which the model or the budget differs from the published setting.
        published: the source's accuracies for this method with these hyperparameters; empty if it has none.
        has_published_model: whether the model is the published one.
    """

    plan: Plan
    method: str
    variations: tuple[str, ...]
    departures: tuple[str, ...]
    published: Mapping[str, float]
    has_published_model: bool


def build_plan(
    benchmark: Benchmark,
    protocol: MethodChoice | None,
    aggregation: Aggregation[Any, Any] | None,
    overrides: Mapping[str, Any],
    reduced: bool,
) -> Plan:
    """Return the plan that :func:`~hansa.benchmark` runs for these arguments.

    Raises:
        ConfigError: the protocol is unknown or does not fit the benchmark, or an override is invalid.
    """
    for path in overrides:
        _check_override(path, protocol)

    changes = {**(benchmark.reduced if reduced else {}), **overrides}
    try:
        plan = _build_plan_of_choice(benchmark, protocol, changes, reduced)
    except PlanError:
        if not benchmark.plain_sgd:
            raise
        # Several algorithms reject momentum. They run without it, and the result lists that with their hyperparameters.
        plan = _build_plan_of_choice(benchmark, protocol, {**benchmark.plain_sgd, **changes}, reduced)

    if aggregation is not None:
        plan = replace(plan, aggregation=aggregation)

    if "learner" not in plan.protocol.uses:
        raise ConfigError(f"the protocol must train the benchmark's model, but {_name(plan.protocol)} uses no learner")
    return plan


def _check_override(path: str, protocol: MethodChoice | None) -> None:
    table = path.partition(".")[0].strip()
    if table not in _TABLES:
        raise ConfigError(
            f"{path!r} is not a setting of {', '.join(_TABLES)}. A benchmark fixes its data and split, and its seeds"
            " have an option of their own"
        )
    if path in ("protocol", "protocol.name"):
        raise ConfigError(f"{path!r} cannot be overridden; choose the method with --protocol, or protocol= in Python")
    if path in ("learner", "learner.name"):
        raise ConfigError(f"{path!r} cannot be overridden, because a benchmark's model is a PyTorch module")
    if table == "protocol" and not isinstance(protocol, str | None):
        raise ConfigError(f"{path!r} can be overridden only for a protocol that is chosen by name; set it on yours")


def _build_named_plan(benchmark: Benchmark, protocol_name: str, changes: Mapping[str, Any]) -> Plan:
    """Return the plan of a registered protocol, with its published hyperparameters if it has any, and then ``changes``."""
    kind = registry.find("protocols", protocol_name)
    name = schema.display_name(kind)
    budget = {"rounds": benchmark.rounds, "cohort": benchmark.cohort, "evaluation": dict(benchmark.evaluation)}
    accepted = _select_accepted(kind, budget)
    if "rounds" not in accepted or "evaluation" not in accepted:
        raise ConfigError(f"a benchmark needs a horizontal algorithm that trains in rounds, which {name} is not")

    tables: dict[str, Any] = {
        "name": benchmark.name,
        "protocol": {"name": name, **accepted},
        "learner": {"name": "torch", **copy.deepcopy(dict(benchmark.learner))},
        "preparation": dict(_AS_PUBLISHED),
    }

    # The sources use the plain mean. A privacy budget chooses stages of its own.
    has_budget = any(path.partition(".")[0].strip() == "privacy" for path in changes)
    if not has_budget:
        tables["aggregation"] = [{"name": "mean"}]

    overrides = []
    for path, value in {**benchmark.methods.get(name, Method()).settings, **changes}.items():
        is_inapplicable = (
            path == "protocol.cohort" and "cohort" not in accepted and value == benchmark.reduced.get(path)
        )
        if not is_inapplicable:
            overrides.append(Override(path, schema.write(value)))
    override_settings(tables, overrides, None)

    try:
        return parse(to_toml(tables), {})[0]
    except PlanError as error:  # its line numbers refer to a text that the user never sees
        mistakes = [re.sub(r"^line \d+: ", "", mistake) for mistake in error.mistakes]
        raise PlanError(mistakes, f"benchmark {benchmark.name}") from None


def _build_plan_of_choice(
    benchmark: Benchmark, protocol: MethodChoice | None, changes: Mapping[str, Any], reduced: bool
) -> Plan:
    """Return the plan of a protocol in any of the forms in which it can be chosen."""
    if isinstance(protocol, str):
        return _build_named_plan(benchmark, protocol, changes)

    plan = _build_named_plan(benchmark, benchmark.default_method, changes)
    if protocol is None:
        return plan

    budget = {name: getattr(plan.protocol, name) for name in ("rounds", "cohort", "evaluation")}

    if not isinstance(protocol, Protocol):
        if not callable(protocol):
            raise ConfigError(f"protocol must be a name, a protocol or a protocol's class, not {protocol!r}")
        return replace(plan, protocol=protocol(**_select_accepted(protocol, budget)))

    # A finished protocol keeps its own budget, unless the reduced form was asked for.
    if not reduced:
        del budget["rounds"], budget["cohort"]
    if get_field_values(protocol).get("evaluation") != Evaluation():
        del budget["evaluation"]

    settings = _select_accepted(type(protocol), budget)
    return replace(plan, protocol=replace(protocol, **settings) if settings else protocol)  # type: ignore[type-var]


def _select_accepted(function: Callable[..., Any], arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments that ``function`` takes."""
    parameters = get_signature(function).parameters
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    return {name: value for name, value in arguments.items() if takes_any or name in parameters}


def _name(protocol: Protocol) -> str:
    return schema.display_name(type(protocol))


def compare_with_published(benchmark: Benchmark, plan: Plan, reduced: bool) -> Experiment:
    """Return how ``plan`` relates to the published setting. With ``reduced``, the reduced form's settings are departures."""
    method = _name(plan.protocol)
    is_published = method in benchmark.methods and registry.find("protocols", method) is type(plan.protocol)
    reference = _build_named_plan(benchmark, method if is_published else benchmark.default_method, {})

    actual = _describe(plan)
    expected = _describe(reference)
    if not is_published:
        # The published method's hyperparameters say nothing about this one's, which are compared with their defaults.
        changed = _describe_part(plan.protocol, defaults=False)
        expected["protocol"] = {key: value for key, value in actual["protocol"].items() if key not in changed}
        expected["protocol"] |= {
            key: value for key, value in _describe_part(reference.protocol).items() if key in changed
        }
        expected["protocol"] |= {"rounds": benchmark.rounds, "cohort": benchmark.cohort}

    # A protocol need not have a setting for its budget, but its terms state it.
    terms = plan.protocol.terms()
    actual["protocol"] |= {"rounds": terms.rounds, "cohort": actual["protocol"].get("cohort", terms.cohort)}

    variations = []
    departures = list(benchmark.methods[method].departures) if is_published else []
    for path, value, published_value in _list_differences(actual, expected):
        is_reduction = reduced and path in benchmark.reduced and value == benchmark.reduced[path]
        if path in _WITHOUT_EFFECT:
            continue
        if path == "learner.steps" and published_value is None:
            departures.append(f"{path} is {value} instead of whole epochs")
        elif path in _BUDGET_AND_MODEL or is_reduction:
            departures.append(f"{path} is {_format(value)} instead of {_format(published_value)}")
        else:
            variations.append(f"{path} = {_format(value)}")

    published = benchmark.methods[method].published if is_published and not variations else {}
    has_published_model = actual["learner"]["model"] == expected["learner"]["model"]
    return Experiment(plan, method, tuple(variations), tuple(departures), published, has_published_model)


def _describe(plan: Plan) -> dict[str, Any]:
    """Return the parts of a plan as tables of all their settings."""
    return {
        "protocol": _describe_part(plan.protocol),
        "learner": _describe_part(plan.learner),
        "aggregation": [_describe_part(stage, defaults=False) for stage in stages(plan.aggregation)],
    }


def _describe_part(part: object, *, defaults: bool = True) -> dict[str, Any]:
    table = schema.write(part, defaults)
    return table if isinstance(table, dict) else {"name": table}


def _list_differences(
    actual: Mapping[str, Any], expected: Mapping[str, Any], prefix: str = ""
) -> Iterator[tuple[str, Any, Any]]:
    """Yield the dotted path and both values of each setting of ``actual`` that differs from ``expected``."""
    for key, value in actual.items():
        other = expected.get(key)
        if isinstance(value, Mapping) and isinstance(other, Mapping):
            yield from _list_differences(value, other, f"{prefix}{key}.")
        elif value != other:
            yield f"{prefix}{key}", value, other


def _format(value: Any) -> str:
    if value is None:
        return "unset"
    if isinstance(value, str):
        return value.removeprefix("hansa.benchmarks.models:") or "unset"
    return inline(value)
