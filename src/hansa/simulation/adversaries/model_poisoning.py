"""Model poisoning: the pipeline stage in which corrupt parties replace their updates.

The stage hands each attack an :class:`~hansa.attacks.poisoning.Insight`, and sends the update that the attack crafts. The
expensive parts of an insight, such as the honest parties' updates, are computed only if the attack asks for them. The stage
also measures how far each sent update is from the one that the party would have sent without the attack.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import final

import numpy as np

from hansa.attacks.poisoning import Insight
from hansa.core.capabilities import Requirements, UpdateHandling, needs_sites
from hansa.core.patterns.reduced_round import get_whole_model
from hansa.core.pipeline import ClientStage, StageContext
from hansa.core.pipeline_typing import SupportsMomentum
from hansa.core.protocol import StageState
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.simulation.adversaries.coalitions import Coalition, poisons_data
from hansa.simulation.adversaries.data_poisoning import DataPoisoning
from hansa.simulation.adversaries.honest_updates import Adversary, count_attacked_coordinates


@final
@dataclass
class Observations:
    """What the stage has seen of a run's attacks.

    Args:
        distances: by round and index of the attack, each corrupt party's ``|sent - honest| / |honest|``.
        unmeasured: the indices of the attacks that were active, but whose distance cannot be measured.
        has_client_state: whether a corrupt party had state from the algorithm, which estimated updates leave out.
    """

    distances: dict[tuple[int, int], dict[str, float]] = field(default_factory=dict)
    unmeasured: set[int] = field(default_factory=set)
    has_client_state: bool = False


@final
@dataclass(frozen=True, eq=False)
class Corruption(ClientStage[Update, Update]):
    """Corrupt parties replace their updates with crafted ones. Runs first, or after client momentum.

    Args:
        coalitions: the attacks, in the order in which they are applied.
        adversary: computes the updates that the attackers know.
        poisoning: the attacks' changes to the training examples.
        momentum: the client momentum stage that precedes this one, or None. Corrupt parties track the honest parties'
            momentum over the rounds in which they attack.
        observations: where the stage records its measurements.
    """

    coalitions: tuple[Coalition, ...]
    adversary: Adversary
    poisoning: DataPoisoning
    momentum: SupportsMomentum | None = None
    observations: Observations = field(default_factory=Observations)

    ordering_hint = "a corrupt party poisons its raw update, so this stage must come first"
    effect = "lets corrupt parties poison their updates"
    is_injected = True

    @property
    def is_stateful(self) -> bool:
        """Whether clients keep state between rounds."""
        return self.momentum is not None

    def requirements(self) -> Requirements:
        return Requirements(update_handling=UpdateHandling("forged"))

    def on_client(self, value: Update, context: StageContext, state: StageState) -> tuple[Update, StageState]:
        """Return the party's update after each active attack that controls it. An honest party's is unchanged.

        The state holds the momentum of the updates that each attack knows, under the attack's index. The helpers read
        ``state``, and write to ``new_state``.
        """
        new_state = dict(state)
        party = context.draws.party
        round = context.occasion.round
        active = [coalition for coalition in self.coalitions if coalition.is_active(party.name, round)]
        if not active:
            return value, new_state

        has_client_state = bool(getattr(party.saved, "slots", None))
        if has_client_state:
            self.observations.has_client_state = True

        size = count_attacked_coordinates(value, context.occasion.params)
        trained = value.delta.array[:size].astype(np.float64)
        poison_shift = self._estimate_poison_shift(trained, context, has_client_state)
        honest = trained if poison_shift is None else trained - poison_shift

        delta = trained
        for coalition in active:
            insight = self._make_insight(coalition, delta.copy(), context, state, new_state)
            forged = coalition.attack.forged(insight)

            shift = forged - delta
            delta = forged
            if not poisons_data(coalition.attack):
                self._record_distance(coalition, context, shift, honest)
            elif poison_shift is not None:
                self._record_distance(coalition, context, shift + poison_shift, honest)
            else:
                self.observations.unmeasured.add(coalition.index)

        # A party that only poisoned its data follows the algorithm, so its client state may track this update as usual.
        if np.array_equal(delta, trained):
            return value, new_state

        statistics = value.delta.array[size:]
        sent = np.concatenate([delta, statistics]).astype(value.delta.array.dtype)
        return Update(Tensor(sent), value.weight, value.scalars), new_state

    def _estimate_poison_shift(self, trained: Array, context: StageContext, has_client_state: bool) -> Array | None:
        """Return how much this round's poisoned examples changed the party's update, shape (sent,).

        This trains again on the clean examples. The result is None if the party keeps a model or files of its own, because
        a second training would then not be comparable, or would disturb them.
        """
        adversary = self.adversary
        name = context.draws.party.name
        round_context = context.occasion
        if not self.poisoning.list_active(name, round_context.round):
            return np.zeros_like(trained)

        plan = adversary.plan
        if plan.protocol.contributes_scores or needs_sites(plan.protocol, plan.learner):
            return None

        (clean,) = adversary.compute_updates([name], round_context)
        if not has_client_state and self.momentum is None:
            return np.asarray(trained - clean)

        # The clean update lacks the party's state, so it is compared with a poisoned update that lacks it too.
        poisoned = adversary.train(name, round_context, self.poisoning.load_examples(name, round_context.round))
        shift: Array = poisoned - clean
        if self.momentum is not None:
            shift = self.momentum.apply_momentum(np.zeros_like(shift), shift)
        return shift

    def _record_distance(self, coalition: Coalition, context: StageContext, shift: Array, honest: Array) -> None:
        with np.errstate(over="ignore", invalid="ignore"):  # an attack may send huge or invalid values
            shift_norm = float(np.linalg.norm(shift))
            honest_norm = float(np.linalg.norm(honest))

        if shift_norm == 0:
            distance = 0.0
        elif honest_norm == 0:
            distance = math.inf
        else:
            distance = shift_norm / honest_norm

        by_party = self.observations.distances.setdefault((context.occasion.round, coalition.index), {})
        by_party[context.draws.party.name] = distance

    def _make_insight(
        self, coalition: Coalition, delta: Array, context: StageContext, state: StageState, new_state: dict[str, Tensor]
    ) -> Insight:
        """Return what an attack knows at this party in this round."""
        adversary = self.adversary
        name = context.draws.party.name
        round_context = context.occasion
        index = coalition.index

        known_parties = adversary.data.names if coalition.knowledge == "all" else list(coalition.ranks)
        get_known = cache(partial(self._compute_known_updates, known_parties, context, str(index), state, new_state))

        @cache
        def get_honest() -> Array:
            is_honest = [party not in coalition.ranks for party in known_parties]
            return get_known()[is_honest]

        knows_honest_parties = len(known_parties) > len(coalition.ranks)
        get_benign = get_honest if knows_honest_parties else get_known

        # The attack's parties share one key, so that they can act alike, and each has its own for this round.
        root_key = Key.root(adversary.plan.seed).child("attack")
        common_key = root_key.child("common", index)

        return Insight(
            own=delta,
            known=get_known,
            aggregate=partial(adversary.aggregate, get_benign, coalition.per_round, common_key.child("trial")),
            params=round_context.params,
            round=round_context.round,
            cohort=adversary.cohort,
            corrupt=coalition.per_round,
            key=root_key.child(name, index, round_context.round),
            common=common_key,
            learner=adversary.plan.learner,
            examples=partial(adversary.load_examples, name),
            trained=partial(adversary.train, name, round_context),
            model=get_whole_model(round_context),
            honest=get_honest if knows_honest_parties else None,
            rank=coalition.ranks[name],
        )

    def _compute_known_updates(
        self,
        parties: Sequence[str],
        context: StageContext,
        state_key: str,
        state: StageState,
        new_state: dict[str, Tensor],
    ) -> Array:
        """Return this round's honest updates, shape (parties, sent), and store their momentum in ``new_state``."""
        updates = self.adversary.compute_updates(parties, context.occasion)
        if self.momentum is None:
            return updates

        previous = state[state_key].array if state_key in state else None
        updates = self.momentum.apply_momentum(previous, updates)
        new_state[state_key] = Tensor(updates)
        return updates
