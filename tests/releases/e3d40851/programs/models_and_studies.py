"""The Python API that 0.6.0 added: pooled scores, single rows, estimators, ONNX trees, restricted analyses and facts."""

import onnxruntime
from sklearn.metrics import roc_auc_score

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.core.capabilities import LearnerFacts, StageFacts, get_learner_facts, get_stage_facts
from hansa.core.protocol import ProtocolFacts, get_protocol_facts
from support.commands import run
from support.tables import SITES, make_patients

tables = {site: make_patients(150, seed).drop(columns="patient") for seed, site in enumerate(SITES)}
later = make_patients(200, seed=9).drop(columns="patient")

plan = hs.Plan(hs.FederatedGBDT(rounds=5), hs.learners.BoostedTrees(), hs.secure_sum(), defaults="0.6", target="ill")
trained = hs.simulate(plan, hs.data.load(tables), folder="trees", progress=False).raise_if_failed()
assert trained.metrics["party_roc_auc"] > 0.8

# One row at a time, with a threshold
model = hs.read_run("trees").artifact()
patient = {"age": 85, "pressure": 160.0, "ward": "east"}
assert model.predict(patient) == ["yes"]
assert model.predict(patient, threshold=0.999) == ["no"]

# The model as a scikit-learn estimator, and as an ONNX graph
labels = later.pop("ill")
estimator = model.to_sklearn()
assert roc_auc_score(labels, estimator.predict_proba(later)[:, 1]) > 0.8

run("export", "trees", "trees.onnx")
assert onnxruntime.InferenceSession("trees.onnx").get_inputs()

# An analysis of some rows
query = Analysis(query=Statistics(("age",), where="age >= 60"))
study = hs.Plan(query, aggregation=hs.secure_sum(), defaults="0.6")
answer = hs.simulate(study, hs.data.load(tables), progress=False).raise_if_failed().results["server"]
assert answer["count"]["age"] == sum((table["age"] >= 60).sum() for table in tables.values())

# Components declare their facts in records.
assert isinstance(get_protocol_facts(plan.protocol), ProtocolFacts)
assert isinstance(get_learner_facts(plan.learner), LearnerFacts)
assert isinstance(get_stage_facts(hs.secure_sum()), StageFacts)
