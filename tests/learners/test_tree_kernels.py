"""The NumPy and the compiled steps of tree growing, against their textbook versions and against each other."""

import os
import subprocess
import sys
import time
from dataclasses import replace
from functools import partial
from itertools import product

import numpy as np
import pytest

import hansa as hs
from hansa.core.disclosure.microaggregation import microaggregate, select_first_rows
from hansa.core.tensor import Tensor
from hansa.horizontal.gbdt import compact
from hansa.horizontal.gbdt.site_checks import SiteChecks
from hansa.learners import GradientBoosting
from hansa.learners.boosting import kernels, numpy_kernels
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.bundles import BundledCodes
from hansa.learners.boosting.grower import LeafRows, Limits, build_histograms, find_best_split, route_rows

BINS = 7


def choose_kernels(monkeypatch, is_compiled):
    """Use one implementation for every call, even while a test in another process holds a kernel's lock."""

    def choose(name, *_):
        if not is_compiled:
            return None

        from hansa.learners.boosting import compiled_kernels

        while (kernel := getattr(compiled_kernels, name).load()) is None:
            time.sleep(0.05)
        return kernel

    monkeypatch.setattr(kernels, "_choose_compiled", choose)


@pytest.fixture(params=["numpy", "compiled"])
def each_implementation(request, monkeypatch):
    choose_kernels(monkeypatch, request.param == "compiled")


@pytest.fixture
def assert_same_bits(monkeypatch):
    def check(compute):
        results = []
        for is_compiled in (False, True):
            choose_kernels(monkeypatch, is_compiled)
            results.append(np.array(compute(), np.float64))
        np.testing.assert_array_equal(*results)
        np.testing.assert_array_equal(*(np.signbit(result[~np.isnan(result)]) for result in results))

    return check


def draw_rows(seed, size):
    """Return bin indices with empty bins and a repeated feature, integer gradients, and the rows of four leaves."""
    rng = np.random.default_rng(seed)
    codes = np.stack([rng.choice(rng.integers(BINS, size=8), size) for _ in range(3)]).astype(np.uint8)
    grad_hess = rng.integers([-9, 0], 9, (size, 2)).astype(float)
    row_leaves = rng.choice(5, size, p=[0.5, 0.3, 0.03, 0, 0.17])
    return codes[[0, 1, 2, 0]], grad_hess, [np.flatnonzero(row_leaves == leaf) for leaf in range(4)]


def sum_rows(grad_hess):
    return np.append(grad_hess.sum(axis=0), len(grad_hess))


def textbook_histogram(codes, grad_hess):
    return np.array([[sum_rows(grad_hess[column == code]) for code in range(BINS)] for column in codes])


@pytest.mark.slow(except_for=["numpy-10000", "numpy-0", "numpy-1"])
@pytest.mark.parametrize("size", [0, 1, 10_000])
@pytest.mark.usefixtures("each_implementation")
def test_histograms(size):
    codes, grad_hess, leaves = draw_rows(0, size)
    expected = [textbook_histogram(codes[:, rows], grad_hess[rows]) for rows in leaves]
    np.testing.assert_array_equal(build_histograms(codes, leaves, grad_hess, BINS), expected)

    with pytest.raises(IndexError):
        build_histograms(codes, [np.array([size])], grad_hess, BINS)


@pytest.mark.slow(except_for=["numpy"])
@pytest.mark.usefixtures("each_implementation")
def test_codes_beyond_the_bins_count_as_missing():
    codes, grad_hess, leaves = draw_rows(0, 100)
    beyond = np.where(codes == BINS - 1, np.arange(100, dtype=np.uint8) + 156, codes)
    assert beyond.max() > BINS
    np.testing.assert_array_equal(*(build_histograms(each, leaves, grad_hess, BINS) for each in (beyond, codes)))


@pytest.mark.slow(except_for=["numpy-7", "numpy-3", "numpy-256", "numpy-64"])
@pytest.mark.usefixtures("each_implementation")
@pytest.mark.parametrize("bins", [3, 7, 64, 256])
def test_bundles_change_no_histogram(bins):
    rng = np.random.default_rng(bins)
    levels = rng.permutation([1, 1, *[2] * 11, 3, 3, 5, 16, bins, bins])
    codes = np.array([rng.choice(rng.permutation(bins)[:count], 5000) for count in levels], np.uint8)
    grad_hess = rng.integers([-(2**30), 0], 2**30, (5000, 2)).astype(float)
    leaves = [rng.permutation(5000)[:size] for size in (4000, 0, 3)]

    bundled = BundledCodes.of(codes, bins)
    assert len(bundled.codes) < len(codes)
    expected = build_histograms(codes, leaves, grad_hess, bins)
    assert build_histograms(bundled, leaves, grad_hess, bins).tobytes() == expected.tobytes()


@pytest.mark.slow(except_for=["numpy-254", "numpy-1"])
@pytest.mark.usefixtures("each_implementation")
@pytest.mark.parametrize("n_edges", [0, 1, 15, 16, 17, 62, 254])
def test_binning(n_edges):
    rng = np.random.default_rng(n_edges)
    special = [-np.inf, -0.0, 0.0, 5e-324, np.inf]
    edges = np.sort(rng.choice([*special, *rng.normal(size=n_edges)], n_edges))  # some are repeated
    values = np.concatenate([special, edges, np.nextafter(edges, np.inf), rng.normal(size=99), [np.nan]])

    expected = (edges < values[:, None]).sum(axis=1)
    expected[-1] = 255
    np.testing.assert_array_equal(Bins(256, (edges,)).codes(values[:, None])[0], expected)


@pytest.mark.slow(except_for=["numpy"])
@pytest.mark.usefixtures("each_implementation")
def test_selecting_the_rows_of_leaves():
    rows, slots = kernels.select_rows(np.int32([2, 0, -1, 1, 2, 1]), np.int32([1, -1, 0, -1]))
    assert (rows.tolist(), slots.tolist()) == ([0, 1, 4], [0, 1, 0])


@pytest.mark.slow(except_for=["numpy"])
@pytest.mark.usefixtures("each_implementation")
def test_routing_goes_on_only_from_a_tree_that_has_grown():
    x, y = draw_table(2)
    bins = Bins.of(x, 16)
    codes = bins.codes(x)
    trees = []
    for depth in (1, 2, 4):
        trees += GradientBoosting(rounds=3, max_depth=depth, learning_rate=1).train(x, y, bins=bins).trees
    trees.append(replace(trees[0], left=~trees[0].left))

    for earlier, tree in product(trees, repeat=2):
        actual = route_rows(tree, codes, earlier=(earlier, route_rows(earlier, codes)))
        np.testing.assert_array_equal(actual, tree.leaves(codes))


@pytest.mark.slow(except_for=["numpy-2-inf", "numpy-2-0.25"])
@pytest.mark.parametrize("max_step", [np.inf, 0.25])
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.usefixtures("each_implementation")
def test_best_split(seed, max_step):
    codes, grad_hess, _ = draw_rows(seed, 60)
    allowed = np.arange(4) != seed

    def score(rows):
        gradient, hessian, _ = sum_rows(rows)
        value = np.clip(-gradient / (hessian + 1), -max_step, max_step)
        return -gradient * value - (hessian + 1) * value**2 / 2

    candidates = []
    for column, missing_goes_left, cut in product(np.flatnonzero(allowed), (False, True), range(BINS - 1)):
        directions = np.append(np.arange(BINS - 1) <= cut, missing_goes_left)
        left, right = grad_hess[directions[codes[column]]], grad_hess[~directions[codes[column]]]
        if min(len(left), len(right)) >= 12:
            gain = score(left) + score(right) - score(grad_hess)
            candidates.append((gain, column, directions.tolist(), sum_rows(left).tolist()))
    gain, *expected = max(candidates, key=lambda candidate: candidate[0])

    limits = Limits(1, None, 12, -1.0, 1.0, max_step)
    histogram = textbook_histogram(codes, grad_hess)
    split = find_best_split(0, histogram, sum_rows(grad_hess), limits, np.zeros(4, bool), allowed)
    assert [split.column, split.left.tolist(), split.sums.tolist()] == expected
    assert split.gain == pytest.approx(gain)


@pytest.mark.slow(except_for=["numpy"])
@pytest.mark.usefixtures("each_implementation")
def test_routing():
    x = np.random.default_rng(0).normal(size=(9000, 3))
    y = x.sum(axis=1) > 0
    x[::5, 1] = np.nan
    model = GradientBoosting(rounds=1, max_leaves=20, max_depth=9).train(x, y)
    codes = model.bins.codes(x)
    np.testing.assert_array_equal(codes[0], np.searchsorted(model.bins.edges[0], x[:, 0]))

    def walk(tree, row):
        node = 0
        while tree.column[node] >= 0:
            node = tree.child[node] + (0 if tree.left[node, row[tree.column[node]]] else 1)
        return node

    expected = [walk(model.trees[0], row) for row in codes.T]
    np.testing.assert_array_equal(route_rows(model.trees[0], codes), expected)
    np.testing.assert_array_equal(model.trees[0].leaves(codes), expected)

    with pytest.raises(IndexError):
        route_rows(model.trees[0], codes[:2])


@pytest.mark.parametrize("has_persons", [False, True])
@pytest.mark.parametrize("seed", range(8))
def test_merging_bins_equals_microaggregating_rows(seed, has_persons):
    codes, grad_hess, leaves = draw_rows(seed, 90)
    persons = np.random.default_rng(seed).integers(25, size=90) if has_persons else None
    checks = SiteChecks(5, is_local=True)
    actual = checks.build_histograms(
        codes, LeafRows.of(leaves), grad_hess, BINS, persons, checks.select_counted(persons, 10)
    )

    for histogram, rows in zip(actual, leaves, strict=True):
        is_first = select_first_rows(persons[rows] if has_persons else None, len(rows))
        if is_first.sum() < 5:
            assert not histogram.any()
            continue

        coarse = np.array([microaggregate(column[rows], is_first, 5) for column in codes])
        is_counted = select_first_rows(persons, 90, limit=2)[rows]
        expected = textbook_histogram(coarse, grad_hess[rows])
        expected[..., 2] = textbook_histogram(coarse[:, is_counted], grad_hess[rows][is_counted])[..., 2]
        np.testing.assert_array_equal(histogram, expected)


@pytest.mark.slow(except_for=["numpy-1073741824-2", "numpy-1-2"])
@pytest.mark.parametrize(("scale", "integers_per_bin"), [(1, 2), (2**30, 2), (2**40, 3)])
@pytest.mark.usefixtures("each_implementation")
def test_compact_answers_add_up_to_the_pooled_histogram(scale, integers_per_bin):
    codes, grad_hess, leaves = draw_rows(0, 100)
    sites = build_histograms(codes, leaves, grad_hess * scale, BINS)
    pooled = sites.sum(axis=0, keepdims=True)
    cells = compact.list_cells(Tensor(np.packbits(pooled[0, :, :-1, 2] > 0, axis=1)), BINS)
    radix = compact.choose_radix(pooled, 1.0)

    total = compact.compress(sites, cells, radix).sum(axis=0, keepdims=True)
    units = np.array([0.5, 0.25, 1.0])
    assert total.shape[-1] == integers_per_bin
    np.testing.assert_array_equal(compact.expand(total, cells, radix, units, (4, BINS)), pooled * units)


@pytest.mark.slow
@pytest.mark.parametrize("values_per_pass", [1, 1 << 15])
@pytest.mark.parametrize("seed", range(6))
def test_both_implementations_round_alike(seed, values_per_pass, assert_same_bits, monkeypatch):
    """The terms are not quantized here, so a sum in another order would differ."""
    monkeypatch.setattr(numpy_kernels, "_VALUES_PER_PASS", values_per_pass)
    rng = np.random.default_rng(seed)
    columns, bins = rng.integers(1, 12), [3, 40, 256][seed % 3]
    codes = rng.integers(rng.integers(1, 257, (columns, 1)), size=(columns, 5000)).astype(np.uint8)
    grad_hess = rng.normal(size=(5000, 2)) * 10.0 ** rng.integers(-8, 8, (5000, 1))
    leaves = [rng.permutation(5000)[:size] for size in (4500, 0, 30)]
    assert_same_bits(lambda: build_histograms(codes, leaves, grad_hess, bins))

    histograms = build_histograms(codes, leaves, grad_hess, bins)
    cells = compact.list_cells(Tensor(np.packbits(rng.random((columns, bins - 1)) < 0.7, axis=1)), bins)
    for radix in (None, Tensor(np.array([5001.0]))):
        assert_same_bits(partial(compact.compress, histograms, cells, radix))
        sums = compact.compress(histograms, cells, radix)
        assert_same_bits(partial(compact.expand, sums, cells, radix, rng.random(3), (columns, bins)))


@pytest.mark.slow
def test_both_implementations_round_alike_beyond_one_chunk_of_rows(assert_same_bits):
    rng = np.random.default_rng(0)
    codes = rng.integers(BINS, size=(5, 300_000), dtype=np.uint8)
    leaves = np.split(rng.permutation(300_000), [10, 10, 200_000, 299_990])
    assert_same_bits(partial(build_histograms, codes, leaves, rng.normal(size=(300_000, 2)), BINS))


@pytest.mark.slow
@pytest.mark.parametrize("max_step", [np.inf, 0.7])
@pytest.mark.parametrize("kind", ["ties", "no missing values", "noise", "not finite"])
def test_both_implementations_choose_the_same_cuts(kind, max_step, assert_same_bits):
    rng = np.random.default_rng(0)
    histograms = rng.integers([-2, 0, 0], 3, (1500, 4, BINS, 3)).astype(float)
    histograms *= rng.random((1500, 4, BINS, 1)) < 0.6  # empty bins, some with a negative zero
    if kind == "no missing values":
        histograms[:, :, -1] = 0.0
    elif kind == "noise":
        histograms += rng.normal(size=histograms.shape)
    elif kind == "not finite":
        histograms += rng.choice([0, np.inf, np.nan, 1e300], histograms.shape, p=[0.97, 0.01, 0.01, 0.01])

    totals = histograms[:, 0].sum(axis=1)
    allowed = rng.random((1500, 4)) < 0.7

    def scan(l2):
        cuts = kernels.scan_cuts(list(histograms), totals, allowed, 2, l2, max_step)
        return [[*cut[:4], *cut[4]] for cut in cuts]

    assert 0 < np.isfinite(np.array(scan(1.0))[:, 0]).mean() < 1
    for l2 in (0.0, 1.0):
        assert_same_bits(partial(scan, l2))


def draw_table(classes):
    rng = np.random.default_rng(classes)
    x = rng.normal(size=(400, 5))
    y = np.digitize(x[:, :3].sum(axis=1) + rng.normal(size=400), np.arange(classes - 1))
    x[:, 1] = np.abs(x[:, 1] * 3).round()
    x[:, 4] = x[:, 0]
    x[::7, 2] = np.nan
    return x, y


@pytest.mark.slow
@pytest.mark.parametrize(
    ("classes", "settings"),
    [(2, {"categorical": (1,)}), (3, {"max_leaves": 9}), (4, {"loss": "poisson", "top_rate": 0.3, "other_rate": 0.3})],
)
def test_both_implementations_grow_the_same_trees(classes, settings, assert_same_bits):
    x, y = draw_table(classes)
    weights = np.random.default_rng(0).exponential(size=len(y))

    def train():
        model = GradientBoosting(rounds=4, min_samples_leaf=3, **settings).train(x, y, weights)
        return np.concatenate([np.ravel(field) for tree in model.trees for field in vars(tree).values()])

    assert_same_bits(train)


@pytest.mark.slow
def test_both_implementations_give_the_same_federated_model(assert_same_bits):
    data = hs.data.arrays(*draw_table(3), missing="keep").partition(hs.data.IID(), parties=3, test=0.0)
    learner = hs.learners.BoostedTrees(min_samples_leaf=5, subsample=0.8, colsample_bynode=0.6)
    plan = hs.Plan(hs.FederatedGBDT(rounds=2), learner, hs.secure_sum())
    assert_same_bits(lambda: hs.simulate(plan, data, progress=False).params.flat)


def test_much_work_on_small_tables_changes_to_the_compiled_kernels(monkeypatch):
    from hansa.learners.boosting import compiled_kernels

    loads = []
    monkeypatch.setattr(compiled_kernels.accumulate, "load", lambda: loads.append(1))
    monkeypatch.setattr(kernels, "_work_done", kernels._WORK_BEFORE_COMPILING - 500)
    codes, grad_hess, _ = draw_rows(0, 100)
    for expected_loads in (0, 1, 2):
        histogram = build_histograms(codes, [np.arange(100)], grad_hess, BINS)[0]
        np.testing.assert_array_equal(histogram, textbook_histogram(codes, grad_hess))
        assert len(loads) == expected_loads


@pytest.mark.slow
def test_a_small_job_does_not_import_numba():
    program = """if True:
        import sys, numpy as np, hansa as hs
        x = np.random.default_rng(0).normal(size=(3000, 30))
        y = x.sum(axis=1) > 0
        data = hs.data.arrays(x, y).partition(hs.data.IID(), parties=3)
        plan = hs.Plan(hs.FederatedGBDT(rounds=5), hs.learners.BoostedTrees(), hs.secure_sum())
        hs.simulate(plan, data, progress=False).raise_if_failed()
        hs.learners.GradientBoosting(rounds=100).train(x, y).predict(np.tile(x, (12, 1)))
        assert "numba" not in sys.modules
    """
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.slow
def test_processes_that_start_together_compile_a_kernel_once(tmp_path):
    program = """if True:
        import sys, numpy as np
        from hansa.learners.boosting import kernels
        from hansa.learners.boosting.grower import Tree, route_rows
        kernels.expect_table(1 << 15, 32)
        tree = Tree(np.int32([0, -1, -1]), np.ones((3, 2), bool), np.int32([1, 1, 2]), np.zeros(3), np.zeros(3))
        assert (route_rows(tree, np.zeros((32, 1 << 15), np.uint8)) == 1).all()
        print("compiler imported" if "numba.np.linalg" in sys.modules else "")
    """
    # Without the folder beside the source, as in a read-only installation.
    environment = {
        **os.environ,
        "XDG_CACHE_HOME": str(tmp_path),
        "NUMBA_CACHE_LOCATOR_CLASSES": "UserWideCacheLocator",
        "NUMBA_DEBUG_CACHE": "1",
    }

    def run(count):
        options = {"env": environment, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        processes = [subprocess.Popen([sys.executable, "-c", program], **options) for _ in range(count)]
        output = "".join(process.communicate()[0] for process in processes)
        assert not any(process.returncode for process in processes), output
        return output

    output = run(3)
    assert output.count("data saved") == 1
    assert "compiler imported" in output

    output = run(1)
    assert (output.count("data saved"), output.count("data loaded")) == (0, 1)
    assert "compiler imported" not in output

    next(tmp_path.rglob("*.nbi")).write_bytes(b"")
    assert "XDG_CACHE_HOME" in run(1)
