"""After an interruption that leaves one party a checkpoint ahead, all parties resume from the same step."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.core.message import Message
from hansa.core.protocol import Protocol
from hansa.errors import MessageError
from hansa.testing import FakeParty, laws
from hansa.testing.interception import Timeline, attempted_anew
from hansa.vertical import PSI, RegressionPart
from hansa.vertical.engine.checkpoint import SavedStates, finalize_part, resume_checkpoint
from tests.artifacts import model_parts
from tests.vertical.feature_selection import cases as feature_selection_cases
from tests.vertical.linear import he_cases, mpc_cases
from tests.vertical.psi import cases as psi_cases
from tests.vertical.secureboost import cases as secureboost_cases
from tests.vertical.split_learning import cases as split_learning_cases
from tests.vertical.transfer_learning import cases as transfer_learning_cases

TARGET = (he_cases.SCORE / 10).astype(np.float32)
RUNS: dict[str, tuple[hs.Plan, Any, int]] = {
    "regression": (he_cases.plan(epochs=2), he_cases.data(), 4),
    # Not logistic, where stochastic rounding can change the last digit of the calibration slope.
    "mpc regression": (mpc_cases.plan("linear", 0.3, epochs=2), he_cases.data(y=TARGET), 4),
    "trees": (secureboost_cases.plan(), secureboost_cases.data(), 4),
    "trees of three classes": (secureboost_cases.plan(scheme=None), secureboost_cases.data("three classes"), 4),
    "split learning": (split_learning_cases.plan(), split_learning_cases.data(), 4),
    "transfer": (transfer_learning_cases.plan(), transfer_learning_cases.tables(), 1),
    "psi": (hs.Plan(PSI()), psi_cases.three_party_data(), 1),
    "feature selection": (feature_selection_cases.plan(), feature_selection_cases.data(), 1),
}
"""Per protocol: the plan, the data, and the number of the save that puts one party a step ahead."""
MPC_ATOL = 1e-4
"""Tolerance for the stochastic rounding of secret-shared steps."""


@pytest.mark.slow(except_for=["regression"])
@pytest.mark.parametrize("name", [name for name in RUNS if name != "feature selection"])
def test_resumes_when_one_party_is_a_checkpoint_ahead(name: str) -> None:
    plan, data, ahead = RUNS[name]
    laws.survives_network_partitions(plan, data, cuts=(ahead,), atol=MPC_ATOL)


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_resumes_after_interruption_at_any_checkpoint(name: str) -> None:
    laws.survives_network_partitions(*RUNS[name][:2], atol=MPC_ATOL)


def test_shares_from_different_attempts_are_never_combined() -> None:
    """The first attempt stops after one party saves step 2, and the second after the other party does."""
    plan, data = mpc_cases.plan(), mpc_cases.two_party_data()

    def saved(protocol: Protocol) -> tuple[hs.Run, list[tuple[str, Message]]]:
        timeline = Timeline()
        run = hs.simulate(replace(plan, protocol=timeline.watch(protocol)), data)
        return run, [(effect.party, effect.value) for effect in timeline.effects if effect.kind == "saved"]

    full_run, saves = saved(plan.protocol)
    states, ahead = dict(saves[:3]), saves[2][0]
    _, retry_saves = saved(attempted_anew(plan.protocol, states))
    states.update([next(save for save in retry_saves if save[0] != ahead)])
    last, _ = saved(attempted_anew(plan.protocol, states, 3))
    for party in ("guest", "shop"):
        expected, actual = (he_cases.part_of(run, party).weights.array for run in (full_run, last))
        np.testing.assert_allclose(actual, expected, atol=MPC_ATOL)


def test_host_rejects_digest_list_without_its_part() -> None:
    roster = {"guest": ["guest"], "host": ["shop"]}
    state = model_parts.make_parts(1)["shop"]
    state = msgspec.structs.replace(state, digests=[], attempt=bytes(32), step=3)
    name = state.attempt + (3).to_bytes(8, "big")
    for digests in ([], [bytes(32)] * 2):
        me = FakeParty("shop", received=[("guest", SavedStates(1, [name], digests))], roster=roster)
        with pytest.raises(MessageError, match="invalid digest list from the guest"):
            me.run(lambda party: finalize_part(party, state, 1.0))


def test_guest_requires_one_digest_per_host() -> None:
    """With two digests from one host and none from another, the model digest would omit that other host."""
    state = msgspec.structs.replace(model_parts.make_parts(1)["guest"], digests=[], attempt=bytes(32), step=3)
    name = state.attempt + (3).to_bytes(8, "big")
    answers = [("shop", SavedStates(1, [name], [bytes(32)] * 2)), ("phone", SavedStates(1, [name]))]
    me = FakeParty("guest", received=answers, roster={"guest": ["guest"], "host": ["shop", "phone"]})
    with pytest.raises(MessageError, match="'shop' sent 2 digests of its part, not 1"):
        me.run(lambda party: finalize_part(party, state, 1.0))


def test_host_rejects_unknown_checkpoint() -> None:
    roster = {"guest": ["guest"], "host": ["shop"]}
    me = FakeParty("shop", received=[("guest", SavedStates(0, [bytes(40)]))], roster=roster)
    with pytest.raises(MessageError, match="checkpoint that 'shop' has not saved"):
        me.run(lambda party: resume_checkpoint(party, RegressionPart, 1.0))
