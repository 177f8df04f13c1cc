"""Records ``scorecards.tar.xz``, the runs of the protocol ``scorecard``, which 0.8.0 was the last release to have.

    PYTHONPATH=SOURCE_OF_0.8.0 python -m tests.releases.record_scorecards

The archive has two simulated cards, one in whole points and one unrounded, and the homes of a federation that has built a third.
Beside each are the scores that the release gave some applicants.
"""

import contextlib
import shutil
import tarfile
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd

from tests.releases.harness import HERE, ask_json, run_command, run_machine, wait_for_run, write_text

ARCHIVE = HERE / "scorecards.tar.xz"

PLAN = """name = "{name}"
{edition}
protocol = {{ {protocol} }}
inputs = {{ {inputs} }}

[data.roles]
guest = "csv:bank.csv?ids=customer&target=loan"
host = {{ bureau = "csv:bureau.csv?ids=customer" }}

[deployment.roles]
guest = {{ nodes = ["bank"], data = "customers" }}
host = {{ nodes = ["bureau"], data = "customers" }}
"""
SELECTION = 'name = "feature_selection", woe_encode = true, bins = 4'
REGRESSION = 'name = "mpc_regression", epochs = 6'
CARD = 'name = "scorecard", points = 500, pdo = 40, reasons = 3, bad_class = "bad"'

# TLS reads the real clock, so the certificates last a century.
HUB_TOML = """listen = "127.0.0.1:0"
certificates = { authority = "36500d", hub = "36500d", node = "36500d", person = "36500d" }
"""
BINDINGS = {
    "bank": 'customers.source = "csv:../../bank.csv?ids=customer&target=loan"\n'
    'applicants.source = "csv:../../applicants.csv?ids=customer"',
    "bureau": 'customers.source = "csv:../../bureau.csv?ids=customer"',
}
POLICY = """[policy]
profile = "trusted"
approval = "automatic"
submitters = ["ada"]
data = ["*"]
protocols = ["feature_selection", "mpc_regression", "scorecard", "joint_prediction"]
aggregators = ["hub"]
trust_hub = true
published_constructions_only = false
"""


def write_tables():
    rng = np.random.default_rng(0)
    people = pd.DataFrame(rng.normal(size=(330, 4)).round(2), columns=["age", "debt", "arrears", "inquiries"])
    people["loan"] = np.where(people.sum(axis=1) - 1 > rng.logistic(size=len(people)), "bad", "good")
    people["customer"] = [f"C{number}" for number in people.index]

    people[:300].to_csv("bank.csv", columns=["customer", "age", "debt", "loan"], index=False)
    people[300:].to_csv("applicants.csv", columns=["customer", "age", "debt"], index=False)
    people.to_csv("bureau.csv", columns=["customer", "arrears", "inquiries"], index=False)


def write_plan(name, protocol, inputs="", edition='defaults = "0.8"'):
    write_text(f"{name}.toml", PLAN.format(name=name, protocol=protocol, inputs=inputs, edition=edition))
    return f"{name}.toml"


def store_simulations():
    run_command("simulate", write_plan("bins", SELECTION), "--out", "runs/bins")
    run_command("simulate", write_plan("model", REGRESSION, 'columns = "run:bins"'), "--out", "runs/model")

    for name, edition in (("whole", 'defaults = "0.8"'), ("unrounded", "")):
        run_command("simulate", write_plan(name, CARD, 'model = "run:model"', edition), "--out", f"runs/{name}")
        run_command("predict", f"runs/{name}", "applicants.csv", "--out", f"scores-{name}.csv")


def finish(plan):
    run = ask_json("submit", plan, "--home", "homes/ada")["run"]
    view = wait_for_run(run)
    assert view["status"] == "completed", view
    return run


def store_federation():
    write_text("homes/hub/hub.toml", HUB_TOML)
    with run_machine("hub", "homes/hub", "--federation", "lenders"):
        for name, kind in (("bank", "node"), ("bureau", "node"), ("ada", "submitter")):
            invitation = ask_json("invite", name, "--kind", kind, "--home", "homes/hub")
            run_command("join", invitation["token"], "--home", f"homes/{name}")
        for name, bindings in BINDINGS.items():
            write_text(f"homes/{name}/node.toml", f"[data]\n{bindings}\n\n{POLICY}")

        with run_machine("node", "homes/bank"), run_machine("node", "homes/bureau"):
            bins = finish("bins.toml")
            model = finish(write_plan("model", REGRESSION, f'columns = "run:{bins}"'))
            card = finish(write_plan("card", CARD, f'model = "run:{model}"'))
            run_command("fetch", card, "--out", "fetched/card", "--home", "homes/bank")

            run_command("predict", card, "--data", "applicants", "--home", "homes/ada")
            run_command("fetch", "card-prediction", "--out", "fetched/prediction", "--home", "homes/bank")

    shutil.copy("fetched/card/result-guest.csv", "card-at-bank.csv")
    shutil.copy("fetched/prediction/result-guest.csv", "scores-at-bank.csv")


def main():
    with tempfile.TemporaryDirectory(prefix="hansa-") as folder, contextlib.chdir(folder):
        write_tables()
        store_simulations()
        store_federation()

        # The logs name folders of this machine.
        for file in [
            *Path("homes").glob("*.log"),
            *Path("homes").glob("*.ready"),
            *Path("homes").glob("*/logs/*/*.log"),
        ]:
            file.unlink()

        with tarfile.open(ARCHIVE, "w:xz") as archive:
            for path in [*sorted(Path().glob("*.csv")), "whole.toml", "runs/whole", "runs/unrounded", "homes"]:
                archive.add(path)


if __name__ == "__main__":
    main()
