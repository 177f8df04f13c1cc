"""A public table needs no labels, in a simulation and at a node."""

import numpy as np
import pytest

import hansa as hs
from hansa.deployment.worker.data import loading
from hansa.deployment.worker.data.binding import Binding
from hansa.distillation import OneShot
from hansa.errors import DataError

pd = pytest.importorskip("pandas")

FORMATS = ["csv", "parquet"]


def write_tables(folder, file_format):
    """Write one table with labels and one without, and return their sources and their features."""
    if file_format == "parquet":
        pytest.importorskip("pyarrow")

    features = np.random.default_rng(0).normal(size=(60, 2)).round(3)
    labelled = pd.DataFrame({"a": features[:, 0], "b": features[:, 1], "sick": np.where(features[:, 0] > 0, "y", "n")})

    sources = []
    for name, table in (("labelled", labelled), ("unlabelled", labelled.drop(columns="sick"))):
        path = folder / f"{name}.{file_format}"
        getattr(table, f"to_{file_format}")(path, index=False)
        sources.append(f"{file_format}:{path}")

    return *sources, features


@pytest.mark.slow
@pytest.mark.parametrize("file_format", FORMATS)
def test_simulation_distils_the_same_model_without_public_labels(tmp_path, file_format):
    labelled, unlabelled, _ = write_tables(tmp_path, file_format)
    federation = hs.data.load(labelled, target="sick").partition(hs.data.IID(), parties=3)
    plan = hs.Plan(OneShot(), hs.learners.Softmax())

    expected = hs.simulate(plan, federation, public=f"{labelled}?target=sick")
    actual = hs.simulate(plan, federation, public=unlabelled)

    np.testing.assert_array_equal(actual.params.flat, expected.params.flat)


@pytest.mark.parametrize("file_format", FORMATS)
@pytest.mark.parametrize("codebook", [{}, {"sick": {"categories": ["n", "y"]}}], ids=["no codebook", "codebook"])
def test_node_reads_public_table_that_lacks_its_target(tmp_path, file_format, codebook):
    labelled, unlabelled, features = write_tables(tmp_path, file_format)
    options = {"target": "sick", "codebook": codebook} if codebook else {"target": "sick"}

    shard = loading.load(Binding(labelled, options=options, public=unlabelled), True)

    np.testing.assert_allclose(shard.public.x, features, rtol=1e-6)


def test_public_archive_needs_no_labels(tmp_path):
    labelled, _, features = write_tables(tmp_path, "csv")
    np.savez(tmp_path / "public.npz", x=features)
    public = f"npz:{tmp_path / 'public.npz'}"

    shard = loading.load(Binding(labelled, options={"target": "sick"}, public=public), True)

    np.testing.assert_allclose(shard.public.x, features, rtol=1e-6)
    with pytest.raises(DataError, match="'y'"):
        hs.data.load(public)


def test_node_still_needs_the_target_in_its_own_table(tmp_path):
    _, unlabelled, _ = write_tables(tmp_path, "csv")

    with pytest.raises(DataError, match="sick"):
        loading.load(Binding(unlabelled, options={"target": "sick"}, public=unlabelled), True)
