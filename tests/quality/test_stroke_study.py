"""On nodes, a study of the International Stroke Trial gives what R gives on the pooled rows, to the digits that are released."""

import math
import re
from dataclasses import replace
from decimal import Decimal

import pandas as pd
import pytest

import hansa as hs
from hansa.data.site.binding import Binding
from tests.deployment.approved_runs import POLICY, run_approved
from tests.deployment.federation import drive
from tests.deployment.table_sites import start_sites
from tests.generated.disclosure.real_nodes import read_answer

PATIENCE = 1500

pytestmark = pytest.mark.slow

CAUSE = 'cause = "CASE WHEN dead180 THEN 2 - DEAD4 ELSE 0 END"\n'
LOGISTIC = 'name = "regression", family = "binomial", formula = "poor ~ aspirin + RCT + AGE"'
PNEUMONIA = (
    'name = "survival", time = "days", event = "cause", event_value = 1, by = "conscious", grid = "0 to 180 by 1"'
)
FURTHER_ANALYSES = f"""
unclustered = {{ {LOGISTIC}, robust = true }}
"clustered by hospital" = {{ {LOGISTIC}, cluster = "HOSPNUM" }}
"intercept per hospital" = {{ name = "mixed_model", family = "binomial", formula = "poor ~ aspirin + conscious + (1 | HOSPNUM)" }}
"competing risks" = {{ {PNEUMONIA}, competing = 2, report_at = [0, 14, 30, 60, 90, 120, 150, 180] }}
censored = {{ {PNEUMONIA}, report_at = [180] }}
"""

NAMES_IN_R = {
    "(Intercept)": "(intercept)",
    "FE": "fixed",
    "DL": "DerSimonian-Laird",
    "GLOBAL": "(global)",
    "n.risk": "at_risk",
    "surv": "survival",
    "lower": "ci_lower",
    "upper": "ci_upper",
    "rmean": "restricted_mean",
}


def translate(name):
    return NAMES_IN_R.get(name, name)


def read_cell(table, row, column):
    """Return a number and its text. R writes the level sex[T.male] as sexmale."""
    labels = [re.sub(r"\[T\.(.*?)\]", r"\1", label) for label in table.rows]
    index = labels.index(translate(row))
    return table.columns[translate(column)][index], table.get_texts(translate(column))[index]


def read_note(table, name):
    value = table.notes.get(name, math.nan)
    is_rounded = value == float(f"{value:.2g}")
    return value, f"~{value:.2g}" if is_rounded else ""


def read_curve(table, row, column):
    by, _, _ = table.names[0].partition(" ")
    if column == "chi_squared":
        return read_note(table, column if row == "log-rank" else f"{row} {column}")
    if column in ("rmean", "median"):
        return read_cell(table.tables["summary"], f"{by} {row}", column)

    group, series = column.split()
    return read_cell(table, row, f"{by} {group} {translate(series)}")


def read_table_one(table, row, column):
    if column.startswith("p_"):
        return read_cell(table.tables["tests"], row, column)
    if "=" in column:
        return read_cell(table, f"{row} n", column)
    statistic = {"q1": "q25", "median": "q50", "q3": "q75"}.get(column, column)
    return read_cell(table, f"{row} {statistic}", "all")


def read_number(answer, analysis, row, column):
    """Return the number that corresponds to a line of R's output, and its text."""
    table = answer
    for name in analysis.split("/"):
        table = table.tables[name]

    if table.kind == "withheld":
        return math.nan, ""
    if column == "one minus Kaplan-Meier":
        survival, text = read_cell(answer.tables["censored"], "180", f"conscious {row} survival")
        return 1 - survival, text
    if analysis == "competing risks":
        return read_cell(table, "180", f"conscious {row} incidence")
    if table.kind == "survival":
        return read_curve(table, row, column)
    if table.kind == "table_one":
        return read_table_one(table, row, column)
    if "=" in column:  # a cell of a contingency table
        return read_cell(table, column.replace("=", " "), row.replace("=", " "))
    if column == "p_value" or row == "concordance":
        return read_note(table, row if column == "value" else column)
    if column not in table.names:
        return read_cell(table.tables["likelihood ratio tests"], row, column)

    if row.startswith("ns("):
        row = [label for label in table.rows if label.startswith("ns(")][int(row[-1]) - 1]
    return read_cell(table, table.rows[-1] if row == "all predictions" else row, column)


def compare_with_r(study, answer):
    """Return R's numbers, each with the answer's and the verdict "exact", "rounded", "hidden" or "different"."""
    expected = pd.read_csv(study / "expected.csv").dropna()

    # Hansa has no ordinal model and no imputation, and the plan asks for only one of the two stratified tests.
    expected = expected[~expected.analysis.isin(["ordinal", "imputed"])]
    expected = expected[(expected.analysis != "curves_conscious") | (expected.row != "stratified")]

    results = []
    for analysis, row, column, value in expected.itertuples(index=False):
        number, text = read_number(answer, analysis, row, column)
        tolerance = 1e-4 if analysis in ("mixed", "intercept per hospital") or "auc" in column else 1e-6

        verdict = "hidden" if math.isnan(number) else "different"
        if math.isclose(number, value, rel_tol=tolerance, abs_tol=tolerance):
            verdict = "exact"
        elif text.startswith("~"):
            digits = Decimal(text[1:]) if "." in text else Decimal(text[1:]).normalize()
            if abs(number - value) <= 0.5 * 10.0 ** digits.as_tuple().exponent + tolerance:
                verdict = "rounded"
        results.append((number, verdict))

    numbers, verdicts = zip(*results, strict=True)
    return expected.assign(number=numbers, verdict=verdicts)


def run_on_nodes(study, folder, policy):
    text = (study / "study.toml").read_text()
    text = text.replace("[protocol]\n", CAUSE + "[protocol]\n")
    text = text.replace("[[aggregation]]", FURTHER_ANALYSES + "[[aggregation]]", 1)
    plan, _ = hs.plan.parse(text, {})
    bindings = {path.stem: Binding(f"csv:{path}") for path in sorted(study.glob("data/*.csv"))}

    async def scenario():
        async with start_sites(folder, bindings, policy=policy) as fed:
            return await read_answer(fed, await run_approved(fed, plan))

    answer = drive(scenario(), PATIENCE)
    assert not isinstance(answer, str), f"the run failed: {answer}"
    return answer


@pytest.mark.parametrize("profile", ["trusted", "checked"])
def test_answer_equals_r(tmp_path, monkeypatch, real_data, profile):
    study = real_data("stroke")
    monkeypatch.setattr("tests.deployment.federation.PATIENCE", PATIENCE)
    policy = POLICY if profile == "checked" else replace(POLICY, profile="trusted", per_site_output=True)

    numbers = compare_with_r(study, run_on_nodes(study, tmp_path, policy))

    # Checked nodes merge the grid of this Cox model, and its answer says that the estimates are approximate.
    is_merged = (numbers.analysis == "cox") & (profile == "checked")
    assert numbers.number[is_merged].tolist() == pytest.approx(numbers.value[is_merged].tolist(), abs=1e-4)

    # The ranks come from bins of at least 2 * min_rows rows, as those of the AUC do, so this test is approximate too.
    different = numbers[(numbers.verdict == "different") & ~is_merged]
    assert different[["row", "column"]].to_numpy().tolist() == [["AGE", "p_kruskal"]]
    assert different.number.item() == pytest.approx(different.value.item(), abs=1e-4)

    # Fewer than five unconscious patients of each arm recovered, which their odds ratio would reveal.
    hidden = numbers[numbers.verdict == "hidden"].analysis.value_counts().to_dict()
    assert hidden.pop("subgroups/conscious=unconscious") == 4
    # The test of interaction includes them, so a second group is hidden.
    assert hidden.pop("subgroups/conscious=drowsy") == 4
    # Two patients lack the day of death or censoring.
    assert hidden.pop("missing") == 1
    # Some countries have fewer than five patients, and a model without them would reveal their outcomes.
    assert hidden.pop("country") == (numbers.analysis == "country").sum()
    if profile == "trusted":
        assert not hidden

        # The first numbers at risk would count those two patients by subtraction.
        rounded = numbers[numbers.verdict == "rounded"]
        assert set(rounded.row) == {"0"} and rounded.column.str.endswith("n.risk").all()
    else:
        assert hidden == {"meta": 6, "curves_conscious": 6}
        assert numbers.verdict[numbers.analysis != "country"].isin(["rounded", "hidden"]).sum() <= 100
