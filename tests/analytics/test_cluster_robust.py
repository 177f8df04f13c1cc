"""Regressions account for the rows of one person or cluster, or say that they do not."""

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, MetaAnalysis, Regression, Statistics
from hansa.errors import ConfigError, HansaError
from tests.analytics.cohorts import SECURE, ask, ask_nodes, split_by_site
from tests.analytics.visits import make_visits

VISITS = make_visits()
FORMULA = "linear ~ treated + dose"


def compute_errors(rows, cluster="mrn", ridge=0.0):
    x = rows.assign(one=1.0)[["one", "treated", "dose"]]
    bread = np.linalg.inv(x.T @ x + np.diag([0, ridge, ridge]))
    residuals = rows.linear - x @ (bread @ (x.T @ rows.linear))
    scores = x.mul(residuals, axis=0).groupby([rows.site, rows[cluster]]).sum()
    return pytest.approx(np.linalg.norm(scores @ bread, axis=0), rel=1e-6)


@pytest.mark.parametrize("settings", [{}, {"robust": True}, {"cluster": "mrn"}, {"ridge": 30.0}], ids=str)
def test_errors_are_clustered_by_person(settings):
    answer = ask(Regression(formula=FORMULA, **settings), VISITS, person="mrn")
    assert answer.columns["standard_error"] == compute_errors(VISITS, ridge=settings.get("ridge", 0))
    assert answer.notes["clusters"] == answer.accounting.people_used == 150
    assert "(150 people)" in str(answer)
    assert "independent" not in str(answer)
    assert "few" not in str(answer)


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [None, "mrn"])
def test_nodes_do_not_round_errors_that_are_clustered_by_person(cluster):
    answer = ask_nodes(Regression(formula=FORMULA, cluster=cluster), VISITS, person="mrn")
    assert answer.columns["standard_error"] == compute_errors(VISITS)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["all.csv?party=site&", "all.csv?party=site&target=logistic&", "site-*.csv?"])
def test_every_source_that_names_a_person_is_clustered(tmp_path, source):
    VISITS.to_csv(tmp_path / "all.csv", index=False)
    for site, rows in split_by_site(VISITS).items():
        rows.to_csv(tmp_path / f"site-{site}.csv", index=False)

    plan = hs.Plan(Analysis(query=Regression(formula=FORMULA)), aggregation=SECURE)
    run = hs.simulate(plan, hs.data.load(f"csv:{tmp_path}/{source}person=mrn"), progress=False)
    assert run.raise_if_failed().results["server"].columns["standard_error"] == compute_errors(VISITS)


def test_one_used_row_per_person_changes_nothing():
    rows = VISITS.assign(linear=VISITS.linear.mask(VISITS.mrn.duplicated()))
    query = Regression(formula=FORMULA)
    assert str(ask(query, rows, person="mrn")) == str(ask(query, rows.drop(columns="mrn")))


def test_clusters_lie_within_a_site_and_rows_without_one_are_counted():
    rows = VISITS.assign(practice=VISITS.practice.mask(VISITS.index < 30))
    answer = ask(Regression(formula=FORMULA, cluster="practice"), rows, person="mrn")

    assert answer.columns["standard_error"] == compute_errors(rows.dropna(), "practice")
    assert answer.notes["clusters"] == 60
    assert [(step.rows, "practice" in step.reason) for step in answer.accounting.left_out] == [(30, True)]


@pytest.mark.slow
def test_nodes_cluster_by_an_identifier_with_thousands_of_values():
    rows = make_visits(people=6000)
    answer = ask_nodes(Regression(formula=FORMULA, cluster="mrn"), rows)
    assert answer.notes["clusters"] == 6000
    assert answer.columns["standard_error"] == [float(f"{error:.2g}") for error in compute_errors(rows).expected]


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"firth": True}, "treat the rows as independent"),
        ({"cluster": "survey"}, "more than one cluster"),
        ({"cluster": "stage"}, "too narrow"),
        ({"cluster": "site"}, "too few clusters"),
    ],
    ids=str,
)
@pytest.mark.usefixtures("no_output_checker")
def test_doubtful_errors_have_a_warning(settings, warning):
    answer = ask(Regression(formula="logistic ~ treated + dose", family="logistic", **settings), VISITS, person="mrn")
    assert warning in " ".join(answer.sentences)


def test_many_rows_without_a_person_have_a_warning():
    answer = ask(Regression(formula=FORMULA), VISITS.assign(mrn=VISITS.mrn.mask(VISITS.index < 300)), person="mrn")
    assert "A few clusters hold many of the rows" in " ".join(answer.sentences)


def test_an_answer_without_inference_has_people_and_no_warning():
    answer = ask(Statistics(("dose",)), VISITS, person="mrn")
    assert answer.accounting.people_used == 150
    assert "independent" not in str(answer)


def test_impossible_clusters_are_rejected():
    with pytest.raises(ConfigError, match="cluster"):
        Regression(formula=FORMULA, family="logistic", firth=True, cluster="practice")
    with pytest.raises(HansaError, match="one cluster"):
        ask(MetaAnalysis(Regression(formula=FORMULA, cluster="site")), VISITS, person="mrn")


@pytest.mark.parametrize("formula", [FORMULA, f"{FORMULA} + site"])
def test_clusters_by_site_are_output_per_site(formula):
    with pytest.raises(HansaError, match="per_site_output"):
        ask_nodes(Regression(formula=formula, cluster="site"), VISITS, person="mrn")


@pytest.mark.slow
def test_groups_and_sites_are_clustered():
    groups = ask(Regression(formula=FORMULA, by="stage"), VISITS, person="mrn")
    assert groups.tables["stage=late"].columns["standard_error"] == compute_errors(VISITS[VISITS.stage == "late"])

    meta = ask(MetaAnalysis(Regression(formula=FORMULA), terms="dose"), VISITS, person="mrn")
    assert meta["standard_error"]["west"] == pytest.approx(compute_errors(VISITS[VISITS.site == "west"]).expected[-1])
    assert "clustered by person" in " ".join(meta.sentences)


def test_wald_test_replaces_the_likelihood_ratio_test():
    query = Regression(formula="linear ~ 0 + stage + C(treated) + age", likelihood_ratio_tests=("age", "stage"))
    answer = ask(query, VISITS, person="mrn")

    tests = answer.tables["likelihood ratio tests"]
    assert tests["p_value"]["age"] == pytest.approx(answer["p_value"]["age"])
    assert np.isnan(tests["p_value"]["stage"])  # without it, the other factor gains a column
    assert "Wald" in tests.sentences[0]


def test_nodes_round_a_model_in_which_only_one_person_has_several_rows():
    first_visits = VISITS.drop_duplicates("mrn")
    rows = first_visits.iloc[[0, *range(len(first_visits))]]

    answer = ask_nodes(Regression(formula="age ~ 1"), rows, person="mrn")

    assert answer.get_texts("standard_error")[0].startswith("~")
