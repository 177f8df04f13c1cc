"""Baselines for a federated model: local-only training and pooled training.

Every model is scored in two ways. The scores on each party's own test rows show whether that party gains, and become
``Run.gains``. The scores on the central test set, which usually pools all parties' test rows, become ``Run.baselines``.
:mod:`hansa.learners.training.local_models` explains how a local model is trained. The pooled model chooses its number of
rounds in the same way, up to the plan's. These cases differ:

- A party trains for the plan's rounds without validation if it has fewer than 10 training rows, if its data is read
  lazily, or if its own code chooses the rows to evaluate.
- Trees and the user's own training code never exceed the plan's rounds. Local trees take their bins from the party's rows.
- A script that calls ``make_private`` keeps its DP-SGD. Data that the parties' programs read themselves is not pooled.
- After a warm start, the local models begin with the earlier model too, so the gains are those of the further rounds.

A local model meets other parties' rows in the central test set, so it can score badly there although its own party is
better off with it.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, final

import numpy as np
from msgspec import structs

from hansa.artifacts.gains import Gains
from hansa.artifacts.gains.party_scores import count_parties
from hansa.artifacts.gains.stored import compare_models
from hansa.core.assessment import Assessment, Comparison
from hansa.core.capabilities import get_capabilities
from hansa.core.chat_scores import ChatComparison
from hansa.core.examples import Examples, LocalData, weights_of
from hansa.core.learner import BatchLearner, uses_dp_sgd
from hansa.core.params import Params
from hansa.core.protocol import get_protocol_facts
from hansa.core.rng import Key
from hansa.core.services import Service
from hansa.core.site import uses_site
from hansa.data import FederatedData
from hansa.data.lazy.parties import LocalParties, pool_local
from hansa.errors import ConfigError
from hansa.learners.evaluation.paired import PairedScores, compare_pairs
from hansa.learners.metrics import own_metrics
from hansa.learners.training.local_models import (
    MIN_ROWS_TO_VALIDATE,
    VALIDATION_FRACTION,
    TrainsAlone,
    remove_dp_sgd,
)
from hansa.plan import Plan
from hansa.simulation.baselines.federated_scores import score_beside_global, score_federation
from hansa.simulation.baselines.trainers import (
    BaselineTrainer,
    LearnerBaselines,
    ProtocolBaselines,
    SimulateAlone,
    Trained,
    average_metrics,
    describe_failure,
    is_read_by_programs,
)
from hansa.simulation.run import Run
from hansa.simulation.settings import Simulation

COMPARE_CHATS: Final[Service[Callable[..., ChatComparison | None]]] = Service("hansa.simulation.baselines.chats")
"""Scores a language model and its baselines, given the arguments of that module's ``ChatBaselines``."""

_AUC_ROUNDING: Final = 0.0005
"""A summary prints three decimals, so a smaller difference between two AUCs needs no explanation."""

MAX_LOCAL_BASELINES: Final = 10
"""The maximum number of local models that are also evaluated on the central test set."""

_MIN_PARTIES: Final = 10
_MAX_PARTIES: Final = 1000
_MAX_UNBATCHED_PARTIES: Final = 50
"""The most parties that get a local model by default if each needs a run of its own, a program or a data loader."""
_WORK_BUDGET: Final = 2e10
"""The work that counts as cheap, in parameters times rows that pass through training."""
_CALL_OVERHEAD: Final = 1e7
_PARTY_OVERHEAD: Final = 1e5
"""What a call of the learner, and each party in it, cost at least in the same unit."""
_MAX_SCANNED_PARTIES: Final = 10_000
"""The number of parties without test rows after which the search for parties to compare ends."""

_NO_TEST_ROWS: Final = (
    "The sites have no test rows of their own, so it is unknown whether any of them gains. To hold some out, set"
    " test = 0.2 in [data], or pass test=0.2 when you partition the data."
)
_NO_TRAINING_ROWS: Final = "No site has both training and test rows, so none can be compared with training alone."


@final
@dataclass(frozen=True)
class Baselines:
    """The results of a run's baselines.

    Args:
        central: each baseline's metrics on the central test set, by the names that ``Run.baselines`` has.
        gains: the comparison on each party's own test rows.
        chat_scores: what a language model on chats has in place of both.
    """

    central: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    gains: Gains | None = None
    chat_scores: ChatComparison | None = None


def train_baselines(
    run: Run,
    data: FederatedData,
    initial: Params,
    settings: Simulation,
    *,
    sited_data: FederatedData,
    simulate_alone: SimulateAlone,
    on_progress: Callable[[int, int, str], None],
) -> Baselines:
    """Train the local models and the pooled model of a completed run, and compare them with its own.

    Args:
        run, data, settings: the run, with its data and settings.
        initial: the run's initial model.
        sited_data: the data with the sites in which the run's parties keep their state.
        simulate_alone: simulates a plan, for a protocol that trains its own baselines.
        on_progress: receives the number of models that are trained, their total, and a description of the current training.
    """
    plan = run.plan
    limit = settings.baseline_parties or _count_affordable_parties(plan, data, initial)
    compared, selection_notes = _select_parties(plan, data, limit)

    # Without test rows at the parties, local models are still needed for the central test set.
    parties = compared or spread_evenly(np.flatnonzero(data.sizes).tolist())
    has_pooled = not is_read_by_programs(data)
    n_models = len(parties) + has_pooled
    local: dict[int, Trained] = {}
    pairs: list[PairedScores] = []

    def show_progress(step: str) -> None:
        models = "local models" if len(local) < len(parties) else "pooled model"
        on_progress(len(local), n_models, f"{models}: {step}")

    trainer: BaselineTrainer
    if isinstance(plan.protocol, TrainsAlone):
        last_round = max(record.round for record in run.history)
        assert run.params is not None, "a completed run of such a protocol has a model"
        trainer = ProtocolBaselines(plan, data, get_test_set(data), run.params, last_round, simulate_alone)
    else:
        trainer = LearnerBaselines(plan, data, get_test_set(data), initial, settings, show_progress)

    show_progress("training")
    for index, trained in trainer.train_local(parties, tested_centrally=spread_evenly(parties)):
        pair = score_beside_global(run, data, index, trained.params)
        if pair is not None:
            pairs.append(pair)

        local[index] = replace(trained, params=None)  # a thousand models may not fit into memory
        if len(local) < n_models:
            show_progress("training")

    central = {}
    pooled = None
    if has_pooled:
        pooled = trainer.train_pooled(pool_examples(data), compared)
        if pooled.central:
            central["central"] = pooled.central
    on_progress(n_models, n_models, "")

    local_only = average_metrics([(trained.central, 1) for trained in local.values()])
    if local_only:
        central["local only"] = local_only
    elif not has_pooled:
        warnings.warn("the run has no baselines, because the sites' programs do not evaluate", stacklevel=2)

    if not compared:
        return Baselines(central, Gains(notes=selection_notes))
    return Baselines(central, _compare(run, sited_data, data, local, pooled, pairs, selection_notes))


def _count_affordable_parties(plan: Plan, data: FederatedData, initial: Params) -> int:
    """Return how many parties get a local model by default.

    It is as many as are cheap to train, and at least as many as train in a round of the run. The cost is estimated and not
    timed, so that the result does not depend on the machine.
    """
    terms = plan.protocol.final_training.terms()
    learner = plan.learner
    at_least = max(_MIN_PARTIES, terms.cohort or len(data))
    if isinstance(plan.protocol, TrainsAlone):
        return _MAX_UNBATCHED_PARTIES
    if isinstance(data, LocalParties) or uses_site(learner):
        return min(at_least, _MAX_UNBATCHED_PARTIES)

    parties_per_call = 1
    if isinstance(learner, BatchLearner):
        parties_per_call = learner.clients_per_batch(initial)

    overhead = max(_PARTY_OVERHEAD, _CALL_OVERHEAD / parties_per_call)
    epochs = get_capabilities(learner).get_setting("epochs") or 1
    work_per_round = overhead + epochs * float(data.sizes.mean()) * initial.size
    affordable = math.floor(_WORK_BUDGET / ((terms.rounds or 1) * work_per_round))
    return min(max(at_least, affordable), _MAX_PARTIES)


def _select_parties(plan: Plan, data: FederatedData, limit: int) -> tuple[list[int], tuple[str, ...]]:
    """Return a seeded sample of the parties that have training and test rows, and notes on those that are not in it."""
    order = Key.root(plan.seed).child("baselines").child("parties").permutation(len(data))
    selected: list[int] = []
    n_without_test = 0
    n_without_train = 0
    for index in map(int, order):
        if len(selected) == limit or n_without_test == _MAX_SCANNED_PARTIES:
            break

        shard = data.shard(index)
        if not shard.test.total:
            n_without_test += 1
        elif not shard.train.total:
            n_without_train += 1
        else:
            selected.append(index)

    if not selected:
        return [], (_NO_TRAINING_ROWS if n_without_train else _NO_TEST_ROWS,)

    is_sample = len(selected) + n_without_test + n_without_train < len(data)
    if is_sample:
        note = (
            f"The comparison covers a seeded random sample of {len(selected):,} of the {len(data):,} sites, drawn from those"
            " with training and test rows. Set baseline_parties in [simulation] to change its size."
        )
        return sorted(selected), (note,)

    notes = []
    if n_without_test:
        notes.append(f"The comparison leaves out {count_parties(n_without_test)} without test rows.")
    if n_without_train:
        notes.append(f"The comparison leaves out {count_parties(n_without_train)} without training rows.")
    return sorted(selected), tuple(notes)


def spread_evenly(parties: Sequence[int], limit: int = MAX_LOCAL_BASELINES) -> list[int]:
    """Return up to ``limit`` evenly spaced parties."""
    positions = np.linspace(0, len(parties) - 1, min(limit, len(parties)), dtype=np.int64)
    return [parties[position] for position in positions.tolist()]


def _compare(
    run: Run,
    sited_data: FederatedData,
    data: FederatedData,
    local: Mapping[int, Trained],
    pooled: Trained | None,
    pairs: Sequence[PairedScores],
    selection_notes: Sequence[str],
) -> Gains:
    """Score the run's own models at the parties that have a local one, and compare all models."""
    notes = list(selection_notes)
    failures = {index: trained.failure for index, trained in local.items() if trained.failure}
    if failures:
        first = min(failures)
        notes.append(
            f"The comparison leaves out {count_parties(len(failures))} that cannot train alone, such as {data.names[first]}:"
            f" {failures[first]}."
        )
    if pooled is not None and pooled.failure:
        notes.append(f"The pooled model could not be trained: {pooled.failure}.")

    evaluated = [index for index in sorted(local) if local[index].by_party.get(index)]
    if not evaluated:
        return Gains(notes=("No site has scores of a local model on its own test rows.", *notes))

    if get_protocol_facts(run.plan.protocol).model_inputs:
        return Gains(
            notes=("The sites cannot be compared, because this protocol splits their models between learners.",)
        )

    try:
        federation = score_federation(run, sited_data, evaluated)
    except Exception as error:  # the run is complete, and must not lose its results
        reason = describe_failure(error)
        return Gains(notes=(f"The plan's learner cannot score the run's model on the sites' own test rows: {reason}.",))
    if not federation.parties:
        return Gains(notes=("The run gives the sites no model that they could compare with their local one.",))

    local_scores = {index: local[index].by_party[index] for index in evaluated}
    models: dict[str, Mapping[int, Mapping[str, float]]] = {"local": local_scores, **federation.models}
    if pooled is not None and pooled.by_party:
        models["pooled"] = pooled.by_party

    by_name = {}
    for model, scores in models.items():
        by_name[model] = {data.names[index]: scores.get(index, {}) for index in federation.parties}

    notes += federation.notes
    if run.attack_effect is not None:
        notes.append("The comparison includes the corrupt sites. Local and pooled models train on unpoisoned rows.")
    notes += _describe_training(run.plan, data, [local[index] for index in federation.parties])
    gains = compare_models(by_name, own_metrics(run.plan.learner), notes)
    if not (pairs and federation.is_global):
        return gains

    overall = _adopt_headline(compare_pairs(pairs, "parties", within_sites=True), run.assessments)
    if run.plan.dp_unit:
        note = (
            "the simulation has scored these rows without noise, and a site alone trains without differential privacy"
        )
        overall = structs.replace(overall, notes=[*overall.notes, note])
    return replace(gains, overall=overall)


def _adopt_headline(comparison: Comparison, assessments: Sequence[Assessment]) -> Comparison:
    """Return the comparison with the run's own AUC of the same rows, which differs slightly because sites bin their scores."""
    exact = comparison.federated
    reported = next((each for each in assessments if each.source == "parties" and each.rows == exact.rows), None)
    if reported is None or reported.is_noised or "roc_auc" not in reported.metrics.keys() & exact.metrics.keys():
        return comparison
    if exact.by_label:  # the run's mean may be over other targets
        return comparison

    notes = list(comparison.notes)
    if exact.within_sites is None and abs(reported.metrics["roc_auc"] - exact.metrics["roc_auc"]) > _AUC_ROUNDING:
        notes.append(
            "the federated model's AUC is the run's approximate one, and the difference comes from the exact scores"
        )

    federated = structs.replace(exact, metrics=reported.metrics, interval=reported.interval)
    return structs.replace(comparison, federated=federated, notes=notes)


def _describe_training(plan: Plan, data: FederatedData, local: Sequence[Trained]) -> list[str]:
    """Return the notes on how the local models were trained."""
    if uses_dp_sgd(remove_dp_sgd(plan.learner)):
        notes = ["Local models use DP-SGD, which this learner cannot switch off. That understates training alone."]
    else:
        notes = ["Local and pooled models use the plan's learner and its settings, without DP noise or clipping."]

    chosen_rounds = [trained.rounds for trained in local if trained.is_validated]
    if chosen_rounds:
        notes.append(
            f"A site chose its number of rounds (median {np.median(chosen_rounds):g}) on {VALIDATION_FRACTION:.0%} of its"
            " training rows, and then trained on all of them."
        )

    fixed_rounds = [trained.rounds for trained in local if not trained.is_validated]
    if fixed_rounds:
        notes.append(
            f"{count_parties(len(fixed_rounds))} trained for all {fixed_rounds[0]:,} rounds and may have overfitted, because"
            f" validation needs at least {MIN_ROWS_TO_VALIDATE} training rows that Hansa can split."
        )

    if data.standardize == "global":
        notes.append("With standardize=global, local models too use the scale of all sites' training rows.")
    return notes


def check_baselines(data: FederatedData) -> None:
    """Check before the run that lazy data has a test set.

    Raises:
        ConfigError: it has none.
    """
    if isinstance(data, LocalParties) and not is_read_by_programs(data) and not len(get_test_set(data)):
        raise ConfigError("[simulation] baselines need test data, but no site has any; remove baselines")


def get_test_set(data: FederatedData) -> Examples:
    """Return the central test set; for lazy data that has none, the parties' test sets together."""
    if isinstance(data, LocalParties) and not is_read_by_programs(data) and not len(data.central_test):
        return pool_local([data.shard(index).test for index in range(len(data))], train=False)
    return data.central_test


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
