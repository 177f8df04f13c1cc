"""The interface of poisoning attacks: data poisoning changes the training set, and model poisoning the update.

These attacks run only in simulations. A corrupt party follows the protocol and applies the plan's stages, because the
aggregator would reject anything else. Corrupt parties collude without messages: they know each other's data, so each
can compute the others' honest updates.

An attack declares in :attr:`Attack.needs` which updates its formula takes. Unless the user sets ``knowledge``, it gets the
least knowledge that provides them.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from enum import StrEnum
from typing import ClassVar, Final, Literal, Self, TypeAlias, cast, final

from hansa.config.settings import coerce_fields
from hansa.core.examples import Examples
from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.services import Service
from hansa.core.tensor import Array
from hansa.errors import ConfigError

Need: TypeAlias = Literal["own", "several", "honest"]
"""The updates that an attack's formula takes: the party's own, those of several parties, or those of honest parties."""


class _Unset(StrEnum):
    """The default of ``knowledge``. It equals ``"corrupt"``, but can be told from a user's explicit choice of that."""

    KNOWLEDGE = "corrupt"

    def __repr__(self) -> str:
        return repr(self.value)


_UNSET_KNOWLEDGE: Final = cast(Literal["corrupt"], _Unset.KNOWLEDGE)


@final
@dataclass(frozen=True, kw_only=True)
class Scenario:
    """What an attack faces in a run, as far as that is known before the first round.

    Args:
        cohort: the number of parties per round.
        corrupt: the expected number of corrupt parties per round.
        examples: returns the clean training examples of each corrupt party.
    """

    cohort: int
    corrupt: int
    examples: Callable[[], list[Examples]]


@final
@dataclass(frozen=True)
class Insight:
    """The attacker's knowledge when it crafts an update.

    An update has ``sent`` coordinates: the model's trainable parameters, followed by any extra vectors of the
    algorithm, such as SCAFFOLD's control variates. An attack must supply those too.

    Args:
        own: the party's honestly computed update, shape (sent,).
        known: returns the honest updates of all parties whose data the attacker knows, shape (parties, sent).
        aggregate: returns the output of the plan's pipeline if all corrupt parties send the given update, shape
            (sent,).
        params: the round's global model, without the tensors whose role is local.
        round: the round number.
        cohort: the number of parties per round.
        corrupt: the expected number of corrupt parties per round.
        key: the party's own randomness for this round.
        common: randomness shared by all corrupt parties, the same in every round.
        learner: the plan's learner.
        examples: returns the party's clean examples.
        trained: returns the update from honest training on the given examples, shape (sent,).
        model: the whole global model, which the learner accepts; None stands for ``params``.
        honest: returns the updates of the parties that are not corrupt, shape (parties, sent); None if the attacker
            knows none of them.
        rank: the party's position among the attack's corrupt parties, from 0.
    """

    own: Array
    known: Callable[[], Array]
    aggregate: Callable[[Array], Array]
    params: Params
    round: int
    cohort: int
    corrupt: int
    key: Key
    common: Key
    learner: Learner
    examples: Callable[[], Examples]
    trained: Callable[[Examples], Array]
    model: Params | None = field(default=None, kw_only=True)
    honest: Callable[[], Array] | None = field(default=None, kw_only=True)
    rank: int = field(default=0, kw_only=True)

    def get_benign_updates(self) -> Array:
        """Return the honest parties' updates, or with partial knowledge the corrupt parties' clean updates in their place."""
        if self.honest is None:
            return self.known()
        return self.honest()


@dataclass(frozen=True, kw_only=True)
class Attack(ABC):
    """Base class of poisoning attacks, which change the corrupt parties' examples, their updates, or both.

    Corrupt parties still apply the plan's stages, such as clipping. Before ``start_round``, the run is bit-identical to
    one without the attack. After ``end_round``, they train honestly from the client state that the attack left them.

    Attackers compute the updates that they know by training on those parties' data, even if the round did not sample
    them. They know no client state, so under an algorithm such as SCAFFOLD these updates are estimates. By default,
    ``mimic`` knows all data, and so do ``alie``, ``inner_product``, ``min_max``, ``min_sum`` and ``tailored`` if only
    one party is corrupt.

    The round metric ``attack_distance`` is ``|sent - honest| / |honest|``, averaged over the corrupt parties. Several
    attacks have ``attack_1_distance`` and so on. For data poisoning it takes a second training on the clean examples,
    so it is omitted where clients keep their own model or files, as in distillation or with a training script.

    Args:
        parties: the corrupt parties: their names, or a count or fraction sampled with the plan's seed.
        start_round: the first round of the attack; the parties are honest before it.
        end_round: the last round of the attack; None for no end.
        knowledge: whose data the attacker knows: ``"corrupt"`` (partial knowledge) or ``"all"`` (omniscient). If it is
            not set, an attack that needs more than the corrupt parties' data gets ``"all"``.

    Attributes:
        needs: the updates that :meth:`forged` takes: ``"own"``, those of ``"several"`` parties, or those of ``"honest"``
            parties.
    """

    needs: ClassVar[Need] = "own"

    parties: int | float | tuple[str, ...] = 0.2
    start_round: int = 1
    end_round: int | None = None
    knowledge: Literal["corrupt", "all"] = _UNSET_KNOWLEDGE

    def __post_init__(self) -> None:
        validate_attack(self)

    def poisoned(self, examples: Examples, classes: int, key: Key) -> Examples:
        """Return a corrupt party's poisoned training set. The default leaves it unchanged.

        Args:
            examples: the party's clean examples.
            classes: the number of classes; 0 if the task has none.
            key: the party's randomness.
        """
        return examples

    def poison_at_rank(self, examples: Examples, classes: int, key: Key, rank: int, attackers: int) -> Examples:
        """Return the poisoned training set of one of several attackers. The default calls :meth:`poisoned`.

        Override it if the attackers divide the work.

        Args:
            examples, classes, key: as in :meth:`poisoned`.
            rank: the party's position among the corrupt parties, from 0.
            attackers: the number of corrupt parties.
        """
        return self.poisoned(examples, classes, key)

    def fill_defaults(self, scenario: Scenario) -> Self:
        """Return the attack with a value for each unset setting whose default depends on the run."""
        return self

    def find_defect(self) -> str:
        """Return why these settings leave every update honest, or an empty string if they do not."""
        return ""

    def admit(self, cohort: int, corrupt: int) -> None:  # noqa: B027 - most attacks have no precondition
        """Check before the first round that the attack works with ``corrupt`` attackers among ``cohort`` parties.

        Raises:
            ConfigError: the attack would have no effect.
        """

    @abstractmethod
    def forged(self, insight: Insight) -> Array:
        """Return the poisoned update that a corrupt party sends, shape (sent,)."""


def has_default_knowledge(attack: Attack) -> bool:
    """Return whether the user left the attack's ``knowledge`` unset."""
    knowledge: object = attack.knowledge
    return knowledge is _Unset.KNOWLEDGE


def validate_attack(attack: Attack) -> None:
    """Validate the settings common to all attacks, and ``scale``, ``z`` and ``deviation`` where present.

    Raises:
        ConfigError: a setting is out of range.
    """
    settings = [setting.name for setting in fields(attack) if getattr(attack, setting.name) is not _Unset.KNOWLEDGE]
    coerce_fields(attack, *settings)

    name = type(attack).__name__
    if attack.knowledge not in ("corrupt", "all"):
        raise ConfigError(f"{name}: knowledge must be 'corrupt' or 'all', not {attack.knowledge!r}")

    if not _is_valid_selection(attack.parties):
        raise ConfigError(
            f"{name}: parties must be a list of names, a count of at least 1, or a fraction in (0, 1], "
            f"not {attack.parties}"
        )

    ends_before_start = attack.end_round is not None and attack.end_round < attack.start_round
    if attack.start_round < 1 or ends_before_start:
        raise ConfigError(
            f"{name}: start_round and end_round must satisfy 1 <= start_round <= end_round, "
            f"not {attack.start_round} and {attack.end_round}"
        )

    for setting in ("scale", "z", "deviation"):
        value = getattr(attack, setting, None)
        if value is not None and not (math.isfinite(value) and value >= 0):
            raise ConfigError(f"{name}: {setting} must be a number of at least 0, not {value}")


def _is_valid_selection(parties: int | float | tuple[str, ...]) -> bool:
    if isinstance(parties, tuple):
        return len(parties) > 0
    if isinstance(parties, float):
        return 0 < parties <= 1
    return parties >= 1


DESCRIBE_NEED: Final[Service[Callable[[type[Attack]], str]]] = Service("hansa.attacks.poisoning.knowledge")
"""Says which knowledge a class of attacks needs."""


EXPLAIN_ATTACK: Final[Service[Callable[[Attack, int | None], list[str]]]] = Service(
    "hansa.simulation.adversaries.coalitions"
)
"""Returns sentences on the knowledge that an attack gets, given the number of parties if it is known."""
