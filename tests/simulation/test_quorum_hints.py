"""A run that loses a party suggests a lower quorum exactly if it then completes, and names the round that it reached."""

import pytest

import hansa as hs
from hansa.analytics import Analysis, Quantiles
from hansa.simulation.engine.party import SimulatedParty
from hansa.simulation.simulate import try_simulate

TREES = hs.learners.BoostedTrees(max_depth=2)
PLANS = {
    "secure fedavg": lambda quorum: hs.Plan(
        hs.FedAvg(rounds=4, cohort=6, quorum=quorum), hs.learners.Softmax(), hs.clip(1.0) | hs.secure_sum()
    ),
    "trees": lambda quorum: hs.Plan(hs.FederatedGBDT(rounds=9, quorum=quorum, reveal_histograms=True), TREES),
    "secure trees": lambda quorum: hs.Plan(hs.FederatedGBDT(rounds=9, quorum=quorum), TREES, hs.secure_sum()),
    "secure query": lambda quorum: hs.Plan(
        Analysis(query=Quantiles(columns=("sepal length (cm)",)), quorum=quorum), aggregation=hs.secure_sum()
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("n_lost", [1, 5, 6])
@pytest.mark.parametrize("name", PLANS)
def test_lower_quorum_is_suggested_only_if_it_helps(name, n_lost, monkeypatch):
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=6)
    first_lost_number = 12 if "trees" in name else 3
    send = SimulatedParty.send

    async def fall_silent(party, to, message):
        if party.name not in list(data.names)[:n_lost] or message.round < first_lost_number:
            await send(party, to, message)

    monkeypatch.setattr(SimulatedParty, "send", fall_silent)
    run = try_simulate(PLANS[name](1.0), data)
    with_lower_quorum = try_simulate(PLANS[name](0.1), data)

    assert run.error.round == run.history[-1].round + 1
    assert ("lower the quorum" in run.cause) == (with_lower_quorum.status == "completed")
