"""Build and validate a credit scorecard with a data partner, and score applicants, on made-up tables in runs/scorecard."""

import contextlib
import runpy
import shutil
from dataclasses import replace
from pathlib import Path

import hansa as hs
from hansa.vertical import Binning

HERE = Path(__file__).resolve().parent
FOLDER = Path("runs", "scorecard")
BINNING = {"inquiries": Binning(trend="ascending", special=[-9]), "income": Binning(cuts=[2000, 3000, 4500])}


def show(title, table):
    print(f"\n{title}\n{table.round(3).to_string(index=False)}")


def simulate(plan, name):
    return hs.simulate(plan, folder=Path("runs", name), replace=True, progress=False)


def main():
    runpy.run_path(str(HERE / "tables.py"))

    starter = hs.starter_plan(["bank.csv", "bureau.csv"], target="loan")
    card = simulate(replace(starter, protocol=replace(starter.protocol, binning=BINNING)), "loan")
    show("The bank's points", card.results["guest"].to_pandas().query("rows > 0"))
    show("The bureau's points, which only it sees", card.results["bureau"].to_pandas().query("rows > 0"))
    show("The deciles of the score", card.results["guest"].to_pandas("bands"))
    print(f"\nROC AUC on the held-out loans: {card.metrics['test_roc_auc']:.2f}")

    plan = Path(shutil.copy(HERE / "applicants.toml", "."))  # a plan's paths are relative to its own folder
    applicants = simulate(plan, "applicants").results
    show("Three applicants", applicants["guest"].to_pandas().head(3))
    show("Stability of the applicants at the bank", applicants["guest"].to_pandas("stability"))
    show("Stability of the applicants at the bureau", applicants["bureau"].to_pandas())


if __name__ == "__main__":
    FOLDER.mkdir(parents=True, exist_ok=True)
    with contextlib.chdir(FOLDER):
        main()
