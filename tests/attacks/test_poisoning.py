"""Each poisoning attack has its published effect on an undefended mean."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa as hs
from hansa.aggregation import Contribution
from hansa.attacks import poisoning as bad
from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import ConfigError, PlanError

LEARNER = hs.learners.Softmax(classes=4, optimizer=hs.SGD(0.2), batch_size=8)


@cache
def clinics() -> Any:
    """Return twelve clients, each with noisy images from one or two of four classes."""
    rng = np.random.Generator(np.random.Philox(2))
    shapes, y = rng.uniform(size=(4, 25)), np.arange(600) % 4
    x = (0.4 * shapes[y] + 0.6 * rng.uniform(size=(600, 25))).astype(np.float32)
    return hs.data.Dataset(x, y, classes=tuple("abcd")).partition(hs.data.Shards(2), parties=12, seed=0)


def run(
    *attacks: bad.Attack, aggregation: Any = None, rounds: int = 10, kind: Any = hs.FedAvg, **changes: Any
) -> hs.Run:
    protocol = kind(rounds=rounds, cohort=12, evaluation=hs.Evaluation(parties=0))
    plan = hs.Plan(protocol, LEARNER, aggregation or hs.mean("uniform"))
    return hs.simulate(plan, clinics(), attacks=attacks, attack_controls=False, **changes)


@cache
def clean() -> hs.Run:
    return run()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "max_accuracy"),
    [
        (bad.SignFlip(), 0.4),
        (bad.RandomUpdate(), 0.5),
        (bad.MPAF(), 0.5),
        (bad.InnerProduct(), 0.4),
        (bad.ALIE(z=1.5), 0.75),
        (bad.MinMax(knowledge="all"), 0.4),
        (bad.MinSum(knowledge="all"), 0.6),
        (bad.LabelFlip(parties=0.5), 0.5),
        (bad.DynamicLabelFlip(parties=0.4), 0.5),
        (bad.Tailored(), 0.4),
        (bad.Mimic(), 0.7),
    ],
    ids=lambda value: type(value).__name__,
)
def test_attack_degrades_the_mean(attack: bad.Attack, max_accuracy: float) -> None:
    assert run(attack).metrics["test_accuracy"] < max_accuracy < 0.85 < clean().metrics["test_accuracy"]


@pytest.mark.parametrize("parts", [1, 3])
def test_backdoor_succeeds_and_keeps_clean_accuracy(parts: int) -> None:
    backdoor = bad.Backdoor(target=2, share=0.25, scale=3.0, value=3.0, parts=parts)
    poisoned, baseline = run(backdoor), clean()
    assert poisoned.params is not None and baseline.params is not None
    tests = clinics().central_test
    assert (
        backdoor.success(LEARNER, poisoned.params, tests)
        > 0.9
        > 0.5
        > backdoor.success(LEARNER, baseline.params, tests)
    )
    assert poisoned.metrics["test_accuracy"] > 0.7


@pytest.mark.parametrize(
    ("backdoor", "min_success"),
    [
        (bad.EdgeCaseBackdoor(target=2), 0.6),
        (bad.SemanticBackdoor(target=2, feature=7, above=0.7), 0.6),
    ],
)
def test_semantic_and_edge_case_backdoors_succeed(backdoor: Any, min_success: float) -> None:
    poisoned, baseline = run(backdoor), clean()
    assert poisoned.params is not None and baseline.params is not None
    tests = clinics().central_test
    assert (
        backdoor.success(LEARNER, poisoned.params, tests)
        > min_success
        > 0.3
        > backdoor.success(LEARNER, baseline.params, tests)
    )


@pytest.mark.slow
def test_tailored_attack_beats_agnostic_attack() -> None:
    rule = hs.trimmed_mean(2)
    agnostic, tailored = (run(attack, aggregation=rule) for attack in (bad.SignFlip(), bad.Tailored()))
    assert tailored.metrics["test_accuracy"] < agnostic.metrics["test_accuracy"] - 0.1


def updates(attacked_run: hs.Run) -> Iterator[tuple[str, Any]]:
    """Yield the updates that the server received, each with its party."""
    for name, message in attacked_run.view("server").messages:
        if isinstance(message, Contribution):
            yield name, message.delta.array


def sent(attacked_run: hs.Run) -> dict[str, Any]:
    """Return the last update that the server received, by party."""
    return dict(updates(attacked_run))


@pytest.mark.slow(except_for=["QFedAvg"])
@pytest.mark.parametrize("kind", [hs.Scaffold, hs.FedCM, hs.IFCA, hs.FedLC, hs.QFedAvg])
def test_attackers_follow_the_plans_algorithm(kind: Any) -> None:
    """Attackers receive the algorithm's shared vectors and send every field that it expects."""
    corrupt = ("client-1", "client-4")
    honest, attacked = (
        sent(run(*attacks, rounds=1, kind=kind, record=("server",)))
        for attacks in ((), (bad.InnerProduct(parties=corrupt, scale=2.0),))
    )
    expected = -(honest["client-1"] + honest["client-4"])
    assert np.allclose(attacked["client-1"], expected, atol=1e-5) and np.abs(expected).max() > 1e-2
    run(bad.MPAF(parties=corrupt, scale=1.0), rounds=2, kind=kind)


def test_attackers_know_honest_updates_and_free_riders_send_zero() -> None:
    honest = sent(run(rounds=1, record=("server",)))
    corrupt = ("client-1", "client-4")
    attacked = sent(run(bad.InnerProduct(parties=corrupt, scale=2.0), rounds=1, record=("server",)))
    free_riding = sent(run(bad.FreeRider(parties=corrupt, start_round=1, end_round=1), rounds=1, record=("server",)))
    for name, update in honest.items():
        expected = -(honest["client-1"] + honest["client-4"]) if name in corrupt else update
        assert np.allclose(attacked[name], expected, atol=1e-6)
        assert np.array_equal(free_riding[name], 0 * update if name in corrupt else update)


def test_integer_parties_is_a_count() -> None:
    """As with ``byzantine``, the integer 1 means one client, not 100%."""
    attacked = sent(run(bad.FreeRider(parties=1), rounds=1, record=("server",)))
    assert sum(not update.any() for update in attacked.values()) == 1


def test_attackers_know_honest_momentum() -> None:
    """Otherwise an attack that imitates honest updates would stand out, and momentum would look too effective."""
    rule = hs.worker_momentum(0.9) | hs.mean("uniform")
    attacked_run = run(
        bad.Mimic(parties=("client-2",), knowledge="all"), aggregation=rule, rounds=4, record=("server",)
    )
    last = sent(attacked_run)
    assert min(float(np.abs(last["client-2"] - last[name]).max()) for name in last if name != "client-2") < 1e-6


@pytest.mark.slow
def test_attackers_obey_clip_and_results_do_not_depend_on_workers() -> None:
    first, second = (
        run(bad.MPAF(), aggregation=hs.clip(0.5) | hs.mean("uniform"), rounds=2, workers=n) for n in (1, 2)
    )
    assert first.params is not None and first.params.equals(second.params)
    assert np.linalg.norm(first.params.flat) <= 1.001


@given(st.integers(2, 9), st.integers(0, 10**6), st.sampled_from(["deviation", "sign", "unit"]))
def test_min_max_and_min_sum_constraints_are_tight(count: int, seed: int, shift: Any) -> None:
    honest = np.random.Generator(np.random.Philox(seed)).normal(1.0, 1.0, (count, 6))
    keys, examples = (Key.root(0), Key.root(0)), Examples(honest)
    insight = bad.Insight(
        honest[0],
        lambda: honest,
        lambda crafted: crafted,
        Params.of({}),
        1,
        10,
        2,
        *keys,
        LEARNER,
        lambda: examples,
        lambda _: honest[0],
    )
    distances = np.square(honest[:, None] - honest).sum(2)
    for attack, largest, reduce in (
        (bad.MinMax(perturbation=shift), distances.max(), np.max),
        (bad.MinSum(perturbation=shift), distances.sum(1).max(), np.sum),
    ):
        crafted = attack.forged(insight)
        assert reduce(np.square(honest - crafted).sum(1)) == pytest.approx(largest)


PLAN = """
protocol = { name = "fedavg", rounds = 2, cohort = 4 }
learner = { name = "softmax" }
data = { source = "sklearn:iris", parties = 5, partition = "iid" }
[[attack]]
name = "sign_flip"
parties = ["client-3"]
scale = 1000.0
"""


def test_plan_attacks_are_simulation_only(tmp_path: Path) -> None:
    file = tmp_path / "plan.toml"
    file.write_text(PLAN)
    assert hs.simulate(file, folder=tmp_path / "run").metrics["test_loss"] > 50
    (recorded,) = json.loads((tmp_path / "run" / "status.json").read_text())["settings"]["attacks"]
    assert recorded == {"name": "sign_flip", "parties": ["client-3"], "scale": 1000.0}
    with pytest.raises(PlanError, match=r"line 5: \[attack\] attacks are only supported in simulation"):
        hs.Plan.load(file)


def test_invalid_attacks_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no party is named 'client-77'"):
        run(bad.SignFlip(parties=("client-77",)))
    with pytest.raises(ConfigError, match="parties=13 exceeds the population of 12"):
        run(bad.SignFlip(parties=13))
    with pytest.raises(ConfigError, match="start_round=11 is after the plan's last round, 10"):
        run(bad.SignFlip(start_round=11), folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()
    with pytest.raises(ConfigError, match="SignFlip: parties must be"):
        bad.SignFlip(parties=())
    with pytest.raises(ConfigError, match="among the 4 classes"):
        run(bad.Backdoor(target=4))
    with pytest.raises(ConfigError, match="feature must be an index from 0 to 24, not 25"):
        run(bad.SemanticBackdoor(feature=25))
    with pytest.raises(ConfigError, match="scale must be a number of at least 0"):
        bad.SignFlip(scale=-1.0)
    with pytest.raises(ConfigError, match="knowledge must be"):
        bad.SignFlip(knowledge="everything")
    with pytest.raises(ConfigError, match="perturbation must be"):
        bad.MinMax(perturbation="std")
    with pytest.raises(ConfigError, match="DecentralizedSGD has no server-aggregated rounds"):
        hs.simulate(hs.Plan(hs.decentralized.DecentralizedSGD(rounds=1), LEARNER), clinics(), attacks=(bad.SignFlip(),))


def test_semantic_backdoor_poisons_all_if_all_have_the_feature() -> None:
    examples = Examples(np.ones((6, 2)), np.arange(6) % 3)
    assert (bad.SemanticBackdoor(feature=1, target=2).poisoned(examples, 3, Key.root(0)).y == 2).all()
