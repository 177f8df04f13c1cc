"""The floors that depend on a dataset's rows and people hold up to their exact limits."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.analytics import RecordLevelDP
from hansa.deployment.guard.data_floors import require_floors
from hansa.deployment.guard.policy import Policy
from hansa.deployment.wire.definitions import Definitions
from hansa.deployment.wire.plan_summary import PlanSummary, Safeguards
from hansa.deployment.wire.worker_messages import RowCounts
from hansa.errors import PolicyRefused

TERMS = hs.FedAvg(rounds=1, cohort=2).terms()
COHORT = Safeguards(1.0, definitions=Definitions("", ()))
QUERY = PlanSummary("", "analysis", "", (), True, TERMS, question="ages", safeguards=COHORT)
TRAINING = PlanSummary("", "fedavg", "torch", (), True, TERMS, safeguards=COHORT)
CLAIM = RecordLevelDP(1.0).claim


def find_refusal(summary, *claims, policy=None, train_rows=100, cohort_people=100, **counts):
    described = SimpleNamespace(summary=summary, statement=SimpleNamespace(dp=claims))
    measured = RowCounts(train_rows, cohort_people=cohort_people, **counts)
    try:
        require_floors(policy or Policy(), "hearts", described, measured)
    except PolicyRefused as error:
        return str(error)
    return ""


@pytest.mark.parametrize("plan", [QUERY, TRAINING])
def test_no_count_of_rows_decides_a_run_with_strong_noise(plan):
    assert not find_refusal(plan, CLAIM, most_rows=40, train_rows=1, policy=Policy(min_batch_size=16))


@pytest.mark.parametrize("weakness", [{"epsilon": 10.5}, {"unit": "client"}])
def test_other_noise_leaves_min_batch_size_in_force(weakness):
    policy = Policy(min_batch_size=16)
    assert "min_batch_size" in find_refusal(TRAINING, replace(CLAIM, **weakness), train_rows=15, policy=policy)


def test_training_cohort_needs_min_rows_people():
    assert "min_rows = 5" in find_refusal(TRAINING, cohort_people=4)
    assert not find_refusal(TRAINING, cohort_people=5)
    assert not find_refusal(QUERY, cohort_people=4)  # the output checker judges it


@pytest.mark.parametrize("weakness", [{"epsilon": 10.5}, {"epsilon": None}, {"delta": 1e-3}, {"unit": "label"}])
def test_only_strong_noise_allows_a_smaller_cohort(weakness):
    assert not find_refusal(TRAINING, CLAIM, cohort_people=0)
    assert "min_rows = 5" in find_refusal(TRAINING, replace(CLAIM, **weakness), cohort_people=4)


@pytest.mark.parametrize(("size", "is_refused"), [(15, True), (16, False)])
def test_min_batch_size_applies_to_arrays_and_loaders(size, is_refused):
    policy = Policy(min_batch_size=16)

    assert bool(find_refusal(TRAINING, policy=policy, train_rows=size)) == is_refused
    assert bool(find_refusal(TRAINING, policy=policy, lazy=True, smallest_batch=size)) == is_refused
