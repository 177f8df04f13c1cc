"""Sites with value labels give the answers of sites with bare codes, and an answer names a column that does not fit."""

from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics.agreed_codes import CODING_FLAGS, CodeAgreement
from hansa.analytics.value_filters import list_frequent_values
from hansa.core.disclosure import OutputChecker
from hansa.core.table.column import Column
from hansa.core.table.table import Table
from hansa.presentation.accounting import CodingDoubt
from hansa.presentation.plain_words import CHECK_CODING
from tests.analytics.labelled_sites import STUDY, make_tables, simulate, write_sites

ALL_CSV = ("csv", "csv", "csv")
MIXED = ("csv", "sav", "dta")
ALL_LABELLED = ("sav", "sav", "dta")
quietly = pytest.mark.filterwarnings("ignore")  # on nodes, only a site's owner sees the warnings


def make_plan(query, variables="", aggregation="secure_sum"):
    return (
        f'aggregation = [{{ name = "{aggregation}" }}]\n'
        f'protocol = {{ name = "analysis", query = {{ {query} }} }}\n[variables]\n{variables}'
    )


def ask(folder, suffixes, text, tables=None, labels=None, options=""):
    return simulate(text, write_sites(folder, suffixes, tables, labels), options).results["server"]


def list_doubts(answer):
    return [remark for remark in answer.sentences if remark.endswith(CHECK_CODING)]


def test_a_study_of_labelled_files_has_the_answer_of_csv_codes(tmp_path):
    expected = ask(tmp_path, ALL_CSV, STUDY)
    answer = ask(tmp_path, MIXED, STUDY)
    assert str(answer) == str(expected)

    rows = pd.concat(make_tables()).query("smoking != 9")
    assert all(table.kind != "withheld" for table in answer.tables.values())
    assert answer.tables["means"]["mean"]["woman"] == pytest.approx((rows.sex == 2).mean())


@pytest.mark.slow(except_for=["model-no_target"])
@pytest.mark.parametrize("options", ["", "?target=died"], ids=["no_target", "target"])
@pytest.mark.parametrize(
    "query",
    [
        pytest.param('name = "regression", family = "logistic", formula = "died ~ sex + ward"', id="model"),
        'name = "table_one", by = "died", columns = ["sex", "grade", "ward"]',
        'name = "contingency", rows = "smoking", columns = "ward"',
        'name = "statistics", columns = ["grade", "sex=2", "grade=1"]',
        'name = "survival", time = "age", event = "sex", event_value = 2, by = "cancer", grid = [0, 50, 70, 90]',
    ],
)
def test_a_single_query_and_files_that_are_read_together_agree_too(tmp_path, query, options):
    text = make_plan(query)
    expected = ask(tmp_path / "codes", ALL_CSV, text, options=options)
    assert str(ask(tmp_path / "mixed", MIXED, text, options=options)) == str(expected)

    together = hs.data.load(f"csv:{tmp_path}/mixed/*{options}").partition(hs.data.ByColumn("file"))
    run = hs.simulate(hs.plan.parse(text, {})[0], together, progress=False)
    assert str(run.results["server"]) == str(expected)


@pytest.mark.slow
def test_sites_that_all_have_labels_show_them_and_take_codes_in_settings(tmp_path):
    def fit(suffixes, settings):
        query = f'name = "regression", family = "logistic", formula = "died ~ C(sex)", {settings}'
        return ask(tmp_path, suffixes, make_plan(query))["coefficient"]

    expected = fit(ALL_CSV, "reference = { sex = 2 }")
    by_label = fit(ALL_LABELLED, 'event_value = "lost in hospital", reference = { sex = "female" }')
    assert by_label["C(sex)[T.male]"] == pytest.approx(expected["C(sex)[T.1]"])
    assert fit(ALL_LABELLED, "event_value = 1, reference = { sex = 2 }") == pytest.approx(expected)
    assert fit(ALL_LABELLED, "levels = { sex = [2, 1] }") == pytest.approx(expected)


@pytest.mark.slow
def test_another_sites_flags_stand_for_the_labels_yes_and_no(tmp_path):
    tables = make_tables()
    expected = sum((rows.cancer == 1).sum() for rows in tables.values())
    for name in ("south", "west"):
        tables[name]["cancer"] = 2 - tables[name].cancer

    text = make_plan('name = "frequent_values", column = "cancer"')
    answer = ask(tmp_path, MIXED, text, tables, {"cancer": {1: "yes", 2: "no"}})
    assert answer["count"]["yes"] == expected


@quietly
@pytest.mark.parametrize(("people", "doubts"), [(4, []), (5, [CodingDoubt("age", "unconverted", 1)])])
def test_an_answer_names_a_column_that_min_rows_people_cannot_be_converted_in(tmp_path, people, doubts):
    tables = make_tables()
    tables["west"]["age"] = ["secret"] * people + list(tables["west"].age[people:])

    text = make_plan('name = "statistics", columns = ["old"]', 'old = "CASE WHEN age > 60 THEN 1 ELSE 0 END"')
    answer = ask(tmp_path, ALL_CSV, text, tables, options="?encode=age")
    assert answer.accounting.coding_doubts == doubts
    assert ("At 1 of 3 sites, an expression cannot convert values of age" in str(answer)) == bool(doubts)
    assert "secret" not in str(answer)


@quietly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("variable", "doubt"),
    [
        ("sex = 'female'", CodingDoubt("sex", "never equal", 1)),
        ("grade = 1", CodingDoubt("grade", "ambiguous", 2)),
        ("LEFT(ward, 1) = 'A'", CodingDoubt("ward", "ambiguous", 1)),
    ],
)
def test_an_answer_names_a_column_whose_labels_and_codes_give_different_results(tmp_path, variable, doubt):
    answer = ask(tmp_path, MIXED, make_plan('name = "statistics", columns = ["x"]', f'x = "{variable}"'))
    assert answer.accounting.coding_doubts == [doubt]
    assert [doubt.column in remark for remark in list_doubts(answer)] == [True]


def make_small_centre(values):
    counts = {"north": 30, "south": 25, "west": 3}
    tables = {
        site: pd.DataFrame({"marital": np.resize([0] * 12 + [1] * 7 + [2], 20 * count)})
        for site, count in counts.items()
    }
    for site, table in tables.items():
        table["marital"] = table.marital.map(dict(enumerate(values[site == "west"])))
    return tables


@quietly
@pytest.mark.slow(except_for=["recoding"])
@pytest.mark.parametrize(
    ("variable", "common", "other"),
    [
        pytest.param('{ from = "marital", recode = { 1 = 1, 2 = 0, 3 = 0 } }', (1, 2, 3), (0, 1, 2), id="recoding"),
        ("\"marital = 'widowed'\"", ("married", "single", "widowed"), ("M", "S", "W")),
        ("\"marital IN ('married', 'widowed')\"", ("married", "single", "widowed"), ("wed", "single", "widowed")),
    ],
)
def test_a_small_site_is_doubted_only_if_it_has_other_values(tmp_path, variable, common, other):
    text = make_plan('name = "quality", columns = ["x"]', f"x = {variable}")
    assert list_doubts(ask(tmp_path, ALL_CSV, text, make_small_centre([common, common]))) == []

    doubts = list_doubts(ask(tmp_path, ALL_CSV, text, make_small_centre([common, other])))
    assert doubts
    assert all(doubt.startswith("At 1 of 3 sites") and "marital" in doubt for doubt in doubts)


def test_flags_of_a_matrix_equal_those_of_single_columns(monkeypatch):
    rng = np.random.default_rng(0)
    numbers = {"flag": rng.integers(0, 2, 90), "code": rng.integers(1, 4, 90), "ones": np.ones(90)}
    numbers["rare"] = np.where(np.arange(90) < 3, 7.0, np.nan)
    columns = {name: Column.from_numbers(values.astype(float)) for name, values in numbers.items()}
    columns["word"] = Column.from_strings(["a"] * 90, np.ones(90, bool))

    shard = SimpleNamespace(table=Table(columns, 90))
    agreement = CodeAgreement(tuple(columns))
    checker = OutputChecker(min_rows=5)

    *_, together = (agreement.compute_sums(shard, checker)[CODING_FLAGS] for _ in range(2))
    monkeypatch.setattr(Table, "request_matrix", lambda *_: None)
    np.testing.assert_array_equal(together, agreement.compute_sums(shard, checker)[CODING_FLAGS])
    assert together[:, 2:].tolist() == [[1, 0], [0, 1], [0, 1], [0, 0], [0, 0]]


def test_the_values_of_single_people_take_no_room_in_a_filter():
    rows = [(f"note {person}", person) for person in range(300) for _ in range(5)]
    rows += [("shared", person) for person in range(5)]
    values, persons = map(np.array, zip(*rows, strict=True))

    column = Column.from_strings(values.tolist(), np.ones(len(rows), bool))
    assert list_frequent_values(column, persons, 5) == ["shared"]
    assert list_frequent_values(column, persons, 6) == []
    assert list_frequent_values(Column.from_strings([""], np.zeros(1, bool)), persons[:1], 5) == []
