"""Sites that spell or order their categories differently get the answer of a simulation that reads all files together."""

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from lifelines import CoxPHFitter

import hansa as hs
from hansa.analytics import (
    Contingency,
    Cox,
    DistinctValues,
    FrequencySketch,
    GroupComparison,
    HeavyHitters,
    Regression,
    Statistics,
    Survival,
)
from hansa.data.entry_points import calling_user_code
from hansa.data.read_context import FOR_QUERY
from hansa.errors import DataError
from tests.analytics.separate_tables import ask, read_apart
from tests.deployment.federation import drive
from tests.generated.disclosure.hospitals import SITES
from tests.generated.disclosure.real_nodes import ask_nodes, make_policy, start_hospitals

GRADES = ["low", "medium", "high"]
VOCABULARIES = {
    "capitals": (("female", "male"), ("female", "male"), ("FEMALE", "MALE")),
    "first in capitals": (("FEMALE", "MALE"), ("Female", "Male"), ("female", "male")),
    "first capitalized": (("Female", "Male"), ("female", "male"), ("female", "male")),
    "whitespace": (("Type I", "Type II"), ("type  i", "type\u00a0ii"), ("TYPE I", "TYPE II")),
    "irregular": (("HbA1c", "Straße"), ("HbA1c", "Straße"), ("HBA1C", "STRASSE")),
    "period": (("neg.", "pos."), ("neg", "pos"), ("NEG", "POS")),
    "truth values": (("no", "yes"), ("Nein", "Ja"), ("NO", "YES")),
    "letters": (("no", "yes"), ("N", "Y"), ("no", "yes")),
    "genotypes": (("AA", "Aa"), ("AA", "AA"), ("aa", "aa")),
}
"""Each site's two spellings of the column ``kind``."""
QUERIES = {
    "frequent": HeavyHitters("kind"),
    "sketch": FrequencySketch("kind", 10, width=64),
    "distinct": DistinctValues(("kind", "died"), size=256),
    "contingency": Contingency("kind", "died"),
    "comparison": GroupComparison("size", "kind"),
    "regression": Regression(("kind",), "size"),
    "survival": Survival("months", (2.0, 4.0), "died", by="kind"),
}


def draw_site(index, words=("a", "b")):
    rng = np.random.default_rng(index)
    codes = rng.integers(0, len(words), 90)
    return pd.DataFrame(
        {
            "kind": np.array(words)[codes],
            "size": (10 + 4 * codes + rng.normal(size=90)).round(2),
            "months": rng.integers(1, 7, 90),
            "died": rng.integers(0, 2, 90),
        }
    )


def draw_sites(vocabularies):
    return {site: draw_site(index, words) for index, (site, words) in enumerate(zip(SITES, vocabularies, strict=True))}


def assert_same_answer(answer, expected):
    assert (answer.rows, answer.names, answer.sentences) == (expected.rows, expected.names, expected.sentences)
    assert answer.accounting == expected.accounting
    np.testing.assert_allclose(answer.values, expected.values, rtol=1e-8)


@pytest.mark.slow(except_for=["capitals-survival", "letters-distinct"])
@pytest.mark.filterwarnings("ignore:.*differ only in case")
@pytest.mark.grid(cover=["spelling", "query"])
@pytest.mark.parametrize(
    ("spelling", "query"),
    [(spelling, query) for spelling in VOCABULARIES for query in QUERIES],
)
def test_separate_tables_give_the_answer_of_tables_that_are_read_together(spelling, query):
    frames = draw_sites(VOCABULARIES[spelling])
    assert_same_answer(ask(QUERIES[query], read_apart(frames)), ask(QUERIES[query], hs.data.load(frames)))


@pytest.mark.filterwarnings("ignore:.*differ only in case")
@pytest.mark.parametrize("spelling", ["first capitalized", "genotypes"])
def test_frequency_table_equals_pandas_without_secure_aggregation(spelling):
    frames = draw_sites(VOCABULARIES[spelling])
    kinds = pd.concat(frames.values()).kind
    expected = (kinds if spelling == "genotypes" else kinds.str.capitalize()).value_counts().to_dict()
    assert ask(HeavyHitters("kind"), read_apart(frames), 1, hs.mean())["count"] == expected


@pytest.mark.slow(except_for=["first in capitals", "letters"])
@pytest.mark.filterwarnings("ignore:.*differ only in case")
@pytest.mark.parametrize("spelling", VOCABULARIES)
def test_listed_values_match_as_in_tables_that_are_read_together(spelling):
    frames = draw_sites(VOCABULARIES[spelling])
    values = ("AA", "Aa", "aa") if spelling == "genotypes" else VOCABULARIES[spelling][0]
    query = HeavyHitters("kind", values=values)
    assert_same_answer(ask(query, read_apart(frames), 1, hs.mean()), ask(query, hs.data.load(frames), 1, hs.mean()))


@pytest.mark.slow
def test_real_nodes_give_the_answers_of_the_simulation_on_untidy_files(tmp_path):
    frames = draw_sites(VOCABULARIES["whitespace"])
    frames["south"] = frames["south"].iloc[:, ::-1].assign(bmi=25)
    frames["west"].loc[:19, "size"] = np.nan
    queries = [HeavyHitters("kind"), Regression(("kind",), "size", reference={"kind": "type ii"})]

    async def scenario():
        async with start_hospitals(tmp_path, frames, make_policy()) as fed:
            return [await ask_nodes(fed, query) for query in queries]

    answers = drive(scenario(), patience=240.0)
    for query, answer in zip(queries, answers, strict=True):
        assert_same_answer(answer, ask(query, hs.data.load(f"csv:{tmp_path}/*.csv"), min_rows=10))
    assert answers[1].rows[1:] == ["kind[T.Type I]"] and answers[1].accounting.rows_used == 250


def order_grades(frames, orders):
    """Return the frames with ``kind`` as an ordered categorical; an order of None leaves it as strings."""
    ordered = dict(frames)
    for site, order in zip(SITES, orders, strict=True):
        if order is not None:
            ordered[site] = frames[site].astype({"kind": pd.CategoricalDtype(order, ordered=True)})
    return ordered


@pytest.mark.slow
@pytest.mark.parametrize(
    "source", ["categorical", "one site", "parts", "codebook of the plan", "codebook of the source"]
)
def test_declared_order_decides_the_levels_and_the_reference(source):
    parts = (["low", "medium"], ["medium", "high"], ["low", "high"])
    frames = draw_sites(parts if source == "parts" else [GRADES] * 3)
    codebook = {"kind": {"categories": GRADES}}
    settings = {"codebook": codebook} if source == "codebook of the plan" else {}

    orders = {"categorical": [GRADES] * 3, "one site": [None, GRADES, None], "parts": parts}
    data = read_apart(order_grades(frames, orders.get(source, [None] * 3)))
    if source == "codebook of the source":
        data = hs.data.load(frames, codebook=codebook)

    pooled = pd.concat(frames.values()).astype({"kind": pd.CategoricalDtype(GRADES, ordered=True)})
    expected = smf.ols("size ~ kind", pooled).fit().params
    answer = ask(Regression(("kind",), "size"), data, **settings)
    assert answer.rows[1:] == expected.index[1:].tolist()
    np.testing.assert_allclose(answer.columns["coefficient"], expected)
    assert ask(GroupComparison("size", "kind"), data, **settings).rows == [f"kind {grade}" for grade in GRADES]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Starting with pandas")
def test_declared_order_decides_the_reference_of_a_cox_model():
    frames = order_grades(draw_sites([GRADES] * 3), [GRADES] * 3)
    pooled = pd.concat(frames.values(), ignore_index=True)
    expected = CoxPHFitter().fit(pooled, "months", "died", formula="kind").params_

    answer = ask(Cox(("kind",), "months", (), "died"), hs.data.load(frames), min_rows=1)
    assert answer.rows == expected.index.tolist() == ["kind[T.medium]", "kind[T.high]"]
    np.testing.assert_allclose(answer.columns["coefficient"], expected, atol=1e-4)


def test_contradicting_orders_are_reported():
    frames = order_grades(draw_sites([GRADES] * 3), [GRADES, GRADES[::-1], GRADES])
    answer = ask(GroupComparison("size", "kind"), read_apart(frames), 1, hs.mean())
    assert answer.rows == [f"kind {grade}" for grade in GRADES]
    assert "order the levels of kind differently" in answer.sentences[0]


@pytest.mark.parametrize("options", [{}, {"target": "died"}])
def test_frames_with_different_columns_can_be_queried_but_not_trained_on(options):
    frames = draw_sites([("a", "b")] * 3)
    frames["west"] = frames["west"].assign(bmi=25.0)
    data = hs.data.load(frames, **options)

    answer = ask(Statistics(("size",)), data, aggregation=hs.mean())
    assert answer["mean"]["size"] == pytest.approx(pd.concat(frames.values())["size"].mean())
    with pytest.raises(DataError, match="bmi"):
        ask(Statistics(("bmi",)), data)
    with pytest.raises(DataError, match="site 'west' does not fit: its table has the column 'bmi'"):
        hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=3), hs.learners.Softmax(), target="died"), data)


@pytest.mark.parametrize("word", ["none", "None", "unknown"])
def test_a_site_that_has_only_a_placeholder_word_can_keep_it(tmp_path, word):
    path = tmp_path / "site.csv"
    path.write_text(f"age,complication\n50,{word}\n60,{word}\n")

    def read(**options):
        with calling_user_code(FOR_QUERY):
            return hs.data.load(path, **options).raw.get_table()["complication"].to_list()

    if word == "unknown":
        with pytest.warns(UserWarning, match="encode=complication"):
            assert read() == [None, None]
    else:  # "none" may be an answer, so it is never taken for a missing value
        assert read() == [word, word]
    assert read(encode="complication") == [word, word]
    assert read(na_values=word) == [None, None]
