"""Guessing levels from public labels saves rounds, and never changes an answer."""

from __future__ import annotations

from itertools import count

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Regression, TableOne
from hansa.analytics.factors import query as factors
from tests.analytics.pooled import SECURE, load, make_cohort
from tests.analytics.simulation import ask

pytestmark = pytest.mark.slow

COHORT = make_cohort(rows=300)


def find_lookalike(label):
    """Return an unknown label whose hash has the same first byte."""
    candidates = (f"other {number}" for number in count())
    return next(text for text in candidates if factors._hash(text) >> 24 == factors._hash(label) >> 24)


def fit(frame, folder):
    plan = hs.Plan(Analysis(query=Regression(("sex", "site"), "pressure"), rare_terms="omit"), aggregation=SECURE)
    run = hs.simulate(plan, load(frame, folder))
    return run.results["server"], len(run.history)


@pytest.mark.parametrize(("lookalikes", "saved_rounds"), [(0, 3), (2, -1), (40, -1)])
def test_a_guess_changes_only_the_number_of_rounds(tmp_path, monkeypatch, lookalikes, saved_rounds):
    cohort = COHORT.assign(sex=np.where(np.arange(len(COHORT)) < lookalikes, find_lookalike("male"), COHORT.sex))
    answer, rounds = fit(cohort, tmp_path)

    monkeypatch.setattr(factors, "list_known_keys", lambda total, labels: set())
    expected, searched_rounds = fit(cohort, tmp_path)
    assert repr(answer) == repr(expected)  # a hidden line is NaN, which differs from itself
    assert searched_rounds - rounds == saved_rounds


def test_a_guess_that_no_row_has_is_not_reported_as_a_rare_value():
    # The name of a site is a public label, and this one is also a guess for sex.
    cohort = COHORT.replace({"hospital": {"a": find_lookalike("male")}})
    answer = ask(TableOne(("age",), by="sex"), cohort, at_nodes=True)
    assert factors.describe_rare_values("sex") not in answer.sentences
