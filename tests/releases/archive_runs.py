"""The tables, plans and simulated runs of a new release's archive. The data are synthetic."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import numpy as np

import hansa as hs
from tests.releases.harness import Table, list_metrics, write_text

ROUNDS: Final = "rounds = 6\ncohort = 3"

SOFTMAX: Final = """[learner]
name = "softmax"
batch_size = 8
optimizer = { name = "sgd", learning_rate = 0.3 }
"""
MLP: Final = """[learner]
name = "mlp"
hidden = [6]
batch_size = 8
optimizer = { name = "sgd", learning_rate = 0.1 }
"""
TORCH: Final = """[learner]
name = "torch"
model = "{module}:net"
loss = "cross_entropy"
batch_size = 8
"""
SKLEARN: Final = """[learner]
name = "sklearn"
estimator = "sklearn.linear_model:SGDClassifier"
"""
SOFTMAX_WITH_PENALTIES: Final = f"{SOFTMAX}l2 = [0.001, 0.1]\n"
LINEAR: Final = """[learner]
name = "linear"
"""
TREES: Final = """[learner]
name = "boosted_trees"
depth = 2
"""
SCRIPT: Final = """[learner]
name = "script"
program = "train"

[simulation.programs.train]
command = ["{python}", "bundle/train.py"]
"""
BUNDLED_SCRIPT: Final = """[learner]
name = "script"
program = "train.py"
initial = "bundled_model:build"
"""

ROWS: Final = """[data]
source = "csv:tables/rows/*.csv?target=ill"
partition = { name = "by_column", column = "file" }
"""
COLUMNS: Final = """[data.roles]
guest = "csv:tables/bank.csv?ids=id&target=ill"
host = { shop = "csv:tables/shop.csv?ids=id" }
"""
SITES: Final = """[data]
source = "site:"
sites.north.path = "tables/rows/north.csv"
sites.south.path = "tables/rows/south.csv"
sites.coast.path = "tables/rows/coast.csv"
"""
"""The files must exist, or else a manifest covers their absolute paths, which differ where the archive is opened."""
ENCODED_ROWS: Final = """[data]
source = "csv:tables/mixed.csv?target=ill&missing=mean&task=classes"
parties = 4
partition = { name = "dirichlet", alpha = 5.0, least = 10 }

[codebook]
a = { fill = 0.5, mean = 0.25, deviation = 2.0 }
ward = { categories = ["east", "west"] }
"""
"""A table with a category and missing values, so that the model file carries a preprocessor."""
SKEWED_ROWS: Final = ROWS.replace("tables/rows", "tables/skewed")
"""One party measures in another unit, so that its updates are outliers."""
UNEQUAL_ROWS: Final = """[data]
source = "csv:tables/rows/*.csv?target=ill"
parties = 4
partition = { name = "dirichlet", alpha = 5.0, least = 10 }
"""
"""The parties differ in size, so that their weights matter."""
VISITS: Final = ROWS.replace("tables/rows/*.csv?", "tables/visits/*.csv?person=mrn&")
"""Each patient has three rows."""
LOADED: Final = """[data]
source = "loader:{module}:load"
sites = { north = { shift = 0 }, south = { shift = 1 }, coast = { shift = 2 } }
"""
"""The digest of this data covers code."""
DEFINITIONS: Final = """[cohort]
measured = "d > -1.5"

[variables]
total = "a + b"
"""
UNTIDY_SITES: Final = """[data]
source = "csv:tables/untidy/*.csv?target=ill"
"""
"""Each site has a file with a category and missing values, so that an edition lets the sites agree on a schema and scales."""
DATED_ROWS: Final = """[data]
source = "csv:tables/dated/*.csv?target=ill&split_by=time:day"
"""
"""The latest rows are held out, so that an edition trains a second time on all rows."""
FINDINGS: Final = """[data]
source = "csv:tables/findings/*.csv"
"""
STAYS: Final = """[preparation]
non_negative = true

[data]
source = "csv:tables/stays/*.csv?target=days"
"""
SURVIVAL: Final = """[data]
source = "csv:tables/survival/*.csv?target=days&event=died"
"""
BENDS: Final = """[preparation]
bends = true
"""
NOTES: Final = """[embeddings]
note = "hf:backbone"

[data]
source = "csv:tables/notes/*.csv?target=ill"
"""
"""The notes are longer than the backbone's window, so the features show whether it reads all of them."""
LINKED: Final = """[variables.latest]
table = "labs"
take = "last"
value = "c"
time = "day"

[data]
source = "csv:"
options = { target = "ill", person = "mrn" }
sites.north = { path = "tables/people/north.csv", tables.labs = "csv:tables/labs/north.csv" }
sites.south = { path = "tables/people/south.csv", tables.labs = "csv:tables/labs/south.csv" }
sites.coast = { path = "tables/people/coast.csv", tables.labs = "csv:tables/labs/coast.csv" }
"""
EXAMPLE_BUDGET: Final = """[privacy]
epsilon = 8.0

[codebook]
a = { range = [-4, 4] }
b = { range = [-4, 4] }
c = { range = [-4, 4] }
d = { range = [-4, 4] }
ill = { categories = ["no", "yes"] }
"""
SHARED_BUDGET: Final = EXAMPLE_BUDGET.replace("[privacy]", '[privacy]\nnoise = "shared"')
SETUP_BUDGET: Final = """[privacy]
epsilon = 30.0
"""
"""The columns have no ranges, so the run learns them and stores them in ``codebook.toml``."""
CLIENT_BUDGET: Final = """[privacy]
epsilon = 50.0
delta = 1e-3
unit = "client"
"""
"""A plan without ``clip`` estimates the norm, so its checkpoint holds that estimate."""

OWN_CODE: Final = """import torch
from torch import nn


def net():
    return nn.Sequential(nn.Linear(4, 6), nn.ReLU(), nn.Linear(6, 2))


def load(split, shift=0):
    x = torch.sin(torch.arange(96.0) + shift + len(split)).reshape(24, 4)
    return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())


def drive(fed):
    model = fed.initial_model()
    for _ in range(fed.rounds):
        model = fed.train(model).model
    return model
"""
BUNDLED_MODEL: Final = """import numpy as np


def build():
    return {"w": np.zeros(1, np.float32)}
"""
TRAINING_SCRIPT: Final = """from bundled_model import build
from hansa import client

model = build()
for task in client.rounds(model):
    model["w"] += task.round
    client.send(model, examples=1)
"""


def make_stage(name: str, settings: str = "") -> str:
    """Return the TOML table of an aggregation stage."""
    return f'[[aggregation]]\nname = "{name}"\n{settings}\n'


def make_plan(protocol: str, settings: str, *tables: str) -> str:
    """Return the text of a plan from its protocol's name and settings, and its other tables."""
    header = f'seed = 7\n\n[protocol]\nname = "{protocol}"\n{settings}\n'
    return "\n".join([header, *tables])


def make_edition_plan(protocol: str, settings: str, *tables: str, edition: str = "0.8") -> str:
    """Return the text of a plan as :func:`make_plan` does, with an edition of the defaults.

    Earlier archives cover the earlier editions, so only a few plans name one of those.
    """
    return f'defaults = "{edition}"\n' + make_plan(protocol, settings, *tables)


CLIP: Final = make_stage("clip", "bound = 5.0")
TIGHT_CLIP: Final = make_stage("clip", "clip_norm = 0.1")
"""It changes the updates, so the rounds' records have notes."""
MEAN: Final = make_stage("mean")
SECURE_SUM: Final = make_stage("secure_sum")
CREDITS: Final = 'attribution = { method = "retraining", seeds = 1 }'
NOISED_MEAN: Final = make_stage("mean", 'weights = "uniform"') + make_stage("gaussian", "noise_multiplier = 0.1")
SMALL_SECUREBOOST: Final = 'security_level = "toy"\ntrees = { rounds = 6, max_depth = 2 }'
SCORECARD: Final = 'epochs = 6\nencryption = "112-bit"\nbands = 4\nscorecard = { points = 600, odds = 50, pdo = 20, bad_class = "yes" }'
QUARANTINE: Final = make_stage("quarantine", "strikes = 1.5\nfar = 2.5") + make_stage("median")

PLANS: Final = {
    "fedavg": make_plan("fedavg", ROUNDS, SOFTMAX, CLIP, MEAN, ROWS),
    "fedadam": make_plan("fedadam", f"{ROUNDS}\nserver_learning_rate = 0.05", MLP, ROWS),
    "scaffold": make_plan("scaffold", ROUNDS, MLP, ROWS),
    "fedbuff": make_plan("fedbuff", "rounds = 6\nconcurrency = 3\nbuffer = 2", SOFTMAX, ROWS),
    "dpsgd": make_plan("dpsgd", 'rounds = 6\ntopology = "ring"', SOFTMAX, ROWS),
    "faults": make_plan("fedavg", ROUNDS, SOFTMAX, ROWS, "[simulation]\nfaults = { delay = [0.0, 1.0] }\n"),
    "torch": make_plan("fedavg", ROUNDS, TORCH, ROWS),
    "sklearn": make_plan("fedavg", ROUNDS, SKLEARN, ROWS),
    "ditto": make_plan("ditto", f"{ROUNDS}\npull = 0.3", SOFTMAX, ROWS),
    "top_k": make_plan("fedavg", ROUNDS, MLP, make_stage("top_k", "share = 0.2"), MEAN, ROWS),
    "secure_sum": make_plan("fedavg", "rounds = 6\ncohort = 4", SOFTMAX, CLIP, SECURE_SUM, ROWS),
    "gaussian": make_plan("fedavg", ROUNDS, SOFTMAX, CLIP, NOISED_MEAN, ROWS),
    "quarantine": make_plan("fedavg", "rounds = 6\ncohort = 4", SOFTMAX, QUARANTINE, SKEWED_ROWS),
    "boosting": make_plan("boosting", "rounds = 6\nshown = true", TREES, ROWS),
    "shared_regression": make_plan("shared_regression", "epochs = 6", COLUMNS),
    "preprocessor": make_plan("fedavg", f'{ROUNDS}\nsampling = "turns"', SOFTMAX, ENCODED_ROWS),
    "person": make_plan("fedavg", ROUNDS, SOFTMAX, VISITS),
    "definitions": make_plan("fedavg", 'rounds = 6\ncohort = "all"', SOFTMAX, DEFINITIONS, ROWS),
    "driver": make_plan("driver", 'rounds = 6\nmain = "{module}:drive"', SOFTMAX, ROWS),
    "loader": make_plan("fedavg", ROUNDS, TORCH, LOADED),
    "script": make_plan("fedavg", ROUNDS, SCRIPT, SITES),
    "bundle": 'code = "bundle"\n' + make_plan("fedavg", ROUNDS, BUNDLED_SCRIPT, SITES),
    "scales": make_edition_plan("fedavg", "rounds = 6", MLP, SECURE_SUM, UNTIDY_SITES),
    "secure_trees": make_edition_plan("boosting", "rounds = 6", TREES, SECURE_SUM, UNTIDY_SITES, edition="0.5"),
    "private_trees": make_edition_plan("boosting", "rounds = 6", TREES, SECURE_SUM, EXAMPLE_BUDGET, ROWS),
    "example_dp": make_edition_plan("fedavg", "rounds = 6", SOFTMAX, SECURE_SUM, EXAMPLE_BUDGET, ROWS),
    "estimated_clip": make_plan("fedavg", "rounds = 6\ncohort = 4", SOFTMAX, CLIENT_BUDGET, ROWS),
    "linked": make_edition_plan("fedavg", "rounds = 6", SOFTMAX, LINKED),
    "fleet": make_edition_plan(
        "fleet", 'population = "phones"\nrounds = 6\ncohort = 3\nmin_separation = 1', SOFTMAX, ROWS
    ),
    "credits": make_edition_plan("fedavg", f"rounds = 4\n{CREDITS}", SOFTMAX, SECURE_SUM, ROWS),
    "transfer": make_edition_plan("transfer_learning", "", COLUMNS),
    "assessed_trees": make_edition_plan("boosting", "rounds = 6", TREES, SECURE_SUM, UNTIDY_SITES, edition="0.6"),
    "assessed_softmax": make_edition_plan("fedavg", "rounds = 6", SOFTMAX, SECURE_SUM, UNTIDY_SITES),
    "private_setup": 'target = "ill"\n'
    + make_edition_plan("boosting", "rounds = 6", TREES, SECURE_SUM, SETUP_BUDGET, ROWS),
    "secureboost": make_edition_plan("secureboost", SMALL_SECUREBOOST, COLUMNS, edition="0.6"),
    "ridge_regression": make_edition_plan("mpc_regression", "epochs = 6", COLUMNS),
    "split_learning": make_edition_plan("split_learning", "epochs = 6", COLUMNS),
    "proposed_trees": make_edition_plan("boosting", "rounds = 6", TREES, SECURE_SUM, UNTIDY_SITES),
    "refitted_trees": make_edition_plan("boosting", "rounds = 6", TREES, SECURE_SUM, DATED_ROWS),
    "refitted_softmax": make_edition_plan("fedavg", "rounds = 6", SOFTMAX, SECURE_SUM, DATED_ROWS, edition="0.7"),
    "penalties": make_edition_plan("fedavg", "rounds = 6", SOFTMAX_WITH_PENALTIES, UNTIDY_SITES),
    "findings": 'targets = ["ill", "frail"]\n'
    + make_edition_plan("fedavg", "rounds = 6", LINEAR, SECURE_SUM, FINDINGS),
    "whole_notes": make_edition_plan("fedavg", "rounds = 6", SOFTMAX, NOTES),
    "scorecard": make_edition_plan("mpc_regression", SCORECARD, COLUMNS),
    "keyed_secureboost": make_edition_plan("secureboost", SMALL_SECUREBOOST, COLUMNS),
    "weighted_sum": make_edition_plan("fedavg", "rounds = 6", SOFTMAX, TIGHT_CLIP, SECURE_SUM, UNEQUAL_ROWS),
    "network": make_edition_plan("fedadam", "rounds = 6", TORCH, LOADED),
    "bends": make_edition_plan("fedavg", "rounds = 6", SOFTMAX, SECURE_SUM, EXAMPLE_BUDGET, BENDS, ROWS),
    "shared_noise": make_edition_plan("fedavg", "rounds = 6", SOFTMAX, SECURE_SUM, SHARED_BUDGET, ROWS),
    "non_negative": make_edition_plan("fedavg", "rounds = 6", LINEAR, SECURE_SUM, STAYS),
    "hazards": make_edition_plan("boosting", "rounds = 6", TREES, SECURE_SUM, SURVIVAL),
}
SCRIPT_PLANS: Final = ("script", "bundle")
"""Their models are bare tensors, which Hansa can neither rebuild nor predict with."""
UNINTERRUPTED_PLANS: Final = ("transfer", "scorecard")
"""They have no checkpoint in the round in which the others are interrupted."""


class Interruption:
    """A tracker that raises KeyboardInterrupt in round 3."""

    def begin(self, info: Any) -> None:
        """Do nothing."""

    def round(self, record: Any) -> None:
        """Interrupt the run."""
        if record.round == 3:
            raise KeyboardInterrupt

    def end(self, end: Any) -> None:
        """Do nothing."""


def write_inputs() -> None:
    """Write the tables and the scripts that the plans name."""
    rows = []
    for number, features in enumerate(np.random.default_rng(0).normal(size=(250, 4)).round(2)):
        row = dict(zip("abcd", map(str, features), strict=True))
        row["ill"] = "yes" if features[:3].sum() > 0 else "no"
        row["id"] = str(number)
        row["mrn"] = f"P{number // 3}"
        row["ward"] = "east" if features[3] > 0 else "west"
        row["frail"] = "yes" if features[3] > features[0] else "no"
        row["day"] = str(np.datetime64("2020-01-01") + number % 60)
        row["days"] = f"{10 * np.exp(-features[0]):.1f}"
        row["died"] = "1" if number % 4 else "0"
        row["note"] = "very " * 20 + ("bad" if features[0] > 0 else "good")
        rows.append(row)

    for number, name in enumerate(("north", "south", "coast", "hills")):
        own_rows = rows[60 * number : 60 * (number + 1)]
        _write_table(f"rows/{name}", own_rows, ["a", "b", "c", "d", "ill"])
        _write_table(f"visits/{name}", own_rows, ["mrn", "a", "b", "c", "d", "ill"])
        _write_table(f"dated/{name}", own_rows, ["day", "a", "b", "c", "ill"])
        _write_table(f"findings/{name}", own_rows, ["a", "b", "c", "d", "ill", "frail"])
        _write_table(f"notes/{name}", own_rows, ["b", "note", "ill"])
        _write_table(f"stays/{name}", own_rows, ["a", "b", "c", "days"])
        _write_table(f"survival/{name}", own_rows, ["a", "b", "c", "days", "died"])
        _write_linked_tables(name, own_rows)

        with_gaps = [row if index % 7 else {**row, "a": ""} for index, row in enumerate(own_rows)]
        _write_table(f"untidy/{name}", with_gaps, ["a", "b", "c", "ward", "ill"])

        if name == "hills":
            own_rows = [{**row, "d": f"{row['d']}e2"} for row in own_rows]
        _write_table(f"skewed/{name}", own_rows, ["a", "b", "c", "d", "ill"])
    _write_table("bank", rows[:100], ["id", "a", "b", "ill"])
    _write_table("shop", rows[10:110], ["id", "c", "d"])
    new_rows = [{**row, "latest": row["c"]} for row in rows[240:]]
    _write_table("new", new_rows, ["a", "b", "c", "d", "ward", "latest", "note"])

    for row in rows[::7]:
        row["a"] = ""
    _write_table("mixed", rows[:120], ["a", "b", "ward", "ill"])

    write_text("bundle/train.py", TRAINING_SCRIPT)
    write_text("bundle/bundled_model.py", BUNDLED_MODEL)


def _write_linked_tables(site: str, rows: list[dict[str, str]]) -> None:
    """Write a table with one row for each person, and one with two measurements of each."""
    people = [{**row, "mrn": f"P{row['id']}"} for row in rows]
    _write_table(f"people/{site}", people, ["mrn", "a", "b", "ill"])

    earlier = [{**person, "day": "2020-01-01", "c": person["d"]} for person in people]
    later = [{**person, "day": "2021-01-01"} for person in people]
    _write_table(f"labs/{site}", earlier + later, ["mrn", "day", "c"])


def _write_table(name: str, rows: list[dict[str, str]], columns: list[str]) -> None:
    lines = [",".join(columns)]
    lines += [",".join(row[column] for column in columns) for row in rows]
    write_text(f"tables/{name}.csv", "\n".join(lines) + "\n")


def store_runs(module: str) -> dict[str, Table]:
    """Store the runs of all plans, and return what is found in each. ``module`` names the file with the user's code."""
    # Only the recording needs this slow import.
    from tests.data.embedding.tiny_backbones import save_text_model

    save_text_model(Path("backbone"))
    write_text(f"{module}.py", OWN_CODE)
    return {name: _store_run(name, text.replace("{module}", module)) for name, text in PLANS.items()}


def _store_run(name: str, text: str) -> Table:
    """Store a run that has ended, and the same run interrupted."""
    plan = Path(f"{name}.toml")
    write_text(plan, f'name = "{name}"\n{text}')

    folder = Path("runs", name)
    run = hs.simulate(plan, folder=folder).raise_if_failed()
    if name not in UNINTERRUPTED_PLANS:
        interrupted = hs.simulate(plan, folder=f"{folder}-interrupted", trackers=[Interruption()])
        assert interrupted.status == "interrupted", (name, interrupted.status)

    for log in Path("runs").glob("*/logs/*.log"):
        log.unlink()  # a script's log names folders of this machine

    saved = hs.read_run(folder)
    found = {
        "digest": hs.Plan.load(plan).digest,
        "metrics": list_metrics(saved.records),
        "model": None,
        "predictions": None,
    }
    if (folder / "model.safetensors").exists():
        found["model"] = run.params.flat.tolist()
        if name in SCRIPT_PLANS:
            found["bare tensors"] = True
        elif name not in ("loader", "network"):  # their models have no columns
            found["predictions"] = saved.predict("tables/new.csv")
    return found
