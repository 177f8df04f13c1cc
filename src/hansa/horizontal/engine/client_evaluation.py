"""The client's side of a federated evaluation: score a model on its test examples, and send what may be released.

:func:`evaluate` answers the task that :mod:`hansa.horizontal.engine.evaluation` sends. It personalizes the model if the
algorithm does so, measures it, and passes the metrics through the site's output checker before they leave.

The same kind of task brings a training script its final model, and :func:`finish_script` answers that one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace as replaced

from hansa.aggregation.statistics.exact_sum import is_noisy
from hansa.core.learner import Learner
from hansa.core.learner.script_reports import ENDING, Ending, RunsScripts, is_script_report
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import Aggregation, Withdraw
from hansa.errors import MessageError
from hansa.horizontal.engine.algorithm import Algorithm
from hansa.horizontal.engine.deflated_tasks import inflate
from hansa.horizontal.engine.evaluation import EvaluateTask
from hansa.horizontal.engine.local_baselines import PersonalizationBaselines, evaluate_baselines
from hansa.horizontal.engine.local_training import assemble_model, make_client_round, personalize
from hansa.horizontal.engine.party_state import PartyState, to_arrays
from hansa.horizontal.engine.scoring import NO_SCORES
from hansa.horizontal.engine.secure_scores import decline_sum, is_sum_request, require_offer, send_scores
from hansa.learners.evaluation.metric_checks import check_metrics
from hansa.learners.evaluation.metric_distribution import add_total_weight
from hansa.learners.evaluation.site_evaluation import SiteEvaluation, make_empty_evaluation, make_evaluation
from hansa.learners.evaluation.site_metrics import add_site_facts
from hansa.learners.evaluation.site_totals import measure_totals
from hansa.learners.metrics import own_metrics, split_count


async def finish_script(
    algorithm: Algorithm,
    learner: Learner,
    me: Party,
    server: str,
    task: EvaluateTask,
    *,
    reports: bool,
    has_budget: bool = False,
) -> None:
    """Give the client's script the final model with its own personal layers.

    Args:
        reports: whether the client tells the server how the script ended. Otherwise it withdraws from the round.
        has_budget: whether the run has a privacy budget. That does not cover exact metrics, so the run has no federated
            evaluation. A simulation that rehearses the run then has the script evaluate the model, and sends nothing.
    """
    model = task.params
    if algorithm.personal_layers(model.layout):
        slots = to_arrays(me.saved.slots if isinstance(me.saved, PartyState) else {})
        model = assemble_model(algorithm, learner, make_client_round(me, task.round, model, {}, slots))

    async def answer(ending: Ending | None) -> None:
        if reports:
            await me.send(server, replaced(make_empty_evaluation(task.round), ending=ending))
        else:
            await me.send(server, Withdraw(task.round, NO_SCORES))

    if not isinstance(learner, RunsScripts):
        await answer(None)
        return

    async def measure() -> tuple[Mapping[str, float], int]:
        test = me.data.test.after_round(task.round)
        metrics, examples = split_count(await me.compute(learner.evaluate, model, test), test)
        return {name: value for name, value in metrics.items() if not is_script_report(name)}, examples

    try:
        if has_budget and isinstance(me, Party):  # a user's stand-in for a party need not be one
            # A node remembers the models that it evaluates, so that its owner can recognize them. This run evaluates none.
            me.note_trained_model(task.params)
            await me.score_in_rehearsal(measure)
        report = await me.compute(learner.finish_script, model, me.data.train.after_round(task.round))
    except Exception:
        await answer(Ending.FAILED)
        raise

    await answer(Ending(int(report[ENDING])) if ENDING in report else None)


async def evaluate(
    algorithm: Algorithm,
    learner: Learner,
    comparison: PersonalizationBaselines | None,
    me: Party,
    server: str,
    task: EvaluateTask,
    aggregation: Aggregation[Any, Any],
    *,
    is_private: bool = False,
    pools_scores: bool = False,
    expects_sum: bool = False,
    min_people: int = 0,
) -> None:
    """Answer a request to evaluate a model on this client's test examples.

    The answer has the client's metrics, as far as its output checker releases them. It may also have *score totals*:
    sums over its rows, such as the histograms from which the server computes a pooled AUC.

    Args:
        comparison: the baseline models that the client also evaluates, if any.
        is_private: whether the protocol adds DP noise of its own. No exact score totals leave a run with any noise.
        pools_scores: whether the client offers its score totals, whichever metrics the learner has.
        expects_sum: whether the protocol's server adds up the metrics securely wherever the run allows that.
        min_people: as for :class:`~hansa.learners.evaluation.site_totals.SiteTotals`.
    """
    # The program that computed the scores waits for the request to sum them. If the request arrives here instead, that
    # program has ended, and the scores are gone.
    if is_sum_request(task):
        await decline_sum(me, server, task)
        return

    try:
        task = inflate(task)  # the model may have been sent compressed
    except MessageError:
        await me.send(server, Withdraw(task.round, NO_SCORES))  # so that the server does not wait
        raise

    # A server that left the secure sum out of its task would see this site's own metrics, so such a task is refused.
    if expects_sum:
        await require_offer(me, server, task, aggregation)

    try:
        if isinstance(me, Party):  # a user's stand-in for a party need not be one
            me.note_trained_model(task.params)

        model, metrics, examples = await _measure_model(algorithm, learner, comparison, me, task)
        evaluation = _release_scores(learner, me, task, metrics, examples)
        totals = None
        if not (is_private or is_noisy(aggregation)):
            totals = await measure_totals(me, learner, model, metrics, pools_scores=pools_scores, min_people=min_people)
    except Exception:
        # An empty answer stops the server from waiting.
        await send_scores(aggregation, me, server, task, make_empty_evaluation(task.round))
        raise

    await send_scores(aggregation, me, server, task, add_site_facts(evaluation, me.data), totals)


async def compute_scores(
    algorithm: Algorithm, learner: Learner, comparison: PersonalizationBaselines | None, me: Party, task: EvaluateTask
) -> SiteEvaluation:
    """Return this client's metrics of a model, as far as its output checker releases them."""
    _, metrics, examples = await _measure_model(algorithm, learner, comparison, me, task)
    return _release_scores(learner, me, task, metrics, examples)


async def _measure_model(
    algorithm: Algorithm, learner: Learner, comparison: PersonalizationBaselines | None, me: Party, task: EvaluateTask
) -> tuple[Params, dict[str, float], int]:
    """Return the model that this client uses, its unchecked metrics, and their number of examples."""
    slots = to_arrays(me.saved.slots if isinstance(me.saved, PartyState) else {})
    local = make_client_round(me, task.round, task.params, to_arrays(task.shared), slots)

    metrics: dict[str, float] = {}
    examples = 0
    model = task.params
    if me.data.test.total:
        model = await personalize(algorithm, learner, me, local) if len(me.data.train) else task.params

        # The examples tell the learner which round's local state to use. Under an edge aggregator, the client's
        # rounds are numbered differently from the task's.
        test = me.data.test if algorithm.nested else me.data.test.after_round(task.round)
        metrics, examples = split_count(await me.compute(learner.evaluate, model, test), test)
        if comparison is not None and len(me.data.train):
            metrics |= await evaluate_baselines(comparison, learner, me, task)

    return model, add_total_weight(metrics, me.data.test), examples


def _release_scores(
    learner: Learner, me: Party, task: EvaluateTask, metrics: Mapping[str, float], examples: int
) -> SiteEvaluation:
    released, examples = check_metrics(
        me.data.output_checker, metrics, me.data.test, examples, declared=own_metrics(learner)
    )
    return make_evaluation(task.round, released, examples)
