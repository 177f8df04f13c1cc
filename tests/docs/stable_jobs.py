"""The stable jobs as small plans on the planted sites. They run in the folder of the tables."""

import sys
import tomllib
from functools import cache
from pathlib import Path

import hansa as hs
from hansa.config.toml import to_toml
from hansa.vertical import PredictionRequest
from tests.docs.planted_sites import DIAGNOSES, ID, SITES
from tests.generated.small_driver import REFERENCE

CODEBOOK = {
    "died": {"categories": ["no", "yes"]},
    "diagnosis": {"categories": list(DIAGNOSES)},
    "age": {"range": [18, 100]},
    "ferritin": {"range": [0, 400]},
}
STUDY = {
    "name": "study",
    "analyses": {
        "baseline": {"name": "table_one", "columns": ["age", "ferritin", "diagnosis"], "by": "died"},
        "diagnoses": {"name": "contingency", "rows": "diagnosis", "columns": "died"},
        "means": {"name": "statistics", "columns": ["age", "ferritin"]},
    },
}
DIAGNOSIS_COUNTS = {"name": "table_one", "columns": ["diagnosis"]}
SCRIPT = """
import numpy as np
from hansa import client

model = {"weights": np.zeros(2, np.float32)}
for task in client.rounds(model, evaluate=lambda: (30, {"accuracy": 0.5})):
    client.send(model, examples=120)
"""

OPEN = {"aggregation": [{"name": "mean"}]}
DEFAULT_AGGREGATION = {"aggregation": None}
PRIVATE = {"privacy": {"epsilon": 3.0, "unit": "example"}, "codebook": CODEBOOK}
NO_TRAINING_TABLE = dict.fromkeys(("target", "features", "preparation"))
QUERY = {"protocol": {"name": "analysis", "query": STUDY}, "learner": None} | NO_TRAINING_TABLE
HISTOGRAM = {"name": "analysis", "query": {"name": "histogram", "column": "age", "edges": [0, 55, 100]}}
UNSCALED = {"preparation": {"task": "classification", "standardize": "none"}}
EVALUATION = {"protocol": {"name": "evaluate"}, "learner": {"name": "softmax"}} | UNSCALED
VARIANTS_OF_FEDAVG = ("fedsgd", "fedprox", "fedavgm", "fedadagrad", "fedadam", "fedyogi", "qfedavg", "ditto", "fedbuff")


def average(protocol, **settings):
    return {"protocol": {"name": protocol, "rounds": 2, **settings}, "learner": {"name": "softmax"}}


HORIZONTAL = {
    "starter": {},
    "private-starter": {},
    "private-trees": {},
    "site-feature": {"features": ["age", "hospital"], "preparation": {"task": "classification"}},
    "open-proposals": {"protocol": {"name": "boosting", "rounds": 2, "propose_trees": True, "reveal_histograms": True}}
    | OPEN,
    "open-trees": {"protocol": {"name": "boosting", "rounds": 2, "reveal_histograms": True}} | OPEN,
    "bagging": {"protocol": {"name": "boosting", "rounds": 2, "bagging": True}} | DEFAULT_AGGREGATION,
    "fedavg": average("fedavg"),
    "open-fedavg": average("fedavg") | OPEN,
    "sampled": average("fedavg", cohort=2),  # a sampled cohort has no session keys
    "penalties": average("fedavg") | OPEN | {"learner": {"name": "softmax", "l2": [0.01, 0.1]}},
    "regression": average("fedavg") | {"learner": {"name": "linear"}, "target": "ferritin", "features": ["age"]},
    **{name: average(name) | DEFAULT_AGGREGATION for name in VARIANTS_OF_FEDAVG},
    "two-servers": average("fedavg")
    | {"aggregation": [{"name": "clip", "clip_norm": 1.0}, {"name": "two_server_sum"}]},
    "private-fedavg": average("fedavg") | PRIVATE,
    "script": average("fedavg")
    | NO_TRAINING_TABLE
    | {
        "learner": {"name": "script", "program": "train"},
        "data": {"source": "site:", "sites": {site: {"path": f"sites/{site}.csv"} for site in SITES}},
        "simulation": {"programs": {"train": {"command": [sys.executable, "train.py"]}}},
    },
    "driver": average("driver", main=REFERENCE) | DEFAULT_AGGREGATION | UNSCALED,
    "hierarchical": average("hierarchical", edges={"region": list(SITES)}) | DEFAULT_AGGREGATION,
    "gossip": average("d_psgd") | DEFAULT_AGGREGATION | {"learner": {"name": "softmax", "metrics": ["roc_auc"]}},
    "study": QUERY,
    "study-without-person": QUERY | {"protocol": {"name": "analysis", "query": DIAGNOSIS_COUNTS}},
    "open-query": QUERY | OPEN | {"protocol": HISTOGRAM},
    "private-query": QUERY | {"protocol": HISTOGRAM | {"record_level_dp": {"epsilon": 1.0}}},
    "evaluation": EVALUATION,
    "open-evaluation": EVALUATION | OPEN,
    "cross-site": {"protocol": {"name": "cross_site"}, "learner": {"name": "softmax"}} | DEFAULT_AGGREGATION,
}
"""What each job replaces in the starter plan. None removes an entry."""

TOY_KEYS = {"security_level": "toy"}
PREDICTIONS = ("joint_prediction", "online_prediction", "prediction_service")
VERTICAL = {
    "psi": {},
    "unbalanced_psi": {},
    "joint_correlation": TOY_KEYS,
    "secureboost": TOY_KEYS | {"trees": {"rounds": 2, "max_depth": 2}},
    "mpc_regression": {},
    "weighted-mpc-sgd": {"name": "mpc_regression", "learning_rate": 0.1, "epochs": 2},
    "transfer_learning": TOY_KEYS,
    **{name: {} for name in PREDICTIONS},
}
"""The settings of each vertical protocol."""


def make_plan(job):
    """Write a job's plan, and return it."""
    tables = _describe_vertical(job) if job in VERTICAL else _describe_horizontal(job)
    Path(f"{job}.toml").write_text(to_toml(tables | {"name": job}))
    Path("train.py").write_text(SCRIPT)
    return hs.Plan.load(f"{job}.toml")


@cache
def _write_starter(folder, **options):
    return hs.starter_plan(f"{folder}/sites/*.csv", "died", **options).to_toml()


def _describe_horizontal(job):
    options = {"private-starter": {"private": True}, "private-trees": {"private": True, "model": "trees"}}
    tables = tomllib.loads(_write_starter(Path.cwd(), **options.get(job, {})))
    tables["protocol"]["rounds"] = 2
    if job == "private-starter":  # these plans go to a hub directly, so no submission counts the sites
        tables["protocol"]["cohort"] = len(SITES)
    if job == "regression":
        tables["preparation"]["task"] = "regression"
        del tables["preparation"]["positive_class"]
    if job.endswith(("study", "query")):  # a query has no group column, so the owners name the person
        tables["data"]["source"] += "?person=patient_id"

    return {key: value for key, value in (tables | HORIZONTAL[job]).items() if value}


def locate_columns(role, folder="."):
    """Return the source of the guest's or the host's table."""
    source = f"csv:{folder}/{role}.csv?ids=record&drop=name&person=patient_id"
    return f"{source}&target=died" if role == "guest" else source


def _describe_vertical(job):
    roles = {"guest": locate_columns("guest"), "host": {"lab": locate_columns("host")}}
    if job.startswith("weighted"):
        roles["guest"] += "&weight=age"

    return {
        "published_constructions_only": True,
        "protocol": {"name": job, **VERTICAL[job]},
        "data": {"roles": roles},
        "inputs": {"model": "run:secureboost"} if job in PREDICTIONS else {},
    }


def list_requests(job):
    """Return what the parties' owners ask during a job."""
    return {"guest": [PredictionRequest(1, [[f"{ID}-0"]])]} if job == "prediction_service" else None
