"""A query that needs every party sums in two round trips, with the same result, and reveals no more than with five."""

import numpy as np
import pytest
from msgspec import structs

import hansa as hs
from hansa.aggregation.secure import messages, secagg
from hansa.analytics import Analysis, Regression, Statistics
from hansa.core.tensor import Tensor
from hansa.core.update import Bounded, Update
from hansa.crypto.secagg.thresholds import NO_RECOVERY
from hansa.simulation import Crash, FaultPlan
from hansa.simulation.simulate import try_simulate
from tests.aggregation.secure.scripted_parties import MaskingParty, Round, is_unmasked

ROWS = np.column_stack([np.random.default_rng(0).normal(size=(160, 2)), np.arange(160) % 2])
KEY_COLUMNS = ("masking", "sealing", "signature")


def simulate(query, quorum=1.0, **options):
    data = hs.data.arrays(ROWS, np.arange(160) % 2, features=["x", "z", "group"]).partition(hs.data.IID(), parties=4)
    plan = hs.Plan(Analysis(query=query, quorum=quorum), aggregation=hs.clip(1.0) | hs.secure_sum())
    return try_simulate(plan, data, progress=False, **options)


class RoundWithoutRecovery(Round):
    """Four clients whose updates are 0, so that whatever differs from 0 in a sum is a mask."""

    def __init__(self):
        super().__init__(hs.secure_sum(), cohort=4)

    def start(self, name):
        context = structs.replace(self.context, told={NO_RECOVERY: Tensor(np.ones(1, np.int64))})
        value = Bounded(Update(Tensor(np.zeros(8)), 1.0, {}), 1.0)
        return MaskingParty(name, self.names, lambda me: self.stage.contribute(me, "server", context, value, {}))

    def mask(self, name, roster):
        """Return the vector that a client sends when it gets this roster; None if it rejects the roster."""
        masked = self.start(name).reply(self.list_keys(messages.KeyRoster, roster, *KEY_COLUMNS))
        return None if masked is None else masked.vector.array


def test_only_the_sum_of_a_whole_roster_is_unmasked():
    clients = RoundWithoutRecovery()
    vectors = [clients.mask(name, clients.names) for name in clients.names]
    assert is_unmasked(vectors)

    for subset in range(1, 2**4 - 1):
        assert not is_unmasked([vector for index, vector in enumerate(vectors) if subset >> index & 1])

    # A client that got the same peers in another order has masks that do not cancel.
    assert not is_unmasked([clients.mask("c0", clients.names[::-1]), *vectors[1:]])
    assert clients.mask("c0", ["c0", "c1"]) is None


def test_no_roster_mixes_in_a_client_that_would_share_its_masking_key():
    """With that key the server could remove a pairwise mask, which is all that hides an input here."""
    clients = RoundWithoutRecovery()
    recovering = Round(hs.secure_sum(), cohort=4)
    assert clients.keys["c3"].masking != recovering.keys["c3"].masking

    clients.keys["c3"] = recovering.keys["c3"]
    assert clients.mask("c0", clients.names) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [Statistics(columns=("x",)), Regression(columns=("x",), target="z"), Statistics(columns=("x",), by="group")],
    ids=["mean", "regression", "grouped"],
)
def test_answer_equals_that_with_dropout_recovery(query):
    short = simulate(query).raise_if_failed()
    recovering = simulate(query, quorum=0.75).raise_if_failed()

    assert str(short.results["server"].columns) == str(recovering.results["server"].columns)
    assert "Masked" in short.traffic and not {"Shares", "Witnessed", "Opened"} & set(short.traffic)
    assert "Shares" in recovering.traffic


@pytest.mark.slow
def test_dropout_fails_the_query_or_leaves_its_answer_exact():
    statuses = set()
    for seconds in np.arange(0.5, 14.0):  # after each message that the party receives or sends
        faults = FaultPlan(crashes=(Crash("client-2", at=seconds),), delay=(1.0, 1.0))
        run = simulate(Statistics(columns=("x",)), faults=faults)
        statuses.add(run.status)
        if run.status == "completed":
            assert run.results["server"]["mean"]["x"] == pytest.approx(ROWS[:, 0].mean(), rel=1e-5)
        else:
            assert "client-2" in run.cause
    assert statuses == {"completed", "failed"}


def test_query_fails_if_a_mask_remains_in_the_sum(monkeypatch):
    monkeypatch.setattr("hansa.simulation.engine.party.SimulatedParty.keeps_session_keys", False)
    monkeypatch.setattr(secagg, "mask_pairwise", secagg.mask)  # adds a self mask, which nobody removes

    assert "the masks do not cancel" in simulate(Statistics(columns=("x",))).cause
