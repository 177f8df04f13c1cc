"""A run states what its attacks knew, and warns of one that cannot work, changed nothing or spares the plain mean."""

from __future__ import annotations

import json
import pickle
import warnings
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.attacks.poisoning import ALIE, Attack, FreeRider, InnerProduct, Insight, LabelFlip, Mimic, MinMax, SignFlip
from hansa.cli import main

LEARNER = hs.learners.Softmax(optimizer=hs.SGD(0.5))


@cache
def make_sites() -> hs.data.FederatedData:
    rng = np.random.default_rng(0)
    y = np.arange(300) % 3
    x = (4 * np.eye(3)[y] + rng.normal(size=(300, 3))).astype(np.float32)
    return hs.data.Dataset(x, y, classes=tuple("abc")).partition(hs.data.IID(), parties=5, seed=0)


def simulate(*attacks: Attack, aggregation: Any = None, protocol: Any = None, **options: Any) -> hs.Run:
    plan = hs.Plan(protocol or hs.FedAvg(rounds=3, cohort=5, quorum=1.0), LEARNER, aggregation or hs.mean())
    return hs.simulate(plan, make_sites(), attacks=attacks, **options)


@pytest.mark.parametrize(
    ("attack", "knowledge"),
    [
        (SignFlip(), "corrupt"),
        (MinMax(), "all"),
        (MinMax(parties=2), "corrupt"),
        (MinMax(parties=2, knowledge="all"), "all"),
        (Mimic(parties=2), "all"),
        (replace(Mimic(), parties=2), "all"),
        (pickle.loads(pickle.dumps(Mimic())), "all"),
    ],
)
def test_attack_gets_the_least_knowledge_that_it_needs(attack: Attack, knowledge: str) -> None:
    run = simulate(attack, attack_controls=False)
    assert run.attack_effect.knowledge == (knowledge,)
    assert ("knows all parties' data" in run.summary()) == (knowledge == "all")


def test_default_knowledge_reads_as_in_earlier_releases() -> None:
    assert Mimic().knowledge == "corrupt"
    assert "knowledge='corrupt'" in repr(Mimic())


@pytest.mark.parametrize(
    ("attack", "setting"),
    [
        (MinMax(knowledge="corrupt"), "knowledge"),
        (InnerProduct(knowledge="corrupt"), "knowledge"),
        (Mimic(parties=3, knowledge="corrupt"), "knowledge"),
        (Mimic(parties=1.0), "all parties are corrupt"),
        (MinMax(parties=4, knowledge="all"), "several honest parties"),
        (ALIE(z=0.0), "z = 0"),
        (LabelFlip(source=1, target=1), "source equals target"),
    ],
)
def test_void_choice_is_warned_of_before_the_run_starts(attack: Attack, setting: str, tmp_path: Path) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with pytest.raises(UserWarning, match=setting):
            simulate(attack, folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@dataclass(frozen=True, kw_only=True)
class Idle(Attack):
    def forged(self, insight: Insight) -> np.ndarray:
        return insight.own


def test_attack_that_changes_nothing_is_named_among_several() -> None:
    with pytest.warns(UserWarning, match="the attack Idle changed no update"):
        run = simulate(SignFlip(), Idle(), attack_controls=False)

    assert run.metrics["attack_1_distance"] == pytest.approx(5.0)
    assert run.metrics["attack_2_distance"] == 0.0
    assert run.attack_effect.harms_mean is None


def test_attacker_that_never_takes_part_is_reported() -> None:
    protocol = hs.FedAvg(rounds=1, cohort=2)
    invited = simulate(protocol=protocol).history[1].invited
    absent = next(name for name in make_sites().names if name not in invited)

    with pytest.warns(UserWarning, match="none of its parties contributed"):
        simulate(SignFlip(parties=(absent,)), protocol=protocol, attack_controls=False)


@pytest.mark.slow
def test_defended_run_is_judged_by_the_attack_on_the_plain_mean() -> None:
    strong = simulate(SignFlip(scale=20.0), aggregation=hs.median())
    assert strong.metrics["test_accuracy"] > 0.9
    assert strong.attack_effect.harms_mean is True
    assert strong.attack_effect.warnings == ()

    with pytest.warns(UserWarning, match="did not harm the plain mean"):
        weak = simulate(FreeRider(), aggregation=hs.median())
    assert weak.attack_effect.harms_mean is False


@pytest.mark.slow
def test_private_run_has_controls_without_its_budget() -> None:
    protocol = hs.FedAvg(rounds=1, cohort=5)
    plan = hs.Plan(
        protocol,
        LEARNER,
        hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(2.0),
        privacy=hs.privacy.PrivacyBudget(epsilon=8.0),
    )
    run = hs.simulate(plan, make_sites(), attacks=[SignFlip(scale=20.0)])
    assert run.attack_effect.harms_mean is True


def test_run_says_that_updates_are_estimated_without_client_state() -> None:
    stateful = simulate(Mimic(), protocol=hs.Scaffold(rounds=2, cohort=5), attack_controls=False)
    assert "without their client state" in stateful.summary()
    assert "client state" not in simulate(Mimic(), attack_controls=False).summary()


@pytest.mark.slow
def test_switched_examples_survive_workers_and_resuming(tmp_path: Path) -> None:
    attack = LabelFlip(parties=2, start_round=2, end_round=3)
    expected = simulate(attack, protocol=hs.Scaffold(rounds=4, cohort=5))

    simulate(attack, protocol=hs.Scaffold(rounds=2, cohort=5), folder=tmp_path / "run", workers=2)
    resumed = simulate(attack, protocol=hs.Scaffold(rounds=4, cohort=5), folder=tmp_path / "run", resume=True)

    assert resumed.params.equals(expected.params)
    assert resumed.curve("attack_distance") == expected.curve("attack_distance")
    assert [round for round, _ in resumed.curve("attack_distance")] == [2, 3]


PLAN = """
protocol = { name = "fedavg", rounds = 2, cohort = 5 }
learner = { name = "softmax" }
data = { source = "sklearn:iris", parties = 5, partition = "iid" }
attack = [{ name = "min_max" }, { name = "mimic", knowledge = "corrupt" }]
"""


def print_json(capfd: pytest.CaptureFixture[str], *arguments: str) -> Any:
    with pytest.raises(SystemExit):
        main([*arguments, "--json"])
    return json.loads(capfd.readouterr().out)


@pytest.mark.slow
def test_explain_and_list_state_the_knowledge(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    file = tmp_path / "plan.toml"
    file.write_text(PLAN)

    min_max, mimic, warning = print_json(capfd, "explain", str(file))["attacks"]
    assert "1 of 5 parties knows all parties' data" in min_max
    assert "knows the corrupt parties' data" in mimic
    assert warning.startswith("warning:") and "knowledge" in warning

    (listed,) = print_json(capfd, "list", "attacks", "mimic")
    assert "knows all parties' data" in listed["knowledge"]


def test_explicit_partial_knowledge_is_another_experiment_than_the_default() -> None:
    default = simulate(Mimic(parties=2), attack_controls=False)
    with pytest.warns(UserWarning, match="knowledge"):
        explicit = simulate(Mimic(parties=2, knowledge="corrupt"), attack_controls=False)

    assert default.manifest.experiment() != explicit.manifest.experiment()
