"""Every trainer that stops early keeps a model that is near its own best on new people, and no worse than a constant."""

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import log_loss

import hansa as hs

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

GUEST = ["income", "debt", "age"]
HOST = ["bill", "calls", "tenure"]
NEW_PEOPLE = 6000


def draw_people(rng, size, kind):
    people = pd.DataFrame(rng.normal(size=(size, 6)).round(2), columns=GUEST + HOST)
    risk = (
        people.income + people.bill if kind == "persons" else 0.6 * (people.income + people.bill + people.calls) - 3.4
    )
    return people.assign(defaulted=(risk + rng.logistic(size=size) > 0).astype(int))


def draw_tables(seed, kind):
    """Return the known rows, and new people. The first have six rows for each person, or about 150 events."""
    rng = np.random.default_rng(seed)
    n_people, n_loans = (300, 6) if kind == "persons" else (3000, 1)
    known = draw_people(rng, n_people, kind).assign(customer=np.arange(n_people))
    new = draw_people(rng, NEW_PEOPLE, kind).assign(customer=n_people + np.arange(NEW_PEOPLE))

    assert kind == "persons" or 100 <= known.defaulted.sum() <= 200
    return known.loc[known.index.repeat(n_loans)], new


def train_vertically(folder, known, new, protocol):
    table = pd.concat([known.assign(part="train"), new.assign(part="test")], ignore_index=True)
    table["loan"] = [f"L{row:06}" for row in table.index]
    table.to_csv(folder / "bank.csv", columns=["loan", "customer", "part", *GUEST, "defaulted"], index=False)
    table.to_csv(folder / "telecom.csv", columns=["loan", *HOST], index=False)

    (folder / "plan.toml").write_text(f"""
        protocol = {{ name = "{protocol}"{", evaluate_every = 1" if protocol == "split_learning" else ""} }}
        [data.roles]
        guest = "csv:bank.csv?ids=loan&person=customer&target=defaulted&split_by=column:part"
        host.telecom = "csv:telecom.csv?ids=loan"
    """)
    return hs.simulate(hs.Plan.load(folder / "plan.toml"), progress=False)


def train_horizontally(folder, known, new, protocol):
    for site in range(3):
        known[known.customer % 3 == site].to_csv(folder / f"site-{site}.csv", index=False)
    new.to_csv(folder / "new.csv", index=False)

    (folder / "plan.toml").write_text(f"""
        target = "defaulted"
        protocol = {{ name = "{protocol}" }}
        learner = {{ name = "boosted_trees" }}
        aggregation = [{{ name = "secure_sum" }}]
        data = {{ source = "csv:site-*.csv?person=customer&test=new.csv" }}
    """)
    return hs.simulate(hs.Plan.load(folder / "plan.toml"), progress=False)


TRAINERS = {"boosting": train_horizontally, "secureboost": train_vertically, "split_learning": train_vertically}


@pytest.mark.parametrize("kind", ["persons", "few events"])
@pytest.mark.parametrize("protocol", TRAINERS)
def test_kept_model_on_new_people(tmp_path, protocol, kind):
    shortfalls = []
    for seed in range(10):
        known, new = draw_tables(seed, kind)
        run = TRAINERS[protocol](tmp_path, known, new, protocol)

        aucs = [report.metrics["test_roc_auc"] for report in run.history if "test_roc_auc" in report.metrics]
        assert len(aucs) > 10
        best_auc = max(aucs)
        shortfalls.append(best_auc - run.metrics["test_roc_auc"])

        loss = run.metrics.get("test_log_loss", run.metrics.get("test_loss"))
        constant = log_loss(new.defaulted, np.full(len(new), known.defaulted.mean()))
        assert loss < constant, seed

    assert np.count_nonzero(np.array(shortfalls) <= 0.03) >= 9
