"""Screening and quarantine exclude outliers with a reason, and preserve the rule's Byzantine tolerance."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.robust import Filter, RuleContext, Vectors
from hansa.attacks.poisoning import MPAF, SignFlip
from hansa.core.pipeline import get_stage_state
from hansa.core.protocol import NOTHING, OWNER, Release, StageState, Verdict
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError
from hansa.testing import laws
from tests.aggregation.robust.rule_cases import DATA, plan
from tests.aggregation.single_round import collect, update


def train(rule: Any, division: Any, attacks: Any = (), rounds: int = 12) -> Any:
    """Train on scikit-learn's digits with 25 clients."""
    data = hs.data.load("sklearn:digits").partition(division, parties=25, seed=0)
    learner = hs.learners.Softmax(optimizer=hs.SGD(0.1), batch_size=10)
    protocol = hs.FedAvg(rounds=rounds, cohort=25, quorum=1.0, evaluation=hs.Evaluation(every=rounds, parties=0))
    return hs.simulate(hs.Plan(protocol, learner, rule), data, attacks=attacks, attack_controls=False)


def excluded_clients(run: Any) -> set[str]:
    return {party for record in run.history for party, verdict in record.verdicts.items() if verdict.reason}


@pytest.mark.slow
@pytest.mark.parametrize(
    "division",
    [hs.data.IID(), hs.data.Dirichlet(0.1), hs.data.Shards(per_party=1)],
    ids=["iid", "skewed", "one digit"],
)
def test_screen_excludes_no_honest_client(division: Any) -> None:
    assert not excluded_clients(train(hs.screen() | hs.median(), division))


@pytest.mark.parametrize(("attack", "reason"), [(SignFlip(), "cosine similarity -"), (MPAF(), "times the median")])
def test_screen_excludes_attackers_with_a_reason(attack: Any, reason: str) -> None:
    run = train(hs.screen() | hs.trimmed_mean("auto"), hs.data.Dirichlet(1.0), (attack,), rounds=5)
    reasons = [verdict.reason for record in run.history for verdict in record.verdicts.values() if verdict.reason]
    assert reasons and all(reason in entry for entry in reasons) and len(excluded_clients(run)) <= 5
    assert "'auto' assumes that 5 of 25 contributors may be Byzantine" in run.history[1].note
    assert not any("'auto'" in record.note for record in run.history[2:])


@pytest.mark.slow
def test_quarantine_separates_attacker_from_non_iid_clients() -> None:
    rule = hs.quarantine() | hs.trimmed_mean(5)
    for division in (hs.data.Dirichlet(0.1), hs.data.Shards(per_party=1)):
        assert not excluded_clients(train(rule, division))
    run = train(rule, hs.data.Dirichlet(1.0), (MPAF(end_round=6),), rounds=24)
    quarantined = [{name for name, verdict in record.verdicts.items() if verdict.reason} for record in run.history[1:]]
    assert (
        not any(quarantined[:4])
        and len(quarantined[4]) == 5
        and quarantined[4] == quarantined[10]
        and not quarantined[-1]
    )
    assert "in quarantine since round 4, with 3.4 strikes" in run.history[5].note


def state_after(stage: Any, rounds: int, score: float, memory: Any = None, parties: int = 6) -> Any:
    """Return a filter's state after ``rounds`` rounds in which the first client has this outlier score."""
    names, memory = [f"client-{number}" for number in range(parties)], memory or {}
    for round in range(1, rounds + 1):
        comparison = RuleContext(names, 1, Key.root(0), memory, round)
        memory = stage.learn(comparison, [Verdict(score), *[Verdict(1.0)] * (parties - 1)], np.zeros(2))
    return memory


def exclusion_reasons(stage: Any, memory: Any, parties: int = 6) -> list[str]:
    names = [f"client-{number}" for number in range(parties)]
    return [*stage.flaws(Vectors([np.ones(2)] * parties), RuleContext(names, 1, Key.root(0), memory))]


def test_strikes_decay_and_operator_can_release() -> None:
    stage = hs.quarantine()
    quarantined = state_after(stage, 4, 9.0)
    assert exclusion_reasons(stage, state_after(stage, 3, 9.0)) == [""] * 6
    assert exclusion_reasons(stage, quarantined) == ["it is in quarantine since round 4, with 3.4 strikes", *[""] * 5]
    assert exclusion_reasons(stage, state_after(stage, 11, 1.0, quarantined))[0] and not any(
        exclusion_reasons(stage, state_after(stage, 12, 1.0, quarantined))
    )
    names, verdicts = [f"client-{number}" for number in range(6)], [Verdict(9.0), *[Verdict(1.0)] * 5]
    comparison = RuleContext(names, 1, Key.root(0), quarantined, 5, released=["client-0"])
    assert not any(stage.flaws(Vectors([np.ones(2)] * 6), comparison))  # type: ignore[attr-defined]
    new_state = stage.learn(comparison, verdicts, np.ones(2))  # type: ignore[attr-defined]
    assert new_state["client-0"].array.tolist()[:2] == [1.0, 0.0], (
        "strikes restart from zero, and 3 more would quarantine the client again"
    )
    trusting = hs.quarantine(released=["client-0"])
    assert not any(exclusion_reasons(trusting, state_after(trusting, 50, 9.0)))


def test_only_server_owner_can_release() -> None:
    plain, with_quarantine = (plan(stage | hs.median()) for stage in (hs.screen(), hs.quarantine()))
    run = hs.simulate(with_quarantine, DATA, asked={"server": [Release("client-0")]}, record=("server",))
    assert run.view("server").of(Release) and not run.stale
    for entry, senders in ((plain, None), (with_quarantine, (OWNER,))):
        roles = entry.protocol.roles(entry.learner, entry.aggregation)
        assert roles["server"].receives.get(Release) == senders and Release not in roles["client"].receives


def test_atypical_honest_clients_stay_quarantined_until_released() -> None:
    """Check the limitation that the quarantine docstring states."""
    vectors = Vectors([np.array([1.0, 0.1 * number]) for number in range(8)] + [np.array([-9.0, 9.0])] * 2)
    names = [f"client-{number}" for number in range(10)]
    for released, quarantined in (((), {8, 9}), (("client-8", "client-9"), set())):
        stage, memory, result = hs.quarantine(released=released), NOTHING, set[int]()
        for round in range(1, 8):
            comparison = RuleContext(names, 2, Key.root(0), memory, round)
            combined, verdicts, _ = hs.trimmed_mean(2)._filter_and_combine(vectors, comparison, [stage])  # type: ignore[attr-defined]
            memory, result = combined.memory, {index for index, entry in enumerate(verdicts) if entry.reason}
        assert result == quarantined


def test_unknown_released_party_is_rejected() -> None:
    with pytest.raises(ConfigError, match="quarantine: no party is named 'client-01'"):
        hs.simulate(plan(hs.quarantine(released=["client-01"]) | hs.median()), DATA)


def test_at_most_f_clients_are_quarantined() -> None:
    memory = {f"client-{number}": Tensor(np.array([9.9, 3.0, 4.0 + number])) for number in range(5)}
    assert [bool(entry) for entry in exclusion_reasons(hs.quarantine(), memory)] == [False] * 4 + [True, False]


def test_quarantine_prefers_attacker_over_honest_client_with_equal_strikes() -> None:
    stage, names, memory = (
        hs.quarantine(),
        [f"client-{number}" for number in range(6)],
        state_after(hs.quarantine(), 30, 5.0),
    )
    for round in range(31, 61):
        comparison = RuleContext(names, 1, Key.root(0), memory, round)
        memory = stage.learn(comparison, [Verdict(5.0), Verdict(90.0), *[Verdict(1.0)] * 4], np.zeros(2))  # type: ignore[attr-defined]
    assert [bool(entry) for entry in exclusion_reasons(stage, memory)] == [False, True, False, False, False, False]


class AllowFirstTwo(Filter[Any]):
    """A filter that excludes all but the first two clients."""

    def flaws(self, vectors: Vectors, comparison: RuleContext) -> list[str]:
        return ["", "", *["not on the allowlist"] * (len(comparison.parties) - 2)]

    def learn(self, comparison: RuleContext, verdicts: Any, aggregate: Array) -> StageState:
        return {}


def test_filtering_is_skipped_if_too_few_updates_remain() -> None:
    rows = {k: [update([10.0**k] * 4)] for k in range(5)}
    result = collect(rows, hs.screen(max_norm_ratio=2.0) | hs.trimmed_mean(1), clients=5)
    assert result.value.delta.tolist() == [10.0] * 4 and result.verdicts["client-4"].score > 10
    unfiltered = collect(rows, AllowFirstTwo() | hs.krum(1), clients=5)
    assert not any(verdict.reason for verdict in unfiltered.verdicts.values())


def test_attackers_cannot_gain_majority_through_exclusions() -> None:
    """Two attackers follow the last aggregate, so that honest clients with non-IID data look like outliers."""
    honest = [[1.0, 0.0], [0.3, 0.9], [-0.2, 1.0]]
    vectors, rule = Vectors([np.array(entry) for entry in (*honest, [9.0, 0.0], [9.0, 0.0])]), hs.trimmed_mean(2)
    screen, last = hs.screen(), {"0/last": Tensor(np.array([1.0, 0.0]))}
    comparison = RuleContext([f"client-{number}" for number in range(5)], 2, Key.root(0), last)
    assert sum(map(bool, screen.flaws(vectors, replace(comparison, memory=get_stage_state(last, 0))))) == 2  # type: ignore[attr-defined]
    combined, _, _ = rule._filter_and_combine(vectors, comparison, [screen])  # type: ignore[attr-defined]
    assert combined.delta.tolist() == [1.0, 0.0]


@pytest.mark.slow
def test_filter_conformance_and_state() -> None:
    pipeline = hs.screen() | hs.quarantine() | hs.nnm(1) | hs.centered_clip(1.0)
    laws.resumes_identically(plan(pipeline), DATA)
    laws.survives_state_loss(plan(pipeline), DATA)


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: hs.screen(max_norm_ratio=1.0), "max_norm_ratio must be above 1"),
        (lambda: hs.quarantine(strikes=11.0), "strikes must be above 1 and below 10"),
        (lambda: hs.quarantine(outlier_threshold=0.5), "outlier_threshold must be above 1"),
        (lambda: plan(hs.nnm(1) | hs.screen() | hs.median()), "before the mixing stages"),
        (lambda: plan(hs.random_k(0.5) | hs.screen() | hs.median()), "Screen .* projection"),
    ],
)
def test_invalid_filter_configuration_is_rejected(make: Any, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        make()
