"""Three sites whose people are stored as CSV codes, or as labelled SPSS and Stata files, and a study of them."""

import numpy as np
import pandas as pd
import pyreadstat

import hansa as hs

LABELS = {
    "sex": {1: "male", 2: "female"},
    "cancer": {0: "absent", 1: "present"},
    "died": {0: "discharged", 1: "lost in hospital"},
    "smoking": {1: "never", 2: "former", 3: "current", 8: "unknown", 9: "unknown"},
    "grade": {1: "2", 2: "3", 3: "1"},  # each label is another code
    "years": {99: "unknown"},
    "ward": {"A": "surgery", "B": "medicine", "C": "intensive care"},
}
STUDY = """
aggregation = [{ name = "secure_sum" }]

[cohort]
answered = "smoking <> 9 AND sex IN (1, 2)"

[variables]
woman = "CASE WHEN sex = 2 THEN 1 ELSE 0 END"
habit = { from = "smoking", recode = { 1 = "no", 2 = "no", 3 = "yes" }, default = "not asked" }
score = "cancer * 2 + CAST(sex AS INTEGER) + CASE ward WHEN 'A' THEN 1 ELSE 0 END"
exposed = "NULLIF(years, 99)"
smoked = "smoking BETWEEN 2 AND 3"

[protocol]
name = "analysis"

[protocol.query]
name = "study"

[protocol.query.analyses]
means = { name = "statistics", columns = ["woman", "score", "exposed", "smoked", "cancer"] }
table = { name = "table_one", by = "sex", columns = ["age", "cancer", "ward", "habit"], categorical = ["smoking", "grade"] }
crosses = { name = "contingency", rows = "ward", columns = "died" }
model = { name = "regression", family = "logistic", formula = "died ~ age + cancer + ward + C(sex, Treatment(2))" }
graded = { name = "regression", family = "linear", formula = "age ~ cancer", by = "grade", where = "sex = 2" }
"""


def make_tables():
    rng = np.random.default_rng(0)
    size = 1500
    rows = pd.DataFrame({name: rng.choice(list(labels), size) for name, labels in LABELS.items()})
    rows["years"] = np.where(rng.random(size) < 0.2, 99, rng.integers(0, 40, size))
    rows["age"] = rng.integers(30, 90, size)
    rows["died"] = rng.binomial(1, 0.2 + 0.3 * rows.cancer)
    return {name: rows[index::3].reset_index(drop=True) for index, name in enumerate(("north", "south", "west"))}


def write_site(path, rows, labels=None):
    """Write a table in the format of its suffix. Stata cannot label strings."""
    labels = {name: value for name, value in (labels or LABELS).items() if name in rows}
    if path.suffix == ".csv":
        rows.to_csv(path, index=False)
    elif path.suffix == ".sav":
        pyreadstat.write_sav(rows, str(path), variable_value_labels=labels)
    else:
        numeric = {name: value for name, value in labels.items() if rows[name].dtype.kind in "if"}
        pyreadstat.write_dta(rows, str(path), variable_value_labels=numeric)
    return path


def write_sites(folder, suffixes, tables=None, labels=None):
    folder.mkdir(exist_ok=True)
    pairs = zip((tables or make_tables()).items(), suffixes, strict=True)
    return {name: write_site(folder / f"{name}.{suffix}", rows, labels) for (name, rows), suffix in pairs}


def simulate(text, paths, options=""):
    """Run a plan with each site's file prepared on its own, as a node does it."""
    sites = "\n".join(f'sites.{name}.path = "{path.as_posix()}"' for name, path in paths.items())
    plan, _ = hs.plan.parse(f'{text}\n[data]\nsource = "csv:{options}"\n{sites}', {})
    return hs.simulate(plan, progress=False)
