"""The protocol whose server side is the user's own Python function."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Literal, final

from hansa.aggregation.statistics.exact_sum import make_summation
from hansa.analytics.analysis import Analysis
from hansa.analytics.query import Query
from hansa.config import schema, validation
from hansa.core.capabilities import list_run_notes
from hansa.core.learner import Learner
from hansa.core.params import Layout, Params
from hansa.core.party import Party
from hansa.core.pipeline import stages
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import Aggregation, LocalStep, Protocol, ProtocolFacts, Role
from hansa.core.site import Site
from hansa.driver import api, coordinator
from hansa.driver.base import DriverProtocol, check_reference, make_roles
from hansa.driver.calls import evaluation, models, queries, training
from hansa.driver.client import make_algorithm
from hansa.driver.limits import Limits
from hansa.driver.local_models import add_personal_model, compute_honest_update
from hansa.driver.runners import ProcessRunner, Runner, ThreadRunner, find_bundled_code
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(extends="hansa.driver.base")

_HANDLERS: Final[Mapping[str, coordinator.Handler]] = {
    "initial_model": models.initial_model,
    "sample": training.sample,
    "train": training.train,
    "evaluate": evaluation.evaluate,
    "evaluate_locally": evaluation.evaluate_locally,
    "query": queries.query,
    "log": coordinator.log,
    "checkpoint": coordinator.checkpoint,
    "finish": models.return_model,
    "fail": coordinator.fail,
}


@final
@dataclass(frozen=True, kw_only=True)
class Driven(DriverProtocol):
    """A custom workflow: a plain function, the *driver*, decides what the parties train, evaluate and answer.

    >>> import hansa as hs
    >>> def main(fed):
    ...     model = fed.initial_model()
    ...     for round in range(fed.rounds):
    ...         model = fed.train(model, settings={"lr_scale": 0.9**round}).model
    ...     return model
    >>> data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3)
    >>> hs.simulate(hs.Plan(hs.Driven(main=main, rounds=5), hs.learners.Softmax()), data).status
    'completed'

    Args:
        main: the driver, or its ``"package.module:name"``. It takes a :class:`~hansa.driver.Driver`, and returns the
            final model or None.
        config: values for the driver, which it reads as ``config``.
        evaluations: the maximum number of federated evaluations; by default one before training, and one for each round.
        queries: the analytics queries that the driver may ask, by name. All parties must answer them. Each
            counts towards a node's ``max_queries``, whether the driver asks it or not.
        min_rows: the minimum cell size in their answers, as in :class:`~hansa.analytics.Analysis`.

    The other arguments are those of :class:`~hansa.driver.base.DriverProtocol`.
    """

    main: Any
    config: Mapping[str, Any] = field(default_factory=dict, hash=False)
    evaluations: int | None = None
    queries: Mapping[str, Query] = field(default_factory=dict, hash=False)
    min_rows: int = 5

    def __post_init__(self) -> None:
        DriverProtocol.__post_init__(self)
        if not callable(self.main):
            check_reference("Driven.main", self.main)
        if self.evaluations is not None:
            validation.count("Driven.evaluations", self.evaluations, least=0)
        validation.count("Driven.min_rows", self.min_rows)
        if not (self.rounds or self.evaluations or self.queries):
            raise ConfigError("Driven: the plan allows the driver no call; set rounds, evaluations or queries")

    @property
    def driver(self) -> str:
        return str(schema.write(self.main))

    @property
    def uses(self) -> frozenset[Literal["learner", "aggregation"]]:
        if self.rounds or self.evaluations:
            return frozenset(("learner", "aggregation"))
        return frozenset(("aggregation",))

    def list_analyses(self, aggregation: Aggregation[Any, Any]) -> Sequence[tuple[Protocol, Aggregation[Any, Any]]]:
        return [
            (analysis, make_summation(aggregation, analysis.terms())) for analysis in self._make_analyses().values()
        ]

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        evaluations = self.evaluations
        if evaluations is None:
            evaluations = self.rounds + 1 if self.rounds else 0

        limits = self._make_limits(learner, aggregation, evaluations=evaluations, analyses=self._make_analyses())
        if limits.is_private and (self.queries or self.evaluations):
            raise ConfigError(
                "Driven: the plan's epsilon would cover neither queries nor evaluations; remove them, and ask a query in"
                " a plan of its own, with record_level_dp"
            )
        for analysis, summation in self.list_analyses(aggregation):
            analysis.roles(learner, summation)  # this rejects a query that needs secure aggregation

        roles = make_roles(limits, partial(self._serve, limits))
        if self.rounds:
            roles["client"] = add_personal_model(roles["client"], learner)
        return roles

    def list_personal_layers(self, learner: Learner, layout: Layout) -> frozenset[str]:
        return frozenset(make_algorithm(learner).personal_layers(layout))

    def make_local_step(self, learner: Learner) -> LocalStep | None:
        return partial(compute_honest_update, learner) if self.rounds else None

    def _make_analyses(self) -> dict[str, Analysis]:
        analyses = {}
        for name in sorted(self.queries):
            analysis = Analysis(query=self.queries[name], min_rows=self.min_rows, deadline=self.deadline)
            analyses[name] = analysis.with_study(self.study_outline)
        return analyses

    async def _serve(self, limits: Limits, me: Party) -> Params | None:
        spec = coordinator.DriverSpec(
            launch=partial(self._launch, coordinator.get_site(me)),
            handlers=_HANDLERS,
            start={"config": self.config, "evaluations": len(limits.evaluation_numbers)},
            seed=me.rng("driver").generator().bytes(32),  # public, so that a deployment draws as its simulation did
            max_journal_size=self.max_journal_size,
            notes=list_run_notes(self, limits.learner, stages(limits.aggregation)),
        )
        return await coordinator.run_driver(me, limits, spec)

    def _launch(self, site: Site) -> Runner:
        if site.run.is_simulated and (callable(self.main) or find_bundled_code(site, self.driver) is None):
            return ThreadRunner(partial(api.run_function, self.main))
        return ProcessRunner(site, api.__name__, self.driver)

    def facts(self) -> ProtocolFacts:
        return replace(super().facts(), driver_evaluations=self.evaluations or 0)
