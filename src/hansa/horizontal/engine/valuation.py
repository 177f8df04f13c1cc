"""Valuation by retraining for horizontal protocols; see :mod:`hansa.incentives.retraining`."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from msgspec import structs

from hansa.aggregation.attribution import Attribution
from hansa.core.capabilities import get_stage_facts
from hansa.core.learner import Learner
from hansa.core.pipeline import Pipeline, stages
from hansa.core.privacy.events import Correlated, Mechanism
from hansa.core.protocol import Aggregation, Protocol, Role, get_protocol_facts
from hansa.core.protocol.coalitions import Coalitions
from hansa.core.services import Service
from hansa.core.terms import Terms
from hansa.errors import ConfigError
from hansa.horizontal.engine.evaluation import Evaluation
from hansa.plan.party_counts import allow_two_parties

MakeRoles = Callable[[Any, Learner, Aggregation[Any, Any]], Mapping[str, Role]]
"""Returns a protocol's roles without the valuation."""

_MIN_SECURE_COALITION: Final = 2


def vary[P](protocol: P, **changes: Any) -> P:
    """Return a protocol with other settings. Unlike ``dataclasses.replace``, this keeps what its plan has attached."""
    varied = copy.copy(protocol)
    vars(varied).update(changes)
    return varied


class ValuesClients(Protocol):
    """The base class of the horizontal protocols that have the setting ``attribution``."""

    attribution: Attribution | None

    n_trainings = 1
    """In the protocol of a single training, the number of trainings that share a client's privacy budget."""
    refit = False
    """Whether the run trains again on all rows; see :mod:`.refit`. A protocol that can do so makes this a setting."""

    def _share_attribution(self) -> None:
        """Make the attribution follow the number of the run's parties. Call this when the protocol is constructed."""
        if self.attribution is not None:
            object.__setattr__(self, "attribution", self.attribution.for_all_parties())

    @property
    def coalitions(self) -> Coalitions | None:
        return self.attribution.coalitions if self.attribution is not None and self.attribution.retrains else None

    @property
    def final_training(self) -> Protocol:
        if get_protocol_facts(self).refits:
            return vary(self, refit=False)
        if self.attribution is None or not self.attribution.retrains:
            return self
        return vary(self, attribution=None, n_trainings=self.attribution.count_trainings())


def add_trainings(terms: Terms, attribution: Attribution | None) -> Terms:
    """Return the terms of a whole run, given those of its final training.

    Policies and the privacy accountant then count every round in which a party may train. A small coalition samples its
    members more often than the plan's cohort would, so there is no amplification by sampling.
    """
    if attribution is None or not attribution.retrains or terms.rounds is None:
        return terms

    sampling = "other" if terms.sampling in ("uniform", "turns") else terms.sampling
    return structs.replace(
        terms,
        rounds=terms.rounds * attribution.count_trainings(),
        reports=terms.rounds,
        sampling="any" if sampling == "poisson" else sampling,
    )


def choose_coalitions(protocol: Any, aggregation: Aggregation[Any, Any]) -> Attribution:
    """Return a protocol's attribution with its smallest coalition, by default the smallest that the aggregation accepts.

    Raises:
        ConfigError: the plan cannot train on coalitions.
    """
    attribution: Attribution = protocol.attribution
    if protocol.evaluation.n_held_out:
        raise ConfigError("attribution: retraining values every party, so none can be held out; remove one of the two")
    if any(isinstance(stage, Mechanism) and isinstance(stage.guarantee(), Correlated) for stage in stages(aggregation)):
        raise ConfigError("attribution: correlated noise is accounted for one training only; use another noise stage")

    n_parties = attribution.parties
    if n_parties < 2:
        return replace(attribution, min_coalition=1)

    if attribution.min_coalition is None:
        stage_minimum = max(get_stage_facts(stage).min_parties or 1 for stage in stages(aggregation))
        sizes = range(min(stage_minimum, n_parties - 1), n_parties)
    else:
        sizes = range(attribution.min_coalition, min(attribution.min_coalition + 1, n_parties))

    problem = f"it needs a coalition of fewer than all {n_parties} parties"
    for size in sizes:
        try:
            _check_size(protocol, aggregation, size)
        except ConfigError as error:
            problem = f"a coalition of {size} cannot train ({error})"
        else:
            return replace(attribution, min_coalition=size)
    raise ConfigError(f"attribution: {problem}; change min_coalition, or add parties")


def _check_size(protocol: Any, aggregation: Aggregation[Any, Any], size: int) -> None:
    """Raise ``ConfigError`` unless the aggregation accepts a coalition of this size."""
    if aggregation.is_secure and size < _MIN_SECURE_COALITION:
        raise ConfigError("its secure sum would be one party's update")

    restricted_protocol, restricted_aggregation = restrict_to_coalition(protocol, aggregation, size, min_size=size)
    terms = restricted_protocol.terms()
    restricted_aggregation.check(structs.replace(terms, cohort=terms.cohort or size))


def restrict_to_coalition(
    protocol: Any, aggregation: Aggregation[Any, Any], size: int, min_size: int
) -> tuple[Any, Aggregation[Any, Any]]:
    """Return the protocol and the aggregation with which a coalition trains. Dropouts never leave less than ``min_size``."""
    planned_cohort = get_protocol_facts(protocol).cohort
    cohort = size if planned_cohort is None else min(planned_cohort, size)
    changes = {"quorum": max(protocol.quorum, min(min_size / cohort, 1.0))}
    if not protocol.stop.ends:
        changes["evaluation"] = Evaluation(every=0, parties=0, keep_best=False)
    if planned_cohort is not None:
        # A compressed broadcast has no round number by which a client could tell its training.
        changes |= {"cohort": cohort, "broadcast": None}
    if protocol.allowance is not None:
        changes["allowance"] = replace(protocol.allowance, population=1)
    restricted = vary(protocol.final_training, **changes)

    if size == 2:
        aggregation = allow_two_parties(aggregation)
    if isinstance(aggregation, Pipeline):
        aggregation = replace(aggregation, terms=restricted.terms())
    return restricted, aggregation


def add_valuation(
    protocol: Any, learner: Learner, aggregation: Aggregation[Any, Any], make_roles: MakeRoles
) -> Mapping[str, Role]:
    """Return the roles of a protocol whose attribution retrains."""
    add = ADD_VALUATION.load()
    return add(protocol, learner, aggregation, make_roles)


ADD_VALUATION: Final[
    Service[Callable[[ValuesClients, Learner, Aggregation[Any, Any], MakeRoles], Mapping[str, Role]]]
] = Service("hansa.horizontal.engine.coalition_game")
"""Implements :func:`add_valuation`."""
