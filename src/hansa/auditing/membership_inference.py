"""Membership inference audit: loss threshold, LiRA and gradient cosine attacks on a plan.

The plan is trained several times, each time on a random half of the examples, which are that run's *members*. The
*candidates* are the examples of a sample of the parties. Each attack scores every candidate in every run, and is judged
by how well the scores separate members from non-members.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, final

import numpy as np
import numpy.typing as npt

from hansa.attacks import gradient_cosine, likelihood_ratio, log_odds
from hansa.auditing.canaries import count_correct_guesses
from hansa.auditing.positive_control import apply_positive_control
from hansa.auditing.server_view import observe_first_round, require_synchronous
from hansa.core.examples import Examples
from hansa.core.learner import BatchLearner, Learner, SupportsGradients, example_release, uses_dp_sgd
from hansa.core.params import Params
from hansa.core.pipeline import stages
from hansa.core.privacy.events import Mechanism
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.privacy import AuditResult, Guarantee, account, one_run_bound
from hansa.privacy.budget import accounting_terms
from hansa.privacy.claims import estimate_exposure
from hansa.privacy.dp_sgd import replace_dp_sgd
from hansa.privacy.empirical_epsilon import check_claim
from hansa.simulation.modified_data import TransformedData
from hansa.simulation.plan_data import split_for_audit
from hansa.simulation.simulate import simulate

Mask = npt.NDArray[np.bool_]

THRESHOLD = "loss threshold"
COSINE = "gradient cosine"
RATIO = "likelihood ratio"
_MAX_CANDIDATES: Final = 2000
"""The maximum number of candidate examples."""
_MIN_RUNS: Final = 4
"""With fewer runs, most examples lack either a shadow model that was trained on them (IN), or one that was not (OUT)."""
_MAX_GROUP_EPSILON: Final = 20
"""From this client-level epsilon on, no example-level guarantee is derived by group privacy."""
_LIMITATIONS: Final = (
    "the joint leakage of all rounds' models, or of several updates from one party",
    "examples outside this dataset, which may be more vulnerable",
    "attackers with more shadow models: this one has {runs}",
)


@final
@dataclass(frozen=True)
class RandomHalf:
    """A random half of the training set: each example is included independently with probability 1/2.

    Args:
        data: the full federated dataset.
        key: the randomness of the selection.
    """

    data: FederatedData
    key: Key

    def get_members(self, party: int) -> Mask:
        """Return the membership mask of a party's training examples."""
        return self.key.child("party", party).generator().random(len(self.data.shard(party).train)) < 0.5

    @property
    def population(self) -> FederatedData:
        """The federated dataset restricted to the members."""
        return TransformedData(
            self.data, lambda party, examples: examples.subset(self.get_members(party)), resized=True
        )


@final
@dataclass(frozen=True)
class Membership:
    """The result of :func:`audit_membership`.

    Args:
        scores: each attack's score for each candidate; higher means more likely a member.
        members: the true membership of each attack's candidates.
        finding: the empirical lower bound on epsilon and the claimed epsilon; None if the plan claims no DP.
        unseen: the audit's limitations, one sentence each.
    """

    scores: Mapping[str, Array]
    members: Mapping[str, Mask]
    finding: AuditResult | None
    unseen: Sequence[str]

    def rate(self, attack: str, false: float = 0.01) -> float:
        """Return an attack's true positive rate at the false positive rate ``false``."""
        positives = self.scores[attack][self.members[attack]]
        negatives = self.scores[attack][~self.members[attack]]
        n_false_positives = math.floor(false * len(negatives))
        threshold = np.sort(negatives)[::-1][n_false_positives]

        # Break ties at the threshold at random, to meet the false positive rate exactly.
        remaining_fpr = false - (negatives > threshold).mean()
        tied_fpr = (negatives == threshold).mean()
        tied_tpr = (positives == threshold).mean()
        return float((positives > threshold).mean() + tied_tpr * remaining_fpr / tied_fpr)

    def __str__(self) -> str:
        lines = ["true positive rate (TPR) at a fixed false positive rate (FPR); random guessing has TPR = FPR"]
        for attack in self.scores:
            lines.append(f"{attack}: TPR {self.rate(attack):.1%} at 1% FPR, {self.rate(attack, 0.1):.0%} at 10% FPR")
        if self.finding is not None:
            lines.append(f"one run: {self.finding}")

        lines += [f"not seen: {sentence}" for sentence in self.unseen]
        return "\n".join(lines)


def audit_membership(
    plan: Plan, data: FederatedData, *, runs: int = 16, delta: float = 1e-5, confidence: float = 0.95, seed: int = 0
) -> Membership:
    """Train a plan several times, each on a random half of the examples, and run membership inference attacks.

    Two attacks see only the final model: a loss threshold, and LiRA, which uses the other runs as shadow models. The
    third is run by the server, and compares the first round's updates with each example's gradient.

    If the plan claims DP, the guesses on the first run give a lower bound on the example-level epsilon. Client-level DP
    implies example-level DP, so it is audited too. The runs are then repeated without noise as a control, and the
    finding's ``verdict`` is ``"inconclusive"`` unless the attack refutes the claim there.

    *Guarantees*: if the claimed DP guarantee holds, the audit raises with probability at most ``1 - confidence``.

    >>> import hansa as hs
    >>> rng = np.random.default_rng(0)
    >>> clinics = {f"clinic-{i}": (rng.normal(size=(40, 30)), rng.integers(2, size=40)) for i in range(3)}
    >>> overfitted = hs.learners.Softmax(optimizer=hs.SGD(1.0), epochs=20)
    >>> result = audit_membership(hs.Plan(hs.FedAvg(rounds=2, cohort=3), overfitted), hs.data.from_parties(clinics), runs=6)
    >>> result.rate("likelihood ratio", false=0.1) > 0.2
    True

    Args:
        plan: a plan with synchronous server rounds.
        data: the federated dataset.
        runs: the number of training runs, at least 4. More runs make LiRA stronger.
        delta: the delta of the plan's claim.
        confidence: the confidence level of the lower bound.
        seed: the seed of the subsets and the runs.

    Raises:
        AuditError: the lower bound exceeds the claimed epsilon.
        ConfigError: the plan cannot run or has no synchronous server rounds.
        MissingExtra: the plan adds noise, and the ``site`` extra is not installed.
    """
    plan = plan.for_parties(len(data))
    data = split_for_audit(plan, data)
    if runs < _MIN_RUNS:
        raise ConfigError(f"audit_membership: runs must be at least {_MIN_RUNS}, not {runs}")

    require_synchronous(plan)
    key = Key.root(seed).child("membership")
    parties = _sample_parties(data, key)

    halves = [RandomHalf(data, key.child("half", number)) for number in range(runs)]
    observations = _observe_runs(plan, halves, parties, key, max_cosines=_MAX_CANDIDATES // runs)

    # These have one row per run, and one column per candidate.
    members = np.array([np.concatenate([half.get_members(party) for party in parties]) for half in halves])
    confidences = _compute_confidences(observations, data)
    ratios = likelihood_ratio(confidences, members)

    scores = {THRESHOLD: confidences.ravel(), RATIO: ratios.ravel()}
    memberships = {THRESHOLD: members.ravel(), RATIO: members.ravel()}
    unseen = [sentence.format(runs=runs - 1) for sentence in _LIMITATIONS]
    if isinstance(plan.learner, SupportsGradients):
        scores[COSINE] = np.concatenate([observation.cosines for observation in observations])
        memberships[COSINE] = np.concatenate([observation.cosine_members for observation in observations])
    else:
        unseen.append(f"leakage through gradients: {type(plan.learner).__name__} does not expose them")

    # The bound on epsilon is that of a one-run audit, so it uses the first run only.
    claim = _derive_claim(plan, halves[0].population, delta)
    if claim is None:
        return Membership(scores, memberships, None, unseen)

    def attack(control: Plan) -> float:
        control_observations = _observe_runs(control, halves, parties, key, max_cosines=0)
        control_ratios = likelihood_ratio(_compute_confidences(control_observations, data), members)
        return _bound_epsilon(control_ratios[0], members[0], claim.delta, confidence)

    epsilon = _bound_epsilon(ratios[0], members[0], claim.delta, confidence)
    perfect_scores = members[0].astype(np.float64)
    finding = replace(
        check_claim(epsilon, claim, confidence),
        ceiling=_bound_epsilon(perfect_scores, members[0], claim.delta, confidence),
        remedy="run the mechanism audit, which chooses the worst inputs",
    )
    return Membership(scores, memberships, apply_positive_control(finding, plan, attack), unseen)


class _Observation(NamedTuple):
    """What the attackers learn from one run.

    Args:
        losses: the final model's loss on each candidate.
        cosines, cosine_members: the gradient cosines of the examples at the first round's parties, and their membership.
    """

    losses: Array
    cosines: Array
    cosine_members: Mask


def _observe_runs(
    plan: Plan, halves: Sequence[RandomHalf], parties: Sequence[int], key: Key, max_cosines: int
) -> list[_Observation]:
    """Train and observe one run on each half."""
    observations = []
    for number, half in enumerate(halves):
        # Simulations are deterministic, so each run needs its own seed to get independent noise.
        reseeded = replace(plan, seed=int(key.child("run", number).generator().integers(2**31)))
        observations.append(_train_and_observe(reseeded, half, parties, max_cosines))
    return observations


def _compute_confidences(observations: Sequence[_Observation], data: FederatedData) -> Array:
    """Return a score that is higher where the model fits better, shape (runs, candidates)."""
    losses = np.array([observation.losses for observation in observations])
    has_classes = data.example.y.dtype.kind in "iu"
    return log_odds(losses) if has_classes else -losses


def _train_and_observe(plan: Plan, half: RandomHalf, parties: Sequence[int], max_cosines: int) -> _Observation:
    """Train on a half, and score the candidates, which are all training examples of ``parties``."""
    params = simulate(plan, half.population, progress=False).params
    if params is None:
        raise ConfigError("audit_membership: this protocol ends without a model")

    candidates = [half.data.shard(party).train for party in parties]
    losses = compute_example_losses(plan.learner, params, candidates)
    cosines, cosine_members = _score_by_cosine(plan, half, max_cosines)
    return _Observation(losses, cosines, cosine_members)


def _sample_parties(data: FederatedData, key: Key) -> list[int]:
    """Sample the parties whose examples are the candidates, up to :data:`_MAX_CANDIDATES` examples."""
    parties: list[int] = []
    count = 0
    for party in key.child("parties").generator().permutation(len(data)).tolist():
        size = len(data.shard(party).train)
        if not parties or count + size <= _MAX_CANDIDATES:
            parties.append(party)
            count += size
        if count >= _MAX_CANDIDATES or len(parties) >= _MAX_CANDIDATES:
            break

    return parties


def compute_example_losses(learner: Learner, params: Params, parts: Sequence[Examples]) -> Array:
    """Return the model's loss on each example."""
    singles = [part.subset(np.array([index])) for part in parts for index in range(len(part))]
    if isinstance(learner, BatchLearner):
        results = learner.evaluate_many(params, singles)
    else:
        results = [learner.evaluate(params, single) for single in singles]

    return np.array([metrics["loss"] for metrics in results])


def _score_by_cosine(plan: Plan, half: RandomHalf, limit: int) -> tuple[Array, Mask]:
    """Return gradient cosine scores from the first round and the membership mask, stopping after ``limit`` examples."""
    learner = plan.learner
    if uses_dp_sgd(learner):
        learner = replace_dp_sgd(learner, None)  # the attacker's gradients have no DP noise

    if not limit or not isinstance(learner, SupportsGradients):
        return np.zeros(0), np.zeros(0, bool)

    # The empty arrays let the concatenation succeed if no example is scored.
    scores = [np.zeros(0)]
    members = [np.zeros(0, bool)]
    party_indices = {name: index for index, name in enumerate(half.data.names)}
    n_scored = 0
    for update in observe_first_round(plan, half.population):
        # The update comes from the members only, but all of its parties' examples are scored against it.
        for name in update.parties:
            party = party_indices[name]
            if n_scored < limit:
                scores.append(gradient_cosine(update, learner, half.data.shard(party).train))
                members.append(half.get_members(party))
                n_scored += len(scores[-1])

    return np.concatenate(scores), np.concatenate(members)


def _derive_claim(plan: Plan, data: FederatedData, delta: float) -> Guarantee | None:
    """Return the tightest example-level DP guarantee that the plan implies, or None if it has none."""
    terms = plan.protocol.terms()
    if terms.rounds is None:
        return None

    # Client-level DP from the aggregation's noise.
    guarantees: list[Guarantee] = []
    for stage in stages(plan.aggregation):
        if isinstance(stage, Mechanism):
            event = accounting_terms(terms, plan.aggregation).event(stage.guarantee(), len(data))
            client_level = account(event, delta)
            if client_level.relation == "replace":
                # Removing one example is one way to replace the party's data.
                guarantees.append(replace(client_level, relation="add or remove", unit="example"))
            elif client_level.epsilon < _MAX_GROUP_EPSILON:
                # Group privacy with k = 2: remove the party, then add it back without the example.
                group_delta = min(delta * (1 + math.exp(client_level.epsilon)), 0.5)
                guarantees.append(Guarantee(2 * client_level.epsilon, group_delta, "add or remove", "example"))

    # Example-level DP from the learner's DP-SGD, at the party where it is weakest.
    by_size = (example_release(plan.learner, size) for size in set(data.sizes.tolist()) if size)
    releases = [release for release in by_size if release]
    if releases:
        worst = max(releases, key=estimate_exposure)
        guarantees.append(account(terms.event(worst, len(data)), delta))

    return min(guarantees, key=lambda entry: entry.epsilon, default=None)


def _bound_epsilon(scores: Array, members: Mask, delta: float, confidence: float) -> float:
    """Guess "member" for the top decile of scores and "non-member" for the bottom one, and bound epsilon from below."""
    decile = max(1, len(scores) // 10)
    correct = count_correct_guesses(scores, members, per_side=decile)
    return one_run_bound(len(scores), 2 * decile, correct, delta, confidence)
