"""Partitioners are exact and deterministic, produce the requested skew, and reject invalid settings."""

from __future__ import annotations

import tracemalloc
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa.data as d
from hansa.config import registry, schema
from hansa.core.rng import Key
from hansa.data.federated import Packed
from hansa.errors import DataError


def make_dataset(n: int, classes: int, seed: int = 0) -> d.Dataset:
    generator = np.random.default_rng(seed)
    y = np.concatenate([np.arange(classes), generator.integers(0, classes, n - classes)])
    return d.arrays(generator.normal(size=(n, 3)), generator.permutation(y))


def as_packed(fed: d.FederatedData) -> Packed:
    assert isinstance(fed, Packed)
    return fed


def mean_total_variation(fed: d.FederatedData) -> float:
    return float(d.skew.measure(fed).variation.mean())


DISJOINT_PARTITIONERS = st.one_of(
    st.just(d.IID()),
    st.builds(d.Dirichlet, st.floats(0.001, 1000.0), st.integers(1, 2)),
    st.builds(d.Shards, st.integers(1, 2)),
    st.builds(d.LabelLimited, st.integers(2, 3)),
    st.builds(
        d.QuantitySkew, st.sampled_from(["lognormal", "power"]), st.floats(0, 5), st.floats(0, 5), st.integers(1, 2)
    ),
    st.builds(d.FeatureSkew, st.floats(0, 1), st.sampled_from([None, 1, "2"])),
)


@given(
    partitioner=DISJOINT_PARTITIONERS,
    parties=st.integers(2, 20),
    n=st.integers(60, 300),
    seed=st.integers(0, 99),
    test=st.floats(0, 0.9),
)
def test_partitions_are_exact_deterministic_and_leave_a_training_row(
    partitioner: d.Partitioner, parties: int, n: int, seed: int, test: float
) -> None:
    data = make_dataset(n, 3)
    fed = as_packed(data.partition(partitioner, parties=parties, seed=seed, test=test))
    repeated = as_packed(data.partition(partitioner, parties=parties, seed=seed, test=test))
    assert sorted(fed.rows.tolist()) == list(range(n))
    assert np.array_equal(fed.rows, repeated.rows)
    assert np.array_equal(fed.offsets, repeated.offsets)
    assert np.array_equal(fed.train, repeated.train)
    sizes = np.diff(fed.offsets)
    assert sizes.min() >= getattr(partitioner, "min_partition_size", 1)
    assert fed.sizes.min() >= 1
    assert np.all(np.abs((sizes - fed.train) - sizes * test) <= np.where(sizes == 1, 1, 0.5 + 0.51))
    assert len(fed.central_test) == int((sizes - fed.train).sum())


@given(alpha=st.floats(1e-4, 10), least=st.integers(1, 10), seed=st.integers(0, 10**6))
def test_dirichlet_respects_minimum_size(alpha: float, least: int, seed: int) -> None:
    fed = as_packed(make_dataset(100, 4).partition(d.Dirichlet(alpha, least), parties=10, seed=seed, test=0.0))
    assert fed.sizes.min() >= least
    assert sorted(fed.rows.tolist()) == list(range(100))


def test_different_seeds_give_different_partitions() -> None:
    data = make_dataset(200, 3)
    first = as_packed(data.partition(d.Dirichlet(0.5), parties=5, seed=1))
    second = as_packed(data.partition(d.Dirichlet(0.5), parties=5, seed=2))
    assert not np.array_equal(first.rows, second.rows)


def test_skew_falls_as_alpha_grows() -> None:
    data = make_dataset(5000, 10)
    distances = [
        mean_total_variation(data.partition(d.Dirichlet(a), parties=20, test=0.0)) for a in (0.05, 0.3, 2.0, 100.0)
    ]
    assert distances == sorted(distances, reverse=True)
    assert distances[0] > 0.6
    assert distances[-1] < 0.1


@pytest.mark.slow
def test_dirichlet_proportions_have_expected_moments() -> None:
    """Over seeds, a party's proportion of a class has the variance of Dirichlet(alpha): (P - 1) / (P^2 (P alpha + 1))."""
    data = d.arrays(np.zeros((2000, 1)), np.zeros(2000, np.int64))
    parties, alpha = 4, 0.7
    proportions = np.array(
        [data.partition(d.Dirichlet(alpha), parties=parties, seed=s, test=0.0).sizes / 2000 for s in range(300)]
    )
    expected = (parties - 1) / (parties**2 * (parties * alpha + 1))
    assert proportions.mean(axis=0) == pytest.approx([0.25] * 4, abs=0.05)
    assert proportions.var() == pytest.approx(expected, rel=0.2)


def test_shards_give_few_labels_and_equal_sizes() -> None:
    data = d.arrays(np.zeros((600, 1)), np.repeat(np.arange(10), 60))
    fed = data.partition(d.Shards(2), parties=10, test=0.0)
    assert fed.sizes.tolist() == [60] * 10
    assert all(len(np.unique(fed.shard(i).train.y)) <= 2 for i in range(10))


def test_label_limited_gives_each_party_k_classes() -> None:
    data = d.arrays(np.zeros((600, 1)), np.repeat(np.arange(10), 60))
    for parties, classes in ((20, 3), (4, 3), (10, 1)):
        fed = data.partition(d.LabelLimited(classes), parties=parties, test=0.0)
        assert {len(np.unique(fed.shard(i).train.y)) for i in range(parties)} == {classes}


def test_quantity_skew_follows_its_distribution() -> None:
    data = make_dataset(10_000, 2)
    power = np.sort(data.partition(d.QuantitySkew("power", exponent=1.0), parties=10, test=0.0).sizes)[::-1]
    ideal = 1 + 9990 * (1 / np.arange(1, 11)) / (1 / np.arange(1, 11)).sum()
    assert np.all(np.abs(power - ideal) <= 1)
    spread = [
        data.partition(d.QuantitySkew("lognormal", sigma=s), parties=50, test=0.0).sizes.std() for s in (0.0, 0.5, 2.0)
    ]
    assert spread[0] == 0
    assert spread[1] < spread[2]


def test_feature_skew_sorts_by_feature_and_grows_with_strength() -> None:
    data = make_dataset(1000, 2)
    fed = data.partition(d.FeatureSkew(1.0, "1"), parties=5, test=0.0)
    maxima = [fed.shard(i).train.x[:, 1].max() for i in range(5)]
    minima = [fed.shard(i).train.x[:, 1].min() for i in range(5)]
    assert all(top <= low for top, low in zip(maxima[:-1], minima[1:], strict=True))
    shifts = [
        d.skew.measure(data.partition(d.FeatureSkew(s), parties=5, test=0.0)).shift.mean() for s in (0.0, 0.5, 1.0)
    ]
    assert shifts == sorted(shifts)
    assert shifts[2] > 4 * shifts[0]


def test_feature_skew_defaults_to_first_principal_component() -> None:
    generator = np.random.default_rng(0)
    x = generator.normal(size=(400, 3)) * [1.0, 5.0, 0.5] + [100.0, 0.0, 0.0]
    fed = d.arrays(x, np.zeros(400, np.int64)).partition(d.FeatureSkew(), parties=2, test=0.0)
    means = [fed.shard(i).train.x.mean(axis=0) for i in range(2)]
    assert abs(means[0][1] - means[1][1]) > 5
    assert abs(means[0][0] - means[1][0]) < 1


def test_by_column_groups_and_names() -> None:
    data = d.arrays(np.arange(5.0)[:, None], [0, 1, 0, 1, 0], columns={"site": ["b", "a", "b", "c", "a"]})
    fed = data.partition(d.ByColumn("site"), test=0.0)
    assert list(fed.names) == ["a", "b", "c"]
    assert [sorted(fed.shard(i).train.x[:, 0].tolist()) for i in range(3)] == [[1.0, 4.0], [0.0, 2.0], [3.0]]


@pytest.mark.parametrize("missing", [None, np.nan, "", " "])
def test_by_column_rejects_missing_party(missing: Any) -> None:
    data = d.arrays(np.zeros((3, 1)), [0, 1, 0], columns={"site": ["b", missing, " b"]})
    with pytest.raises(DataError, match=r"no party name in 1 rows \(first: row 1\)"):
        data.partition(d.ByColumn("site"))


def test_by_column_strips_whitespace_and_sorts_numerically() -> None:
    named = d.arrays(
        np.zeros((3, 1)), [0, 1, 0], columns={"site": ["b", "b ", " b"], "ward": np.array([10, 9, 9], object)}
    )
    assert list(named.partition(d.ByColumn("site")).names) == ["b"]
    assert list(named.partition(d.ByColumn("ward")).names) == ["9", "10"]


def test_sampling_with_replacement_keeps_train_and_test_disjoint() -> None:
    fed = as_packed(make_dataset(50, 2).partition(d.IID(examples=18), parties=200, test=0.2))
    assert set(fed.sizes.tolist()) == {14}
    trained = {row for i in range(200) for row in np.asarray(fed.shard(i).train.rows).tolist()}
    tested = {row for i in range(200) for row in np.asarray(fed.shard(i).test.rows).tolist()}
    assert trained.isdisjoint(tested)
    assert sorted(np.asarray(fed.central_test.rows).tolist()) == sorted(tested)
    counts = np.bincount(fed.rows, minlength=50)[sorted(trained)]
    assert counts.min() > 0.5 * counts.mean()
    assert counts.max() < 1.6 * counts.mean()


def test_iid_subsamples_without_replacement() -> None:
    fed = as_packed(make_dataset(100, 2).partition(d.IID(examples=3), parties=10, test=0.0))
    assert len(set(fed.rows.tolist())) == 30


def test_large_population_stores_only_row_indices() -> None:
    data = make_dataset(1797, 10)
    tracemalloc.start()
    fed = as_packed(data.partition(d.IID(examples=18), parties=100_000, test=0.2))
    current, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert current < 11e6
    assert peak < 30e6
    assert len(fed.shard(99_999).train) == 14
    assert fed.names[99_999] == "client-99999"


@pytest.mark.filterwarnings("ignore:.*standardize=global uses the rows of all sites")
def test_standardizing_uses_training_rows_only() -> None:
    generator = np.random.default_rng(1)
    sites = np.repeat(["a", "b"], 50)
    x = generator.normal(size=(100, 2)) + np.where(sites == "a", 0.0, 50.0)[:, None]
    x[:, 1] = 3.0
    for kind in ("global", "party"):
        data = d.arrays(x, [0, 1] * 50, columns={"site": sites}, standardize=kind)
        fed = data.partition(d.ByColumn("site"), test=0.3)
        trains = [fed.shard(i).train.x for i in range(2)]
        for group in [np.concatenate(trains)] if kind == "global" else trains:
            assert group[:, 0].mean() == pytest.approx(0, abs=1e-4)
            assert group[:, 0].std() == pytest.approx(1, abs=1e-4)
        assert not np.any(np.concatenate(trains)[:, 1])
        assert abs(float(fed.central_test.x[:, 0].mean())) > 1e-6


@dataclass(frozen=True)
class Fixed:
    """A partitioner that returns a fixed assignment."""

    assignment: d.Assignment

    def assign(self, dataset: d.Dataset, parties: int | None, rng: Key) -> d.Assignment:
        return self.assignment


@pytest.mark.parametrize(
    ("rows", "drawn", "message"),
    [
        ([[0, 1], [1]], False, "one row to two parties"),
        ([[0, 1], []], False, "1 of 2 parties empty"),
        ([[0], [99]], False, "out of range: 0 to 99"),
        ([[0], [-1]], True, "out of range: -1 to 0"),
    ],
)
def test_custom_partitioner_output_is_validated(rows: list[list[int]], drawn: bool, message: str) -> None:
    assignment = d.Assignment.of(rows)
    with pytest.raises(DataError, match=message):
        make_dataset(4, 2).partition(Fixed(d.Assignment(assignment.rows, assignment.offsets, drawn=drawn)))


REGRESSION_DATA = d.arrays(np.zeros((10, 1)), np.linspace(0, 1, 10))


@pytest.mark.parametrize(
    ("data", "partitioner", "parties", "message"),
    [
        (make_dataset(10, 2), d.IID(), 11, "cannot make 11 parties"),
        (make_dataset(10, 2), d.Dirichlet(1.0, min_partition_size=4), 3, "at least 4 rows each"),
        (make_dataset(10, 2), d.Shards(4), 3, "from the 10 rows"),
        (make_dataset(10, 2), d.QuantitySkew(min_partition_size=6), 2, "at least 6"),
        (make_dataset(10, 2), d.FeatureSkew(), 11, "cannot make 11"),
        (make_dataset(10, 2), d.LabelLimited(3), 2, "has only 2 classes"),
        (make_dataset(10, 5), d.LabelLimited(2), 2, "cannot cover 5 classes"),
        (REGRESSION_DATA, d.Dirichlet(1.0), 2, "has no class labels"),
        (REGRESSION_DATA, d.LabelLimited(1), 2, "has no class labels"),
        (make_dataset(10, 2), d.IID(), None, "set parties="),
        (make_dataset(10, 2), d.IID(), 0, "positive integer"),
        (make_dataset(10, 2), d.IID(), True, "positive integer"),
        (make_dataset(10, 2), d.ByColumn("sit"), None, "no column 'sit'"),
        (make_dataset(10, 2), d.FeatureSkew(1.0, "age"), 2, "no feature 'age'"),
        (make_dataset(10, 2), d.FeatureSkew(1.0, 7), 2, "feature index 7"),
        (make_dataset(10, 2), "iid", 2, "a partitioner such as"),
        (d.arrays(np.zeros((4, 1)), [0, 1, 0, 1], standardize="party"), d.IID(3), 5, "disjoint sites"),
        (d.arrays(np.zeros((4, 2, 2)), [0, 1, 0, 1], standardize="global"), d.IID(), 2, "not a table"),
    ],
)
def test_infeasible_partitions_are_rejected(data: d.Dataset, partitioner: Any, parties: Any, message: str) -> None:
    with pytest.raises(DataError) as caught:
        data.partition(partitioner, parties=parties)
    assert message in str(caught.value)


def test_by_column_rejects_mismatched_party_count() -> None:
    data = d.arrays(np.zeros((2, 1)), [0, 1], columns={"site": [1, 2]})
    with pytest.raises(DataError, match="defines 2 parties, not 3"):
        data.partition(d.ByColumn("site"), parties=3)


@pytest.mark.parametrize("test", [1.0, -0.1, float("nan"), "half", True])
def test_invalid_test_fraction_is_rejected(test: Any) -> None:
    with pytest.raises(DataError, match=r"in \[0, 1\)"):
        make_dataset(10, 2).partition(d.IID(), parties=2, test=test)


@pytest.mark.parametrize(
    ("kind", "settings_"),
    [
        (d.Dirichlet, {"alpha": 0}),
        (d.Dirichlet, {"alpha": -1.0}),
        (d.Dirichlet, {"alpha": float("nan")}),
        (d.Dirichlet, {"alpha": "big"}),
        (d.Dirichlet, {"alpha": 1.0, "min_partition_size": 0}),
        (d.IID, {"examples": 0}),
        (d.Shards, {"per_party": 0}),
        (d.LabelLimited, {"classes": 1.5}),
        (d.QuantitySkew, {"distribution": "lognorm"}),
        (d.QuantitySkew, {"sigma": -1.0}),
        (d.QuantitySkew, {"exponent": float("inf")}),
        (d.FeatureSkew, {"strength": 1.5}),
    ],
)
def test_invalid_settings_are_rejected(kind: Any, settings_: dict[str, Any]) -> None:
    with pytest.raises(DataError):
        kind(**settings_)


def test_every_partitioner_and_source_is_registered() -> None:
    for group, table in (("partitioners", d.PARTITIONERS), ("sources", d.SOURCES)):
        for name, value in table.items():
            assert registry.find(group, name) is value
        assert set(registry.BUILT_IN[group]) == set(table)


@pytest.mark.parametrize(
    ("name", "table_", "message"),
    [
        ("dirichlet", {"alpha": 1}, ""),
        ("feature_skew", {"feature": "age", "strength": 1}, ""),
        ("iid", {"examples": 18}, ""),
        ("quantity_skew", {"distribution": "power", "exponent": 2}, ""),
        ("quantity_skew", {"distribution": "powr"}, "did you mean 'power'?"),
        ("dirichlet", {"alpah": 1.0}, "did you mean 'alpha'?"),
        ("dirichlet", {"alpha": -1}, "positive number"),
        ("label_limited", {}, "classes"),
    ],
)
def test_partitioners_are_built_from_plan_tables(name: str, table_: dict[str, Any], message: str) -> None:
    errors: list[tuple[str, str]] = []
    kind = registry.find("partitioners", name)
    partitioner = schema.build(kind, table_, "data.partition", lambda path, text: errors.append((path, text)))
    assert (partitioner == kind(**table_)) if not message else message in errors[-1][1] + errors[0][1]
