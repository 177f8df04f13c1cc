"""End-to-end DP audit: a distinguishing game between two neighbouring datasets, on everything that leaves the parties.

The other audits attack one mechanism. This one runs the whole plan, so it also covers the steps before the mechanism
and the outputs beside it: aborts, error texts, counts, notes and records.

References:
    Nasr, Song, Thakurta, Papernot and Carlini, "Adversary Instantiation", IEEE S&P 2021.
    Bichsel, Steffen, Bogunovic and Vechev, "DP-Sniper", IEEE S&P 2021 (a trained classifier as the attack).
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, final

import msgspec
import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples
from hansa.core.learner import uses_dp_sgd
from hansa.core.params import Params
from hansa.core.privacy.claim import Adjacency, DPClaim, Unit, format_scope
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

    worlds = [split_for_audit(plan, world) for world in (data, neighbour)]
    claim, claimed, delta, adjacency = _select_claim(plan, *worlds)
    _check_stability(claim.unit, "learner" in plan.protocol.uses, *worlds)
    observations = [
        [_observe(plan.with_seed(seed + 2 * run + index), world, claim) for run in range(runs)]
        for index, world in enumerate(worlds)
    ]
    names, owners, features = _tabulate([*observations[0], *observations[1]])
    one = features[:runs]
    other = features[runs:]
    exact = np.flatnonzero((np.ptp(one, axis=0) == 0) & (np.ptp(other, axis=0) == 0) & (one[0] != other[0]))
    if len(exact):
        differing = "; ".join(list(dict.fromkeys(names[owner] for owner in owners[exact]))[:3])
        raise AuditError(
            f"privacy claim refuted: without noise, these outputs tell the datasets apart in all {2 * runs} runs: {differing}"
        )

    train = runs // 3
    weights = _train_attack(one[:train], other[:train])
    threshold = (one[:train] + other[:train]).mean(axis=0) @ weights / 2
    guesses = [(world[train:] @ weights > threshold).astype(np.float64) for world in (one, other)]
    epsilon = two_sample_bound(guesses[0], guesses[1], delta, confidence)
    if epsilon > claimed:
        strongest = names[int(np.bincount(owners, np.abs(weights) * features.std(axis=0)).argmax())]
        raise AuditError(
            f"privacy claim refuted: the empirical epsilon is at least {epsilon:.3g}, but {claimed:.3g} is claimed for "
            f"this pair {format_scope(delta, claim.unit, adjacency)}; the attack relies most on {strongest}"
        )

    ceiling = two_sample_bound(np.ones(runs - train), np.zeros(runs - train), delta, confidence)
    return EndToEndFinding(
        epsilon=epsilon,
        claimed=claimed,
        delta=delta,
        ceiling=ceiling,
        outputs=len(names),
        unseen=_BLIND_SPOTS,
        unit=claim.unit,
        adjacency=adjacency,
    )


def _select_claim(plan: Plan, data: FederatedData, neighbour: FederatedData) -> tuple[DPClaim, float, float, Adjacency]:
    """Return the claim for the plan's smallest unit, with its epsilon, delta and adjacency for this pair of datasets."""
    claims = list_claims(plan, len(data), [*data.sizes.tolist(), *neighbour.sizes.tolist()])
    claim = next((claim for claim in claims if claim.unit == plan.dp_unit), None)
    if claim is None or claim.epsilon is None:
        raise ConfigError("the plan states no example-level or client-level epsilon, so there is no claim to audit")
    if list(data.names) != list(neighbour.names):
        raise ConfigError("the datasets have different parties; change rows of one party instead of removing it")

    changes = np.abs(_count_rows(data) - _count_rows(neighbour))
    if np.count_nonzero(changes) > 1 or (claim.unit == "example" and changes.sum() > 1):
        raise ConfigError(f"the datasets are not neighbours: the sizes of their parties differ by {changes.sum()} rows")
    if claim.adjacency == "replace-one" or (claim.unit == "example" and changes.any()):
        return claim, claim.epsilon, claim.delta, claim.adjacency
    if claim.replace_epsilon is not None:
        return claim, claim.replace_epsilon, claim.delta, "replace-one"

    # A replacement is a removal and an addition, so group privacy applies (Dwork and Roth, 2014, section 2.3).
    return claim, 2 * claim.epsilon, min(1.0, (1 + math.exp(min(claim.epsilon, 100.0))) * claim.delta), "replace-one"


def _count_rows(data: FederatedData) -> npt.NDArray[np.int64]:
    return np.array([len(shard.train) + len(shard.test) for shard in map(data.shard, range(len(data)))])


def _check_stability(unit: str, trains: bool, data: FederatedData, neighbour: FederatedData) -> None:
    """Check that the training sets are still neighbours after preprocessing; this needs no statistics.

    Raises:
        AuditError: they differ in more than one example, or at more than one client.
    """
    lost = 0
    gained = 0
    parties = 0
    for party in range(len(data)):
        shards = data.shard(party), neighbour.shard(party)
        one, other = (_count_examples([shard.train] if trains else [shard.train, shard.test]) for shard in shards)
        lost = lost + (one - other).total()
        gained = gained + (other - one).total()
        parties = parties + (one != other)

    if parties > 1 or (unit == "example" and max(lost, gained) > 1):
        raise AuditError(
            f"privacy claim refuted: after preprocessing, {lost + gained} examples at {parties} of {len(data)} parties "
            f"are in only one of the datasets; either the sources differ in more than one {unit}, or a step depends on others"
        )


def _count_examples(parts: Sequence[Examples]) -> Counter[bytes]:
    return Counter(x.tobytes() + y.tobytes() for part in parts for x, y in zip(part.x, part.y, strict=True))


def _observe(plan: Plan, data: FederatedData, claim: DPClaim) -> Observation:
    """Run the plan once and return the attacker's view."""
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    servers = [name for name, role in roles.items() if not role.multi_party]
    run = simulate(plan, data, record=(*servers, *data.names), progress=False)
    trusted = claim.mechanism.startswith(("central", "DP-FTRL"))
    outputs: dict[str, Any] = {"status": run.status, "cause": run.cause, "model": run.params}
    outputs |= {f"result of {name}": run.results.get(name) for name in servers}

    for record in run.history:
        metrics = {name: value for name, value in record.metrics.items() if not name.startswith(_TEST_METRICS)}
        fields = ("note", "verdicts", "invited", "credits")
        outputs[f"round {record.round}"] = metrics | {name: getattr(record, name) for name in fields}

    counts = Counter[str]()
    for receiver in run.journals:
        for sender, message in run.view(receiver).messages:
            if not (trusted and receiver in servers) and message.tag.partition("/")[0] not in _METRIC_MESSAGES:
                link = f"{type(message).__name__} from {sender} to {receiver}"
                counts[link] += 1
                if counts[link] <= _MESSAGES_PER_LINK:
                    outputs[f"{link} #{counts[link]}"] = message

    outputs["number of"] = counts
    public = {*data.sizes.tolist(), int(data.sizes.sum())} if uses_dp_sgd(plan.learner) else set()

    return {
        path: values
        for name, output in outputs.items()
        for path, values in _flatten(name, output)
        if not (path.endswith((".examples", ".weight")) and values.size == 1 and values.item() in public)
    }


def _flatten(path: str, value: Any) -> Iterator[tuple[str, npt.NDArray[np.float32]]]:
    """Yield the leaves of a message, record or result."""
    if isinstance(value, Params | Tensor):
        value = value.flat if isinstance(value, Params) else value.array
    if isinstance(value, np.ndarray | np.number | int | float) and np.asarray(value).dtype.kind in "biuf":
        elements = np.ravel(value)[:: 1 + np.size(value) // _MAX_ELEMENTS]
        # The clip keeps NaN and overflow as visible outliers whose squares still fit in float32.
        finite = np.nan_to_num(elements.astype(np.float64), nan=-1e15).clip(-1e15, 1e15)
        yield f"{path} of shape {np.shape(value)}" if np.ndim(value) else path, finite.astype(np.float32)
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


def _tabulate(observations: Sequence[Observation]) -> tuple[list[str], npt.NDArray[np.intp], Floats]:
    """Return the outputs' names, each feature's index into them, and the features of shape (runs, features).

    An output gives three kinds of feature: its presence, its values, and their log magnitudes. The latter expose a leak
    whose sign follows the initial model, which differs between runs.
    """
    sizes = {name: values.size for observation in observations for name, values in observation.items()}
    blocks = []
    for name, size in sizes.items():
        values = np.array([observation.get(name, np.zeros(size)) for observation in observations], np.float64)
        present = np.array([[name in observation] for observation in observations], np.float64)
        blocks.append(np.hstack([present, values, np.log(np.abs(values) + 1e-30)]))

    return list(sizes), np.repeat(np.arange(len(blocks)), [block.shape[1] for block in blocks]), np.hstack(blocks)


def _train_attack(one: Floats, other: Floats) -> Floats:
    """Return the weights of a diagonal linear discriminant, on all features or only on the significant ones."""
    difference = one.mean(axis=0) - other.mean(axis=0)
    variance = one.var(axis=0) + other.var(axis=0)
    variance = np.maximum(variance, np.maximum(1e-4 * difference**2, 1e-60))
    t = np.abs(difference) / np.sqrt(variance / len(one))

    # Among d features without signal, the largest t statistic is near sqrt(2 ln d).
    significant = t > 1.5 * math.sqrt(2 * math.log(len(t)))
    weights: Floats = difference / variance
    return np.where(significant, weights, 0.0) if significant.any() else weights
