"""A rehearsal on the sites' files and nodes with the same files give equal rows, metrics and results, or both refuse.

Each node binds only its file, and has a new node's disclosure rules. Everything else is in the plan.
"""

import itertools
import warnings
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.artifacts.result_table import read_answer
from hansa.config.toml import to_toml
from hansa.deployment.worker.data.binding import Binding
from tests.deployment.federation import drive
from tests.deployment.table_sites import fetch_run, start_sites
from tests.generated.rehearsals import POLICY, rehearse

pytestmark = pytest.mark.slow

SIZES = {"north": 220, "south": 160, "west": 130}
SHARED = ("columns", "categories", "classes")
NO_FEATURES = ["mrn", "visit", "part", "survey"]

OPTIONS = {
    "defaults": {},
    "drop": {"options": {"drop": [*NO_FEATURES, "ward", "dose"]}},
    "encode": {"options": {"encode": ["grade"]}},
    "ordinal": {"options": {"categories": "ordinal"}},
    "drop_first": {"options": {"drop_first": True}},
    "complete rows": {"options": {"missing": "drop"}},
    "mean": {"options": {"missing": "mean"}},
    "global scales": {"options": {"missing": "mean", "standardize": "global"}},
    "weights": {"options": {"weight": "survey"}},
    "threshold": {"target": "cost", "options": {"threshold": 1500}},
    "regression": {"target": "cost"},
    "three classes": {"target": "grade"},
    "codebook": {"codebook": {"ward": {"categories": ["icu", "day"]}, "dose": {"fill": 3.0, "mean": 3.0, "std": 2.0}}},
    "cohort": {"cohort": {"older": "age >= 45"}, "variables": {"decade": "age / 10"}},
    "ids": {"binding": {"ids": "visit"}},
}
SPLITS = {
    "random": {},
    "fraction and seed": {"data": {"test": 0.35, "seed": 4}},
    "person": {"binding": {"person": "mrn"}},
    "group": {"options": {"split_by": "group:mrn"}},
    "time": {"options": {"split_by": "time:admitted"}},
    "column": {"options": {"split_by": "column:part"}},
    "fold": {"protocol": {"evaluation": {"folds": 3, "fold": 1}}},
    "site": {"protocol": {"evaluation": {"held_out_site": "south"}}},
}
LEARNERS = {
    "trees": {"protocol": {"name": "boosting", "rounds": 2}, "learner": {"name": "boosted_trees", "max_depth": 3}},
    "mlp": {"protocol": {"name": "fedavg", "rounds": 2}, "learner": {"name": "mlp", "hidden": [4]}},
}
QUERIES = {
    "statistics": {"name": "statistics", "columns": ["age", "dose"]},
    "histogram": {"name": "histogram", "column": "age", "edges": [30, 31, 50, 70]},
    "regression": {"name": "regression", "formula": "cost ~ age + C(grade)"},
    "rare level": {"name": "regression", "formula": "cost ~ age + ward"},
    "cox": {"name": "cox", "formula": "age", "time": "days", "event": "sick", "grid": list(range(200))},
}
REFUSALS = {
    "gaps": ({"options": {"missing": "error"}}, "missing values"),
    "absent column": ({"options": {"weight": "weight"}}, "column 'weight'"),
    "hidden column": ({"binding": {"person": "mrn"}, "options": {"weight": "mrn"}}, "mrn"),
    "words as numbers": ({"options": {"task": "regression"}}, "need numbers"),
}


def make_table(site):
    """Return visits with gaps, dates and repeated patients. The sites differ in levels, spelling and column order."""
    size = SIZES[site]
    rng = np.random.default_rng(size)
    age = rng.integers(25, 85, size)
    table = pd.DataFrame(
        {
            "mrn": [f"{site}-{patient}" for patient in rng.integers(0, size // 2, size)],
            "visit": [f"{site}/{row}" for row in range(size)],
            "age": age,
            "dose": np.where(rng.random(size) < 0.15, np.nan, rng.gamma(3.0, 1.0, size).round(2)),
            "ward": rng.choice(["day", "icu", "surgery"][: 2 if site == "west" else 3], size),
            "grade": rng.integers(1, 4, size),
            "admitted": np.datetime64("2024-01-01") + rng.integers(0, 400, size),
            "days": rng.integers(1, 199, size),
            "survey": rng.uniform(0.5, 2.0, size).round(2),
            "part": rng.choice(["train", "test"], size, p=[0.7, 0.3]),
            "cost": (25 * age + rng.normal(0, 300, size)).round(2),
            "sick": np.where(age + rng.normal(0, 15, size) > 55, "yes", "no"),
        }
    )
    table.loc[0, "ward"] = f"hospice {site}"
    if site == "south":
        return table.assign(ward=table.ward.str.upper()).iloc[:, ::-1]
    return table


def write_case(folder, *parts):
    """Write the sites' files and the plan that combines some parts. Return the plan and the nodes' bindings."""
    tables = {}
    for part in parts:
        for key, value in part.items():
            tables[key] = tables.get(key, {}) | value if isinstance(value, dict) else value

    owners_options = tables.pop("binding", {})
    options = tables.pop("options", {}) | owners_options
    if "learner" in tables:
        used = " ".join(str(value) for key, value in options.items() if key != "drop")
        options["drop"] = [name for name in options.get("drop", NO_FEATURES) if name not in used]
        tables.setdefault("target", "sick")

    tables["data"] = {"source": "csv:*.csv", "options": options, **tables.get("data", {})}
    (folder / "plan.toml").write_text(to_toml({"aggregation": [{"name": "secure_sum"}], **tables}))
    for site in SIZES:
        make_table(site).to_csv(folder / f"{site}.csv", index=False, sep=";" if site == "west" else ",")

    bindings = {site: Binding(f"csv:{folder / site}.csv", options=owners_options, share=SHARED) for site in SIZES}
    return hs.Plan.load(folder / "plan.toml").for_parties(len(SIZES)), bindings


def run_on_nodes(folder, plan, bindings):
    """Return the fetched folder, or what the submitter and the owners are told."""

    async def scenario():
        # These nodes approve automatically, so the setting stands for the consent of a new node's owner.
        policy = replace(POLICY, per_site_output=plan.shows_site_metrics)
        async with start_sites(folder, bindings, policy=policy) as fed:
            run = await fed.submit(plan.to_toml())
            view = await fed.end(run)
            if view.status == "completed":
                return await fetch_run(fed, run, folder / "fetched")

            reviews = [node.runs.review(run) for node in fed.nodes.values()]
            return " ".join([view.cause, *(review.problem for review in reviews if review)])

    return drive(scenario())


def run_both(folder, *parts):
    plan, bindings = write_case(folder, *parts)
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        return rehearse(folder, plan), run_on_nodes(folder, plan, bindings)


TRAININGS = sorted(
    {
        *itertools.product(OPTIONS, ["random", "fold"], LEARNERS),
        *itertools.product(["defaults", "cohort"], SPLITS, LEARNERS),
    }
)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.essential(cover=["learner"])
@pytest.mark.grid(cover=["options", "split", "learner"])
@pytest.mark.parametrize(("options", "split", "learner"), TRAININGS)
def test_training(tmp_path, options, split, learner):
    folders = run_both(tmp_path, LEARNERS[learner], OPTIONS[options], SPLITS[split])
    assert folders == (tmp_path / "rehearsed", tmp_path / "fetched")

    # Nodes have no central test set, so the rehearsal has some metrics more.
    rehearsed, fetched = (hs.read_run(folder).metrics for folder in folders)
    assert any(not name.startswith("train") for name in fetched)
    assert {name: rehearsed.get(name) for name in fetched} == pytest.approx(fetched, rel=1e-3, abs=1e-4, nan_ok=True)

    # Any other training row, column or level would change the predictions.
    predictions = []
    for folder in folders:
        model = hs.read_run(folder)
        predict = model.predict if options == "regression" else model.predict_proba
        predictions.append(pd.DataFrame(predict(make_table("north"))))
    np.testing.assert_allclose(*predictions, rtol=1e-3)


@pytest.mark.grid(cover=["query", "options"])
@pytest.mark.parametrize(
    ("query", "options"), list(itertools.product(QUERIES, ["defaults", "cohort", "ids", "person"]))
)
def test_query(tmp_path, query, options):
    protocol = {"name": "analysis", "query": QUERIES[query]}
    rehearsed, fetched = run_both(tmp_path, {"protocol": protocol}, (OPTIONS | SPLITS)[options])
    if query == "rare level":
        assert all("'ward' has a value that fewer than min_rows" in str(error) for error in (rehearsed, fetched))
        return

    first, second = (read_answer(hs.read_run(folder).status) for folder in (rehearsed, fetched))
    assert first.notes == pytest.approx(second.notes, nan_ok=True)
    np.testing.assert_allclose(first.values, second.values, rtol=1e-6)


@pytest.mark.parametrize(("refusal", "learner"), list(itertools.product(REFUSALS, LEARNERS)))
def test_refusal(tmp_path, refusal, learner):
    part, words = REFUSALS[refusal]
    rehearsed, fetched = run_both(tmp_path, LEARNERS[learner], part)
    assert words in str(rehearsed) and words in str(fetched)
