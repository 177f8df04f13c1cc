"""A site with fewer than min_site_rows people joins only sums that hide it, and does not stop the others."""

import io
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import (
    Analysis,
    Attrition,
    MetaAnalysis,
    MixedModel,
    PerSite,
    Regression,
    Statistics,
    Study,
    TableOne,
)
from hansa.analytics.disclosure.roll_call import ROLL_CALL, answer_roll_call, require_enough_sites
from hansa.core.disclosure import DisclosureError
from hansa.errors import RunError
from hansa.presentation.answer_view import make_view
from hansa.presentation.exports.csv_files import render_csv_files
from hansa.presentation.exports.latex import render_latex
from hansa.presentation.exports.workbook import render_workbook
from hansa.simulation import rehearsal

SECURE = hs.clip(1.0) | hs.secure_sum()


@pytest.fixture
def set_rules(monkeypatch):
    def change_checker(**settings):
        checker = rehearsal.NEW_NODE_CHECKER
        changed = replace(checker, rules=replace(checker.rules, **settings), allows_per_site_output=True)
        monkeypatch.setattr(rehearsal, "NEW_NODE_CHECKER", changed)

    return change_checker


def make_tables(sizes):
    rng = np.random.default_rng(0)
    return {
        f"site{index}": pd.DataFrame({"age": rng.normal(60, 9, size), "arm": np.resize(["a", "b"], size)})
        for index, size in enumerate(sizes)
    }


def ask(query, sizes, aggregation=SECURE):
    tables = make_tables(sizes)
    plan = hs.Plan(Analysis(query=query), aggregation=aggregation)
    return hs.simulate(plan, hs.data.load(tables), progress=False).results["server"]


@pytest.mark.parametrize(
    ("query", "aggregation"),
    [
        (Statistics(("age",)), SECURE),
        (Statistics(("age",)), hs.mean()),
        pytest.param(Regression(formula="age ~ arm"), SECURE, marks=pytest.mark.slow),
        pytest.param(TableOne(("age",), by="arm"), SECURE, marks=pytest.mark.slow),
    ],
)
def test_answer_equals_that_of_the_other_sites(query, aggregation, set_rules):
    set_rules(check_implied_counts=aggregation is SECURE)  # a new node stays out of an open sum too
    answer = ask(query, (40, 40, 40, 4), aggregation)

    pd.testing.assert_frame_equal(answer.to_pandas(), ask(query, (40, 40, 40), aggregation).to_pandas())
    assert (answer.accounting.rows_read, answer.accounting.contributing_sites) == (120, 3)
    assert "1 of 4 sites is missing" in " ".join(answer.sentences)


@pytest.mark.parametrize("aggregation", [SECURE, hs.mean()])
@pytest.mark.parametrize("sizes", [(40, 4, 3), (4, 4, 4)])
def test_small_sites_do_not_count_for_min_parties(sizes, aggregation, set_rules):
    set_rules(check_implied_counts=aggregation is SECURE)
    with pytest.raises(RunError, match="min_parties"):
        ask(Statistics(("age",)), sizes, aggregation)


def test_strictest_site_decides():
    def call_roll(*limits):
        terms = [answer_roll_call(limit, is_small=False) for limit in limits]
        return {ROLL_CALL: sum(terms) + answer_roll_call(9, is_small=True)}

    require_enough_sites(call_roll(2, 2, 3))
    for limits in [(2, 2, 4), (21,) * 20]:
        with pytest.raises(DisclosureError):
            require_enough_sites(call_roll(*limits))


@pytest.mark.parametrize("sizes", [(40, 40, 1), (40, 4, 3), (4, 4, 4, 4)])
def test_new_nodes_add_their_rows_to_a_secure_sum(sizes):
    answer = ask(Regression(formula="age ~ arm"), sizes)
    means = pd.concat(make_tables(sizes)).groupby("arm").age.mean()

    assert answer.columns["coefficient"] == pytest.approx([means.a, means.b - means.a])
    assert (answer.accounting.rows_used, answer.accounting.contributing_sites) == (sum(sizes), len(sizes))
    assert "incomplete" not in str(answer)


@pytest.mark.parametrize("sizes", [(40, 2, 2), (1, 1, 2)])
def test_no_site_can_subtract_its_rows_and_be_left_with_few_people(sizes):
    with pytest.raises(RunError, match="min_parties"):
        ask(Statistics(("age",)), sizes)


def test_site_scope_keeps_a_small_site_out(set_rules):
    set_rules(scope="site")
    assert ask(Statistics(("age",)), (40, 40, 4)).accounting.rows_used == 80


BY_SITE = {
    "groups": Statistics(("age",), by="site"),
    "each": PerSite(Statistics(("age",))),
    "table": TableOne(("age",), by="site"),
    "term": Regression(formula="age ~ arm + site"),
    "mixed": MixedModel(formula="age ~ arm"),
    "effects": MixedModel(formula="age ~ arm", site_effects=True),
    "flow": Attrition(by_site=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BY_SITE)
def test_total_and_lines_per_site_are_not_both_exact(name, set_rules):
    set_rules()
    answer = ask(Study({"total": Statistics(("age",)), name: BY_SITE[name]}), (40, 40, 40, 1))

    assert "incomplete" not in str(answer.tables["total"])
    assert "1 of 4 sites is missing" in " ".join(answer.tables[name].sentences)
    assert f"incomplete in '{name}'" in " ".join(answer.sentences)
    assert ("(~)" in str(answer)) == (name != "flow")


@pytest.mark.slow
def test_missing_sites_come_first_in_every_form(set_rules):
    set_rules(check_implied_counts=True)
    study = ask(Study({"model": Regression(formula="age ~ arm")}), (40, 40, 4, 4))
    gap = "The answer is incomplete: 2 of 4 sites are missing"
    assert str(study).startswith(gap)
    assert f"== model ==\n{gap}" in str(study)

    model = study.tables["model"]
    view = make_view(model)
    assert gap in model._repr_html_().partition("<table")[0]
    assert gap in render_latex(view).partition(r"\begin{")[0]
    assert gap in render_csv_files(view)["notes.csv"].decode().splitlines()[1]
    assert gap in pd.read_excel(io.BytesIO(render_workbook(view)), header=None, engine="openpyxl").iloc[0, 0]


@pytest.mark.slow
def test_meta_analysis_does_not_pool_without_a_small_site(set_rules):
    set_rules()
    with pytest.raises(RunError, match="site3, and pooling only the other sites could bias"):
        ask(MetaAnalysis(Regression(formula="age ~ arm")), (40, 40, 40, 1))
