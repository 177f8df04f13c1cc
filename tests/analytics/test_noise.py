"""Noisy answers state their uncertainty: the intervals cover the exact answer, and what noise dominates is withheld."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa import analytics
from hansa.aggregation.dp.local import LocalMechanism
from hansa.analytics import Analysis, Answer, Query, RecordLevelDP, Table
from hansa.analytics.descriptive.noisy_quantiles import compute_rank_errors
from hansa.analytics.noise import DOMINATED, UNCERTAINTY, Noise
from hansa.analytics.query import NOISY
from hansa.core.privacy import events
from hansa.errors import ConfigError


def draw_rows(size: int) -> pd.DataFrame:
    rng = np.random.default_rng(0)
    age = rng.normal(60, 10, size).round()
    score = 0.05 * (age - 60) + rng.normal(1, 1, size)
    score = (64 * score).round() / 64  # exact in float32
    return pd.DataFrame({"age": age, "score": score, "ward": rng.choice(3, size, p=(0.6, 0.3, 0.1))})


ROWS = draw_rows(600)
SITES = {f"site{index}": ROWS[index::3] for index in range(3)}
POOLED = hs.data.arrays(ROWS.to_numpy(), np.zeros(len(ROWS), int), features=list(ROWS))
TABLE = Table(POOLED.partition(hs.data.IID(), parties=1, test=0.0).shard(0), noisy=True)
PAIR = ("age", "score")
RANGES: Any = {"low": (0.0, -5.0), "high": (100.0, 7.0)}


def ask_with_noise(query: Query, std: float, seed: int) -> Answer:
    """Run a query on the pooled rows with seeded noise, which is far cheaper than a simulation."""
    rng = np.random.default_rng(seed)
    query = query.adapt_to_noise()
    state: Any = query.first()
    while not isinstance(state, Answer):
        sums = query.sums(TABLE, state)
        total = {name: sums[name] + rng.normal(0, std, shape) for name, shape in query.shapes(state).items()}
        state = query.next(state, {**total, NOISY: np.ones(()), **Noise(std, is_record_level=True).to_totals()})
    return state


def get_uncertainty(answer: Answer) -> pd.DataFrame:
    table = answer.tables.get(UNCERTAINTY, answer)
    return pd.DataFrame(table.columns, table.rows).rename(columns={"count": "estimate"})


def describe(columns: tuple[str, ...]) -> dict[str, float]:
    summaries = {"count": pd.Series.count, "mean": pd.Series.mean, "std": pd.Series.std}
    return {f"{name} {label}": summary(ROWS[name]) for name in columns for label, summary in summaries.items()}


def list_quantiles(levels: tuple[float, ...], method: Any = "inverted_cdf") -> dict[str, float]:
    return {f"{name} {q:g}": np.quantile(ROWS[name], q, method=method) for name in PAIR for q in levels}


def decompose() -> dict[str, float]:
    correlation = ROWS.age.corr(ROWS.score)
    return {f"(share of variance) component {k}": (1 + sign * correlation) / 2 for k, sign in ((1, 1), (2, -1))}


WARDS = {f"{ward}": count for ward, count in ROWS.ward.value_counts().items()}
BINS = {"below 50": (ROWS.age < 50).sum(), "50 to 60": ROWS.age.between(50, 59).sum(), "from 100": 0}
QUARTILES = (0.25, 0.5)

# Each case has a query, the noise, the exact values, and whether the intervals are exact or conservative.
COVERAGE_CASES: Any = {
    "histogram": (analytics.Histogram("age", (50, 60, 100)), 13, BINS, True),
    "listed values": (analytics.HeavyHitters("ward", values=(0, 1, 2)), 13, WARDS, True),
    "quality": (analytics.DataQuality(("age",), (50,), (200,)), 13, {"age below": BINS["below 50"]}, True),
    "statistics in a range": (analytics.Statistics(PAIR, **RANGES), 5, describe(PAIR), True),
    "statistics in much noise": (analytics.Statistics(PAIR, **RANGES), 100, describe(PAIR), True),
    "statistics without a range": (analytics.Statistics(PAIR), 10, describe(PAIR), False),
    "quantiles in a range": (analytics.Quantiles(PAIR, QUARTILES, **RANGES), 10, list_quantiles(QUARTILES), False),
    "quantile search": (
        analytics.Quantiles(PAIR, (0.5,), method="linear"),
        10,
        list_quantiles((0.5,), "linear"),
        False,
    ),
    "quantile sketch": (analytics.QuantileSketch(PAIR, QUARTILES, 0.05), 1.5, list_quantiles(QUARTILES), False),
    "heavy hitters": (analytics.HeavyHitters("ward"), 5, WARDS, True),
    "correlation": (analytics.Correlation(PAIR), 20, {"age score": ROWS.age.corr(ROWS.score)}, True),
    "principal components": (analytics.PrincipalComponents(PAIR), 10, decompose(), False),
}
COSTLY = {"quantile search", "heavy hitters", "correlation", "principal components"}


@pytest.mark.slow
@pytest.mark.parametrize("case", COVERAGE_CASES)
def test_intervals_cover_the_exact_answer(case: str) -> None:
    query, std, exact, is_calibrated = COVERAGE_CASES[case]
    runs = 80 if case in COSTLY else 300
    answers = [ask_with_noise(query, std, seed) for seed in range(runs)]
    tables = [answer.tables.get(UNCERTAINTY, answer) for answer in answers]
    tolerance = 2.8 * np.sqrt(0.95 * 0.05 / runs)

    for label, value in exact.items():
        rows = np.array([[column[table.rows.index(label)] for column in table.values] for table in tables])
        estimates, errors, low, high = rows.T
        is_bounded = ~np.isnan(low)
        coverage = np.mean(((low <= value) & (value <= high))[is_bounded])
        assert is_bounded.mean() > 0.9 and coverage > 0.95 - tolerance, (label, coverage)

        # Intervals that are far too wide would cover too.
        if not np.isnan(estimates).any():
            ratio = np.mean(errors) / np.sqrt(np.mean((estimates - value) ** 2))
            assert 0.75 < ratio < (1.25 if is_calibrated else 12), (label, ratio)


def test_rank_errors_equal_those_of_least_squares() -> None:
    design = np.vstack([np.kron(np.eye(27 // block), np.ones(block)) for block in (1, 3, 9)])
    covariance = 4 * np.linalg.inv(design.T @ design)
    contrasts = np.tril(np.ones((27, 27))) - 0.3
    expected = np.sqrt(np.diag(contrasts @ covariance @ contrasts.T))
    np.testing.assert_allclose(compute_rank_errors(Noise(2.0), [0.3], 27, (1, 3, 9))[0], expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "stds"),
    [
        (analytics.Quantiles(("age",)), (15, 22, 40, 200)),
        (analytics.QuantileSketch(("age",), relative_accuracy=0.05), (2, 3, 4, 6, 200)),
    ],
    ids=["search", "sketch"],
)
def test_quantile_without_a_range_is_plausible_or_withheld(query: Query, stds: tuple[float, ...]) -> None:
    values = np.array([ask_with_noise(query, std, seed).values for std in stds for seed in range(20)])
    shown = values[~np.isnan(values)]
    assert 0 < shown.size < values.size and ((shown > 30) & (shown < 90)).all()


ALL_QUERIES: Any = [
    *(query for query, *_ in COVERAGE_CASES.values()),
    analytics.Statistics(PAIR, bins=3, **RANGES),
    analytics.KMeans(PAIR, 2, rounds=3, clipped=True, **RANGES),
    analytics.FrequencySketch("ward", 5, width=64),
    analytics.DistinctValues(("age",)),
    analytics.GaussianMixture(PAIR, 2, rounds=3, **RANGES),
]


@pytest.mark.slow(except_for=["DistinctValues"])
@pytest.mark.parametrize("query", ALL_QUERIES, ids=lambda query: type(query).__name__)
def test_overwhelming_noise_leaves_no_value(query: Query) -> None:
    answer = ask_with_noise(query, 1e5, seed=1)
    values = pd.DataFrame(answer.columns, answer.rows).drop(
        columns=["standard_error", "ci_lower", "ci_upper"], errors="ignore"
    )
    if isinstance(query, analytics.Correlation):
        values = values.mask(np.eye(2, dtype=bool))

    # One count in forty lies above its margin by chance.
    assert values.notna().sum().sum() <= 1 and not (values < 0).any().any()
    assert any("noise dominates" in remark for remark in answer.sentences)


def test_search_for_heavy_hitters_lists_no_value_made_of_noise() -> None:
    for seed in range(3):
        answer = ask_with_noise(analytics.HeavyHitters("ward"), 25, seed)
        assert answer.rows == ["0", "1"]


def test_mixture_survives_noisy_covariances() -> None:
    answer = ask_with_noise(analytics.GaussianMixture(PAIR, 1, rounds=5, tol=1e-9, **RANGES), 30, seed=0)
    assert answer["age"]["group 1"] == pytest.approx(60, abs=10) and answer["variance of age"]["group 1"] > 0
    assert any("% of each column's range" in remark for remark in answer.sentences)


def test_range_must_suit_the_columns() -> None:
    with pytest.raises(ConfigError, match="low and high"):
        analytics.Quantiles(PAIR, low=(0,), high=(1,))


def simulate(query: Query, aggregation: Any = None, sites: Any = SITES, cohort: Any = None, **settings: Any) -> Answer:
    plan = hs.Plan(Analysis(query=query, **settings), aggregation=aggregation or hs.mean(), cohort=cohort or {})
    answer: Answer = hs.simulate(plan, hs.data.load(sites)).results["server"]
    return answer


CLIP: Any = hs.clip(400.0)
ROW_NOISE = {"record_level_dp": RecordLevelDP(0.1)}
MECHANISMS: Any = {
    "record level": (hs.mean(), ROW_NOISE),
    "record level in a secure sum": (hs.clip(1.0) | hs.secure_sum(), ROW_NOISE),
    "gaussian": (CLIP | hs.mean("uniform") | hs.gaussian(0.5), {}),
    "both": (hs.clip(4000.0) | hs.mean("uniform") | hs.gaussian(0.03), ROW_NOISE),
    "skellam": (CLIP | hs.skellam(0.5) | hs.secure_sum(), {}),
    "local gaussian": (CLIP | hs.local_gaussian(0.5) | hs.mean(), {}),
    "local laplace": (CLIP | hs.local_laplace(50.0) | hs.mean(), {}),
    "duchi": (CLIP | hs.duchi(1.0) | hs.mean(), {}),
    "priv_unit": (CLIP | hs.priv_unit(4.0) | hs.mean(), {}),
}


@dataclass(frozen=True)
class EmptyCounts(analytics.Query):
    """A query whose totals are pure noise. Its answer compares their spread with the one that it was told."""

    def reach(self, state: Any) -> float:
        return 1.0

    def first(self) -> Any:
        return {}

    def shapes(self, state: Any) -> Any:
        return {"zeros": (1500,)}

    def sums(self, table: Table, state: Any) -> Any:
        return {"zeros": np.zeros(1500)}

    def next(self, state: Any, total: Any) -> Answer:
        noise = Noise.of(total)
        return Answer.of([], {}, {"declared": noise.std if noise else np.nan, "measured": total["zeros"].std()})


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_query_is_told_the_size_of_the_noise(mechanism: str) -> None:
    aggregation, settings = MECHANISMS[mechanism]
    answer = simulate(EmptyCounts(), aggregation, **settings)
    assert answer.notes["declared"] == pytest.approx(answer.notes["measured"], rel=0.12)
    assert f"standard deviation of {answer.notes['declared']:.3g}" in answer.sentences[0]


@dataclass(frozen=True)
class UndeclaredNoise(LocalMechanism):
    """A mechanism of another package, which does not say how large its noise is."""

    called = "undeclared"

    def guarantee(self) -> events.LocalDPEvent:
        return events.LocalDPEvent(events.GaussianEvent(1.0))

    def randomized(self, values: Any, bound: float, key: bytes) -> Any:
        return values + 0.25


def test_noise_of_unknown_size_is_called_so() -> None:
    answer = simulate(analytics.Histogram("age", (60,)), CLIP | UndeclaredNoise() | hs.mean())
    assert answer.names == ["count"] and "unknown size" in answer.sentences[0]


def test_histogram_withholds_counts_that_are_mostly_noise() -> None:
    answer = simulate(analytics.Histogram("age", (*range(20), 60)), record_level_dp=RecordLevelDP(1.0))
    table = get_uncertainty(answer)
    assert answer.names == ["count", "standard_error", "ci_lower", "ci_upper"] and DOMINATED in answer.sentences
    assert table.standard_error["from 60"] == pytest.approx(
        np.sqrt(3) * RecordLevelDP(1.0).leave_share(0.0).deviation(1, 2)
    )
    assert table.estimate[:20].count() < 6 and not (table < 0).any().any()


def test_range_gives_a_median_that_the_search_must_withhold() -> None:
    settings: Any = {"record_level_dp": RecordLevelDP(1.0)}
    searched = simulate(analytics.Quantiles(("age",), (0.5,)), **settings)
    assert np.isnan(searched["0.5"]["age"]) and any("low and high" in remark for remark in searched.sentences)

    query = analytics.Quantiles(("age",), (0.5,), low=(0,), high=(120,))
    assert simulate(query, **settings)["0.5"]["age"] == pytest.approx(60, abs=12)

    exact = simulate(query, min_rows=1)
    assert exact["0.5"]["age"] == ROWS.age.median() and any("only under DP" in remark for remark in exact.sentences)


def test_attrition_adds_up_the_noise_of_its_steps() -> None:
    cohort = {"older": "age >= 50", "first ward": "ward = 0"}
    answer = simulate(analytics.Attrition(by_site=True), cohort=cohort, record_level_dp=RecordLevelDP(10.0))
    errors = get_uncertainty(answer).standard_error / (
        np.sqrt(3) * RecordLevelDP(10.0).leave_share(0.0).deviation(1, 2)
    )
    assert errors[["all records site0", "first ward site0", "all records total"]].tolist() == pytest.approx(
        [np.sqrt(3), 1, 3]
    )


def test_uncertainty_is_shown_under_the_standard_names() -> None:
    noise = RecordLevelDP(10.0)
    moments = simulate(analytics.Statistics(PAIR, **RANGES), record_level_dp=noise).tables[UNCERTAINTY]
    counts = simulate(analytics.Histogram("age", (50.0, 70.0)), record_level_dp=noise)

    assert moments.rows[:3] == ["age count", "age mean", "age std"]
    for table in (moments, counts):
        assert list(table.to_pandas())[1:] == ["standard_error", "ci_lower", "ci_upper"]
