"""Rényi filter: the lifetime privacy loss of all runs on the same data.

Each run records its RDP curve. Curves add under composition [1], and their sum rho converts to DP by [2]

    epsilon = min over alpha of  rho(alpha) + log(1 - 1 / alpha) - log(delta alpha) / (alpha - 1)

so a data owner can enforce a lifetime budget without an accounting library, even if later runs are chosen
adaptively [3].

A budget keeps one neighbouring relation. A run's guarantee may be for another: to replace a record, for example, is two
*steps* of add/remove. A curve is converted to neighbours that are two steps apart by the weak triangle inequality
([1], corollary 4):

    rho'(alpha) = (alpha - 1/2) / (alpha - 1) rho(2 alpha) + rho(2 alpha - 1)

:func:`expense` computes what a run costs, and :func:`lifetime` adds up the runs. Their argument ``spent`` pairs each
run's :class:`Expense` with the number of rounds in which the party took part.

References:
    [1] Mironov, "Renyi Differential Privacy", CSF 2017.
    [2] Canonne, Kamath and Steinke, "The Discrete Gaussian for Differential Privacy", NeurIPS 2020, proposition 12.
    [3] Feldman and Zrnic, "Individual Privacy Accounting via a Renyi Filter", NeurIPS 2021.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable
from typing import Final, Literal

import msgspec
import numpy as np

from hansa.core.privacy.allowance import NUMBERS_PER_ROUND, Allowance
from hansa.core.privacy.claim import Adjacency
from hansa.core.privacy.events import Correlated, DiscreteGaussianEvent, Event, LocalDPEvent, PureDPEvent, SkellamEvent
from hansa.core.privacy.further_release import NoisedEvaluation, NoiseSource
from hansa.core.privacy.relation import Relation, apply_group_privacy, count_steps
from hansa.privacy.accountant import account, divergences
from hansa.privacy.event_conversion import remove_sampling
from hansa.privacy.renyi import compute_gaussian_divergences

ORDERS: Final = (*range(2, 65), 80, 96, 128, 192, 256, 512)
"""The RDP orders of an :class:`Expense`."""
RELATIONS: Final = (
    Relation("client", "add/remove"),
    Relation("client", "replace-one"),
    Relation("example", "add/remove"),
    Relation("example", "replace-one"),
)
"""The relations that a budget can keep. Each implies the later ones."""


class Expense(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The privacy loss that a run costs each of its parties.

    Args:
        epsilon, delta: the guarantee of the whole run.
        answers: the maximum number of participations per party.
        divergences: the RDP curve at :data:`ORDERS`, per participation, or for the whole run if ``whole``. Empty under
            example-level DP.
        whole: whether the first participation is charged the whole run, because the rounds are accounted jointly.
        drawn: whether the whole run is charged even without participating. This applies under amplification by
            sampling, where the rounds that skip a party are what makes epsilon small.
        adjacency: the adjacency of the guarantee.
        noise: who adds the noise: the party alone, all parties in shares, or the server.
        final_round: the round of a further release that ends the run, for which one of the ``answers`` is kept; 0 for none.
        setup_epsilon: the part of the loss that the survey of a private setup causes, before any answer; 0 for none.
    """

    epsilon: float
    delta: float
    answers: int
    divergences: tuple[float, ...]
    whole: bool = False
    drawn: bool = False
    adjacency: Adjacency = "add/remove"
    noise: Literal["local", "distributed", "central", "unknown"] = "unknown"
    final_round: int = 0
    setup_epsilon: float = 0.0

    @property
    def relation(self) -> Relation:
        """The neighbouring relation of the guarantee."""
        return Relation("client" if self.divergences else "example", self.adjacency)

    @property
    def shares_noise(self) -> bool:
        """Whether the parties share the noise of DP-SGD."""
        return self.noise == "distributed" and not self.divergences

    def find_round(self, number: int) -> int:
        """Return the round for which a message with this number is charged. With shared noise, it covers all its steps."""
        is_step = self.shares_noise and number >= NUMBERS_PER_ROUND
        return number // NUMBERS_PER_ROUND if is_step else number


def expense(allowance: Allowance) -> Expense:
    """Return the privacy loss of a run that stays within ``allowance``.

    >>> from hansa.privacy import GaussianEvent
    >>> loss = expense(Allowance(3.0, 1e-5, GaussianEvent(10.0), rounds=40, population=50))
    >>> loss.answers, round(loss.epsilon, 2), round(lifetime([(loss, 40)]), 2), round(lifetime([(loss, 40)] * 4), 2)
    (40, 2.59, 2.59, 6.25)
    """
    answers = allowance.answers(allowance.rounds)
    if allowance.release is None:  # Under example-level DP there is no per-round event, and so no curve.
        loss = Expense(epsilon=allowance.epsilon, delta=allowance.delta, answers=answers, divergences=(), whole=True)
        if allowance.shares_noise:
            loss = msgspec.structs.replace(loss, noise="distributed")
        return add_evaluation(loss, allowance.evaluation)

    run_event = allowance.after(allowance.rounds)
    guarantee = account(run_event, allowance.delta, further=allowance.further)
    adjacency: Adjacency = "replace-one" if guarantee.relation == "replace" else "add/remove"

    # Amplification by sampling and correlated noise account for all rounds jointly, so no round has its own cost.
    # A further release costs more than a round, so such a run is charged as a whole too.
    whole = allowance.drawn or isinstance(allowance.release, Correlated) or allowance.further is not None
    charged_event = run_event if whole else allowance.release
    curve = divergences(charged_event, ORDERS)

    loss = Expense(
        epsilon=guarantee.epsilon,
        delta=allowance.delta,
        answers=answers,
        divergences=curve,
        whole=whole,
        drawn=allowance.drawn,
        adjacency=adjacency,
        noise=classify_noise(allowance.release),
    )
    return add_evaluation(loss, allowance.evaluation)


def add_evaluation(loss: Expense, evaluation: NoisedEvaluation | None) -> Expense:
    """Add an evaluation's answer and RDP curve to the loss of a whole run, whose epsilon already covers it."""
    if evaluation is None:
        return loss

    curve = loss.divergences
    if curve:
        added = compute_gaussian_divergences(evaluation.release.multiplier, ORDERS)
        curve = tuple(np.add(curve, added).tolist())

    final_round = evaluation.release.round
    return msgspec.structs.replace(loss, answers=loss.answers + 1, divergences=curve, final_round=final_round)


def classify_noise(event: Event) -> NoiseSource:
    """Return who adds the noise of a round's event; see :attr:`Expense.noise`."""
    match remove_sampling(event):
        case LocalDPEvent() | PureDPEvent():
            return "local"
        case SkellamEvent() | DiscreteGaussianEvent():
            return "distributed"
    return "central"


def find_relation(spent: Iterable[tuple[Expense, int]], allowed: Iterable[Relation] = RELATIONS) -> Relation | None:
    """Return the first of the ``allowed`` relations under which all charged runs have a guarantee, or None."""
    sources = {loss.relation for loss, _ in list_charges(spent)}
    for target in allowed:
        if all(count_steps(source, target) for source in sources):
            return target
    return None


def list_charges(spent: Iterable[tuple[Expense, int]]) -> list[tuple[Expense, int]]:
    """Return the runs that cost something, each with the number of times that its RDP curve is charged."""
    charges = []
    for loss, participations in spent:
        if participations or loss.drawn:
            times = 1 if loss.whole else participations
            charges.append((loss, times))
        elif loss.setup_epsilon:
            charges.append((msgspec.structs.replace(loss, epsilon=loss.setup_epsilon), 1))
    return charges


def _convert(loss: Expense, target: Relation) -> Expense:
    """Return the loss with the epsilon, delta and RDP curve that hold under ``target``."""
    steps = count_steps(loss.relation, target)
    if steps is None:
        return msgspec.structs.replace(loss, epsilon=math.inf, divergences=())
    if steps == 1:
        return loss

    # The relations are two steps apart. A divergence grows with its order, so the next stored order bounds it, and
    # there is no bound beyond the last.
    stored = (*loss.divergences, math.inf)

    def rho(order: int) -> float:
        return stored[bisect_left(ORDERS, order)]

    curve: tuple[float, ...] = ()
    if loss.divergences:
        curve = tuple((alpha - 0.5) / (alpha - 1) * rho(2 * alpha) + rho(2 * alpha - 1) for alpha in ORDERS)

    epsilon, delta = apply_group_privacy(loss.epsilon, loss.delta)
    return msgspec.structs.replace(loss, epsilon=epsilon, delta=delta, divergences=curve)


def compose_deltas(spent: Iterable[tuple[Expense, int]], delta: float, relation: Relation) -> float:
    """Return the delta at which the epsilon of :func:`lifetime` holds."""
    losses = [_convert(loss, relation) for loss, _ in list_charges(spent)]

    # All runs with an RDP curve share one delta, and each other run adds its own.
    shared_delta = delta if any(loss.divergences for loss in losses) else 0.0
    return shared_delta + sum(loss.delta for loss in losses if not loss.divergences)


def lifetime(spent: Iterable[tuple[Expense, int]], delta: float = 1e-5, *, relation: Relation | None = None) -> float:
    """Return the composed epsilon of all runs on the same data.

    *Guarantees*: the result is an upper bound, and for a single run under its own relation at most that run's epsilon.
    It holds at ``delta`` plus the deltas of any runs without an RDP curve.

    Args:
        spent: each run's privacy loss, with the number of participations that the party has used or may still use.
        delta: the target delta.
        relation: the neighbouring relation of the result, which is infinite if a run has no guarantee under it. By
            default the strongest one that all runs share.
    """
    charges = list_charges(spent)
    target = relation or find_relation(charges) or RELATIONS[-1]
    runs = [(_convert(loss, target), times) for loss, times in charges]

    # Runs without an RDP curve add their epsilons, by basic composition.
    non_rdp_epsilon = sum(loss.epsilon for loss, _ in runs if not loss.divergences)
    rdp_runs = [(loss, times) for loss, times in runs if loss.divergences]
    if not rdp_runs:
        return non_rdp_epsilon

    # Add the curves, and convert the sum by the formula of the module docstring.
    orders = np.array(ORDERS, np.float64)
    total = sum(times * np.array(loss.divergences) for loss, times in rdp_runs)
    composed = float((total + np.log1p(-1 / orders) - np.log(delta * orders) / (orders - 1)).min())

    # Basic composition also applies. It wins for a single run, whose own accountant is tighter than RDP.
    if sum(loss.delta for loss, _ in rdp_runs) <= delta:
        composed = min(composed, sum(loss.epsilon for loss, _ in rdp_runs))

    return non_rdp_epsilon + max(composed, 0.0)
