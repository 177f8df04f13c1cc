"""In studies with repeated visits, a regression's 95 % intervals cover the true coefficients as often as they claim.

Coverage is a random number, so the studies have fixed seeds. To measure it for some numbers of people, run
``python -m tests.generated.test_interval_coverage 20 40``.
"""

import sys

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import Regression
from tests.analytics.cohorts import ask
from tests.analytics.visits import EFFECTS, make_visits

pytestmark = pytest.mark.slow

STUDIES = 500
FAMILIES = ("linear", "logistic", "poisson")


def measure_coverage(sizes):
    """Return the coverage of each coefficient, of each family and of all, in studies with these numbers of people."""
    families = np.resize(FAMILIES, len(sizes)).tolist()
    studies = []
    for seed, (people, family) in enumerate(zip(sizes, families, strict=True)):
        visits = make_visits(seed, people)[["site", "mrn", family, *EFFECTS]]
        answer = ask(Regression(tuple(EFFECTS), family, family), visits, person="mrn")
        studies.append(
            {name: answer["ci_lower"][name] <= truth <= answer["ci_upper"][name] for name, truth in EFFECTS.items()}
        )

    is_covered = pd.DataFrame(studies)
    by_study = is_covered.mean(axis=1)
    return pd.Series({**is_covered.mean(), **by_study.groupby(families).mean(), "all": by_study.mean()})


def test_intervals_cover_in_93_to_97_percent():
    coverage = measure_coverage(np.linspace(200, 800, STUDIES, dtype=int))
    assert coverage.between(0.93, 0.97).all(), coverage.to_dict()


if __name__ == "__main__":
    table = pd.DataFrame({people: measure_coverage([int(people)] * STUDIES) for people in sys.argv[1:]}).round(3)
    sys.stdout.write(f"{table}\n")
