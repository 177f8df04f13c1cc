"""What a plan can and cannot do to a site's table, and which rows a split keeps together."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.deployment.wire.plan_summary import summary_of
from hansa.deployment.worker.data.binding import ENCODING_ONLY, REQUEST
from hansa.deployment.worker.review.measuring import measure
from hansa.deployment.worker.setup import add_plan_entries
from hansa.errors import DataError, PlanError
from hansa.plan import DataSpec
from hansa.simulation.parties import assign_for_plan

ROWS = np.arange(240)
VISITS = pd.DataFrame(
    {
        "mrn": [f"P{row // 4}" for row in ROWS],
        "patient": ROWS // 4 / 60,
        "dose": np.sin(ROWS),
        "rare": 1.0 * (ROWS < 8),
        "sick": np.where(ROWS % 3, "no", "yes"),
    }
)
SITES = {"north": VISITS[::2], "south": VISITS[1::2]}
FEDAVG = hs.Plan(hs.FedAvg(rounds=2, cohort=2), hs.learners.Softmax())


@pytest.fixture
def source(tmp_path):
    VISITS.to_csv(tmp_path / "visits.csv", index=False)
    return f"csv:{tmp_path / 'visits.csv'}"


def plan_trees(**preparation):
    trees = hs.learners.BoostedTrees()
    return hs.Plan(hs.FederatedGBDT(rounds=1), trees, hs.secure_sum(), target="sick", preparation=preparation)


def list_patients(data, side):
    return {value for party in range(len(data)) for value in getattr(data.shard(party), side).x[:, 0].tolist()}


def load_visits(source):
    return hs.data.load(source, target="sick", person="mrn")


@pytest.mark.parametrize("unit", ["", "example", "client"])
@pytest.mark.parametrize(
    "divide",
    [
        lambda: load_visits(VISITS).partition(hs.data.IID(), parties=3),
        lambda: load_visits(VISITS).partition(hs.data.IID(examples=200), parties=3),
        lambda: load_visits(SITES).partition(hs.data.ByColumn("file")),
        lambda: hs.data.from_parties({site: load_visits(table) for site, table in SITES.items()}),
        lambda: assign_for_plan(plan_trees(), load_visits(SITES))["client"],
    ],
)
def test_no_person_is_on_both_sides(divide, unit):
    data = hs.data.split_for_unit(divide(), unit)
    assert 5 <= len(list_patients(data, "test")) <= 20
    assert list_patients(data, "train").isdisjoint(list_patients(data, "test"))


def test_removing_a_person_moves_nobody_under_dp():
    def list_trained(table):
        data = load_visits(table).partition(hs.data.IID(), parties=1)
        return list_patients(hs.data.split_for_unit(data, "example", secret=b"secret"), "train")

    assert list_trained(VISITS) ^ list_trained(VISITS[4:]) <= {0.0}


@pytest.mark.parametrize("option", [{"weight": "rare"}, {"exposure": "rare"}, {"split_by": "column:rare"}])
def test_a_plan_cannot_reach_a_hidden_column(source, option):
    with pytest.raises(DataError, match="does not offer"):
        prepare_site(Binding(f"{source}?drop=rare,mrn"), DataRequest.of(plan_trees(**option)))


def test_replacing_an_owners_option_uncovers_no_column(source):
    binding = Binding(f"{source}?weight=rare&split_by=group:mrn&drop=dose")
    plan = plan_trees(weight="", split_by="random", drop=[], encode=["dose"])
    assert prepare_site(binding, DataRequest.of(plan)).examples.features == ("patient",)


def test_weights_that_single_out_people_are_a_small_cohort(source):
    plan = plan_trees(weight="rare")
    assert measure(Binding(source, person="mrn", test=0.0), DataRequest.of(plan)).cohort_people == 2
    assert "weight = rare" in [item.text for item in summary_of(plan).definitions.items]


def test_a_source_that_no_owner_reads_only_encodes():
    plan = replace(FEDAVG, data=DataSpec("csv:pilot.csv?target=sick&weight=rare&missing=mean"))
    assert add_plan_entries({ENCODING_ONLY: True}, plan)[REQUEST].source.options == {"missing": "mean"}


def test_rows_without_a_target_are_counted_and_left_out(tmp_path):
    VISITS.assign(sick=VISITS.sick.mask(ROWS < 7)).to_csv(tmp_path / "gaps.csv", index=False)
    with pytest.warns(UserWarning, match="left out 7 rows"):
        site = prepare_site(Binding(f"csv:{tmp_path / 'gaps.csv'}", test=0.0), DataRequest.of(plan_trees()))
    assert site.examples.sizes.tolist() == [233]


def test_two_data_frames_rehearse_a_secure_sum():
    with pytest.warns(UserWarning, match="sum of two"):
        run = hs.simulate(plan_trees(drop=["mrn"]), hs.data.load(SITES))
    assert run.rehearsal[0] == "rehearsal: new nodes would admit this plan"


def test_a_dropped_column_must_exist_at_some_site():
    sites = hs.data.load({"north": VISITS.assign(xyz="x"), "south": VISITS})
    assert assign_for_plan(plan_trees(drop=["mrn", "xyz"]), sites)["client"].features == ("patient", "dose", "rare")

    with pytest.raises(DataError, match=r"no site has the column 'doze'.*did you mean 'dose'"):
        assign_for_plan(plan_trees(drop=["mrn", "xyz", "doze"]), sites)


@pytest.mark.parametrize("preparation", [{"person": "mrn"}, {"missing": "median"}, {"drop": {"a": 1}}])
def test_invalid_preparation(preparation):
    with pytest.raises(PlanError, match=next(iter(preparation))):
        plan_trees(**preparation)
