"""Byzantine clients in a simulation: choice of the corrupt parties, data poisoning and model poisoning.

A corrupt party runs the ordinary client program, and :func:`apply_attacks` changes what goes in and what comes out. Data
poisoning replaces its training examples, once for the whole run. Model poisoning is a :class:`Corruption` stage at the
start of the aggregation pipeline, which hands each attack an :class:`~hansa.attacks.poisoning.Insight` and sends the update
that the attack crafts. The expensive parts of an insight, such as the honest parties' updates, are functions that the
:class:`Adversary` evaluates only if the attack calls them.

In the shapes below, ``sent`` is the number of coordinates that an attack modifies; see :func:`count_attacked_coordinates`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from hashlib import sha256
from typing import Any, cast, final

import numpy as np

from hansa.attacks.poisoning import Attack, Insight
from hansa.core.capabilities import Requirements, UpdateHandling
from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.patterns.reduced_round import get_whole_model
from hansa.core.pipeline import ClientStage, StageContext, stages
from hansa.core.pipeline_typing import SupportsMomentum
from hansa.core.protocol import Aggregation, RoundContext, StageState
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import share_of
from hansa.core.update import Update
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.privacy.extra_tensors import find_payload
from hansa.privacy.pipeline_harness import run_alone, run_pipeline
from hansa.simulation.modified_data import TransformedData


def apply_attacks(
    plan: Plan, data: FederatedData, attacks: Sequence[Attack]
) -> tuple[FederatedData, Aggregation[Any, Any]]:
    """Return the poisoned training data, and the plan's aggregation pipeline with a :class:`Corruption` stage inserted.

    If parties send logits instead of updates, a corrupt party can only poison its own and does not know the others'.

    Raises:
        ConfigError: the protocol has no server rounds, or an attack names an unknown party or would have no effect.
    """
    if plan.protocol.contributes_scores:
        for attack in attacks:
            _require_own_scores(attack, plan)
    elif plan.protocol.make_local_step(plan.learner) is None:
        raise ConfigError(
            f"attack: {type(plan.protocol).__name__} has no server-aggregated rounds, which attacks require"
        )

    payload = find_payload(plan.protocol.roles(plan.learner, plan.aggregation))
    if payload is not None and not payload.has_model:
        raise ConfigError(f"attack: {type(plan.protocol).__name__} sends no model updates, which attacks require")

    corrupt_parties = tuple(_select_corrupt(attack, data.names, Key.root(plan.seed)) for attack in attacks)
    adversary = Adversary(plan, data)
    rounds = plan.protocol.terms().rounds
    for attack, names in zip(attacks, corrupt_parties, strict=True):
        if rounds is not None and attack.start_round > rounds:
            raise ConfigError(
                f"{type(attack).__name__}: start_round={attack.start_round} is after the plan's last round, {rounds}"
            )
        attack.admit(adversary.cohort, estimate_corrupt_per_round(adversary.cohort, len(names), len(data)))

    parties_by_attack = list(zip(attacks, corrupt_parties, strict=True))
    poison = partial(_poison_examples, parties_by_attack, data, _make_poison_key(plan))
    pipeline = _insert_corruption(Corruption(tuple(attacks), corrupt_parties, adversary), plan.aggregation)
    return TransformedData(data, poison), pipeline


def _insert_corruption(corruption: Corruption, aggregation: Aggregation[Any, Any]) -> Aggregation[Any, Any]:
    """Return the pipeline with ``corruption`` at its start, or after client momentum if that is its first stage."""
    first, *rest = stages(aggregation)
    pipeline: Aggregation[Any, Any]
    if isinstance(first, SupportsMomentum):
        # The aggregator cannot verify client momentum, so the attack replaces that stage's output, not its input.
        pipeline = cast(Any, first) | replace(corruption, momentum=first)
        for stage in rest:
            pipeline = pipeline | stage
    else:
        pipeline = corruption | aggregation

    return pipeline


def _make_poison_key(plan: Plan) -> Key:
    """Return the key of all data poisoning, so that a party's examples are poisoned alike whenever it is repeated."""
    return Key.root(plan.seed).child("poison")


def _poisons_data(attack: Attack) -> bool:
    """Return whether an attack's class overrides the hook that alters training examples."""
    return type(attack).poisoned is not Attack.poisoned


def _require_own_scores(attack: Attack, plan: Plan) -> None:
    """Check by a dry run that an attack needs only its party's own scores, and uses the same examples in every round.

    Raises:
        ConfigError: the attack needs more.
    """
    name = type(attack).__name__
    protocol = type(plan.protocol).__name__

    def unavailable(*_: object) -> Any:
        raise ConfigError(
            f"{name} needs more than its own party's scores, which is all that it knows with {protocol}; use 'sign_flip',"
            " 'random_update' or 'label_flip'"
        )

    skips_rounds = attack.start_round > 1 or attack.end_round is not None
    if _poisons_data(attack) and skips_rounds:
        raise ConfigError(
            f"{name}: with {protocol} each party keeps its model, so data poisoning applies to all rounds or none; remove start_round and end_round"
        )

    scores = np.ones(2)
    key = Key.root(0)
    attack.forged(
        Insight(
            own=scores,
            known=unavailable,
            aggregate=unavailable,
            params=Params.of({"scores": scores}),
            round=1,
            cohort=2,
            corrupt=1,
            key=key,
            common=key,
            learner=plan.learner,
            examples=unavailable,
            trained=unavailable,
        )
    )


def _select_corrupt(attack: Attack, names: Sequence[str], key: Key) -> frozenset[str]:
    """Select the corrupt parties of an attack. Selections are nested: a larger fraction includes every smaller one."""
    if isinstance(attack.parties, tuple):
        for name in attack.parties:
            if name not in names:
                raise ConfigError(f"attack: no party is named {name!r}")
        return frozenset(attack.parties)

    count = attack.parties if isinstance(attack.parties, int) else share_of(len(names), attack.parties)
    if count > len(names):
        raise ConfigError(f"{type(attack).__name__}: parties={count} exceeds the population of {len(names)}")

    indices = key.child("corrupt").generator().permutation(len(names))[:count]
    return frozenset(names[index] for index in indices.tolist())


def _poison_examples(
    attacks: Sequence[tuple[Attack, frozenset[str]]], data: FederatedData, key: Key, party: int, examples: Examples
) -> Examples:
    """Apply the data poisoning of every attack that controls a party to its training examples."""
    name = data.names[party]
    for index, (attack, parties) in enumerate(attacks):
        if name in parties:
            examples = attack.poisoned(examples, count_classes(data), key.child(name, index))
    return examples


def count_classes(data: FederatedData) -> int:
    """Return the number of classes in the data, or 0 if the targets are not class labels."""
    _, targets = data.example.base
    are_labels = targets.dtype.kind in "iu"
    n_labels = int(targets.max()) + 1 if are_labels else 0
    return max(n_labels, len(data.classes))


@final
class Adversary:
    """The adversary's knowledge: the data of some parties, and the honest updates that it computes from them.

    The updates and trial aggregates for the latest global model are cached, because all corrupt parties in a round need
    the same ones.

    Args:
        plan: the run's plan.
        data: the clean data of all parties.
    """

    def __init__(self, plan: Plan, data: FederatedData) -> None:
        self.plan = plan
        self.data = data
        self.cohort = min(plan.protocol.terms().cohort or len(data), len(data))
        self._local_step = plan.protocol.make_local_step(plan.learner)
        self._cache_key: object = None
        self._cached_updates: Array = np.zeros(0)
        self._trials = dict[object, Array]()

    def examples(self, name: str) -> Examples:
        """Return a party's clean training examples."""
        return self.data.shard(self.data.names.index(name)).train

    def update(self, name: str, occasion: RoundContext, examples: Examples) -> Array:
        """Return the update of a party that trains on ``examples`` with no state from earlier rounds, shape (sent,)."""
        step = self._local_step
        assert step is not None, "apply_attacks rejects attacks that need other parties' scores"
        update = run_alone(lambda me: step(me, occasion), name, examples, Key.root(self.plan.seed))
        return update.delta.array[: count_attacked_coordinates(update, occasion.params)].astype(np.float64)

    def updates(self, parties: frozenset[str], context: StageContext) -> Array:
        """Return this round's honest updates of ``parties``, shape (parties, sent)."""
        cache_key = (parties, context.occasion.binding())
        if self._cache_key != cache_key:
            names = [name for name in self.data.names if name in parties]
            self._cached_updates = np.array(
                [self.update(name, context.occasion, self.examples(name)) for name in names]
            )
            self._cache_key = cache_key
            self._trials.clear()

        return self._cached_updates

    def aggregate(self, honest_updates: Callable[[], Array], corrupt: int, key: Key, crafted: Array) -> Array:
        """Run the plan's aggregation on a trial cohort in which every corrupt party sends ``crafted``.

        The known honest updates are repeated to fill the rest of the cohort.
        """
        honest = honest_updates()
        trial = (key, sha256(crafted.tobytes()).digest())
        if trial in self._trials:
            return self._trials[trial]

        rows = [honest[index % len(honest)] for index in range(self.cohort - corrupt)]
        rows += [crafted] * corrupt
        updates = {f"party-{index}": row[None] for index, row in enumerate(rows)}
        self._trials[trial] = run_pipeline(self.plan.aggregation, updates, self.cohort, key)[0]
        return self._trials[trial]


@final
@dataclass(frozen=True, eq=False)
class Corruption(ClientStage[Update, Update]):
    """Model poisoning: corrupt parties replace their updates with crafted ones. Runs first, or after client momentum.

    Args:
        attacks: the attacks, in the order in which they are applied.
        parties: the corrupt parties of each attack.
        adversary: the adversary's knowledge.
        momentum: the client momentum stage that precedes this one, or None. Corrupt parties track the honest parties'
            momentum over the rounds in which they participate.
    """

    attacks: tuple[Attack, ...]
    parties: tuple[frozenset[str], ...]
    adversary: Adversary
    momentum: SupportsMomentum | None = None

    ordering_hint = "a corrupt party poisons its raw update, so this stage must come first"
    effect = "lets corrupt parties poison their updates"

    @property
    def is_stateful(self) -> bool:
        """Whether clients keep state between rounds."""
        return self.momentum is not None

    def requirements(self) -> Requirements:
        return Requirements(update_handling=UpdateHandling("forged"))

    def on_client(self, value: Update, context: StageContext, state: StageState) -> tuple[Update, StageState]:
        """Return the party's update after each active attack that controls it. An honest party's is unchanged.

        The state holds the momentum that the party tracks: that of the honest updates under each attack's index, and
        under ``"own"`` that of its retrained updates. The helpers read ``state``, and write to ``new_state``.
        """
        new_state = dict(state)
        name = context.draws.party.name
        round = context.occasion.round
        size = count_attacked_coordinates(value, context.occasion.params)
        active = [attack.start_round <= round <= (attack.end_round or round) for attack in self.attacks]

        # The party's data is poisoned for the whole run. In a round outside an attack's range it must train again
        # without that attack's poison.
        has_inactive_poison = any(
            name in parties and not is_active and _poisons_data(attack)
            for attack, parties, is_active in zip(self.attacks, self.parties, active, strict=True)
        )
        if has_inactive_poison:
            value = self._retrain(value, context, active, state, new_state)

        for index, (attack, parties) in enumerate(zip(self.attacks, self.parties, strict=True)):
            if name not in parties or not active[index]:
                continue

            local_delta = value.delta.array
            insight = self._make_insight(index, local_delta[:size], context, state, new_state)
            statistics = local_delta[size:]
            delta = np.concatenate([attack.forged(insight), statistics]).astype(local_delta.dtype)
            value = Update(Tensor(delta), value.weight, value.scalars)

        return value, new_state

    def _make_insight(
        self, index: int, local_delta: Array, context: StageContext, state: StageState, new_state: dict[str, Tensor]
    ) -> Insight:
        """Return what the attack at ``index`` knows at this party in this round."""
        adversary = self.adversary
        name = context.draws.party.name
        round_context = context.occasion
        corrupt_parties = self.parties[index]
        n_corrupt = estimate_corrupt_per_round(adversary.cohort, len(corrupt_parties), len(adversary.data))

        if self.attacks[index].knowledge == "corrupt":
            known_parties = corrupt_parties
        else:
            known_parties = frozenset(adversary.data.names)
        get_honest_updates = cache(
            partial(self._compute_honest_updates, known_parties, context, str(index), state, new_state)
        )

        # The attack's parties share one key, so that they can act alike, and each has its own for this round.
        root_key = Key.root(adversary.plan.seed).child("attack")
        common_key = root_key.child("common", index)

        return Insight(
            own=local_delta.astype(np.float64),
            known=get_honest_updates,
            aggregate=partial(adversary.aggregate, get_honest_updates, n_corrupt, common_key.child("trial")),
            params=round_context.params,
            round=round_context.round,
            cohort=adversary.cohort,
            corrupt=n_corrupt,
            key=root_key.child(name, index, round_context.round),
            common=common_key,
            learner=adversary.plan.learner,
            examples=partial(adversary.examples, name),
            trained=partial(adversary.update, name, round_context),
            model=get_whole_model(round_context),
        )

    def _retrain(
        self,
        value: Update,
        context: StageContext,
        active: Sequence[bool],
        state: StageState,
        new_state: dict[str, Tensor],
    ) -> Update:
        """Recompute a party's update with only the data poisoning of the ``active`` attacks applied."""
        name = context.draws.party.name
        data = self.adversary.data
        local_delta = value.delta.array

        # An inactive attack keeps its index, on which the others' keys depend, but controls no party.
        active_attacks = [
            (attack, names if is_active else frozenset[str]())
            for attack, names, is_active in zip(self.attacks, self.parties, active, strict=True)
        ]
        key = _make_poison_key(self.adversary.plan)
        examples = _poison_examples(active_attacks, data, key, data.names.index(name), self.adversary.examples(name))

        delta = self.adversary.update(name, context.occasion, examples)
        if self.momentum is not None:
            previous = state["own"].array if "own" in state else None
            delta = self.momentum.apply_momentum(previous, delta)
            new_state["own"] = Tensor(delta)

        statistics = local_delta[delta.size :]
        full_delta = np.concatenate([delta, statistics]).astype(local_delta.dtype)
        return Update(Tensor(full_delta), value.weight, value.scalars)

    def _compute_honest_updates(
        self,
        parties: frozenset[str],
        context: StageContext,
        state_key: str,
        state: StageState,
        new_state: dict[str, Tensor],
    ) -> Array:
        """Return this round's honest updates, shape (parties, sent), and store their momentum in ``new_state``."""
        updates = self.adversary.updates(parties, context)
        if self.momentum is not None:
            previous = state[state_key].array if state_key in state else None
            updates = self.momentum.apply_momentum(previous, updates)
            new_state[state_key] = Tensor(updates)
        return updates


def count_attacked_coordinates(update: Update, params: Params) -> int:
    """Return the number of coordinates that an attack modifies: all except the trailing running statistics."""
    return update.delta.shape[0] - (params.size - params.layout.trained)


def estimate_corrupt_per_round(cohort: int, corrupt: int, population: int) -> int:
    """Return the expected number of corrupt parties per round, rounded and at least 1.

    >>> estimate_corrupt_per_round(10, 20, 100), estimate_corrupt_per_round(5, 1, 100)
    (2, 1)
    """
    return max(1, round(cohort * corrupt / population))
