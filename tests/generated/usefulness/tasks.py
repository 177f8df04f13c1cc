"""Raw tables on which collaboration pays, and what a party achieves alone on them with scikit-learn."""

from functools import cache

import numpy as np
import pandas as pd

SITES = {"north": 240, "south": 120, "east": 80, "west": 60}
"""The rows of each site in the horizontal task. In the vertical one, north is the guest and south is the host."""
GUEST, HOST = "north", "south"
GUEST_COLUMNS, HOST_COLUMNS = ["income", "age"], ["bill", "calls", "tenure", "noise"]


@cache
def make_digits():
    """Return handwritten digits in a fixed random order, with each column in units of its own."""
    from sklearn.datasets import load_digits

    rng = np.random.default_rng(0)
    x, y = load_digits(return_X_y=True)
    order = rng.permutation(len(y))
    x = x[order] * rng.integers(1, 40, 64) + rng.integers(0, 500, 64)
    return pd.DataFrame(x, columns=[f"x{index}" for index in range(64)]).assign(digit=[f"d{d}" for d in y[order]])


def split_digits():
    """Return each site's rows, the public rows, and the new rows on which all models are scored."""
    table = make_digits()
    ends = np.cumsum(list(SITES.values()))
    sites = {site: table[end - size : end] for (site, size), end in zip(SITES.items(), ends, strict=True)}
    return sites, table[500:900].drop(columns="digit"), table[900:]


@cache
def make_customers():
    """Return customers whose default depends a little on the guest's columns, and much on the host's."""
    rng = np.random.default_rng(0)
    z = rng.normal(size=(6, 900))
    risk = 0.6 * z[0] - 0.4 * z[1] + 1.5 * z[2] + z[3] - z[4] - 1
    table = pd.DataFrame(
        {
            "customer": [f"C{number}" for number in range(900)],
            "income": 3000 + 800 * z[0],
            "age": 45 + 10 * z[1],
            "bill": 60 + 20 * z[2],
            "calls": 200 + 50 * z[3],
            "tenure": 5 + z[4],
            "noise": z[5],
            "default": (risk > rng.logistic(size=900)).astype(int),
        }
    )
    return table.round(2)


def split_customers():
    """Return the guest's labelled customers, the host's customers, and the applicants whom the guest does not know yet."""
    table = make_customers()
    return table[:600], table[100:], table[600:]


def write_tables(folder):
    """Write the tables of both tasks."""
    sites, public, new = split_digits()
    (folder / "sites").mkdir()
    for site, rows in sites.items():
        rows.to_csv(folder / "sites" / f"{site}.csv", index=False)
    public.to_csv(folder / "public.csv", index=False)
    new.drop(columns="digit").to_csv(folder / "new.csv", index=False)

    loans, accounts, applicants = split_customers()
    loans[["customer", *GUEST_COLUMNS, "default"]].to_csv(folder / "loans.csv", index=False)
    accounts[["customer", *HOST_COLUMNS]].to_csv(folder / "accounts.csv", index=False)
    applicants[["customer", *GUEST_COLUMNS]].to_csv(folder / "applicants.csv", index=False)
    applicants[["customer", *HOST_COLUMNS]].to_csv(folder / "subscribers.csv", index=False)


def fit_alone(rows, columns, target):
    """Fit a standardized logistic regression on the four fifths of a party's rows that a run trains on too."""
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import StandardScaler

    rows = rows[: len(rows) * 4 // 5]
    return make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000)).fit(rows[columns], rows[target])


@cache
def score_sites_alone():
    """Return the sites' mean accuracy on the new digits."""
    sites, public, new = split_digits()
    columns = list(public.columns)
    return np.mean([fit_alone(rows, columns, "digit").score(new[columns], new["digit"]) for rows in sites.values()])


@cache
def score_guest_alone():
    """Return the guest's ROC AUC on the applicants."""
    loans, _, applicants = split_customers()
    model = fit_alone(loans, GUEST_COLUMNS, "default")
    return score_applicants(applicants["customer"], model.decision_function(applicants[GUEST_COLUMNS]))


def score_applicants(ids, risks):
    """Return the ROC AUC of some applicants' risks."""
    from sklearn.metrics import roc_auc_score

    return roc_auc_score(make_customers().set_index("customer").loc[list(ids), "default"], risks)
