"""External validation: the sites score a finished model, and train nothing.

1. The server sends the model. Each site checks it against the digest in the plan, and scores its rows.
2. Each site offers its totals, as after a training; see :mod:`hansa.learners.evaluation.site_totals`. Without a secure sum,
   the offer also holds what the site's rules let the server read of them.
3. With a secure sum, the sites add their totals in the bands of a training; see :mod:`hansa.horizontal.engine.secure_scores`.

To compare two models, the server sends both. A site scores them on the same rows, and its totals also hold the paired
difference of their scores; see :mod:`hansa.learners.evaluation.within_sites`. The second model has no bands of its own,
because two overlapping bands could differ by one person.

Subgroups replace the totals of the whole with their own; see :mod:`hansa.horizontal.subgroup_evaluation`.

A script or a bundled model is scored by its own code instead; see :mod:`hansa.horizontal.own_metrics`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Literal, TypeAlias, final

import numpy as np
from msgspec import structs

from hansa.config import schema, validation
from hansa.config.schema import ASIDE
from hansa.config.settings import coerce_fields
from hansa.core.assessment import DIFFERENCE_METRICS, Assessment
from hansa.core.capabilities import SURVIVAL_OPTIONS, Requirements
from hansa.core.examples import RowProblems, Shard
from hansa.core.initial_model import OTHER_MODEL, digest_weights
from hansa.core.learner import Learner, SupportsOutputScale
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import HasParams, Party, broadcast, get_initial_model
from hansa.core.patterns.phase import at_least, gather
from hansa.core.patterns.progress import attach_assessments
from hansa.core.pipeline import stages
from hansa.core.plurals import format_count
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, SiteOutput, Situation, ThreatModel, ThreatStatement
from hansa.core.protocol import (
    OBSERVER,
    Aggregation,
    Numbered,
    Progress,
    Protocol,
    ProtocolFacts,
    Role,
    Withdraw,
    sent_by,
)
from hansa.core.protocol.facts import BatchFacts, ScoredModel
from hansa.core.site import list_programs, uses_site
from hansa.core.terms import Terms, share_of
from hansa.errors import ConfigError, PlanError, QuorumNotReached, RunError, join_names
from hansa.horizontal import own_metrics, subgroup_evaluation
from hansa.horizontal.engine.scoring import EvaluateTask
from hansa.horizontal.engine.secure_scores import send_banded_totals, sum_banded_totals
from hansa.horizontal.subgroup_evaluation import OpenSubgroups, SubgroupValues, SumSubgroups
from hansa.learners.evaluation import pooled_totals
from hansa.learners.evaluation.finished_models import add_difference, sum_site_scores
from hansa.learners.evaluation.score_bands import MIN_PEOPLE, band_own_totals
from hansa.learners.evaluation.score_totals import ScoreTotals
from hansa.learners.evaluation.site_evaluation import SiteEvaluation, make_empty_evaluation
from hansa.learners.evaluation.site_totals import SiteTotals, list_cells
from hansa.learners.evaluation.subgroups import score_by_value

_SCORES: Final = "counts of the model's scores by class or sums of its errors, and counts of unusable rows"


def _sums_in_bands(run: Situation) -> bool:
    return run.is_secure and not run.component.uses_own_metrics


THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. Every site gets the model.",
    statements=(
        ThreatStatement(
            "Behind a secure sum, the server sees the histogram of all scores without their classes. It then chooses bands"
            " of at least ten people, and sees their counts by class and the sum of each class's ranks, or a regression's"
            " sums of errors. The sites trust it to choose the bands honestly. The bands of several classes overlap, a"
            " band may hold a single class, and the ranks locate the scores of a class that only one or two people have."
            " A second model adds only the sums for its difference from the first.",
            when=_sums_in_bands,
        ),
        ThreatStatement(
            "Without a secure sum, the server sees each site's own totals, in groups of at least ten people. The exception"
            " is a site with ``min_rows = 1`` in an evaluation at several sites, whose counts are exact.",
            when=lambda run: not run.is_secure and not run.component.uses_own_metrics,
        ),
        ThreatStatement(
            "A script or a bundled model sends the metrics that its own code computes, and no bands.",
            when=lambda run: run.component.uses_own_metrics,
        ),
    ),
    reveals=(
        Leak(
            f"{THE_SERVER} gets all scores without names or outcomes, and totals of outcomes for groups of at least ten"
            " people. Somebody who knows a person's other values can guess the outcome better from these. Your node trusts"
            " the server to form the groups honestly",
            Harm.INFERENCE,
            when=_sums_in_bands,
        ),
        SiteOutput(
            "counts and errors",
            "may be able to read individual people's outcomes and approximate scores",
            when=lambda run: not _sums_in_bands(run),
        ),
    ),
)

Rows: TypeAlias = Literal["auto", "held_out", "all"]

_DIFFERENCING: Final = (
    "Two evaluations that differ by one site or a few rows, or that score different models on the same rows, can reveal a"
    " site's figures or a person's values."
)
_SUBGROUP_DIFFERENCING: Final = (
    "The subgroups' totals overlap with those of the training and of other evaluations on the same rows. By comparing these"
    " runs, the server may work out the outcomes of fewer than ten people."
)
_PROBLEMS: Final = (
    "left out {} without a label, or with an empty cell that the model cannot fill",
    "left out {} with a class that the model does not have",
    "found {} with a category or an empty cell that did not occur in training",
)
"""The clause for each field of :class:`~hansa.core.examples.RowProblems`."""


class ScoreModel(Numbered, frozen=True):
    """The request to score a model."""

    tag = "hansa.score-model/1"
    discloses = "the finished model"

    params: Params


class ScoreModels(Numbered, frozen=True):
    """The request to score a model, and to compare it with another."""

    tag = "hansa.score-models/1"
    discloses = "two finished models"

    params: Params
    other: Params


class ModelEvaluated(Numbered, frozen=True):
    """A site's answer to :class:`ScoreModel`.

    Args:
        evaluation: its offer for the secure sum or, in a plan without one, its totals too.
        is_unchanged: whether its data has the version that trained the model.
        problems: its numbers of rows that do not fit the model; None if they go into the secure sum.
    """

    tag = "hansa.model-evaluated/1"
    discloses = (
        "whether one party's data has changed since the training, and whether it has fewer than min_rows people; without a"
        " secure sum, also its counts of scores by class in groups of min_rows, or its sums of errors, and its numbers of"
        " rows that do not fit the model"
    )
    plain_contents = (_SCORES, "whether its data has changed since the training, and whether it has enough people")

    evaluation: SiteEvaluation
    is_unchanged: bool
    problems: RowProblems | None = None


@final
@dataclass(frozen=True, kw_only=True)
class ModelEvaluation(Protocol):
    """External validation: the sites score the model of ``[inputs] model``, and train nothing.

    ``hansa evaluate`` writes and submits such a plan. Without that input, the sites score the learner's initial model.

    >>> import hansa as hs
    >>> data = hs.data.load("sklearn:iris", standardize="global").partition(hs.data.IID(), parties=3)
    >>> trained = hs.simulate(hs.Plan(hs.FedAvg(rounds=5, cohort=3), hs.learners.Softmax()), data)
    >>> plan = hs.Plan(ModelEvaluation(rows="held_out"), hs.learners.Softmax())
    >>> hs.simulate(plan, data, inputs={"model": trained}).metrics["party_roc_auc"] > 0.8
    True

    Args:
        rows: the rows that a site scores. With ``"auto"``, those in ``trained_sites`` take their held-out rows, and the
            others all.
        trained_sites: the sites that trained the model, each with the version of its data in which this plan holds out the
            same rows; that is empty if it is unknown.
        knows_sites: whether no other site has trained the model.
        chose_round: whether those sites' held-out rows chose the model's round.
        weights: the digest of the only model that the sites score; empty for any.
        signature: the model's columns, preprocessor and classes as JSON, by which each node encodes its table; empty if the
            data is encoded as for a training.
        site: the only site that evaluates; empty for all.
        deadline: the timeout in seconds for scoring, and again for the secure sum.
        quorum: the minimum fraction of the sites that must answer, in (0, 1].
        keeps_parts: whether a row stays held out when its site's data changes, as it does with a ``split_key``.
        other_name: the name of the model of ``[inputs] other_model``, with which the first is compared; empty for none.
        other_weights, other_signature: as ``weights`` and ``signature``, for that model.
        other_learner: its learner, if that is not the plan's.
        by: a column or a variable, each of whose frequent values also gets results of its own; empty for none.
        uses_own_metrics: whether the learner computes its own metrics. The plan sets this, and it never appears in a plan file.
    """

    rows: Rows = "auto"
    trained_sites: Mapping[str, str] = field(default_factory=dict)
    knows_sites: bool = False
    chose_round: bool = False
    weights: str = ""
    signature: str = ""
    site: str = ""
    deadline: float = 600.0
    quorum: float = 1.0
    keeps_parts: bool = field(default=False, repr=False)
    other_name: str = field(default="", repr=False)
    other_weights: str = field(default="", repr=False)
    other_signature: str = field(default="", repr=False)
    other_learner: Learner | None = field(default=None, repr=False)
    by: str = field(default="", repr=False)
    uses_own_metrics: bool = field(default=False, compare=False, repr=False, metadata={ASIDE: True})

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.choice("ModelEvaluation.rows", self.rows, ("auto", "held_out", "all"))
        validation.positive("ModelEvaluation.deadline", self.deadline)
        validation.in_unit("ModelEvaluation.quorum", self.quorum, zero=False)
        if uses_site(self.other_learner) or list_programs(self.other_learner):
            raise ConfigError("the second model's learner runs code of its own, which only the first may; swap the two")

    @property
    def sums(self) -> bool:
        return True

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        warnings = []
        if self.site:
            warnings.append("Only one site evaluates, so the submitter gets that site's own figures.")
        if self.by:
            warnings.append(_SUBGROUP_DIFFERENCING)
        return (*warnings, _DIFFERENCING)

    def adapt_to(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> ModelEvaluation:
        return replace(self, uses_own_metrics=own_metrics.computes_own_metrics(learner))

    def requirements(self) -> Requirements:
        other_input = [f"inputs.{OTHER_MODEL}"] if self.other_name else []
        return Requirements(
            data_options=("weight", "missing", *SURVIVAL_OPTIONS, "split_by", "inputs.model", *other_input),
            rejects_dp_sgd="reports exact scores",
            needs_arrays="" if self.uses_own_metrics else "counts the scores of single rows",
            trains_once=True,
        )

    def can_sum_securely(self, learner: Learner) -> bool:
        return not self.site

    def terms(self) -> Terms:
        return Terms(1, self.deadline, quorum=self.quorum, named=(self.site,) if self.site else None)

    def facts(self) -> ProtocolFacts:
        other = ScoredModel(weights=self.other_weights, signature=self.other_signature) if self.other_name else None
        return ProtocolFacts(
            lowest_quorum=self.quorum,
            waits_for="all_if_secure",
            batches=BatchFacts(sampling="full"),
            scored_model=ScoredModel(weights=self.weights, signature=self.signature, other=other, by=self.by),
        )

    def _check_other_model(self) -> None:
        if self.other_name and not (self.signature and self.other_signature and self.other_weights):
            raise ConfigError("ModelEvaluation.other_name needs both models' signatures, and other_weights")
        for name in ("other_weights", "other_signature", "other_learner"):
            if getattr(self, name) and not self.other_name:
                raise ConfigError(f"ModelEvaluation.{name} describes a second model, so it needs other_name")

    def _check_subgroups(self, aggregation: Aggregation[Any, Any]) -> None:
        if not self.by:
            return
        if not self.signature or self.other_name:
            raise ConfigError("ModelEvaluation.by needs a single model of a table, with its signature")
        if aggregation.is_secure == bool(self.site):
            raise ConfigError("ModelEvaluation.by needs either secure_sum at several sites, or mean and one site")

    def holds_out(self, site: str) -> bool:
        """Return whether a site scores only its held-out rows."""
        return self.rows == "held_out" or (self.rows == "auto" and site in self.trained_sites)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        self._check_other_model()
        self._check_subgroups(aggregation)

        names = [schema.display_name(type(stage)) for stage in stages(aggregation)]
        if names not in (["mean"], ["clip", "secure_sum"]):
            raise PlanError(["ModelEvaluation adds up exact counts, so its aggregation must be secure_sum or mean"])
        if own_metrics.computes_own_metrics(learner):
            if self.other_name or self.rows == "all":
                raise PlanError(["ModelEvaluation: a script or a bundled model scores one model on its own test rows"])
            check_model = partial(_require_digest, digest=self.weights)
            return own_metrics.make_roles(learner, aggregation, self.terms(), check_model)
        if not isinstance(learner, SupportsOutputScale):
            remedy = "use cross_site with local_models = false"
            raise PlanError([f"ModelEvaluation needs scores, which {type(learner).__name__} does not expose; {remedy}"])

        async def server(me: Party) -> None:
            await _serve(self, learner, aggregation, me)

        async def client(me: Party) -> None:
            await _run_client(self, learner, aggregation, me)

        invitation = ScoreModels if self.other_name else ScoreModel
        requests: tuple[type[Message], ...] = (invitation,)
        answers: tuple[type[Message], ...] = (ModelEvaluated, Withdraw)
        if aggregation.is_secure:
            requests = (invitation, EvaluateTask, *aggregation.answers)
            answers = (ModelEvaluated, Withdraw, *aggregation.messages)
        if self.by:
            requests += (SubgroupValues, SumSubgroups) if aggregation.is_secure else ()
            answers += (SubgroupValues if aggregation.is_secure else OpenSubgroups,)

        return {
            "server": Role(server, sent_by("client", kinds=answers), starts=True, summands={"client": (_SCORES,)}),
            "client": Role(
                client,
                sent_by("server", kinds=requests),
                invitations=(invitation,),
                multi_party=True,
                owns_data=True,
                verifies_signatures_of=("client",) if aggregation.is_secure else (),
            ),
        }


def describe_problems(problems: RowProblems, min_rows: int = 0) -> Iterator[str]:
    """Yield a clause for each kind of row that did not fit the model."""
    for clause, count in zip(_PROBLEMS, problems, strict=True):
        if count > 0:
            yield clause.format(f"fewer than {min_rows} rows" if count < min_rows else format_count(count, "row"))


async def _run_client(
    protocol: ModelEvaluation, learner: Learner, aggregation: Aggregation[Any, Any], me: Party
) -> None:
    """Run a site's program."""
    server, task = await me.recv((ScoreModel, ScoreModels), within=None)
    try:
        await _answer(protocol, learner, aggregation, me, server, task)
    except Exception as error:
        await me.send(server, Withdraw(1, type(error).__name__))
        raise


async def _answer(
    protocol: ModelEvaluation,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    me: Party,
    server: str,
    task: ScoreModel | ScoreModels,
) -> None:
    """Score a model, and send the server what the site's rules allow."""
    _check_task(protocol, me, task)
    grouped = None
    if protocol.by:
        grouped = await me.compute(score_by_value, (learner, task.params), me.data, protocol.holds_out(me.name))
        exact = grouped.sum_rows(np.ones(len(grouped.values), bool))
    else:
        exact = await _score(protocol, learner, me, task)

    checker = me.data.output_checker
    site = SiteTotals(exact, means={}, checker=checker, replaced=[], withholds_others=False)
    is_unchanged = str(me.data.data_version) == protocol.trained_sites.get(me.name)
    problems = _release_problems(me.data, is_summed=aggregation.is_secure)

    if not aggregation.is_secure and grouped is not None:
        release = partial(_make_open_evaluation, is_only_site=True)
        await me.send(server, ModelEvaluated(1, make_empty_evaluation(1), is_unchanged, problems))
        await me.send(server, subgroup_evaluation.make_open_subgroups(site, grouped, release))
        return

    if not aggregation.is_secure:
        evaluation = _make_open_evaluation(site, is_only_site=bool(protocol.site))
        await me.send(server, ModelEvaluated(1, evaluation, is_unchanged, problems))
        return

    site = replace(site, min_people=MIN_PEOPLE)
    offer, totals = site.release(is_summed=True)
    outline = structs.replace(make_empty_evaluation(1), offer=offer)
    await me.send(server, ModelEvaluated(1, outline, is_unchanged))
    if totals is not None and grouped is not None:
        await subgroup_evaluation.send_subgroups(aggregation, me, server, site, grouped, problems, protocol.deadline)
    elif totals is not None:
        await send_banded_totals(aggregation, me, server, site, problems, protocol.deadline)


def _make_open_evaluation(site: SiteTotals, *, is_only_site: bool) -> SiteEvaluation:
    """Return what the server may read of a site's totals: what its rules release, in bands of its own.

    Bands that differ between sites make the pooled AUC approximate, so among several sites, one without rules forms none.
    """
    offer, totals = site.release(is_summed=False)
    if totals is not None and (is_only_site or offer.min_rows > 1):
        totals = band_own_totals(totals)

    if totals is None:
        return structs.replace(make_empty_evaluation(1), offer=structs.replace(offer, form="withheld"))
    return structs.replace(make_empty_evaluation(1), offer=offer, cells=list(list_cells(totals).items()))


def _check_task(protocol: ModelEvaluation, me: Party, task: ScoreModel | ScoreModels) -> None:
    """Check that the model is that of the plan, and that the site has encoded its rows for it."""
    _require_digest(task.params, protocol.weights)
    if protocol.signature and me.data.row_problems is None:
        raise ConfigError("only a node applies a model's signature; for a local table, use hansa evaluate RUN TABLE")


async def _score(protocol: ModelEvaluation, learner: Learner, me: Party, task: ScoreModel | ScoreModels) -> ScoreTotals:
    """Return the site's exact totals, with those of any second model if that is the plan's."""
    other = None
    if isinstance(task, ScoreModels):
        _require_digest(task.other, protocol.other_weights)
        other = (protocol.other_learner or learner, task.other)

    is_held_out = protocol.holds_out(me.name)
    return await me.compute(sum_site_scores, (learner, task.params), other, me.data, is_held_out)


def _require_digest(params: Params, digest: str) -> None:
    if digest not in ("", digest_weights(params)):
        raise ConfigError("the server sent another model than the one whose digest the plan has; submit it again")


def _release_problems(shard: Shard, *, is_summed: bool) -> RowProblems:
    """Return a site's counts of problems, without the small ones unless its rules apply to the sum."""
    problems = shard.row_problems or RowProblems()
    checker = shard.output_checker
    if checker is None or (is_summed and checker.rules.scope != "site"):
        return problems
    return RowProblems(*(count if count >= checker.min_rows else 0 for count in problems))


async def _serve(protocol: ModelEvaluation, learner: Learner, aggregation: Aggregation[Any, Any], me: Party) -> None:
    """Run the server's program."""
    sites = protocol.terms().named or me.roster["client"]
    await broadcast(me, sites, _make_task(protocol, learner, me))
    answers = await _collect_answers(protocol, me, sites)

    pooled, problems = await _pool(protocol, aggregation, me, answers)
    assessment = _describe_rows(protocol, pooled.assessment, {site: answers[site] for site in pooled.offers})
    if protocol.other_name:
        min_sites = 1 if protocol.site else max(offer.min_parties for offer in pooled.offers.values())
        assessment = add_difference(assessment, pooled.totals, protocol.other_name, min_sites)

    caveats = [*assessment.caveats, *describe_problems(problems, assessment.min_rows)]
    if protocol.by and len(pooled.offers) < len(answers):
        caveats.append(
            f"it covers {len(pooled.offers)} of {len(answers)} sites, because the others withheld their scores"
        )
    if len(answers) < len(sites):
        caveats.append(f"{len(sites) - len(answers)} of {len(sites)} sites did not answer")

    prefix = "party_unseen" if assessment.source == "unseen" else "party"
    metrics = {f"{prefix}_{name}": value for name, value in assessment.metrics.items()}
    if assessment.difference is not None:
        figures = (assessment.difference.gain, *assessment.difference.interval)
        metrics |= dict(zip(DIFFERENCE_METRICS, figures, strict=True))

    await me.send(OBSERVER, attach_assessments(Progress(1, metrics), [structs.replace(assessment, caveats=caveats)]))


def _make_task(protocol: ModelEvaluation, learner: Learner, me: Party) -> ScoreModel | ScoreModels:
    given = me.inputs.get("model")
    if protocol.signature and isinstance(given, HasParams):
        params = given.params
    else:
        params = get_initial_model(me, learner, me.rng("init"), me.data.test)
    if not protocol.other_name:
        return ScoreModel(1, params)

    other = me.inputs.get(OTHER_MODEL)
    if not isinstance(other, HasParams):
        raise ConfigError(f"ModelEvaluation.other_name needs the model's file under [inputs] {OTHER_MODEL}")
    return ScoreModels(1, params, other.params)


async def _collect_answers(protocol: ModelEvaluation, me: Party, sites: Sequence[str]) -> dict[str, ModelEvaluated]:
    """Return the answers of a quorum of the sites, in their order."""
    answers: dict[str, ModelEvaluated] = {}

    def take(site: str, message: ModelEvaluated) -> None:
        answers[site] = message

    quorum = share_of(len(sites), protocol.quorum)
    deadline = me.now() + protocol.deadline
    await gather(me, ModelEvaluated, sites, round=1, until=deadline, take=take, has_quorum=at_least(quorum))

    if len(answers) < quorum:
        problem = f"{len(answers)} of {len(sites)} sites scored the model, and {quorum} are required"
        raise QuorumNotReached(problem, party=me.name, remedy="check their logs, or name the others with --parties")
    return {site: answers[site] for site in sites if site in answers}


async def _pool(
    protocol: ModelEvaluation, aggregation: Aggregation[Any, Any], me: Party, answers: Mapping[str, ModelEvaluated]
) -> tuple[pooled_totals.PooledScores, RowProblems]:
    """Return the sums of the sites' totals and of their problems.

    Raises:
        RunError: the sites' rules allow no result.
    """
    too_few = RunError(
        "the sites' min_rows and min_parties allow no result, because too few of them have enough people: min_rows of each"
        " class, ten in all, and for a survival model somebody who is followed up to the horizon",
        remedy="evaluate at more sites or on more rows; an owner can run hansa evaluate RUN TABLE on the site's own file",
    )
    reports = {site: answer.evaluation for site, answer in answers.items()}
    offers = pooled_totals.select_offers(reports)

    if protocol.by and protocol.site:
        by_subgroup = await subgroup_evaluation.read_open_subgroups(me, protocol.site, protocol.by, protocol.deadline)
        if by_subgroup is None:
            raise too_few
        return by_subgroup, answers[protocol.site].problems or RowProblems()

    if not aggregation.is_secure:
        min_sites = 1 if protocol.site else max((offer.min_parties for offer in offers.values()), default=1)
        pooled = pooled_totals.pool_open_totals(reports, "parties", min_sites)
        if pooled is None:
            raise too_few
        counts = [answers[site].problems or RowProblems() for site in offers]
        return pooled, RowProblems(*map(sum, zip(*counts, strict=True)))

    if not pooled_totals.hides_each_site(offers.values()):
        raise too_few

    if protocol.by:
        return await subgroup_evaluation.sum_subgroups(aggregation, me, offers, protocol.by, protocol.deadline)

    min_people = max(MIN_PEOPLE, *(offer.min_rows for offer in offers.values()))
    totals, problems = await sum_banded_totals(
        aggregation, me, offers, 1, protocol.deadline, min_people=min_people, n_row_counts=len(RowProblems._fields)
    )
    return pooled_totals.assess_sum(totals, offers, len(reports), "parties"), RowProblems(*problems)


def _describe_rows(
    protocol: ModelEvaluation, assessment: Assessment, answers: Mapping[str, ModelEvaluated]
) -> Assessment:
    """Return the assessment with whose rows it describes, and with each reason why they may flatter the model."""
    held_out = [site for site in answers if protocol.holds_out(site)]
    fully_scored = [site for site in answers if site not in held_out]
    trained = [site for site in answers if site in protocol.trained_sites]
    uncertain = [site for site in trained if not answers[site].is_unchanged]

    caveats = []
    if held_out and fully_scored:
        caveats.append(
            f"these are the held-out rows of {join_names(held_out)}, and all rows of {join_names(fully_scored)}"
        )
    if trained and protocol.rows == "all":
        caveats.append(
            f"warning: {join_names(trained)} trained the model, so the figures are too optimistic unless all rows are new"
        )
    elif uncertain and protocol.keeps_parts:
        caveats.append(
            f"the data has changed since the training at {join_names(uncertain)}; a row is still held out unless its"
            " key or the site's split has changed"
        )
    elif uncertain:
        caveats.append(
            f"warning: the data or its split may differ from the training's at {join_names(uncertain)}, so the held-out"
            " rows can include rows that trained the model, and the figures can be too optimistic"
        )
    if not protocol.knows_sites and len(trained) < len(answers):
        caveats.append("the model does not record which nodes trained it; if these did, the figures are too optimistic")

    return structs.replace(
        assessment,
        source="unseen" if protocol.knows_sites and not trained else "parties",
        is_held_out=not fully_scored,
        chose_stopping_round=protocol.chose_round and bool(trained),
        caveats=[*caveats, *assessment.caveats],
    )
