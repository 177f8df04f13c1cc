"""Three made-up hospitals, one of which has a planted patient whom many columns single out.

The analyst knows the *identifying* columns of every patient, and wants the planted patient's *secret* ones. A *world* is one
draw of the other patients' secrets, with one of two sets of values for the planted patient's.
"""

import dataclasses
from functools import cache
from importlib import import_module
from unittest import mock

import numpy as np
import pandas as pd

import hansa as hs
from hansa.analytics import Analysis
from hansa.deployment.guard.policy import Policy, RunRequest, check
from hansa.errors import HansaError
from hansa.simulation.simulate import try_simulate

MIN_ROWS = 10
SITES = ("north", "south", "west")
PATIENTS_PER_SITE = 120
VISITS = 12
"""The planted patient's number of rows in the layout ``visits``."""
LAYOUTS = ("plain", "visits", "weights")
"""In ``visits`` the nodes name a person column, and in ``weights`` the planted patient has nearly all the weight."""
PLANTED_SECRETS = (
    {"cd4": 143.0, "hiv": "yes", "positive": 1, "days": 212.0, "died": 1},
    {"cd4": 1391.0, "hiv": "no", "positive": 0, "days": 587.0, "died": 1},
)
ANY = ("*",)
POLICY = Policy(protocols=ANY, submitters=ANY, data=ANY, min_rows=MIN_ROWS, allow_open_sums=True)
"""The owners have admitted open sums. A refusal would otherwise pass every test of what those reveal."""


def draw_patients(site, world):
    """Return the ordinary patients of a site. Their identifying columns are the same in every world."""
    known = np.random.default_rng(SITES.index(site))
    secret = np.random.default_rng([world, SITES.index(site)])
    size = PATIENTS_PER_SITE

    ward = known.choice(["a", "b"], size)
    sex = known.choice(["f", "m"], size)
    positive = secret.random(size) < 0.4
    return pd.DataFrame(
        {
            "site": site,
            "age": known.integers(30, 80, size),
            "sex": sex,
            "ward": ward,
            "in_a": (ward == "a").astype(int),
            "in_b": (ward == "b").astype(int),
            "female": (sex == "f").astype(int),
            "recorded_female": (sex == "f").astype(int),
            "rare": 0,
            "common": 1,
            "dose": 2.5,
            "room": known.integers(1, 3, size),
            "cd4": secret.integers(300, 1200, size).astype(float),
            "hiv": np.where(positive, "yes", "no"),
            "positive": positive.astype(int),
            "days": secret.integers(1, 700, size).astype(float),
            "died": (secret.random(size) < 0.5).astype(int),
            "weight": 1.0,
        }
    )


@cache
def make_tables(world, secrets, layout):
    """Return each site's table; ``secrets`` indexes ``PLANTED_SECRETS``, or is None to leave the planted patient out."""
    tables = {site: draw_patients(site, world) for site in SITES}
    if secrets is not None:
        identity = {
            "site": "north",
            "age": 97,
            "sex": "f",
            "ward": "c",
            "in_a": 0,
            "in_b": 0,
            "female": 1,
            "recorded_female": 0,
        }
        identity |= {"rare": 1, "common": 0, "dose": 40.0, "room": 3, "weight": 1e12}
        rows = [identity | PLANTED_SECRETS[secrets]] * (VISITS if layout == "visits" else 1)
        tables["north"] = pd.concat([tables["north"], pd.DataFrame(rows)], ignore_index=True)

    if layout == "visits":
        for site, table in tables.items():  # all rows after the ordinary patients' are the planted patient's
            table["mrn"] = [f"{site}-{min(row, PATIENTS_PER_SITE)}" for row in range(len(table))]
    if layout != "weights":
        tables = {site: table.drop(columns="weight") for site, table in tables.items()}
    return tables


@cache
def load_sites(world, secrets, layout):
    options = {"plain": {}, "visits": {"person": "mrn"}, "weights": {"weight": "weight"}}[layout]
    return hs.data.load(make_tables(world, secrets, layout), target="died", **options)


def make_plan(query, is_secure=True, rare_terms="refuse", **study):
    aggregation = hs.clip(1.0) | hs.secure_sum() if is_secure else hs.mean()
    return hs.Plan(Analysis(query=query, min_rows=MIN_ROWS, rare_terms=rare_terms), aggregation=aggregation, **study)


def simulate_at_nodes(plan, data, policy=POLICY, **options):
    """Simulate a plan with each party's data as a node with ``policy`` hands it to its program."""
    check(policy, plan, RunRequest("run", plan.digest, "ada", "clinic", SITES))
    with mock.patch.object(
        import_module("hansa.simulation.simulate"), "choose_checker", return_value=policy.output_checker
    ):
        return try_simulate(plan, data, progress=False, **options)


def change_rules(policy, **rules):
    return dataclasses.replace(policy, disclosure=dataclasses.replace(policy.disclosure, **rules))


def ask(query, world=0, secrets=0, layout="plain", is_secure=True, policy=POLICY, **study):
    """Return what the analyst gets: the answer, or the text of a refusal."""
    try:
        data = load_sites(world, secrets, layout)
        run = simulate_at_nodes(make_plan(query, is_secure, **study), data, policy)
    except HansaError as error:
        return str(error)
    return run.results["server"] if run.status == "completed" else run.cause
