"""Train a credit model with a data partner, and compare it with the bank's own model and with a pooled one.

python run.py [DATA_FOLDER]
"""

import sys
from pathlib import Path

import numpy as np
import pandas as pd

import hansa as hs
from hansa.data.public import locate
from hansa.learners.metrics import roc_auc

HERE = Path(__file__).resolve().parent
TEST_SHARE = 0.2


def write_tables(source, folder):
    """Write the tables that the plans read, and return the bank's and the partner's."""
    bank = pd.read_csv(source / "default_credit_hetero_guest.csv", index_col="id")
    partner = pd.read_csv(source / "default_credit_hetero_host.csv", index_col="id").add_prefix("partner_")

    is_test = np.random.default_rng(0).random(len(bank)) < TEST_SHARE
    bank["sample"] = np.where(is_test, "test", "train")

    folder.mkdir(exist_ok=True)
    bank.to_csv(folder / "bank.csv")
    partner.to_csv(folder / "partner.csv")
    bank[is_test].head(3).drop(columns=["y", "sample"]).to_csv(folder / "counter.csv")
    return bank, partner


def score_baseline(trees, table):
    """Train the plan's trees on one table in the clear, and return their score on its test rows."""
    is_test = (table["sample"] == "test").to_numpy()
    x = table.drop(columns=["y", "sample"]).to_numpy()
    y = table["y"].to_numpy()

    model = trees.train(x[~is_test], y[~is_test])
    return {"roc_auc": roc_auc(y[is_test], model.predict(x[is_test]))}


def main(data_folder=None):
    bank, partner = write_tables(locate("fate-vertical-and-horizontal", data_folder), HERE / "data")

    plan = hs.Plan.load(HERE / "plan.toml")
    run = hs.simulate(plan, folder=HERE / "runs" / "credit", replace=True)

    gains = hs.Gains.from_scores(
        local={"bank": score_baseline(plan.protocol.trees, bank)},
        federated={"bank": {"roc_auc": run.metrics["test_roc_auc"]}},
        pooled={"bank": score_baseline(plan.protocol.trees, bank.join(partner))},
        labels={"local": "Bank alone"},
    )
    print("ROC AUC on the bank's test customers:")
    for model in gains.primary.models:
        print(f"  {gains.get_label(model):<20} {gains.primary.mean(model):.4f}")
    gains.plot(HERE / "result.svg")

    counter = hs.simulate(HERE / "counter.toml", inputs={"model": run})
    print("\nThree customers, scored online:")
    print(counter.results["guest"].to_pandas().round(3).to_string(index=False))


if __name__ == "__main__":
    main(*sys.argv[1:])
