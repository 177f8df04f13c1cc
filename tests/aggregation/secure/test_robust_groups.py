"""Grouped secure aggregation reveals only group means, tolerates Byzantine clients, and enforces group sizes."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.secure.groups import split_names
from hansa.aggregation.secure.messages import (
    Delivery,
    KeyRoster,
    Keys,
    Masked,
    Opened,
    Shares,
    Survivors,
    Witnessed,
    Witnesses,
)
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, QuorumNotReached
from hansa.horizontal import Fixed, TrainTask
from hansa.privacy.statement import statement
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, SmallData, laws, regression
from hansa.testing.interception import tampered
from tests.aggregation import secure_sums
from tests.aggregation.secure_sums import PLAIN, map_fields, tamper

DATA = regression((8, 9, 7, 10, 6, 5, 8, 9, 7, 6, 5, 9), features=5)
GROUPS = split_names(tuple(DATA.names), 4)
ROBUST = hs.clip(1.0) | hs.secure_groups(hs.trimmed_mean(1), groups=4, min_group_size=3)


def plan(aggregation: Any = ROBUST, learner: Any = None, rounds: int = 1, **settings: Any) -> hs.Plan:
    return secure_sums.plan(aggregation, learner, rounds=rounds, cohort=12, **settings)


def model_step(aggregation: Any = ROBUST, learner: Any = None, changed: Any = None, **settings: Any) -> Array:
    """Return the change to the model after one round."""
    run_plan = plan(aggregation, learner, **settings)
    if changed is not None:
        run_plan = hs.Plan(tampered(run_plan.protocol, changed), run_plan.learner, aggregation)
    start = LeastSquares().init(Key.root(0).child("server/init"), DATA.example).flat
    return laws.outcome(hs.simulate(run_plan, DATA), "server") - start


@cache
def group_means() -> Array:
    """Return the plain mean of each group."""
    return np.array([model_step(PLAIN, sampling=Fixed(tuple(sorted(group)))) for group in GROUPS])


def group_of(party: str) -> int:
    return next(number for number, group in enumerate(GROUPS) if party in group)


def test_equals_rule_over_group_means() -> None:
    assert [*map(len, GROUPS)] == [3] * 4 and frozenset().union(*GROUPS) == set(DATA.names)
    np.testing.assert_allclose(model_step(), np.sort(group_means(), axis=0)[1:3].mean(axis=0), atol=1e-7)


class ByzantineLearner:
    """A learner with which the client with 10 rows sends an update of the maximum norm after clipping."""

    init, evaluate = LeastSquares().init, LeastSquares().evaluate

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        honest = LeastSquares().fit(params, data, work, rng)
        return Update(Tensor(np.full(5, 1e6)), 1.0, honest.scalars) if len(data) == 10 else honest


@pytest.mark.slow
def test_byzantine_client_corrupts_only_its_group() -> None:
    honest = np.delete(group_means(), group_of("client-3"), axis=0)
    result, undefended = (
        model_step(learner=ByzantineLearner()),
        model_step(hs.clip(1.0) | hs.secure_sum(weights="uniform"), ByzantineLearner()),  # as in the groups
    )
    assert (honest.min(axis=0) - 1e-7 <= result).all() and (result <= honest.max(axis=0) + 1e-7).all()
    assert not (undefended <= honest.max(axis=0)).all()


@pytest.mark.slow
def test_no_message_leaks_update_and_restart_is_deterministic() -> None:
    received: dict[str, set[Any]] = {
        "server": {Keys, Shares, Masked, Witnessed, Opened},
        "client": {TrainTask, KeyRoster, Delivery, Survivors, Witnesses},
    }
    laws.discloses_only(plan(), DATA, received)
    laws.survives_state_loss(plan(rounds=2), DATA)


def test_groups_are_fixed_across_rounds_and_runs() -> None:
    run = hs.simulate(plan(rounds=2), DATA, seed=4, record=tuple(DATA.names))
    received = [message for name in DATA.names for _, message in run.view(name).messages]
    assert {frozenset(message.names) for message in received if isinstance(message, KeyRoster)} == set(GROUPS)
    assert set(split_names(tuple(reversed(DATA.names)), 4)) == set(GROUPS)


def test_sampled_cohorts_have_unequal_groups() -> None:
    """Check the documented fraction of sampled cohorts that have three groups of at least five clients."""
    names, key = [f"client-{number}" for number in range(100)], Key.root(0)
    group_index = {name: index for index, group in enumerate(split_names(tuple(names), 4)) for name in group}
    for cohort, fraction in ((20, 0.43), (30, 0.99)):
        cohorts = [key.child("draw", draw).permutation(100)[:cohort] for draw in range(600)]
        sizes = np.array(
            [np.bincount([group_index[names[member]] for member in draw], minlength=4) for draw in cohorts]
        )
        assert np.mean((sizes >= 5).sum(1) >= 3) == pytest.approx(fraction, abs=0.05)


CLIENT_ATTACKS: dict[str, Any] = {
    "the masks do not cancel": (Masked, lambda m: map_fields(m, numbers=lambda x: bytes([x[0] ^ 1]) + x[1:])),
    "dealt inconsistent shares": (Shares, lambda m: map_fields(m, commitment=lambda x: x[::-1])),
    "too few clients remain in its group (2)": (Keys, lambda m: map_fields(m, sealing=lambda key: key[::-1])),
    "a wrong weight": (
        Masked, lambda m: map_fields(m, numbers=lambda x: x[:15] + bytes([x[15] ^ 128]) + x[16:]),  # a negative sum
    ),
    # A modified client can skip clipping.
    "exceeded the plan's clip norm": (
        Masked, lambda m: map_fields(m, vector=lambda x: Tensor(x.array + x.array.dtype.type(2**31))),
    ),
}  # fmt: skip


@pytest.mark.slow(except_for=["too few clients remain in its group (2)"])
@pytest.mark.parametrize("error_text", CLIENT_ATTACKS)
def test_corrupted_group_is_excluded(error_text: str) -> None:
    kind, change = CLIENT_ATTACKS[error_text]
    changed = tamper(kind, change, sender="client-1")
    rest = np.delete(group_means(), group_of("client-1"), axis=0)
    np.testing.assert_allclose(model_step(changed=changed), np.median(rest, axis=0), atol=1e-7)
    run = hs.simulate(hs.Plan(tampered(plan().protocol, changed), LeastSquares(), ROBUST), DATA)
    assert error_text in run.history[-1].note


@pytest.mark.slow(except_for=["0.3-float16", "0.3-float32"])
@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize("bound", [0.1, 0.3, 0.7])
def test_honest_groups_at_the_clip_norm_are_kept(dtype: str, bound: float) -> None:
    class Aligned:
        def evaluate(self, params: Params, data: Examples) -> dict[str, float]:
            return {"loss": 1.0}

        def init(self, rng: Key, data: Examples) -> Params:
            return Params.of({"w": np.zeros(5, dtype)})

        def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
            return Update(Tensor(np.arange(5, dtype=dtype)), 1.0, {"loss": 1.0})

    pipeline = hs.clip(bound) | hs.secure_groups(hs.trimmed_mean(1), groups=4, min_group_size=3)
    assert hs.simulate(plan(pipeline, Aligned()), DATA).metrics["contributors"] == 12


def test_too_few_groups_abort_round() -> None:
    dropouts = {next(iter(GROUPS[0])), next(iter(GROUPS[1]))}
    protocol = tampered(
        plan().protocol, lambda by, to, message: None if by in dropouts and type(message) is Keys else message
    )
    run = try_simulate(hs.Plan(protocol, LeastSquares(), ROBUST), DATA)
    assert isinstance(run.error, QuorumNotReached) and "needs 3 groups to tolerate 1 Byzantine" in str(run.error)


@pytest.mark.parametrize(("groups", "status"), [(3, "failed"), (4, "completed")])
def test_one_byzantine_client_aborts_round_without_spare_group(groups: int, status: str) -> None:
    rule = hs.clip(1.0) | hs.secure_groups(hs.trimmed_mean(1), groups=groups, min_group_size=3)
    kind, change = CLIENT_ATTACKS["exceeded the plan's clip norm"]
    protocol = tampered(plan(rule).protocol, tamper(kind, change, sender="client-1"))
    assert try_simulate(hs.Plan(protocol, LeastSquares(), rule), DATA).status == status


def test_clients_reject_server_chosen_group(monkeypatch: pytest.MonkeyPatch) -> None:
    others = [frozenset(DATA.names[number::4]) for number in range(4)]
    monkeypatch.setattr("hansa.aggregation.secure.groups.split_role", lambda me, name, groups: others)
    run = try_simulate(plan(), DATA, record=("server",))
    assert not run.view("server").of(Masked) and len(run.failures) >= 12
    assert "belongs to another group" in str(run.failures[0].error)


def test_clients_reject_sum_below_minimum_size() -> None:
    """Four of five clients meet the unmasking threshold, but the plan requires groups of five."""
    data = regression((8, 9, 7, 10, 6) * 3, features=5)
    rule = hs.clip(1.0) | hs.secure_groups(hs.trimmed_mean(1), groups=3, min_group_size=5)
    protocol = tampered(
        secure_sums.plan(rule, rounds=1, cohort=15).protocol,
        tamper(Survivors, lambda m: map_fields(m, names=lambda x: x[:4])),
    )
    run = try_simulate(hs.Plan(protocol, LeastSquares(), rule), data, record=("server",))
    assert not run.view("server").of(Opened)
    assert any("a sum of 4 clients is below the plan's minimum of 5" in str(failure.error) for failure in run.failures)


@pytest.mark.parametrize(
    ("settings", "error_text"),
    [
        ({"rule": hs.geometric_median()}, "rule must tolerate"),
        ({"rule": hs.trimmed_mean(2)}, "trimmed_mean needs 5 groups to tolerate 2 Byzantine ones, not 4"),
        ({"min_group_size": 2}, "min_group_size must be at least 3"),
        ({"max_colluding_fraction": 1.0}, "secure_groups: max_colluding_fraction must be at least 0"),
        ({"bits": 8}, "bits must be"),
    ],
)
def test_invalid_settings_are_rejected(settings: Any, error_text: str) -> None:
    with pytest.raises(ConfigError, match=error_text):
        hs.secure_groups(**{"rule": hs.trimmed_mean(1), "groups": 4, **settings})


def test_incompatible_plans_are_rejected() -> None:
    five = hs.clip(1.0) | hs.secure_groups(hs.trimmed_mean(1), groups=4)
    with pytest.raises(ConfigError, match="a cohort of 12 is too small for 4 groups of 5; lower 'groups' to 2"):
        plan(five)


def test_privacy_statement_describes_leakage_and_tolerance() -> None:
    result = statement(plan())
    (_, _), (name, effect) = result.protections
    assert name == "secure_groups" and "the mean of each group, of at least 3 clients" in effect
    assert (
        "trimmed_mean (byzantine = 1) aggregates these means. One Byzantine update corrupts its group's mean" in effect
    )
    assert "the aggregating party sees the mean of each group of at least 3" in result.guarantee


@pytest.mark.slow
def test_no_schedule_deadlocks_and_runs_over_network() -> None:
    laws.never_deadlocks(plan(), DATA, examples=20, within=25.0)
    three = hs.clip(1.0) | hs.secure_groups(hs.trimmed_mean(1), groups=3, min_group_size=3)
    data = SmallData([(x.astype(np.float32), y.astype(np.float32)) for x, y in DATA.arrays[:9]])
    learner = hs.learners.Linear(optimizer=hs.SGD(0.1))
    laws.runs_over_a_network(secure_sums.plan(three, learner, rounds=1, cohort=9, deadline=60.0), data)


@pytest.mark.slow
def test_group_with_lost_update_is_excluded() -> None:
    faults = hs.simulation.FaultPlan(drop=0.1, only=("Masked",))
    run = hs.simulate(plan(rounds=4, missed_quorum="skip"), DATA, faults=faults)
    assert any(record.metrics.get("contributors") == 9 for record in run.history)


def test_group_that_does_not_confirm_its_survivors_is_excluded() -> None:
    def drop_signature(sender, to, message):
        return None if sender == "client-1" and isinstance(message, Witnessed) else message

    run = hs.simulate(hs.Plan(tampered(plan().protocol, drop_signature), LeastSquares(), ROBUST), DATA)

    assert "too few clients in its group confirmed" in run.raise_if_failed().history[-1].note
