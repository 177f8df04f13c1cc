"""Horizontal federated GBDT: histogram-based gradient boosting that matches training on the pooled data.

1. Setup. Clients count their values up to the server's thresholds until these resolve each feature's bins; see
   :mod:`hansa.horizontal.gbdt.value_grid`.
2. Boosting. For each new leaf, every client builds a histogram of (gradient, Hessian, count) per feature and bin. The
   server aggregates the histograms and picks splits as a centralized booster would; see
   :mod:`hansa.horizontal.gbdt.histogram_round`.

:mod:`hansa.horizontal.gbdt.client` has the client side.

Sources: Chen and Guestrin, "XGBoost: A scalable tree boosting system", KDD 2016 (split gains and leaf values); Ke et
al., "LightGBM: A highly efficient gradient boosting decision tree", NIPS 2017 (histograms and histogram subtraction);
Breiman, "Random forests", Machine Learning 45, 2001 (row subsampling per tree, column subsampling per split).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, ClassVar, Final, final

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace as replaced

from hansa.aggregation.attribution import Attribution
from hansa.aggregation.dp.record_level import RecordLevelDP
from hansa.aggregation.statistics.exact_sum import is_noisy, require_linear
from hansa.aggregation.statistics.wide_sums import LIMBS, from_limbs
from hansa.config import validation
from hansa.config.schema import ASIDE
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import TRAINING_OPTIONS, Requirements
from hansa.core.examples import has_index_names
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, get_initial_model
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.further_release import NoisedEvaluation
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, NoiseFacts, Protocol, ProtocolFacts, Role, Withdraw, sent_by
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms, share_of
from hansa.errors import ConfigError, QuorumNotReached, join_names
from hansa.horizontal.engine.early_stopping import Best, EarlyStopping
from hansa.horizontal.engine.evaluation import (
    EvaluateTask,
    Evaluation,
    check_stop,
    make_best_model_getter,
    report,
)
from hansa.horizontal.engine.local_baselines import restrict_to_trees, share_additive_start
from hansa.horizontal.engine.noised_evaluation import SKIPPED_LAST_ROUND, NoisedEvaluator
from hansa.horizontal.engine.refit import DIFFERENCING, add_refit, add_refit_rounds, explain_no_refit
from hansa.horizontal.engine.secure_scores import list_score_summands
from hansa.horizontal.engine.valuation import ValuesClients, add_trainings, add_valuation, choose_coalitions
from hansa.horizontal.gbdt import compact, single_answers
from hansa.horizontal.gbdt.bagging_cyclic import OwnTrees, TreeTask, gather_trees
from hansa.horizontal.gbdt.client import run_histogram_client, run_tree_client
from hansa.horizontal.gbdt.dp_histograms import (
    HistogramNoise,
    divide_ranges,
    require_histograms_only,
    require_unweighted,
)
from hansa.horizontal.gbdt.histogram_round import HistogramRound
from hansa.horizontal.gbdt.local_rows import BoostingState, RowScores
from hansa.horizontal.gbdt.pooled_checks import TreeRules, note_changes, receive_notices
from hansa.horizontal.gbdt.proposals import MIN_PEOPLE
from hansa.horizontal.gbdt.proposals.limits import describe_limits
from hansa.horizontal.gbdt.proposals.messages import ProposalTask, ProposedSplits
from hansa.horizontal.gbdt.proposals.rounds import PATIENCE, ProposalRounds
from hansa.horizontal.gbdt.public_ranges import REMEDY, PublicRanges
from hansa.horizontal.gbdt.random_trees import MAX_SPARE_ROUNDS, RandomTrees
from hansa.horizontal.gbdt.setup import BinSearch
from hansa.horizontal.gbdt.summation import CHANCES_KEY, EVIDENCE_KEY, INDICATOR_GROUPS_KEY, GroveState, Summation
from hansa.horizontal.gbdt.tasks import BinTask, LeafTask, MedianTask, RangeTask
from hansa.learners.boosting.boosted_trees import BoostedTrees
from hansa.learners.boosting.covers import estimate_cover
from hansa.learners.boosting.encoding import append_trees, encode_trees, encode_without_covers
from hansa.learners.boosting.external_trees import GrowsTrees
from hansa.learners.evaluation.pooled_totals import NEED_EXACT_ORDER
from hansa.learners.evaluation.site_evaluation import SiteEvaluation

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties, plus the assumptions of the plan's aggregation.",
    statements=(
        ThreatStatement(
            "Under differential privacy, the server and the other clients see only noisy sums, and the trees that"
            " follow from them.",
            when=lambda run: run.component.record_level_dp,
        ),
        ThreatStatement(
            "The server sees the row count and the gradient and Hessian sums per leaf, feature and bin. If a bin"
            " holds a single row, these reveal its target.",
            when=lambda run: run.component.sums_histograms,
            if_exact=True,
        ),
        ThreatStatement(
            "With ``propose_trees``, the server sees these sums only per leaf and per band of a feature, and the"
            " test scores by class only in bands, each of at least ten people, and it sees which splits each client"
            " proposes. Even so, two of these totals can differ by one person, and whoever knows the features of"
            " nearly everyone may solve them for the outcomes. A client cannot check the bands and trees that the"
            " server sends, so a server that deviates can read single people's outcomes, whatever the node's"
            " ``scope``. Every client then also gets the proposed splits, the histogram of the test scores without"
            " their classes, and a model that holds each feature's histogram.",
            when=lambda run: run.component.propose_trees,
            if_exact=True,
        ),
        ThreatStatement(
            "The search for bin edges shows the server each feature's histogram, in cells of about a quarter of a"
            " bin: frequent values exactly, and single rows approximately where values are sparse.",
            if_exact=True,
        ),
        ThreatStatement(
            "For an AUC, it also sees histograms of the test scores by class.",
            when=lambda run: not _evaluates_in_bands(run.component, run.learner.form),
            if_exact=True,
        ),
        ThreatStatement(
            "Under secure aggregation it sees only totals over all clients, and not whose a row is.",
            when=lambda run: run.is_secure,
            if_exact=True,
        ),
        ThreatStatement(
            "Without secure aggregation it sees these numbers for each client.",
            when=lambda run: not run.is_secure,
            if_exact=True,
        ),
        ThreatStatement(
            "If a plan with survival times states no horizon, the server also sees such a histogram of the times of"
            " follow-up, without their events.",
            when=lambda run: run.learner.form.guesses_horizon,
            if_exact=True,
        ),
        ThreatStatement(
            "With the absolute error, clients get the median target, and a leaf value is one row's residual, to 0.05%.",
            when=lambda run: run.learner.form.loss == "absolute_error",
            if_exact=True,
        ),
        ThreatStatement(
            "Two runs with and without a client differ by that client's sums. Every client receives the trees: the"
            " bin edges, leaf values that each cover at least ``min_samples_leaf`` rows and, in a model to evaluate,"
            " each node's pooled row count and Hessian sum.",
            if_exact=True,
        ),
        ThreatStatement(
            "With ``bagging`` or ``cyclic``, the server and every client see each client's locally grown trees, even"
            " under secure aggregation.",
            when=lambda run: run.component.apart,
            if_exact=True,
        ),
        ThreatStatement(
            "An XGBoost leaf may cover a single row: ``min_child_weight`` sets only its minimum weight.",
            when=lambda run: type(run.learner).__name__ == "XGBoost",
            if_exact=True,
        ),
        ThreatStatement(
            "A node with ``check_training`` has bins and leaves of fewer than its ``min_rows`` rows merged or"
            " removed in the model, but a leaf's value can still imply a smaller count, such as its number of events.",
            if_exact=True,
        ),
    ),
    reveals=(
        SiteOutput(
            "histograms",
            "can read individual people's outcomes and approximate values",
            Harm.RECORDS,
            when=lambda run: run.component.sums_histograms,
        ),
        Leak(
            f"{THE_SERVER} can read the classes of individual people in the held-out rows from the histogram of their"
            " scores, which the plan needs for average_precision or ks",
            Harm.RECORDS,
            when=lambda run: run.component.propose_trees and not _evaluates_in_bands(run.component, run.learner.form),
        ),
        SiteOutput(
            "totals in leaves and bands",
            "may be able to read the outcomes of small groups or individual people",
            when=lambda run: run.component.propose_trees and not run.is_secure,
        ),
        Leak(
            f"{THE_SERVER} learns the model, each column's distribution, and the splits that each site proposes. The"
            " operator also gets the total outcome in the leaves of the proposed trees and in bands of each column's"
            " values, which are many overlapping groups of at least ten people. Somebody who knows one person's other"
            " values can guess that person's outcome better from these totals or the model, and somebody who knows"
            " nearly everyone's other values may work out their outcomes. A node cannot check the groups, so it trusts"
            f" {THE_SERVER} to form them honestly",
            Harm.INFERENCE,
            when=lambda run: run.component.propose_trees and run.is_secure,
        ),
        SiteOutput(
            "trees",
            "can read the outcomes and value ranges of small groups or individual people",
            Harm.RECORDS,
            reader=f"{THE_SERVER} and all sites",
            when=lambda run: run.component.apart,
        ),
        Leak(
            "whoever gets the trees can work out the total outcome in a leaf, even if that is a single event",
            Harm.INFERENCE,
            when=lambda run: run.is_exact,
        ),
    ),
)

_TOTALS_REVEAL_OUTCOMES: Final = (
    "That guarantees nothing for individual people, because the totals and the trees can reveal their outcomes"
)
_ROUNDS_PER_SPARE: Final = 20
"""Spare rounds raise the noise even if they stay unused. One for this many rounds raises it by at most 2.5%."""
HELD_OUT_LOSS: Final = "received_loss"
"""The metric of a round with proposed trees: the loss on the sites' held-out rows of the model that they have received."""
_MAX_INFERRED_CLASSES: Final = 20


@final
@dataclass(frozen=True, kw_only=True)
class FederatedGBDT(ValuesClients):
    """Gradient-boosted decision trees (GBDT), grown from gradient histograms aggregated over the clients.

    The clients get the kind of model that XGBoost, LightGBM and CatBoost train on the pooled data. With ``propose_trees``,
    the clients choose the splits, so the trees depend on which client holds which rows.

    *Guarantees* of the exact histograms:

    - The trees are bit-identical however the rows are partitioned, with or without secure aggregation. They depend on
      the partition only with row subsampling (the learner's ``subsample`` below 1).
    - All histograms of a tree cover the same clients. If one drops out, the round's trees restart without it. Under
      secure aggregation only the first sum may lack a client, and a later dropout ends the run, because sums with and
      without the client would reveal its own by differencing.
    - A ``[privacy]`` budget sets ``record_level_dp``. Unless the plan has ``ranges``, the splits are then drawn at random from
      the ranges of its codebook (Maddock et al., CCS 2022), and only the leaves are fitted.
    - With ``record_level_dp``, each client's rows have the record-level DP of
      :class:`~hansa.aggregation.dp.record_level.RecordLevelDP` against all other parties. With epsilon at most 10, secure
      aggregation is not required. The trees then depend on the noise.

    *Differences from the paper*: the papers train on one machine's data. Histograms are summed, so every row has the weight
    that it has there, whichever client holds it. The bins come from counts against the server's thresholds instead of a
    quantile sketch.

    >>> import numpy as np
    >>> import hansa as hs
    >>> x = np.random.default_rng(0).normal(size=(300, 2)).astype(np.float32)
    >>> data = hs.data.arrays(x, (x.sum(axis=1) > 0).astype(int)).partition(hs.data.IID(), parties=3)
    >>> trees = hs.learners.BoostedTrees(max_depth=3, learning_rate=0.5)
    >>> plan = hs.Plan(hs.FederatedGBDT(rounds=5), trees, hs.secure_sum())
    >>> hs.simulate(plan, data).metrics["test_accuracy"] > 0.8
    True

    Args:
        rounds: the maximum number of boosting rounds; each adds one tree, or one per class for three or more classes.
        bagging: whether every client grows a round's trees on its local data, and the server appends them all,
            weighted by the clients' sizes. A boosting round then takes one communication round, but the trees differ from those of
            the pooled data. All parties see each client's trees, so policies must allow ``min_parties = 1``.
        cyclic: whether one client per round grows trees on its local data, on top of all earlier trees. All parties see
            these trees too.
        record_level_dp: record-level DP noise that each client adds to its histograms; None sends exact histograms. It works
            best with many rows, few columns, a low ``max_bins`` and few shallow trees. The clients then send no exact metrics.
        ranges: with ``record_level_dp``, the public (min, max) of each column, or one pair for all, split into equal-width
            bins.
        reveal_histograms: whether the server may see each client's histograms, which can reveal individual rows. Otherwise a plan
            without secure aggregation is rejected.
        deadline: the timeout of each aggregation in seconds, after which it proceeds without the missing clients.
        quorum: the minimum fraction of clients that must answer, in (0, 1].
        evaluation: when and on which data the model is evaluated.
        stop: the early stopping rule.
        attribution: values each client by retraining on coalitions; None disables it.
        propose_trees: whether the sites propose the trees, and the sums give only their leaf values and each column's
            totals in wide bands. It is the default in a plan, which must state false if its learner cannot work that way, as
            with forests and the absolute error. Each total then covers at least ten people, although
            totals overlap and can still reveal single people's outcomes. A round is one sum. The first rounds fit an
            additive model. The run stops by itself once the loss on the sites' held-out rows no longer falls, and removes
            the trees that have clearly raised it. Otherwise, the server gets the exact histograms of all nodes, and the
            trees equal those of the pooled rows. With proposed trees, ``learning_rate`` is at most 2 divided by the trees
            of a round, and ``min_samples_leaf`` at least 10; the run says if that applies.
        additive_bends: with ``propose_trees``, whether the additive model can follow a U-shaped effect as readily as a
            straight one, as it does by default in a plan. That needs no further total.
        refit: whether to train again on all rows, for the number of rounds that the first training has kept. The run's
            figures then describe its best model, which is that of the first training. A plan sets it after a split by time.
        public_ranges: the codebook's ranges under a privacy budget. The plan sets this, and it never appears in a plan file.
        noised_evaluation: the evaluation that shares that budget, which the plan sets likewise.
        setup_share: the share of that budget which learns the codebook. The plan sets this too.
    """

    sums = True
    reads_float64: ClassVar[bool] = True

    rounds: int = 100
    bagging: bool = False
    cyclic: bool = False
    record_level_dp: RecordLevelDP | None = None
    ranges: tuple[tuple[float, float], ...] = ()
    reveal_histograms: bool = False
    deadline: float = 600.0
    quorum: float = 1.0
    evaluation: Evaluation = field(default_factory=Evaluation)
    stop: EarlyStopping = field(default_factory=EarlyStopping)
    attribution: Attribution | None = None
    propose_trees: bool = field(default=False, kw_only=True, repr=False)
    additive_bends: bool = field(default=False, kw_only=True, repr=False)
    refit: bool = field(default=False, kw_only=True, repr=False)
    public_ranges: PublicRanges | None = field(default=None, compare=False, repr=False, metadata={ASIDE: True})
    noised_evaluation: NoisedEvaluation | None = field(default=None, compare=False, repr=False, metadata={ASIDE: True})
    setup_share: float = field(default=0.0, kw_only=True, compare=False, repr=False, metadata={ASIDE: True})

    def __post_init__(self) -> None:
        coerce_fields(self)
        self._share_attribution()
        validation.count("FederatedGBDT.rounds", self.rounds)
        validation.positive("FederatedGBDT.deadline", self.deadline)
        validation.in_unit("FederatedGBDT.quorum", self.quorum, zero=False)
        if self.evaluation.compare is not None:
            if self.record_level_dp is not None:
                raise ConfigError(
                    "FederatedGBDT: the noise does not cover the metrics of evaluation.compare; remove it. Each owner"
                    " still gets their own comparison from hansa fetch"
                )
            comparison = restrict_to_trees(self.evaluation.compare)
            object.__setattr__(self, "evaluation", replace(self.evaluation, compare=comparison))

        if self.bagging and self.cyclic:
            raise ConfigError("FederatedGBDT: bagging and cyclic are mutually exclusive; set bagging or cyclic")

        if self.propose_trees and (self.apart or self.record_level_dp is not None):
            raise ConfigError(
                "FederatedGBDT: bagging, cyclic training and differential privacy each grow their trees in another way;"
                " remove propose_trees"
            )

        if self.record_level_dp is not None:
            require_histograms_only(self.apart, self.evaluation)
            object.__setattr__(self, "evaluation", replace(self.evaluation, parties=0))

    def with_example_budget(
        self, epsilon: float, delta: float, codebook: Mapping[str, Any], target: str
    ) -> FederatedGBDT:
        """Return the protocol whose own noise meets a plan's ``[privacy]`` budget for each example.

        Raises:
            ConfigError: the plan has no public ranges.
        """
        if not (codebook or self.ranges or self.setup_share):
            raise ConfigError(
                f"privacy: trees need a public range for each numeric column; {REMEDY}. For arrays, set ranges in [protocol]"
            )

        # Noise that the plan states is kept if it is within the budget.
        noise = self.record_level_dp
        if noise is None or noise.epsilon > epsilon or noise.delta > delta:
            noise = RecordLevelDP(epsilon, delta)

        public_ranges = None if self.ranges else PublicRanges.of(codebook, target, are_learned=bool(self.setup_share))
        return replace(self, record_level_dp=noise, public_ranges=public_ranges, noised_evaluation=None)

    def _with_evaluation(self, evaluation: NoisedEvaluation | None) -> FederatedGBDT:
        return replace(self, noised_evaluation=evaluation)

    def _with_setup_share(self, share: float) -> FederatedGBDT:
        return replace(self, setup_share=share)

    def _can_evaluate_privately(self, learner: Learner) -> bool:
        """Return whether the run trains one model, and knows in advance which round is its last."""
        has_bounded_scores = isinstance(learner, BoostedTrees) and not learner.has_survival_times
        return has_bounded_scores and self.attribution is None and not self.stop.ends

    def _make_noise(self, learner: Learner) -> HistogramNoise | RandomTrees | None:
        """Return the run's DP mechanism, if it has one."""
        if self.record_level_dp is None or not isinstance(learner, GrowsTrees):
            return None

        # Each further training of a valuation needs its setup too.
        n_trainings = self.n_trainings if self.attribution is None else self.attribution.count_trainings()
        rounds = self.rounds + (n_trainings - 1) * (self.rounds + 1)

        reserved = self.setup_share + (0.0 if self.noised_evaluation is None else self.noised_evaluation.release.share)
        mechanism = self.record_level_dp.leave_share(reserved)

        spare_rounds = MAX_SPARE_ROUNDS
        if self.may_omit_trees:
            spare_rounds = min(spare_rounds, rounds // _ROUNDS_PER_SPARE)

        if self.public_ranges is not None:
            return RandomTrees(mechanism, self.public_ranges, learner.form, rounds, spare_rounds)
        return HistogramNoise(mechanism, self.ranges, learner.form, rounds, spare_rounds=min(spare_rounds, 1))

    @property
    def may_omit_trees(self) -> bool:
        """Whether the last rounds add no trees once repetitions have used up the budget. That would distort a valuation."""
        return self.record_level_dp is not None and self.attribution is None

    def adapt_to(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Protocol:
        if self.attribution is None:
            return self
        if not self.attribution.retrains:
            raise ConfigError('attribution: trees have no updates to score in a round; set method = "retraining"')
        return replace(self, attribution=choose_coalitions(self, aggregation))

    def requirements(self) -> Requirements:
        return Requirements(data_options=(*TRAINING_OPTIONS, "test"))

    def shared_requirements(self) -> Sequence[Requirements]:
        # Local trees grow in rounds, so their comparison needs none of the features of gradient descent.
        return [replace(self.evaluation, compare=None).requirements()]

    def terms(self) -> Terms:
        n_held_out = self.evaluation.n_held_out
        terms = Terms(
            self.rounds,
            self.deadline,
            cohort=None,
            quorum=self.quorum,
            min_parties=1 + n_held_out,
            held_out=n_held_out or UNSET,
        )
        return add_refit_rounds(terms) if self.refit else add_trainings(terms, self.attribution)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            lowest_quorum=self.quorum,
            waits_for="all_if_secure",
            reads_float64=self.reads_float64,
            evaluation=self.evaluation.facts(),
            can_propose_trees=_can_propose_trees,
            explain_no_refit=partial(explain_no_refit, self),
            refits=self.refit,
            starts_additive=self.propose_trees,
            additive_bends=self.additive_bends,
            stopping_metric=self._name_stopping_metric(),
            own_patience=PATIENCE if self.stops_by_itself and not self.stop.ends else 0,
            sends_exact_histograms=self._sends_exact_histograms,
            secure_sum_caveat="" if self.apart else _TOTALS_REVEAL_OUTCOMES,
            count_leaf_rows=self.count_leaf_rows,
            noise=NoiseFacts(
                budget=self.record_level_dp,
                count_answers=self.count_noisy_answers,
                bounds_persons=True,
                with_budget=self.with_example_budget,
                with_evaluation=self._with_evaluation,
                with_setup_share=None if self.ranges else self._with_setup_share,
            ),
            can_evaluate_privately=self._can_evaluate_privately,
            noised_evaluation=None if self.record_level_dp is None else self.noised_evaluation,
        )

    def _name_stopping_metric(self) -> str:
        if self.stop.ends:
            return self.stop.metric
        return HELD_OUT_LOSS if self.stops_by_itself else ""

    @property
    def stops_by_itself(self) -> bool:
        """Whether the loss on the sites' held-out rows ends the training. A plan that evaluates at no site leaves them unread."""
        return self.propose_trees and self.evaluation.parties != 0

    @property
    def apart(self) -> bool:
        """Whether each tree is grown on a single client's data (bagging or cyclic training)."""
        return self.bagging or self.cyclic

    @property
    def sums_histograms(self) -> bool:
        """Whether the clients sum a histogram for every node of every tree."""
        return not (self.apart or self.propose_trees)

    @property
    def exposes(self) -> str:
        """What others learn about a single party despite secure aggregation."""
        return "all see the trees of each party's own rows" if self.apart else ""

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        note = "it also holds for all rows of one person at a site, if the site names its column of persons"
        return () if self.record_level_dp is None else (replaced(self.record_level_dp.claim, note=note),)

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        return (DIFFERENCING,) if self.refit else ()

    @property
    def promise(self) -> str:
        """The DP guarantee of ``record_level_dp``, in prose."""
        return "" if self.record_level_dp is None else self.record_level_dp.promise("run")

    def count_noisy_answers(self, learner: Learner) -> int:
        """Return the number of answers per party that ``record_level_dp`` is calibrated for; 0 without it."""
        noise = self._make_noise(learner)
        return 0 if noise is None else noise.answers

    def count_leaf_rows(self, learner: Learner) -> int | None:
        """Return the number of rows that the plan guarantees in a leaf, which a node compares with its ``min_rows``.

        It is None if the plan need guarantee none: noise protects the rows, or each client checks the trees that it grows.
        """
        if self.record_level_dp is not None or not self.sums_histograms or not isinstance(learner, BoostedTrees):
            return None
        return learner.min_samples_leaf

    def alone(self) -> FederatedGBDT:
        """Return the protocol of a baseline, whose only party needs no noise and does not stop by its test rows."""
        return replace(
            self,
            reveal_histograms=True,
            quorum=1.0,
            record_level_dp=None,
            propose_trees=False,
            additive_bends=False,
            refit=False,
            ranges=(),
            evaluation=Evaluation(parties=0, keep_best=False),
            stop=EarlyStopping(),
            attribution=None,
        )

    def check(self, learner: Learner, metrics: Collection[str], tested: Callable[[], bool]) -> None:
        check_stop(self, learner, metrics, tested)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        if self.refit:
            return add_refit(self, learner, aggregation, FederatedGBDT.roles)
        if self.coalitions is not None:
            return add_valuation(self, learner, aggregation, FederatedGBDT.roles)

        if not isinstance(learner, GrowsTrees):
            raise ConfigError(f"FederatedGBDT grows trees, and {type(learner).__name__} has none; use 'boosted_trees'")

        # The server handles every model as ``BoostedTrees``, even if another library grows the trees.
        native_learner = learner.form
        if not (isinstance(learner, BoostedTrees) or self.apart):
            raise ConfigError(
                f"{type(learner).__name__} sees the rows of one party; set bagging = true or cyclic = true,"
                " or use 'boosted_trees' for the trees of all parties' rows"
            )

        _require_exact_sums(aggregation)
        if self.propose_trees and not _can_propose_trees(native_learner):
            raise ConfigError(
                "FederatedGBDT: the loss 'absolute_error', and forests with num_parallel_tree, need exact histograms;"
                " remove propose_trees"
            )
        if self.record_level_dp is not None and native_learner.guesses_horizon:
            raise ConfigError("privacy: survival times need a public horizon; add horizon = TIME under [preparation]")

        noise = self._make_noise(native_learner)
        if noise is None and self.ranges:
            raise ConfigError(
                "FederatedGBDT: without record_level_dp the bins are computed from the data; remove ranges"
            )
        self._require_protected_histograms(aggregation)
        evaluator = NoisedEvaluator.of(self, learner, aggregation)

        async def server(me: Party) -> Params:
            program = _Server(
                protocol=self, learner=native_learner, aggregation=aggregation, noise=noise, me=me, evaluator=evaluator
            )
            return await program.run()

        async def client(me: Party) -> None:
            if self.apart:
                await run_tree_client(
                    learner,
                    aggregation,
                    me,
                    comparison=self.evaluation.compare,
                    pools_scores=self.evaluation.pool_scores,
                )
            else:
                await run_histogram_client(
                    native_learner,
                    aggregation,
                    noise,
                    me,
                    comparison=self.evaluation.compare,
                    pools_scores=self.evaluation.pool_scores,
                    noised_evaluator=evaluator,
                    proposes_trees=self.propose_trees,
                    evaluates_in_bands=_evaluates_in_bands(self, native_learner),
                )

        requests = self._list_requests(native_learner)
        answers: tuple[type[Message], ...] = (*aggregation.messages, Withdraw, SiteEvaluation)
        if noise is None:
            answers += (TreeRules,)
        if self.apart:
            answers += (OwnTrees,)
        if self.propose_trees:
            answers += (ProposedSplits,)

        roles: Mapping[str, Role] = {
            "server": Role(
                server,
                sent_by("client", kinds=answers),
                starts=True,
                saves=GroveState,
                result=Params,
                saves_model=True,
                best=make_best_model_getter(self, learner),
                summands={"client": _list_summands(requests, aggregation, has_noise=noise is not None)},
            ),
            "client": Role(
                client,
                sent_by("server", kinds=(*requests, *aggregation.answers)),
                invitations=requests,
                multi_party=True,
                owns_data=True,
                verifies_signatures_of=("client",) if aggregation.signed else (),
                saves=BoostingState,
                also_saves=(RowScores,),
            ),
        }
        if evaluator is not None:
            roles = evaluator.extend_roles(roles)
        return aggregation.roles(roles, "client", "server")

    def can_sum_securely(self, learner: Learner) -> bool:
        return not self.reveal_histograms

    def _sends_exact_histograms(self, learner: Learner) -> bool:
        """Return whether the server gets those of the trees' nodes, or beside proposed trees those of the test scores."""
        if self.record_level_dp is not None:
            return not self.record_level_dp.suffices  # weak noise leaves them nearly exact
        if self.apart:
            return False
        return not (isinstance(learner, GrowsTrees) and _evaluates_in_bands(self, learner.form))

    def _require_protected_histograms(self, aggregation: Aggregation[Any, Any]) -> None:
        """Check that secure aggregation or DP noise protects each client's histograms, unless the plan waives that."""
        noise_suffices = self.record_level_dp is not None and self.record_level_dp.suffices
        if not (aggregation.is_secure or self.reveal_histograms or noise_suffices):
            raise ConfigError(
                "FederatedGBDT: the server would see each party's histograms, which can reveal individual rows; end the"
                " aggregation with 'secure_sum', or set reveal_histograms = true if the parties trust the server"
            )

    def _list_requests(self, learner: BoostedTrees) -> tuple[type[Message], ...]:
        """Return the kinds of request that a client accepts from the server."""
        # A client must answer nothing about its rows that the noise does not cover.
        if self.record_level_dp is not None:
            return (LeafTask,) if self.public_ranges is None else (RangeTask, LeafTask)
        if self.apart:
            return (BinTask, TreeTask, EvaluateTask)
        if self.propose_trees:
            return (BinTask, ProposalTask, EvaluateTask)
        if learner.loss == "absolute_error":
            return (BinTask, LeafTask, MedianTask, EvaluateTask)
        return (BinTask, LeafTask, EvaluateTask)


def _list_summands(
    requests: Collection[type[Message]], aggregation: Aggregation[Any, Any], *, has_noise: bool
) -> tuple[str, ...]:
    """Return what a client that accepts these requests adds to the server's sums."""
    leaf_sums = "histograms of its rows and their gradients, for each leaf and feature"
    if has_noise:
        leaf_sums = "sums of its gradients for each leaf, with noise"

    by_request: dict[type[Message], tuple[str, ...]] = {
        RangeTask: ("each feature's range in the codebook",),
        BinTask: ("counts of its rows below thresholds on each feature, and its classes' counts or its target's sums",),
        ProposalTask: (
            "sums of its gradients in bands of each feature and in proposed leaves, and its validation loss",
        ),
        LeafTask: (leaf_sums,),
        MedianTask: ("counts of each leaf's residuals",),
        EvaluateTask: list_score_summands(aggregation),
        TreeTask: (),
    }
    return tuple(summand for request in requests for summand in by_request[request])


def _can_propose_trees(learner: object) -> bool:
    """Return whether a learner's trees can be fitted from the sums of gradients in their leaves alone."""
    return isinstance(learner, BoostedTrees) and learner.loss != "absolute_error" and learner.num_parallel_tree == 1


def _evaluates_in_bands(protocol: FederatedGBDT, learner: BoostedTrees) -> bool:
    """Return whether the evaluation keeps the rule of proposed trees. A plan waives it by naming a metric that cannot."""
    return protocol.propose_trees and not any(metric in NEED_EXACT_ORDER for metric in learner.metrics or ())


def _require_exact_sums(aggregation: Aggregation[Any, Any]) -> None:
    """Check that the aggregation is linear and adds no noise."""
    require_linear("FederatedGBDT", aggregation)
    if is_noisy(aggregation):
        raise ConfigError(
            "FederatedGBDT: every row enters the quantile search and every level of every tree, and the aggregation's"
            " privacy budget does not compose these releases; use [privacy] or record_level_dp instead of the aggregation's noise"
        )


@final
@dataclass(frozen=True)
class _Server:
    """The server's program: the setup, and then the boosting rounds, with a checkpoint after each.

    :mod:`hansa.horizontal.gbdt.summation` explains why each step returns a state, and None after a dropout.
    """

    protocol: FederatedGBDT
    learner: BoostedTrees
    aggregation: Aggregation[Any, Any]
    noise: HistogramNoise | RandomTrees | None
    me: Party
    evaluator: NoisedEvaluator | None = None

    @property
    def summation(self) -> Summation:
        """The sum over the clients, under the protocol's deadline and quorum."""
        return Summation(
            self.me,
            self.aggregation,
            deadline=self.protocol.deadline,
            quorum=self.protocol.quorum,
            n_clients=len(self.clients),
        )

    @property
    def clients(self) -> Sequence[str]:
        """The clients that train; the held-out ones only evaluate."""
        clients, _ = self.protocol.evaluation.divided(self.me, self.me.roster["client"])
        return clients

    async def run(self) -> Params:
        """Grow the trees, and return the model."""
        self.aggregation.admit(self.clients)
        if self.noise is not None:
            require_unweighted(self.me.data.test)

        state = await self._start_or_resume()
        if self._for_model(state).learner.loss == "cox" and not self.protocol.apart:
            raise ConfigError(
                "this model has the Cox loss, which only bagging and cyclic training can continue; train a new one with"
                " the plan of hansa init, which also predicts absolute risks"
            )

        if not state.binned:
            state = replaced(await self._for_model(state)._compute_bins(state), binned=True)
            await self.me.save(state)
        return await self._for_model(state)._train(state)

    def _for_model(self, state: GroveState) -> _Server:
        """Return the program whose learner has what the targets have decided so far."""
        return replace(self, learner=self.learner.for_model(state.params))

    async def _train(self, state: GroveState) -> Params:
        """Run the remaining rounds from a checkpoint after the setup, and return the model."""
        run_round = self._run_round
        if self.protocol.propose_trees:
            rounds = ProposalRounds(
                self.learner,
                self.summation,
                state,
                rounds=self.protocol.rounds,
                may_stop=self.protocol.stops_by_itself,
                has_bends=self.protocol.additive_bends,
            )
            run_round = partial(self._run_proposal_round, rounds)

        while not (self._is_last(state) or self.protocol.stop.reached(state.best)):
            state = await run_round(state)
            await self.me.save(state)

        return state.params

    def _is_last(self, state: GroveState) -> bool:
        """Return whether the state's round is the last, unless the plan's stopping rule ends the run earlier."""
        has_stopped = state.proposals is not UNSET and state.proposals.is_finished
        return has_stopped or state.round >= self.protocol.rounds

    async def _start_or_resume(self) -> GroveState:
        """Return the state from which this attempt at the run continues, and save it if it is new."""
        me = self.me
        state = me.saved
        if not isinstance(state, GroveState):
            state = await self._init_state()
            await me.save(state)
        elif state.agreement != me.agreement:
            was_in_last_round = state.round > 0 and state.round + 1 == self.protocol.rounds
            may_have_evaluated = was_in_last_round and me.has_lost_messages_since(state.agreement)

            # The interrupted attempt may have revealed the next sum, so from now on no client may be missing. With DP,
            # skip a whole round's sequence numbers, since a client never answers the same one twice.
            skipped = 1 if self.noise is None else self.noise.releases_per_round
            state = replaced(state, sums=state.sums + skipped, agreement=me.agreement)
            if not self.aggregation.is_secure:  # the run may resume without a client, which then counts as a dropout
                state = replaced(state, parties=[party for party in state.parties if party in me.roster["client"]])
            if self.evaluator is not None and may_have_evaluated:  # a client that has done so answers nothing more
                state = await self._report_round(replaced(state, round=state.round + 1), {}, SKIPPED_LAST_ROUND)
            await me.save(state)
        return state

    async def _init_state(self) -> GroveState:
        """Report the initial model as round 0, and return the state before the setup."""
        me = self.me
        params = get_initial_model(me, self.learner, me.rng("init"), me.data.test)

        # The learner takes whole numbers for labels, but the reader of a table has found that so many are none.
        has_numeric_column = not has_index_names(me.data.features) and me.data.test.base[1].dtype.kind == "f"
        if self.learner.infers_loss and has_numeric_column and len(params["start"]) > _MAX_INFERRED_CLASSES:
            params = encode_trees(replace(self.learner.trees(params), start=np.zeros(1), is_loss_inferred=True))

        notes = self._describe_loss()
        if self.protocol.propose_trees:
            notes |= describe_limits(self.learner, len(self.clients))

        best = await report(
            settings=self.protocol,
            learner=self.learner,
            me=me,
            round=0,
            params=params,
            best=Best(),
            metrics={},
            notes=notes,
            last=False,
            min_people=MIN_PEOPLE if _evaluates_in_bands(self.protocol, self.learner) else 0,
            aggregation=self.aggregation,
        )

        parties = list(self.clients)
        memory = {}
        has_exact_histograms = self.noise is None and not self.protocol.apart
        if has_exact_histograms and self.aggregation.is_secure:
            memory[single_answers.KEY] = Tensor(np.ones(1))
        if self.protocol.propose_trees and me.data.indicator_groups:
            memory[INDICATOR_GROUPS_KEY] = Tensor(np.array(me.data.indicator_groups, np.float64))

        return GroveState(
            round=0, params=params, best=best, sums=0, parties=parties, memory=memory, agreement=me.agreement
        )

    async def _run_round(self, state: GroveState) -> GroveState:
        """Run the next boosting round, again after each dropout; report it, and return the state after it."""
        protocol = self.protocol
        parties_before = state.parties
        state = replaced(state, best=protocol.evaluation.holding(state.best, state.params))

        params = None
        while params is None and not self._omits_trees(state):
            params, state = await self._grow_round(state)
        state = replaced(state, round=state.round + 1, params=state.params if params is None else params)

        dropped = sorted(set(parties_before) - set(state.parties))
        notes = dict.fromkeys(dropped, "sent nothing usable, and is in no later tree")
        notes |= await self._describe_checks(state)
        if params is None:
            notes["privacy budget"] = "repeated rounds have used it up, so this round adds no trees"

        n_contributors = 1 if protocol.cyclic else len(state.parties)
        return await self._report_round(state, {"contributors": float(n_contributors)}, notes)

    async def _run_proposal_round(self, rounds: ProposalRounds, state: GroveState) -> GroveState:
        """Do as :meth:`_run_round` does, with proposed trees."""
        parties_before = state.parties
        received = state.params if self.protocol.stop.metric == HELD_OUT_LOSS else None
        state = replaced(state, best=self.protocol.evaluation.holding(state.best, state.params))

        result = None
        while result is None:
            result, state = await rounds.run(state)
        state = replaced(state, round=state.round + 1, params=result.params)

        dropped = sorted(set(parties_before) - set(state.parties))
        notes = dict.fromkeys(dropped, "sent nothing usable, and is in no later tree")
        if state.round == 1 and state.checks.altering_parties:
            notes |= note_changes(state.checks.describe_setup())

        if (
            self._is_last(state)
            and state.proposals is not UNSET
            and set(state.parties) <= set(state.proposals.too_small)
        ):
            notes["proposed trees"] = (
                "no site has the rows for two leaves, so the model has no interactions; min_samples_leaf applies to each"
                " site's own rows"
            )

        metrics = {"contributors": float(len(state.parties))}
        if result.held_out_loss is not None:
            metrics[HELD_OUT_LOSS] = result.held_out_loss
        if result.kept_round is not None:
            metrics["kept_round"] = float(result.kept_round)
        return await self._report_round(state, metrics, notes, received)

    def _omits_trees(self, state: GroveState) -> bool:
        """Return whether the budget covers no further round, and the run ends with the trees that it has."""
        if self.noise is None or not self.protocol.may_omit_trees or state.round == 0:
            return False
        return state.sums + self.noise.releases_per_round > self.noise.answers

    async def _report_round(
        self, state: GroveState, metrics: Mapping[str, float], notes: Mapping[str, str], received: Params | None = None
    ) -> GroveState:
        """Evaluate and report the model after a round, and return the state with the best result so far.

        The model ``received`` is that of the round before, if the plan's stopping rule watches its held-out loss.
        """
        protocol = self.protocol
        assess_privately = None
        if self.evaluator is not None:
            assess_privately = partial(self.evaluator.assess, self.me, state.parties, state.params)

        best = await report(
            settings=protocol,
            learner=self.learner,
            me=self.me,
            round=state.round,
            params=state.params,
            best=state.best,
            metrics=metrics,
            notes=notes,
            last=self._is_last(state),
            shared=share_additive_start(protocol.evaluation.compare, has_bends=self.protocol.additive_bends)
            if protocol.propose_trees
            else None,
            received=received,
            follows_held_out_loss=HELD_OUT_LOSS in metrics,
            assess_privately=assess_privately,
            deflates=protocol.evaluation.parties_every > 0 or protocol.propose_trees,
            min_people=max(MIN_PEOPLE, state.checks.min_rows) if _evaluates_in_bands(protocol, self.learner) else 0,
            aggregation=self.aggregation,
        )
        return replaced(state, best=best)

    async def _describe_checks(self, state: GroveState) -> dict[str, str]:
        """Return the note that says how the nodes' output checkers changed the round that has just ended, if they did."""
        checks = state.checks
        if not checks.min_rows:
            return {}

        changes = checks.describe_setup() if state.round == 1 else {}
        if self.protocol.apart:
            pruning_parties = (await receive_notices(self.me)).altering_parties
            if pruning_parties:
                changes["pruned-leaves"] = f"{pruning_parties} of the parties removed small leaves from their trees"
        elif self._has_discarded_tree(state):
            changes["discarded-tree"] = f"a tree on fewer than {checks.min_rows} rows was discarded (raise subsample)"

        return note_changes(changes)

    def _has_discarded_tree(self, state: GroveState) -> bool:
        """Return whether the root of a tree of the last round covers no rows."""
        params = state.params
        roots = np.append(0, params["ends"][:-1]).astype(np.intp)
        trees_per_round = len(params["start"]) * self.learner.num_parallel_tree
        return not params["cover"][roots[-trees_per_round:], 1].all()

    def _describe_loss(self) -> dict[str, str]:
        """Return the note that says which Cox model the run fits."""
        if self.learner.loss != "cox":
            return {}
        return {"Cox loss": "stratified by party: a risk set holds one party's rows"}

    async def _compute_bins(self, state: GroveState) -> GroveState:
        """Run the setup; return the state with the bin edges, the base score and the fixed-point units."""
        model = self.learner.trees(state.params)
        if isinstance(self.noise, RandomTrees):
            return await self._divide_public_ranges(self.noise.ranges, state)
        if self.noise is not None:  # the bins come from public ranges
            bins = replace(self.noise, learner=self.learner).bins(len(model.bins.edges))
            return replaced(state, params=encode_trees(replace(model, bins=bins)))

        tail_rows = MIN_PEOPLE if self.protocol.propose_trees else 0
        search = BinSearch(self.learner, model, tail_rows=tail_rows)
        while not search.done:
            task = BinTask(*self.summation.make_task_header(state), *search.make_task_fields())
            total, state = await self.summation.aggregate(state, task, search.size)
            if total is None:  # the counts so far include a client that has dropped out
                search = BinSearch(self.learner, model, tail_rows=tail_rows)
            else:
                search.update(total)

        checks = await receive_notices(self.me)
        model, step, setup = search.finish(max(checks.min_rows, tail_rows))
        if not self.protocol.propose_trees:  # there, merging belongs to the method, and no node's rule has caused it
            checks = checks._replace(merged_columns=search.merged_columns)

        memory = state.memory | setup.to_tensors() | checks.to_tensors()
        params = encode_trees(model)
        memory[compact.MASK_KEY] = compact.make_mask(params["edges"])

        return replaced(state, params=params, step=step, memory=memory)

    async def _divide_public_ranges(self, ranges: PublicRanges, state: GroveState) -> GroveState:
        """Run the setup of random trees; return the state with the bin edges, the base score and the features' chances.

        Raises:
            ConfigError: the codebook lacks a range.
        """
        model = self.learner.trees(state.params)
        if self.learner.loss == "squared_error":
            centre, _ = ranges.get_target_scale()
            model = replace(model, start=np.array([centre]))

        total = None
        while total is None:
            task = RangeTask(*self.summation.make_task_header(state))
            total, state = await self.summation.aggregate(state, task, len(model.bins.edges) * 3 * LIMBS)
        low, high, chances = from_limbs(np.rint(total)).reshape(-1, 3).T / len(state.parties)

        if not chances.all():
            features = self.me.data.features
            names = [
                repr(features[index]) if features else f"feature {index + 1}" for index in np.flatnonzero(chances == 0)
            ]
            raise ConfigError(f"privacy: trees need a public range for {join_names(names)}; for each, {REMEDY}")

        params = encode_trees(replace(model, bins=divide_ranges(zip(low, high, strict=True), model.bins.count)))
        memory = {CHANCES_KEY: Tensor(chances.copy()), compact.MASK_KEY: compact.make_mask(params["edges"])}
        memory[EVIDENCE_KEY] = Tensor(np.zeros((len(chances), 2)))
        return replaced(state, params=params, memory=state.memory | memory)

    async def _collect_local_trees(self, state: GroveState) -> tuple[Params | None, GroveState]:
        """Run a round of bagging or cyclic training; return the new model and state.

        The model is None if the client whose turn it was dropped out.

        Raises:
            QuorumNotReached: too few parties are left.
        """
        model = self.learner.trees(state.params)
        active = state.parties
        if self.protocol.cyclic:
            # The client has missed the rounds since its last turn, so it gets all trees.
            invited = [active[state.round % len(active)]]
            earlier_trees = model.trees
            total_weight = None
        else:
            # Every client took part in the last round, so it lacks only the trees of that round.
            invited = active
            trees_per_round = len(active) * self.learner.num_parallel_tree * len(model.start)
            earlier_trees = model.trees[-trees_per_round:]
            total_weight = None if state.setup is None else state.setup.weight

        task = TreeTask(
            round=state.sums + 1,
            number=state.round + 1,
            grown=encode_without_covers(model, earlier_trees),
            whole=self.protocol.cyclic,
            total_weight=total_weight,
        )

        # Active clients that are not invited in this round still count towards the quorum.
        quorum = share_of(len(self.clients), self.protocol.quorum)
        n_needed = quorum - (len(active) - len(invited))
        trees, arrived = await gather_trees(
            self.me, self.learner, invited, task, self.protocol.deadline, quorum=n_needed
        )
        if state.setup is not None:
            trees = [estimate_cover(tree, state.setup.bin_rows.array) for tree in trees]

        remaining = [party for party in active if party in arrived.parties or party not in invited]
        if len(remaining) < quorum:
            missing = "; ".join([*arrived.silent, *(f"{party}: {reason}" for party, reason in arrived.refused.items())])
            raise QuorumNotReached(
                f"{len(remaining)} parties are left to grow trees, the quorum is {quorum}; missing: {missing}",
                party=self.me.name,
                round=state.round + 1,
                missing={**dict.fromkeys(arrived.silent, ""), **arrived.refused},
            )

        state = replaced(state, sums=task.round, parties=remaining)
        if not trees:
            return None, state
        return append_trees(state.params, model, trees), state

    async def _grow_round(self, state: GroveState) -> tuple[Params | None, GroveState]:
        """Run a boosting round; return the new model and state. The model is None if a dropout forces a restart."""
        if self.protocol.apart:
            return await self._collect_local_trees(state)

        return await HistogramRound(self.learner, self.summation, self.noise).run(state)
