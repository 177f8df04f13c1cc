"""k-means and Gaussian mixtures find separate clusters for every seed, also with suppression and under DP noise."""

import numpy as np
import pandas as pd
import pytest
from sklearn import cluster, datasets, mixture

import hansa as hs
from hansa.analytics import Analysis, GaussianMixture, KMeans, RecordLevelDP

pytestmark = pytest.mark.slow

SQUARE = [[20, 20], [20, 80], [50, 50], [80, 20], [80, 80]]
BLOBS = {
    "square": {"n_samples": 300, "centers": SQUARE, "cluster_std": 3},
    "many": {"n_samples": 600, "centers": 15, "cluster_std": 0.3},
    "wide": {"n_samples": 300, "n_features": 20, "centers": 7},
    "unbalanced": {"n_samples": [900, 20, 20], "centers": [[0, 0], [12, 0], [0, -12]]},
    "line": {"n_samples": 300, "centers": [[0], [10], [20], [30], [100]]},
}
SEEDS = range(10)


def ask(kind, x, clusters, seed, margin=1.0, settings=None, aggregation=None, **analysis):
    names = tuple(f"c{index}" for index in range(x.shape[1]))
    low = tuple(x.min(axis=0) - margin)
    high = tuple(x.max(axis=0) + margin)
    query = kind(names, clusters, low, high, seed=seed, **settings or {})

    sites = hs.data.load({f"site{index}": pd.DataFrame(x[index::3], columns=names) for index in range(3)})
    plan = hs.Plan(Analysis(query=query, **analysis), aggregation=aggregation or hs.mean())
    return hs.simulate(plan, sites).results["server"]


@pytest.mark.grid(cover=["name, margin", "seed"])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("margin", [1.0, 1000.0])
@pytest.mark.parametrize("name", BLOBS)
def test_kmeans_reaches_the_inertia_of_scikit_learn(name, margin, seed):
    x, labels = datasets.make_blobs(**BLOBS[name], random_state=1)
    clusters = labels.max() + 1
    answer = ask(KMeans, x, clusters, seed, margin, min_rows=1)

    assert answer.notes["distance"] <= 1.001 * cluster.KMeans(clusters, n_init=5, random_state=0).fit(x).inertia_
    assert not answer.sentences


@pytest.mark.parametrize("seed", SEEDS)
def test_clusters_whose_halves_are_suppressed_are_found(seed):
    x, _ = datasets.make_blobs([7, 8, 30, 30, 30], centers=SQUARE, cluster_std=2, random_state=0)
    answer = ask(KMeans, x, 5, seed, aggregation=hs.clip(1.0) | hs.secure_sum())
    assert sorted(answer.columns["count"]) == [7, 8, 30, 30, 30]


@pytest.mark.parametrize("seed", SEEDS)
def test_kmeans_finds_the_clusters_under_noise(seed):
    """The noise is secret, and so differs in each run. It is a small part of a cluster's size."""
    x, _ = datasets.make_blobs(15000, centers=SQUARE, cluster_std=3, random_state=0)
    answer = ask(KMeans, x, 5, seed, settings={"clipped": True, "rounds": 30}, record_level_dp=RecordLevelDP(8.0))

    centres = np.column_stack([answer.columns["c0"], answer.columns["c1"]])
    assert np.linalg.norm(centres[:, None] - SQUARE, axis=2).min(axis=0).max() < 3


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", ["square", "line"])
def test_mixture_reaches_the_likelihood_of_scikit_learn(name, seed):
    x, _ = datasets.make_blobs(**BLOBS[name], random_state=1)
    answer = ask(GaussianMixture, x, 5, seed, min_rows=1)

    expected = mixture.GaussianMixture(5, n_init=3, random_state=0).fit(x).score(x)
    assert answer.notes["likelihood"] == pytest.approx(expected, abs=0.01)
    assert not answer.sentences
