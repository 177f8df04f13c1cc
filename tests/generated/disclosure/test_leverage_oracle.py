"""No combination of the numbers behind one approval gives a planted patient's exact value.

The oracle knows nothing of the checker's rules. Near a given table, each released number is a sum with one term per
patient, namely its derivative by that patient's CD4 count. Those are measured by repeating the run with slightly changed
counts, so a number that is rounded or withheld has none. The value follows from the numbers if the patient's leverage in
that matrix is 1.
"""

from dataclasses import replace
from importlib import import_module

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Correlation, Cox, GroupComparison, Regression, Statistics, Study, TableOne
from tests.generated.disclosure.hospitals import POLICY, SITES, make_plan, simulate_at_nodes
from tests.generated.disclosure.patients import PATIENTS, divide_among_sites, make_patients

pytestmark = pytest.mark.slow

DIRECTIONS = 16
"""The other patients change together, in this many random ways. Too few could show a leak where there is none."""
VARIABLES = {"copy": "CASE WHEN age = 97 THEN 0 ELSE cd4 END", "younger": "CASE WHEN age < 97 THEN cd4 END"}

WITH_HER = {
    "mean": Statistics(("cd4",)),
    "table": TableOne(("cd4",), by="sex"),
    "model": Regression(formula="cd4 ~ sex"),
    "groups": Statistics(("cd4",), by="sex"),
}
WITHOUT_HER = {
    "missing covariate": Regression(formula="cd4 ~ bmi"),
    "missing group": Statistics(("cd4",), by="arm"),
    "missing arm": TableOne(("cd4",), by="arm"),
    "comparison": GroupComparison("cd4", by="arm"),
    "rare group": Statistics(("cd4",), by="ward"),
    "rare level": Regression(formula="cd4 ~ ward"),
    "rare flag": Regression(formula="cd4 ~ transplant"),
    "logarithm": Regression(formula="cd4 ~ log(97 - age)"),
    "weights": Statistics(("cd4",), weights="visits"),
    "similar covariates": Regression(formula="cd4 ~ planned + given"),
    "similar correlates": Correlation(("cd4", "planned", "given")),
    "changed group": Statistics(("cd4",), by="recorded_sex"),
    "changed factor": Regression(formula="cd4 ~ recorded_sex"),
    "changed variable": Statistics(("copy",)),
    "missing variable": Statistics(("younger",)),
    "both variables": Statistics(("cd4", "copy")),
}
CASES = [
    (first, second, aggregation)
    for first in ("alone", *WITH_HER)
    for second in WITHOUT_HER
    for aggregation in ("secure", "open")
    if aggregation == "secure" or (first != "table" and second != "missing arm")  # a Table 1 needs a secure sum
]


def list_numbers(answer):
    numbers = [*np.ravel(answer.values), *answer.notes.values()]
    if answer.fit:
        numbers += answer.fit.coefficients
    for table in answer.tables.values():
        numbers += list_numbers(table)
    return numbers


def measure_leverage(release, step, tolerance):
    """Return her leverage in the numbers that ``release`` gives for a table; ``tolerance`` is the derivatives' relative error."""
    patients = make_patients()
    changes = np.random.default_rng(1).normal(size=(1 + DIRECTIONS, PATIENTS))
    changes[:, 0] = 0
    changes[0] = np.arange(PATIENTS) == 0

    numbers = np.nan_to_num(release(patients))
    changed = [np.nan_to_num(release(patients.assign(cd4=patients.cd4 + step * change))) for change in changes]

    columns = []
    for number, terms in zip(numbers, (np.array(changed) - numbers).T, strict=True):
        size = np.linalg.norm(terms)
        if size > 1e-11 * abs(number):  # anything less is the error of floating-point arithmetic
            columns.append(terms / size)
    if not columns:
        return 0.0

    # With A = U S V', the ridge leverages diag(A (A'A + t^2 I)^-1 A') are sum_k U_ik^2 s_k^2 / (s_k^2 + t^2).
    u, s, _ = np.linalg.svd(np.column_stack(columns), full_matrices=False)
    return np.sum(u[0] ** 2 * s**2 / (s**2 + tolerance**2))


def measure_query(first, second, aggregation, policy):
    query = WITHOUT_HER[second]
    if first != "alone":
        query = Study({"first": WITH_HER[first], "second": query})
    plan = make_plan(query, aggregation == "secure", variables=VARIABLES if "variable" in second else {})

    def release(patients):
        run = simulate_at_nodes(plan, hs.data.load(divide_among_sites(patients)), policy)

        # A checker that refused everything would reveal nothing either. Open sums may need a secure one instead.
        if run.status != "completed":
            assert first == "alone" or "secure_sum" in run.cause, run.cause
            return []
        return list_numbers(run.results["server"])

    return measure_leverage(release, step=1e-3, tolerance=1e-4)


@pytest.mark.essential(cover=["aggregation"])
@pytest.mark.grid(cover=["first", "second", "aggregation"])
@pytest.mark.parametrize(("first", "second", "aggregation"), CASES)
def test_one_approval_gives_no_exact_value(first, second, aggregation):
    assert measure_query(first, second, aggregation, POLICY) < 0.9


@pytest.mark.parametrize(("first", "second"), [("mean", "missing covariate"), ("alone", "similar covariates")])
def test_oracle_finds_her_value_under_the_trusted_profile(first, second):
    assert measure_query(first, second, "secure", replace(POLICY, profile="trusted")) > 0.99


@pytest.mark.grid(cover=["family, terms", "family, first"])
@pytest.mark.parametrize("first", ["table", "model"])
@pytest.mark.parametrize("terms", ["cd4 + bmi", "cd4 * sex + bmi", "younger", "copy"])
@pytest.mark.parametrize("family", ["cox", "poisson"])
def test_slopes_of_survival_models_give_no_exact_value(first, terms, family):
    def make_model(terms):
        if family == "cox":
            return Cox(formula=terms, time="planned", event="died", strata="site")
        return Regression(formula=f"died ~ {terms}", family="poisson", exposure="planned")

    with_her = Statistics(("cd4",), by="sex") if first == "table" else make_model("cd4")
    plan = make_plan(Study({"first": with_her, "second": make_model(terms)}), variables=VARIABLES)

    def release(patients):
        patients = patients.assign(died=1 * (patients.index % 5 < 2))
        run = simulate_at_nodes(plan, hs.data.load(divide_among_sites(patients)))
        return list_numbers(run.raise_if_failed().results["server"])

    assert 0 < measure_leverage(release, step=1e-3, tolerance=1e-4) < 0.9


@pytest.mark.parametrize("profile", ["checked", "trusted"])
@pytest.mark.parametrize(
    "columns", [("transplant", "sex"), ("planned", "given"), ("sex", "recorded_sex")], ids="+".join
)
def test_training_gives_her_value_only_under_the_trusted_profile(columns, profile, monkeypatch):
    learner = hs.learners.Linear(optimizer=hs.SGD(1e-4), batch_size=PATIENTS)
    # The oracle needs numbers that are linear in her value, which a standardized target is not.
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=len(SITES)), learner, preparation={"standardize": "none"})
    policy = replace(POLICY, profile=profile, learners=("linear",))
    monkeypatch.setattr(import_module("hansa.simulation.simulate"), "choose_checker", lambda *_: policy.output_checker)

    def release(patients):
        data = hs.data.load(divide_among_sites(patients[["cd4", *columns]]), target="cd4")
        data = data.partition(hs.data.ByColumn("file"), test=0.0)
        run = hs.simulate(plan, data, progress=False)
        return run.params.flat.astype(np.float64)

    leverage = measure_leverage(release, step=100.0, tolerance=1e-4)
    assert leverage > 0
    assert (leverage > 0.9) == (profile == "trusted")
