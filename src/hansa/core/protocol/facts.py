"""The record in which a protocol declares what the rest of Hansa must know about it.

Plans, runtimes and a node's guard read this record, and never look for a protocol's attributes or its name. A renamed
setting therefore cannot silently switch off a check. scikit-learn's ``Tags`` serve the same purpose.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, final

if TYPE_CHECKING:
    from hansa.core.assessment import GuestComparison
    from hansa.core.disclosure import Outline
    from hansa.core.disclosure.row_sets import RowSet
    from hansa.core.examples import Shard
    from hansa.core.held_out import HeldOut
    from hansa.core.learner import Learner, LocalWork
    from hansa.core.privacy.construction import Construction, KeyLevel
    from hansa.core.privacy.further_release import NoisedEvaluation
    from hansa.core.protocol.aggregation import Aggregation
    from hansa.core.table import Table
    from hansa.core.table.reading import Reading


@final
@dataclass(frozen=True, kw_only=True)
class BatchFacts:
    """How a protocol divides a party's rows into batches. A node compares this with its ``min_batch_size``.

    Args:
        size: the protocol's own batch size; None if it sets none.
        sampling: ``"epochs"`` passes through the rows, so that the last batch can be shorter. ``"fresh"`` draws every
            batch anew at its full size. ``"full"`` uses all rows at once, whatever the learner's batch size is.
        drops_last: whether it leaves out a batch that is shorter than ``size``.
        disjoint_batches: the number of batches among which one step divides a party's rows.
        yields_to_learner: whether the learner's size applies unless the protocol's requirements override it.
    """

    size: int | None = None
    sampling: Literal["epochs", "fresh", "full"] = "epochs"
    drops_last: bool = False
    disjoint_batches: int = 1
    yields_to_learner: bool = False


@final
@dataclass(frozen=True, kw_only=True)
class EvaluationFacts:
    """How a protocol evaluates its model.

    Args:
        held_out: the fold or the party that replaces the parties' own test rows, if any.
        n_held_out: the number of parties that only evaluate.
        asks_parties: whether the training parties evaluate at all.
        needs_party_metrics: whether the user asked for something that only the parties' own metrics can give.
        compares_local_models: whether each party also scores models of its own, for comparison.
        finetuning: the training that personalizes the global model in that comparison, if any.
        pools_scores: whether the parties pool their test scores, whichever metrics the learner has.
    """

    held_out: HeldOut | None = None
    n_held_out: int = 0
    asks_parties: bool = True
    needs_party_metrics: bool = False
    compares_local_models: bool = False
    finetuning: LocalWork | None = None
    pools_scores: bool = False


@final
@dataclass(frozen=True, kw_only=True)
class ScoredModel:
    """The finished model of a protocol that only scores it.

    Args:
        weights: the digest against which each site checks it; empty if they accept any model.
        signature: its signature as JSON, by which each site encodes its table; empty if they encode as for a training.
        other: a second model, with which it is compared on the same rows.
        by: the column whose values divide the rows into subgroups; empty for none.
    """

    weights: str = ""
    signature: str = ""
    other: ScoredModel | None = None
    by: str = ""


class NoiseBudget(typing.Protocol):
    """The guarantee for which a protocol's own noise is calibrated."""

    @property
    def epsilon(self) -> float:
        """The epsilon of the whole run."""

    @property
    def delta(self) -> float:
        """The delta of the whole run."""


@final
@dataclass(frozen=True, kw_only=True)
class NoiseFacts:
    """The record-level DP of a protocol whose parties can add noise to their own answers.

    Args:
        budget: the guarantee; None while the noise is switched off.
        count_answers: returns, for the plan's learner, how many answers of one party the budget covers. A node charges
            the budget and allows no further answer. With 0, it charges nothing.
        bounds_persons: whether the noise covers all rows of a person, and not only one row.
        with_budget: returns the protocol that meets a plan's ``[privacy]`` table, given its epsilon and delta, the
            codebook and the target's name; None if the budget must be stated in the protocol's own settings.
        with_evaluation: returns the protocol that spends a share of ``budget`` on this evaluation; None if it cannot.
        with_setup_share: returns the protocol that leaves this share to a private setup; None if it has no use for one.
    """

    budget: NoiseBudget | None = None
    count_answers: Callable[[Learner], int] | None = None
    bounds_persons: bool = False
    with_budget: Callable[[float, float, Mapping[str, Any], str], object] | None = None
    with_evaluation: Callable[[NoisedEvaluation | None], object] | None = None
    with_setup_share: Callable[[float], object] | None = None


@final
@dataclass(frozen=True, kw_only=True)
class AnalysisFacts:
    """What a node asks about a protocol that runs queries. These are functions, because they resolve the queries.

    Args:
        list_subqueries: returns an example of each kind of query that runs.
        count_analyses: returns the number of queries that a run counts as in a node's ``max_queries``.
        check_shard: checks that a party's data suits the queries, and returns how they read its columns. The last
            argument says that only the declared types may be used.
        outline_outputs: returns what the disclosure rules need before any data is read, given the columns' names.
        list_row_sets: returns a party's cohort, and the sets of its rows that the queries will use.
    """

    list_subqueries: Callable[[], Sequence[object]] = field(default=tuple)
    count_analyses: Callable[[], int] = field(default=lambda: 1)
    check_shard: Callable[[Shard, Aggregation[Any, Any], bool], Reading] | None = None
    outline_outputs: Callable[[Aggregation[Any, Any], Sequence[str]], Outline] | None = None
    list_row_sets: Callable[[Shard], tuple[Table, list[RowSet]]] | None = None


class IdReview(typing.Protocol):
    """Returns the warnings about the ids of a party's :class:`~hansa.data.Dataset`, or raises ``DataError``."""

    def __call__(self, dataset: Any, *, may_drop: bool) -> list[str]: ...


class GuestModel(typing.Protocol):
    """The model that a guest can train without its hosts."""

    def compare_finished(self, shard: Shard, part: Any, guest: str, seed: int) -> GuestComparison:
        """Train it on the data of the party ``guest``, and compare it with the model of which that party has ``part``."""
        ...


@final
@dataclass(frozen=True, kw_only=True)
class VerticalFacts:
    """The facts of a protocol that has the role ``guest``.

    Args:
        uses_labels: whether any message depends on the guest's labels. A node assumes so unless it is told otherwise.
        label_epsilon: the epsilon of label DP; None if the true labels are used.
        test_fraction: the share of the common rows that it holds out; None if it does not split them.
        alignment: its setting ``align``, the PSI with which it finds the common rows; None if it has no such setting.
        review_ids: the check of a party's ids that both runtimes make before a run, if any.
        share_reasons: the hosts that it asks for their own reason codes.
        pdo: the points that double the odds, if it trains a scorecard.
        own_model: the protocol's plain counterpart, with which the guest compares a finished model, if it has one.
        no_guest_baseline: a sentence that says why the guest cannot train alone for comparison; empty if it can.
    """

    uses_labels: bool = True
    label_epsilon: float | None = None
    test_fraction: float | None = None
    alignment: object | None = None
    review_ids: IdReview | None = None
    share_reasons: tuple[str, ...] = ()
    pdo: float | None = None
    own_model: GuestModel | None = None
    no_guest_baseline: str = ""


@final
@dataclass(frozen=True, kw_only=True)
class FleetFacts:
    """The facts of a protocol whose terms have devices.

    Args:
        population: the name under which the devices check in.
        uses_dp: whether the run is differentially private, so that a plan without a budget gets the default one.
        ships_preprocessing: whether the devices get the preprocessing together with their model.
    """

    population: str = ""
    uses_dp: bool = False
    ships_preprocessing: bool = False


@final
@dataclass(frozen=True, kw_only=True)
class ProtocolFacts:
    """What others need to know about a protocol with its current settings, beyond its terms and its requirements.

    A protocol sets only the fields that concern it.

    Args:
        lowest_quorum: the smallest quorum of any of its aggregators. A node takes that of the terms if it is smaller.
        cohort: its setting for the number of clients in a round, which may still be a share of the roster.
        over_selection: the factor by which it invites more clients than it needs.
        leaf_means: in a hierarchy, the most updates in one region's mean, and the most such means in a server round.
        driver_rounds: the limit that the plan sets on a driver's rounds.
        driver_evaluations: the limit that the plan sets on a driver's evaluations; 0 if only the rounds bound them.
        waits_for: the sites without which a deployed run pauses. "all" is for sums that must all be over the same sites,
            and "all_if_secure" if only secure sums must. With "nobody" it never pauses, since it answers in real time.
        reads_source: whether it reads the parties' tables as they are stored, without encoding any features.
        reads_float64: whether its features must not be rounded to float32.
        handles_gaps: whether it can use missing values, so that they need not be imputed.
        batches: how it forms batches; None if it leaves that to the learner.
        trains_once: whether one local training is all that a party's model gets, so that it needs more epochs.
        can_propose_trees: returns whether the sites could propose the trees of the plan's learner.
        explain_no_refit: if it has the setting ``refit``, returns what rules that out with a learner and an aggregation.
        refits: whether its result has also trained on the held-out rows, so that only its best model can be scored on them.
        starts_additive: whether its trees begin with an additive model, so that those of a fair baseline must too.
        additive_bends: whether that model has bends.
        party_learners: by party, the learners that replace the plan's.
        model_inputs: what its model takes in place of examples, as a noun phrase; empty if it takes examples.
        evaluation: how it evaluates; None if it has no settings for that.
        scored_model: the model that it scores, if it trains none.
        stopping_metric: the metric on which a run can stop early; empty if it cannot.
        own_patience: the patience with which it watches that metric although the plan states no rule; otherwise 0.
        sends_exact_histograms: returns whether, with the plan's learner, the server gets histograms without noise whose
            cells may hold single people.
        secure_sum_caveat: if it sums statistics and not model updates, a sentence without a full stop on what their exact
            totals still reveal. The guarantee of a secure sum without noise includes it.
        count_leaf_rows: returns, for the plan's learner, the number of rows that a tree's leaf is sure to have. A node
            compares it with its ``min_rows``, unless it is None.
        noise: its own record-level DP; None if it offers none.
        explain_no_shared_noise: if its sites can share the noise of DP-SGD, returns what rules that out with the plan's learner.
        can_evaluate_privately: returns whether it can evaluate the model of the plan's learner within a privacy budget.
        noised_evaluation: that evaluation, if the plan's budget has a share for it. A node then keeps its test rows.
        constructions: the cryptographic and DP building blocks that it uses, beyond those of its registry entry, its
            scheme and its alignment. With None, a plugin that uses no aggregation counts as undeclared.
        key_level: the name and the value of its setting for the size of HE keys; None if it generates none.
        analysis, vertical, fleet: the facts that concern only one kind of job.
    """

    # Participation
    lowest_quorum: float = 1.0
    cohort: int | None = None
    over_selection: float = 1.0
    leaf_means: tuple[int, int] | None = None
    driver_rounds: int = 0
    driver_evaluations: int = 0
    waits_for: Literal["quorum", "all", "all_if_secure", "nobody"] = "quorum"

    # Data
    reads_source: bool = False
    reads_float64: bool = False
    handles_gaps: bool = False

    # Training
    batches: BatchFacts | None = None
    trains_once: bool = False
    can_propose_trees: Callable[[Learner], bool] | None = None
    explain_no_refit: Callable[[Learner, Any], str] | None = None
    refits: bool = False
    starts_additive: bool = False
    additive_bends: bool = False
    party_learners: Mapping[str, Learner] = field(default_factory=dict)
    model_inputs: str = ""
    evaluation: EvaluationFacts | None = None
    scored_model: ScoredModel | None = None
    stopping_metric: str = ""
    own_patience: int = 0

    # Protection
    sends_exact_histograms: Callable[[Learner], bool] | None = None
    secure_sum_caveat: str = ""
    count_leaf_rows: Callable[[Learner], int | None] | None = None
    noise: NoiseFacts | None = None
    explain_no_shared_noise: Callable[[Learner], str] | None = None
    can_evaluate_privately: Callable[[Learner], bool] | None = None
    noised_evaluation: NoisedEvaluation | None = None
    constructions: tuple[Construction, ...] | None = None
    key_level: tuple[str, KeyLevel] | None = None

    # Kinds of job
    analysis: AnalysisFacts = AnalysisFacts()
    vertical: VerticalFacts = VerticalFacts()
    fleet: FleetFacts = FleetFacts()

    @property
    def adds_noise(self) -> bool:
        """Whether the protocol's own record-level DP is switched on."""
        return self.noise is not None and self.noise.budget is not None
