"""Extra tensors reach the server as NumPy would reduce them, apart from the model update, or the plan is rejected."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace as replaced

import hansa as hs
from hansa.aggregation.contributions import ContributionWithExtras, EncodedExtra
from hansa.algorithms import (
    Array,
    ClientRound,
    LocalWork,
    Params,
    Slots,
    Tensor,
    Update,
)
from hansa.attacks.poisoning import SignFlip
from hansa.core.rng import Key
from hansa.core.update import Bounded
from hansa.errors import ConfigError
from hansa.privacy.statement import statement
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, laws, regression
from tests.horizontal.engine.extra_tensors import EXTRAS, SIZES, Summaries, make_plan, summarize

DATA = regression(SIZES)


def get_slots(run: hs.Run, party: str = "server") -> dict[str, Array]:
    state: Any = run.states[party]
    return {name: tensor.array for name, tensor in state.slots.items()}


def assert_reduces(run: hs.Run, parties: list[int]) -> None:
    """Compare the server's extras with those of the pooled data of ``parties``."""
    features = [DATA.arrays[index][0] for index in parties]
    pooled = np.concatenate(features)
    sums = [x.sum(axis=0) for x in features]
    clipped = [vector * min(1.0, 0.5 / np.linalg.norm(vector)) for vector in sums]

    extras = get_slots(run)
    assert extras["contributors"] == len(parties)
    assert extras["count"] == len(pooled)
    assert extras["positives"].tolist() == (pooled > 0).sum(axis=0).tolist()
    np.testing.assert_allclose(extras["gram"], pooled.T @ pooled / len(pooled), atol=1e-6)
    np.testing.assert_allclose(extras["centre"], pooled.mean(axis=0), atol=1e-7)
    np.testing.assert_allclose(extras["direction"], np.mean(clipped, axis=0), atol=1e-6)


AGGREGATIONS = {
    "mean": hs.mean(),
    "clipped": hs.clip(0.01) | hs.mean("uniform"),
    "quantized": hs.quantize(2) | hs.mean(),
    "secure_sum": hs.clip(0.01) | hs.secure_sum(bits=16),
    "weighted secure_sum": hs.clip(0.01) | hs.secure_sum(weights="examples", max_weight=7),
    "two_server_sum": hs.clip(0.01) | hs.two_server_sum(),
    "encrypted_sum": pytest.param(hs.clip(0.01) | hs.encrypted_sum(scheme="rlwe"), marks=pytest.mark.slow),
}


@pytest.mark.slow(except_for=["clipped", "weighted secure_sum"])
@pytest.mark.parametrize("aggregation", AGGREGATIONS.values(), ids=AGGREGATIONS)
def test_extras_equal_numpy_and_leave_the_model_as_in_fedavg(aggregation: Any) -> None:
    run = hs.simulate(make_plan(aggregation), DATA)
    assert_reduces(run, list(range(len(SIZES))))

    fedavg = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=len(SIZES)), LeastSquares(), aggregation), DATA)
    assert run.params is not None and fedavg.params is not None
    np.testing.assert_allclose(run.params.flat, fedavg.params.flat, atol=1e-5)


@pytest.mark.parametrize("name", ["mean", "secure_sum", "two_server_sum", "encrypted_sum"])
def test_extras_arrive_without_a_model_update(name: str) -> None:
    run = hs.simulate(make_plan(hs.clip(1.0) | getattr(hs, name)(), sends_model=False), DATA)
    assert_reduces(run, list(range(len(SIZES))))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mean", "secure_sum"])
def test_model_and_extras_have_the_same_contributors_after_any_dropout(name: str) -> None:
    def check(run: hs.Run) -> None:
        # The parties differ in size, so the count tells which one is missing.
        missing = sum(SIZES) - get_slots(run)["count"]
        assert missing in (0, *SIZES)
        assert_reduces(run, [index for index, size in enumerate(SIZES) if size != missing])

    plan = make_plan(hs.clip(1.0) | getattr(hs, name)(), quorum=0.8)
    laws.survives_dropouts(plan, DATA, 1, check)


def test_codec_compresses_one_extra_and_the_client_learns_what_was_sent() -> None:
    extras = {**EXTRAS, "gram": replace(EXTRAS["gram"], codec=hs.quantize(3), clip=1.0)}
    run = hs.simulate(make_plan(extras=extras), DATA)

    sent = [get_slots(run, name)["gram"] for name in DATA.names]
    assert all(len(np.unique(gram)) <= 7 and np.abs(gram).max() <= 1 for gram in sent)
    np.testing.assert_allclose(get_slots(run)["gram"], np.average(sent, axis=0, weights=SIZES))
    assert get_slots(run)["count"] == sum(SIZES)


def test_without_a_model_each_client_trains_its_own_and_receives_the_initial_one_once() -> None:
    data = regression(SIZES, features=200)
    extras = {"count": EXTRAS["count"]}
    plan = make_plan(rounds=3, sends_model=False, extras=extras, compute=lambda local, *_: {"count": np.array(1)})
    plan = replace(plan, learner=LeastSquares(hs.SGD(0.01), batch_size=max(SIZES)))
    run = hs.simulate(plan, data)

    assert run.params is not None
    for index, name in enumerate(data.names):
        alone = run.params
        for round in (1, 2, 3):
            alone += plan.learner.fit(alone, data.shard(index).train, LocalWork(round=round), Key.root(0)).delta.array
        np.testing.assert_allclose(run.personal(name).flat, alone.flat)

    sizes: dict[str, list[int]] = {}
    for entry in run.log.entries:
        sizes.setdefault(entry.kind, []).append(entry.nbytes)
    assert len(sizes["TrainTask"]) == len(SIZES)
    assert max(sizes["ChangeTask"] + sizes["ContributionWithExtras"]) < run.params.flat.nbytes / 3


def test_client_that_withdrew_receives_the_model_again() -> None:
    first = DATA.names[0]

    def fail_once(local: ClientRound, model: Params, update: Update) -> Slots:
        if (local.party, local.round) == (first, 2):
            raise ValueError("the disk is full")
        return summarize(local, model, update)

    run = hs.simulate(make_plan(rounds=4, sends_model=False, compute=fail_once, quorum=0.8), DATA)
    invitations = [entry.kind for entry in run.log.entries if entry.to == first]
    assert invitations == ["TrainTask", "ChangeTask", "TrainTask", "ChangeTask", "EvaluateTask"]
    assert_reduces(run, list(range(len(SIZES))))


@pytest.mark.slow
@pytest.mark.parametrize("sends_model", [True, False])
def test_extras_survive_restarts(sends_model: bool) -> None:
    plan = make_plan(hs.clip(1.0) | hs.secure_sum(), rounds=2, sends_model=sends_model)
    laws.survives_state_loss(plan, DATA)
    laws.survives_replay(plan, DATA)


def forge(name: str, values: Any, dtype: str = "float32", weight: float = 1.0) -> dict[str, EncodedExtra]:
    return {name: EncodedExtra({"values": Tensor(np.array(values, dtype))}, weight)}


@pytest.mark.parametrize(
    ("forged", "reason"),
    [
        (forge("direction", [0.1, 0.1]), "'direction' that cannot be read"),
        (forge("direction", [0, 0, 0], "int64"), "'direction' that cannot be read"),
        (forge("direction", [0.1, np.nan, 0.1]), "'direction' with NaN"),
        (forge("direction", [0.6, 0, 0]), "norm 0.6, above the bound 0.5"),
        (forge("count", [1e30]), "'count' of norm 1e+30"),
        (forge("centre", [0, 0, 0], "float64", weight=-1.0), "weight of -1.0 for the extra 'centre'"),
        (forge("undeclared", [0]), "other extras than the algorithm's"),
    ],
)
def test_invalid_extra_excludes_its_sender_from_every_sum(
    forged: dict[str, EncodedExtra], reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_message = hs.aggregation.contributions._make_contribution_with_extras

    def corrupt_first_party(*arguments: Any) -> ContributionWithExtras:
        message = make_message(*arguments)
        return replaced(message, extras=message.extras | forged) if message.weight == SIZES[0] else message

    monkeypatch.setattr("hansa.aggregation.contributions._make_contribution_with_extras", corrupt_first_party)
    run = hs.simulate(make_plan(quorum=0.8), DATA)
    assert reason in run.history[1].note
    assert_reduces(run, [1, 2, 3, 4])


def test_secure_sum_rejects_an_extra_beyond_its_clip_norm(monkeypatch: pytest.MonkeyPatch) -> None:
    extras = {"count": replace(EXTRAS["count"], clip=1.0)}
    monkeypatch.setattr("hansa.aggregation.extra_tensors.clip_update", Bounded)
    plan = make_plan(hs.clip(1.0) | hs.secure_sum(), extras=extras, compute=lambda *_: {"count": np.array(1.2)})
    assert "exceeded the clip norm of the extra 'count'" in str(try_simulate(plan, DATA).error)


@pytest.mark.parametrize(
    ("tensors", "problem"),
    [
        ({"count": np.ones(2)}, "has the shape (2,), but is declared with ()"),
        ({"count": np.array(np.inf)}, "'count' contains NaN or infinity"),
        ({"size": np.array(1)}, "compute_extras returns ['size'], but the extras are ['count']"),
    ],
)
def test_client_withdraws_if_its_extras_are_not_as_declared(tensors: Slots, problem: str) -> None:
    plan = make_plan(extras={"count": EXTRAS["count"]}, compute=lambda *_: tensors)
    assert problem in try_simulate(plan, DATA).failures[0].traceback


def with_codec(codec: Any) -> dict[str, Any]:
    return {"extras": {"count": replace(EXTRAS["count"], codec=codec)}}


@pytest.mark.parametrize(
    ("aggregation", "settings", "problem"),
    [
        (hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0), {}, "noise of 'Gaussian"),
        (hs.clip(1.0) | hs.local_gaussian(1.0) | hs.mean("uniform"), {}, "noise of 'Local"),
        (hs.clip(1.0) | hs.skellam(1.0) | hs.secure_sum(), {}, "noise of 'Skellam"),
        (hs.median(), {}, "Median' cannot aggregate"),
        (hs.clip(1.0) | hs.verifiable_sum(), {}, "'VerifiableSum' cannot aggregate"),
        (hs.clip(1.0) | hs.secure_sum(), with_codec(hs.quantize(8)), "'SecureSum' cannot sum"),
        (hs.mean(), with_codec(hs.top_k(0.1)), "'TopK', would add one round's compression error"),
        (hs.mean(), with_codec(hs.clip(1.0)), "must be a compressor"),
        (hs.quantize(8) | hs.mean(), {"sends_model": False}, "no model update, on which 'Quantize' works"),
        (hs.mean(), {"sends_model": False, "broadcast": hs.quantize(8)}, "no global model, which broadcast needs"),
    ],
)
def test_unsupported_plan_is_rejected(aggregation: Any, settings: dict[str, Any], problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        make_plan(aggregation, **settings)


def test_attack_on_model_updates_is_rejected_without_them() -> None:
    with pytest.raises(ConfigError, match="Summaries sends no model updates, which attacks require"):
        hs.simulate(make_plan(sends_model=False), DATA, attacks=(SignFlip(parties=1),))


def test_dp_sgd_is_rejected() -> None:
    learner = hs.learners.Softmax(dp_sgd=hs.learners.DPSGDConfig(noise_multiplier=1.0, max_grad_norm=1.0))
    with pytest.raises(ConfigError, match="which the noise of DP-SGD does not cover"):
        hs.Plan(Summaries(rounds=1, cohort=3), learner)


@pytest.mark.parametrize("name", ["mean", "secure_sum"])
@pytest.mark.parametrize("sends_model", [True, False])
def test_statement_declares_each_extra(name: str, sends_model: bool) -> None:
    declared = statement(make_plan(hs.clip(1.0) | getattr(hs, name)(), sends_model=sends_model))

    effects = dict(declared.protections)
    for extra_name, extra in EXTRAS.items():
        effect = effects[f"extra tensor {extra_name}"]
        assert f"'{extra_name}' ({extra.meaning})" in effect
        assert ("sees each party's value" in effect) == (name == "mean")

    assert declared.sends_extras and declared.sends_model == sends_model
    mentions_update = any("model update" in each.discloses for each in declared.disclosures)
    assert mentions_update == (sends_model and name == "mean")
