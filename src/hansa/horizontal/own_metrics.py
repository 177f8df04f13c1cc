"""The roles of a :class:`~hansa.horizontal.model_evaluation.ModelEvaluation` whose learner is a script or comes in a bundle.

Such a learner exposes no scores of single rows, but computes its own metrics. The sites therefore evaluate the model as they
would after a round of training, and average their metrics in the plan's secure sum, if it has one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from hansa.core.capabilities import get_learner_facts
from hansa.core.learner import Learner
from hansa.core.learner.script_reports import RunsScripts
from hansa.core.params import Params
from hansa.core.party import HasParams, Party, get_initial_model
from hansa.core.patterns.progress import add_notes
from hansa.core.protocol import OBSERVER, Aggregation, Progress, Role, Withdraw, sent_by
from hansa.core.protocol.role import TEST_METRICS
from hansa.core.round_notes import make_notes
from hansa.core.terms import Terms, share_of
from hansa.errors import RunError
from hansa.horizontal.engine.scoring import EvaluateTask
from hansa.horizontal.engine.secure_scores import decline_sum, is_sum_request, require_offer, send_scores
from hansa.learners.evaluation.metric_checks import check_metrics
from hansa.learners.evaluation.site_evaluation import SiteEvaluation, make_empty_evaluation, make_evaluation
from hansa.learners.evaluation.site_metrics import add_site_facts
from hansa.learners.metrics import own_metrics, split_count

_ROUND: Final = 1


def computes_own_metrics(learner: Learner) -> bool:
    """Return whether a learner is a script or a model from a code bundle."""
    return isinstance(learner, RunsScripts) or get_learner_facts(learner).bundled_table is not None


def make_roles(
    learner: Learner, aggregation: Aggregation[Any, Any], terms: Terms, check_model: Callable[[Params], None]
) -> Mapping[str, Role]:
    """Return the server and the client. ``check_model`` raises an error for a model that a site must not score."""

    async def server(me: Party) -> None:
        await _serve(learner, aggregation, terms, me)

    async def client(me: Party) -> None:
        await _run_client(learner, aggregation, check_model, me)

    sum_messages = aggregation.messages if aggregation.is_secure else ()
    return {
        "server": Role(
            server,
            sent_by("client", kinds=(SiteEvaluation, Withdraw, *sum_messages)),
            starts=True,
            summands={"client": (TEST_METRICS,)},
        ),
        "client": Role(
            client,
            sent_by("server", kinds=(EvaluateTask, *aggregation.answers)),
            invitations=(EvaluateTask,),
            multi_party=True,
            owns_data=True,
            verifies_signatures_of=("client",) if aggregation.is_secure else (),
        ),
    }


async def _serve(learner: Learner, aggregation: Aggregation[Any, Any], terms: Terms, me: Party) -> None:
    """Send the model to the sites, and report the mean of their metrics."""
    from hansa.horizontal.engine.party_metrics import evaluate_parties  # reading a plan does not need it

    model_input = me.inputs.get("model")
    if isinstance(model_input, HasParams):  # the sites check the digest of this very model
        params = model_input.params
    else:
        params = get_initial_model(me, learner, me.rng("init"), me.data.test)

    assert terms.timeout is not None
    sites = terms.named or me.roster["client"]
    unseen_sites = ()
    task = EvaluateTask(_ROUND, params)
    evaluated, run_notes = await evaluate_parties(
        me, task, sites, unseen_sites, terms.timeout, aggregation, own_metrics(learner)
    )

    required = share_of(len(sites), terms.quorum)
    if evaluated.n_reporting < required or not evaluated.metrics:
        raise RunError(
            f"{evaluated.n_reporting} of {len(sites)} sites gave metrics, and {required} are required",
            remedy="a script must pass evaluate= to client.rounds, and a bundled model needs test rows at each site",
        )

    progress = Progress(_ROUND, evaluated.metrics, parties=evaluated.parties)
    await me.send(OBSERVER, add_notes(progress, make_notes(evaluated.notes | run_notes)))


async def _run_client(
    learner: Learner, aggregation: Aggregation[Any, Any], check_model: Callable[[Params], None], me: Party
) -> None:
    """Evaluate the server's model on this site's test examples."""
    server, task = await me.recv(EvaluateTask, within=None)

    # The server first offers a secure sum, and then requests it from the waiting program. If the request starts a new
    # program instead, this site has restarted in between, and has lost its metrics.
    if is_sum_request(task):
        await decline_sum(me, server, task)
        return

    await require_offer(me, server, task, aggregation)

    test = me.data.test
    try:
        check_model(task.params)
        metrics, examples = split_count(await me.compute(learner.evaluate, task.params, test), test)
        released, examples = check_metrics(
            me.data.output_checker, metrics, test, examples, declared=own_metrics(learner)
        )
    except Exception:
        # An empty answer stops the server from waiting.
        await send_scores(aggregation, me, server, task, make_empty_evaluation(task.round))
        raise

    evaluation = make_evaluation(task.round, released, examples)
    await send_scores(aggregation, me, server, task, add_site_facts(evaluation, me.data))
