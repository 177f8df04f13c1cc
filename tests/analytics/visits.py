"""Made-up studies in which people have several visits, at three sites that differ in size, case mix and follow-up."""

import numpy as np
import pandas as pd
from scipy import stats

EFFECTS = {"treated": 0.4, "age": 0.2, "dose": -0.3}
"""The true marginal coefficients in every family. The dose belongs to the visit, and the others to the person."""


def make_visits(seed=0, people=150):
    """Return the visits in random order, with a response for each family, under the family's name."""
    rng = np.random.default_rng(seed)
    site = np.searchsorted([0.5, 0.8], np.arange(people) / people)
    person = rng.permutation(np.repeat(np.arange(people), 1 + rng.poisson(2 + 1.5 * site)))
    rows = len(person)

    visits = pd.DataFrame(
        {
            "site": np.array(["north", "south", "west"])[site[person]],
            "mrn": [f"p{number}" for number in person],
            "practice": person % 20,
            "stage": rng.choice(["early", "late", "middle"], people)[person],
            "treated": (rng.random(people) < 0.4 + 0.1 * site)[person].astype(int),
            "age": rng.normal(0.4 * site, 1)[person].round(3),
            "dose": (rng.normal(0, 0.5, people)[person] + rng.normal(0, 0.8, rows)).round(3),
            "survey": rng.uniform(0.5, 2, rows).round(3),
        }
    )
    predictor = visits[list(EFFECTS)].to_numpy() @ list(EFFECTS.values())

    # A Gaussian copula correlates a person's visits, and leaves the marginal model exact.
    correlation = rng.uniform(0.3, 0.7)
    noise = np.sqrt(correlation) * rng.normal(size=people)[person] + np.sqrt(1 - correlation) * rng.normal(size=rows)
    quantile = stats.norm.cdf(noise)
    return visits.assign(
        linear=(predictor + noise).round(4),
        logistic=(quantile < stats.logistic.cdf(predictor)).astype(int),
        poisson=stats.poisson.ppf(quantile, np.exp(predictor)),
    )
