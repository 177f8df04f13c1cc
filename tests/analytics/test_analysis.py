"""The analytics protocol: a consistent cohort across sums, small-cell suppression, and exact secure aggregation."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa as hs
from hansa.aggregation import Contribution
from hansa.aggregation.statistics.limb_encoding import LimbEncoding
from hansa.analytics import (
    Analysis,
    Answer,
    Contingency,
    Cox,
    GroupComparison,
    Histogram,
    KMeans,
    Quantiles,
    Query,
    Regression,
    Statistics,
    Survival,
)
from hansa.analytics.rounds.messages import Question
from hansa.errors import ConfigError, PlanError, RunError
from hansa.simulation import Crash, FaultPlan
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from tests.analytics.query_data import AGE, DATA, GRID, NAMES, ROWS, TIME, X, Y, answer

SECURE: Any = hs.clip(1.0) | hs.secure_sum()
NOISY: Any = hs.clip(1000.0) | hs.skellam(1.0) | hs.secure_sum()


def plan(query: Query, aggregation: Any = None, **settings: Any) -> hs.Plan:
    return hs.Plan(Analysis(query=query, **settings), aggregation=aggregation or hs.mean())


@pytest.mark.slow(except_for=["two_server_sum"])
@pytest.mark.parametrize(
    "aggregation",
    [hs.clip(1.0) | hs.secure_sum(), hs.clip(300.0) | hs.secure_sum(bits=24), hs.clip(1.0) | hs.two_server_sum()],
    ids=["secure_sum", "24 bits", "two_server_sum"],
)
def test_secure_sums_match_plaintext_sums(aggregation: Any) -> None:
    for query in (Histogram("age", (50.0, 60.0, 70.0)), Regression(("age", "ward"), "target", "logistic")):
        secure, observed = (answer(query, aggregation=stages) for stages in (aggregation, hs.mean()))
        for name, column in observed.columns.items():
            np.testing.assert_allclose(secure.columns[name], column, rtol=1e-8 if name != "count" else 0)


@given(
    st.lists(st.lists(st.floats(-1e12, 1e12), min_size=3, max_size=3), min_size=2, max_size=9),
    st.sampled_from([16, 24, 32]),
)
def test_secure_sum_preserves_precision(numbers: list[list[float]], bits: int) -> None:
    code, rng = LimbEncoding(3, len(numbers), bits, 2.0**40), np.random.default_rng(0)
    total, steps = np.zeros(code.length), 2 ** (bits - 1) // len(numbers)
    for values in np.array(numbers):
        digits = code.encode(values)
        assert np.linalg.norm(digits) <= 1
        total += np.floor(digits * steps + rng.random(digits.size)) / steps
    np.testing.assert_allclose(code.decode(total), np.sum(numbers, axis=0), rtol=1e-12, atol=1e-3)


def test_exact_quantiles_under_secure_aggregation() -> None:
    result = answer(Quantiles(("age",), (0.5,)), aggregation=hs.clip(1.0) | hs.secure_sum(), min_rows=5)
    assert result["0.5"]["age"] == np.quantile(AGE, 0.5, method="inverted_cdf")


def test_dropout_is_excluded_from_every_sum() -> None:
    faults = FaultPlan(crashes=(Crash("client-2", at=1.0),), delay=(0.6, 0.6))
    run = hs.simulate(plan(Statistics(("age",)), quorum=0.5, deadline=5.0), DATA, faults=faults)
    result = run.results["server"]
    assert isinstance(result, Answer)
    remaining = np.concatenate(
        [[*DATA.shard(index).train.x[:, 0], *DATA.shard(index).test.x[:, 0]] for index in (0, 1, 3)]
    )
    assert result["count"]["age"] == len(remaining) < ROWS
    assert result["mean"]["age"] == pytest.approx(remaining.astype(float).mean())
    assert result["std"]["age"] == pytest.approx(remaining.astype(float).std(ddof=1))
    assert any("restarts with 3 of 4 sites" in report.note for report in run.history)


def test_secure_sums_with_and_without_a_party_are_never_both_revealed() -> None:
    ends = set()
    for at in (0.5, 3.5, 5.0):  # in the first round, in the second, and after the answer
        faults = FaultPlan(crashes=(Crash("client-2", at=at),), delay=(0.6, 0.6))
        run = try_simulate(plan(Statistics(("age",)), SECURE, quorum=0.5, deadline=60.0), DATA, faults=faults)
        assert not any("restarts" in report.note for report in run.history[1:])
        ends.add(run.status)
    assert ends == {"completed", "failed"}


def test_small_counts_appear_in_no_view() -> None:
    rare = Histogram("age", (float(np.sort(AGE)[3]), 60.0))
    open_run = try_simulate(plan(rare, deadline=5.0), DATA, record=("server",))
    assert open_run.status == "failed" and "small cell" in open_run.cause
    assert "client" not in open_run.cause and not open_run.failures  # a name would tell who has the rare rows
    secure = answer(rare, aggregation=SECURE, min_rows=5)
    # Complementary suppression: the total is public, so a second cell must be suppressed too.
    assert np.isnan(secure.columns["count"]).tolist() == [True, True, False]
    assert str(secure).splitlines()[1].split()[-1] == "-"
    observed: Any = open_run.view("server").of(Contribution)
    for message in observed:
        counts = message.delta.array[:3]
        assert not ((counts > 0) & (counts < 5)).any()


def test_small_cells_are_suppressed() -> None:
    curve = answer(Survival("time", GRID), aggregation=SECURE, min_rows=40)
    at_risk = [int((time <= TIME).sum()) for time in GRID]
    assert 0 < at_risk[-1] < 40 < at_risk[-9]
    for name in ("at_risk", "survival", "ci_upper"):
        assert np.isnan(curve.columns[name]).tolist() == [count < 40 for count in at_risk]
    ends = answer(Quantiles(("age", "ward"), (0.01, 0.5, 1.0)), aggregation=SECURE, min_rows=5)
    assert np.isnan([ends["0.01"]["age"], ends["1"]["age"]]).all() and not np.isnan(ends["0.5"]["age"])
    assert ends["1"]["ward"] == 2.0  # many rows have the largest value
    with pytest.raises(RunError, match="too few rows have an event"):
        answer(Cox(("age",), "time", (1.0,)), aggregation=SECURE, min_rows=100)


def test_sums_that_determine_rows_are_not_sent() -> None:
    few, names = np.round(np.random.default_rng(1).normal(50, 9, (6, 6)), 1), tuple("abcdef")
    data = hs.data.arrays(few, [0, 1] * 3, features=names).partition(hs.data.IID(), parties=1, test=0.0)
    query = Regression(names, "target", "logistic")
    # Jointly diagonalizing two rounds' weighted sums of x x' recovers the rows.
    x = np.column_stack([np.ones(6), few])
    info_a, info_b = (x.T / (2 + 2 * np.cosh(x @ at)) @ x for at in (np.zeros(7), np.linspace(-0.01, 0.01, 7)))
    basis = np.linalg.eigh(info_a)[1][:, 1:]
    info_a, info_b = (basis.T @ each @ basis for each in (info_a, info_b))
    result = np.real(basis @ info_a @ np.linalg.eig(np.linalg.solve(info_a, info_b))[1])
    rows = (result[1:] / result[0]).T
    np.testing.assert_allclose(rows[rows[:, 0].argsort()], few[few[:, 0].argsort()], atol=1e-3)
    run = try_simulate(plan(query, deadline=5.0), data, record=("server",))
    assert run.status == "failed" and "small cell" in run.cause
    *_, moments = run.view("server").of(Contribution)
    assert np.count_nonzero(moments.delta.array) == 2  # the flag for withheld sums, and the roll call


def test_views_contain_only_sums_and_public_state() -> None:
    query = Regression(("age",), "target", "logistic")
    declared: Any = {"server": {Contribution}, "client": {Question}}
    laws.discloses_only(plan(query), DATA, declared, single_updates={"server"}, record=("server", *DATA.names))


@pytest.mark.slow
def test_resumes_from_its_checkpoint() -> None:
    laws.resumes_identically(plan(Statistics(("age", "dose"))), DATA)
    laws.survives_state_loss(plan(Statistics(("age", "dose"))), DATA)


@pytest.mark.slow
def test_runs_over_network() -> None:
    laws.runs_over_a_network(plan(Regression(("age",), "target", "logistic"), SECURE), DATA, rtol=1e-8)


EMPTY: Any = [
    lambda: Statistics(()),
    lambda: Quantiles(()),
    lambda: Cox((), "time", GRID),
    lambda: KMeans((), 2, (), ()),
]

NAN = float("nan")
NON_FINITE: Any = [
    lambda: Histogram("age", (NAN,)),
    lambda: Histogram("age", (1.0, float("inf"))),
    lambda: Contingency("a", "b", (1.0, NAN), (0.0, 1.0)),
    lambda: GroupComparison("a", "b", (1.0, NAN)),
    lambda: Survival("time", (NAN,)),
    lambda: Cox(("age",), "time", (NAN,)),
    lambda: KMeans(("age",), 2, (0.0,), (float("inf"),)),
]


@pytest.mark.parametrize(
    ("make", "error_text"),
    [
        (lambda: plan(Quantiles(("age",))), "reveal individual rows.*'secure_sum'"),
        (lambda: plan(KMeans(("age",), 2, (40.0,), (80.0,))), "KMeans jointly reveal individual rows"),
        (
            lambda: plan(GroupComparison("age", "ward", (0.0, 1.0)), NOISY),
            "invalidate the p-values .* of GroupComparison",
        ),
        (lambda: plan(Statistics(("age",)), hs.quantize(8) | hs.mean()), "'Quantize' would change the sums"),
        (lambda: plan(Statistics(("age",)), hs.random_k(0.5) | hs.mean()), "'RandomK' would change the sums"),
        (lambda: plan(Statistics(("age",)), hs.median()), "a robust rule does not add up"),
        (
            lambda: plan(Statistics(("age",)), hs.clip(1.0) | hs.secure_groups(hs.trimmed_mean(1), 3)),
            "a robust rule does not add up",
        ),
        (lambda: Histogram("age", (3.0, 1.0)), "edges .* strictly increasing"),
        (lambda: Contingency("a", "b", (1.0, 1.0), (0.0, 1.0)), "row_values must be at least two different numbers"),
        *((make, "must be finite numbers") for make in NON_FINITE),
        *((make, "columns must name at least 1, not 0") for make in EMPTY),
        (lambda: Quantiles(("age",), (0.0,)), "q must be above 0"),
        (lambda: plan(Statistics(("age",)), min_rows=0), "min_rows must be an integer"),
    ],
)
def test_invalid_queries_are_rejected(make: Any, error_text: str) -> None:
    with pytest.raises((ConfigError, PlanError), match=error_text):
        make()


@pytest.mark.parametrize(
    ("query", "aggregation", "reason"),
    [
        (Survival("time", GRID, event="ward"), SECURE, "'ward' must be an event indicator"),
        (Cox(("age",), "time", GRID, event="ward"), SECURE, "'ward' must be an event indicator"),
        (Statistics(("dose",)), hs.clip(10.0) | hs.mean(), "clip norm of 10; raise clip_norm"),
        (Statistics(("dose",)), SECURE, "the plan allows less than 100000; raise 'max_abs_sum'"),
    ],
)
def test_client_failure_reason_is_reported_locally(query: Query, aggregation: Any, reason: str) -> None:
    run = try_simulate(plan(query, aggregation, deadline=5.0, max_abs_sum=1e5), DATA)
    assert run.status == "failed" and reason in run.failures[0].traceback


def test_query_round_trips_through_plan_file() -> None:
    full_plan = plan(Regression(("age",), family="poisson"), SECURE)
    assert hs.plan.parse(full_plan.to_toml(), {})[0].digest == full_plan.digest
    assert hs.data.arrays(X, Y, features=NAMES).features == NAMES


def test_misspelt_column_fails_before_round_one() -> None:
    with pytest.raises(hs.errors.DataError, match="no column 'agee'; did you mean 'age'"):
        hs.simulate(plan(Statistics(("agee",))), DATA)
