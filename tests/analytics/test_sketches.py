"""Heavy hitters, distinct counts, quantile sketches, data quality and drift match the pooled data."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from scipy import stats

import hansa as hs
from hansa.analytics import (
    DataQuality,
    DistinctValues,
    Drift,
    FrequencySketch,
    HeavyHitters,
    QuantileSketch,
    RecordLevelDP,
)
from hansa.errors import ConfigError, RunError
from tests.analytics.query_data import AGE, DATA, SECURE, TIME, WARD, answer


@pytest.mark.slow
def test_heavy_hitters_match_pooled_counts() -> None:
    values, counts = np.unique(TIME, return_counts=True)
    result = answer(HeavyHitters("time", 15))["count"]
    expected = {f"{value:g}": count for value, count in zip(values, counts, strict=True) if count >= 15}
    assert result == expected and len(result) > 3
    assert [*result.values()] == sorted(result.values(), reverse=True)
    few = answer(HeavyHitters("time", 15, max_values=2), aggregation=SECURE, min_rows=5)["count"]
    assert few == dict([*result.items()][:2])
    with pytest.raises(RunError, match="no value of 'age' is in 300 rows"):
        answer(HeavyHitters("age", 300))


@pytest.mark.parametrize("value", [0.0, -1.5, 3e38, -1e-40])
def test_any_float_can_be_a_heavy_hitter(value: float) -> None:
    data = hs.data.arrays([[value]] * 9 + [[1.0]], [0, 1] * 5, features=["x"]).partition(hs.data.IID(), parties=2)
    assert answer(HeavyHitters("x", 9), data)["count"] == {f"{value:g}": 9}


def zipf() -> Any:
    """Return 20,000 Zipf-distributed rows with about 4,000 distinct values."""
    return np.random.default_rng(2).zipf(1.3, 20_000).clip(max=10**6).astype(np.float32)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{"aggregation": SECURE}, {"record_level_dp": RecordLevelDP(20.0)}], ids=["secure", "noise"]
)
def test_sketch_finds_heavy_hitters_in_two_rounds(settings: Any) -> None:
    numbers = zipf()
    data = hs.data.arrays(numbers[:, None], np.zeros(len(numbers), int), features=["x"]).partition(
        hs.data.IID(), parties=3
    )
    values, counts = np.unique(numbers, return_counts=True)
    expected = {f"{value:.0f}": count for value, count in zip(values, counts, strict=True) if count >= 150}
    query = FrequencySketch("x", 150)
    result = answer(query, data, **settings)["count"]
    assert query.noisy_rounds == 2 and len(values) > 2000 and len(expected) > 10
    if "aggregation" in settings:
        assert result == expected and [*result.values()] == sorted(result.values(), reverse=True)
    else:
        assert len(result.keys() & expected.keys()) > 0.8 * len(expected) and result != expected


@pytest.mark.slow
def test_heavy_hitter_is_found_under_a_rare_prefix() -> None:
    rng = np.random.default_rng(0)
    rare = np.exp(rng.uniform(-14, 14, 20_000)) * rng.choice(
        [-1, 1], 20_000
    )  # unique values with 50 distinct leading bytes
    numbers = np.append(rare, np.full(100, 1e20)).astype(np.float32)
    data = hs.data.arrays(numbers[:, None], np.zeros(20_100, int), features=["x"]).partition(hs.data.IID(), parties=1)
    assert answer(FrequencySketch("x", 60, max_values=1), data)["count"] == {"1e+20": 100}


@pytest.mark.slow
def test_narrow_sketch_still_gives_exact_counts() -> None:
    """Most candidates are hash collisions, which the exact counts of the second round remove."""
    values, counts = np.unique(TIME, return_counts=True)
    truth = {f"{value:g}": count for value, count in zip(values, counts, strict=True)}
    result = answer(FrequencySketch("time", 15, width=32))["count"]
    assert result and result.items() <= truth.items()
    with pytest.raises(RunError, match="shows no value of 'age' that is in 300 rows"):
        answer(FrequencySketch("age", 300))


@pytest.mark.slow
def test_distinct_values_are_estimated_within_their_error() -> None:
    numbers = np.random.default_rng(0).integers(0, 30_000, 40_000)
    data = hs.data.arrays(numbers[:, None].astype(np.float32), np.zeros(40_000, int), features=["zip"])
    truth, z_scores = len(np.unique(numbers)), []
    for seed in range(12):
        result = answer(DistinctValues(("zip",), seed=seed), data.partition(hs.data.IID(), parties=3))
        assert result["standard_error"]["zip"] < 0.01 * truth
        z_scores.append((result["distinct"]["zip"] - truth) / result["standard_error"]["zip"])
    assert np.abs(z_scores).max() < 4 and 0.4 < np.std(z_scores) < 2
    assert abs(np.mean(z_scores)) < 4 / np.sqrt(len(z_scores))


def test_distinct_count_deduplicates_across_clients_and_supports_pairs() -> None:
    result = answer(DistinctValues(("ward",)), aggregation=SECURE)
    assert result["distinct"]["ward"] == pytest.approx(3, abs=0.01)
    pairs = len({*zip(WARD.tolist(), TIME.tolist(), strict=True)})
    assert answer(DistinctValues(("ward", "time")))["distinct"]["ward, time"] == pytest.approx(pairs, abs=2)
    with pytest.raises(RunError, match="sketch of distinct values is full"):
        answer(DistinctValues(("age",), size=16))


@pytest.mark.parametrize("accuracy", [0.01, 0.1])
def test_sketched_quantiles_are_within_their_relative_error(accuracy: float) -> None:
    rng, levels = np.random.default_rng(4), (0.02, 0.25, 0.5, 0.9, 1.0)
    x = np.stack(
        [rng.lognormal(3, 4, 900), -rng.exponential(size=900), rng.normal(size=900), np.arange(900) % 3], axis=1
    )
    data = hs.data.arrays(x.astype(np.float32), np.zeros(900, int), features=list("abcd"))
    result = answer(QuantileSketch(tuple("abcd"), levels, accuracy), data.partition(hs.data.IID(), parties=3))
    exact = np.quantile(x.astype(np.float32), levels, axis=0, method="inverted_cdf")
    np.testing.assert_allclose([*result.columns.values()], exact, rtol=accuracy * (1 + 1e-6), atol=0)
    assert result["0.25"]["d"] == 0


def test_extreme_sketched_quantiles_are_suppressed() -> None:
    result = answer(QuantileSketch(("age", "ward"), (0.001, 0.5, 1.0)), aggregation=SECURE, min_rows=5)
    assert np.isnan([result["0.001"]["age"], result["1"]["age"]]).all()
    assert result["0.5"]["age"] == pytest.approx(np.median(AGE), rel=0.02) and result["1"]["ward"] == pytest.approx(
        2, rel=0.01
    )


def test_out_of_range_and_missing_values_are_counted() -> None:
    result = answer(DataQuality(("age", "ward"), (40.0, 0.0), (70.0, 1.0)))
    assert result["below"] == {"age": (AGE < 40).sum(), "ward": 0}
    assert result["above"] == {"age": (AGE > 70).sum(), "ward": (WARD == 2).sum()}
    assert result["rows"] == {"age": 400, "ward": 400} and result["missing"] == {"age": 0, "ward": 0}
    with_missing = hs.data.arrays([[np.nan], [1.0], [np.nan], [9.0]] * 5, [0, 1] * 10, features=["x"], missing="keep")
    result = answer(DataQuality(("x",), (0.0,), (5.0,)), with_missing.partition(hs.data.IID(), parties=2))
    assert {name: column["x"] for name in result.names for column in [result[name]]} == {
        "rows": 20,
        "missing": 10,
        "below": 0,
        "above": 5,
    }


def test_complementary_suppression_in_quality_report() -> None:
    data = hs.data.arrays([[0.0]] * 40 + [[1.0]] * 3 + [[2.0]] * 57, [0, 1] * 50, features=["x"])
    parts = data.partition(hs.data.IID(), parties=3)
    result = answer(DataQuality(("x",), (1.0,), (1.0,)), parts, aggregation=SECURE, min_rows=5)
    assert result["rows"]["x"] == 100 and np.isnan(result["below"]["x"]) and result["above"]["x"] == 57


def test_large_values_get_distinct_labels() -> None:
    codes = np.array([[1234567.0], [1234568.0]] * 10, np.float32)
    data = hs.data.arrays(codes, [0, 1] * 10, features=["code"]).partition(hs.data.IID(), parties=2)
    assert answer(HeavyHitters("code", 5), data)["count"] == {"1234567": 10, "1234568": 10}


def test_drift_matches_chi_squared_homogeneity_test() -> None:
    edges = (50.0, 60.0, 70.0)
    parts = [[*DATA.shard(index).train.x[:, 0], *DATA.shard(index).test.x[:, 0]] for index in range(4)]
    table = np.array([np.bincount(np.searchsorted(edges, part, side="right"), minlength=4) for part in parts])
    expected = stats.chi2_contingency(table, correction=False)
    for aggregation in (None, SECURE):
        result = answer(Drift("age", edges), aggregation=aggregation).notes
        assert result["chi_squared"] == pytest.approx(expected.statistic, rel=1e-8)
        assert result["p_value"] == pytest.approx(expected.pvalue, rel=1e-8)
        assert result["degrees_of_freedom"] == expected.dof == 9
        assert result["cramers_v"] == pytest.approx(stats.contingency.association(table), rel=1e-8)
    with pytest.raises(RunError, match="has too few rows"):
        answer(Drift("age", (float(np.sort(AGE)[2]), 60.0)), aggregation=SECURE, min_rows=5)


def test_invalid_settings_are_rejected() -> None:
    for make, error_text in (
        (lambda: Drift("age", ()), "edges must be non-empty"),
        (lambda: DataQuality(("age",), (1.0,), (0.0,)), "low <= high"),
        (lambda: HeavyHitters("age", 0), "min_count must be an integer of at least 1"),
    ):
        with pytest.raises(ConfigError, match=error_text):
            make()
