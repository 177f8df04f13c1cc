"""Every screen rates a guarantee alike, and warns in words of a large epsilon or delta."""

import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.analytics import Analysis, Histogram, RecordLevelDP
from hansa.core.privacy.claim import DPClaim
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.privacy_ledger import compute_balance
from hansa.deployment.node.review.guarantee import describe_guarantee
from hansa.privacy.lineage import Ancestor
from hansa.privacy.rating import rate_guarantee
from hansa.privacy.renyi_filter import Expense
from hansa.privacy.statement import statement
from hansa.reporting.disclosures import _render_guarantee
from tests.deployment.node.reviews import make_facts

STRONG = DPClaim("example", "add/remove", "Gaussian", 6.0, 1e-6)


def state_query(epsilon, delta):
    return statement(hs.Plan(Analysis(query=Histogram("age", (50.0,)), record_level_dp=RecordLevelDP(epsilon, delta))))


@pytest.mark.parametrize(
    ("epsilon", "delta", "is_strong"), [(1.0, 1e-6, True), (10.0, 1e-5, True), (1000.0, 1e-6, False), (1.0, 0.9, False)]
)
def test_screens_agree(epsilon, delta, is_strong):
    stated = state_query(epsilon, delta)
    review = describe_guarantee(stated, make_facts())
    report = _render_guarantee(stated, "Guarantee")

    assert (review.tone == "good") == ("guarantee good" in report) == is_strong
    for text in (review.lead, report, "\n".join(stated.lines()), "\n".join(stated.summarize())):
        assert ("very weak" in text) != is_strong


@pytest.mark.parametrize("change", [{"epsilon": None}, {"unit": "label"}, {"is_per_round": True}])
def test_partial_guarantee_is_not_strong(change):
    partial = replace(STRONG, **change)
    assert not rate_guarantee([partial]).is_strong
    assert rate_guarantee([partial, STRONG]).is_strong


def test_runs_that_are_weak_together_are_not_strong():
    pilot = Ancestor(name="run pilot", key="1", claims=(STRONG,), fingerprints=("data:x",))
    rating = state_query(6.0, 1e-6).with_lineage([pilot], ["data:x"]).rating
    assert not rating.is_strong
    assert rating.warnings[0].startswith("With the earlier runs, this guarantee is very weak")


def test_total_delta_above_one_is_no_guarantee():
    spent = [(Expense(1.0, 0.95, 1, (), whole=True), 1)] * 2
    assert "this is no guarantee" in compute_balance(Policy(), spent, 0).qualify()


def test_only_central_noise_needs_a_trusted_aggregator():
    def state(aggregation):
        return statement(hs.Plan(hs.FedAvg(rounds=1, cohort=3), hs.learners.Softmax(), hs.clip(1.0) | aggregation), 3)

    local = state(hs.local_gaussian(5.0) | hs.mean("uniform"))
    assert "is trusted" not in local.guarantee
    assert local.guarantee.startswith(local.visibility)
    assert local.rating.conditions == ()

    central = state(hs.mean("uniform") | hs.gaussian(5.0))
    assert "is trusted" in central.guarantee
    assert central.rating.conditions[0].startswith("the aggregating party adds the noise")
