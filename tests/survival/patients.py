"""Tables of censored follow-up, and the starter's run on them."""

import numpy as np
import pandas as pd

import hansa as hs
from tests.analytics.r_oracle import run_r

HORIZON = 10
SITE_SHARES = (0.45, 0.3, 0.15, 0.1)
_R_TABLES = {
    "rotterdam": "with(rotterdam, data.frame(year, age, meno, size, grade, nodes, pgr, er, hormon, chemo, time = dtime,"
    " event = death))",
    "colon": "with(subset(colon, etype == 2), data.frame(rx, sex, age, obstruct, perfor, adhere, nodes, differ, extent,"
    " surg, node4, time, event = status))",
    "gbsg": "with(gbsg, data.frame(age, meno, size, grade, nodes, pgr, er, hormon, time = rfstime, event = status))",
    "flchain": "with(flchain, data.frame(age, sex, kappa, lambda, group = flc.grp, creatinine, mgus, time = futime,"
    " event = death))",
    "nafld1": "with(nafld1, data.frame(age, male, weight, height, bmi, time = futime, event = status))",
    "mgus2": "with(mgus2, data.frame(age, sex, hgb, creat, mspike, time = ifelse(pstat == 1, ptime, futime),"
    " event = ifelse(pstat == 1, 1, 2 * death)))",
}


def load_r_table(name):
    """Return a table of R's package survival, with the columns time and event. In mgus2, the event 2 is a death."""
    return pd.DataFrame(run_r(f"library(survival); {_R_TABLES[name]}"))


def make_patients(count, seed=0, *, crosses=False, competes=False):
    """Return a table and each patient's true risk by the horizon.

    With ``crosses``, surgery is dangerous at first and protects later. With ``competes``, the old often die of other causes.
    """
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"age": rng.normal(62, 11, count).round(), "surgery": rng.integers(2, size=count)})
    table["weight"] = rng.normal(78, 14, count).round(1)
    age, surgery = table.age.to_numpy(), table.surgery.to_numpy()

    total_hazard = np.exp(0.05 * (age - 62)) * np.where(surgery, 0.35, 0.7)
    shape = np.where(surgery, 0.45, 2.0) if crosses else np.ones(count)
    other_hazard = 0.8 * np.exp(0.08 * (age - 62)) if competes else np.full(count, 1e-12)

    event = HORIZON * (rng.exponential(size=count) / total_hazard) ** (1 / shape)
    other = HORIZON * rng.exponential(size=count) / other_hazard
    times = np.array([rng.uniform(1, 14, count), event, other])

    both = total_hazard + other_hazard
    risk = total_hazard / both * -np.expm1(-both)
    return table.assign(time=times.min(axis=0).round(2) + 0.01, event=times.argmin(axis=0)), risk


def write_sites(folder, table, seed=0):
    """Deal a table to four unequal sites, and return each row's site."""
    sites = np.random.default_rng(seed).choice(len(SITE_SHARES), len(table), p=SITE_SHARES)
    for site in range(len(SITE_SHARES)):
        table[sites == site].to_csv(folder / f"site{site}.csv", index=False)
    return sites


def train(folder, options="", **choices):
    """Simulate the starter's plan for the sites in a folder."""
    plan = hs.starter_plan(f"csv:{folder}/site*.csv?event=event{options}", target="time", **choices)
    return hs.simulate(plan, progress=False, seed=0)


def predict(run, table):
    return np.ravel(run.artifact().predict(table)).astype(float)
