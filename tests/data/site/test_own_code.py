"""A ``python:`` source that returns a table gets the plan's study, in the context of the plan's DP."""

from dataclasses import replace

import pandas as pd
import pytest

import hansa as hs
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.errors import DataError

SOURCE = "python:tests.data.site.test_own_code:load_table"


def load_table(offered=""):
    table = pd.DataFrame({"age": range(20, 60), "sick": [0, 1] * 20})
    return hs.data.load(table, target="sick", study={"cohort": {"offered": offered}} if offered else None)


def make_request(criterion):
    return DataRequest.of(hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax(), cohort={"old": criterion}))


def test_the_cohort_applies():
    request = make_request("age >= 50")
    assert prepare_site(Binding(SOURCE, test=0.0), request).examples.sizes.tolist() == [10]


def test_under_dp_no_error_tells_that_a_cohort_is_empty():
    request = make_request("age > 200")
    assert prepare_site(Binding(SOURCE), replace(request, dp_unit="example")).examples.features == ("age",)
    with pytest.raises(DataError, match="meets all criteria"):
        prepare_site(Binding(SOURCE), request)


def test_a_plan_cannot_replace_the_owners_cohort():
    with pytest.raises(DataError, match="own study"):
        prepare_site(Binding(SOURCE, options={"offered": "age < 30"}), make_request("age >= 50"))
