"""What privacy costs in accuracy: a rehearsal trains a private job's alternatives, and scores all models on the same rows."""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.core.assessment import Comparison
from hansa.data import FederatedData
from hansa.data.federated import Packed
from hansa.errors import ConfigError, DataError, HansaError
from hansa.learners.evaluation.model_scores import predict_scores
from hansa.learners.evaluation.paired import compare_pairs, pair_scores
from hansa.plan import Plan
from hansa.plan.without_dp import Alternatives
from hansa.reporting.privacy_cost import PrivacyCost
from hansa.simulation.baselines.trainers import describe_failure
from hansa.simulation.modified_data import TransformedData
from hansa.simulation.plan_data import MAX_SITES, load_data, prepare_data
from hansa.simulation.run import Run
from hansa.simulation.settings import Simulation

_MAX_WORK: Final = 2e9
_SITE_OVERHEAD: Final = 1e6
"""The most work that is repeated unasked, in rounds times cells of the table, and what a site adds to each round."""
_TOO_LARGE: Final = "so large a job is repeated only with --set simulation.baselines=true"
_INTERRUPTED: Final = PrivacyCost(obstacle="the run without DP was interrupted")


def share_noise_key(alternatives: Alternatives, plan: Plan) -> Alternatives:
    """Give the other private plan this run's secret, so that it adopts the same codebook. Its model is never released."""
    if alternatives.other_noise is None or not plan.noise_key:
        return alternatives

    other_noise = dataclasses.replace(alternatives.other_noise, noise_key=plan.noise_key)
    return dataclasses.replace(alternatives, other_noise=other_noise)


def measure_privacy_cost(
    alternatives: Alternatives, settings: Simulation, simulate: Callable[..., Run], run: Run, data: FederatedData
) -> PrivacyCost | None:
    """Compare a completed private run with its alternatives; None unless its ``data`` are the tables of a few honest sites."""
    is_table = bool(data.origin.study.options) and data.origin.tables is not None
    if not is_table or len(data) > MAX_SITES or settings.attacks:
        return None
    if not any(len(data.shard(site).test) for site in range(len(data))):
        return PrivacyCost(obstacle="the sites hold out no rows; set test = 0.2 in [data]")

    work_per_round = int(data.sizes.sum()) * len(data.features) + len(data) * _SITE_OVERHEAD
    work = work_per_round * (run.plan.protocol.terms().rounds or 1)
    if work > _MAX_WORK and not settings.baselines:
        return PrivacyCost(obstacle=_TOO_LARGE)

    repeat_settings = Simulation(
        workers=settings.workers, backend=settings.backend, threads=settings.threads, emulate_secure_sums=True
    )
    train = partial(simulate, seed=run.plan.seed, settings=repeat_settings, progress=False)

    cost = _compare_without_dp(alternatives, train, run, data)
    if cost.obstacle or alternatives.other_noise is None:
        return cost
    if 2 * work > _MAX_WORK and not settings.baselines:
        return replace(cost, obstacle=_TOO_LARGE)
    return _add_other_noise(cost, alternatives.other_noise, train, run, data)


def _compare_without_dp(
    alternatives: Alternatives, train: Callable[..., Run], run: Run, data: FederatedData
) -> PrivacyCost:
    """Return the scores of the private run and of the job without DP."""
    plain_plan = alternatives.plain
    try:
        with warnings.catch_warnings(action="ignore"):  # they would concern a plan that the user has not written
            own_data = _read_with_same_split(plain_plan, data)
            plain_data = TransformedData(data, lambda _, rows: rows) if own_data is None else own_data
            plain_run = train(plain_plan, plain_data)

        if plain_run.status == "interrupted":
            return _INTERRUPTED
        comparison = _compare(run, data, plain_run.raise_if_failed(), plain_data)
    except KeyboardInterrupt:  # the private run is complete, and must not lose its results
        return _INTERRUPTED
    except HansaError as error:
        return PrivacyCost(obstacle=f"the comparison with a run without DP failed: {describe_failure(error)}")

    return PrivacyCost(
        private=comparison.federated,
        plain=comparison.alone,
        interval=comparison.interval,
        has_codebook=bool(plain_plan.codebook),
        shares_encoding=own_data is None,
        starter_model=alternatives.starter_model,
        noise=alternatives.noise,
    )


def _add_other_noise(
    cost: PrivacyCost, other_plan: Plan, train: Callable[..., Run], run: Run, data: FederatedData
) -> PrivacyCost:
    """Return ``cost`` with the score of the plan that has the other kind of noise. A failure leaves it the first two."""
    interrupted = replace(cost, obstacle="its run was interrupted")
    try:
        with warnings.catch_warnings(action="ignore"):
            other_run = train(other_plan, data)

        if other_run.status == "interrupted":
            return interrupted
        other_run.raise_if_failed()

        # The model is scored on the private run's examples, so it must have adopted the codebook that encodes them.
        if other_run.plan.codebook != run.plan.codebook:
            return replace(cost, obstacle="its run encodes the columns differently")
        comparison = _compare(run, data, other_run, data)
    except KeyboardInterrupt:
        return interrupted
    except ConfigError:  # these sites cannot have that noise, for example because they are too few
        return cost
    except HansaError as error:
        return replace(cost, obstacle=f"its run failed: {describe_failure(error)}")

    return replace(cost, other_noise=comparison.alone)


def _read_with_same_split(plain_plan: Plan, private: FederatedData) -> Packed | None:
    """Return the data as the plan without DP encodes it, with the private run's test rows; None if it reads other rows.

    The encoding belongs to the cost, because a private run can lose rare levels and has only public scales. DP also draws a
    split of its own, which is why the split is transferred.
    """
    plain = None
    with suppress(HansaError):  # DP tolerates cells that contradict the codebook, which another plan rejects
        plain = prepare_data(plain_plan, load_data(plain_plan))
    if not isinstance(plain, Packed) or not isinstance(private, Packed):
        return None
    if not np.array_equal(plain.offsets, private.offsets) or set(plain.classes) != set(private.classes):
        return None

    # Both arrays keep the order of the tables, but either may have unused rows between two sites.
    ranks = np.argsort(np.argsort(private.rows))
    rows = np.sort(plain.rows)[ranks]

    targets = plain.y[rows]
    if plain.classes:
        targets = np.array([private.classes.index(name) for name in plain.classes])[targets.astype(np.intp)]
    if not np.allclose(targets, private.y[private.rows]):
        return None

    return plain.with_changes(rows=rows, train=private.train, central=None)


def _compare(run: Run, data: FederatedData, plain_run: Run, plain_data: FederatedData) -> Comparison:
    """Score both models on the sites' held-out rows. The second model takes the place of training alone."""
    if run.params is None or plain_run.params is None:
        raise DataError("both runs must train one global model")

    pairs = []
    for site in range(len(data)):
        test = data.shard(site).test.drop_zero_weights()
        if not len(test):
            continue

        plain_test = plain_data.shard(site).test.drop_zero_weights()
        private = predict_scores(run.plan.learner, run.params, test)
        plain = predict_scores(plain_run.plan.learner, plain_run.params, plain_test)
        if private is None or plain is None or private[1].shape != plain[1].shape:
            raise DataError("the two models have no comparable scores")

        layout, scores = private
        _, plain_scores = plain
        if data.classes != plain_data.classes:
            plain_scores = plain_scores[:, [plain_data.classes.index(name) for name in data.classes]]
        pairs.append(pair_scores(layout, scores, plain_scores, test))

    return compare_pairs(pairs, "parties")
