"""Baselines for a federated model: centralized training, local-only training and, in vertical FL, the guest alone."""

from __future__ import annotations

import shutil
import typing
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import runtime_checkable

import numpy as np

from hansa.core.examples import Examples, LocalData, Shard, attach_site, weights_of
from hansa.core.learner import LocalWork, uses_dp_sgd
from hansa.core.params import Params
from hansa.core.protocol import Protocol
from hansa.core.rng import Key
from hansa.data import Columns, Dataset, FederatedData
from hansa.data.lazy.parties import LocalParties, pool_local
from hansa.errors import ConfigError
from hansa.learners.metrics import split_count, values
from hansa.plan import Plan
from hansa.simulation.run import Run
from hansa.simulation.settings import Simulation
from hansa.simulation.sites import SitedData, open_sites

MAX_LOCAL_BASELINES = 10
"""The maximum number of local-only models. Their parties are evenly spaced over the roster."""


@runtime_checkable
class TrainsAlone(typing.Protocol):
    """A protocol whose model cannot be trained by a learner alone, so its baselines are single-party runs."""

    def alone(self) -> Protocol:
        """Return the protocol with which a single party that holds all rows trains the model."""
        ...


def baselines(
    plan: Plan,
    data: FederatedData,
    initial: Params,
    train: Callable[[Examples], Mapping[str, float]] | None = None,
    *,
    settings: Simulation | None = None,
) -> dict[str, Mapping[str, float]]:
    """Train centralized and local-only baselines with the plan's learner, calling ``fit`` once per round of the plan.

    Args:
        plan, data: the run's plan and data.
        initial: the run's initial model.
        train: trains on the given rows and returns metrics on the central test set; None uses the learner.
        settings: the simulation's settings, for a learner that launches programs.

    Returns:
        Metrics on the central test set. ``central`` is the model trained on the pooled rows; ``local only`` is the
        mean over up to ten models, each trained on one party's rows. Data that each party's own program reads cannot be
        pooled, so it has no ``central``, and each local model is evaluated by all parties.
    """
    key = Key.root(plan.seed).child("baselines")
    settings = settings or Simulation()
    n_local = min(MAX_LOCAL_BASELINES, len(data))
    indices = np.unique(np.linspace(0, len(data) - 1, n_local, dtype=np.int64)).tolist()

    if _is_read_by_programs(data):
        local_metrics = [
            _train_program_alone(plan, data, initial, index=index, key=key, settings=settings) for index in indices
        ]
        if not any(local_metrics):
            warnings.warn("the run has no baselines, because the parties' programs do not evaluate", stacklevel=2)
            return {}
        return {"local only": _average([(metrics, 1) for metrics in local_metrics])}

    test = _get_test_set(data)

    def train_and_evaluate(examples: Examples, baseline_key: Key) -> Mapping[str, float]:
        if train is not None:
            return train(examples)
        return _train_with_learner(plan, initial, Shard(examples, test), key=baseline_key, settings=settings)

    local_metrics = [train_and_evaluate(data.shard(index).train, key.child("alone", index)) for index in indices]
    central = train_and_evaluate(pool_examples(data), key.child("central"))
    local_only = {name: float(np.mean([metrics[name] for metrics in local_metrics])) for name in local_metrics[0]}
    return {"central": central, "local only": local_only}


def _train_with_learner(
    plan: Plan, initial: Params, shard: Shard, key: Key, settings: Simulation
) -> Mapping[str, float]:
    """Train on a shard's training examples, and return the metrics on its test examples."""
    with open_sites(plan, settings, None, resume=False) as sites:  # each baseline keeps its own state
        site = None if sites is None else sites.make_site("baseline")
        train = shard.train if site is None else attach_site(shard, site).train
        params = _train_all_rounds(plan, initial, train, key)
        metrics = plan.learner.evaluate(params, shard.test if site is None else shard.test.at(site))

    scores, _ = split_count(metrics, shard.test)
    return values(scores)


def _is_read_by_programs(data: FederatedData) -> bool:
    return isinstance(data, LocalParties) and not getattr(data.shard(0).train, "has_loader", True)


def _train_program_alone(
    plan: Plan, data: FederatedData, initial: Params, index: int, key: Key, settings: Simulation
) -> Mapping[str, float]:
    """Train on one party's data, and return the metrics of all parties' evaluations, weighted by their examples."""
    rounds = _count_rounds(plan)
    with open_sites(plan, settings, None, resume=False) as sites:
        parties = data if sites is None else SitedData(data, sites)
        train = parties.shard(index).train
        params = _train_all_rounds(plan, initial, train, key.child("alone", index))

        evaluations = []
        for evaluator in range(len(data)):
            test = parties.shard(evaluator).test
            if train.site and test.site:
                # The model includes its local tensors, which are in the trainer's site folder.
                trainer_folder = train.site.folder
                if test.site.folder != trainer_folder and trainer_folder.exists():
                    shutil.copytree(trainer_folder, test.site.folder)
            if len(test):
                evaluations.append(split_count(plan.learner.evaluate(params, test.after_round(rounds)), test))

    return values(_average(evaluations))


def _average(evaluations: Sequence[tuple[Mapping[str, float], int]]) -> dict[str, float]:
    """Return each metric's weighted mean over the evaluations that report it."""
    reports: dict[str, list[tuple[float, int]]] = {}
    for metrics, weight in evaluations:
        if weight:
            for name in metrics:
                reports.setdefault(name, []).append((metrics[name], weight))

    means = {}
    for name, pairs in reports.items():
        weighted_sum = sum(value * weight for value, weight in pairs)
        means[name] = weighted_sum / sum(weight for _, weight in pairs)
    return means


def check_baselines(data: FederatedData) -> None:
    """Check before the run that lazy data has a test set.

    Raises:
        ConfigError: it has none.
    """
    if isinstance(data, LocalParties) and not _is_read_by_programs(data) and not len(_get_test_set(data)):
        raise ConfigError("[simulation] baselines need test data, but no party has any; remove baselines")


def _get_test_set(data: FederatedData) -> Examples:
    if isinstance(data, LocalParties) and not len(data.central_test):
        return pool_local([data.shard(index).test for index in range(len(data))], train=False)
    return data.central_test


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


def get_test_metrics(run: Run) -> dict[str, float]:
    """Return a run's test metrics, without their ``test_`` prefix.

    Raises:
        RunError: the run failed.
    """
    metrics = run.raise_if_failed().metrics.items()
    return {name.removeprefix("test_"): value for name, value in metrics if name.startswith("test_")}


def pool_examples(data: FederatedData) -> Examples:
    """Pool the training examples of all parties."""
    shards = [data.shard(index).train for index in range(len(data))]
    if isinstance(shards[0], LocalData):
        return pool_local(shards, train=True)

    # If all shards are row selections of the same two arrays, the pool is one too, and nothing is copied.
    bases = {(id(shard.base[0]), id(shard.base[1])) for shard in shards}
    are_selections = len(bases) == 1 and all(shard.rows is not None for shard in shards)
    weights = weights_of(shards)
    if weights is None and are_selections:
        x, y = shards[0].base
        return Examples(x, y, np.concatenate([shard.rows for shard in shards if shard.rows is not None]))

    x = np.concatenate([shard.x for shard in shards])
    y = np.concatenate([shard.y for shard in shards])
    return Examples(x, y, weights=weights)


def _count_rounds(plan: Plan) -> int:
    """Return the plan's number of rounds, or 1 if its protocol states none."""
    return plan.protocol.terms().rounds or 1


def _train_all_rounds(plan: Plan, initial: Params, examples: Examples, key: Key) -> Params:
    """Return the model after one call of the learner's ``fit`` for each round of the plan."""
    params = initial
    for round in range(1, _count_rounds(plan) + 1):
        params = _train_round(plan, params, examples, round, key)
    return params


def _train_round(plan: Plan, params: Params, examples: Examples, round: int, key: Key) -> Params:
    fit_key = key.child("fit", round)
    if uses_dp_sgd(plan.learner):
        fit_key = Key.of_secret(fit_key.digest)
    update = plan.learner.fit(params, examples, LocalWork(round=round, statistics=True), fit_key)
    return params + update.delta.array
