"""Every registered attack is what it claims to be at its defaults, and leaves the rounds outside its range alone.

The oracle is the run without the attack, and the updates that its server received.
"""

from __future__ import annotations

import warnings
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.attacks.poisoning import BackdoorAttack, LabelFlip, SignFlip
from hansa.config import registry
from hansa.simulation.simulate import try_simulate
from hansa.testing.interception import attempted_anew

pytestmark = pytest.mark.slow

ATTACKS = list(registry.names("attacks"))
LEARNER = hs.learners.Softmax(optimizer=hs.SGD(0.3))


@cache
def load_digits(parties: int) -> hs.data.FederatedData:
    return hs.data.load("sklearn:digits").partition(hs.data.Dirichlet(0.5), parties=parties, seed=0)


def make_plan(parties: int) -> hs.Plan:
    return hs.Plan(hs.FedAvg(rounds=4, cohort=parties, evaluation=hs.Evaluation(parties=0)), LEARNER, hs.mean())


@cache
def run_clean(parties: int) -> hs.Run:
    return hs.simulate(make_plan(parties), load_digits(parties), record=("server",))


def get_first_updates(run: hs.Run) -> dict[str, np.ndarray]:
    """Return the updates of round 1, in which all runs of a plan start from the same model."""
    messages = run.view("server").messages
    return {
        party: message.delta.array.astype(np.float64)
        for party, message in messages
        if isinstance(message, Contribution) and message.round == 1
    }


def is_damaged(name: str, run: hs.Run, clean: hs.Run, data: hs.data.FederatedData) -> bool:
    if run.status == "failed":
        return True

    attack = registry.find("attacks", name)()
    if not isinstance(attack, BackdoorAttack):
        return clean.metrics["test_accuracy"] - run.metrics["test_accuracy"] >= 0.02

    if name == "semantic_backdoor":  # the run states the feature that it chose
        feature = run.summary().partition("feature = ")[2].partition(";")[0]
        attack = registry.find("attacks", name)(feature=int(feature))
    rate = attack.success(LEARNER, run.params, data.central_test)
    return rate - attack.success(LEARNER, clean.params, data.central_test) >= 0.1


@pytest.mark.grid(cover=["name", "parties"])
@pytest.mark.parametrize("parties", [5, 10, 25])
@pytest.mark.parametrize("name", ATTACKS)
def test_attack_changes_updates_and_harms_the_mean_or_says_so(name: str, parties: int, tmp_path: Path) -> None:
    data = load_digits(parties)
    clean = run_clean(parties)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        attacks = [registry.find("attacks", name)()]
        run = try_simulate(make_plan(parties), data, attacks=attacks, record=("server",), folder=tmp_path / "run")

    honest = get_first_updates(clean)
    distances = [
        np.linalg.norm(update - honest[party]) / np.linalg.norm(honest[party])
        for party, update in get_first_updates(run).items()
    ]
    changed = [distance for distance in distances if distance > 1e-3]
    assert len(changed) == parties // 5
    assert run.history[1].metrics["attack_distance"] == pytest.approx(np.mean(changed), rel=1e-3)

    is_harmless = not is_damaged(name, run, clean, data)
    assert run.attack_effect.harms_mean is not is_harmless

    issued = " ".join(str(warning.message) for warning in caught if warning.category is UserWarning)
    report = (tmp_path / "run" / "report.html").read_text()
    assert bool(issued) == is_harmless
    for text in (issued, run.summary(), report):
        assert ("did not harm the plain mean" in text) == is_harmless
    assert " knows " in run.summary() and " knows " in report


NEEDS_SPECIAL_MODEL = ("fedbn", "fedex_lora", "flora", "hetlora", "rolora")
REQUIRED_SETTINGS: dict[str, dict[str, Any]] = {
    "fedprox": {"mu": 0.1},
    **{name: {"server_learning_rate": 0.1} for name in ("fedadagrad", "fedadam", "fedyogi")},
}
PROTOCOLS = [
    name
    for name in registry.names("protocols")
    if name not in NEEDS_SPECIAL_MODEL and registry.find("protocols", name).make_local_step is hs.FedAvg.make_local_step
]
PIPELINES = {
    "mean": hs.mean,
    "momentum": lambda: hs.worker_momentum(0.9) | hs.mean("uniform"),
    "quantize": lambda: hs.quantize(4) | hs.mean(),
    "error feedback": lambda: hs.top_k(0.2) | hs.mean(),
    "local noise": lambda: hs.clip(1.0) | hs.local_gaussian(0.1) | hs.mean(),
    "bucketing": lambda: hs.bucketing(2) | hs.median(),
    "secure sum": lambda: hs.clip(1.0) | hs.secure_sum(),
    "central noise": lambda: hs.adaptive_clip() | hs.secure_sum() | hs.gaussian(0.1),
}
LATE_CASES = [
    *(
        (protocol, "mean", name)
        for protocol in PROTOCOLS
        if protocol != "scaffold"
        for name in ("label_flip", "min_max")
    ),
    *(("scaffold", "mean", name) for name in ATTACKS if name != "label_flip"),
    *(("fedavg", pipeline, "label_flip") for pipeline in PIPELINES if pipeline != "mean"),
]
STATEFUL_AND_RANDOM = ("scaffold", "quantize", "label_flip")
"""The case that every sample has: both the client state and a stage's random draws must match the clean run."""


def get_round_results(run: hs.Run, last_round: int) -> list[Any]:
    return [(record.metrics, record.parties) for record in run.history if record.round <= last_round]


@pytest.mark.parametrize(("protocol", "pipeline", "name"), [STATEFUL_AND_RANDOM, *LATE_CASES])
def test_rounds_before_an_attack_equal_the_clean_run(protocol: str, pipeline: str, name: str) -> None:
    learner = hs.learners.MLP(hidden=(4,), optimizer=hs.SGD(0.1), batch_size=100)
    settings = {"rounds": 3, "cohort": 6, "quorum": 1.0} | REQUIRED_SETTINGS.get(protocol, {})
    plan = hs.Plan(registry.find("protocols", protocol)(**settings), learner, PIPELINES[pipeline]())
    attack = registry.find("attacks", name)(parties=2, start_round=3)

    clean = hs.simulate(plan, load_digits(6))
    attacked = hs.simulate(plan, load_digits(6), attacks=[attack], attack_controls=False)

    assert get_round_results(attacked, 2) == get_round_results(clean, 2)
    assert attacked.history[3].metrics["attack_distance"] > 0


@pytest.mark.parametrize("protocol", ["fedavg", "scaffold", "feddyn", "adabest", "ditto"])
@pytest.mark.parametrize("attack", [LabelFlip(end_round=2), SignFlip(end_round=2)], ids=["data", "model"])
def test_rounds_after_an_attack_are_honest(protocol: str, attack: Any) -> None:
    """The reference stops after the attack, and then continues from all parties' states without any attack."""
    data = load_digits(5)

    def make_protocol(rounds: int) -> Any:
        return registry.find("protocols", protocol)(rounds=rounds, cohort=5)

    def run(plan_protocol: Any, attacks: list[Any]) -> hs.Run:
        plan = hs.Plan(plan_protocol, LEARNER, hs.mean())
        return hs.simulate(plan, data, attacks=attacks, attack_controls=False)

    permanent_attack = type(attack)()
    first_half = run(make_protocol(2), [permanent_attack])
    expected = run(attempted_anew(make_protocol(4), first_half.states), [])

    assert run(make_protocol(4), [attack]).params.equals(expected.params)
