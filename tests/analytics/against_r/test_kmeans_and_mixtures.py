"""k-means and Gaussian mixtures find the optima that R finds on the pooled rows."""

import numpy as np
import pytest
from numpy.testing import assert_allclose

from hansa.analytics import GaussianMixture, KMeans
from tests.analytics.r_oracle import load_r_data, run_r
from tests.analytics.simulation import ask

pytestmark = pytest.mark.slow


def test_eruptions_at_sites_that_lack_a_cluster():
    code = """
    library(mclust)
    set.seed(1)
    lloyd <- kmeans(x, 2, nstart = 10, algorithm = "Lloyd")
    em <- mclust::Mclust(x, G = 2, modelNames = "VVV", control = emControl(tol = 1e-13))
    list(centres = lloyd$centers, distance = lloyd$tot.withinss, means = t(em$parameters$mean), likelihood = em$loglik / nrow(x))
    """
    rows = load_r_data("datasets::faithful")
    expected = run_r(code, x=rows)

    columns = ["eruptions", "waiting"]
    settings = (tuple(columns), 2, (1.0, 40.0), (6.0, 100.0))
    rows["hospital"] = np.digitize(rows.waiting, [55, 80]).astype(str)

    clusters = ask(KMeans(*settings), rows)
    assert_allclose(clusters.to_pandas()[columns].sort_values("waiting"), sorted(expected["centres"]))
    assert_allclose(clusters.notes["distance"], expected["distance"])

    mixture = ask(GaussianMixture(*settings, tol=1e-10), rows)
    assert_allclose(mixture.to_pandas()[columns].sort_values("waiting"), sorted(expected["means"]), rtol=1e-4)
    assert_allclose(mixture.notes["likelihood"], expected["likelihood"], rtol=1e-6)
