"""People see a model's terms in the formula's order and a risk ratio by its name, while programs keep their keys."""

import pytest

from hansa.analytics import MetaAnalysis, Regression
from hansa.presentation.answer_view import make_view
from hansa.reporting.methods.estimators import describe_risk_ratios
from tests.analytics.simulation import ask
from tests.analytics.sparse_trial import draw_trial

pytestmark = pytest.mark.slow
TRIAL = draw_trial(20).rename(columns={"arm": "aspirin", "age": "lactate"})


def list_outputs(answer):
    return [str(answer), answer._repr_html_(), answer.to_latex(), answer.plot().svg]


def poisson(formula, **settings):
    return Regression(formula=formula, family="poisson", robust=True, **settings)


def test_terms_follow_the_formula():
    answer = ask(Regression(formula="bleed ~ aspirin + ward + lactate", family="logistic"), TRIAL)

    assert answer.rows[-2:] == answer.fit.names[-2:] == list(answer.to_pandas().index[-2:]) == ["aspirin", "lactate"]
    assert str(answer).splitlines()[2].split()[:2] == ["aspirin", f"{answer['coefficient']['aspirin']:.6g}"]
    for output in list_outputs(answer):
        assert output.index("aspirin") < output.index("ward") < output.index("lactate")


@pytest.mark.parametrize(
    "query",
    [
        poisson("bleed ~ aspirin + ns(lactate, df=2)", contrasts=("2 * aspirin",)),
        poisson("bleed ~ aspirin", by="frail"),
        MetaAnalysis(poisson("bleed ~ aspirin + lactate")),
    ],
)
def test_binary_outcome_has_risk_ratios(query):
    answer = ask(query, TRIAL)

    assert describe_risk_ratios(make_view(answer))
    for output in list_outputs(answer):
        words = output.lower().replace("\\_", " ").replace("_", " ")
        assert "risk ratio" in words and "rate ratio" not in words


def test_programs_keep_the_rate_ratio():
    answer = ask(poisson("bleed ~ aspirin"), TRIAL)
    risks = TRIAL.groupby("aspirin").bleed.mean()
    assert answer["rate_ratio"]["aspirin"] == answer["risk_ratio"]["aspirin"] == pytest.approx(risks[1] / risks[0])


@pytest.mark.parametrize("formula", ["days ~ aspirin", "bleed ~ aspirin + offset(log(days))"])
def test_counts_and_rates_have_no_risk_ratio(formula):
    assert "risk_ratio" not in ask(poisson(formula), TRIAL).names
