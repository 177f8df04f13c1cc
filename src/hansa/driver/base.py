"""What every plan with a driver declares: what the driver may see, and how much it may ask."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final, Literal, Self, get_args

from hansa.aggregation.clipping import clip
from hansa.aggregation.statistics.exact_sum import is_noisy, make_summation
from hansa.aggregation.weighted_mean import mean
from hansa.config import registry, schema, validation
from hansa.config.settings import coerce_fields
from hansa.config.units import in_bytes
from hansa.core.capabilities import TRAINING_OPTIONS, ClientWeights, Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.pipeline import ServerStage, stages
from hansa.core.privacy.allowance import Allowance
from hansa.core.privacy.events import Mechanism
from hansa.core.privacy.threat_model import Harm, Leak, SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, Protocol, ProtocolFacts, Role, Withdraw, sent_by
from hansa.core.protocol.role import TEST_METRICS, UPDATES
from hansa.core.terms import Drawing, Terms
from hansa.driver.client import make_client_role
from hansa.driver.limits import DEFAULT_CLIP_NORM, Limits, Visibility
from hansa.driver.messages import CoordinatorState, MetricNames, PartyMetrics
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "The driver and its coordinator may be malicious; the other assumptions are those of the plan's aggregation. Each"
    " party answers only as many calls as the plan declares. The driver chooses every model and every local setting,"
    " such as a single step or any number of epochs, and no owner reviews those.",
    statements=(
        ThreatStatement(
            'With ``visibility = "replies"`` it sees the update and the metrics of each party.',
            when=lambda run: run.component.visibility == "replies",
        ),
        ThreatStatement(
            'With ``"sums"`` it sees only secure sums, over cohorts that the plan fixes and for which all parties'
            " got the same model and settings, and the names of each party's metrics. A sum can still reveal much: a"
            " crafted model can make it expose training rows, a metric that only one party has is that party's, and"
            " with a smaller cohort, a quorum below 1 or a run that resumes with other parties, two sums can differ"
            ' by one party. Only ``"noised"`` bounds that.',
            when=lambda run: run.component.visibility != "replies",
        ),
        ThreatStatement(
            "The parties then add the noise themselves, and answer neither evaluations nor queries. With local noise"
            " and no secure sum, the coordinator sees each noised update.",
            when=lambda run: run.component.visibility == "noised",
        ),
        ThreatStatement(
            "As in any analysis, a party bounds a query's exchanges, but not their public state, which without a"
            " secure sum may differ in a resumed run."
        ),
        ThreatStatement(
            "Under a secure sum the coordinator also sees a query's small counts, and a node trusts it to suppress"
            ' them unless its policy has the disclosure scope ``"site"``.',
            when=lambda run: run.is_secure,
        ),
    ),
    reveals=(
        Leak(
            "the submitter's code runs the server, and can craft a model that makes the updates expose individual"
            " people's records",
            Harm.RECORDS,
            when=lambda run: run.is_exact and "learner" in run.component.uses,
        ),
        SiteOutput("model updates", when=lambda run: "learner" in run.component.uses),
        Leak(
            "the submitter's code sees all that the server does",
            Harm.LIMITED,
            when=lambda run: not run.is_exact or "learner" not in run.component.uses,
        ),
    ),
)


@dataclass(frozen=True, kw_only=True)
class DriverProtocol(Protocol):
    """The settings common to all protocols whose server runs the submitter's code.

    Args:
        rounds: the maximum number of rounds that the driver may ask for.
        visibility: the most that the driver sees: each party's ``"replies"``, only secure ``"sums"``, or only
            ``"noised"`` aggregates. ``"sums"`` adds secure aggregation to a plan that sets no aggregation. A plan with
            secure aggregation or client-level DP gets the matching value by itself. The added secure sum accepts updates
            up to an L2 norm of 1000; for another bound, write the aggregation yourself.
        cohort: the number of parties in a round; None for all. A driver that sees replies can choose others. Otherwise
            the parties take turns.
        weights: whether the mean weights the parties by their ``"examples"``, or is ``"uniform"``, as under DP.
        quorum: the minimum fraction of a call's parties that must answer, in (0, 1].
        missed_quorum: ``"stop"`` ends the run; ``"skip"`` gives the driver a result without contributors.
        deadline: the timeout of a call, in seconds.
        max_journal_size: the limit in bytes on the results that the coordinator keeps for a replay. Beyond it, the
            oldest are deleted, and the run cannot recover from a crash before the driver's next checkpoint.
        allowance: the privacy budget. It is set from the plan's budget and never appears here in a plan file.
    """

    rounds: int = 0
    visibility: Visibility = "replies"
    cohort: int | None = None
    weights: Literal["examples", "uniform"] = "examples"
    quorum: float = 1.0
    missed_quorum: Literal["stop", "skip"] = "stop"
    deadline: float = 600.0
    max_journal_size: Annotated[int, schema.Text(in_bytes)] = 10**10
    allowance: Allowance | None = field(default=None, repr=False, metadata={schema.ASIDE: True})

    def __post_init__(self) -> None:
        coerce_fields(self)
        name = type(self).__name__
        validation.count(f"{name}.rounds", self.rounds, least=0)
        validation.choice(f"{name}.visibility", self.visibility, get_args(Visibility))
        validation.choice(f"{name}.weights", self.weights, ("examples", "uniform"))
        validation.in_unit(f"{name}.quorum", self.quorum, zero=False)
        validation.choice(f"{name}.missed_quorum", self.missed_quorum, ("stop", "skip"))
        validation.positive(f"{name}.deadline", self.deadline)
        validation.count(f"{name}.max_journal_size", self.max_journal_size, least=0)
        if self.cohort is not None:
            validation.count(f"{name}.cohort", self.cohort)

    @property
    def exposes(self) -> str:
        if self.visibility == "replies":
            return "The submitter's driver can ask single parties, and sees each reply"
        return ""

    @property
    def sums(self) -> bool:
        return "learner" not in self.uses  # such a driver only queries

    @property
    def _allowed_rounds(self) -> int:
        return self.rounds if self.allowance is None else min(self.rounds, self.allowance.rounds)

    def terms(self) -> Terms:
        sampling: Drawing = "all"
        if self.cohort is not None:
            sampling = "other" if self.visibility == "replies" else "turns"

        population = 1 if self.allowance is None else self.allowance.population
        min_parties = max(self.cohort or 1, population)
        return Terms(
            rounds=max(1, self._allowed_rounds),
            timeout=self.deadline,
            cohort=self.cohort,
            quorum=self.quorum,
            sampling=sampling,
            skips=self.missed_quorum == "skip",
            min_parties=min_parties,
            setting="cohort" if min_parties == self.cohort else "",
        )

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(lowest_quorum=self.quorum, cohort=self.cohort, driver_rounds=self.rounds)

    def requirements(self) -> Requirements:
        # A secure sum gives all parties equal weight unless the algorithm insists, and it should not change the model.
        weights = ClientWeights(self.weights, "chosen" if self.visibility == "sums" else "default")
        return Requirements(data_options=(*TRAINING_OPTIONS, "test"), allows_local_tensors=True, weights=weights)

    def within(self, allowance: Allowance | None) -> Self:
        return replace(self, allowance=allowance)

    def fill_defaults(self, aggregation: Aggregation[Any, Any], privacy: Any) -> Mapping[str, Any]:
        has_client_budget = privacy is not None and privacy.unit == "client"
        if has_client_budget or is_noisy(aggregation):
            return {"protocol": replace(self, visibility="noised")}
        if self.visibility == "noised":
            raise ConfigError('visibility = "noised" needs client-level DP; add a [privacy] table with epsilon')

        if aggregation.is_secure:
            return {"protocol": replace(self, visibility="sums")}
        if self.visibility == "replies":
            return {}
        if aggregation != mean():
            raise ConfigError('visibility = "sums" needs an aggregation that ends with secure_sum, or none')

        secure_sum = registry.find("stages", "secure_sum")()
        return {"aggregation": clip(DEFAULT_CLIP_NORM) | secure_sum}

    def _make_limits(self, learner: Learner, aggregation: Aggregation[Any, Any], **further: Any) -> Limits:
        """Return the limits of a run with these parts.

        Raises:
            ConfigError: the parties could not enforce the aggregation against the driver.
        """
        for stage in stages(aggregation):
            name = schema.display_name(type(stage))
            if isinstance(stage, ServerStage) and isinstance(stage, Mechanism):
                raise ConfigError(
                    f"{name} adds its noise on the driver's own machine, so it protects nobody from the driver; use"
                    " skellam with secure_sum, as a [privacy] table does for three or more parties, or local noise"
                )
            if isinstance(stage, Aggregation) and stage.is_secure and name != "secure_sum":
                raise ConfigError(f"a driver's secure aggregation must be secure_sum, not {name}")

        # Only a secure sum gives a party the roster, from which it derives its turns.
        if self.visibility == "noised" and self.cohort is not None and not aggregation.is_secure:
            raise ConfigError("without secure_sum, the parties cannot hold a driver to their turns; remove cohort")

        return Limits(
            visibility=self.visibility,
            rounds=self._allowed_rounds,
            weights=self.weights,
            deadline=self.deadline,
            allowance=self.allowance,
            terms=self.terms(),
            learner=learner,
            aggregation=aggregation,
            **further,
        )


def make_roles(limits: Limits, server: Callable[[Party], Coroutine[Any, Any, Any]]) -> dict[str, Role]:
    """Return the roles of a run whose parties train, evaluate and answer queries through Hansa's own programs."""
    replies: list[type[Message]] = [*limits.aggregation.messages, Withdraw]
    if limits.analyses:
        replies += make_summation(limits.aggregation, limits.terms).messages
    if limits.evaluation_numbers or limits.train_metrics_numbers:
        replies.append(PartyMetrics if limits.shows_replies else MetricNames)

    summands = [UPDATES] if limits.train_numbers else []
    if limits.evaluation_numbers and not limits.shows_replies:
        summands.append(TEST_METRICS)
    summands += [analysis.summand for analysis in limits.analyses.values()]

    return {
        "server": Role(
            server,
            sent_by("client", kinds=replies),
            starts=True,
            saves=CoordinatorState,
            result=Params,
            summands={"client": tuple(summands)},
        ),
        "client": make_client_role(limits),
    }


def check_reference(setting: str, reference: object) -> None:
    """Check that a setting names an object as ``"package.module:name"``."""
    module, _, name = str(reference).partition(":")
    if not isinstance(reference, str) or not module or not name:
        raise ConfigError(f"{setting} must be named as 'package.module:name', not {reference!r}")
