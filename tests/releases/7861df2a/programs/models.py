"""The Python API that 0.7.0 added: proposed trees, a second training, several penalties and findings, and scorecards."""

import pandas as pd

import hansa as hs
from hansa.vertical import PSI, MPCRegression
from support.tables import SITES, make_patients

tables = {site: make_patients(150, seed).drop(columns="patient") for seed, site in enumerate(SITES)}
patient = {"age": 85, "pressure": 160.0, "ward": "east"}


def train(plan, sites, folder):
    """Return a run's final metrics, and its model."""
    trained = hs.simulate(plan, hs.data.load(sites), folder=folder, progress=False).raise_if_failed()
    return trained.metrics, hs.read_run(folder).artifact()


# The edition lets the sites propose the trees, and holds out rows by a key.
plan = hs.Plan(hs.FederatedGBDT(rounds=3), hs.learners.BoostedTrees(), hs.secure_sum(), defaults="0.7", target="ill")
assert plan.protocol.propose_trees and plan.preparation["split_key"] == "auto"
metrics, model = train(plan, tables, "trees")
assert metrics["party_roc_auc"] > 0.8
assert model.predict(patient) == ["yes"]

# After a split by time, the model is trained again on all rows. The run chooses one of several penalties.
dated = {site: table.assign(day=pd.date_range("2020-01-01", periods=len(table))) for site, table in tables.items()}
plan = hs.Plan(
    hs.FedAvg(rounds=3, refit=True),
    hs.learners.Softmax(l2=(0.001, 0.1)),
    defaults="0.7",
    target="ill",
    features=("age", "pressure", "ward"),
    preparation={"split_by": "time:day", "positive_class": "yes"},
)
metrics, model = train(plan, dated, "refitted")
assert metrics["chosen_l2"] in (0.001, 0.1)
assert model.predict(patient) == ["yes"]

# Several findings
findings = {site: table.assign(frail=table["age"] > 70) for site, table in tables.items()}
plan = hs.Plan(hs.FedAvg(rounds=10), hs.learners.Linear(), defaults="0.7", targets=("ill", "frail"))
_, model = train(plan, findings, "findings")
assert model.predict(patient) == ["ill|frail"]

# The starter's linear model
starter = hs.starter_plan(tables, "ill", model="linear")
assert isinstance(starter.learner, hs.learners.Softmax)

# A backbone reads whole texts, unless the plan declines.
notes = {"target": "ill", "embeddings": {"note": "hf:org/encoder"}, "checkpoints": {"org/encoder": ""}}
whole = hs.Plan(hs.FedAvg(), hs.learners.Softmax(), defaults="0.7", **notes)
cropped = hs.Plan(hs.FedAvg(), hs.learners.Softmax(), defaults="0.7", embed_whole=False, **notes)
assert whole.embed_whole and not cropped.embed_whole

# A regression on bands, for a guest with several rows for one ID
scorecard = MPCRegression(bands=4, align=PSI(split_key="auto", duplicates="guest"))
assert hs.Plan(scorecard, defaults="0.7").protocol.bands == 4
