"""The big-integer work of SecureBoost's HE backend, and the scalar multiplications of ECDH-PSI."""

from collections import Counter

import numpy as np
import pytest

import hansa as hs
from hansa.crypto.he import histogram_products
from hansa.crypto.he.schemes import secret_key
from hansa.crypto.parallel import CORES_VARIABLE
from hansa.crypto.primitives import ristretto255
from hansa.learners.boosting import kernels
from hansa.vertical.psi import ecdh_ring
from tests.costs.meter import check_budget, measure_per_unit


@pytest.fixture(autouse=True)
def one_core(monkeypatch):
    monkeypatch.setenv(CORES_VARIABLE, "1")


@pytest.mark.parametrize(("bins", "budget"), [(3, 0.29), (16, 0.58)])
def test_multiplications_per_row_and_feature(bins, budget, monkeypatch):
    multiply, counts = histogram_products.multiply_by_bucket, []

    def count(factors, buckets, *arguments):
        included = buckets[buckets >= 0]
        counts.append(len(included) - len(np.unique(included)))  # a bucket's first factor is only multiplied by 1
        return multiply(factors, buckets, *arguments)

    monkeypatch.setattr(histogram_products, "multiply_by_bucket", count)
    columns = np.random.default_rng(0).integers(-1, bins, (12, 4000))
    histogram_products.bucket_products([1] * 4000, columns, bins, 7)
    check_budget(sum(counts) / columns.size, budget)


@pytest.mark.slow
def test_allocations_per_encryption():
    key = secret_key("okamoto-uchiyama", bytes(32), "toy")
    check_budget(measure_per_unit(lambda rows: key.encrypt([5] * rows, bytes(32)), 256, 768).allocations, 75)


def test_secureboost_does_not_load_the_compiled_kernels_for_the_size_of_its_table(monkeypatch):
    """Loading them takes as long as an encrypted tree, and compiling them several times as long."""
    monkeypatch.setattr(kernels, "_work_done", 0)
    monkeypatch.setattr(kernels, "_LARGE_TABLE_ROWS", 0)
    monkeypatch.setattr(kernels, "_LARGE_TABLE_VALUES", 0)

    x = np.random.default_rng(0).standard_normal((100, 4))
    y = (x[:, 0] + x[:, 3] > 0).astype(np.int64)
    ids = np.arange(100)
    parties = {"guest": hs.data.arrays(x[:, :2], y, ids=ids), "host": hs.data.arrays(x[:, 2:], None, ids=ids)}
    trees = hs.learners.GradientBoosting(rounds=2, max_depth=2, max_bins=8)
    plan = hs.Plan(hs.vertical.SecureBoost(trees=trees, security_level="toy"))
    hs.simulate(plan, parties, progress=False)

    assert 0 < kernels._work_done < kernels._WORK_BEFORE_COMPILING


def test_psi_multiplies_each_id_once_per_party_with_x25519(monkeypatch):
    counts = Counter()

    def count(name):
        function = getattr(ristretto255, name)
        monkeypatch.setattr(
            ristretto255, name, lambda k, points: counts.update({name: len(points)}) or function(k, points)
        )

    count("multiply")
    count("multiply_x25519")
    monkeypatch.setattr(ecdh_ring, "X25519_THRESHOLD", 10)
    x, ids = np.zeros((20, 1)), np.arange(20)
    parties = {"guest": hs.data.arrays(x, ids % 2, ids=ids), "host": hs.data.arrays(x, None, ids=ids)}
    hs.simulate(hs.Plan(hs.vertical.PSI(method="ecdh")), parties, progress=False)
    assert counts == {"multiply_x25519": 2 * 40}
