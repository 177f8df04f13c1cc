"""Disclosure control may hide a number or refuse an analysis, but it never changes an estimate.

Each printed estimate is within half a standard error of the one with ``min_rows = 1``. Otherwise its table says whom it
leaves out, and it equals R's without those people.
"""

from collections import Counter
from functools import cache

import pytest

from hansa.presentation.incomplete_answers import select_gaps
from tests.generated.estimates.studies import DESIGNS, draw_case
from tests.generated.estimates.verdicts import HIDDEN, REFUSED, judge_means, judge_model, run_study

STUDIES = 300
FIXED_STUDIES = 60
FLAG = "dialysis"
FACTOR = "stage"
MIN_ROWS = 5
MAIN_UNITS = {"pooled": "all", "meta": "fixed", "subgroups": "interaction"}


def assert_everyone_is_counted(answer, people):
    """No model here has a term per site, so even the smallest centre must add its rows to each table."""
    if answer.kind == "withheld":
        return

    assert not select_gaps(answer.sentences), answer
    accounting = answer.accounting
    if accounting:
        steps = [*accounting.excluded, *accounting.left_out]
        assert accounting.rows_read == accounting.rows_used + sum(step.rows for step in steps), answer

        # A step of a few people is missing from the rows read.
        assert abs(people - accounting.rows_read) < (2 * MIN_ROWS if accounting.approximate else 1), answer
        assert not any("site" in step.reason for step in accounting.left_out), answer

    if answer.kind == "groups":
        for table in answer.tables.values():
            assert_everyone_is_counted(table, people)
    else:
        assert accounting or answer.kind == "meta_analysis"


@cache
def judge_study(number):
    """Return the verdict on each estimate of a study.

    A model with a flag or a level that too few people have must be refused. The analyst then removes the terms that the
    refusal names.
    """
    case = draw_case(number)
    verdicts, model = judge_case(case)

    refusals = [str(answer) for answer in (model, *model.tables.values()) if answer.kind == "withheld"]
    named = [name for name in (FLAG, FACTOR) if any(f"'{name}'" in refusal for refusal in refusals)]
    if FLAG in case.covariates and case.patients[FLAG].sum() < MIN_ROWS:
        assert refusals, model
    if not named:
        return verdicts

    other_covariates = tuple(name for name in case.covariates if name not in named)
    verdicts, _ = judge_case(case._replace(covariates=other_covariates))
    return verdicts


def judge_case(case):
    """Return the verdict on each estimate, and the model's answer under a new node's rules."""
    checked, exact = (answer.tables for answer in run_study(case))
    verdicts = judge_model(case, checked["model"], exact["model"])

    for answer in checked.values():
        assert_everyone_is_counted(answer, len(case.patients))
    return verdicts | judge_means(checked["means"], exact["means"]), checked["model"]


@pytest.mark.slow(except_for=["0", "4"])
@pytest.mark.grid(cover=[lambda number: number if number < FIXED_STUDIES else None])
@pytest.mark.parametrize("number", range(STUDIES))
def test_no_estimate_is_changed(number):
    assert set(judge_study(number).values()) - {HIDDEN, REFUSED}


@pytest.mark.slow
@pytest.mark.parametrize(("design", "max_share"), [("pooled", 0.05), ("meta", 0.2), ("subgroups", 0.2)])
@pytest.mark.parametrize("studies", [FIXED_STUDIES, pytest.param(STUDIES, marks=pytest.mark.explore)])
def test_most_studies_get_their_main_result(design, max_share, studies):
    """The test above would pass if every model were hidden or refused."""
    numbers = range(DESIGNS.index(design), studies, len(DESIGNS))
    counts = Counter(judge_study(number).get((MAIN_UNITS[design], "treated"), REFUSED) for number in numbers)
    assert counts[HIDDEN] + counts[REFUSED] <= max_share * len(numbers), counts
