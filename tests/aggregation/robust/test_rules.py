"""Each robust rule matches its reference formula, and a large update norm gives no extra influence."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import combinations, product
from typing import Any

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from sklearn.cluster import HDBSCAN
from sklearn.metrics.pairwise import cosine_distances, cosine_similarity

import hansa as hs
from hansa.aggregation.robust import RuleContext, Vectors, order_statistics
from hansa.core.protocol import NOTHING
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from tests.aggregation.robust.rule_cases import RULES, SELF_CONTAINED_RULES, aggregate, combine


def krum_scores(rows: Array, f: int) -> Array:
    """Compute the Krum scores pair by pair, as the paper defines them."""
    distances = [sorted(float(np.sum((a - b) ** 2)) for j, b in enumerate(rows) if j != i) for i, a in enumerate(rows)]
    return np.array([sum(row[: max(2, len(rows) - f - 2)]) for row in distances])


def around_median(rows: Array, retained: int) -> Array:
    closest = np.argsort(np.abs(rows - np.median(rows, axis=0)), axis=0)[:retained]
    mean: Array = np.take_along_axis(rows, closest, axis=0).mean(axis=0)
    return mean


def bulyan(rows: Array, f: int) -> Array:
    remaining, selected = list(rows), []
    while len(remaining) > 2 * f:
        selected += [remaining.pop(int(krum_scores(np.array(remaining), f).argmin()))]
    return around_median(np.array(selected), len(selected) - 2 * f)


def dnc(rows: Array, f: int) -> Any:
    centered = rows - rows.mean(axis=0)
    direction = np.linalg.svd(centered, full_matrices=False)[2][0]
    return rows[np.argsort((centered @ direction) ** 2)[: len(rows) - f]].mean(axis=0)


def fltrust(rows: Array, f: int) -> Any:
    root, norms = rows[0], np.linalg.norm(rows, axis=1)
    trust = np.maximum(rows @ root / norms / norms[0], 0)
    return (trust[:, None] * rows * (norms[0] / norms)[:, None]).sum(axis=0) / trust.sum()


def centered_clip(rows: Array, f: int, last: Any = 0.0) -> Any:
    for _ in range(3):
        distances = rows - last
        last = last + (distances * np.minimum(1, 4.0 / np.linalg.norm(distances, axis=1))[:, None]).mean(axis=0)
    return last


def norm_bound(rows: Array, f: int, retained: Any = slice(None)) -> Any:
    norms = np.linalg.norm(rows, axis=1)
    return (rows * np.minimum(1, np.median(norms) / norms)[:, None])[retained].mean(axis=0)


def norm_filter(rows: Array, f: int) -> Any:
    norms = np.linalg.norm(rows, axis=1)
    return rows[norms <= 1.5 * np.median(norms)].mean(axis=0)


def mda(rows: Array, f: int) -> Any:
    distances = np.linalg.norm(rows[:, None] - rows, axis=2)
    groups = [list(group) for group in combinations(range(len(rows)), len(rows) - f)]
    return rows[
        min(
            groups,
            key=lambda group: (distances[np.ix_(group, group)].max(), (distances[np.ix_(group, group)] ** 2).sum()),
        )
    ].mean(axis=0)


def caf(rows: Array, f: int) -> Any:
    weights, best, min_eigenvalue = np.ones(len(rows)), rows[0], np.inf
    while weights.sum() > len(rows) - 2 * f:
        mean = weights @ rows / weights.sum()
        values, vectors = np.linalg.eigh(np.cov(rows.T, aweights=weights, ddof=0))
        best, min_eigenvalue = (mean, values[-1]) if values[-1] < min_eigenvalue else (best, min_eigenvalue)
        parts = ((rows - mean) @ vectors[:, -1]) ** 2
        weights = weights * (1 - parts / parts[weights > 0].max())
    return best


def flame(rows: Array, f: int) -> Any:
    distances = np.maximum(cosine_distances(rows), 0)
    clusters = HDBSCAN(
        min_cluster_size=len(rows) // 2 + 1, min_samples=1, metric="precomputed", allow_single_cluster=True, copy=True
    )
    return norm_bound(rows, f, clusters.fit_predict(distances) == 0)


def foolsgold(rows: Array, f: int) -> Any:
    similarity = cosine_similarity(rows) - np.eye(len(rows))
    max_similarity = similarity.max(axis=1)
    for i, j in product(range(len(rows)), repeat=2):
        if i != j and max_similarity[i] < max_similarity[j]:
            similarity[i, j] *= max_similarity[i] / max_similarity[j]
    weights = np.clip(1 - similarity.max(axis=1), 0, 1)
    weights = np.minimum(weights / weights.max(), 0.99)
    weights = np.clip(np.log(weights / (1 - weights)) + 0.5, 0, 1)
    return weights @ rows / weights.sum()


REFERENCE: Mapping[str, Callable[[Array, int], Array]] = {
    "median": lambda rows, f: np.median(rows, axis=0),
    "trimmed_mean": lambda rows, f: np.sort(rows, axis=0)[f : len(rows) - f].mean(axis=0),
    "meamed": lambda rows, f: around_median(rows, len(rows) - f),
    "krum": lambda rows, f: rows[krum_scores(rows, f).argmin()],
    "multi_krum": lambda rows, f: rows[np.argsort(krum_scores(rows, f))[: len(rows) - f]].mean(axis=0),
    "bulyan": bulyan,
    "mda": mda,
    "caf": caf,
    "dnc": dnc,
    "fltrust": fltrust,
    "centered_clip": centered_clip,
    "norm_bound": norm_bound,
    "exclude": norm_filter,
    "flame": flame,
    "foolsgold": foolsgold,
}


@pytest.mark.slow(except_for=["caf", "trimmed_mean"])
@pytest.mark.parametrize("name", REFERENCE)
@given(st.integers(0, 2**32), st.integers(1, 2), st.integers(0, 9), st.sampled_from([2, 40]))
@example(0, 2, 3, 17_000)  # more than one block
def test_rule_matches_reference_formula(name: str, seed: int, f: int, extra: int, size: int) -> None:
    rows = np.random.default_rng(seed).standard_normal((4 * f + 3 + extra, size)).astype(np.float32)
    if name in ("dnc", "caf"):
        rows = rows[:, : 9000 if name == "dnc" else 200]  # one sample of all coordinates; a covariance that fits
    if name == "mda":
        rows = rows[:11]
    result = aggregate(RULES[name](f), rows)
    assert result.dtype == np.float32
    np.testing.assert_allclose(result, REFERENCE[name](rows.astype(np.float64), f), rtol=1e-4, atol=2e-4)


@given(st.integers(0, 2**32), st.integers(1, 12), st.sampled_from([1, 2, 30]))
def test_geometric_median_minimizes_sum_of_distances(seed: int, count: int, size: int) -> None:
    rows = np.random.default_rng(seed).standard_normal((count, size))

    def total(point: Array) -> float:
        return float(np.linalg.norm(rows - point, axis=1).sum())

    result = aggregate(hs.geometric_median(), rows)
    # The objective is convex, so a local minimum is the global one.
    steps = np.concatenate([np.eye(size), -np.eye(size), rows - result])
    assert total(result) <= min(total(result + 0.01 * step) for step in steps) + 1e-4 * count
    if size == 1:
        assert total(result) <= total(np.median(rows, axis=0)) + 1e-4 * count


BYZFL = {
    "median": [0.42, -0.98, -0.29],
    "trimmed_mean": [0.12714, -0.89857, -0.18143],
    "meamed": [0.24889, -0.77556, -0.67444],
    "krum": [1.11, -0.13, -1.18],
    "multi_krum": [0.22556, -0.77556, -0.39556],
    "geometric_median": [0.06692, -0.7505, -0.25744],
    "mda": [-0.41222, -0.27111, -0.31778],
    "centered_clip": [0.21905, -0.73062, -0.10193],
}
"""Outputs of ByzFL 0.0.11 for the vectors in the test below, with f = 2."""


@pytest.mark.parametrize("name", BYZFL)
def test_rule_matches_byzfl(name: str) -> None:
    rows = [
        [-1.6, -2.65, -0.5], [0.84, 2.27, 0.22], [-1.11, -1.57, 1.5], [3.27, 0.55, -2.47], [-1.92, 3.2, 0.41],
        [-3.46, -0.17, -2.33], [-1.26, -0.98, -1.43], [1.11, -0.13, -1.18], [3.82, -1.34, -0.29], [2.49, -4.96, 2.65], [0.42, -2.96, 2.92],
    ]  # fmt: skip
    np.testing.assert_allclose(aggregate(RULES[name](2), np.array(rows)), BYZFL[name], atol=1e-5)
    trimmed = aggregate(hs.trimmed_mean(2), mix(hs.nnm(2), np.array(rows)))
    np.testing.assert_allclose(trimmed, [0.01397, -0.62905, -0.16492], atol=1e-5)


@pytest.mark.slow(except_for=["median", "trimmed_mean"])
@pytest.mark.parametrize("name", [*SELF_CONTAINED_RULES, "dnc"])
@given(st.integers(0, 2**32), st.sampled_from([1e-30, 1e-3, 1e6]))
def test_rule_is_equivariant_and_permutation_invariant(name: str, seed: int, scale: float) -> None:
    rng = np.random.default_rng(seed)
    rows = rng.standard_normal((11, 50)).astype(np.float32)
    rule, order = RULES[name](2), rng.permutation(11)
    result = aggregate(rule, rows)
    np.testing.assert_allclose(aggregate(rule, rows[order]), result, atol=1e-5)
    np.testing.assert_allclose(aggregate(rule, rows * np.float32(scale)) / np.float32(scale), result, atol=1e-4)
    np.testing.assert_allclose(aggregate(rule, rows + np.float32(3)) - np.float32(3), result, atol=1e-4)


MAGNITUDES = st.lists(st.sampled_from([1e2, 1e4, 1e7, 1e12, 1e18]), min_size=1, max_size=3)


@pytest.mark.slow(except_for=["geometric_median", "meamed"])
@pytest.mark.parametrize("name", SELF_CONTAINED_RULES)
@given(st.integers(0, 2**32), MAGNITUDES, st.booleans())
def test_outlier_influence_is_bounded(name: str, seed: int, distances: list[float], colluding: bool) -> None:
    rng = np.random.default_rng(seed)
    honest = rng.standard_normal((14, 50))
    directions = rng.standard_normal((1 if colluding else len(distances), 50))
    malicious = np.array(distances)[:, None] * directions / np.linalg.norm(directions, axis=1, keepdims=True)
    rows = np.concatenate([honest, malicious]).astype(np.float32)[rng.permutation(14 + len(malicious))]
    result = aggregate(RULES[name](3), rows)
    # The error is bounded by the largest distance of an honest update from the honest mean.
    assert np.linalg.norm(result - honest.mean(axis=0)) < np.linalg.norm(honest - honest.mean(axis=0), axis=1).max()


@pytest.mark.parametrize("name", SELF_CONTAINED_RULES)
def test_identical_updates_are_a_fixed_point(name: str) -> None:
    row = np.linspace(-1, 1, 50, dtype=np.float32)
    np.testing.assert_allclose(aggregate(RULES[name](2), np.tile(row, (11, 1))), row, atol=1e-6)
    malicious = np.concatenate([np.tile(row, (9, 1)), np.full((2, 50), 1e9, np.float32)])
    np.testing.assert_allclose(aggregate(RULES[name](2), malicious), row, atol=1e-6)


@given(st.integers(0, 2**32), st.sampled_from([0.0, 1e-3, 1.0, 1e3, 1e12]))
def test_centered_clip_bounds_one_clients_influence(seed: int, scale: float) -> None:
    rng = np.random.default_rng(seed)
    rows, last = rng.standard_normal((8, 30)), rng.standard_normal(30)
    memory = {"last": Tensor(last)}
    result = combine(hs.centered_clip(4.0), rows, memory)
    np.testing.assert_allclose(result.delta, centered_clip(rows, 0, last), atol=1e-9)
    np.testing.assert_array_equal(result.memory["last"].array, result.delta)
    rows[3] *= scale
    shift = combine(hs.centered_clip(4.0), rows, memory).delta - result.delta
    assert np.linalg.norm(shift) <= 2 * 3 * 4.0 / 8 + 1e-6


def test_fltrust_never_opposes_the_root_update() -> None:
    rng = np.random.default_rng(0)
    root = rng.standard_normal(30)
    malicious = np.concatenate([[root], -1e6 * np.tile(root, (8, 1)), rng.standard_normal((3, 30))])
    result = aggregate(hs.fltrust("client-0"), malicious)
    assert result @ root > 0 and np.linalg.norm(result) <= np.linalg.norm(root) * (1 + 1e-9)


@pytest.mark.parametrize("name", ["flame", "foolsgold"])
@given(st.integers(0, 2**32), st.sampled_from([1e-6, 1e-3, 1e6]), MAGNITUDES)
def test_cosine_rules_ignore_order_and_scale(name: str, seed: int, scale: float, norms: list[float]) -> None:
    rng = np.random.default_rng(seed)
    rows = (rng.standard_normal(50) + rng.standard_normal((11, 50))).astype(np.float32)
    rule, order = RULES[name](0), rng.permutation(11)
    result = aggregate(rule, rows)
    np.testing.assert_allclose(aggregate(rule, rows[order]), result, atol=1e-5)
    np.testing.assert_allclose(aggregate(rule, rows * np.float32(scale)) / np.float32(scale), result, atol=1e-4)
    if name == "flame":  # a large norm gives no extra influence
        max_norm = np.linalg.norm(rows, axis=1).max()
        rows[: len(norms)] *= np.array(norms, np.float32)[:, None]
        assert np.linalg.norm(aggregate(rule, rows)) <= max_norm * (1 + 1e-5)


def test_flame_excludes_backdoor_with_deviating_direction() -> None:
    rng = np.random.default_rng(0)
    honest, backdoor = np.ones(400) + rng.standard_normal((7, 400)), -np.ones(400) + rng.standard_normal((4, 400)) / 9
    rows = np.concatenate([backdoor, honest])  # the attackers are closer to each other than the honest parties
    plain, noisy = (combine(hs.flame(noise), rows) for noise in (0.0, 0.01))
    assert plain.weights is not None and not plain.weights[:4].any() and np.count_nonzero(plain.weights) == 6
    median_norm = np.median(np.linalg.norm(rows, axis=1))
    assert np.std(noisy.delta - plain.delta) == pytest.approx(0.01 * median_norm, rel=0.1)


def test_foolsgold_detects_sybils_with_fresh_noise() -> None:
    """Eight of twelve clients are Sybils. Each hides its similarity under noise of twice the attack vector's norm."""
    rng, size = np.random.default_rng(0), 4000
    attack_vector, offsets = rng.standard_normal(size), rng.standard_normal((4, size))
    memory, weights = NOTHING, list[float]()
    for _ in range(40):
        malicious = attack_vector + 2 * rng.standard_normal((8, size))
        result = combine(
            hs.foolsgold(), np.concatenate([malicious, offsets + rng.standard_normal((4, size)) / 4]), memory
        )
        assert result.weights is not None
        memory = result.memory
        weights.append(float(result.weights[:8].sum()))
    assert weights[0] > 0.6 and weights[-1] < 0.01


def test_foolsgold_is_evaded_by_fixed_noise_and_by_copying() -> None:
    """Check the limitations that the FoolsGold docstring states."""
    rng = np.random.default_rng(0)
    honest, attack_vector = rng.standard_normal((4, 4000)), rng.standard_normal(4000)
    offsets = 3 * rng.standard_normal((8, 4000))
    malicious = (
        attack_vector + offsets - offsets.mean(axis=0)
    )  # the fixed noise cancels in the mean, leaving the attack vector
    result = combine(hs.foolsgold(), np.concatenate([malicious, honest]))
    assert result.weights is not None and np.allclose(result.weights, 1 / 12)
    framed = combine(hs.foolsgold(), np.concatenate([honest, honest[:1]]))
    assert framed.weights is not None and np.allclose(framed.weights, [0, 1 / 3, 1 / 3, 1 / 3, 0])


def test_sorting_falls_back_to_numpy_for_many_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = np.random.default_rng(3).standard_normal((9, 30))
    monkeypatch.setattr(order_statistics, "MAX_NETWORK_ROWS", 8)
    for name in ("trimmed_mean", "meamed"):
        np.testing.assert_allclose(aggregate(RULES[name](2), rows), REFERENCE[name](rows, 2))


def test_distances_ignore_running_statistics() -> None:
    rows = np.random.default_rng(3).standard_normal((9, 30))
    rows[:, 20:] *= np.arange(9)[:, None] * 1e3
    comparison = RuleContext([""] * 9, 2, Key.root(0), {})
    rule: Any = hs.krum(2)
    result = rule.combine(Vectors([np.array(row) for row in rows], trained=20), comparison).delta
    np.testing.assert_array_equal(result, rows[krum_scores(rows[:, :20], 2).argmin()])
    clip: Any = hs.centered_clip(4.0)
    ends = []
    for vectors in (Vectors([np.array(row) for row in rows], trained=20), Vectors([row[:20].copy() for row in rows])):
        first = clip.combine(vectors, comparison)
        ends.append(clip.combine(vectors, replace(comparison, memory=first.memory)).delta[:20])
    np.testing.assert_allclose(ends[0], ends[1], atol=1e-9)


@pytest.mark.slow(except_for=["median"])
@pytest.mark.parametrize("name", ["median", "bulyan", "geometric_median", "centered_clip"])
def test_rules_do_not_copy_updates(name: str) -> None:
    """Besides the updates, a rule needs only fixed-size blocks and a few vectors."""
    rows = np.random.default_rng(0).standard_normal((11, 300_000), np.float32)
    vectors, comparison = Vectors([*rows]), RuleContext([f"client-{i}" for i in range(11)], 2, Key.root(0), {})
    rule, stage = RULES[name](2), hs.nnm(2)
    tracemalloc.start()
    rule.judged(vectors, comparison, [stage])
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 6 * rows[0].nbytes


def mix(stage: Any, rows: Array) -> Array:
    vectors = Vectors([np.array(row) for row in rows])
    return np.concatenate([block.copy() for _, block in vectors.mix(stage.coefficients(vectors, Key.root(0))).blocks()])


def test_mixing_stages_match_reference_formulas() -> None:
    rows = np.random.default_rng(1).standard_normal((7, 20))
    distances = np.linalg.norm(rows[:, None] - rows, axis=2)
    nearest = np.array([rows[np.argsort(row)[:5]].mean(axis=0) for row in distances])
    np.testing.assert_allclose(mix(hs.nnm(2), rows), nearest)
    groups = mix(hs.bucketing(3), rows)
    assert len(groups) == 3
    np.testing.assert_allclose(3 * groups[0] + 3 * groups[1] + groups[2], rows.sum(axis=0))
    steps = np.arange(1.0, 10).reshape(3, 3)
    third = [4.41004009, 5.04004582, 5.67005155]  # computed with ByzFL 0.0.11
    np.testing.assert_allclose(mix(hs.arc(1), steps), [*steps[:2], third])
    # With n = 10 and f = 2, ARC clips floor(2 f (n - f) / n) = 3 updates.
    norms = np.linalg.norm(mix(hs.arc(2), np.diag(np.arange(1.0, 11))), axis=1)
    np.testing.assert_allclose(norms, [1, 2, 3, 4, 5, 6, 7, 7, 7, 7])


def test_lazy_mixing_equals_explicit_mixing() -> None:
    rows = np.random.default_rng(2).standard_normal((11, 20))
    vectors = Vectors([np.array(row) for row in rows])
    stage: Any = hs.nnm(2)
    built = mix(stage, rows)
    for name in SELF_CONTAINED_RULES:
        rule = RULES[name](2)
        comparison = RuleContext([""] * 11, 2, Key.root(0), {})
        result = rule.combine(vectors.mix(stage.coefficients(vectors, Key.root(0))), comparison)
        np.testing.assert_allclose(result.delta, aggregate(rule, built), atol=1e-7, err_msg=name)
