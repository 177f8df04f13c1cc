"""The base class of protocols.

A protocol must define :meth:`Protocol.roles` and :meth:`Protocol.terms`. The other members have defaults. They describe the protocol
to privacy statements and policies, and check a plan before it runs.
"""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, ClassVar, Literal, Self

from hansa.core.capabilities import Requirements
from hansa.core.learner import Learner
from hansa.core.model.scaling import ScalingRequest
from hansa.core.params import Layout
from hansa.core.privacy.allowance import Allowance
from hansa.core.privacy.claim import DPClaim
from hansa.core.protocol.aggregation import Aggregation
from hansa.core.protocol.coalitions import Coalitions
from hansa.core.protocol.facts import ProtocolFacts
from hansa.core.protocol.role import Role
from hansa.core.protocol.round_context import (
    LocalStep,
)
from hansa.core.stated_settings import RecordsSettings
from hansa.core.table import StudyOutline
from hansa.core.terms import PartyShare, Terms
from hansa.errors import ConfigError


class Protocol(RecordsSettings, ABC):
    """A federated protocol: a frozen dataclass of settings that assigns a program to each role."""

    _study_outline = StudyOutline()
    _scaling_request = ScalingRequest()

    @property
    def allowance(self) -> Allowance | None:
        """The privacy budget that the programs enforce, as set by :meth:`within`."""
        return None

    @property
    def question(self) -> object | None:
        """The analytics query that the parties answer, as a value with settings; None if they train a model."""
        return None

    @property
    def driver(self) -> str:
        """The submitter's code that the role ``server`` runs, as ``"package.module:name"``; empty if it runs none.

        A hub executes no submitted code, so such a server runs on a *coordinator*. No other party loads this code.
        """
        return ""

    @property
    def builds_model(self) -> bool:
        """Whether the driver builds the initial model, so that the learner and the plan's inputs need not."""
        return False

    @property
    def coalitions(self) -> Coalitions | None:
        """The coalitions of parties on which the run trains before its final model; None if it trains only that."""
        return None

    @property
    def final_training(self) -> Protocol:
        """The protocol without the trainings on :attr:`coalitions`, whose rounds its own terms may include."""
        return self

    def adapt_to(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Protocol:
        """Return the protocol with the settings that it leaves to the plan's other parts. This is idempotent.

        Raises:
            ConfigError: no value of such a setting suits them.
        """
        return self

    def list_analyses(self, aggregation: Aggregation[Any, Any]) -> Sequence[tuple[Protocol, Aggregation[Any, Any]]]:
        """Return the analytics protocols that a driver may run beside training, each once, with their aggregations."""
        return ()

    def with_study(self, outline: StudyOutline) -> Self:
        """Return the protocol with :attr:`study_outline`. A plan calls this for a protocol that asks queries."""
        if outline == self.study_outline:
            return self

        # The outline follows from the plan's other tables, so it is no field, and is neither written nor hashed.
        bound = copy.copy(self)
        object.__setattr__(bound, "_study_outline", outline)
        return bound

    @property
    def study_outline(self) -> StudyOutline:
        """The criteria and labels of the protocol's plan, which the answers to its queries account for."""
        return self._study_outline

    @property
    def agrees_on_scaling(self) -> bool:
        """Whether the protocol carries out its :attr:`scaling_request` before round 1."""
        return False

    def with_scaling(self, request: ScalingRequest) -> Self:
        """Return the protocol with :attr:`scaling_request`, which like the study's outline is no field."""
        if request == self.scaling_request:
            return self

        bound = copy.copy(self)
        object.__setattr__(bound, "_scaling_request", request)
        return bound

    @property
    def scaling_request(self) -> ScalingRequest:
        """The scales and fill values that the plan's ``[preparation]`` leaves to the protocol."""
        return self._scaling_request

    @property
    def rests_on(self) -> int | None:
        """The minimum number of rows behind any reported value; None if there is no query, or DP protects the rows."""
        return None

    @property
    def promise(self) -> str:
        """The guarantee of the protocol's own noise, as a sentence without a full stop; empty if it adds none."""
        return ""

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        """The DP guarantees of the protocol's own noise."""
        return ()

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        """Sentences that a user must read before running or approving the plan. A stage may declare them too."""
        return ()

    @property
    def exposes(self) -> str:
        """What others learn about individual parties despite secure aggregation, as a sentence without a full stop.

        Empty if they learn nothing.
        """
        return ""

    @property
    def sums(self) -> bool:
        """Whether parties send exact sums instead of updates; see :class:`~hansa.aggregation.statistics.exact_sum.ExactSum`."""
        return False

    contributes: ClassVar[str] = "model update"
    """A noun phrase for the vector that a party contributes to the aggregation."""

    compares_sites: ClassVar[bool] = False
    """Whether the protocol's result is each site's own metrics."""

    contributes_scores: ClassVar[bool] = False
    """Whether that vector holds the outputs of a party's own model on public examples, as in federated distillation."""

    @property
    def uses(self) -> frozenset[Literal["learner", "aggregation"]]:
        """The parts of a plan that the protocol uses. A plan that sets any other part is rejected."""
        return frozenset(("learner", "aggregation"))

    @abstractmethod
    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        """Return the roles by name, for a plan's learner and aggregation.

        Raises:
            PlanError: the protocol is incompatible with them.
        """

    @abstractmethod
    def terms(self) -> Terms:
        """Return the protocol's requirements: rounds, cohort size, quorum and sampling."""

    def facts(self) -> ProtocolFacts:
        """Return what plans, runtimes and a node's guard need to know about the protocol, with its current settings.

        A subclass of another protocol changes the inherited record, as in ``replace(super().facts(), ...)``. To read
        the record of any protocol, call :func:`~hansa.core.protocol.get_protocol_facts`.
        """
        return ProtocolFacts()

    def requirements(self) -> Requirements:
        """Return what the protocol needs of the learner and supports of the data, with its current settings."""
        return Requirements()

    def shared_requirements(self) -> Sequence[Requirements]:
        """Return the records that a base class adds to the :meth:`requirements` of each of its subclasses."""
        return ()

    def can_sum_securely(self, learner: Learner) -> bool:
        """Return whether the protocol, with its current settings, needs only the sum of the parties' contributions.

        A plan that names no aggregation then gets a secure sum, and otherwise the plain mean.
        """
        return False

    def fill_defaults(self, aggregation: Aggregation[Any, Any], privacy: Any) -> Mapping[str, Any]:
        """Return new values for a plan's ``aggregation`` and ``privacy``, if the protocol has defaults of its own.

        *Guarantees*: idempotence. A plan that already has these values is unchanged.

        Raises:
            ConfigError: the plan's values do not suit the protocol.
        """
        return {}

    def within(self, allowance: Allowance | None) -> Protocol:
        """Return a copy of the protocol that enforces ``allowance``, or no budget if it is None.

        Raises:
            ConfigError: the protocol does not support a privacy budget.
        """
        if allowance is None:
            return self
        raise ConfigError(
            f"privacy: {type(self).__name__} does not support a privacy budget; use a round-based protocol"
        )

    def list_personal_layers(self, learner: Learner, layout: Layout) -> frozenset[str]:
        """Return the names of the tensors that never leave a party, so that the global model lacks their trained values."""
        return frozenset()

    def make_local_step(self, learner: Learner) -> LocalStep | None:
        """Return the client's training step, or None if the protocol has no rounds of model updates.

        The simulator calls it to compute the honest updates that a Byzantine party knows.
        """
        return None

    def resolve_share(self, share: PartyShare, parties: int) -> int:
        """Return the number for one of the protocol's settings that is a share, if this many parties can train.

        Raises:
            ConfigError: the share has no single value for them.
        """
        return share.of(parties)

    def forecast(self, parties: int) -> str:
        """Return a human-readable note on what to expect of a run with this many parties; empty if there is none.

        Raises:
            ConfigError: the protocol cannot run with this many parties.
        """
        return ""

    def check_inputs(self, names: Collection[str]) -> None:
        """Check that a run can start from the plan's inputs, the named results of earlier runs.

        Raises:
            ConfigError: the inputs do not suit this protocol.
        """

    def check(self, learner: Learner, metrics: Collection[str], tested: Callable[[], bool]) -> None:
        """Check before the run that every setting refers to something that the run will measure.

        Args:
            learner: the plan's learner.
            metrics: the names of its metrics.
            tested: returns whether the model is evaluated on a central test set.

        Raises:
            ConfigError: a setting could never take effect.
        """
