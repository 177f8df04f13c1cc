"""On every query, ``where`` has the effect of the same criterion in the plan's cohort."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis
from hansa.plan.plan import parse
from tests.generated.stable import stable_query
from tests.reporting.queries import QUERIES

CONDITION = "age < 62 AND chol > 190"


def list_numbers(answer):
    return np.concatenate([np.ravel(answer.values), *map(list_numbers, answer.tables.values())])


def ask(query, **study):
    rng = np.random.default_rng(0)
    x = np.column_stack([rng.normal((55, 230), (9, 35), (600, 2)), rng.integers((0, 1), (2, 30), (600, 2))])
    data = hs.data.arrays(x.round(), rng.integers(2, size=600), features=["age", "chol", "sex", "months"])

    plan, _ = parse(hs.Plan(Analysis(query=query, min_rows=1), **study).to_toml(), {})
    run = hs.simulate(plan, data.partition(hs.data.IID(), parties=3), progress=False)
    return list_numbers(run.raise_if_failed().results["server"])


@pytest.mark.slow(except_for=["histogram", "attrition"])
@pytest.mark.essential(cover=[stable_query])
@pytest.mark.parametrize("name", sorted(QUERIES.keys() - {"study"}))
def test_where_selects_as_a_criterion_does(name):
    query, _ = QUERIES[name]
    selected = ask(replace(query, where=CONDITION))

    np.testing.assert_allclose(selected, ask(query, cohort={"some": CONDITION}), atol=1e-9)
    assert not np.array_equal(selected, ask(query), equal_nan=True)
