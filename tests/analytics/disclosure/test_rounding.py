"""A rounded answer has only right digits, in every output."""

import math
import zipfile

import numpy as np
import pytest

from hansa.analytics import Answer
from hansa.analytics.disclosure.rounding import round_answer
from hansa.analytics.fit import Fit
from hansa.analytics.inference.coefficients import Estimates
from hansa.presentation.answer_view import make_view
from hansa.presentation.effects import make_model_table

MEANS = Answer.of(["weight", "age"], {"count": [100, 100], "mean": [79.7, 54.321], "std": [15.26, 9.87]})


def make_model():
    estimates = Estimates(["drug", "age"], np.array([-0.7051, 0.02134]), np.diag([0.2528, 0.0093]) ** 2)
    estimates = estimates._replace(ratio="odds_ratio")
    notes = {"rows": 601, "events": 79, "deviance": 459.87}
    fit = Fit(estimates.names, estimates.values.tolist())
    return Answer.of(
        fit.names, estimates.tabulate(), notes, kind="regression", tables=estimates.list_tables([]), fit=fit
    )


def test_a_model_keeps_no_exact_number_but_its_size():
    rounded = round_answer(make_model(), "of a test")
    assert rounded.fit.coefficients == rounded.columns["coefficient"] == [-0.7, 0.021]
    assert rounded.notes == {"rows": 601, "events": 80, "deviance": 460}
    assert rounded.tables["covariance"]["drug"]["drug"] == 0.064
    assert "rows: 601\nevents: ~80\n" in str(rounded)
    assert round_answer(rounded, "of another").texts == rounded.texts


def test_ratios_are_rounded_from_the_exact_coefficients():
    table = make_model_table(make_view(round_answer(make_model(), "of a test")))
    assert table.texts["Odds ratio (95% CI)"] == ["~0.49 (~0.30 to ~0.81)", "~1.022 (~1.003 to ~1.040)"]


@pytest.mark.parametrize("unit", [1e-9, 1.0, 1e20])
def test_a_mean_moves_by_at_most_half_its_standard_error(unit):
    means = unit * np.random.default_rng(0).normal(50, 30, 50)
    deviations = unit * np.geomspace(0.1, 100, 50)
    answer = Answer.of(list(map(str, range(50))), {"count": [100] * 50, "mean": means, "std": deviations})

    errors = np.abs(round_answer(answer, "of a test").columns["mean"] - means)
    assert ((errors > 0) & (errors <= deviations / 20)).all()


def test_fine_rounding_keeps_three_digits_of_a_ratio():
    rounded = round_answer(make_model(), "of a test", is_fine=True)
    assert rounded.get_texts("coefficient") == ["~-0.71", "~0.0213"]
    assert rounded.get_texts("odds_ratio") == ["~0.494", "~1.022"]


@pytest.mark.parametrize("is_fine", [False, True])
def test_coefficients_and_ratios_move_by_at_most_half_a_standard_error(is_fine):
    values = np.random.default_rng(0).normal(0, 2, 300)
    errors = np.geomspace(1e-4, 3, 300)
    estimates = Estimates(list(map(str, range(300))), values, np.diag(errors**2), ratio="odds_ratio")
    rounded = round_answer(Answer.of(estimates.names, estimates.tabulate()), "of a test", is_fine=is_fine).columns

    assert (np.abs(rounded["coefficient"] - values) <= errors / 2).all()
    assert (np.abs(np.log(rounded["odds_ratio"]) - values) <= errors / 2).all()


def test_precise_estimates_without_a_printed_error_keep_more_than_two_digits():
    matrix = Answer.of(["a", "b"], {"a": [1, 0.98462], "b": [0.98462, 1]}, {"rows": 400})
    assert round_answer(matrix, "of a test")["a"]["b"] == 0.985

    metrics = Answer.of(["model"], {"rows": [2000], "rmse": [10.432], "r_squared": [0.95432]})
    assert round_answer(metrics, "of a test").values == [[2000], [10.4], [0.9543]]


def test_a_proportion_does_not_give_its_count():
    def round_flag(events):
        flags = np.arange(100) < events
        columns = {"count": [100], "mean": [flags.mean()], "std": [flags.std(ddof=1)]}
        return round_answer(Answer.of(["ill"], columns), "of a test")

    assert round_flag(20) == round_flag(21)


def test_counts_are_rounded_and_suppressed_ones_stay_so():
    rounded = round_answer(Answer.of(["a", "b"], {"yes": [5, 47], "no": [math.nan, 1234]}), "of a test")
    assert rounded.texts == {"yes": ["~10", "~50"], "no": ["", "~1230"]}


@pytest.mark.slow
def test_programs_get_numbers_and_people_get_marks(tmp_path):
    rounded = round_answer(MEANS, "of a test", lines=["weight"])
    assert rounded.to_pandas()["mean"].dtype == rounded.table()["mean"].dtype == float

    table, notes = rounded.to_csv(tmp_path)
    assert "weight,100,80,15\nage,100,54.321,9.87" in table.read_text()
    assert "The numbers of weight are rounded" in notes.read_text()

    assert ">~80<" in rounded._repr_html_()
    assert r"\textasciitilde{}80 " in rounded.to_latex()
    with zipfile.ZipFile(rounded.to_excel(tmp_path / "answer.xlsx")) as workbook:
        assert b"&quot;~&quot;0;" in workbook.read("xl/styles.xml")
