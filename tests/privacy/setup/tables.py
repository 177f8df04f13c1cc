"""Tables of visits for the private setup, and the person who makes their neighbours."""

import numpy as np
import pandas as pd

from hansa.plan import parse

SITES = ("north", "south", "west")
PLANTED = {"patient": "p-planted", "born": 9e30, "crp": -4e12, "ward": "isolation", "outcome": "moved", "stay": 7e9}


def make_visits(seed, people=700):
    rng = np.random.default_rng(seed)
    born = rng.integers(1930, 2000, people)
    ward = rng.choice(["day", "icu", "surgery"], people)
    risk = (1965 - born) / 12 + 2 * (ward == "icu") - 1
    table = pd.DataFrame(
        {
            "patient": [f"p{seed}-{index}" for index in range(people)],
            "born": born,
            "crp": np.where(rng.random(people) < 0.1, np.nan, rng.lognormal(2, 1, people).round(1)),
            "ward": ward,
            "outcome": np.where(risk + rng.logistic(size=people) > 0, "died", "home"),
            "stay": (20 + 3 * risk + rng.normal(size=people)).round(1),
        }
    )
    return pd.concat([table, table[:100]])


def write_sites(folder, *, planted_rows=0, people=700, planted=PLANTED):
    folder.mkdir(exist_ok=True)
    for seed, site in enumerate(SITES):
        make_visits(seed, people).to_csv(folder / f"{site}.csv", index=False)
    pd.DataFrame([planted] * planted_rows).to_csv(folder / "north.csv", index=False, header=False, mode="a")
    return folder


def make_plan(folder, learner="boosted_trees", target="outcome", *, epsilon=3.0, rounds=30, extra=""):
    protocol = "boosting" if learner == "boosted_trees" else "fedavg"
    task = "classification" if target == "outcome" else "regression"
    text = f"""
        target = "{target}"
        features = ["born", "crp", "ward"]
        protocol = {{ name = "{protocol}", rounds = {rounds} }}
        learner.name = "{learner}"
        aggregation = [{{ name = "secure_sum" }}]
        preparation = {{ task = "{task}", split_by = "group:patient" }}
        privacy = {{ epsilon = {epsilon}, unit = "example" }}
        data.source = "csv:{folder}/*.csv"
        {extra}
    """
    return parse(text, {})[0].for_parties(len(SITES))
