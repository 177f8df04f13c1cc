"""The client's side of federated distillation: distil from the last average, train, send logits on the public dataset.

The server starts the client's program with a :class:`Lesson`, the task of one round. After the last round, one more task
asks only for the metrics of the final model. Throughout the module, ``x`` is the features of the public dataset, and
``saved`` is the client's checkpoint from the last round in which it took part.

:mod:`hansa.distillation.server` has the server's side and the threat model.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from hansa.aggregation.dp.failures import conceal_failure
from hansa.aggregation.statistics.agreed_scaling import MomentsTask, ScalingAgreement
from hansa.aggregation.statistics.exact_sum import is_noisy
from hansa.core.learner import Learner, LocalWork, has_local_statistics, uses_dp_sgd
from hansa.core.message import Message
from hansa.core.model.scaling import fill_gaps
from hansa.core.params import Params
from hansa.core.party import Party, fit_key, get_initial_model
from hansa.core.protocol import NOTHING, Aggregation, Numbered, RoundContext, Withdraw
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.distillation.public_dataset import hash_dataset, load_public_dataset
from hansa.distillation.training import Distillation, apply_round_schedule, compute_logits, distil
from hansa.errors import DataError
from hansa.learners.evaluation.metric_checks import check_metrics, check_training_metrics
from hansa.learners.evaluation.metric_distribution import add_total_weight
from hansa.learners.evaluation.site_evaluation import SiteEvaluation, make_empty_evaluation, make_evaluation
from hansa.learners.evaluation.site_metrics import add_site_facts
from hansa.learners.evaluation.site_totals import add_open_totals, measure_totals
from hansa.learners.metrics import own_metrics, split_count

SCALING: Final = "scaling"


class Lesson(Numbered, frozen=True):
    """The server's task for a round.

    The task after the last round requests no logits: each client distils from the final average and evaluates its
    model.

    Args:
        classes: the number of classes.
        public: the digest of the public dataset.
        scores: the previous round's average logits, shape (n, classes); None in the first round.
        params: the global model, if the clients train one.
        seconds: the time left in the round.
        quorum: the minimum number of contributors.
        told: the hints that the aggregator's stages broadcast, and under :data:`SCALING` the scaling of the clients' own
            models, if they have one.
    """

    tag = "hansa.lesson/1"
    discloses = "the average logits on the public dataset, and the global model if there is one, to every party"

    classes: int
    public: bytes
    scores: Tensor | None = None
    params: Params | None = None
    seconds: float = 0.0
    quorum: int = 1
    told: dict[str, Tensor] = {}


class OwnModel(Message, frozen=True):
    """A client's checkpoint: its local model after a round. ``agreement`` identifies its run and attempt."""

    tag = "hansa.own-model/1"
    discloses = "nothing: it stays with the party"

    round: int
    params: Params
    agreement: bytes


@dataclass(frozen=True)
class Method:
    """The options that distinguish one distillation algorithm, shared by the server and the clients.

    Args:
        distillation: the settings of distillation.
        generated: the number of synthetic public examples; 0 if every machine holds the same public dataset.
        rounds: the number of rounds.
        has_global_model: whether clients train a global model and send their updates along with the logits. Otherwise
            each trains its own model.
        clients_distil: whether clients distil from the average logits.
        server_distils: whether the server's model does.
        learners: per-client overrides of the plan's learner.
        first_epochs: the epochs of a client's first local training; None for the learner's setting.
    """

    distillation: Distillation
    generated: int
    rounds: int = 1
    has_global_model: bool = False
    clients_distil: bool = False
    server_distils: bool = False
    learners: Mapping[str, Learner] = field(default_factory=dict)
    first_epochs: int | None = None


async def run_client(method: Method, agreement: ScalingAgreement, me: Party) -> None:
    """Run the client's program for one round, or for the agreement on scales before the first."""
    server, task = await me.recv((Lesson, MomentsTask), within=None)
    saved = me.saved if isinstance(me.saved, OwnModel) else None
    if isinstance(task, MomentsTask):
        await _send_moments_once(agreement, me, server, saved)
        return

    if saved is not None and saved.agreement == me.agreement and task.round <= saved.round:
        return  # already answered this round or a later one

    if saved is not None and saved.round == 0:  # it has only sent its moments
        saved = None

    try:
        await _handle_task(method, agreement.learner, agreement.aggregation, me, server, task, saved)
    except Exception as error:
        # Withdraw, so that the server does not wait for the timeout. The runtime keeps the traceback local.
        await me.send(server, Withdraw(task.round, type(error).__name__))
        raise


async def _send_moments_once(agreement: ScalingAgreement, me: Party, server: str, saved: OwnModel | None) -> None:
    """Contribute to the agreement on scaling. Two secure sums over different parties would reveal their difference."""
    if saved is None or (saved.round == 0 and saved.agreement != me.agreement):
        await me.save(OwnModel(0, Params.of({}), me.agreement))
        await agreement.contribute(me, server)


def _get_scaling(task: Lesson) -> bytes:
    return task.told[SCALING].array.tobytes() if SCALING in task.told else b""


async def _handle_task(
    method: Method,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    me: Party,
    server: str,
    task: Lesson,
    saved: OwnModel | None,
) -> None:
    """Train and contribute logits, or evaluate the model if the last round is over.

    Raises:
        DataError: the client's public dataset or number of classes differs from the server's, or it has no training
            data.
    """
    local_learner = method.learners.get(me.name, learner)
    x = load_public_dataset(me, method.generated, _get_scaling(task))
    if hash_dataset(x) != task.public:
        raise DataError(
            f"public dataset mismatch between '{me.name}' and the server; use the same data and read options on all machines"
        )

    # Under DP, an error must not show, so a failure within these blocks leaves the neutral answer in place.
    if task.round > method.rounds:
        examined = make_empty_evaluation(task.round)
        with conceal_failure(aggregation, me):
            examined = await _evaluate_final_model(
                method, local_learner, me, saved, task, x, is_private=is_noisy(aggregation)
            )
        await me.send(server, examined)
        return

    context = make_round_context(me, learner, task, len(x))
    update = Update(Tensor(np.zeros_like(context.params.flat)), 1.0, {})
    with conceal_failure(aggregation, me):
        update = await _compute_contribution(method, local_learner, me, saved, task, x)

    contribution = Update(update.delta.cast(context.params.flat.dtype), update.weight, update.scalars)
    await aggregation.contribute(me, server, context, contribution, NOTHING)


async def _evaluate_final_model(
    method: Method, learner: Learner, me: Party, saved: OwnModel | None, task: Lesson, x: Array, *, is_private: bool
) -> SiteEvaluation:
    """Learn from the last average, save the final model, and return its metrics on the local test set."""
    # Start from the global model if there is one, or else from the client's own; a client that never trained has none.
    params = task.params if saved is None or method.has_global_model else saved.params
    if saved is not None and method.clients_distil and uses_dp_sgd(learner):
        # The accountant charges one local training per round; the metrics would reveal an extra one.
        params, _ = await _distil_average(method, learner, me, saved, task, x)
    elif params is None or method.clients_distil:
        params, _ = await _train_round(method, learner, me, saved, task, x)

    await me.save(OwnModel(task.round, params, me.agreement))

    test = me.data.test
    metrics: dict[str, float] = {}
    examples = len(test)
    if test.total:
        metrics, examples = split_count(await me.compute(learner.evaluate, params, test), test)

    released, examples = check_metrics(
        me.data.output_checker, add_total_weight(metrics, test), test, examples, declared=own_metrics(learner)
    )
    totals = None if is_private else await measure_totals(me, learner, params, metrics)
    return add_open_totals(add_site_facts(make_evaluation(task.round, released, examples), me.data), totals)


async def _compute_contribution(
    method: Method, learner: Learner, me: Party, saved: OwnModel | None, task: Lesson, x: Array
) -> Update:
    """Train and save the local model; return its logits on ``x``, after the model update if there is a global model."""
    params, update = await _train_round(method, learner, me, saved, task, x)
    await me.save(OwnModel(task.round, params, me.agreement))
    logits = await me.compute(compute_logits, learner, params, x)
    if logits.shape[1] != task.classes:
        raise DataError(
            f"class count mismatch: the model of '{me.name}' has {logits.shape[1]} classes, but the run has "
            f"{task.classes}; set the number of classes on each learner"
        )

    delta = update.delta.array if method.has_global_model else np.zeros(0, logits.dtype)
    return Update(Tensor(_pack_contribution(delta, logits)), update.weight, update.scalars)


async def _train_round(
    method: Method, learner: Learner, me: Party, saved: OwnModel | None, task: Lesson, x: Array
) -> tuple[Params, Update]:
    """Distil, then train locally. Return the resulting model and the update from local training.

    Raises:
        DataError: the client has no training examples.
    """
    if not len(me.data.train):
        raise DataError(f"'{me.name}' has no training examples, so its logits would be uninformative")

    params, epochs = await _distil_average(method, learner, me, saved, task, x)
    work = LocalWork(task.round, epochs=epochs, statistics=has_local_statistics(learner, params))
    update = await me.compute(learner.fit, params, me.data.train, work, fit_key(me, learner, task.round))
    update = check_training_metrics(me.data.output_checker, update, me.data.train, update.weight)
    return params + update.delta.array, update


async def _distil_average(
    method: Method, learner: Learner, me: Party, saved: OwnModel | None, task: Lesson, x: Array
) -> tuple[Params, int | None]:
    """Distil from the last average. Return the model and the local epochs to follow (None for the learner's setting)."""
    epochs = None
    if task.params is not None:
        params = task.params
    elif saved is not None:
        params = saved.params
    else:
        scaling = _get_scaling(task)
        params = get_initial_model(me, learner, me.rng("init"), fill_gaps(me.data.train) if scaling else me.data.train)
        params = params.with_scaling(params.layout.scaling or scaling)
        epochs = method.first_epochs

    if task.scores is not None:
        key = me.rng("distil", task.round)
        settings = apply_round_schedule(method.distillation, task.round)
        params = await me.compute(distil, settings, learner, params, x, task.scores.array, key)

    return params, epochs


_LOGITS_TENSOR: Final = "scores for the public examples"


def make_round_context(me: Party, learner: Learner, task: Lesson, rows: int) -> RoundContext:
    """Build the round context for both sides of the aggregation, with the logits appended as one more model tensor."""
    logits = np.zeros((rows, task.classes), np.float32) if task.scores is None else task.scores.array
    if task.params is None:
        params = Params.of({_LOGITS_TENSOR: logits}, dtype="float32")
    else:
        params = Params.of({**task.params.tensors(), _LOGITS_TENSOR: logits}, dtype=task.params.layout.dtype)

    return RoundContext(
        round=task.round,
        agreement=me.agreement,
        params=params,
        seconds=task.seconds,
        quorum=task.quorum,
        scalars=() if uses_dp_sgd(learner) else ("loss",),
        told={**task.told, "public": Tensor(np.frombuffer(task.public, np.uint8))},
    )


def _pack_contribution(delta: Array, logits: Array) -> Array:
    """Concatenate the global model's update, if any, and the logits into one contribution.

    The logits are divided by sqrt(n), so that a clip norm bounds the RMS of the per-example norms for any dataset size
    n.
    """
    return np.concatenate([delta, logits.ravel() / math.sqrt(len(logits))])


def unpack_contribution(vector: Array, rows: int, classes: int) -> tuple[Array, Array]:
    """Split a contribution into the global model's update and the logits; the inverse of :func:`_pack_contribution`."""
    model_size = vector.size - rows * classes
    logits = vector[model_size:].reshape(rows, classes) * math.sqrt(rows)
    return vector[:model_size], logits.astype(np.float32)
