"""Update compression: each codec meets its error and bias guarantees, and validates what it receives."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import reduce
from operator import or_
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Clip, Coded, Contribution, Expected, Projection, WeightedMean, compose
from hansa.aggregation.compression.hadamard import restore, rotate
from hansa.aggregation.compression.quantization import pack_codes, unpack_codes
from hansa.aggregation.secure.messages import Keys, Masked, Opened, Shares, Witnessed
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.protocol import NOTHING, Aggregation, RoundContext, StageState
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor, dtype_of
from hansa.core.update import Bounded, Encoded, Update
from hansa.errors import ConfigError, NonFinite, PlanError
from hansa.privacy.statement import statement
from hansa.testing import LeastSquares, SmallData, laws, regression
from tests.aggregation.single_round import collect

DATA = regression((8, 9, 7, 10, 6), features=5)
LEARNER = LeastSquares()
ROUNDS = 3
SIZE, STATISTICS = 1100, 3

CODECS: Mapping[str, Any] = {
    "quantize": hs.quantize(4),
    "rotate": hs.quantize(2, rotate=True),
    "top_k": hs.top_k(0.1),
    "signsgd": hs.signsgd(),
    "powersgd": hs.powersgd(2),
}
SECURE: set[type[Message]] = {Keys, Shares, Masked, Witnessed, Opened}
PIPELINES: Mapping[str, tuple[Aggregation[Any, Any], set[type[Message]]]] = {
    **{name: (codec | hs.mean(), {Coded}) for name, codec in CODECS.items()},
    "random_k": (hs.random_k(0.4, error_feedback=True) | hs.mean(), {Contribution}),
    "count_sketch": (hs.count_sketch(0.6, keep=0.4, rows=3) | hs.mean(), {Contribution}),
    "quantize, then zstd": (hs.quantize(4) | hs.zstd() | hs.mean(), {Coded}),
    "random_k, then quantize": (hs.random_k(0.4) | hs.quantize(8) | hs.mean(), {Coded}),
    "random_k under a secure sum": (hs.clip(9.0) | hs.random_k(0.4) | hs.secure_sum(), SECURE),
}


def plan(aggregation: Aggregation[Any, Any], learner: Any = LEARNER, rounds: int = ROUNDS) -> hs.Plan:
    return hs.Plan(hs.FedAvg(rounds=rounds, cohort=5, evaluation=hs.Evaluation(parties=0)), learner, aggregation)


def stage_context(round: int = 1, dtype: str = "float32") -> Any:
    """Return the stage context for a round of a model with running statistics."""
    tensors = {"w": np.zeros((20, 10, 5)), "b": np.zeros(SIZE - 1000 - STATISTICS), "mean": np.zeros(STATISTICS)}
    params = Params.of(tensors, buffers=["mean"], dtype=dtype)
    return SimpleNamespace(
        occasion=RoundContext(round, b"", params, 1.0), draws=SimpleNamespace(public=Key.root(round))
    )


def vector(seed: int, dtype: Any = np.float32) -> Array:
    return np.random.default_rng(seed).standard_normal(SIZE).astype(dtype) * np.linspace(0.01, 1, SIZE, dtype=dtype)


def round_trip(stage: Any, value: Any, turn: Any, state: StageState = NOTHING) -> tuple[Array, StageState]:
    """Encode and decode an update; return the decoded vector and the client's new state."""
    result, retained = stage.on_client(value, turn, state)
    layout = turn.occasion.params.layout
    if isinstance(stage, Projection):
        projected = (result.update if isinstance(result, Bounded) else result).delta.cast(dtype_of(layout.dtype)).array
        full, _ = stage.restore(projected[:-STATISTICS], SIZE - STATISTICS, turn.occasion.round, NOTHING)
        return np.concatenate([full, projected[-STATISTICS:]]), retained
    decoded = stage.decode(result.parts, Expected(SIZE, layout.dtype, STATISTICS, turn.occasion.round, layout))
    assert decoded.shape == (SIZE,) and decoded.dtype == dtype_of(layout.dtype)
    return decoded.array, retained


# ---- Codecs


@pytest.mark.parametrize("stage", [hs.top_k(0.1), hs.signsgd(), hs.powersgd(2), hs.random_k(0.1, error_feedback=True)])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float64"])
def test_residual_equals_compression_error(stage: Any, dtype: str) -> None:
    memory: StageState = {}
    arrived: Array = np.zeros(SIZE)
    produced: Array = np.zeros(SIZE)
    for round in range(1, 6):
        delta = vector(round)
        decoded, memory = round_trip(stage, Update(Tensor(delta), 1.0, {}), stage_context(round, dtype), memory)
        arrived, produced = arrived + decoded, produced + delta
        half = dtype == "bfloat16"
        np.testing.assert_allclose(decoded[-STATISTICS:], delta[-STATISTICS:], rtol=0.01 if half else 0)
    residual = memory["left"].array
    trained = slice(0, SIZE - STATISTICS)
    assert residual.shape == (SIZE - STATISTICS,) and 0 < np.linalg.norm(residual) < 5 * np.linalg.norm(produced)
    np.testing.assert_allclose((arrived[trained] + residual), produced[trained], atol=1e-5)


@pytest.mark.parametrize("rotated", [False, True])
@pytest.mark.parametrize("bits", [1, 2, 3, 8, 16])
def test_quantization_is_unbiased_with_error_below_one_step(bits: int, rotated: bool) -> None:
    delta, stage = vector(0), hs.quantize(bits, rotate=rotated)
    delta[5:9] = 0
    decoded_runs = np.stack(
        [round_trip(stage, Update(Tensor(delta), 1.0, {}), stage_context(round))[0] for round in range(1, 41)]
    )
    max_abs = np.repeat([np.abs(delta[start : start + 512]).max() for start in (0, 512, 1024)], 512)[:SIZE]
    step = max_abs * (2 if bits == 1 else 1 / (2 ** (bits - 1) - 1))
    if not rotated:
        assert (np.abs(decoded_runs - delta) <= step * (1 + 1e-5)).all()
        assert bits == 1 or (decoded_runs[:, 5:9] == 0).all()
    error, std = decoded_runs.mean(axis=0) - delta, float(np.sqrt(decoded_runs.var(axis=0).sum() / 40))
    assert max(abs(error.sum()), abs(error @ np.sign(delta))) < 5 * std
    assert (decoded_runs[:, -STATISTICS:] == delta[-STATISTICS:]).all()


def test_rotation_reduces_quantization_error() -> None:
    for size in (1, 2, 3, 511, 512, 513, 1100):
        values = np.random.default_rng(size).standard_normal(size)
        transformed = rotate(values, Key.root(size))
        assert np.linalg.norm(transformed) == pytest.approx(np.linalg.norm(values))
        np.testing.assert_allclose(restore(transformed, Key.root(size)), values, atol=1e-12)
    spiky = np.full(SIZE, 0.01, np.float32)
    spiky[::300] = 1.0
    plain, rotated_error = (
        np.linalg.norm(
            round_trip(hs.quantize(2, rotate=rotated), Update(Tensor(spiky), 1.0, {}), stage_context())[0] - spiky
        )
        for rotated in (False, True)
    )
    assert rotated_error < plain / 1.5


def test_bit_packing_round_trips() -> None:
    for bits in range(1, 17):
        codes = np.random.default_rng(bits).integers(0, 2**bits, 37).astype(np.uint16)
        assert pack_codes(codes, bits).size == 5 * bits
        assert np.array_equal(unpack_codes(pack_codes(codes, bits), bits, 37), codes)


def test_codes_beyond_one_chunk_are_packed_as_bit_planes() -> None:
    codes = np.random.default_rng(0).integers(2**11, size=70_001).astype(np.uint16)
    planes = np.concatenate([np.packbits((codes >> bit) & 1) for bit in range(11)])
    assert np.array_equal(pack_codes(codes, 11), planes)
    assert np.array_equal(unpack_codes(planes, 11, codes.size), codes)


def test_random_k_rescales_without_feedback() -> None:
    delta, stage = np.ones(SIZE, np.float32), hs.random_k(0.1)
    decoded_runs = np.stack(
        [round_trip(stage, Update(Tensor(delta), 1.0, {}), stage_context(round))[0] for round in range(1, 201)]
    )
    trained = decoded_runs[:, :-STATISTICS]
    assert ((trained > 0).sum(axis=1) == 110).all() and abs(trained.mean() - 1) < 1e-6
    assert abs(trained.mean(axis=0) - 1).max() < 5 * np.sqrt(9 / 200)
    assert not stage.is_stateful and hs.random_k(0.1, error_feedback=True).is_stateful


def test_count_sketch_recovers_top_coordinates_and_accumulates_the_rest() -> None:
    stage: Any = hs.count_sketch(0.3, keep=0.01, rows=5)
    size = SIZE - STATISTICS
    deltas = np.random.default_rng(0).standard_normal((3, SIZE)).astype(np.float32) * 0.01
    deltas[:, [5, 500, 900]] += [1, -2, 3]
    bounded = [Bounded(Update(Tensor(delta), 1.0, {}), 9.0) for delta in deltas]
    projected = np.mean(
        [stage.on_client(item, stage_context(), {})[0].update.delta.array[:-STATISTICS] for item in bounded], axis=0
    )
    assert projected.size == 330
    recovered, memory = stage.restore(projected, size, 1, NOTHING)
    assert (recovered != 0).sum() == 11 and {5, 500, 900} <= set(np.flatnonzero(recovered))
    np.testing.assert_allclose(recovered[[5, 500, 900]], [1, -2, 3], atol=0.1)
    # The residual sketch carries over to the next round.
    residual = memory["left"].array
    assert set(residual) <= {0, *projected} and 0 < (residual == 0).sum() <= 11 * 5 + (projected == 0).sum()
    np.testing.assert_array_equal(
        stage.restore(projected, size, 2, memory)[0], stage.restore(projected + residual, size, 2, {})[0]
    )
    clipped, _ = stage.on_client(Bounded(Update(Tensor(np.ones(SIZE, np.float32)), 1.0, {}), 0.5), stage_context(), {})
    assert np.linalg.norm(clipped.update.delta.array[:-STATISTICS]) <= 0.5 * (1 + 1e-6)


def test_zstd_round_trips_and_rejects_decompression_bomb() -> None:
    codec, packing, coded = hs.quantize(4), hs.zstd(), Update(Tensor(np.zeros(SIZE, np.float32)), 1.0, {})
    code, _ = codec.on_client(coded, stage_context(), {})
    packed, _ = packing.on_client(code, stage_context(), {})
    decoded = packing.unpack(packed.parts, 16 * SIZE)
    assert {name: part.array.tolist() for name, part in decoded.items()} == {
        k: part.array.tolist() for k, part in code.parts.items()
    }
    small, full = packed.parts["zstd"].array, sum(part.array.nbytes for part in code.parts.values())
    assert small.nbytes < full / 2
    bomb = (
        hs.zstd()
        .on_client(Encoded({"codes": Tensor(np.zeros(10**7, np.uint8))}, 1.0, {}), stage_context(), {})[0]
        .parts
    )
    nameless = {"zstd": Tensor(np.frombuffer(b"\x28\xb5\x2f\xfd\x00\x58" + bomb["zstd"].array.tobytes()[6:], np.uint8))}
    for wrong, reason in [
        (bomb, "expected at most 17600"),
        (nameless, "expected at most 17600|cannot be decompressed"),
        ({"zstd": Tensor(small[:-3])}, "cannot be decompressed"),
        ({"zstd": Tensor(np.concatenate([small, small]))}, "cannot be decompressed"),
        ({"zstd": Tensor(small[:0])}, "cannot be decompressed"),
        ({"zstd": Tensor(small.astype(np.float32))}, "missing zstd frame"),
        (code.parts, "missing zstd frame"),
    ]:
        with pytest.raises(ValueError, match=reason):
            packing.unpack(wrong, 16 * SIZE)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize(
    ("stage", "factor"),
    [
        (hs.top_k(0.1), 1.01),
        (hs.signsgd(), 1.01),
        (hs.powersgd(1), 1.01),
        (hs.random_k(0.1, error_feedback=True), 1),
        (hs.random_k(0.1), 10),
        (hs.quantize(8), 1.2),
        (hs.quantize(2, rotate=True), 24),
        (hs.quantize(1), 47),
    ],
)
def test_clip_bound_holds_after_encoding(stage: Any, factor: float, dtype: str) -> None:
    memory: StageState = {}
    maximum = stage.bound_after(0.5)
    assert stage.bound_after(None) is None and maximum <= 0.5 * factor
    for round in range(1, 9):
        delta = vector(round % 2) if round % 3 else np.full(SIZE, 0.1, np.float32)
        delta *= 0.5 / np.linalg.norm(delta[:-STATISTICS])
        delta[-STATISTICS:] = 1024
        decoded, memory = round_trip(
            stage, Bounded(Update(Tensor(delta), 1.0, {}), 0.5), stage_context(round, dtype), memory
        )
        assert np.linalg.norm(decoded[:-STATISTICS]) <= maximum * (1 + 1e-4)
        assert (decoded[-STATISTICS:] == 1024).all()


@pytest.mark.parametrize("stage", [*CODECS.values(), hs.random_k(0.5)])
def test_non_finite_update_is_not_sent(stage: Any) -> None:
    delta = vector(0)
    delta[7] = np.nan
    with pytest.raises(NonFinite):
        stage.on_client(Update(Tensor(delta), 1.0, {}), stage_context(), {})


# ---- Validation of received encodings


def malformed_encodings(parts: Mapping[str, Tensor]) -> Iterator[tuple[str, dict[str, Tensor]]]:
    """Yield encodings in which one part is missing or has the wrong length, shape or dtype."""
    for name, tensor in parts.items():
        array = tensor.array
        yield f"no {name}", {other: retained for other, retained in parts.items() if other != name}
        for what, wrong in {
            "empty": array[:0],
            "short": array[:-1],
            "long": np.concatenate([array, array]),
            "two-dimensional": array[None],
            "a number": array[:1].reshape(()),
            "wide": array.astype(np.float64 if array.dtype.kind == "f" else np.int64),
        }.items():
            yield f"{what} {name}", {**parts, name: Tensor(wrong)}


def mutate_part(name: str, change: Callable[[Array], object]) -> Callable[[Mapping[str, Tensor]], dict[str, Tensor]]:
    def apply(parts: Mapping[str, Tensor]) -> dict[str, Tensor]:
        array = parts[name].array.copy()
        change(array)
        return {**parts, name: Tensor(array)}

    return apply


def put(index: int, value: float) -> Callable[[Array], object]:
    return lambda array: array.__setitem__(index, value)


INVALID_VALUES: Sequence[tuple[str, Any]] = [
    ("quantize", mutate_part("codes", lambda array: array.fill(255))),
    *(
        (name, mutate_part("scales", put(0, value)))
        for name in ("quantize", "signsgd")
        for value in (-1, np.inf, np.nan)
    ),
    ("top_k", mutate_part("places", lambda array: put(1, array[0])(array))),
    ("top_k", mutate_part("places", lambda array: array[::-1].sort())),
    ("top_k", mutate_part("places", put(-1, SIZE - STATISTICS))),
    ("top_k", mutate_part("places", put(-1, 65_535))),
    ("top_k", mutate_part("counts", put(0, 0))),
    ("top_k", mutate_part("counts", put(0, 2**32 - 1))),
]


def test_malformed_encoding_is_rejected() -> None:
    expected = Expected(SIZE, "float32", STATISTICS, 1, stage_context().occasion.params.layout)
    sent = {
        name: codec.on_client(Update(Tensor(vector(0)), 1.0, {}), stage_context(), {})[0].parts
        for name, codec in CODECS.items()
    }
    wrong = [(name, reason, parts) for name in CODECS for reason, parts in malformed_encodings(sent[name])]
    wrong += [(name, "invalid values", corrupt(sent[name])) for name, corrupt in INVALID_VALUES]
    for name, reason, parts in wrong:
        with pytest.raises(ValueError, match=r"\w"):
            pytest.fail(f"{name} reads {reason}: {CODECS[name].decode(parts, expected)}")
    assert len(wrong) > 60


def test_aggregator_rejects_invalid_contributions_with_a_reason() -> None:
    codes, huge = np.full(4, 255, np.uint8), np.float32(3e38)
    codes[0] = 0

    def coded(scale: Any) -> Coded:
        return Coded(1, {"codes": Tensor(codes), "scales": Tensor(np.array([scale], np.float32))}, 1.0, {})

    full = Contribution(1, Tensor(np.ones(4, np.float32)), 1.0, {})
    result = collect({0: [coded(1.5)], 1: [coded(huge)], 2: [coded(-1)], 3: [full]}, hs.quantize(4) | hs.mean(), 4)
    assert result.contributors == ["client-0"] and result.value.delta.tolist() == [1.5] * 4
    assert "exceeds the limit" in result.refused["client-1"] and "negative" in result.refused["client-2"]
    # After a projection, only the selected coordinates are accepted.
    result = collect(
        {0: [full], 1: [Contribution(1, Tensor(np.ones(2, np.float32)), 1.0, {})]}, hs.random_k(0.5) | hs.mean()
    )
    assert result.contributors == ["client-1"] and sorted(result.value.delta.tolist()) == [0, 0, 1, 1]
    assert "shape (4,), expected (2,)" in result.refused["client-0"]


@pytest.mark.parametrize("stage", [hs.random_k(0.25), hs.random_k(0.25, error_feedback=True), hs.quantize(8)])
def test_noise_is_calibrated_to_codec_sensitivity(stage: Any) -> None:
    """A codec that can increase the norm needs more noise."""
    data = regression((8, 9, 7, 10, 6), features=800)
    coded = hs.clip(2.0) | stage | hs.mean("uniform")
    exact = laws.outcome(hs.simulate(plan(coded, rounds=1), data), "server")
    noised = laws.outcome(hs.simulate(plan(coded | hs.gaussian(3.0), rounds=1), data), "server")
    noise = (noised - exact) / (3.0 * stage.bound_after(2.0) / 5)
    assert abs(noise.std() - 1) < 5 / np.sqrt(2 * 800)


@pytest.mark.slow
def test_client_noise_may_follow_random_k() -> None:
    projected = hs.clip(2.0) | hs.random_k(0.4)
    exact = laws.outcome(hs.simulate(plan(projected | hs.mean("uniform")), DATA), "server")
    laws.equals_oracle(plan(projected | hs.skellam(1e-3) | hs.secure_sum()), DATA, exact, atol=0.02)


# ---- Full runs


def updates(w: Array, round: int) -> Array:
    """Return each client's update from the model ``w``."""
    params = LEARNER.init(Key.root(0), DATA.example).replaced(w)
    fitted = [
        LEARNER.fit(params, Examples(x, y), LocalWork(round=round), Key.root(0).child(f"client-{i}/fit", round))
        for i, (x, y) in enumerate(DATA.arrays)
    ]
    return np.stack([update.delta.array for update in fitted])


def top_k_mask(full: Array, round: int) -> Array:
    return np.abs(full) >= np.sort(np.abs(full), axis=1)[:, -2:-1]


def random_k_mask(full: Array, round: int) -> Array:
    return np.broadcast_to(hs.random_k(0.4).restore(np.ones(2), 5, round, NOTHING)[0] > 0, full.shape)


@pytest.mark.parametrize(
    ("aggregation", "select", "weights", "atol"),
    [
        (hs.top_k(0.4) | hs.mean(), top_k_mask, "examples", laws.TOLERANCE),
        (hs.random_k(0.4, error_feedback=True) | hs.mean(), random_k_mask, "examples", laws.TOLERANCE),
        (hs.clip(9.0) | hs.random_k(0.4, error_feedback=True) | hs.secure_sum(), random_k_mask, "examples", 1e-6),
    ],
)
def test_residual_is_added_to_next_update(aggregation: Any, select: Any, weights: str, atol: float) -> None:
    w, residual = LEARNER.init(Key.root(0).child("server/init"), DATA.example).flat, np.zeros((5, 5))
    count = np.array([len(y) if weights == "examples" else 1 for _, y in DATA.arrays])
    for round in range(1, ROUNDS + 1):
        full = updates(w, round) + residual
        sent = np.where(select(full, round), full, 0.0)
        residual = full - sent
        w = w + count @ sent / count.sum()
    run = laws.equals_oracle(plan(aggregation), DATA, w, atol=atol)
    retained: Any = run.states["client-0"]
    (name,) = retained.memory
    np.testing.assert_allclose(retained.memory[name].array, residual[0], rtol=0, atol=atol)


@pytest.mark.slow
@pytest.mark.parametrize("name", PIPELINES)
def test_protocol_conformance(name: str) -> None:
    aggregation, sent = PIPELINES[name]
    laws.resumes_identically(plan(aggregation, rounds=2), DATA)
    laws.survives_state_loss(plan(aggregation, rounds=2), DATA)
    run = hs.simulate(plan(aggregation, rounds=1), DATA, record=("server",))
    assert {type(message) for _, message in run.view("server").messages} == sent


@pytest.mark.slow
@pytest.mark.parametrize("name", PIPELINES)
def test_runs_over_network(name: str) -> None:
    data = SmallData([(x.astype(np.float32), y.astype(np.float32)) for x, y in DATA.arrays])
    learner = hs.learners.Linear(optimizer=hs.SGD(0.1))
    laws.runs_over_a_network(plan(PIPELINES[name][0], learner, rounds=2), data, atol=1e-6)


@pytest.mark.parametrize(
    ("stages", "error_text"),
    [
        (lambda: compose([Clip(1.0), hs.quantize(8), hs.secure_sum()]), "cannot be summed.*'random_k'"),
        (lambda: compose([hs.top_k(0.1), hs.secure_sum()]), "cannot be summed"),
        (lambda: compose([hs.random_k(0.1), hs.secure_sum()]), "must be clipped first"),
        (lambda: compose([hs.quantize(8), Clip(1.0), WeightedMean()]), "'clip' cannot follow 'quantize'"),
        (lambda: compose([hs.quantize(8), hs.top_k(0.1), WeightedMean()]), "it takes one party's update or"),
        (lambda: compose([hs.quantize(8), hs.random_k(0.1), WeightedMean()]), "'randomk' cannot follow 'quantize'"),
        (lambda: reduce(or_, [WeightedMean(), hs.quantize(8)]), "cannot follow 'WeightedMean'"),
        (
            lambda: compose([hs.zstd(), WeightedMean()]),
            "'zstd' cannot follow the learner.*'quantize'",
        ),
        (
            lambda: compose([Clip(1.0), hs.count_sketch(0.2), hs.mean("uniform"), hs.gaussian(1.0)]),
            "'gaussian' cannot follow 'countsketch'.*'skellam'",
        ),
        (
            lambda: compose([hs.random_k(0.1), hs.powersgd(), WeightedMean()]),
            "'powersgd' cannot follow a stage that changes the length",
        ),
        (lambda: hs.powersgd(0), "rank must be at least 1"),
        (lambda: hs.quantize(17), "bits must be from 1 to 16"),
        (lambda: hs.quantize(0), "bits must be from 1 to 16"),
        (lambda: hs.top_k(0.0), "fraction must be above 0"),
        (lambda: hs.random_k(1.5), "fraction must be above 0"),
        (lambda: hs.count_sketch(0.1, keep=0.0), "keep must be above 0"),
        (lambda: hs.count_sketch(0.1, rows=4), "an odd number"),
        (lambda: hs.zstd(23), "level must be from 1 to 22"),
        (lambda: hs.Plan(hs.Cyclic(rounds=5), LEARNER, hs.top_k(0.1) | hs.mean()), "stateful stage"),
        (
            lambda: hs.Plan(
                hs.FedBuff(rounds=1, concurrency=2, buffer_size=2),
                LEARNER,
                hs.random_k(0.1, error_feedback=False) | hs.mean(),
            ),
            "FedBuff .* one round",
        ),
    ],
)
def test_invalid_codec_configuration_is_rejected(stages: Callable[[], Any], error_text: str) -> None:
    with pytest.raises((ConfigError, PlanError), match=error_text):
        stages()


def test_statement_does_not_assume_full_length_after_projection() -> None:
    for stage, models in ((hs.clip(1.0), 1), (hs.clip(1.0) | hs.random_k(0.1), 0)):
        stated = statement(plan(stage | hs.mean()))
        assert next(item.models for item in stated.disclosures if item.message == "Contribution") == models


def test_codecs_round_trip_through_plan_file() -> None:
    for aggregation, _ in PIPELINES.values():
        full = plan(aggregation, hs.learners.Linear())
        assert hs.plan.parse(full.to_toml(), {})[0].digest == full.digest
