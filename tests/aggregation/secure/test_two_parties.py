"""A secure sum of two parties works if the plan says so, and only then."""

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.secure.secagg import SecureSum
from hansa.analytics import Analysis, Statistics
from hansa.core.protocol import RoundContext
from hansa.deployment.wire.plan_summary import summary_of
from hansa.privacy.statement import statement

PARTS = {
    "trees": (hs.FederatedGBDT(rounds=2, reveal_histograms=True), hs.learners.BoostedTrees(max_depth=2)),
    "all": (hs.FedAvg(rounds=2, cohort="all"), hs.learners.Softmax()),
    "two": (hs.FedAvg(rounds=2, cohort=2), hs.learners.Softmax()),
    "query": (Analysis(query=Statistics(columns=("x",))),),
}


@pytest.mark.parametrize("name", PARTS)
def test_two_parties_get_the_plain_result_and_a_warning(name):
    x = np.linspace(-1, 1, 120)
    data = hs.data.arrays(x[:, None], (x > 0).astype(int), features=["x"]).partition(hs.data.IID(), parties=2)
    plain = hs.simulate(hs.Plan(*PARTS[name]), data)
    with pytest.warns(UserWarning, match="sum of two sites"):
        run = hs.simulate(hs.Plan(*PARTS[name], aggregation=hs.clip(10.0) | hs.secure_sum()), data)

    if name == "query":
        np.testing.assert_allclose(run.results["server"].values, plain.results["server"].values, atol=1e-9)
    else:
        np.testing.assert_allclose(run.params.flat, plain.params.flat, atol=1e-6)

    for_owners = statement(run.plan)
    assert any("sum of two sites" in warning for warning in for_owners.warnings)
    assert "no party colludes" in dict(for_owners.protections)["secure_sum"]


def test_a_server_cannot_reduce_another_run_to_two():
    plan = hs.Plan(*PARTS["trees"], hs.secure_sum())
    assert summary_of(plan).terms.min_parties == 3
    assert plan.for_parties(3).digest == plan.digest != plan.for_parties(2).digest

    def find_min_size(stage, cohort):
        context = RoundContext(
            round=1, agreement=b"", params=None, seconds=1.0, quorum=2, scalars=(), told={}, cohort=cohort
        )
        return stage.min_summands(context)

    assert find_min_size(SecureSum(), cohort=2) == 3
    assert find_min_size(SecureSum(two_parties=True), cohort=3) == 3
    assert find_min_size(SecureSum(two_parties=True), cohort=2) == 2
