"""A vertical plan's cohort and variables give what the parties would get by preparing their tables with pandas."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.core.protocol import Protocol
from hansa.errors import DataError, PlanError
from hansa.plan.preparation import is_vertical
from hansa.privacy.statement import statement

COHORT = {"earning": "income > -0.5", "contract": "tariff = 'post'"}
VARIABLES = {"load": "debt - income", "big_bill": "bill * bill"}
TREES = hs.learners.GradientBoosting(rounds=2, max_depth=2)
PROTOCOLS = {
    "psi": hs.vertical.PSI(),
    "regression": hs.vertical.MPCRegression(epochs=2),
    "trees": hs.vertical.SecureBoost(trees=TREES, security_level="toy"),
}


def make_people(rows=160):
    rng = np.random.default_rng(0)
    people = pd.DataFrame(rng.normal(size=(rows, 3)).round(2), columns=["income", "debt", "bill"])
    people["customer"] = [f"C{number}" for number in range(rows)]
    people["tariff"] = rng.choice(["post", "post", "pre"], rows)
    people["default"] = (people.debt - people.income + people.bill**2 > 1 + rng.logistic(size=rows)).astype(int)
    return people[["customer", "income", "debt", "default"]], people[["customer", "bill", "tariff"]][::-1]


def load(loans, accounts):
    target = {"target": "default"} if "default" in loans else {}
    return {"guest": hs.data.load(loans, ids="customer", **target), "host": hs.data.load(accounts, ids="customer")}


def derive(loans, accounts):
    return loans.assign(load=loans.debt - loans.income), accounts.assign(big_bill=accounts.bill**2)


def test_alignment_names_the_rows_of_the_whole_table():
    loans, accounts = make_people()
    run = hs.simulate(hs.Plan(PROTOCOLS["psi"], cohort=COHORT), load(loans, accounts))

    expected = loans.merge(accounts).query("income > -0.5 and tariff == 'post'").customer
    for party, table in (("guest", loans), ("host", accounts)):
        assert sorted(table.customer.iloc[run.results[party].table()["row"]]) == sorted(expected)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*(converge|constant)")
@pytest.mark.parametrize("name", ["regression", "trees"])
def test_training_and_prediction_equal_those_on_prepared_tables(name):
    loans, accounts = make_people()
    planned = hs.simulate(hs.Plan(PROTOCOLS[name], cohort=COHORT, variables=VARIABLES), load(loans, accounts))
    all_loans, all_accounts = derive(loans, accounts)
    prepared = load(all_loans.query("income > -0.5"), all_accounts.query("tariff == 'post'"))
    by_hand = hs.simulate(hs.Plan(PROTOCOLS[name]), prepared)

    def predict(model, loans, accounts, **study):
        plan = hs.Plan(hs.vertical.JointPrediction(), inputs={"model": "run:model"}, **study)
        run = hs.simulate(plan, load(loans, accounts), inputs={"model": model.raise_if_failed()})
        return pd.DataFrame(run.results["guest"].table()).set_index("row").prediction

    # The training's cohort does not restrict a prediction, and the model computes its own variables.
    expected = predict(by_hand, all_loans, all_accounts)
    assert len(expected) == len(loans)
    pd.testing.assert_series_equal(predict(planned, loans.drop(columns="default"), accounts), expected, atol=1e-4)

    in_debt = predict(planned, loans, accounts, cohort={"in_debt": "debt > 0"}, variables=VARIABLES)
    pd.testing.assert_series_equal(in_debt, expected[loans.debt > 0], atol=1e-4)


@pytest.mark.parametrize("kind", ["cohort", "variables"])
@pytest.mark.parametrize("expression", ["incme > 0", "income > bill", "customer = 'C7'"])
def test_a_definition_that_no_party_can_apply_is_an_error(kind, expression):
    with pytest.raises(DataError, match=r"no site holds all columns of the \w+ 'odd'"):
        hs.simulate(hs.Plan(PROTOCOLS["psi"], **{kind: {"odd": expression}}), load(*make_people(20)))


@pytest.mark.slow
def test_every_vertical_protocol_takes_the_cohort_as_vertical():
    exported = [getattr(hs.vertical, name) for name in hs.vertical.__all__]
    protocols = [kind for kind in exported if isinstance(kind, type) and issubclass(kind, Protocol)]
    assert len(protocols) > 10
    assert [kind for kind in protocols if not is_vertical(kind())] == []


def test_a_party_with_arrays_may_leave_the_cohort_to_another():
    loans, _ = make_people(20)
    data = {**load(*make_people(20)), "host": hs.data.arrays(np.ones((20, 1)), None, ids=loans.customer.tolist())}
    run = hs.simulate(hs.Plan(PROTOCOLS["psi"], cohort={"earning": "income > 0"}), data)
    assert run.results["guest"].common == (loans.income > 0).sum()


def test_label_dp_refuses_a_criterion_on_the_target():
    protocol = hs.vertical.SecureBoost(trees=TREES, security_level="toy", label_epsilon=2.0)
    with pytest.raises(DataError, match="label_epsilon"):
        hs.simulate(hs.Plan(protocol, cohort={"bad": '"default" = 1 OR debt > 0'}), load(*make_people(40)))


def test_the_plan_warns_and_its_definitions_need_their_own_approval():
    plan = hs.Plan(PROTOCOLS["psi"], cohort=COHORT)
    assert any("intersection meets them" in warning for warning in statement(plan).warnings)
    assert plan.study.digest != hs.Plan(hs.FedAvg(), hs.learners.Softmax(), cohort=COHORT).study.digest
    with pytest.raises(PlanError, match="none can apply features"):
        hs.Plan(PROTOCOLS["psi"], features=["income"])
