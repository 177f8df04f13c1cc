"""The validation of a plan against its data, which precedes a run and needs no part of the simulator itself."""

from __future__ import annotations

import math

from hansa.core.examples import LocalData, require_numbers
from hansa.core.initial_model import SupportsAddedLayers
from hansa.core.learner import check_weights, has_local_statistics, uses_dp_sgd
from hansa.core.model.scaling import fill_gaps
from hansa.core.params import Params
from hansa.core.pipeline_typing import check_size
from hansa.core.protocol import Protocol
from hansa.core.rng import Key
from hansa.core.terms import Terms
from hansa.data import FederatedData
from hansa.data.forms import check_support
from hansa.data.lazy.choice import check_lazy_data, check_plan_data
from hansa.data.lazy.parties import LocalParties
from hansa.errors import ConfigError, PlanError
from hansa.learners.metrics import of_numbers, values
from hansa.plan import Plan
from hansa.plan.queries import has_queries
from hansa.simulation.plan_data import check_query_data, complete_setup, prepare_data, require_stable_preprocessing
from hansa.simulation.unused_settings import list_codebook_warnings


def check(plan: Plan, data: FederatedData) -> Params:
    """Validate a plan against the data without training, and return the learner's initial parameters.

    The parameters are empty if the protocol uses no learner.

    Raises:
        ConfigError: the cohort exceeds the population, the model does not match the data, the run depends on a metric
            that it never computes, or its DP guarantee would not hold for this data.
    """
    plan = plan.for_parties(len(data))
    plan, data = complete_setup(plan, data)
    data = prepare_data(plan, data)
    if isinstance(data, LocalParties):
        check_plan_data(plan, data.example)

    _require_stable_encoding(plan, data)
    check_support(plan, data)
    terms = plan.protocol.terms()
    _check_population(terms, len(data))

    if "aggregation" in plan.protocol.uses:
        plan.aggregation.admit(data.names)  # raises if the stages cannot work with these parties
    for _, aggregation in plan.protocol.list_analyses(plan.aggregation):
        aggregation.admit(data.names)
    if has_queries(plan):
        check_query_data(plan, data)

    if "learner" not in plan.protocol.uses:
        return Params.of({})

    if isinstance(data.example, LocalData):
        check_lazy_data(plan, data.shard(0).train)  # the empty example does not show whether there is a loader
    check_weights(plan.learner, data.example)

    params = _init_params(plan, data)
    sends_model_updates = plan.protocol.contributes == Protocol.contributes  # the base class declares model updates
    if sends_model_updates:
        cohort = terms.target_contributions(data.names)
        check_size(plan.aggregation, params.layout.size, cohort, terms.timeout or math.inf)

    if not isinstance(data.example, LocalData):  # a trial evaluation would run the user's code on a whole test set
        _check_metrics(plan, data, params)
    return params


def _check_metrics(plan: Plan, data: FederatedData, params: Params) -> None:
    """Evaluate the initial model on a sample, and check that the learner computes the metrics that the protocol needs."""
    # DP-SGD skips invalid rows, so a real row must not make this check fail.
    sample = data.example.make_placeholder() if uses_dp_sgd(plan.learner) else data.example
    if plan.protocol.scaling_request.reads_rows:
        sample = fill_gaps(sample)
    metrics = values(plan.learner.evaluate(params, sample))
    is_regression = of_numbers(metrics)
    if is_regression:
        require_numbers(data.classes)

    local_statistics = has_local_statistics(plan.learner, params)

    def server_can_evaluate() -> bool:
        return not local_statistics and len(data.central_test) > 0

    plan.protocol.check(plan.learner, metrics, server_can_evaluate)


def _require_stable_encoding(plan: Plan, data: FederatedData) -> None:
    """Check the preprocessing under DP. The usual remedy is a codebook, so an error says if the plan's had no effect."""
    try:
        require_stable_preprocessing(plan, data)
    except ConfigError as error:
        unapplied = list_codebook_warnings(plan, {"": data})
        if not unapplied:
            raise
        raise ConfigError(f"{error}\nHowever, {unapplied[0]}") from None


def _check_population(terms: Terms, population: int) -> None:
    """Check that there are as many parties as the protocol needs."""
    if terms.min_parties <= population:
        return

    if terms.setting:
        message = (
            f"[protocol.{terms.setting}] the {terms.setting} of {terms.min_parties} is larger than the population of"
            f" {population} sites"
        )
    else:
        message = f"the plan needs {terms.min_parties} sites with data, but the population has {population}"
    raise PlanError([message])


def _init_params(plan: Plan, data: FederatedData) -> Params:
    """Return the learner's initial model, built at the first party if the learner adds layers there."""
    rng = Key.root(plan.seed).child("server/init")
    if isinstance(plan.learner, SupportsAddedLayers):
        params = plan.learner.init_at_party(rng, data.shard(0).train)
        if params is not None:
            return params
    return plan.learner.init(rng, fill_gaps(data.example) if plan.protocol.scaling_request.reads_rows else data.example)
