"""Disclosure control may hide a number or refuse an analysis, but it never changes an estimate.

Each printed estimate is within half a standard error of the one with ``min_rows = 1``. Otherwise its table says whom it
leaves out, and it equals R's without those people.
"""

from collections import Counter
from functools import cache

import pytest

from tests.generated.estimates.studies import DESIGNS, draw_case
from tests.generated.estimates.verdicts import HIDDEN, REFUSED, judge_means, judge_model, run_study

STUDIES = 300
MAIN_UNITS = {"pooled": "all", "meta": "fixed", "subgroups": "interaction"}


@cache
def judge_study(number):
    """Return the verdict on each estimate of a study."""
    case = draw_case(number)
    checked, exact = (answer.tables for answer in run_study(case))
    verdicts = judge_model(case, checked["model"], exact["model"])

    assert checked["means"].accounting.rows_read == len(case.patients), "some centres are in no count"
    return verdicts | judge_means(checked["means"], exact["means"])


@pytest.mark.slow(except_for=["0", "4"])
@pytest.mark.parametrize("number", range(STUDIES))
def test_no_estimate_is_changed(number):
    assert set(judge_study(number).values()) - {HIDDEN, REFUSED}


@pytest.mark.slow
@pytest.mark.parametrize(("design", "max_share"), [("pooled", 0.05), ("meta", 0.2), ("subgroups", 0.2)])
def test_most_studies_get_their_main_result(design, max_share):
    """The test above would pass if every model were hidden or refused."""
    numbers = range(DESIGNS.index(design), STUDIES, len(DESIGNS))[:40]
    counts = Counter(judge_study(number).get((MAIN_UNITS[design], "treated"), REFUSED) for number in numbers)
    assert counts[HIDDEN] + counts[REFUSED] <= max_share * len(numbers), counts
