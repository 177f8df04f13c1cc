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
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, final

import msgspec
import numpy as np
import numpy.typing as npt

from hansa.core.examples import Shard
from hansa.core.learner import uses_dp_sgd
from hansa.core.params import Params
from hansa.core.privacy.claim import Adjacency, DPClaim, Unit, format_scope
from hansa.core.protocol import View
from hansa.core.tensor import Tensor
from hansa.data import FederatedData
from hansa.errors import AuditError, ConfigError
from hansa.plan import Plan
from hansa.privacy.claims import list_claims
from hansa.privacy.empirical_epsilon import PREDICTABLE_NOISE, two_sample_bound
from hansa.simulation.plan_data import split_for_audit
from hansa.simulation.simulate import simulate

Floats = npt.NDArray[np.float64]
Observation = dict[str, npt.NDArray[np.float32]]
"""One run's outputs by name, each flattened. A string is part of the name, with the value 1."""

_MIN_RUNS: Final = 20
_MESSAGES_PER_LINK: Final = 2
"""How many messages of one type between two parties are read in full; later ones are only counted."""
_MAX_ELEMENTS: Final = 50_000
"""The number of elements of a tensor that are read, evenly spaced."""
_TEST_METRICS: Final = ("test_", "best_", "party_")
_METRIC_MESSAGES: Final = ("hansa.scores", "hansa.examined", "hansa.peer-scores", "hansa.measured")
"""The metrics and the messages that carry them, which every claim excludes."""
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

    def __str__(self) -> str:
        summary = (
            f"{self.outputs} outputs observed: epsilon is at least {self.epsilon:.3g}, and {self.claimed:.3g} is claimed "
            f"for this pair {format_scope(self.delta, self.unit, self.adjacency)}; this many runs can show at most "
            f"{self.ceiling:.3g}"
        )
        return "\n".join([summary, *(f"not seen: {caveat}" for caveat in self.unseen)])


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
        features: shape (runs, features).
    """

    outputs: list[str]
    output_of_feature: npt.NDArray[np.intp]
    features: Floats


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
    if runs < _MIN_RUNS or not 0 < confidence < 1:
        raise ConfigError(f"audit_end_to_end: runs must be at least {_MIN_RUNS}, and confidence between 0 and 1")

    data = split_for_audit(plan, data)
    neighbour = split_for_audit(plan, neighbour)
    claim, claimed, delta, adjacency = _select_claim(plan, data, neighbour)
    _check_stability(data, neighbour, claim.unit, trains="learner" in plan.protocol.uses)

    # Every run has its own seed.
    observations = [_observe(plan.with_seed(seed + 2 * run), data, claim) for run in range(runs)]
    observations += [_observe(plan.with_seed(seed + 2 * run + 1), neighbour, claim) for run in range(runs)]
    table = _tabulate(observations)
    _check_noiseless_outputs(table, runs)

    # Train a linear attack on a third of the runs, and let it guess the dataset of the others.
    on_data = table.features[:runs]
    on_neighbour = table.features[runs:]
    n_train = runs // 3
    weights = _train_attack(on_data[:n_train], on_neighbour[:n_train])

    # The threshold lies midway between the two datasets' mean scores, and a guess of 1 means ``data``.
    threshold = (on_data[:n_train] + on_neighbour[:n_train]).mean(axis=0) @ weights / 2
    guesses_on_data = (on_data[n_train:] @ weights > threshold).astype(np.float64)
    guesses_on_neighbour = (on_neighbour[n_train:] @ weights > threshold).astype(np.float64)

    epsilon = two_sample_bound(guesses_on_data, guesses_on_neighbour, delta, confidence)
    if epsilon > claimed:
        # An output's influence is the sum, over its features, of how much each one moves the score.
        influence = np.bincount(table.output_of_feature, np.abs(weights) * table.features.std(axis=0))
        strongest = table.outputs[int(influence.argmax())]
        raise AuditError(
            f"privacy claim refuted: the empirical epsilon is at least {epsilon:.3g}, but {claimed:.3g} is claimed for "
            f"this pair {format_scope(delta, claim.unit, adjacency)}; the attack relies most on {strongest}"
        )

    n_test = runs - n_train
    return EndToEndFinding(
        epsilon=epsilon,
        claimed=claimed,
        delta=delta,
        ceiling=two_sample_bound(np.ones(n_test), np.zeros(n_test), delta, confidence),
        outputs=len(table.outputs),
        unseen=_BLIND_SPOTS,
        unit=claim.unit,
        adjacency=adjacency,
    )


def _check_noiseless_outputs(table: _FeatureTable, runs: int) -> None:
    """Check that no feature is constant on each dataset, and yet differs between the two.

    Raises:
        AuditError: one is.
    """
    on_data = table.features[:runs]
    on_neighbour = table.features[runs:]
    is_constant = (np.ptp(on_data, axis=0) == 0) & (np.ptp(on_neighbour, axis=0) == 0)
    is_revealing = is_constant & (on_data[0] != on_neighbour[0])
    if not is_revealing.any():
        return

    names = dict.fromkeys(table.outputs[index] for index in table.output_of_feature[is_revealing])
    differing = "; ".join(list(names)[:3])
    raise AuditError(
        f"privacy claim refuted: without noise, these outputs tell the datasets apart in all {2 * runs} runs: {differing}"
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
    group_delta = (1 + math.exp(min(claim.epsilon, 100.0))) * claim.delta
    return _PairClaim(claim, 2 * claim.epsilon, min(1.0, group_delta), "replace-one")


def _count_rows(data: FederatedData) -> npt.NDArray[np.int64]:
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


def _observe(plan: Plan, data: FederatedData, claim: DPClaim) -> Observation:
    """Run the plan once and return the attacker's view."""
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    servers = [name for name, role in roles.items() if not role.multi_party]
    run = simulate(plan, data, record=(*servers, *data.names), progress=False)

    outputs: dict[str, Any] = {"status": run.status, "cause": run.cause, "model": run.params}
    outputs |= {f"result of {name}": run.results.get(name) for name in servers}
    for record in run.history:
        metrics = {name: value for name, value in record.metrics.items() if not name.startswith(_TEST_METRICS)}
        fields = {name: getattr(record, name) for name in ("note", "verdicts", "invited", "credits")}
        outputs[f"round {record.round}"] = metrics | fields

    # A server that is trusted to add the noise receives updates without any.
    is_server_trusted = claim.mechanism.startswith(("central", "DP-FTRL"))
    receivers = [name for name in run.journals if not (is_server_trusted and name in servers)]
    outputs |= _collect_messages({name: run.view(name) for name in receivers})

    # Under DP-SGD, the numbers of training examples are public, so the outputs that only state them are dropped.
    public_counts = set()
    if uses_dp_sgd(plan.learner):
        public_counts = {*data.sizes.tolist(), int(data.sizes.sum())}

    observation = {}
    for name, output in outputs.items():
        for path, values in _flatten(name, output):
            is_count = path.endswith((".examples", ".weight")) and values.size == 1
            if not (is_count and values.item() in public_counts):
                observation[path] = values

    return observation


def _collect_messages(views: Mapping[str, View]) -> dict[str, Any]:
    """Return the first messages on each link and the number of all, except for those that carry metrics."""
    outputs: dict[str, Any] = {}
    counts: Counter[str] = Counter()
    for receiver, view in views.items():
        for sender, message in view.messages:
            if message.tag.partition("/")[0] in _METRIC_MESSAGES:
                continue

            link = f"{type(message).__name__} from {sender} to {receiver}"
            counts[link] += 1
            if counts[link] <= _MESSAGES_PER_LINK:
                outputs[f"{link} #{counts[link]}"] = message

    outputs["number of"] = counts
    return outputs


def _flatten(path: str, value: Any) -> Iterator[tuple[str, npt.NDArray[np.float32]]]:
    """Yield the leaves of a message, record or result, as the entries of an :data:`Observation` under ``path``."""
    if isinstance(value, Params):
        value = value.flat
    elif isinstance(value, Tensor):
        value = value.array

    if isinstance(value, np.ndarray | np.number | int | float) and np.asarray(value).dtype.kind in "biuf":
        stride = 1 + np.size(value) // _MAX_ELEMENTS
        elements = np.ravel(value)[::stride]
        # The clip keeps NaN and overflow as visible outliers whose squares still fit in float32.
        finite = np.nan_to_num(elements.astype(np.float64), nan=-1e15).clip(-1e15, 1e15)
        name = f"{path} of shape {np.shape(value)}" if np.ndim(value) else path
        yield name, finite.astype(np.float32)
    elif isinstance(value, bytes | memoryview):
        yield f"length of {path}", np.array([len(value)], np.float32)
    elif isinstance(value, str):
        yield f"{path} = {value!r}", np.ones(1, np.float32)
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _flatten(f"{path}.{key}", item)
    elif isinstance(value, list | tuple):
        yield from _flatten(path, dict(enumerate(value)))
    elif isinstance(value, msgspec.Struct):
        yield from _flatten(path, msgspec.structs.asdict(value))
    elif dataclasses.is_dataclass(value):
        yield from _flatten(path, {field.name: getattr(value, field.name) for field in dataclasses.fields(value)})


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


def _train_attack(on_data: Floats, on_neighbour: Floats) -> Floats:
    """Return the weights of a diagonal linear discriminant, on all features or only on the significant ones.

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
    return np.where(significant, weights, 0.0) if significant.any() else weights
