"""A report speaks to co-authors: it has the plan's labels, and names settings only in its folded details."""

import ast
import io
import re
import zipfile
from dataclasses import replace
from functools import cache
from html import unescape
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa import analytics
from hansa.analytics import Analysis, Regression, Study, TableOne
from hansa.artifacts import saved_run
from hansa.config import registry, schema
from hansa.core.disclosure.rules import DisclosureRules
from hansa.deployment.guard.policy.table import Policy
from hansa.errors import PlanError
from hansa.plan import parse
from hansa.presentation.answer_html import render_for_report
from hansa.presentation.answer_view import make_view
from hansa.presentation.labels import Labels
from hansa.presentation.plain_words import PlainWords
from hansa.presentation.short_tables import shorten_table
from hansa.reporting.answer_files import render_answer_files
from hansa.reporting.report import render_report
from hansa.simulation.simulate import try_simulate
from tests.presentation.models import ask, draw_sites
from tests.reporting.html_page import Page
from tests.reporting.queries import QUERIES, analyze

PROTOCOL = 'protocol = { name = "analysis", query = { name = "statistics", columns = ["age"] } }\n'


class OpenPage(Page):
    """Collects only the text that a reader sees without unfolding anything."""

    def handle_data(self, data):
        if not {"details", "style"} & set(self.open):
            super().handle_data(data)


@cache
def compile_settings():
    """Match each setting of the schemas. One that is also an English word counts where it is assigned or advised."""
    queries = [registry.find("queries", name) for name in registry.names("queries")]
    kinds = [*queries, Analysis, hs.Plan, Policy, DisclosureRules]
    names = {field.name for kind in kinds for field in schema.list_setting_fields(kind)}
    assert {"min_rows", "min_site_rows", "per_site_output", "rounds", "ridge"} <= names

    compounds = "|".join(name for name in names if "_" in name)
    words = "|".join(names)
    return re.compile(rf"\b(?:{compounds})\b|\b(?:{words}) = |\b(?:[Ss]et|raise|lower) (?:{words})\b|\brounds: ")


def list_sentences(node):
    """Yield the texts in a module that can reach an answer. A plan with a ConfigError never runs."""
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    if is_docstring or (isinstance(node, ast.Call) and ast.unparse(node.func) in ("ConfigError", "ThreatModel")):
        return

    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "7" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from list_sentences(child)


@pytest.mark.slow
def test_no_remark_or_refusal_keeps_a_setting():
    package = Path(hs.__file__).parent
    files = [*package.glob("analytics/**/*.py"), *package.glob("core/disclosure/*.py")]
    texts = [text for file in files for text in list_sentences(ast.parse(file.read_text())) if text.count(" ") > 3]
    assert sum(bool(compile_settings().search(text)) for text in texts) > 50

    reworded = map(PlainWords(5).reword, texts)
    assert [text for text in reworded if compile_settings().search(text)] == []


@pytest.mark.parametrize(
    ("remark", "expected"),
    [
        ("EM did not converge in 3 rounds; raise rounds.", "EM did not converge in 3 iterations."),
        ("2 people are left out for peak_ck. To keep them, take a logarithm.", "2 people are left out for peak_ck."),
        ("Set robust; 1 of 4 sites is missing.", "1 of 4 sites is missing."),
        ("Lower limits are hidden.", "Lower limits are hidden."),
        ("A new_rule left out fewer than min_rows people.", "A new rule left out fewer than 7 people."),
        ("[policy] max_queries = 3 does not allow it", "a site's policy does not allow it"),
    ],
)
def test_facts_outlive_the_advice(remark, expected):
    assert PlainWords(7, frozenset({"peak_ck"})).reword(remark) == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", QUERIES)
def test_every_query_shows_labels_and_no_setting(name, tmp_path):
    analyze(name, tmp_path)
    run = saved_run.read_run(tmp_path)
    run.table("statement")["settings"]["labels"] = {
        "age": {"label": "Years <lived>", "unit": "a"},
        "chol": "Lipids: total (fasting)",
        "sex": {"label": "Gender", "levels": {"0": "woman", "1": "man"}},
        "months": "Follow-up",
    }

    page = OpenPage(render_report(run))
    text = page.text.replace(name, "")  # the run is named after its query
    assert "lived" not in page.tags
    assert re.findall(r".*\b(?:age|chol|sex|months)\b.*", text) == []
    assert compile_settings().findall(text) == []


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*never equals")
def test_study_reaches_co_authors_in_their_words_and_programs_in_its_keys(tmp_path):
    sites = draw_sites()
    sites["north"].loc[:1, "ward"] = "rare"
    model = Regression(formula="died ~ age + ward", family="logistic")
    study = Study({"baseline": TableOne(("age",), by="arm"), "model": model, "meta": analytics.MetaAnalysis(model)})
    label = "=Age <b>&$5_%"
    plan = hs.Plan(
        Analysis(query=study, rare_terms="omit"),
        aggregation=hs.clip(1.0) | hs.secure_sum(),
        purpose="Who <i>dies?",
        cohort={"known": "centre <> 'east'"},
        labels={"AGE": {"label": label, "unit": "10⁹ s"}, "ward": "Unit", "wadr": "Typo"},
    )
    rehearsal = "\n".join(hs.simulate(plan, hs.data.load(sites), folder=tmp_path, progress=False).rehearsal)
    assert "check how the column is coded" in rehearsal
    assert re.search("no analysis uses .?wadr.?;", rehearsal)

    run = saved_run.read_run(tmp_path)
    html = render_report(run)
    text = OpenPage(html).text
    assert compile_settings().findall(text) == []
    assert "min_rows" in html and "is coded" not in text
    assert text.count("centre = east") == 1
    assert "Who <i>dies?" in text and f"{label} (10⁹ s), mean (SD)" in text
    assert "not adjusted for the rare levels of Unit" in text and "not allowed results by site" in text

    files = render_answer_files(run)
    workbook = zipfile.ZipFile(io.BytesIO(files["tables.xlsx"])).read("xl/sharedStrings.xml")
    for content in (workbook, files["model.svg"]):
        assert b"<b>" not in content and f"{label} (10⁹ s)" in unescape(content.decode())
    assert rb"\textless{}b\textgreater{}\&\$5\_\%" in files["tables.tex"]
    assert "⁹" not in files["tables.tex"].decode() and rb"min\_rows" not in files["tables.tex"]
    assert f"on {label} and Unit" in files["methods.txt"].decode()
    assert b"\nage," in files["model.csv"]
    assert not any(b"Age" in content for name, content in files.items() if name.endswith(".csv"))


@pytest.mark.slow
def test_table_one_has_one_line_for_a_flag_and_for_a_number():
    sites = draw_sites()
    for rows in sites.values():
        rows["troponin"] = np.exp(2 * rows.y)
        rows["smokes"] = np.where(rows.ward == "a", "Yes", "No")

    answer = ask(TableOne(("age", "troponin", "smokes"), by="arm", categorical=("died",)), sites)
    table = shorten_table(make_view(answer))
    assert table.rows == ["rows", "age, mean (SD)", "troponin, median [Q1, Q3]", "smokes, n (%)", "died, n (%)"]
    assert table.get_column("all")[-1] == sum(rows.died.sum() for rows in sites.values())

    tests = answer.tables["tests"].columns
    assert table.get_column("p_value")[1:] == [tests["p_value"][0], tests["p_kruskal"][1], *tests["p_value"][2:]]
    assert table.get_column("smd")[1:] == list(tests["smd"])
    assert "Smoker, n" in answer.to_latex(labels={"smokes": "Smoker"})


def test_labels_leave_the_definitions_alone_and_survive_a_round_trip():
    plain, _ = parse(PROTOCOL + 'variables.old = { sql = "age / 10", unit = "decades" }', {})
    definitions = 'old = { sql = "age / 10", unit = "decades", label = "Old" }\nage = { label = "Age" }'
    labelled, _ = parse(f"{PROTOCOL}[variables]\n{definitions}", {})

    assert not plain.labels
    assert labelled.labels == {"old": {"label": "Old", "unit": "decades"}, "age": {"label": "Age"}}
    assert labelled.study.digest == plain.study.digest
    assert replace(labelled, labels={}).digest == plain.digest
    assert parse(labelled.to_toml(), {})[0].digest == labelled.digest


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("labels = 3", "expected a table"),
        ("labels.age = 3", "label in quotes"),
        ('labels.age = { units = "a" }', "no setting 'units'"),
        ('labels = { age = "a", AGE = "b" }', "twice"),
        ('labels.age.levels = { 0 = "a", 1 = "a" }', "same label"),
        (r'labels.age = "\u001b[2J"', "control character"),
    ],
)
def test_invalid_label_is_rejected(line, message):
    with pytest.raises(PlanError, match=message):
        parse(PROTOCOL + line, {})


def test_people_left_out_are_named_below_every_model():
    model = analytics.Answer.of([], {}, remarks=["1 person is left out of this model."])
    study = analytics.Answer.of([], {}, kind="study", tables={"crude": model, "adjusted": model})
    page = render_for_report(make_view(study), {}, {}, words=PlainWords(5))
    assert OpenPage(str(page)).text.count("1 person is left out") == 2


@pytest.mark.slow
def test_failed_analysis_gives_its_cause_in_words(tmp_path):
    plan = hs.Plan(
        Analysis(query=TableOne(("age",), by="ward"), min_rows=400), aggregation=hs.clip(1.0) | hs.secure_sum()
    )
    assert "min_rows" in str(try_simulate(plan, hs.data.load(draw_sites()), folder=tmp_path, progress=False).error)

    html = render_report(saved_run.read_run(tmp_path))
    assert compile_settings().findall(OpenPage(html).text) == []
    assert "no value in 400 rows" in OpenPage(html).text and "min_rows" in html


def test_word_that_only_equals_a_variable_stays():
    labels = Labels.of({"outcome": "State", "log": "Diary", "df": "Fever"})
    assert labels.name_in_sentence("A level of outcome lacks the outcome.") == "A level of State lacks the outcome."
    assert labels.name_formula("log(log) + ns(df, df=3)") == "log(Diary) + ns(Fever, df=3)"
    assert labels.name_line("outcome: log") == "State: log"
