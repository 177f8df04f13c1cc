"""Row-level DP for analytics: noise is calibrated to epsilon, fresh per response, and the responses are limited."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.analytics import (
    Analysis,
    Answer,
    Contingency,
    DataQuality,
    FrequencySketch,
    HeavyHitters,
    Histogram,
    KMeans,
    Quantiles,
    QuantileSketch,
    Query,
    RecordLevelDP,
    Statistics,
    Table,
)
from hansa.analytics.rounds.messages import LastAnswer, Question
from hansa.core.protocol import Withdraw
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageRefused, PlanError, RunError
from hansa.plan import NoLearner
from hansa.privacy.statement import statement
from hansa.testing import FakeParty, laws
from tests.analytics.gaussian_mechanism import gaussian_delta
from tests.analytics.query_data import AGE, DATA, TIME, X, answer

NOISE = RecordLevelDP(epsilon=1.0, delta=1e-6)
BOUNDED_QUERIES: Any = [
    Histogram("age", (50.0, 60.0)),
    Quantiles(("age", "time"), (0.5,)),
    QuantileSketch(("age", "time"), (0.5, 0.9)),
    Statistics(("age", "dose"), (30.0, 9990.0), (90.0, 10010.0)),
    Statistics(("age", "dose"), (30.0, 9990.0), (90.0, 10010.0), bins=7),
    KMeans(("age", "time"), 2, (30.0, 1.0), (90.0, 20.0), clipped=True),
    HeavyHitters("time", 10),
    FrequencySketch("time", 10, width=64),
    DataQuality(("age", "ward"), (40.0, 0.0), (70.0, 1.0)),
]


@pytest.mark.parametrize("epsilon", [0.1, 1.0, 5.0])
def test_noise_calibration_is_sufficient_and_tight(epsilon: float) -> None:
    for rounds in (1, 2, 18):
        # k Gaussian releases compose to one release with the standard deviation divided by sqrt(k).
        effective_std = RecordLevelDP(epsilon).deviation(3.0, rounds) / 3.0 / math.sqrt(rounds)
        assert gaussian_delta(effective_std, epsilon) <= 1e-6 < gaussian_delta(effective_std / 1.6, epsilon)


@pytest.mark.parametrize("query", BOUNDED_QUERIES, ids=lambda query: type(query).__name__)
def test_declared_sensitivity_bounds_every_row(query: Query) -> None:
    rng, state = np.random.default_rng(0), query.first()
    with_outliers = np.concatenate([X[:60], [[1e9, -1e9, 7, 1e6], [-1e9, 1e9, -7, -5]]]).astype(np.float32)

    def sums(rows: Array, public: Any) -> Array:
        data = hs.data.arrays(rows, np.zeros(len(rows), int), features=("age", "dose", "ward", "time"))
        result = query.sums(Table(data.partition(hs.data.IID(), parties=1, test=0.0).shard(0), noisy=True), public)
        return np.concatenate([np.ravel(part) for part in result.values()]).astype(float)

    states: list[Any] = [state]
    if isinstance(query, QuantileSketch):
        states += [
            {"found": np.full((2, size), 1700)} for size in (2, 50)
        ]  # the second requests 25 times as many counts
    if isinstance(query, FrequencySketch):
        states += [{"kinds": np.zeros(50, int), "keys": np.arange(50, dtype=np.uint64) // 2 + np.uint64(1 << 63)}]
    if isinstance(query, KMeans):
        states += [{**state, "centres": np.full((2, 2), far)} for far in (1e9, np.nan)]
        states += [{**state, "anchors": state["centres"], "normals": np.eye(2)}]  # a round of the search
    for public in states:
        sensitivity, full = query.reach(public), sums(with_outliers, public)
        assert sensitivity is not None
        for removed in [*rng.integers(0, 60, 10).tolist(), 60, 61]:
            assert np.linalg.norm(full - sums(np.delete(with_outliers, removed, axis=0), public)) <= sensitivity * (
                1 + 1e-9
            )


def test_answers_are_accurate_and_noise_is_added_locally() -> None:
    low_noise = answer(BOUNDED_QUERIES[3], record_level_dp=RecordLevelDP(50.0))
    assert low_noise["mean"]["age"] == pytest.approx(AGE.clip(30, 90).mean(), abs=0.5)
    assert low_noise["mean"]["age"] != AGE.clip(30, 90).mean()
    plan = hs.Plan(Analysis(query=BOUNDED_QUERIES[0], record_level_dp=NOISE), aggregation=hs.mean())
    run = hs.simulate(plan, DATA, record=("server",))
    observed: Any = run.view("server").of(Contribution)
    true_counts = [
        np.bincount(np.searchsorted((50, 60), DATA.shard(index).train.x[:, 0]), minlength=3) for index in range(4)
    ]
    errors = np.concatenate(
        [message.delta.array - counts for message, counts in zip(observed, true_counts, strict=True)]
    )
    assert len(errors) == 12 and 2 < errors.std() < 40 and not (errors == np.rint(errors)).any()


def test_clusters_and_heavy_hitters_survive_noise() -> None:
    x = np.concatenate([np.random.default_rng(1).normal(m, 0.3, (900, 1)) for m in (2, 8)]).astype(np.float32)
    data = hs.data.arrays(x, np.zeros(1800, int), features=["x"]).partition(hs.data.IID(), parties=3)
    centres = answer(
        KMeans(("x",), 2, (0.0,), (10.0,), clipped=True, rounds=8), data, record_level_dp=RecordLevelDP(4.0)
    )
    assert sorted(centres["x"].values()) == pytest.approx([2, 8], abs=0.6)
    result = answer(HeavyHitters("time", 30), record_level_dp=RecordLevelDP(20.0))
    values, counts = np.unique(TIME, return_counts=True)
    assert f"{values[counts.argmax()]:g}" in result["count"]


def test_client_answers_each_round_once() -> None:
    """Reused noise would cancel between two responses, and extra responses would average it away."""
    query = KMeans(("age",), 2, (30.0,), (90.0,), clipped=True, rounds=2)
    protocol, state = (
        Analysis(query=query, record_level_dp=NOISE),
        {n: Tensor(item) for n, item in query.first().items()},
    )
    program = protocol.roles(NoLearner(), hs.mean())["client"].program

    def ask(round: int, saved: Any) -> FakeParty:
        me = FakeParty(
            "client-0", received=[("server", Question(round, state, 9.0, 1))], data=DATA.shard(0), saved=saved
        )
        me.run(program)
        return me

    first = ask(1, None)
    assert isinstance(first.sent[0][1], Contribution) and first.states == [LastAnswer(1)]
    for saved in (LastAnswer(1), LastAnswer(2)):
        with pytest.raises(MessageRefused, match="asks for round 1, and this party has answered round"):
            ask(1, saved)
    with pytest.raises(RunError, match="no answer after 4 rounds"):
        ask(5, LastAnswer(4))
    laws.survives_state_loss(hs.Plan(protocol), DATA)


@pytest.mark.parametrize(
    ("settings", "aggregation", "rounds"),
    [
        ({"record_level_dp": NOISE}, hs.mean(), [1, 2, 3]),
        ({}, hs.clip(900.0) | hs.skellam(1.0) | hs.secure_sum(), [1, 2, 3]),
        ({}, hs.clip(1.0) | hs.secure_sum(), [1, 2, 3]),
        ({}, hs.mean(), [1, 1, 1]),
    ],
)
def test_interrupted_round_is_not_repeated(settings: Any, aggregation: Any, rounds: list[int]) -> None:
    """A repeated round would have fresh noise or lack a client, and row-level DP allows one response per round."""
    program = (
        Analysis(query=BOUNDED_QUERIES[2], min_rows=1, **settings).roles(NoLearner(), aggregation)["server"].program
    )
    requested, state = list[int](), None
    for attempt in range(3):
        me = FakeParty("server", roster={"client": DATA.names}, saved=state)
        me.agreement = bytes([attempt]) * 32
        with pytest.raises(RunError):
            me.run(program)
        requested.append(next(message.round for _, message in me.sent if isinstance(message, Question)))
        state = me.saved
    assert requested == rounds


@dataclass(frozen=True)
class VariableSizeQuery(Query):
    """A query whose output size the server controls through the state."""

    def reach(self, state: Any) -> float:
        return 1.0

    def first(self) -> Any:
        return {"often": np.zeros(1)}

    def shapes(self, state: Any) -> Any:
        return {"count": (1,)}

    def sums(self, table: Table, state: Any) -> Any:
        return {"count": np.full(len(state["often"]), 9.0)}

    def next(self, state: Any, total: Any) -> Answer:
        return Answer.of([], {})


def test_server_cannot_request_extra_sums() -> None:
    program = Analysis(query=VariableSizeQuery(), record_level_dp=NOISE).roles(NoLearner(), hs.mean())["client"].program
    question = Question(1, {"often": Tensor(np.zeros(30))}, 9.0, 1)
    me = FakeParty("client-0", received=[("server", question)], data=DATA.shard(0))
    with pytest.raises(MessageRefused, match="query state shape mismatch"):
        me.run(program)
    assert [type(message) for _, message in me.sent] == [Withdraw]


@pytest.mark.slow
def test_privacy_statement_names_mechanism_and_unit() -> None:
    result = statement(hs.Plan(Analysis(query=BOUNDED_QUERIES[0], record_level_dp=NOISE))).guarantee
    assert "epsilon 1 for the query, at delta 1e-06, when one row is added or removed" in result
    assert "No noise is added" in statement(hs.Plan(Analysis(query=BOUNDED_QUERIES[0]))).guarantee
    party = hs.clip(1000.0) | hs.skellam(1.0) | hs.secure_sum()
    assert "Skellam" in statement(hs.Plan(Analysis(query=BOUNDED_QUERIES[0]), aggregation=party)).guarantee


def test_statement_claims_no_norm_bound_for_exact_secure_sums() -> None:
    """The sums are encoded in limbs, so a client can change them by far more than the clip norm."""
    query, noise = Analysis(query=BOUNDED_QUERIES[0]), hs.skellam(1.0)
    for plan, bounded in (
        (hs.Plan(query, aggregation=hs.clip(1.0) | hs.secure_sum()), False),
        (hs.Plan(hs.FederatedGBDT(rounds=1), hs.learners.BoostedTrees(), hs.clip(1.0) | hs.secure_sum()), False),
        (hs.Plan(query, aggregation=hs.clip(1.0) | noise | hs.secure_sum()), True),
        (hs.Plan(query, aggregation=hs.clip(1.0) | hs.mean()), True),
    ):
        assert ("to L2 norm 1" in dict(statement(plan).protections)["clip"]) == bounded


def test_cross_row_preprocessing_does_not_reach_a_query() -> None:
    data = hs.data.arrays(X, np.zeros(len(X), int), features=["age", "dose", "ward", "time"], standardize="party")
    plan = hs.Plan(Analysis(query=Histogram("age", (0.0,)), record_level_dp=NOISE, min_rows=1))
    run = hs.simulate(plan, data.partition(hs.data.IID(), parties=2))
    assert run.results["server"]["count"]["from 0"] > 0.75 * len(X)  # standardized, half would be negative


@pytest.mark.parametrize(
    ("query", "error_text"),
    [
        (Statistics(("age",)), "sensitivity.*Statistics is unbounded"),
        (KMeans(("age",), 2, (0.0,), (99.0,)), "sensitivity.*KMeans is unbounded"),
        (Contingency("ward", "target", (0.0, 1.0), (0.0, 1.0)), "sensitivity.*Contingency is unbounded"),
    ],
)
def test_unbounded_sensitivity_is_rejected(query: Query, error_text: str) -> None:
    with pytest.raises(PlanError, match=error_text):
        hs.Plan(Analysis(query=query, record_level_dp=NOISE))
