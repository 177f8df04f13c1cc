"""The corrupt parties of each attack, and the checks that an attack can work in a run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, final

import numpy as np

from hansa.attacks.poisoning import Attack, Insight, Scenario
from hansa.attacks.poisoning.knowledge import choose_knowledge, describe_knowledge, find_missing_knowledge
from hansa.config import schema
from hansa.core.examples import Examples
from hansa.core.introspection import get_field_values
from hansa.core.params import Params
from hansa.core.plurals import format_count
from hansa.core.rng import Key
from hansa.core.terms import share_of
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.plan.attack import EXPLAIN_ATTACK
from hansa.privacy.extra_tensors import find_payload


@final
@dataclass(frozen=True, kw_only=True)
class Coalition:
    """One attack of a run, with the parties that carry it out.

    Args:
        attack: the attack, with the defaults that depend on the run filled in.
        index: its position among the run's attacks, which namespaces its randomness.
        ranks: the rank of each corrupt party, by name, in the order of the population.
        per_round: the expected number of corrupt parties in a round.
        knowledge: whose data the parties know.
        description: a sentence that states the parties and the knowledge.
        chosen_settings: the defaults that were filled in, such as ``"z = 1.5"``.
        defect: why the attack cannot work as it is meant to; empty if it can.
    """

    attack: Attack
    index: int
    ranks: dict[str, int]
    per_round: int
    knowledge: Literal["corrupt", "all"]
    description: str
    chosen_settings: tuple[str, ...]
    defect: str

    def is_active(self, party: str, round: int) -> bool:
        """Return whether the attack controls a party in a round."""
        end_round = self.attack.end_round
        has_ended = end_round is not None and round > end_round
        return party in self.ranks and round >= self.attack.start_round and not has_ended


def form_coalitions(plan: Plan, data: FederatedData, attacks: Sequence[Attack]) -> tuple[Coalition, ...]:
    """Choose the corrupt parties, the knowledge and the default settings of each attack.

    Raises:
        ConfigError: the protocol has no server rounds, or an attack does not apply to the plan or to the data.
    """
    _check_protocol(plan, attacks)
    return tuple(_form_coalition(plan, data, attack, index) for index, attack in enumerate(attacks))


def _form_coalition(plan: Plan, data: FederatedData, attack: Attack, index: int) -> Coalition:
    rounds = plan.protocol.final_training.terms().rounds
    if rounds is not None and attack.start_round > rounds:
        raise ConfigError(
            f"{type(attack).__name__}: start_round={attack.start_round} is after the plan's last round, {rounds}"
        )

    corrupt = _select_corrupt(attack, data.names, Key.root(plan.seed))
    cohort = count_cohort(plan, data)
    per_round = estimate_corrupt_per_round(cohort, len(corrupt), len(data))

    scenario = Scenario(cohort=cohort, corrupt=per_round, examples=partial(_load_examples, data, corrupt))
    filled = attack.fill_defaults(scenario)
    filled.admit(cohort, per_round)

    return Coalition(
        attack=filled,
        index=index,
        ranks={name: rank for rank, name in enumerate(corrupt)},
        per_round=per_round,
        knowledge=choose_knowledge(attack, len(corrupt)),
        description=describe_attack(attack, len(corrupt), len(data)),
        chosen_settings=tuple(_list_filled_settings(attack, filled)),
        defect=find_defect(filled, len(corrupt), len(data)),
    )


def _load_examples(data: FederatedData, names: Sequence[str]) -> list[Examples]:
    return [data.shard(data.names.index(name)).train for name in names]


def _list_filled_settings(attack: Attack, filled: Attack) -> list[str]:
    """Return the settings that ``fill_defaults`` changed, as a plan would write them."""
    settings = []
    for name in get_field_values(attack):
        value = getattr(filled, name)
        if value != getattr(attack, name):
            text = f"{value:.3g}" if isinstance(value, float) else repr(value)
            settings.append(f"{name} = {text}")
    return settings


def get_attack_name(attack: Attack) -> str:
    """Return an attack's name in plans, or its class name if it is not registered."""
    kind = type(attack)
    if schema.type_name(kind) is None:
        return kind.__name__
    return str(schema.display_name(kind))


def describe_attack(attack: Attack, attackers: int, population: int | None) -> str:
    """Return a sentence that names an attack, its number of parties and the knowledge that it is assumed to have."""
    if population is not None:
        parties = f"{attackers} of {population} parties"
    else:
        parties = format_count(attackers, "party", "parties")
    return f"the attack {get_attack_name(attack)} by {parties} knows {describe_knowledge(attack, attackers)}"


def explain_attack(attack: Attack, population: int | None) -> list[str]:
    """Return what can be said of an attack without the data: the knowledge that it will get, and any warning."""
    attackers = count_corrupt(attack, population)
    if attackers is not None:
        defect = find_defect(attack, attackers, population)
        warnings = [f"warning: {defect}"] if defect else []
        return [describe_attack(attack, attackers, population), *warnings]

    # The number of corrupt parties is not known yet, and it matters only whether there is one or more.
    for_one = describe_knowledge(attack, 1)
    for_several = describe_knowledge(attack, 2)
    description = f"the attack {get_attack_name(attack)} knows {for_several}"
    if for_one != for_several:
        description += "; if only one party is corrupt, it knows all parties' data"

    defect = find_defect(attack, 2, None)
    warnings = [f"warning: {defect}"] if defect else []
    return [description, *warnings]


def find_defect(attack: Attack, attackers: int, population: int | None) -> str:
    """Return a warning if the user's settings keep an attack from doing what its name says; otherwise an empty string."""
    reason = attack.find_defect() or find_missing_knowledge(attack, attackers, population)
    if not reason:
        return ""
    return f"the attack {get_attack_name(attack)} cannot work as intended: {reason}"


def count_corrupt(attack: Attack, population: int | None) -> int | None:
    """Return the number of an attack's corrupt parties; None if it is a fraction of an unknown population."""
    if isinstance(attack.parties, tuple):
        return len(set(attack.parties))
    if isinstance(attack.parties, int):
        return attack.parties
    if population is None:
        return None
    return share_of(population, attack.parties)


def _select_corrupt(attack: Attack, names: Sequence[str], key: Key) -> list[str]:
    """Return an attack's corrupt parties in the order of ``names``. A larger fraction includes every smaller one."""
    if isinstance(attack.parties, tuple):
        for name in attack.parties:
            if name not in names:
                raise ConfigError(f"attack: no party is named {name!r}")
        return sorted(set(attack.parties), key=names.index)

    count = count_corrupt(attack, len(names))
    assert count is not None
    if count > len(names):
        raise ConfigError(f"{type(attack).__name__}: parties={count} exceeds the population of {len(names)}")

    indices = key.child("corrupt").generator().permutation(len(names))[:count]
    return [names[index] for index in sorted(indices.tolist())]


def count_cohort(plan: Plan, data: FederatedData) -> int:
    """Return the number of parties in a round."""
    return min(plan.protocol.terms().cohort or len(data), len(data))


def estimate_corrupt_per_round(cohort: int, corrupt: int, population: int) -> int:
    """Return the expected number of corrupt parties per round, rounded and at least 1.

    >>> estimate_corrupt_per_round(10, 20, 100), estimate_corrupt_per_round(5, 1, 100)
    (2, 1)
    """
    return max(1, round(cohort * corrupt / population))


def poisons_data(attack: Attack) -> bool:
    """Return whether an attack's class overrides a hook that alters training examples."""
    kind = type(attack)
    return kind.poisoned is not Attack.poisoned or kind.poison_at_rank is not Attack.poison_at_rank


def skips_rounds(attack: Attack) -> bool:
    """Return whether an attack starts after the first round, or has a last round."""
    return attack.start_round > 1 or attack.end_round is not None


def _check_protocol(plan: Plan, attacks: Sequence[Attack]) -> None:
    """Check that the plan's parties send something that these attacks can poison."""
    protocol = type(plan.protocol).__name__
    if plan.protocol.contributes_scores:
        for attack in attacks:
            _require_own_scores(attack, plan)
    elif plan.protocol.make_local_step(plan.learner) is None:
        raise ConfigError(f"attack: {protocol} has no server-aggregated rounds, which attacks require")

    payload = find_payload(plan.protocol.roles(plan.learner, plan.aggregation))
    if payload is not None and not payload.has_model:
        raise ConfigError(f"attack: {protocol} sends no model updates, which attacks require")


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

    if poisons_data(attack) and skips_rounds(attack):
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


EXPLAIN_ATTACK.provide(explain_attack)
