"""A long table is stored as narrow integers, and trees read its features lazily. Neither may change a result."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

import hansa as hs
from hansa.config.source_strings import Source
from hansa.data.raw import Address
from hansa.data.readers import limits
from hansa.data.readers.cells.decimals import Decimals
from hansa.data.readers.cells.typed import NumberCells
from hansa.data.readers.encoding.lazy_matrix import LazyMatrix
from hansa.data.readers.table_packing import pack_cells, unpack_cells
from hansa.data.readers.tokenizing import rows as csv_rows
from hansa.data.signature.alignment import align
from hansa.data.signature.signature import describe
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.deployment.wire.data_version import VersionCheck
from hansa.deployment.worker.data.bound_data import read_bound_data
from hansa.deployment.worker.review.measuring import measure
from hansa.errors import DataError
from hansa.simulation.site_tables import read_sites

TREES = DataRequest.of(hs.Plan(hs.FederatedGBDT(), hs.learners.BoostedTrees(), hs.secure_sum()))
DECIMAL = st.builds(lambda digits, places: float(f"{digits}e-{places}"), st.integers(-40000, 40000), st.integers(0, 6))


@given(st.lists(st.lists(DECIMAL | st.sampled_from([np.nan, -0.0]), max_size=4), min_size=1, max_size=5))
@example([[126.0, -126.0], [-127.0], [-128.0], [-32767.0], [2.0 - 2**31]])
@example([[1.5, np.nan, -0.0], [0.1 + 0.2], [2.0]])
@example([[1e9], [0.001], [np.inf, 1e308, 5e-324]])
def test_column_keeps_every_bit_through_the_cache(blocks):
    builder = csv_rows._NumberColumnBuilder(limits.LONG_TABLE_ROWS)
    for block in blocks:
        builder.extend(np.array(block))

    arrays = []
    cells = unpack_cells(pack_cells(NumberCells(builder.finish()), arrays), iter(arrays))
    expected = np.concatenate(blocks)
    assert cells.values.tobytes() == expected.tobytes()
    assert cells.absent.tolist() == np.isnan(expected).tolist()


@pytest.fixture
def short_and_long(monkeypatch):
    """Return a function that calls another twice: with tables that count as short, and then as long."""
    monkeypatch.setattr(csv_rows, "_MIN_LARGE_CHARS", 1)

    def call(function):
        short = function()
        monkeypatch.setattr(limits, "LONG_TABLE_ROWS", 1)
        return short, function()

    return call


def write_table(path, wards=("east", "west", ""), flags=(0, 1), rows=120):
    lines = ["dose,ward,ratio,smoker,visits,ill"]
    for row, value in enumerate(np.random.default_rng(0).normal(size=rows).tolist()):
        dose = f"{value:.1f}" if row % 7 else ""
        lines.append(f"{dose},{wards[row % len(wards)]},{value},{flags[row % 2]},{1 + row % 9},{int(value > 0)}")
    path.write_text("\n".join(lines))
    return f"csv:{path}"


def assert_same_features(actual, expected):
    rows = np.array([5, 0, 5, 17])
    np.testing.assert_array_equal(np.asarray(actual), expected, strict=True)
    np.testing.assert_array_equal(actual.T - (2 * actual).T, -expected.T)
    for index in (7, rows, np.s_[:0], np.s_[3:9, 1:4], np.s_[rows, -1], np.s_[:, 2], np.s_[:, [3, 0]], np.s_[:, 2:2]):
        np.testing.assert_array_equal(actual[index], expected[index], strict=True)


@pytest.mark.slow(except_for=["options0-True"])
@pytest.mark.parametrize(
    ("options", "is_lazy"),
    [
        ({}, True),
        ({"missing": "drop", "drop_first": True, "weight": "visits"}, True),
        ({"categories": "ordinal", "na_values": ["9"], "encode": ["smoker"]}, True),
        ({"target": "visits", "event": "ill"}, True),
        ({"exposure": "visits"}, True),
        ({"split_by": "time:visits"}, True),
        ({"missing": "mean"}, False),
        ({"missing": "drop", "standardize": "party"}, False),
    ],
)
def test_long_table_has_the_same_version_review_and_examples(tmp_path, short_and_long, options, is_lazy):
    binding = Binding(write_table(tmp_path / "a.csv"), options={"target": "ill", **options})

    def prepare():
        bound = read_bound_data(binding, VersionCheck("00", ""), TREES)
        site = bound.site
        data = site.examples
        doses = site.get_query_shard().table["dose"].to_float64()
        arrays = [array.tobytes() for array in (data.y, data.rows, doses)]
        return data.x, (bound.version, measure(binding, TREES), describe(data), data.origin.options, arrays)

    (expected_x, expected), (x, actual) = short_and_long(prepare)
    assert isinstance(x, LazyMatrix) == is_lazy
    assert actual == expected
    assert_same_features(x, expected_x)


@pytest.mark.parametrize("options", [{}, {"drop_first": True}, {"categories": "ordinal"}])
def test_features_stay_lazy_in_the_encoding_of_another_site(tmp_path, short_and_long, options):
    own = Binding(write_table(tmp_path / "a.csv"), options={"target": "ill", **options})
    other = replace(own, source=write_table(tmp_path / "b.csv", ("annex", "east", "north", "west", ""), ("no", "yes")))
    signature = describe(prepare_site(other, TREES).examples)

    expected, actual = short_and_long(lambda: align(prepare_site(own, TREES).examples, signature).x)
    assert isinstance(actual.blocks[0].values, Decimals)
    assert_same_features(actual, expected)

    with pytest.raises(DataError, match="annex"):
        align(prepare_site(other, TREES).examples, describe(prepare_site(own, TREES).examples))


def test_value_beyond_float32_has_the_same_error(tmp_path, short_and_long):
    binding = Binding(write_table(tmp_path / "a.csv", flags=(0, "1e40")), options={"target": "ill"})

    def fail():
        with pytest.raises(DataError, match="smoker") as caught:
            prepare_site(binding, TREES)
        return str(caught.value)

    short, long = short_and_long(fail)
    assert long == short


@pytest.mark.slow
def test_trees_never_build_the_matrix(tmp_path, short_and_long, monkeypatch):
    binding = Binding(write_table(tmp_path / "a.csv", rows=300), options={"target": "ill"})
    plan = hs.Plan(hs.FederatedGBDT(rounds=2, reveal_histograms=True), hs.learners.BoostedTrees())
    monkeypatch.setattr("hansa.simulation.recording.build.is_cheap", lambda *_: False)  # a node digests no features
    monkeypatch.setattr(LazyMatrix, "__array__", lambda *_, **__: pytest.fail("the whole matrix was built"))

    short, long = short_and_long(lambda: hs.simulate(plan, prepare_site(binding, TREES).examples))
    assert long.params.flat.tolist() == short.params.flat.tolist()
    assert long.metrics == short.metrics


def test_rehearsal_pools_the_same_features(tmp_path, short_and_long):
    wards = {"a": ("east", "west"), "b": ("annex", "east", "")}
    sites = {name: Address(Source.parse(write_table(tmp_path / f"{name}.csv", wards[name])), {}) for name in wards}
    plan = hs.Plan(hs.FederatedGBDT(), hs.learners.BoostedTrees(), hs.secure_sum(), target="ill")

    short, long = short_and_long(lambda: read_sites(plan, sites, test=0.2, seed=0, min_rows=5))
    np.testing.assert_array_equal(long.x, short.x, strict=True)
