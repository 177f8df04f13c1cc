"""The aggregate equals the weighted mean, and invalid contributions are rejected with their sender's name."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa as hs
from hansa.aggregation import Contribution, WeightedMean
from hansa.aggregation.clipping import clip_update as clipped
from hansa.aggregation.weighted_mean import Summation
from hansa.core.examples import Examples, Shard
from hansa.core.learner import LocalWork
from hansa.core.party import Party, Roster
from hansa.core.protocol import CollectRequest, Role, Withdraw, sent_by
from hansa.core.rng import Key
from hansa.core.tensor import Dense, Rows, Tensor, dtype_of
from hansa.core.update import Bounded, Update
from hansa.errors import ConfigError, NonFinite, QuorumNotReached
from hansa.horizontal import FedBuff
from hansa.plan import parse
from hansa.simulation.engine.batching import Batching
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.engine.scheduler import Scheduler
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, regression
from tests.aggregation.single_round import EMPTY, SIZE, Answer, Go, collect, round_context, update


def contribution(
    values: Any = (1, 1, 1, 1), weight: float = 1.0, round: int = 1, dtype: str = "float32", **scalars: float
) -> Contribution:
    return Contribution(round, Tensor(np.array(values, dtype)), weight, scalars)


floats = st.floats(-1e3, 1e3, width=32)


@given(
    st.lists(st.tuples(st.lists(floats, min_size=SIZE, max_size=SIZE), st.floats(0.5, 1e4)), min_size=1, max_size=6),
    st.sampled_from(["examples", "uniform"]),
    st.booleans(),
)
def test_equals_weighted_mean(parties: list[tuple[list[float], float]], weights: Any, batched: bool) -> None:
    matrix = np.array([values for values, _ in parties], np.float32)
    rows = Dense(matrix)
    updates = [
        Update(Tensor(None, rows, index) if batched else Tensor(matrix[index]), weight, {"loss": float(index)})
        for index, (_, weight) in enumerate(parties)
    ]
    w = np.array([weight for _, weight in parties]) if weights == "examples" else np.ones(len(parties))
    result = collect({k: [u] for k, u in enumerate(updates)}, hs.mean(weights), clients=len(parties))
    oracle = w @ matrix.astype(np.float64) / w.sum()
    np.testing.assert_allclose(result.value.delta, oracle, rtol=1e-5, atol=1e-3)
    assert result.value.delta.dtype == np.float32
    assert result.value.weight == pytest.approx(w.sum()) and result.value.count == len(parties)
    assert result.value.scalars["loss"] == pytest.approx(float(w @ np.arange(len(parties)) / w.sum()))
    assert list(result.contributors) == [f"client-{k}" for k in range(len(parties))] and not result.refused


def test_float64_stays_float64() -> None:
    values = [[1 / 3, 1e-17, 1.0, -1.0], [1e17, 0.1, 2.0, 5.0]]
    result = collect({k: [contribution(v, k + 1, dtype="float64")] for k, v in enumerate(values)}, clients=2)
    np.testing.assert_allclose(result.value.delta, np.average(values, axis=0, weights=[1, 2]), rtol=1e-15)


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_updates_of_16_bits_are_summed_in_32(dtype: str) -> None:
    exact = np.random.default_rng(0).uniform(2e4, 6e4, (6, SIZE)).astype(np.float32)  # float16 ends at 65,504
    sent = [Tensor(row).cast(dtype_of(dtype)) for row in exact]
    answers = {k: [Contribution(1, tensor, 1.0, {})] for k, tensor in enumerate(sent)}
    result = collect(answers, clients=6, dtype=dtype)
    assert result.value.delta.dtype == np.float32
    np.testing.assert_allclose(
        result.value.delta, np.mean([t.array for t in sent], axis=0, dtype=np.float64), rtol=1e-5
    )
    assert "dtype" in collect({**answers, 0: [contribution()]}, clients=6, dtype=dtype).refused["client-0"]


def test_staleness_discounts_update_but_not_weight() -> None:
    invited = {"client-0": 1, "client-1": 3}
    answers = {0: [contribution([4, 4, 4, 4], 1, round=1)], 1: [contribution([8, 8, 8, 8], 3, round=3)]}
    result = collect(answers, clients=2, invited=invited, factor=lambda round: 0.5 if round == 1 else 1.0)
    np.testing.assert_allclose(result.value.delta, np.full(4, (0.5 * 4 * 1 + 8 * 3) / 4))


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (contribution([1, 1, 1]), r"shape \(3,\), expected \(4,\)"),
        (contribution([1, 1, 1, 1, 1]), r"shape \(5,\)"),
        (contribution([[1, 1, 1, 1]]), r"shape \(1, 4\)"),
        (contribution([1, 1, math.nan, 1]), "NaN"),
        (contribution([1, math.inf, 1, 1]), "infinity"),
        (contribution([1, 1, 1, 1], dtype="int64"), "dtype int64"),
        (contribution([1, 1, 1, 1], dtype="float16"), "dtype float16"),
        (contribution([1, 1, 1, 1], dtype="bool"), "dtype bool"),
        (contribution([1, 1, 1, 1], dtype="float64"), "dtype float64"),
        (contribution(weight=0.0), "weight of 0"),
        (contribution(weight=-1.0), "weight of -1"),
        (contribution(weight=math.nan), "weight of nan"),
        (contribution(weight=math.inf), "weight of inf"),
        (contribution(weight=1e300), "weight of 1e"),
        (contribution(steps=math.nan), "'steps'"),
        (contribution(loss=math.inf), "'loss'"),
        (contribution(loss=-1e300), "-1e.300 for 'loss'"),
        (contribution([1, 3e38, 1, 1]), "norm 3e.38"),
        (Withdraw(1, "ran out of battery"), "battery"),
    ],
)
def test_invalid_contribution_is_rejected_without_affecting_mean(bad: Answer, reason: str) -> None:
    good = [contribution([1, 2, 3, 4], 2), contribution([5, 6, 7, 8], 6)]
    result = collect({0: [good[0]], 1: [bad], 2: [good[1]]}, dtype="float32")
    np.testing.assert_allclose(result.value.delta, np.average([[1, 2, 3, 4], [5, 6, 7, 8]], axis=0, weights=[2, 6]))
    assert list(result.contributors) == ["client-0", "client-2"]
    with pytest.raises(AssertionError, match=reason):
        assert result.refused == {}, result.refused["client-1"]
    assert list(result.refused) == ["client-1"]


def test_update_above_plan_clip_norm_is_rejected() -> None:
    answers: dict[int, list[Answer]] = {
        0: [update([3, 4, 0, 0])],  # clipped to norm 1 by the pipeline
        1: [contribution([0.6, 0.8, 0, 0])],  # at the bound
        2: [contribution([0.7, 0.8, 0, 0])],  # bypasses clipping
    }
    result = collect(answers, hs.clip(1.0) | hs.mean())
    np.testing.assert_allclose(result.value.delta, [0.6, 0.8, 0, 0], rtol=1e-6)
    assert result.value.bound == 1.0
    assert "client-2" in result.refused and "above the bound 1" in result.refused["client-2"]


def test_norm_check_tolerates_rounding_error() -> None:
    rng = np.random.default_rng(0)
    for _ in range(20):
        honest = rng.normal(size=SIZE).astype(np.float32) * 1e4
        result = collect({0: [update(honest)]}, hs.clip(0.37) | hs.mean(), clients=1)
        assert not result.refused
        assert np.linalg.norm(result.value.delta) == pytest.approx(0.37, rel=1e-5)


def test_only_first_response_of_a_client_counts() -> None:
    result = collect({0: [contribution(), contribution([9, 9, 9, 9])], 1: [contribution()], 2: [contribution()]})
    np.testing.assert_allclose(result.value.delta, np.ones(4))
    refused_first = collect(
        {0: [contribution(weight=-1), contribution([9, 9, 9, 9])], 1: [contribution()], 2: [contribution()]}
    )
    np.testing.assert_allclose(refused_first.value.delta, np.ones(4))
    withdrawn_first = collect(
        {0: [Withdraw(1, "no"), contribution([9, 9, 9, 9])], 1: [contribution()], 2: [contribution()]}
    )
    assert list(withdrawn_first.contributors) == ["client-1", "client-2"]


def test_uninvited_senders_and_other_rounds_are_ignored() -> None:
    answers: dict[int, list[Answer]] = {
        0: [
            contribution([9, 9, 9, 9], round=0),
            contribution([9, 9, 9, 9], round=2),
            Withdraw(0, "late"),
            contribution(),
        ],
        1: [contribution()],
        2: [contribution()],
        3: [contribution([9, 9, 9, 9]), Withdraw(1, "no"), contribution([9, 9, 9, 9], weight=math.nan)],
    }
    result = collect(answers)
    np.testing.assert_allclose(result.value.delta, np.ones(4))
    assert list(result.contributors) == [f"client-{k}" for k in range(3)] and not result.refused


@pytest.mark.parametrize(
    ("bad", "diverges"),
    [
        (contribution([1, 1, math.nan, 1]), True),
        (contribution(weight=math.inf), True),
        (contribution(loss=math.nan), True),
        (Withdraw(1, NonFinite.__name__), True),
        (contribution(weight=1e300), False),
        (Withdraw(1, "DataError"), False),
    ],
)
def test_missed_quorum_names_its_parties_and_recognizes_divergence(bad: Answer, diverges: bool) -> None:
    with pytest.raises(QuorumNotReached) as caught:
        collect({0: [contribution()], 1: [bad], 2: [contribution()]}, quorum=3)
    assert list(caught.value.missing or ()) == ["client-1"]
    assert ("lower the learning rate" in caught.value.remedy) == diverges


def test_client_text_is_truncated() -> None:
    result = collect({0: [Withdraw(1, "x" * 1_000_000)], 1: [contribution()], 2: [contribution()]})
    assert len(result.refused["client-0"]) <= 200


@pytest.mark.parametrize("names", [[f"n{number}" for number in range(101)], ["n" * 101]], ids=["many", "long"])
def test_too_many_scalars_are_rejected(names: list[str]) -> None:
    numbers: Any = dict.fromkeys(names, 1.0)
    result = collect({0: [contribution(**numbers)], 1: [contribution()], 2: [contribution()]})
    assert "number" in result.refused["client-0"] and not result.value.scalars.keys() & set(names)


def test_collection_ends_once_enough_arrive() -> None:
    result = collect({k: [contribution([k, k, k, k])] for k in range(5)}, clients=5, enough=2)
    assert list(result.contributors) == ["client-0", "client-1"]
    np.testing.assert_allclose(result.value.delta, np.full(4, 0.5))


@pytest.mark.parametrize("quorum", [2, 3])
def test_quorum_error_names_clients_and_reasons(quorum: int) -> None:
    with pytest.raises(QuorumNotReached) as raised:
        collect({0: [contribution()], 1: [contribution(weight=-3)]}, quorum=quorum)
    for part in ("server, round 1", "1 of 3", f"quorum is {quorum}", "silent: client-2", "client-1: a weight of -3"):
        assert part in str(raised.value)


def test_empty_round_has_no_mean() -> None:
    with pytest.raises(QuorumNotReached):
        collect({}, quorum=0)


def test_missing_scalar_is_averaged_over_its_senders() -> None:
    result = collect(
        {
            0: [contribution(weight=1, loss=2.0)],
            1: [contribution(weight=3, loss=6.0, extra=8.0)],
            2: [contribution(weight=4, loss=1.0)],
        }
    )
    assert result.value.scalars == {"loss": (2 + 18 + 4) / 8, "extra": 8.0}


@pytest.mark.filterwarnings("error")
def test_overflow_raises_instead_of_warning() -> None:
    summation = Summation({"a": 1, "b": 2})
    for name in ("a", "b"):
        summation.add(name, contribution([3e38] * 4), 1e6, 1.0)
        summation.settled(name, True)
    with pytest.raises(NonFinite):
        summation.mean(None)


class CountingRows(Rows):
    """Rows that log each weighted sum and count the live instances."""

    alive = 0

    def __init__(self, matrix: npt.NDArray[np.float32], log: list[str]) -> None:
        self.inner = Dense(matrix)
        self.count, self.size, self.dtype = self.inner.count, self.inner.size, self.inner.dtype
        self.log = log
        CountingRows.alive += 1

    def __del__(self) -> None:
        CountingRows.alive -= 1

    def weighted_sum(self, coefficients: npt.NDArray[np.float64]) -> npt.NDArray[Any]:
        self.log.append(f"sum of {np.count_nonzero(coefficients)}, {CountingRows.alive} alive")
        return self.inner.weighted_sum(coefficients)

    def norms(self, size: int | None = None) -> npt.NDArray[np.float64]:
        return self.inner.norms(size)

    def gram(self) -> npt.NDArray[np.float64]:
        return self.inner.gram()

    def finite(self) -> npt.NDArray[np.bool_]:
        return self.inner.finite()


def test_batch_is_summed_once_and_released() -> None:
    """Batches arrive in sequence, and at most one earlier batch is retained."""
    log: list[str] = []
    parties, batch_size = 24, 4
    matrix = np.random.default_rng(0).normal(size=(parties, SIZE)).astype(np.float32)
    pipeline = hs.clip(100.0) | hs.mean()
    names = Roster("client", parties)

    async def server(me: Party) -> Any:
        for name in names:
            await me.send(name, Go())
        return await pipeline.collect(me, CollectRequest(dict.fromkeys(names, 1), 1000.0, 1, parties, SIZE), {})

    open_batch: dict[int, CountingRows] = {}

    async def client(me: Party) -> None:
        await me.recv(Go, within=None)
        number = int(me.name.removeprefix("client-"))
        await me.sleep(float(number))
        batch = number // batch_size
        rows = open_batch.get(batch) or CountingRows(matrix[batch * batch_size : (batch + 1) * batch_size], log)
        open_batch[batch] = rows
        if number % batch_size == batch_size - 1:
            del open_batch[batch]
        await pipeline.contribute(
            me, "server", round_context(1), Update(Tensor(None, rows, number % batch_size), float(number + 1), {}), {}
        )

    roles = {
        "server": Role(server, sent_by("client", kinds=pipeline.messages), starts=True),
        "client": Role(client, {Go: ("server",)}, invitations=(Go,), multi_party=True, owns_data=True),
    }
    scheduler = Scheduler(
        roles, {"server": ["server"], "client": names}, lambda role, index: Shard(EMPTY, EMPTY), Key.root(0),
        Batching(LeastSquares()), None, MessageLog(), lambda s, m: None, lambda n: None, lambda f: None,
    )  # fmt: skip
    result = scheduler.run()["server"].value
    np.testing.assert_allclose(
        result.delta, np.average(matrix, axis=0, weights=np.arange(parties) + 1), rtol=1e-4, atol=1e-6
    )
    assert len(log) == parties // batch_size
    assert all(line.startswith(f"sum of {batch_size},") for line in log)
    assert all(int(line.split()[3]) <= 2 for line in log), log


def test_clip_matches_documented_table() -> None:
    for values, expected in (
        ([3, 4, 0, 0], [0.6, 0.8, 0, 0]),
        ([0.3, 0.4, 0, 0], [0.3, 0.4, 0, 0]),
        ([0] * 4, [0] * 4),
    ):
        bounded = clipped(update(values, 7.0, loss=2.0), 1.0)
        assert isinstance(bounded, Bounded) and bounded.bound == 1.0
        np.testing.assert_allclose(bounded.update.delta.array, expected, rtol=1e-6)
        assert (bounded.update.weight, bounded.update.scalars) == (7.0, {"loss": 2.0})
    for bad in (math.nan, math.inf, -math.inf):
        with pytest.raises(NonFinite):
            clipped(update([1, bad, 0, 0]), 1.0)
    for bound in (0.0, -1.0, math.nan, math.inf):
        with pytest.raises(ConfigError, match="clip"):
            hs.clip(bound)


def test_server_checks_norm_of_trainable_parameters() -> None:
    answers = {
        0: [contribution([0.6, 0.8, 1e3, 1e3])],
        1: [contribution([0.6, 0.9, 0, 0])],
        2: [contribution([0, 0, math.inf, 0])],
    }
    result = collect(answers, hs.clip(1.0) | hs.mean(), statistics=2)
    np.testing.assert_allclose(result.value.delta, [0.6, 0.8, 1e3, 1e3])
    assert {name: reason[:17] for name, reason in result.refused.items()} == {
        "client-1": "an update of norm",
        "client-2": "an update with Na",
    }


@given(st.lists(floats, min_size=1, max_size=20), st.floats(1e-3, 1e3), st.booleans())
def test_clip_bounds_and_keeps_the_direction(values: list[float], bound: float, as_row: bool) -> None:
    array = np.array(values, np.float32)
    tensor = Tensor(None, Dense(array[None]), 0) if as_row else Tensor(array)
    clipped_delta = clipped(Update(tensor, 1.0, {}), bound).update.delta
    norm = float(np.linalg.norm(array.astype(np.float64)))
    assert clipped_delta.norm() <= bound * (1 + 1e-6)
    np.testing.assert_allclose(
        clipped_delta.array, array * min(1.0, bound / norm if norm else 1.0), rtol=1e-5, atol=1e-30
    )


def test_invalid_weights_are_rejected() -> None:
    invalid: list[Any] = ["size", {}, None, 0.5]
    for bad in invalid:
        with pytest.raises(ConfigError, match=r"'examples'.* 'uniform' or a (table|number for each party)"):
            WeightedMean(bad)
    for weight in (0, -1.0, math.nan, math.inf, True, "much"):
        with pytest.raises(ConfigError, match="weight"):
            WeightedMean({"north": 1.0, "south": weight})  # type: ignore[dict-item]


def test_per_client_weights_from_plan() -> None:
    weights: Any = {"client-0": 1, "client-1": 2.0, "client-2": np.float32(1)}
    answers = {k: [contribution([k, 0, 0, 1], 10.0**k, loss=float(k))] for k in range(3)}
    result = collect(answers, hs.clip(1e3) | hs.mean(weights)).value
    np.testing.assert_allclose(result.delta, [1.0, 0, 0, 1])
    assert result.scalars == {"loss": 1.0}
    learner, data = LeastSquares(), regression([5, 6, 7])
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=1), hs.learners.Linear(), hs.mean(weights))
    loaded = parse(plan.to_toml(), {})[0]
    assert "weights = { client-0 = 1.0, client-1 = 2.0, client-2 = 1.0 }" in plan.to_toml()
    assert loaded == plan and loaded.digest == plan.digest != hs.Plan(plan.protocol, plan.learner).digest
    assert hs.simulate(plan, data).status == "completed"
    for protocol in (hs.FedAvg(rounds=2, cohort=1), FedBuff(rounds=2, concurrency=2, buffer_size=1)):
        with pytest.raises(ConfigError, match="no weight for 1 of 3 parties, the first is 'client-1'"):
            hs.simulate(hs.Plan(protocol, learner, hs.mean({"client-0": 1.0, "client-2": 1.0})), data)


def test_run_continues_with_byzantine_client() -> None:
    """Two clients whose learner returns invalid updates are named in every round's note."""
    learner = LeastSquares()

    class ByzantineLearner:
        init, evaluate = learner.init, learner.evaluate

        def fit(self, params: Any, data: Examples, work: LocalWork, rng: Key) -> Update:
            honest = learner.fit(params, data, work, rng)
            match len(data):
                case 5:
                    return Update(Tensor(np.full(3, math.nan)), 1.0, {})
                case 6:
                    return Update(honest.delta, -1.0, {})
                case _:
                    return honest

    protocol = hs.FedAvg(rounds=3, cohort=4, quorum=0.5, evaluation=hs.Evaluation(every=0, parties=0))
    run = try_simulate(hs.Plan(protocol, ByzantineLearner(), hs.mean()), regression([9, 5, 6, 10]))
    assert run.error is None and run.params is not None and np.isfinite(run.params.flat).all()
    notes = [report.note for report in run.history[1:]]
    assert all("client-1: " in note and "client-2: a weight" in note for note in notes)
