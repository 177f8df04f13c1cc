"""The check, before a simulation, that each of its settings takes effect."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Mapping
from typing import Final

import numpy as np

from hansa.core.capabilities import get_capabilities, get_learner_facts, get_stage_facts
from hansa.core.examples import LocalData
from hansa.core.introspection import implements
from hansa.core.learner.optional import SupportsTargetScaling
from hansa.core.model.scaling import FLEET_SCALING_REMEDY, UNSCALED
from hansa.core.pipeline import stages
from hansa.core.pipeline_typing import list_accuracy_warnings
from hansa.core.protocol import Protocol, get_protocol_facts
from hansa.core.study import explain_unapplied, find_study_problems, list_unapplied, restrict_study
from hansa.data import Columns, FederatedData
from hansa.data.federated import Packed
from hansa.data.forms import check_options, check_support
from hansa.data.site.bends import choose_bends
from hansa.data.site.feature_scales import MAX_TABLE_MAGNITUDE, estimate_magnitudes, require_scaled_features
from hansa.data.site.preparation import review_vertical_data
from hansa.errors import ConfigError, DataError
from hansa.plan import DataSpec, Plan
from hansa.plan.bad_class import check_bad_class
from hansa.plan.bends import has_bends, list_bend_warnings
from hansa.plan.preparation import NON_NEGATIVE, can_bound_predictions, prepares_examples
from hansa.plan.queries import list_query_criteria, only_queries
from hansa.simulation.equal_rows import list_equal_row_warnings
from hansa.simulation.loader_settings import list_loader_warnings
from hansa.simulation.settings import Simulation

_MAX_MAGNITUDE: Final = 1e3
"""The mean absolute value of a feature above which gradient descent is likely to lose accuracy."""
_MAX_CHECKED_PARTIES: Final = 100
_SIMULATED_BINDING: Final = (
    'In a simulation, a binding is a table [data.sites.NAME] of the plan; give every site one, with path = "FILE".'
)


def check_settings(plan: Plan, role_data: Mapping[str, FederatedData], settings: Simulation, size: int) -> None:
    """Warn of each setting that is unused but harmless, and of stages that lose accuracy on ``size`` parameters.

    Raises:
        ConfigError: a setting that changes the result would be ignored.
    """
    if settings.baselines and len(role_data) == 1 and "learner" not in plan.protocol.uses:
        raise ConfigError("[simulation] baselines need a model, but this plan trains none; remove baselines")
    if settings.baselines and plan.protocol.builds_model:
        raise ConfigError(
            "[simulation] baselines need the initial model and the number of rounds, which only this plan's server code"
            " knows; remove baselines"
        )

    sources = [name for name in ("public", "server") if getattr(settings, name)]
    texts = check_bad_class(plan)
    for data in role_data.values():
        texts += _compare_sites(plan, data)
        texts += check_support(plan, data)
    if settings.baseline_parties and not settings.baselines:
        texts.append("[simulation] baseline_parties has no effect without baselines = true")
    texts += check_options(plan, sources)
    texts += list_accuracy_warnings(plan.aggregation)
    texts += list_size_warnings(plan, size)
    for data in role_data.values():
        require_scaled_features(plan, data)
        texts += _list_scale_warnings(plan, data)
        texts += list_equal_row_warnings(plan, data)
        if has_bends(plan) and not choose_bends(plan, data.recipe):
            texts.append(
                "[preparation] bends has no effect, because no feature is a standardized number with over two values"
            )
    texts += list_bend_warnings(plan)
    if plan.preparation.get(NON_NEGATIVE) and not can_bound_predictions(plan.learner):
        texts.append(
            "[preparation] non_negative has no effect, because only boosted_trees, linear and mlp support it; remove it"
        )
    texts += _check_role_settings(plan)
    texts += _check_vertical_study(plan, role_data)
    texts += list_codebook_warnings(plan, role_data)
    for data in role_data.values():
        texts += _list_study_warnings(plan, data)
        texts += review_vertical_data(plan, data)

    for text in dict.fromkeys(texts):
        warnings.warn(text, stacklevel=3)


def _compare_sites(plan: Plan, data: FederatedData) -> list[str]:
    """Return a warning on each difference between sites that have their own tables. The parts of one table have none.

    Raises:
        DataError: the codes of the outcome disagree, and the plan does not allow that.
    """
    differences = data.origin.differences
    if differences is None or not prepares_examples(plan.protocol):
        return []

    if differences.outcome and plan.require_same_classes:
        raise DataError("\n".join([*differences.outcome, _SIMULATED_BINDING]))
    return [*differences.outcome, *differences.columns]


def check_loaders(plan: Plan, data: object) -> None:
    """Warn of each batch size or loader setting that will not apply to ``data``, as the user passed it."""
    for part in data.values() if isinstance(data, Mapping) else [data]:
        for text in list_loader_warnings(plan, part):
            warnings.warn(text, stacklevel=3)


def list_size_warnings(plan: Plan, size: int) -> list[str]:
    """Return the warnings of each stage that finds a model of ``size`` parameters too small."""
    sends_model_updates = plan.protocol.contributes == Protocol.contributes
    if not size or not sends_model_updates:
        return []

    texts: list[str] = []
    for stage in stages(plan.aggregation):
        warn_of_size = get_stage_facts(stage).warn_of_size
        if warn_of_size is not None:
            texts += warn_of_size(size)
    return texts


def _list_scale_warnings(plan: Plan, data: FederatedData) -> list[str]:
    """Warn of a column in a unit, such as yen or minutes, in which gradient descent cannot converge."""
    has_optimizer = "learner" in plan.protocol.uses and get_capabilities(plan.learner).optimizer is not None
    if not (has_optimizer and isinstance(data, Packed) and data.features and data.x.dtype.kind == "f"):
        return []

    request = plan.protocol.scaling_request
    is_table = "reading" in data.recipe
    is_agreed = is_table and request.standardizes
    magnitudes = {}
    if not is_agreed:
        by_feature = zip(data.features, estimate_magnitudes(data.x), strict=False)
        magnitudes = {f"the column '{name}'": float(np.mean(magnitude)) for name, magnitude in by_feature}

    has_scaled_target = request.target != UNSCALED or (is_agreed and implements(plan.learner, SupportsTargetScaling))
    is_amount = not (data.classes or plan.targets) and get_learner_facts(plan.learner).loss != "survival"
    if is_table and is_amount and not has_scaled_target:
        magnitudes["the target"] = float(estimate_magnitudes(data.y).mean())

    name = max(magnitudes, key=magnitudes.__getitem__, default="")
    if not name or magnitudes[name] <= (MAX_TABLE_MAGNITUDE if is_table else _MAX_MAGNITUDE):
        return []

    if plan.protocol.terms().has_devices and name != "the target":
        remedy = FLEET_SCALING_REMEDY
    elif not is_table:
        remedy = "set standardize=party"
    elif name == "the target":
        remedy = "predict a variable that divides it by its usual size"
    else:
        remedy = "the sites of this plan do not agree on scales, so give it a mean and a std in the codebook"
    return [f"gradient descent can lose much accuracy, because {name} has values near {magnitudes[name]:.1g}; {remedy}"]


def _check_role_settings(plan: Plan) -> list[str]:
    """Check the settings of ``[data]`` that describe a horizontal partition, if the table names its sources by role."""
    spec = plan.data
    if spec is None or not spec.roles:
        return []

    # The test fraction has no effect here, which is harmless if it is the default or agrees with the protocol's.
    protocol_test = get_protocol_facts(plan.protocol).vertical.test_fraction
    if protocol_test is not None and spec.test not in (DataSpec.test, protocol_test):
        raise ConfigError(
            f"the protocol {type(plan.protocol).__name__} does not support [data] test, because it splits the"
            f" intersection itself; move test = {spec.test} to [protocol]"
        )

    return [
        f"[data] {name} is not used, because roles names the sites; remove it"
        for name in ("partition", "parties")
        if getattr(spec, name) is not None
    ]


def _check_vertical_study(plan: Plan, role_data: Mapping[str, FederatedData]) -> list[str]:
    """Do as :func:`_list_study_warnings` does, for the definitions that each party of a vertical plan applies.

    Raises:
        DataError: no party applies one, which a hub checks too.
    """
    tables = {
        name: data.table(party).raw.find_table()
        for data in role_data.values()
        if plan.study.is_vertical and isinstance(data, Columns)
        for party, name in enumerate(data.names)
    }
    unapplied = Counter(definition for table in tables.values() for definition in list_unapplied(plan.study, table))
    for definition, parties in unapplied.items():
        if parties == len(tables):
            raise DataError(explain_unapplied(definition))

    return [
        f"at site '{name}', {problem}"
        for name, table in tables.items()
        if table is not None
        for problem in find_study_problems(restrict_study(plan.study, table), table)
    ]


def _list_study_warnings(plan: Plan, data: FederatedData) -> list[str]:
    """Warn of the plan's criteria and variables that give NULL or never match, as a node warns its owner."""
    tables = data.origin.tables
    query_criteria = list_query_criteria(plan)
    if not (plan.study or query_criteria) or tables is None:
        return []

    # Parties that were drawn from one source are checked together, since a small party may lack a label by chance.
    if data.origin.raw.has_table and not data.origin.natural:
        return find_study_problems(plan.study, data.origin.raw.get_table(), query_criteria=query_criteria)

    texts = []
    for party in range(min(len(data), _MAX_CHECKED_PARTIES)):
        problems = find_study_problems(plan.study, tables(party), query_criteria=query_criteria)
        texts += [f"at site '{data.names[party]}', {problem}" for problem in problems]
    return texts


def list_codebook_warnings(plan: Plan, role_data: Mapping[str, FederatedData]) -> list[str]:
    """Warn of codebook entries that did not encode the data, as when it was loaded without the plan."""
    if not plan.codebook or only_queries(plan):
        return []

    applied = _find_applied_entries(role_data)
    for column, entry in plan.codebook.items():
        if column in applied and any(_differs(key, value, applied[column]) for key, value in entry.items()):
            text = (
                f"the data is not encoded by the plan's [codebook] entry '{column}'; load it through the plan's [data] table"
                " from a table source without a codebook of its own, or pass the same codebook to hs.data.load"
            )
            return [text]
    return []


def _find_applied_entries(role_data: Mapping[str, FederatedData]) -> dict[str, Mapping[str, object]]:
    """Return the codebook entry with which each column was read, which may be empty; no columns if any data is lazy."""
    # A recipe records how a table's columns were encoded. Vertically partitioned data has one for each party.
    recipes = []
    for data in role_data.values():
        if isinstance(data.example, LocalData):
            return {}
        if isinstance(data, Columns):
            recipes += [data.table(party).recipe for party in range(len(data))]
        else:
            recipes.append(data.recipe)

    applied: dict[str, Mapping[str, object]] = {}
    for recipe in recipes:
        codebook = recipe.get("reading", {}).get("codebook", {})
        for column in recipe.get("columns", ()):
            applied[column] = codebook.get(column, {})
    return applied


def _differs(key: str, value: object, applied: Mapping[str, object]) -> bool:
    """Return whether a setting of a plan's codebook entry differs from that of the entry that was ``applied``."""
    defaults = {"mean": 0, "deviation": 1}
    stored = applied.get(key, defaults.get(key))
    if isinstance(value, list | tuple) and isinstance(stored, list | tuple):
        if key == "range":  # the plan may write 18 for the stored 18.0
            return list(value) != list(stored)
        return list(map(str, value)) != list(map(str, stored))
    return key in ("categories", "mean", "deviation", "fill") and value != stored
