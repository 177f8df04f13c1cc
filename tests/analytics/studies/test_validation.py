"""Cross-validation of a regression equals scikit-learn's on the pooled rows."""

import numpy as np
import pytest

from hansa.analytics import Regression, Validation
from hansa.errors import ConfigError
from tests.analytics.compound.cohort import PATIENTS, PER_SITE_POLICY, SITES, ask, ask_nodes
from tests.analytics.node_settings import PER_SITE_OUTPUT

MODEL = Regression(formula="ill ~ age + dose + treated", family="logistic")
FEATURES = ["age", "dose", "treated"]
ALL = "all predictions"


def predict_out_of_fold(estimator, rows, target, folds, method="predict"):
    from sklearn.model_selection import LeaveOneGroupOut, cross_val_predict

    return cross_val_predict(
        estimator, rows[FEATURES], rows[target], groups=folds, cv=LeaveOneGroupOut(), method=method
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "prefix", "column"),
    [({"folds": 3}, "fold", "line"), ({"by": "site"}, "site", "hospital"), ({"by": "ward"}, "ward", "ward")],
)
def test_folds_equal_scikit_learn(settings, prefix, column):
    from sklearn.linear_model import LogisticRegression
    from sklearn.metrics import brier_score_loss, roc_auc_score

    node = PER_SITE_OUTPUT if prefix == "site" else None
    answer = ask(Validation(MODEL, **settings), cohort={"adults": "age >= 45"}, node=node)

    numbered = PATIENTS.assign(line=PATIENTS.groupby("hospital").cumcount() % 3)
    rows = numbered[numbered.age >= 45].dropna()
    estimator = LogisticRegression(alpha=0, solver="newton-cholesky", tol=1e-12)
    rows = rows.assign(risk=predict_out_of_fold(estimator, rows, "ill", rows[column], "predict_proba")[:, 1])

    parts = {f"{prefix}={level}": part for level, part in rows.groupby(column)} | {ALL: rows}
    assert answer["rows"] == {name: len(part) for name, part in parts.items()}
    assert answer["auc"] == pytest.approx({name: roc_auc_score(part.ill, part.risk) for name, part in parts.items()})
    assert answer["brier"] == pytest.approx(
        {name: brier_score_loss(part.ill, part.risk) for name, part in parts.items()}
    )
    assert sum(answer.tables["calibration"].columns["rows"]) == len(rows)


@pytest.mark.slow
def test_linear_model_equals_scikit_learn():
    from sklearn.linear_model import LinearRegression

    answer = ask(Validation(Regression(tuple(FEATURES), target="pressure"), by="site"), node=PER_SITE_OUTPUT)

    rows = PATIENTS.dropna()
    errors = rows.pressure - predict_out_of_fold(LinearRegression(), rows, "pressure", rows.hospital)
    assert answer["rmse"][ALL] == pytest.approx(np.sqrt(np.mean(errors**2)))


@pytest.mark.slow
def test_a_person_stays_in_one_fold_and_the_seed_changes_the_folds():
    # Each person has 30 rows in a row, so folds of whole people have a multiple of that.
    frame = PATIENTS.assign(person=np.arange(len(PATIENTS)) // 30)
    model = Regression(("age",), target="pressure")
    answers = [ask(Validation(model, folds=4, seed=seed), frame, options={"person": "person"}) for seed in (None, 1)]

    for answer in answers:
        assert sorted(answer.columns["rows"]) == [90, 90, 90, 180, 450]
    assert answers[0]["rmse"] != answers[1]["rmse"]


@pytest.mark.slow
def test_a_fold_whose_fit_fails_is_left_out_with_a_remark():
    frame = PATIENTS.assign(ill=np.where(PATIENTS.hospital == SITES[0], PATIENTS.ill, 0))
    answer = ask(Validation(MODEL, by="site"), frame, node=PER_SITE_OUTPUT)

    assert np.isnan(answer["rows"][f"site={SITES[0]}"])
    assert answer["rows"][ALL] == len(frame[frame.hospital != SITES[0]].dropna())
    assert any("the fit without them failed: no row has the event" in sentence for sentence in answer.sentences)


@pytest.mark.slow
def test_a_withheld_fold_does_not_follow_from_the_last_row():
    is_last_site = PATIENTS.hospital == SITES[2]
    frame = PATIENTS.assign(ill=np.where(is_last_site, PATIENTS.index % 50 == 0, PATIENTS.ill))
    answer = ask_nodes(Validation(Regression(("age",), "ill", "logistic"), by="site"), PER_SITE_POLICY, frame)

    assert np.isnan(answer["events"][f"site={SITES[2]}"])
    assert answer["events"][ALL] == frame.ill.sum()
    assert np.isnan(answer.columns["events"]).sum() == 2


@pytest.mark.parametrize(
    ("model", "settings", "message"),
    [
        (MODEL, {"folds": 1}, "between 2 and"),
        (MODEL, {"by": "site", "folds": 3}, "have no effect"),
        (Regression(formula="ill ~ age + C(site)"), {"by": "site"}, "cannot predict a value"),
        (Regression(("age",), by="sex"), {}, "regression without by"),
    ],
)
def test_invalid_settings_are_rejected(model, settings, message):
    with pytest.raises(ConfigError, match=message):
        Validation(model, **settings)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("formula", "settings", "outcome"),
    [
        ("log(visits) ~ age", {}, np.log(PATIENTS.visits.where(PATIENTS.visits > 0))),
        ("I(1 - ill) ~ age", {"family": "logistic"}, 1 - PATIENTS.ill),
        ("visits ~ age", {"event_value": 1}, (PATIENTS.visits == 1).astype(int)),
        ("ward ~ age", {"event_value": "a"}, (PATIENTS.ward == "a").astype(int)),
    ],
)
def test_predictions_are_compared_with_the_response_that_the_model_reads(formula, settings, outcome):
    answer = ask(Validation(Regression(formula=formula, **settings), folds=2))

    on_column = Regression(formula="outcome ~ age", family=settings.get("family", "linear"))
    expected = ask(Validation(on_column, folds=2), PATIENTS.assign(outcome=outcome))
    np.testing.assert_allclose(answer.values, expected.values)
