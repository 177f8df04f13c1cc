"""One-run privacy audit with random canary clients.

Each canary is included with probability 1/2, and then sends a random direction u_i. Its score is <u_i, w_T - w_0>. The
number of correct membership guesses on the most extreme scores gives a lower bound on the client-level epsilon.

Sources: Andrew et al., "One-shot Empirical Privacy Estimation for Federated Learning", ICLR 2024 (random canary
clients); Steinke, Nasr and Jagielski, "Privacy Auditing with One (1) Training Run", NeurIPS 2023 (the bound).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, final

import numpy as np

from hansa.auditing.positive_control import apply_positive_control
from hansa.core.capabilities import Requirements, UpdateHandling
from hansa.core.pipeline import ClientStage, StageContext
from hansa.core.protocol import StageState
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.privacy import AuditResult, account, one_run_bound
from hansa.privacy.budget import accounting_terms
from hansa.privacy.empirical_epsilon import COLLUSION, PREDICTABLE_NOISE, check_claim, get_noise_event
from hansa.simulation.checks import check
from hansa.simulation.simulate import simulate

_CANARY_NORM: Final = 1e12
"""The norm of a canary's update, above any clip norm, so that clipping must take effect."""
_MIN_CANARIES: Final = 10
"""The minimum number of canaries."""
_MIN_GUESSES: Final = 25
"""The minimum number of guesses per side, given enough canaries. Few guesses give a weak bound even if correct."""


@final
@dataclass(frozen=True)
class CanaryStage(ClientStage[Update, Update]):
    """A stage that turns a fraction of the parties into canaries, each sending its random direction or zero."""

    seed: int
    share: float

    ordering_hint = "a canary replaces a party's raw update, so it must be the first stage"
    effect = "replaces some parties' updates by random directions"

    def requirements(self) -> Requirements:
        return Requirements(update_handling=UpdateHandling("forged"))

    def on_client(self, value: Update, context: StageContext, state: StageState) -> tuple[Update, StageState]:
        flat = context.occasion.params.flat
        party = context.draws.party.name
        if not self.is_canary(party):
            return value, state

        norm = _CANARY_NORM if self.is_included(party) else 0.0
        delta = norm * self.direction(party, flat.size)
        return Update(Tensor(delta.astype(flat.dtype)), value.weight, value.scalars), state

    def is_canary(self, party: str) -> bool:
        """Return whether a party is a canary."""
        return self._draw("chosen", party) < self.share

    def is_included(self, party: str) -> bool:
        """Return whether a canary is included (IN)."""
        return self._draw("joins", party) < 0.5

    def _draw(self, purpose: str, party: str) -> float:
        """Return a uniform number in [0, 1) that depends only on the seed, so the auditor can recompute a party's draw."""
        return float(Key.root(self.seed).child(purpose).child(party).generator().random())

    def direction(self, party: str, size: int) -> Array:
        """Return a canary's random unit vector."""
        gaussian = Key.root(self.seed).child("direction").child(party).generator().normal(size=size)
        return gaussian / np.linalg.norm(gaussian)


def audit_run(
    plan: Plan,
    data: FederatedData,
    *,
    share: float = 0.5,
    delta: float = 1e-5,
    confidence: float = 0.95,
    seed: int = 0,
) -> AuditResult:
    """Audit a plan's claimed epsilon in one training run, by membership inference on canary clients.

    With probability 1/2 a canary sends its own random direction, and otherwise zero; the other parties train. The
    attacker sees the initial and the final model. It guesses IN for the canaries most aligned with the model's change,
    and OUT for the least aligned.

    *It finds* missing noise, ineffective clipping and client sampling that deviates from the plan, if the claimed
    epsilon is small enough.

    *It saturates*: the bound cannot exceed 1.8 with 20 canaries, 2.8 with 100 or 4.2 with 1,000, so a larger claim is
    never refuted. It is weak if the model has fewer parameters than there are parties. A second run without noise
    therefore serves as a control, and the ``verdict`` is ``"inconclusive"`` unless the attack refutes the claim there.
    :func:`hansa.privacy.audit_mechanism` detects smaller flaws in the stages.

    >>> import hansa as hs
    >>> from hansa.testing import LeastSquares, regression
    >>> noised = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(2.0)
    >>> finding = audit_run(hs.Plan(hs.FedAvg(rounds=1, cohort=30), LeastSquares(), noised), regression((3,) * 30))
    >>> finding.epsilon <= finding.claim.epsilon
    True

    Args:
        plan: a plan with a DP noise stage.
        data: the federated dataset; more parties give a stronger audit.
        share: the fraction of parties that are canaries. 1 gives the strongest audit but trains nothing.
        delta: the delta of the claim.
        confidence: the confidence level of the lower bound.
        seed: the seed of the canaries, independent of the plan's.

    Raises:
        AuditError: the lower bound exceeds the claimed epsilon.
        ConfigError: the plan adds no noise, has no fixed number of rounds or cannot run, or there are too few canaries.
        MissingExtra: the ``site`` extra is not installed.
    """
    plan = plan.for_parties(len(data))
    terms = plan.protocol.terms()
    canaries = CanaryStage(seed, share)
    names = [name for name in data.names if canaries.is_canary(name)]
    if terms.rounds is None or len(names) < _MIN_CANARIES:
        raise ConfigError(
            f"audit_run needs a fixed number of rounds and at least {_MIN_CANARIES} canaries, not {len(names)};"
            " use more parties or increase share"
        )

    # The claim under audit is the accountant's epsilon for the whole training.
    training = accounting_terms(terms, plan.aggregation).event(get_noise_event(plan.aggregation), len(data))
    claim = account(training, delta)

    included = np.array([canaries.is_included(name) for name in names])

    # Guess on the highest and the lowest tenth of the scores, or on more of them if the canaries are few.
    min_per_side = min(len(names) // 2, _MIN_GUESSES)
    per_side = max(len(names) // 10, min_per_side)
    guesses = 2 * per_side

    def attack(attacked: Plan) -> float:
        scores = _score_canaries(attacked, data, canaries, names)
        correct = count_correct_guesses(scores, included, per_side)
        return one_run_bound(len(names), guesses, correct, delta, confidence)

    max_epsilon = one_run_bound(len(names), guesses, guesses, delta, confidence)
    unseen = (
        f"an epsilon above {max_epsilon:.2g}: {len(names):,} canaries cannot prove more",
        "intermediate models and other messages",
        COLLUSION,
        PREDICTABLE_NOISE,
    )

    finding = replace(
        check_claim(attack(plan), claim, confidence, unseen),
        ceiling=max_epsilon,
        remedy="use more parties, a larger model or a smaller epsilon, or run the mechanism audit",
    )
    return apply_positive_control(finding, plan, attack)


def _score_canaries(plan: Plan, data: FederatedData, canaries: CanaryStage, names: list[str]) -> Array:
    """Train with the canaries, and return how far the model has moved in the direction of each."""
    run = simulate(replace(plan, aggregation=canaries | plan.aggregation), data, progress=False)
    if run.params is None:
        raise ConfigError("audit_run: this protocol ends without a model")

    initial_params = check(plan, data)
    change = run.params.flat.astype(np.float64) - initial_params.flat
    return np.array([canaries.direction(name, change.size) @ change for name in names])


def count_correct_guesses(scores: Array, is_member: Array, per_side: int) -> int:
    """Guess IN for the ``per_side`` highest scores and OUT for as many lowest, and count the correct guesses."""
    order = np.argsort(scores)
    correct_in = is_member[order[-per_side:]].sum()
    correct_out = (~is_member[order[:per_side]]).sum()
    return int(correct_in + correct_out)
