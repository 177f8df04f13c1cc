"""The Python API that 0.5.0 added: starter plans, its edition, linked tables, clusters, R's formulas and transfer learning."""

from pathlib import Path

import numpy as np
import pandas as pd

import hansa as hs
from hansa.analytics import Analysis, Regression, Statistics, Survival
from support.tables import SITES, make_patients

frames = {site: make_patients(150, seed) for seed, site in enumerate(SITES)}


def simulate(plan, data=None, **arguments):
    return hs.simulate(plan, data, progress=False, **arguments).raise_if_failed()


def ask(query, data, **definitions):
    plan = hs.Plan(Analysis(query=query), aggregation=hs.secure_sum(), defaults="0.5", **definitions)
    return simulate(plan, data).results["server"]


starter = hs.starter_plan(frames, "ill")
assert starter.preparation["drop"] == ["patient"]

# The sites agree on scales and fill values.
tables = {site: frame.drop(columns="patient") for site, frame in frames.items()}
plan = hs.Plan(hs.FedAvg(rounds=5), hs.learners.Softmax(), hs.secure_sum(), defaults="0.5", target="ill")
trained = simulate(plan, hs.data.load(tables))
assert trained.metrics["test_roc_auc"] > 0.8
assert trained.rehearsal

# One site lacks a column.
without_pressure = tables | {"west": tables["west"].drop(columns="pressure")}
ages = ask(Statistics(("age", "pressure")), hs.data.load(without_pressure), optional_columns=["pressure"])
assert ages["count"]["age"] == 450
assert ages["count"]["pressure"] < 300

# Each patient has two visits, which end with one of two competing events, or with none.
rng = np.random.default_rng(0)
visits = {}
for site, frame in frames.items():
    twice = pd.concat([frame, frame], ignore_index=True)
    visits[site] = twice.assign(days=rng.integers(1, 8, 300), status=rng.integers(0, 3, 300))

model = Regression(formula="ill ~ age + factor(ward)", family="binomial", cluster="patient")
assert ask(model, hs.data.load(visits)).to_pandas().loc["age", "coefficient"] > 0
print(ask(Survival(time="days", event="status", event_value=1, competing=2), hs.data.load(visits)))

# A variable from a linked table
Path("linked").mkdir()
LINKED = """
defaults = "0.5"
purpose = "Count the visits of each patient"
variables.visits = { table = "visits", take = "count" }
protocol = { name = "analysis", query = { name = "statistics", columns = ["visits"] } }
aggregation = [{ name = "secure_sum" }]

[data]
source = "csv:"
options.person = "patient"
"""
for site in SITES:
    frames[site].to_csv(f"linked/{site}.csv", index=False)
    visits[site].to_csv(f"linked/{site}-visits.csv", index=False)
    LINKED += f'sites.{site} = {{ path = "{site}.csv", tables.visits = "csv:{site}-visits.csv" }}\n'

Path("linked/plan.toml").write_text(LINKED, encoding="utf-8")
assert round(simulate("linked/plan.toml").results["server"]["mean"]["visits"], 3) == 2

# A host without labels gets a model of its own column.
Path("transfer").mkdir()
TRANSFER = """
defaults = "0.5"
protocol = { name = "transfer_learning" }
data.roles = { guest = "csv:guest.csv?ids=patient&target=ill", host = { insurer = "csv:host.csv?ids=patient" } }
"""
patients = make_patients(300, seed=5).dropna()
patients[["patient", "pressure", "ill"]].to_csv("transfer/guest.csv", index=False)
patients[["patient", "age"]].to_csv("transfer/host.csv", index=False)

Path("transfer/plan.toml").write_text(TRANSFER, encoding="utf-8")
simulate("transfer/plan.toml", folder="transfer/run")
assert np.mean(hs.read_run("transfer/run").predict("transfer/host.csv") == patients["ill"]) > 0.6
