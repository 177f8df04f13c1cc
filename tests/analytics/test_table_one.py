"""Table 1 equals pandas and SciPy on the pooled rows."""

import itertools
import re

import numpy as np
import pytest
from scipy import stats

from hansa.analytics import TableOne
from hansa.errors import ConfigError, HansaError
from tests.analytics.node_settings import PER_SITE_OUTPUT
from tests.analytics.simulation import ask

pd = pytest.importorskip("pandas")

SEEDS = range(12)
CONTINUOUS = ("age", "chol", "dose")
CATEGORICAL = ("pain", "smoker", "grade")


def make_rows(seed=0, rows=200):
    """Return a cohort in which the hospital c has no cholesterol, no smoking status and no typical pain."""
    rng = np.random.default_rng(seed)
    hospital = rng.choice(["a", "b", "c"], rows)
    ill = rng.integers(2, size=rows)
    pain = rng.choice(["none", "atypical", "typical"], rows)
    return pd.DataFrame(
        {
            "hospital": hospital,
            "ill": ill,
            "age": rng.normal(55 + 4 * ill, 9).round(),
            "chol": np.where((hospital == "c") | (rng.random(rows) < 0.2), np.nan, rng.normal(6, 1, rows).round(1)),
            "dose": rng.lognormal(0.3 * ill) - 1,
            "pain": np.where((hospital == "c") & (pain == "typical"), "none", pain),
            "smoker": np.where(hospital == "c", None, rng.choice(["no", "yes"], rows)),
            "grade": rng.integers(1, 4, rows) + ill,
        }
    )


def describe(rows):
    """Return one column of the table."""
    lines = {"rows": len(rows)}
    for name in CONTINUOUS:
        lines |= {
            f"{name} missing": rows[name].isna().sum(),
            f"{name} mean": rows[name].mean(),
            f"{name} sd": rows[name].std(),
        }
        lines |= {f"{name} q{level}": rows[name].quantile(level / 100) for level in (25, 50, 75)}
    for name in CATEGORICAL:
        lines[f"{name} missing"] = rows[name].isna().sum()
        counts = rows[name].value_counts(sort=False)
        for level, count in counts.items():
            lines |= {f"{name}={level} n": count, f"{name}={level} %": (100 * counts / counts.sum())[level]}
    return lines


def compare(rows, by):
    """Return each variable's p-value, Kruskal-Wallis p-value and standardized difference."""
    tests = {}
    for name in CONTINUOUS:
        samples = [values.dropna() for _, values in rows.groupby(by)[name] if values.notna().any()]
        means = stats.ttest_ind(*samples, equal_var=False) if len(samples) == 2 else stats.f_oneway(*samples)
        differences = [
            (b.mean() - a.mean()) / np.sqrt((a.var() + b.var()) / 2) for a, b in itertools.combinations(samples, 2)
        ]
        smd = differences[0] if len(samples) == 2 else np.abs(differences).mean()
        tests[name] = [means.pvalue, stats.kruskal(*samples).pvalue, smd]

    for name in CATEGORICAL:
        counts = pd.crosstab(rows[by], rows[name])
        shares = counts.div(counts.sum(axis=1), axis=0).to_numpy()[:, 1:]
        differences = []
        for a, b in itertools.combinations(shares, 2):
            covariance = (np.diag(a) - np.outer(a, a) + np.diag(b) - np.outer(b, b)) / 2
            differences.append(np.sqrt((a - b) @ np.linalg.solve(covariance, a - b)))
        tests[name] = [stats.chi2_contingency(counts, correction=False).pvalue, np.nan, np.mean(differences)]
    return tests


def assert_equals_pandas(answer, rows, by):
    rows = rows.astype(dict.fromkeys(CATEGORICAL, "category")).assign(site=rows.hospital)
    groups = {} if by is None else {f"{by}={key}": group for key, group in rows.groupby(by)}
    expected = pd.DataFrame({label: describe(group) for label, group in {"all": rows, **groups}.items()})

    assert (answer.kind, answer.rows, answer.names) == ("table_one", list(expected.index), list(expected.columns))
    np.testing.assert_allclose(answer.values, expected.to_numpy(float).T, rtol=1e-9)
    if by is not None:
        np.testing.assert_allclose(
            np.transpose(answer.tables["tests"].values), list(compare(rows, by).values()), rtol=1e-7
        )


def make_query(by, **settings):
    return TableOne((*CONTINUOUS, "pain", "smoker"), by, categorical=("grade",), **settings)


@pytest.mark.slow(except_for=["False-None-9"])
@pytest.mark.grid(cover=["seed", "by, secure"])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("by", [None, "ill", "site"])
@pytest.mark.parametrize("secure", [False, True])
def test_table_equals_pandas(seed, by, secure):
    rows = make_rows(seed)
    node = PER_SITE_OUTPUT if by == "site" else None
    assert_equals_pandas(ask(make_query(by), rows, secure=secure, node=node), rows, by)


@pytest.mark.slow
@pytest.mark.parametrize("from_plan", [False, True])
def test_weights_count_as_repeated_rows(from_plan):
    rows = make_rows().assign(copies=np.arange(200) % 4)
    if from_plan:
        answer = ask(make_query("ill", weights="copies"), rows, secure=True)
    else:
        answer = ask(make_query("ill"), rows, weight="copies")

    assert_equals_pandas(answer, rows.loc[rows.index.repeat(rows.copies)].reset_index(drop=True), "ill")
    assert "Weights count as frequencies, also in the tests." in answer.sentences


@pytest.mark.slow
def test_nodes_leave_a_table_of_large_cells_exact_but_for_the_rank_test():
    rows = make_rows(rows=600).assign(grade=np.arange(600) % 3)
    answer = ask(make_query("ill"), rows, at_nodes=True)
    exact = ask(make_query("ill"), rows)
    np.testing.assert_allclose(answer.values, exact.values, rtol=1e-9)

    tests = answer.tables["tests"]
    assert tests["p_value"] == pytest.approx(exact.tables["tests"]["p_value"])
    for name, remark in zip(CONTINUOUS, tests.sentences, strict=True):
        lowest, highest = map(float, re.search(r"between (\S+) and (\S+)\.$", remark).groups())
        assert lowest <= exact.tables["tests"]["p_kruskal"][name] <= highest


def test_formatted_table_has_the_cells_of_a_paper():
    rows = pd.DataFrame(
        {
            "hospital": ["a", "b"] * 4,
            "arm": ["drug"] * 4 + ["placebo"] * 4,
            "age": [50, 54, 58, 70, 41, 42, 47, np.nan],
            "level": [0.011, 0.012, 0.015, 0.018] + [np.nan] * 4,
            "consent": ["true", "true", "true", "false"] * 2,
            "visit": pd.to_datetime(["2024-01-01", "2024-01-05"] * 4),
        }
    )
    formatted = ask(TableOne(("age", "level", "consent", "visit"), by="arm"), rows).tables["formatted"]
    lines = dict(zip(formatted.rows, zip(*map(formatted.get_texts, formatted.names), strict=True), strict=True))

    assert formatted.names == ["all", "arm=drug", "arm=placebo", "p_value", "smd"]
    assert lines["age, mean (SD)"][:3] == ("51.7 (10.1)", "58.0 (8.6)", "43.3 (3.2)")
    assert lines["age, median [Q1, Q3]"][1:4] == ("56.0 [53.0, 61.0]", "42.0 [41.5, 44.5]", "0.034")
    assert lines["age, missing"][:3] == ("1", "0", "1")
    assert lines["level, mean (SD)"][1:] == ("0.0140 (0.0032)", "–", "–", "–")
    assert lines["consent=false, n (%)"] == ("2 (25.0)", "1 (25.0)", "1 (25.0)", "1.000", "0.00")
    assert lines["visit, median [Q1, Q3]"][0] == "2024-01-03 [2024-01-01, 2024-01-05]"


def test_listed_levels_and_groups_set_the_order_and_account_for_the_rest():
    rows = make_rows(rows=100)
    answer = ask(TableOne(("pain",), "grade", levels={"pain": ("typical", "none")}, groups=(3, 2, 9)), rows)

    included = rows[rows.grade.isin((2, 3))]
    assert answer.names == ["all", "grade=3", "grade=2"]
    assert answer.rows[2::2] == ["pain=typical n", "pain=none n"]
    assert answer["all"]["pain missing"] == (included.pain == "atypical").sum()
    assert answer["all"]["rows"] == answer.accounting.rows_used == len(included)
    assert re.search("grade=9 has no.*other than the listed levels count as missing", " ".join(answer.sentences))


def test_visible_local_counts_are_rejected():
    with pytest.raises(HansaError, match="secure_sum"):
        ask(make_query("ill"), make_rows(rows=40), min_rows=5)


@pytest.mark.parametrize("settings", [{"by": "age"}, {"groups": (0, 1)}, {"levels": {"sex": ("f", "m")}}])
def test_invalid_settings_are_rejected(settings):
    with pytest.raises(ConfigError, match=next(iter(settings))):
        TableOne(("age",), **settings)
