"""Runs a query on a table of patients under the output checks of a node."""

import numpy as np

import hansa as hs
from tests.generated.disclosure.hospitals import POLICY, make_plan, simulate_at_nodes
from tests.generated.disclosure.patients import PATIENTS, divide_among_sites, make_patients


def run(query, is_secure=True, policy=POLICY, variables=None, **columns):
    rng = np.random.default_rng(2)
    patients = make_patients().assign(days=rng.integers(1, 700, PATIENTS), died=rng.integers(0, 2, PATIENTS))
    data = hs.data.load(divide_among_sites(patients.assign(**columns)))
    return simulate_at_nodes(make_plan(query, is_secure, variables=variables or {}), data, policy)


def ask(query, **options):
    return run(query, **options).raise_if_failed().results["server"]
