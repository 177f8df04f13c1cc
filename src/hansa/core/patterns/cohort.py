"""Programs that a simulator can run for a whole cohort at once, without a coroutine per party."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any

from hansa.core.disclosure import OutputChecker
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, SecureSumEmulation
from hansa.core.rng import Key
from hansa.core.update import Update


@dataclass(frozen=True, slots=True)
class Cohort:
    """Parties without inputs from earlier runs that have all received the same invitation.

    Args:
        names: the parties' names.
        train: their training examples.
        saved: their last saved states.
        agreement: see :class:`~hansa.core.party.Party`.
        key: the root of the run's public randomness.
        population: all parties of their role.
        derive_secret: maps a position in ``names``, a label and indices to that party's
            :meth:`~hansa.core.party.Party.secret`.
        secure_sum_emulation: see :class:`~hansa.core.party.Party`.
        output_checker: that of every party; None if they have no rules.
    """

    names: Sequence[str]
    train: Sequence[Examples]
    saved: Sequence[Message | None]
    agreement: bytes
    key: Key
    population: Sequence[str]
    derive_secret: Callable[..., bytes]
    secure_sum_emulation: SecureSumEmulation | None
    output_checker: OutputChecker | None

    def derive_key(self, party: str, label: str, *indices: int) -> Key:
        """Return one party's :meth:`~hansa.core.party.Party.rng` key."""
        return self.key.child(f"{party}/{label}", *indices)

    def derive_keys(self, label: str, *indices: int) -> list[Key]:
        """Return every party's :meth:`~hansa.core.party.Party.rng` key."""
        return self.key.derive_children(self.names, f"/{label}", *indices)


@dataclass(frozen=True, slots=True)
class CohortTraining:
    """The call to ``learner.fit`` that each party of a cohort makes on its training examples.

    Args:
        learner, params: common to all calls.
        works, keys: each party's other arguments.
    """

    learner: Learner
    params: Params
    works: Sequence[LocalWork]
    keys: Sequence[Key]


@dataclass(frozen=True, slots=True)
class CohortStep:
    """All the effects of each party's program: it computes ``learner.fit``, may save, replies to the inviter and returns.

    Args:
        training: the calls to ``fit``.
        make_replies: maps a position in the cohort and the updates of the parties from there on to their replies, which
            have one class. It must be pure. If it raises, those parties run their own programs.
        make_state: returns the state that a party saves; None if it saves none.
    """

    training: CohortTraining
    make_replies: Callable[[int, Sequence[Update]], Sequence[Message]]
    make_state: Callable[[], Message] | None = None


class CohortProgram(ABC):
    """A role's program with a vectorized form. The coroutine is the reference, and all that a deployment runs.

    A wrapper around the program, such as an attack, is a plain function and thus has no vectorized form.
    """

    @abstractmethod
    def __call__(self, me: Party) -> Coroutine[Any, Any, Any]:
        """Return one party's coroutine."""

    @abstractmethod
    def can_vectorize(self, invitation: Message) -> bool:
        """Return whether the plan and the invitation allow :meth:`vectorize`, before any party's data is loaded."""

    @abstractmethod
    def vectorize(self, invitation: Message, cohort: Cohort) -> CohortStep | None:
        """Return what the coroutines would do, or None if any of them would do something else. It must be pure."""

    @abstractmethod
    def can_predict_training(self, invitation: Message) -> bool:
        """Return whether the plan and the invitation allow :meth:`predict_training`. :meth:`can_vectorize` implies it."""

    @abstractmethod
    def predict_training(self, invitation: Message, cohort: Cohort) -> CohortTraining | None:
        """Return how the coroutines will train, whatever they do with the updates; None if unknown. It must be pure."""
