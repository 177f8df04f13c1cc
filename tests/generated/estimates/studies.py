"""Seeded studies whose data is as awkward as a registry's: skewed laboratory values, rare levels, tiny centres, few events."""

from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pandas as pd

from hansa.analytics import Cox, MetaAnalysis, Regression, Statistics, Study
from tests.generated.seeds import seed_of

OUTCOMES = {"linear": "score", "logistic": "died", "poisson": "falls", "cox": "days"}
DESIGNS = ("pooled", "meta", "subgroups")


class Case(NamedTuple):
    """The pooled rows of a study, and its model of the effect of ``treated``."""

    patients: pd.DataFrame
    family: str
    design: str
    covariates: tuple[str, ...]

    def make_query(self):
        if self.family == "cox":
            model = Cox(self.covariates, "days", event="died", strata="site")
        else:
            model = Regression(self.covariates, OUTCOMES[self.family], self.family)

        if self.design == "meta":
            model = MetaAnalysis(model, terms="treated")
        elif self.design == "subgroups":
            model = replace(model, by="region")
        return Study({"model": model, "means": Statistics(("age", "troponin", "score", "died"))})


def draw_case(number):
    """Return a study. The families and designs take turns, so that twelve consecutive numbers have each pair."""
    rng = np.random.default_rng(seed_of("estimates", number))
    family = list(OUTCOMES)[number % len(OUTCOMES)]
    design = DESIGNS[number % len(DESIGNS)]

    # A tiny centre has no fit of its own, so few people would plan a meta-analysis with one.
    sizes = rng.integers(90, 180, rng.integers(3, 5)).tolist()
    if rng.random() < (0.1 if design == "meta" else 0.5):
        sizes += rng.integers(2, 5, rng.integers(1, 4)).tolist()

    further_covariates = [name for name in ("age", "stage", "dialysis") if rng.random() < 0.4]
    return Case(draw_patients(rng, sizes), family, design, ("treated", "troponin", *further_covariates))


def draw_patients(rng, sizes):
    """Return patients whose troponin confounds the treatment, and whose benefit differs between centres and regions."""
    centre = np.repeat(np.arange(len(sizes)), sizes)
    rows = len(centre)
    severity = rng.normal(size=rows)
    age = rng.normal(65, 10, rows).round()
    region = rng.choice(["city", "town", "village"], rows, p=[0.45, 0.35, 0.2])
    treated = rng.random(rows) < 1 / (1 + np.exp(-severity))

    troponin = np.exp(rng.uniform(0.5, 2.0) * severity)
    if rng.random() < 0.3:
        troponin[severity.argmax()] *= 30

    stage = rng.choice(["a", "b"], rows)
    stage[rng.choice(rows, rng.integers(1, 9), replace=False)] = "c"
    dialysis = np.isin(np.arange(rows), rng.choice(rows, rng.choice([2, 4, 12, 60]), replace=False))

    effect = rng.normal(-0.5, 0.4, len(sizes))[centre] - 0.6 * (region == "village")
    risk = effect * treated + 0.7 * severity + 0.02 * (age - 65) + 0.3 * (stage != "a") + 0.5 * dialysis
    rate = rng.choice([0.07, 0.15, 0.35]) * np.exp(risk)
    years = rng.exponential(1 / rate)

    return pd.DataFrame(
        {
            "centre": [f"centre{index}" for index in centre],
            "region": region,
            "treated": treated.astype(int),
            "age": np.where(rng.random(rows) < rng.choice([0, 0.005, 0.05]), np.nan, age),
            "troponin": troponin.round(4),
            "stage": stage,
            "dialysis": dialysis.astype(int),
            "score": (risk + rng.normal(size=rows)).round(3),
            "died": (years < 1).astype(int),
            "days": np.ceil(365 * np.minimum(years, 1)),
            "falls": rng.poisson(rate),
        }
    )
