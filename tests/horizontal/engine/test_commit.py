"""Client state follows the update as it was sent, or the plan warns of the stage that prevents this."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.attacks.poisoning import SignFlip
from hansa.config import registry
from hansa.core.capabilities import compare_components
from hansa.core.pipeline import stages
from hansa.testing import LeastSquares, laws, regression
from tests.horizontal import pipelines
from tests.horizontal.helpers import QUIET, model, run

DATA = regression([20] * 7, features=6)
LEARNER = LeastSquares(hs.SGD(0.1), batch_size=20, epochs=5)
LINEAR = hs.learners.Linear(optimizer=hs.SGD(0.05), batch_size=20, epochs=3)


def scaffold(rounds: int, cohort: int = 7, **settings: Any) -> Any:
    return hs.Scaffold(rounds=rounds, cohort=cohort, evaluation=QUIET, **settings)


def feddyn(rounds: int, cohort: int = 7, **settings: Any) -> Any:
    return hs.FedDyn(rounds=rounds, cohort=cohort, alpha=0.3, evaluation=QUIET, **settings)


ALGORITHMS = pytest.mark.parametrize("make_protocol", [scaffold, feddyn])


def list_client_states(outcome: hs.Run) -> list[Any]:
    return [state for name, state in outcome.states.items() if name.startswith("client") and state is not None]


def assert_states_agree(outcome: hs.Run, atol: float = 1e-5) -> None:
    """Check that the server's state is the mean of the clients', apart from what error feedback has not sent yet."""
    ((slot, server_state),) = outcome.raise_if_failed().states["server"].slots.items()
    size = server_state.shape[0]

    total = np.zeros(size)
    for state in list_client_states(outcome):
        if (
            state.round
        ):  # a client that has only agreed on the features' scaling still has the initial state, which is 0
            total += state.slots[slot].array
        for name, tensor in state.memory.items():
            if name.endswith("/left"):
                assert slot == "c", "FedDyn keeps no residual"
                total -= tensor.array[size:]

    assert np.abs(server_state.array).max() > 100 * atol
    np.testing.assert_allclose(server_state.array, total / len(DATA), rtol=0, atol=atol)


def test_every_registered_stage_has_a_pipeline() -> None:
    fleet_only = {"helper_sum"}  # no algorithm with client state runs on a fleet
    assert set(pipelines.ALL) | fleet_only == set(registry.BUILT_IN["stages"])


@pytest.mark.slow(except_for=["mean-feddyn", "signsgd-scaffold", "top_k-scaffold"])
@ALGORITHMS
@pytest.mark.parametrize("stage", pipelines.MEANS | pipelines.ERROR_FEEDBACK)
def test_server_state_is_the_mean_of_the_client_states(make_protocol: Any, stage: str) -> None:
    protocol = make_protocol(rounds=2, cohort=4)
    aggregation = pipelines.ALL[stage]()

    conflicts = compare_components(protocol, LINEAR, stages=stages(aggregation))
    assert not [conflict for conflict in conflicts if conflict.severity != "note"]

    # A verifiable sum encodes its inputs more coarsely than the other secure sums.
    assert_states_agree(run(protocol, DATA, LINEAR, aggregation), atol=5e-5 if stage == "verifiable_sum" else 1e-6)


@pytest.mark.parametrize("protocol", [scaffold(1), feddyn(1), hs.AdaBest(rounds=1, cohort=7)], ids=type)
def test_stages_that_clients_cannot_follow_are_named(protocol: Any) -> None:
    for name, make_aggregation in (pipelines.NOISE | pipelines.RULES | pipelines.OTHERS).items():
        conflicts = compare_components(protocol, LINEAR, stages=stages(make_aggregation()))
        (conflict,) = [conflict for conflict in conflicts if conflict.code == "state.inconsistent"]
        assert conflict.severity == "warning"
        assert f"but {name} " in conflict.message


def test_simulation_warns_before_round_one() -> None:
    with pytest.warns(UserWarning, match="Scaffold derives each client's state from its update, but median"):
        run(scaffold(1), DATA, LEARNER, hs.median())


def test_client_state_ignores_its_own_noise() -> None:
    """State that followed the noise would cancel it in later rounds, and with it the protection of a distributed mechanism."""
    noisy = run(feddyn(1), DATA, LEARNER, hs.clip(0.2) | hs.local_gaussian(5.0) | hs.mean())
    clipped = run(feddyn(1), DATA, LEARNER, hs.clip(0.2) | hs.mean())
    for state, expected in zip(list_client_states(noisy), list_client_states(clipped), strict=True):
        np.testing.assert_array_equal(state.slots["h"].array, expected.slots["h"].array)


def test_attacker_keeps_the_state_of_its_honest_update() -> None:
    """State that followed a forged update would diverge, and the simulated attack would end by itself."""
    attack = SignFlip(parties=("client-0",))
    attacked = run(feddyn(1), DATA, LEARNER, hs.clip(0.2) | hs.mean(), attacks=[attack])
    unclipped = run(feddyn(1), DATA, LEARNER)

    np.testing.assert_array_equal(
        attacked.states["client-0"].slots["h"].array, unclipped.states["client-0"].slots["h"].array
    )
    assert np.linalg.norm(attacked.states["client-1"].slots["h"].array) == pytest.approx(0.3 * 0.2)


def test_adabests_drift_estimate_follows_the_clipped_update() -> None:
    outcome = run(hs.AdaBest(rounds=1, cohort=7, mu=0.5), DATA, LEARNER, hs.clip(0.1) | hs.mean())
    norms = [np.linalg.norm(state.slots["h"].array) for state in list_client_states(outcome)]
    np.testing.assert_allclose(norms, [0.5 * 0.1] * 7)


@pytest.mark.slow
@ALGORITHMS
@pytest.mark.grid(cover=["compressor", lambda make_protocol: make_protocol])
@pytest.mark.parametrize(
    "compressor",
    [hs.clip(0.3), hs.quantize(2), hs.top_k(0.3), hs.random_k(0.2)],
    ids=lambda stage: type(stage).__name__,
)
def test_converges_to_pooled_least_squares(make_protocol: Any, compressor: Any) -> None:
    x, y = (np.concatenate(columns) for columns in zip(*DATA.arrays, strict=True))
    optimum = np.linalg.lstsq(x, y, rcond=None)[0]

    actual = model(run(make_protocol(rounds=150), DATA, LEARNER, compressor | hs.mean(), record=()))
    fedavg = model(run(hs.FedAvg(rounds=30, cohort=7, evaluation=QUIET), DATA, LEARNER, record=()))

    assert np.linalg.norm(actual - optimum) < 0.2 * np.linalg.norm(fedavg - optimum)


@pytest.mark.slow
@ALGORITHMS
@pytest.mark.parametrize("law", [laws.resumes_identically, laws.survives_replay])
def test_state_survives_interruptions(make_protocol: Any, law: Any) -> None:
    aggregation = hs.clip(0.2) | hs.top_k(0.3) | hs.mean()
    assert_states_agree(law(hs.Plan(make_protocol(rounds=3, cohort=4), LEARNER, aggregation), DATA))


@ALGORITHMS
def test_client_rolls_back_an_update_that_was_not_aggregated(make_protocol: Any) -> None:
    protocol = make_protocol(rounds=5, cohort=4, over_selection=1.5)
    outcome = run(protocol, DATA, LEARNER, hs.clip(0.2) | hs.quantize(2) | hs.mean())
    server = outcome.states["server"]
    ((slot, server_state),) = server.slots.items()

    total = np.zeros(6)
    n_rolled_back = 0
    for name, state in outcome.states.items():
        if name.startswith("client") and state is not None:
            was_aggregated = server.counted.get(name) == state.round
            slots = state.slots if was_aggregated else state.before
            total += slots[slot].array if slots else 0
            n_rolled_back += not was_aggregated

    assert n_rolled_back
    np.testing.assert_allclose(server_state.array, total / 7, rtol=0, atol=1e-9)


@pytest.mark.slow
def test_runs_over_a_network() -> None:
    data = regression((30, 6, 9))
    protocol = scaffold(rounds=3, cohort=3, weights="examples")
    laws.runs_over_a_network(hs.Plan(protocol, LINEAR, hs.clip(0.2) | hs.secure_sum()), data)
