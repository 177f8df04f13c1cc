"""A site with fewer than min_site_rows people adds nothing, and does not stop the others."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Regression, Statistics, TableOne
from hansa.analytics.disclosure.roll_call import ROLL_CALL, answer_roll_call, require_enough_sites
from hansa.core.disclosure import DisclosureError
from hansa.errors import RunError

SECURE = hs.clip(1.0) | hs.secure_sum()


def ask(query, sizes, aggregation):
    rng = np.random.default_rng(0)
    tables = {
        f"site{index}": pd.DataFrame({"age": rng.normal(60, 9, size), "arm": np.resize(["a", "b"], size)})
        for index, size in enumerate(sizes)
    }
    plan = hs.Plan(Analysis(query=query), aggregation=aggregation, defaults="0.5")
    return hs.simulate(plan, hs.data.load(tables), progress=False).raise_if_failed().results["server"]


@pytest.mark.parametrize(
    ("query", "aggregation"),
    [
        (Statistics(("age",)), SECURE),
        (Statistics(("age",)), hs.mean()),
        pytest.param(Regression(formula="age ~ arm"), SECURE, marks=pytest.mark.slow),
        pytest.param(TableOne(("age",), by="arm"), SECURE, marks=pytest.mark.slow),
    ],
)
def test_answer_equals_that_of_the_other_sites(query, aggregation):
    answer = ask(query, (40, 40, 40, 4), aggregation)

    pd.testing.assert_frame_equal(answer.to_pandas(), ask(query, (40, 40, 40), aggregation).to_pandas())
    assert (answer.accounting.rows_read, answer.accounting.contributing_sites) == (120, 3)
    assert "covers 3 of 4 sites" in " ".join(answer.sentences)


@pytest.mark.parametrize("aggregation", [SECURE, hs.mean()])
@pytest.mark.parametrize("sizes", [(40, 4, 3), (4, 4, 4)])
def test_small_sites_do_not_count_for_min_parties(sizes, aggregation):
    with pytest.raises(RunError, match="min_parties"):
        ask(Statistics(("age",)), sizes, aggregation)


def test_strictest_site_decides():
    def call_roll(*limits):
        terms = [answer_roll_call(limit, is_small=False) for limit in limits]
        return {ROLL_CALL: sum(terms) + answer_roll_call(9, is_small=True)}

    require_enough_sites(call_roll(2, 2, 3))
    for limits in [(2, 2, 4), (21,) * 20]:
        with pytest.raises(DisclosureError):
            require_enough_sites(call_roll(*limits))
