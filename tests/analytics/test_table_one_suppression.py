"""A reader of a Table 1 cannot recompute a suppressed number.

The reader turns everything that the answer shows into linear constraints on the counts, and asks an integer program whether
each suppressed count could have another value.
"""

import numpy as np
import pytest
from msgspec.structs import replace
from scipy import optimize, stats

from hansa.analytics import TableOne
from tests.analytics.simulation import ask
from tests.generated.disclosure.hospitals import POLICY, change_rules

pd = pytest.importorskip("pandas")

pytestmark = pytest.mark.slow

LEVELS = {"stage": ("i", "ii", "iii", "iv"), "late": ("no", "yes"), "sex": ("f", "m")}
CATEGORIES = {name: (*levels, "missing") for name, levels in LEVELS.items()} | {"bmi": ("present", "missing")}
GROUPS = ("a", "b", "c", "d")


def draw_rows(seed):
    """Return rows with small and empty cells. ``late`` merges levels of ``stage``, and ``bmi`` may be missing with ``sex``."""
    rng = np.random.default_rng(seed)
    groups = []
    missing_rate = rng.choice([0.0, 0.02, 0.15])
    for arm in GROUPS[: rng.integers(2, 5)]:
        size = rng.integers(30, 150)
        stage = rng.choice(LEVELS["stage"], size, p=rng.dirichlet([4, 4, 2, rng.choice([0.2, 2])]))
        lacks_sex = rng.random(size) < missing_rate
        lacks_bmi = lacks_sex if seed % 2 else rng.random(size) < rng.choice([0.0, 0.03, 0.2, float(arm != "a")])
        columns = {
            "hospital": rng.choice(["north", "south", "west"], size),
            "arm": arm,
            "stage": stage,
            "late": np.where(np.isin(stage, ("ii", "iv")), "yes", "no"),
            "sex": np.where(lacks_sex, None, rng.choice(LEVELS["sex"], size, p=rng.dirichlet([4, 4]))),
            "bmi": np.where(lacks_bmi, np.nan, rng.integers(18, 40, size)),
        }
        groups.append(pd.DataFrame(columns))
    return pd.concat(groups, ignore_index=True)


class Reader:
    """The constraints that an answer puts on the count of each (variable, category, group)."""

    def __init__(self, answer, shares_missing_rows):
        self.answer = answer
        self.groups = answer.names[1:]
        self.cells = [
            (name, category, group) for name in CATEGORIES for category in CATEGORIES[name] for group in self.groups
        ]
        self.equations = []
        for column in answer.names:
            self._read_column(column)

        for column in self.groups:
            self._know(self.select("late", ["yes"], column) - self.select("stage", ["ii", "iv"], column), 0)
            self._know(self.select("late", ["missing"], column) - self.select("stage", ["missing"], column), 0)
            if shares_missing_rows:
                self._know(self.select("sex", ["missing"], column) - self.select("bmi", ["missing"], column), 0)

    def select(self, name, categories, column):
        """Return the coefficients of a sum of cells."""
        return np.array([v == name and c in categories and column in ("all", g) for v, c, g in self.cells], float)

    def get_shown(self, name, category, column):
        return self.answer[column][f"{name} missing" if category == "missing" else f"{name}={category} n"]

    def _know(self, coefficients, value):
        if not np.isnan(value):
            self.equations.append((coefficients, value))

    def _read_column(self, column):
        for label, count in self.answer[column].items():
            if " or " in label and label.endswith(" n"):
                name, merged = label.removesuffix(" n").split("=")
                self._know(self.select(name, merged.split(" or "), column), count)

        for name, categories in CATEGORIES.items():
            self._know(self.select(name, categories, column), self.answer[column]["rows"])
            self._know(self.select(name, ["missing"], column), self.get_shown(name, "missing", column))

        for name, levels in LEVELS.items():
            for level in levels:
                count = self.get_shown(name, level, column)
                percentage = self.answer[column][f"{name}={level} %"]
                self._know(self.select(name, [level], column), count)
                assert np.isnan(percentage) or not np.isnan(count)
                if percentage > 0:
                    self._know(self.select(name, levels, column), round(100 * count / percentage))

    def find_range(self, coefficients):
        """Return the smallest and the largest value of a sum of cells."""
        matrix, values = map(np.array, zip(*self.equations, strict=True))
        constraints = optimize.LinearConstraint(matrix, values, values)
        lowest, highest = (
            optimize.milp(sign * coefficients, constraints=constraints, integrality=1) for sign in (1, -1)
        )
        return round(lowest.fun), -round(highest.fun)


def count_rows(rows, name, category, column):
    values = rows[name] if column == "all" else rows[name]["arm=" + rows.arm == column]
    return (values.isna() if category == "missing" else values == category).sum()


def list_leaks(rows, answer, min_rows, shares_missing_rows):
    """Return the suppressed counts that the reader recovers, and check that every small one is suppressed."""
    reader = Reader(answer, shares_missing_rows)
    leaks = []
    for name, categories in CATEGORIES.items():
        for category in set(categories) - {"present"}:
            for column in answer.names:
                count = count_rows(rows, name, category, column)
                shown = reader.get_shown(name, category, column)
                if not np.isnan(shown):
                    assert shown == count and not 0 < count < min_rows
                    continue

                lowest, highest = reader.find_range(reader.select(name, [category], column))
                candidates = range(lowest, highest + 1)

                # A variable that gives way to a finer one is suppressed whole, even where that one shows the same rows.
                gives_way = name == "late" or (name == "bmi" and shares_missing_rows)
                if len(candidates) < 2 and (not gives_way or 0 < count < min_rows):
                    leaks.append((name, category, column))
    return leaks


def assert_tests_follow_from_shown_counts(answer):
    """Any other test would be one more equation."""
    for name in LEVELS:
        shown = answer.to_pandas().filter(regex=f"^{name}=.* n$", axis=0).dropna().to_numpy()[:, 1:]
        p_value = answer.tables["tests"]["p_value"][name]
        if not shown.size:  # the variable's counts are rounded or suppressed, so its test must be too
            assert np.isnan(p_value) or answer.tables["tests"].get_texts("p_value")[list(LEVELS).index(name)][0] == "~"
        elif not np.isnan(p_value):
            assert p_value == pytest.approx(stats.chi2_contingency(shown[shown.any(axis=1)], correction=False).pvalue)


def drop_rounded(answer):
    """Return the answer without its rounded numbers, which give the reader no equation."""
    is_rounded = [[text.startswith("~") for text in answer.get_texts(name)] for name in answer.names]
    return replace(answer, values=np.where(is_rounded, np.nan, answer.values).tolist(), texts={})


def find_leaks(seed, at_nodes):
    rows = draw_rows(seed)
    query = TableOne((*LEVELS, "bmi"), "arm", levels=LEVELS, groups=tuple(rows.arm.unique()))
    min_rows = 10 if at_nodes else 5
    answer = ask(query, rows, secure=True, min_rows=min_rows, at_nodes=at_nodes)
    answer = drop_rounded(answer)
    leaks = list_leaks(rows, answer, min_rows, shares_missing_rows=seed % 2)
    if not leaks:
        assert_tests_follow_from_shown_counts(answer)
    return leaks


@pytest.mark.grid(cover=["seed"], keep=["True-44", "False-85", "True-85", "False-142", "True-142"])
@pytest.mark.parametrize("seed", [*range(60), 85, 142])
@pytest.mark.parametrize("at_nodes", [False, True])
def test_no_suppressed_count_can_be_recomputed(seed, at_nodes):
    assert find_leaks(seed, at_nodes) == []


@pytest.mark.parametrize(
    ("defence", "replacement"),
    [
        ("suppression.add_complementary_cells", lambda _, hidden, *__: hidden),
        ("suppression._suppress_linked_variables", lambda *_, **__: None),
    ],
    ids=["complements", "linked variables"],
)
def test_the_reader_succeeds_without_a_defence(defence, replacement, monkeypatch):
    monkeypatch.setattr(f"hansa.analytics.table_one.{defence}", replacement)
    assert any(find_leaks(seed, at_nodes=False) for seed in range(20))


def test_a_nearly_constant_group_takes_another_with_it():
    rng = np.random.default_rng(0)
    arm = np.repeat(["a", "b", "c"], [40, 50, 60])
    flag = np.where(arm == "c", np.arange(150) == 149, rng.integers(2, size=150))
    rows = pd.DataFrame({"hospital": ["north", "south", "west"] * 50, "arm": arm, "flag": flag})
    answer = ask(TableOne(("flag",), "arm"), rows, secure=True, min_rows=5)

    # The total less the visible group would otherwise count the one row.
    for line in ("flag mean", "flag sd", "flag q50"):
        assert [np.isnan(answer[column][line]) for column in answer.names] == [False, True, False, True]
    assert np.isnan(answer.tables["tests"].values).all()
    assert answer.tables["formatted"].get_texts("arm=c") == ["60", "*", "*"]


def make_trial():
    rng = np.random.default_rng(0)
    columns = {"bmi": rng.normal(27, 4, 300), "grade": rng.choice([1.0, 2.0, 3.0], 300, p=[0.2, 0.5, 0.3])}
    return pd.DataFrame({"hospital": ["north", "south", "west"] * 100, "arm": ["a", "b"] * 150, **columns})


def test_one_missing_value_costs_its_line_and_the_last_digits():
    rows = make_trial()
    rows.loc[0, ["bmi", "grade"]] = np.nan
    query = TableOne(("bmi",), "arm", categorical=("grade",))
    answer, exact = ask(query, rows, at_nodes=True), ask(query, rows)

    for column in answer.names:
        assert np.isnan([answer[column]["bmi missing"], answer[column]["grade missing"]]).all()
        assert answer[column]["bmi mean"] == pytest.approx(exact[column]["bmi mean"], abs=0.05)
        assert answer[column]["grade=2 n"] == (exact[column]["grade=2 n"] + 5) // 10 * 10
    assert answer.tables["tests"]["p_value"] == pytest.approx(exact.tables["tests"]["p_value"], abs=0.05)


def make_outcomes(relapses):
    """Return a trial whose outcome is missing for the lost patients. Their line is merged with the few who withdrew."""
    rows = []
    for arm, lost, withdrew in (("a", 8, 4), ("b", 11, 2)):
        rows += [(arm, "completed", "yes")] * relapses + [(arm, "completed", "no")] * 300 + [(arm, "died", "yes")] * 42
        rows += [(arm, "lost", None)] * lost + [(arm, "withdrew", "no")] * withdrew
    trial = pd.DataFrame(rows, columns=["arm", "status", "failure"])
    return trial.assign(hospital=np.resize(["north", "south", "west"], len(trial)))


@pytest.mark.parametrize("relapses", [0, 70])
def test_lost_patients_cost_an_outcome_only_its_missing_line_and_last_digit(relapses):
    query = TableOne(("status", "failure"), "arm")
    rows = make_outcomes(relapses)
    column = ask(query, rows, at_nodes=True)["arm=a"]
    earlier = ask(query, rows, at_nodes=True, policy=change_rules(POLICY, check_implied_counts=True))["arm=a"]

    assert np.isnan([column["failure missing"], column["status=lost n"]]).all()
    assert (column["failure=yes n"], column["failure=no n"]) == (relapses + 40, 300)
    assert np.isnan([earlier["failure=yes n"], earlier["failure=no n"]]).all()


def test_variable_that_merges_suppressed_levels_is_not_merely_rounded():
    rows = make_outcomes(0)
    rows["failure"] = rows.failure.fillna("yes")
    assert np.isnan(ask(TableOne(("status", "failure"), "arm"), rows, at_nodes=True)["arm=a"]["failure=yes n"])


def test_weight_of_one_row_with_a_missing_value_stays_hidden():
    rows = make_trial().assign(iptw=np.linspace(1.234, 2, 300))
    rows.loc[0, ["bmi", "grade"]] = np.nan
    column = ask(TableOne(("bmi",), "arm", categorical=("grade",)), rows, at_nodes=True, weight="iptw")["arm=a"]

    assert np.isnan([column["bmi missing"], column["grade missing"]]).all()
    assert abs(column["rows"] - sum(column[f"grade={grade} n"] for grade in (1, 2, 3)) - 1.234) > 0.01


@pytest.mark.parametrize(
    ("with_grade_4", "partner", "label"), [([1], 1, "1 or other"), ([1, *range(2, 26, 2)], 3, "3 or 4")]
)
def test_rare_level_or_small_cell_is_merged(with_grade_4, partner, label):
    rows = make_trial()
    rows.loc[with_grade_4, "grade"] = 4
    rows.loc[280:, "grade"] = np.nan
    answer = ask(TableOne((), "arm", categorical=("grade",)), rows, at_nodes=True)

    expected = pd.crosstab(rows.grade.replace(4, partner), rows.arm)
    assert answer["arm=b"][f"grade={label} n"] == expected.loc[partner, "b"]
    assert answer["all"]["grade missing"] == 20
    assert answer.tables["tests"]["p_value"]["grade"] == pytest.approx(stats.chi2_contingency(expected).pvalue)
    assert "*" not in str(answer.tables["formatted"]) and "Levels of grade" in str(answer)


@pytest.mark.parametrize("categorical", [("grade",), ("grade", "high")])
def test_related_variable_is_rounded_and_leaves_the_others_exact(categorical):
    rows = make_trial()
    rows["high"] = 1 * (rows.grade > 1)
    rows.loc[:1, ["grade", "high"]] = 1
    query = TableOne(("high", "bmi"), "arm", categorical=categorical)
    answer = ask(query, rows, at_nodes=True)
    table, exact = answer.to_pandas(), ask(query, rows).to_pandas()

    is_of_flag = table.index.str.startswith("high")
    np.testing.assert_allclose(table[~is_of_flag], exact[~is_of_flag])
    assert answer.tables["formatted"].get_texts("arm=a")[1].startswith("~")
    assert np.isnan(answer.tables["tests"]["p_value"]["high"])
