"""The search for ranks and quantiles equals SciPy and scikit-learn, and its bounds hold where it merges rows."""

import numpy as np
import pytest
from scipy import stats

from hansa.analytics.ranks import search
from hansa.analytics.ranks.statistics import compute_auc, run_kruskal_wallis_test

SEEDS = range(20)
SHAPES = {
    "continuous": lambda x: x,
    "decimals": lambda x: x.round(1),
    "irrational ties": lambda x: np.log(20 + x.round(1)),
    "float32": lambda x: x.round(1).astype(np.float32).astype(float),
    "huge": lambda x: 1e300 * x.round(),
    "tiny": lambda x: 5e-324 * (3 * x).round(),
    "neighbours": lambda x: 1 + 2.0**-52 * (3 * x).round(),
    "mostly zero": lambda x: np.where(x > 1, x, -0.0),
}


def draw(seed, shape, groups, rows=120):
    rng = np.random.default_rng(seed)
    codes = rng.integers(groups, size=rows)
    return SHAPES[shape](rng.normal(0.4 * codes)), codes


def run_search(values, codes, order, min_rows=1, ranks=()):
    """Return the last histogram, and the number of rounds."""
    state = search.start(columns=1)
    for rounds in range(1, search.MAX_ROUNDS + 1):
        counts = search.count_rows(state, values[:, None], codes, codes.max() + 1, np.ones(len(values)))
        (bins,) = search.read_histograms(state, counts)
        state = search.advance(state, [bins.refine(order, min_rows, bins.locate(np.array(ranks)))])
        if state is None:
            return bins, rounds
    raise AssertionError("the search did not end")


@pytest.mark.slow(except_for=["5-continuous-9", "5-float32-9", "5-mostly zero-9"])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("min_rows", [1, 5])
def test_auc_is_exact_or_within_its_bound(seed, shape, min_rows):
    values, codes = draw(seed, shape, groups=2)
    auc = compute_auc(run_search(values, codes, "between groups", min_rows)[0])

    cases, controls = values[codes == 1], values[codes == 0]
    exact = stats.mannwhitneyu(cases, controls).statistic / len(cases) / len(controls)
    assert abs(auc.value - exact) <= auc.max_error + 1e-12
    assert auc.max_error <= (0.0 if min_rows == 1 else 0.05)


@pytest.mark.slow(except_for=["5-decimals-9", "5-float32-9", "5-mostly zero-9"])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("min_rows", [1, 5])
def test_kruskal_wallis_is_exact_or_within_its_bounds(seed, shape, min_rows):
    values, codes = draw(seed, shape, groups=3)
    test = run_kruskal_wallis_test(run_search(values, codes, "all", min_rows)[0])

    exact = stats.kruskal(*(values[codes == group] for group in range(3))).pvalue
    assert test.lowest * (1 - 1e-9) <= exact <= test.highest * (1 + 1e-9)
    assert min_rows > 1 or test.lowest == test.p_value == test.highest


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(("order", "min_rows"), [("none", 1), ("all", 5)])
def test_order_statistics_are_exact(shape, order, min_rows):
    values, codes = draw(0, shape, groups=2)
    ranks = np.array([1, 30, 31, 120])
    bins, _ = run_search(values, codes, order, min_rows, ranks)
    assert bins.get_values(bins.locate(ranks)).tolist() == np.sort(values)[ranks - 1].tolist()


def test_round_numbers_take_few_rounds():
    _, rounds = run_search(*draw(0, "decimals", groups=2, rows=1000), "all")
    assert rounds <= 4


def test_suppression_does_not_locate_single_values():
    values, codes = draw(0, "continuous", groups=2)
    bins, _ = run_search(values, codes, "between groups", min_rows=5)
    assert not bins.rows[bins.is_point].any()

    # The parties see the edges, so these must not depend on the groups.
    assert np.array_equal(bins.edges, run_search(values, np.sort(codes), "between groups", min_rows=5)[0].edges)


@pytest.mark.slow
def test_many_rows_need_a_bounded_number_of_bins():
    values, codes = draw(0, "continuous", groups=2, rows=300_000)
    bins, _ = run_search(values, codes, "between groups")

    cases, controls = values[codes == 1], values[codes == 0]
    exact = stats.mannwhitneyu(cases, controls).statistic / len(cases) / len(controls)
    assert compute_auc(bins).value == pytest.approx(exact, abs=1e-6)
    assert len(bins.edges) < 100_000
