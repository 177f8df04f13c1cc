"""The median of a curve that stays at one half is the midpoint of that stretch, unless the plan chooses otherwise."""

import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Study, Survival
from hansa.plan.plan import format_resolved

DEATHS = pd.DataFrame({"days": [1, 2, 5, 6] * 10, "died": 1})
CURVE = 'name = "survival", time = "days", event = "died", grid = "0 to 6 by 1"'


@pytest.mark.parametrize(("settings", "median"), [({"median_method": "first"}, 2), ({}, 3.5)])
def test_default_is_the_midpoint(settings, median):
    study = Study(analyses={"curve": Survival("days", tuple(range(7)), event="died", **settings)})
    plan = hs.Plan(Analysis(query=study), aggregation=hs.secure_sum())

    run = hs.simulate(plan, hs.data.load(dict.fromkeys("abc", DEATHS)), progress=False)

    assert run.raise_if_failed().results["server"].tables["curve"].notes["median"] == median


@pytest.mark.parametrize("query", ["{{ {} }}", '{{ name = "study", analyses.curve = {{ {} }} }}'])
@pytest.mark.parametrize("setting", ["", ', median_method = "first"'])
def test_plan_file_may_keep_the_first_time(query, setting):
    text = f"""
    aggregation = [{{ name = "secure_sum" }}]
    protocol = {{ name = "analysis", query = {query.format(CURVE + setting)} }}
    """
    plan, _ = hs.plan.parse(text, {})

    assert ("midpoint" in format_resolved(plan)) == (not setting)
