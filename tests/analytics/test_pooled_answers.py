"""Descriptive queries equal pandas, NumPy and scikit-learn on the pooled file, whatever its types, units and weights."""

from datetime import date
from functools import cache

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import (
    Analysis,
    Correlation,
    DataQuality,
    DistinctValues,
    Drift,
    FrequencySketch,
    GaussianMixture,
    HeavyHitters,
    Histogram,
    KMeans,
    PrincipalComponents,
    Quantiles,
    QuantileSketch,
    RecordLevelDP,
    Statistics,
)  # fmt: skip
from hansa.errors import ConfigError, DataError

SECURE = hs.clip(1.0) | hs.secure_sum()
ROWS = 150


def make_frame():
    rng = np.random.default_rng(0)
    x = rng.normal(0, 1, ROWS) + 6 * (np.arange(ROWS) % 2)
    return pd.DataFrame({
        "site": np.resize(["a", "b", "c"], ROWS), "x": x, "y": x + rng.normal(0, 2, ROWS),
        "gappy": np.where(rng.random(ROWS) < 0.3, np.nan, x + rng.normal(0, 1, ROWS)), "w": rng.integers(0, 4, ROWS),
        "code": rng.choice([2**62 + 1, 2**62 + 2, -(2**63), 2**63 - 1, 41000121], ROWS),
        "ward": rng.choice(["Chirurgie générale", "ICU", "心臓", "007", "I"], ROWS), "dose": rng.choice([0.1, 2, -2.5], ROWS),
        "day": [f"2024-02-0{day}" for day in rng.integers(1, 6, ROWS)],
    })  # fmt: skip


FRAME = make_frame()


def ask(query, frame=FRAME, options=None, aggregation=None, **settings):
    data = hs.data.load(frame, party="site", **(options or {})).partition(hs.data.ByColumn("site"))
    plan = hs.Plan(Analysis(query=query, **{"min_rows": 1, **settings}), aggregation=aggregation or hs.mean())
    return hs.simulate(plan, data).results["server"]


@pytest.mark.slow(except_for=["1-1000000000.0"])
@pytest.mark.parametrize(("scale", "shift"), [(1e-9, 0), (1e9, 0), (1, 1e9), (1e9, -1e15)])
def test_moments_ignore_unit_and_offset_behind_a_secure_sum(scale, shift):
    names = ["x", "y", "gappy"]
    frame = FRAME.assign(**{name: FRAME[name] * scale + shift for name in names})
    centred = frame[names] - shift
    answer = ask(Statistics(names), frame, aggregation=SECURE)
    assert answer.columns["count"] == centred.count().tolist()
    np.testing.assert_allclose(np.subtract(answer.columns["mean"], shift), centred.mean(), rtol=1e-6)
    np.testing.assert_allclose(answer.columns["std"], centred.std(), rtol=1e-9)
    np.testing.assert_allclose(ask(Correlation(names), frame, aggregation=SECURE).values, centred.corr(), rtol=1e-9)
    shares = ask(PrincipalComponents(names, standardize=False), frame, aggregation=SECURE).values
    variances = np.linalg.eigvalsh(centred.dropna().cov())[::-1]
    np.testing.assert_allclose([column[-1] for column in shares], variances / variances.sum(), rtol=1e-8)


@cache
def fit_plain_clusters(query):
    return ask(query(("x",), 2, (-5,), (11,)))


@pytest.mark.slow
@pytest.mark.parametrize(("scale", "shift"), [(1e-9, 0), (1e9, 0), (1, 1e9)])
def test_quantiles_and_clusters_ignore_unit_and_offset(scale, shift):
    frame, ranges = FRAME.assign(x=FRAME.x * scale + shift), ((shift - 5 * scale,), (shift + 11 * scale,))
    for method in ("inverted_cdf", "linear"):
        quantiles = ask(Quantiles(("x",), (0.1, 0.5, 1), method=method), frame).values
        np.testing.assert_allclose(np.ravel(quantiles), np.quantile(frame.x, (0.1, 0.5, 1), method=method), rtol=1e-15)
    sketch = ask(QuantileSketch(("x",), (0.75,)), frame)
    assert sketch["0.75"]["x"] == pytest.approx(np.quantile(frame.x, 0.75, method="inverted_cdf"), rel=0.01, abs=0)
    for query in (KMeans, GaussianMixture):
        moved, plain = ask(query(("x",), 2, *ranges), frame), fit_plain_clusters(query)
        np.testing.assert_allclose((np.array(moved.columns["x"]) - shift) / scale, plain.columns["x"], atol=1e-5)
        assert not moved.sentences


WEIGHTED_QUERIES = [
    Statistics(("x", "gappy")), Statistics(("x",), (-5,), (11,), bins=4), Correlation(("x", "y", "gappy")),
    PrincipalComponents(("x", "gappy")), Histogram("x", (0, 5)), Quantiles(("gappy",)), Quantiles(("x",), method="linear"),
    QuantileSketch(("x",)), KMeans(("x", "y"), 2, (-5, -5), (11, 11)), GaussianMixture(("x",), 2, (-5,), (11,)),
    HeavyHitters("ward"), pytest.param(FrequencySketch("code", 5, width=64), marks=pytest.mark.slow), DistinctValues(("x",)), DataQuality(("gappy",), (0,), (6,)),
    Drift("x", (3,)),
]  # fmt: skip


@pytest.mark.slow(except_for=["Correlation", "DistinctValues", "KMeans"])
@pytest.mark.parametrize("query", WEIGHTED_QUERIES, ids=lambda query: type(query).__name__)
def test_weight_equals_duplicated_rows(query):
    weighted, repeated = ask(query, options={"weight": "w"}), ask(query, FRAME.loc[FRAME.index.repeat(FRAME.w)])
    assert weighted.rows == repeated.rows and weighted.notes == pytest.approx(repeated.notes)
    np.testing.assert_allclose(weighted.values, repeated.values, rtol=1e-9)


@pytest.mark.usefixtures("no_output_checker")
def test_suppression_counts_rows_and_not_weights():
    frame = FRAME.assign(x=np.arange(ROWS), w=np.where(np.arange(ROWS) < 3, 1000, 1e-9))
    answer = ask(Histogram("x", (3, 20)), frame, {"weight": "w"}, SECURE, min_rows=5)
    np.testing.assert_allclose(answer.columns["count"], [np.nan, np.nan, 130e-9], rtol=1e-9)
    normalized = ask(Statistics(("y",)), FRAME.assign(w=1 / ROWS), {"weight": "w"})
    assert normalized["std"]["y"] == pytest.approx(FRAME.y.std())


def test_weights_are_rejected_where_they_cannot_apply(monkeypatch):
    with pytest.raises(ConfigError, match="weight=, but record_level_dp"):
        ask(Histogram("x", (0,)), options={"weight": "w"}, record_level_dp=RecordLevelDP(1.0))
    monkeypatch.setattr(Histogram, "supports_weights", False)
    with pytest.raises(ConfigError, match="weight=, but the query Histogram"):
        ask(Histogram("x", (0,)), options={"weight": "w"})


@pytest.mark.slow
@pytest.mark.parametrize("column", ["code", "ward", "dose", "day"])
def test_frequency_table_equals_value_counts(column):
    expected = {str(value).removesuffix(".0"): count for value, count in FRAME[column].value_counts().items()}
    options = {"parse_dates": "day"}
    assert ask(HeavyHitters(column), options=options)["count"] == expected
    assert ask(FrequencySketch(column, 5, width=256), options=options)["count"] == expected
    assert ask(HeavyHitters(column, values=(*expected,)), options=options)["count"] == expected
    assert round(ask(DistinctValues((column,)), options=options)["distinct"][column]) == len(expected)


@pytest.mark.usefixtures("no_output_checker")
def test_rare_category_is_never_named():
    frame = FRAME.assign(ward=["Ada's room"] * 4 + [*FRAME.ward[4:]])
    answer = ask(HeavyHitters("ward"), frame, aggregation=SECURE, min_rows=5)
    assert answer["count"] == FRAME.ward[4:].value_counts().to_dict() and "min_rows" in str(answer)
    with pytest.raises(DataError, match="values="):
        ask(HeavyHitters("ward"), record_level_dp=RecordLevelDP(1.0))


def test_code_is_one_value_whether_a_party_reads_it_as_number_or_text():
    parts = {"a": pd.DataFrame({"icd": [250] * 3}), "b": pd.DataFrame({"icd": ["250", "E11", "E11"]})}
    data = hs.data.from_parties({"a": hs.data.load(parts["a"]), "b": hs.data.load(parts["b"], encode="icd")})
    run = hs.simulate(hs.Plan(Analysis(query=HeavyHitters("icd"), min_rows=1)), data)
    assert run.results["server"]["count"] == {"250": 4, "E11": 2}


@pytest.mark.slow
def test_large_integers_and_dates_are_exact():
    shares = (0.1, 0.5, 0.7, 1)
    table = ask(Quantiles(("code",), shares)).table()
    expected = np.quantile(FRAME.code.to_numpy(), shares, method="inverted_cdf")
    assert [int(table[f"{share:g}"][0]) for share in shares] == expected.tolist()
    counts = ask(Histogram("code", (2**62 + 2,)))["count"]
    assert counts[f"from {2**62 + 2}"] == (FRAME.code >= 2**62 + 2).sum()
    options = {"parse_dates": "day"}
    assert sorted(FRAME.day)[ROWS // 2 - 1] in str(ask(Quantiles(("day",), (0.5,)), options=options))
    assert pd.to_datetime(FRAME.day).mean().round("s").isoformat() in str(ask(Statistics(("day",)), options=options))
    counts = ask(Histogram("day", (date(2024, 2, 2), "2024-02-04")), options=options)["count"]
    assert counts["2024-02-02 to 2024-02-04"] == FRAME.day.isin(["2024-02-02", "2024-02-03"]).sum()
    with pytest.raises(DataError, match="holds no dates"):
        ask(Histogram("x", ("2024-02-04",)))


@pytest.mark.usefixtures("no_output_checker")
def test_missing_values_are_handled_per_column():
    frame = FRAME.assign(empty=np.nan, ward=[None] * 7 + [*FRAME.ward[7:]])
    assert ask(DataQuality(("ward", "gappy")), frame)["missing"] == {"ward": 7, "gappy": FRAME.gappy.isna().sum()}
    np.testing.assert_allclose(ask(Statistics(("empty", "x")), frame).columns["std"], [np.nan, FRAME.x.std()])
    medians = ask(Quantiles(("empty", "gappy"), (0.5,), method="linear"), frame).values[0]
    np.testing.assert_allclose(medians, [np.nan, FRAME.gappy.median()])
    with pytest.raises(Exception, match="infinite value"):
        ask(Statistics(("x",)), FRAME.assign(x=[np.inf, *FRAME.x[1:]]))


@pytest.mark.parametrize(("query", "remark"), [
    (KMeans(("x", "y"), 3, (-5, -5), (11, 11), rounds=1), "did not converge"),
    (KMeans(("x",), 2, (100,), (200,), clipped=True), "is empty"),
    (KMeans(("x", "y"), 3, (-5, -5), (11, 11), rounds=6), "poor local optimum"),
    (GaussianMixture(("x",), 2, (-5,), (11,), rounds=2), "did not converge"),
    (QuantileSketch(("x",), max_value=2), "'x' is clipped"),
    (Statistics(("x",), (0,), (1e12,)), "inexact"),
    (HeavyHitters("ward", max_values=2), "3 further values"),
])  # fmt: skip
def test_binding_limits_are_stated(query, remark):
    assert remark in str(ask(query))


def test_booleans_and_float32_keep_their_meaning():
    frame = FRAME.assign(flag=np.resize(["TRUE", "FALSE", "FALSE"], ROWS), dose=np.resize(np.float32([0.1, 0.7]), ROWS))
    assert ask(Statistics(("flag",)), frame)["mean"]["flag"] == pytest.approx(1 / 3)
    assert ask(HeavyHitters("dose"), frame)["count"] == {"0.1": 75, "0.7": 75}
    assert ask(Histogram("dose", (0.7,)), frame)["count"]["from 0.7"] == 75
