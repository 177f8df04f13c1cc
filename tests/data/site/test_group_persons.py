"""Without a ``person`` in the binding, the plan's groups count as people, and earn no claim that may be false."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.core.disclosure.checker import NEW_NODE_CHECKER
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.data.site.sharing import describe_shared
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.profiles import describe_promise
from hansa.deployment.worker.data.loading import load
from hansa.deployment.worker.data.output_checks import make_entries
from hansa.deployment.worker.data.read_warnings import collect_warnings
from hansa.deployment.worker.review.measuring import measure
from hansa.horizontal.gbdt.dp_histograms import compute_shares
from hansa.privacy.dp_sgd import DPSGDConfig, PrivateSteps
from hansa.simulation.plan_data import load_data, prepare_data

PATIENT = np.concatenate([np.zeros(40, int), np.repeat(np.arange(1, 61), 2)])  # the first has 40 rows
ROWS = np.arange(len(PATIENT))
TREES = 'protocol = { name = "boosting", rounds = 2 }\nlearner = { name = "boosted_trees" }'
SOFTMAX = 'protocol = { name = "fedavg", rounds = 2, cohort = 1 }\nlearner = { name = "softmax" }'
PRIVATE = """
privacy = { epsilon = 1.0, unit = "example" }
codebook = { her = { range = [0, 1] }, ill = { categories = ["0", "1"] } }
"""


@pytest.fixture
def binding(tmp_path):
    columns = {
        "Пациент": 700_000 + PATIENT,
        "Фамилия": [f"Иванова {chr(1072 + number % 30)}{chr(1072 + number // 30)}" for number in PATIENT],
        "visit": ROWS,
        "pair": ROWS % 80,
        "ward": ROWS % 4,
        "her": (PATIENT == 0).astype(int),
        "diagnosis": np.where(PATIENT == 0, "B20", "I10"),
        "ill": ROWS % 2,
    }
    pd.DataFrame(columns).to_csv(tmp_path / "north.csv", index=False)
    return Binding(f"csv:{tmp_path}/north.csv", test=0.0)


def make_plan(group, job=TREES, feature="her"):
    preparation = f'preparation = {{ task = "classification", split_by = "group:{group}" }}'
    return hs.plan.parse(f'target = "ill"\nfeatures = ["{feature}"]\n{preparation}\n{job}', {})[0]


def review(binding, plan):
    with collect_warnings() as warnings:
        measured = measure(binding, DataRequest.of(plan))
    return measured, " ".join(warnings)


def test_one_patients_visits_do_not_make_a_level_common(binding):
    def list_levels(request):
        site = prepare_site(binding, request)
        return describe_shared(site.binding, site.divided, site.divided, 5).columns[0].levels.disclosed

    request = DataRequest.of(make_plan("Пациент", feature="diagnosis"))
    assert list_levels(request) == ["I10"]


@pytest.mark.slow
@pytest.mark.parametrize("runtime", ["node", "rehearsal", "partition"])
@pytest.mark.parametrize("job", [TREES, SOFTMAX], ids=["trees", "softmax"])
def test_forty_rows_count_as_one_under_dp(binding, runtime, job):
    data = f"data = {{ source = \"csv:\", test = 0.0, sites.north.path = '{binding.source[4:]}' }}"
    if runtime == "partition":
        data = f"data = {{ source = '{binding.source}', test = 0.0, partition = \"iid\", parties = 1 }}"

    plan = make_plan("Пациент", job + PRIVATE + data)
    if runtime == "node":
        train = load(binding, True, DataRequest.of(plan)).train
    else:
        (train,) = prepare_data(plan, load_data(plan)).list_train([0])

    is_hers = train.x[:, 0] == train.x[:, 0].max()
    assert is_hers.sum() == 40
    assert compute_shares(train)[is_hers].sum() == pytest.approx(1)

    # The model reveals the public size, which must not tell how many values the submitter's column has.
    assert train.public_size == len(ROWS)
    steps = PrivateSteps(DPSGDConfig(1.0), train.public_size, batch_size=40, steps=1).for_data(train)
    drawn = [is_hers[steps.batch(bytes(32), step, rows=len(train))].sum() for step in range(1000)]
    assert max(drawn) == 1
    assert np.mean(drawn) == pytest.approx(steps.release.probability, abs=0.04)


@pytest.mark.parametrize("group", ["visit", "pair", "ward"])
def test_other_groups_are_not_called_people(binding, group):
    measured, warnings = review(binding, make_plan(group))

    assert measured.people == 0
    assert "'Пациент' repeats" in warnings
    assert review(replace(binding, person="Пациент"), make_plan(group))[0].people == 61


def test_only_identifiers_that_the_run_reads_are_reported(binding):
    measured, warnings = review(binding, make_plan("Пациент"))
    assert (measured.people, measured.most_rows, warnings) == (61, 40, "")

    assert "'Фамилия' may identify" in review(binding, make_plan("Пациент", feature="Фамилия"))[1]


def test_a_few_wards_count_as_people_only_under_dp(binding):
    with pytest.warns(UserWarning, match="counts rows and not groups"):
        assert load(binding, True, DataRequest.of(make_plan("ward"))).train.persons is None
    with pytest.warns(UserWarning, match="can cost much accuracy"):
        assert len(set(load(binding, True, DataRequest.of(make_plan("ward", TREES + PRIVATE))).train.persons)) == 4


def test_a_budget_is_per_person_only_if_the_binding_names_one():
    policy = Policy(profile="private", max_epsilon={"*": 3.0})

    assert "3 per row" in describe_promise(policy, "visits")
    assert "3 per person" in describe_promise(policy, "visits", has_person=True)


def test_under_dp_only_the_owner_hears_of_a_constant_feature(binding):
    job = (
        TREES
        + PRIVATE.replace("her = { range = [0, 1] }", "unit = { range = [0, 9] }")
        + 'variables.unit = "7 + 0 * her"'
    )
    with collect_warnings() as warnings:
        measured = measure(
            binding, DataRequest.of(make_plan("Пациент", job, "unit")), entries=make_entries(NEW_NODE_CHECKER)
        )

    assert not measured.shared.constants
    assert "cannot check that for 'unit'" in " ".join(warnings)
