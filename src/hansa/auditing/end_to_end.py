"""End-to-end DP audit: a distinguishing game between two neighbouring datasets, on everything that leaves the parties.

The other audits attack one mechanism. This one runs the whole plan, so it also covers the steps before the mechanism
and the outputs beside it: aborts, error texts, counts, notes and records.

It first checks what needs no statistics: that preprocessing keeps the datasets neighbours, and that no output without
noise tells them apart. It then trains a linear classifier to guess a run's dataset from its outputs. The classifier's
error rates on held-out runs give a lower bound on epsilon, which must not exceed the plan's claim.

References:
    Nasr, Song, Thakurta, Papernot and Carlini, "Adversary Instantiation", IEEE S&P 2021.
    Bichsel, Steffen, Bogunovic and Vechev, "DP-Sniper", IEEE S&P 2021 (a trained classifier as the attack).
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple, final

import numpy as np
import numpy.typing as npt

from hansa.auditing.observation import (
    Observation,
    observe_run,
)
from hansa.core.examples import Shard
from hansa.core.privacy.claim import Adjacency, DPClaim, Unit, format_scope
from hansa.data import FederatedData
from hansa.errors import AuditError, ConfigError
from hansa.plan import Plan
from hansa.privacy.claims import list_claims
from hansa.privacy.empirical_epsilon import (
    PREDICTABLE_NOISE,
    AuditVerdict,
    compute_ceiling,
    decide_verdict,
    describe_verdict,
    two_sample_bound,
)
from hansa.simulation.plan_data import split_for_audit

Floats = npt.NDArray[np.float64]

_MIN_RUNS: Final = 20
_BLIND_SPOTS: Final = (
    "test metrics, which the claim excludes",
    "leaks that only other pairs of datasets show",
    "timing, malicious parties, and attacks that combine cryptographic messages",
    PREDICTABLE_NOISE,
)


@final
@dataclasses.dataclass(frozen=True)
class EndToEndFinding:
    """The result of an end-to-end audit that did not refute the claim.

    Args:
        epsilon: the empirical lower bound.
        claimed, delta: the plan's guarantee for this pair of datasets.
        ceiling: the bound that a perfect attack would reach with this number of runs.
        outputs: the number of distinct outputs observed.
        unseen: descriptions of the flaws that this audit cannot detect.
        unit, adjacency: the neighbouring relation of ``claimed``.
    """

    epsilon: float
    claimed: float
    delta: float
    ceiling: float
    outputs: int
    unseen: tuple[str, ...]
    unit: Unit
    adjacency: Adjacency

    @property
    def verdict(self) -> AuditVerdict:
        """``"passed"``, or ``"inconclusive"`` if the runs were too few to refute the claim."""
        return decide_verdict(self.ceiling, self.claimed)

    @property
    def remedy(self) -> str:
        """How to make the audit stronger."""
        return "increase runs, or audit the same plan with a smaller epsilon"

    def __str__(self) -> str:
        summary = (
            f"{self.outputs} outputs observed: epsilon is at least {self.epsilon:.3g}, and {self.claimed:.3g} is claimed "
            f"for this pair {format_scope(self.delta, self.unit, self.adjacency)}"
        )
        verdict = describe_verdict(self.verdict, self.ceiling, self.remedy)
        return "\n".join([summary, verdict, *(f"not seen: {caveat}" for caveat in self.unseen)])


class _PairClaim(NamedTuple):
    """A plan's claim, and the guarantee that it implies for one pair of datasets."""

    claim: DPClaim
    epsilon: float
    delta: float
    adjacency: Adjacency


class _FeatureTable(NamedTuple):
    """The attacker's observations as numbers.

    Args:
        outputs: the name of each output.
        output_of_feature: each feature's index into ``outputs``.
        features: shape (runs, features). The first half of the runs is on the data, and the second on its neighbour.
    """

    outputs: list[str]
    output_of_feature: npt.NDArray[np.intp]
    features: Floats

    @property
    def on_data(self) -> Floats:
        """The features of the runs on the data."""
        return self.features[: len(self.features) // 2]

    @property
    def on_neighbour(self) -> Floats:
        """The features of the runs on the neighbouring data."""
        return self.features[len(self.features) // 2 :]


class _LinearAttack(NamedTuple):
    """A classifier that guesses from a run's features on which of the two datasets it ran."""

    weights: Floats
    threshold: float

    def guess(self, features: Floats) -> Floats:
        """Return for each run 1 if it seems to be on the data, and 0 if on the neighbour."""
        return (features @ self.weights > self.threshold).astype(np.float64)


def audit_end_to_end(
    plan: Plan,
    data: FederatedData,
    neighbour: FederatedData,
    *,
    runs: int = 200,
    confidence: float = 0.99,
    seed: int = 0,
) -> EndToEndFinding:
    """Run a plan repeatedly on two neighbouring datasets, and try to tell them apart from its outputs.

    The attacker sees all messages, the run's status and cause, every round's record and the result. It does not see
    what the claim excludes: test metrics, the clients' messages to a server that is trusted to add the
    noise, and under DP-SGD the number of training examples. A third of the runs train the attack.

    *It detects* a split by row position, a forward pass that writes to the weights, and a withdrawal on large sums or
    overflow.

    Args:
        plan: a plan with a DP claim.
        data, neighbour: the same parties, one of which has a row added, removed or replaced. For a client-level claim,
            any rows of that party may differ.
        runs: the number of runs on each dataset.
        confidence: the confidence level of the bound.
        seed: the first run's seed.

    Raises:
        AuditError: the training sets are not neighbours, an output without noise differs between the datasets, or the
            empirical epsilon exceeds the claim.
        ConfigError: the plan has no DP claim or rejects a dataset, or the parties' sizes rule out that they are neighbours.
    """
    plan = plan.for_parties(len(data))
    if runs < _MIN_RUNS or not 0 < confidence < 1:
        raise ConfigError(f"audit_end_to_end: runs must be at least {_MIN_RUNS}, and confidence between 0 and 1")

    data = split_for_audit(plan, data)
    neighbour = split_for_audit(plan, neighbour)
    claim, claimed, delta, adjacency = _select_claim(plan, data, neighbour)
    _check_stability(data, neighbour, claim.unit, trains="learner" in plan.protocol.uses)

    # Every run has its own seed.
    observations = [observe_run(plan.with_seed(seed + 2 * run), data, claim) for run in range(runs)]
    observations += [observe_run(plan.with_seed(seed + 2 * run + 1), neighbour, claim) for run in range(runs)]
    table = _tabulate(observations)
    _check_noiseless_outputs(table)

    # Train a linear attack on a third of the runs, and let it guess the dataset of the others.
    n_train = runs // 3
    attack = _train_attack(table.on_data[:n_train], table.on_neighbour[:n_train])
    guesses_on_data = attack.guess(table.on_data[n_train:])
    guesses_on_neighbour = attack.guess(table.on_neighbour[n_train:])

    epsilon = two_sample_bound(guesses_on_data, guesses_on_neighbour, delta, confidence)
    if epsilon > claimed:
        strongest = _find_strongest_output(table, attack)
        raise AuditError(
            f"privacy claim refuted: the empirical epsilon is at least {epsilon:.3g}, but {claimed:.3g} is claimed for "
            f"this pair {format_scope(delta, claim.unit, adjacency)}; the attack relies most on {strongest}"
        )

    n_test = runs - n_train
    return EndToEndFinding(
        epsilon=epsilon,
        claimed=claimed,
        delta=delta,
        ceiling=compute_ceiling(n_test, delta, confidence),
        outputs=len(table.outputs),
        unseen=_BLIND_SPOTS,
        unit=claim.unit,
        adjacency=adjacency,
    )


def _find_strongest_output(table: _FeatureTable, attack: _LinearAttack) -> str:
    """Return the name of the output on which the attack relies most."""
    # An output's influence is the sum, over its features, of how much each one moves the score.
    influence = np.bincount(table.output_of_feature, np.abs(attack.weights) * table.features.std(axis=0))
    return table.outputs[int(influence.argmax())]


def _check_noiseless_outputs(table: _FeatureTable) -> None:
    """Check that no feature is constant on each dataset, and yet differs between the two.

    Raises:
        AuditError: one is.
    """
    is_constant = (np.ptp(table.on_data, axis=0) == 0) & (np.ptp(table.on_neighbour, axis=0) == 0)
    is_revealing = is_constant & (table.on_data[0] != table.on_neighbour[0])
    if not is_revealing.any():
        return

    names = dict.fromkeys(table.outputs[index] for index in table.output_of_feature[is_revealing])
    differing = "; ".join(list(names)[:3])
    n_runs = len(table.features)
    raise AuditError(
        f"privacy claim refuted: without noise, these outputs tell the datasets apart in all {n_runs} runs: {differing}"
    )


def _select_claim(plan: Plan, data: FederatedData, neighbour: FederatedData) -> _PairClaim:
    """Return the claim for the plan's smallest unit, with its epsilon, delta and adjacency for this pair of datasets."""
    claims = list_claims(plan, len(data), [*data.sizes.tolist(), *neighbour.sizes.tolist()])
    claim = next((claim for claim in claims if claim.unit == plan.dp_unit), None)
    if claim is None or claim.epsilon is None:
        raise ConfigError("the plan states no example-level or client-level epsilon, so there is no claim to audit")
    if list(data.names) != list(neighbour.names):
        raise ConfigError("the datasets have different parties; change rows of one party instead of removing it")

    size_changes = np.abs(_count_rows(data) - _count_rows(neighbour))
    n_changed_rows = size_changes.sum()
    is_example_level = claim.unit == "example"
    if np.count_nonzero(size_changes) > 1 or (is_example_level and n_changed_rows > 1):
        raise ConfigError(
            f"the datasets are not neighbours: the sizes of their parties differ by {n_changed_rows} rows"
        )

    adds_or_removes_example = is_example_level and n_changed_rows > 0
    if claim.adjacency == "replace-one" or adds_or_removes_example:
        return _PairClaim(claim, claim.epsilon, claim.delta, claim.adjacency)

    # The pair differs by a replacement, but the claim is stated for an addition or a removal.
    if claim.replace_epsilon is not None:
        return _PairClaim(claim, claim.replace_epsilon, claim.delta, "replace-one")

    # A replacement is a removal and an addition, so group privacy applies (Dwork and Roth, 2014, section 2.3).
    group_delta = (1 + math.exp(min(claim.epsilon, 100.0))) * claim.delta  # the cap avoids an overflow
    return _PairClaim(claim, 2 * claim.epsilon, min(1.0, group_delta), "replace-one")


def _count_rows(data: FederatedData) -> npt.NDArray[np.int64]:
    """Return each party's number of rows, both training and test."""
    shards = (data.shard(party) for party in range(len(data)))
    return np.array([len(shard.train) + len(shard.test) for shard in shards])


def _check_stability(data: FederatedData, neighbour: FederatedData, unit: str, *, trains: bool) -> None:
    """Check that the training sets are still neighbours after preprocessing; this needs no statistics.

    A protocol that trains no model, such as an analysis, reads the test rows too, so these are then compared as well.

    Raises:
        AuditError: they differ in more than one example, or at more than one client.
    """
    n_lost = 0
    n_gained = 0
    n_changed_parties = 0
    for party in range(len(data)):
        examples = _count_examples(data.shard(party), include_test=not trains)
        neighbour_examples = _count_examples(neighbour.shard(party), include_test=not trains)
        n_lost += (examples - neighbour_examples).total()
        n_gained += (neighbour_examples - examples).total()
        if examples != neighbour_examples:
            n_changed_parties += 1

    if n_changed_parties > 1 or (unit == "example" and max(n_lost, n_gained) > 1):
        raise AuditError(
            f"privacy claim refuted: after preprocessing, {n_lost + n_gained} examples at {n_changed_parties} of {len(data)} parties "
            f"are in only one of the datasets; either the sources differ in more than one {unit}, or a step depends on others"
        )


def _count_examples(shard: Shard, *, include_test: bool) -> Counter[bytes]:
    """Return the multiset of a shard's examples."""
    parts = [shard.train, shard.test] if include_test else [shard.train]
    return Counter(x.tobytes() + y.tobytes() for part in parts for x, y in zip(part.x, part.y, strict=True))


def _tabulate(observations: Sequence[Observation]) -> _FeatureTable:
    """Turn the observations of all runs into features.

    An output gives three kinds of feature: its presence, its values, and their log magnitudes. The latter expose a leak
    whose sign follows the initial model, which differs between runs.
    """
    sizes = {name: values.size for observation in observations for name, values in observation.items()}
    blocks = []
    for name, size in sizes.items():
        values = np.array([observation.get(name, np.zeros(size)) for observation in observations], np.float64)
        present = np.array([[name in observation] for observation in observations], np.float64)
        blocks.append(np.hstack([present, values, np.log(np.abs(values) + 1e-30)]))

    output_of_feature = np.repeat(np.arange(len(blocks)), [block.shape[1] for block in blocks])
    return _FeatureTable(list(sizes), output_of_feature, np.hstack(blocks))


def _train_attack(on_data: Floats, on_neighbour: Floats) -> _LinearAttack:
    """Fit a diagonal linear discriminant on the significant features, or on all if none is significant.

    A feature's weight is the difference of its means on the two datasets, divided by the sum of its variances. Both
    arguments have the shape (runs, features).
    """
    difference = on_data.mean(axis=0) - on_neighbour.mean(axis=0)

    # The floor keeps the weight of a feature finite if it does not vary within the datasets.
    variance_floor = np.maximum(1e-4 * difference**2, 1e-60)
    variance = np.maximum(on_data.var(axis=0) + on_neighbour.var(axis=0), variance_floor)
    t = np.abs(difference) / np.sqrt(variance / len(on_data))  # Welch's t statistic

    # Among d features without signal, the largest t statistic is near sqrt(2 ln d).
    significant = t > 1.5 * math.sqrt(2 * math.log(len(t)))
    weights: Floats = difference / variance
    if significant.any():
        weights = np.where(significant, weights, 0.0)

    # The threshold lies midway between the two datasets' mean scores.
    threshold = (on_data + on_neighbour).mean(axis=0) @ weights / 2
    return _LinearAttack(weights, float(threshold))
