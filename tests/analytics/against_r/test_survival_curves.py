"""Survival curves, cumulative incidences and log-rank tests equal those of R's package survival."""

from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import Survival
from tests.analytics.cohorts import COHORT, ask
from tests.analytics.r_oracle import run_r

pytestmark = pytest.mark.slow

SETUP = """
library(survival)
# The sites differ in case mix, and in the length of follow-up.
by_third <- function(x) c("a", "b", "c")[cut(x, quantile(x, 0:3 / 3), include.lowest = TRUE)]
tables <- list(
  cohort = with(cohort, data.frame(site, arm = stage, id = seq_along(days), entry = enrolled, time = days,
    status = died * (1 + female), w = survey, copies, ward = paste(site, age), layer = age > 60)),
  mgus2 = with(mgus2, data.frame(site = by_third(dxyr), arm = sex, id, time = ifelse(pstat == 1, ptime, futime),
    status = ifelse(pstat == 1, 1, 2 * death))),
  pbc = with(pbc, data.frame(site = by_third(bili), arm = sex, id, time, status = c(0, 2, 1)[status + 1])),
  eyes = with(retinopathy, data.frame(site = by_third(age), arm = trt, id, time = futime, status, layer = laser)),
  cgd = with(cgd, data.frame(site = by_third(id), arm = treat, id, entry = tstart, time = tstop, status)),
  plateau = data.frame(site = letters[1:4], arm = rep(0:1, each = 8), time = c(1:8, 2 * 1:8), status = 1)
)
tables$pairs <- transform(tables$eyes, arm = layer)
tables$split <- survSplit(Surv(entry, time, ended) ~ ., transform(tables$cohort, ended = status > 0), cut = c(15, 30))
tables$split <- transform(tables$split, status = status * ended)

analyse <- function(name, estimate, test, times, horizon) {
  rows <- transform(tables[[name]], arm = as.character(arm), event = 1 * (status == 1), cause = factor(status, 0:2))
  curves <- eval(estimate, rows)
  at <- summary(curves, times = times, rmean = horizon, extend = TRUE)
  if (is.null(at$pstate)) {
    series <- list(at_risk = at$n.risk, survival = at$surv, ci_lower = at$lower, ci_upper = at$upper)
    summary <- list(restricted_mean = at$table[, "rmean"], median = at$table[, "median"])
    if (curves$logse) summary$restricted_mean_standard_error <- at$table[, "se(rmean)"]
    if (name != "plateau") summary[c("median_low", "median_high")] <- list(at$table[, "0.95LCL"], at$table[, "0.95UCL"])
  } else {
    series <- list(incidence = at$pstate[, 2], standard_error = at$std.err[, 2], ci_lower = at$lower[, 2], ci_upper = at$upper[, 2])
    summary <- list(mean_time_lost = at$table[3:4, "rmean"])
  }
  list(rows = rows, series = series, summary = summary, tests = eval(test, rows))
}
"""
LOG_RANK = "c(survdiff(Surv(time, event) ~ arm)$chisq, survdiff(Surv(time, event) ~ arm + strata(site))$chisq)"


def score_test(times, options, strata="site"):
    calls = [
        f'coxph(Surv({times}, event) ~ {terms}, {options}, robust = TRUE, ties = "breslow")$rscore'
        for terms in ("arm", f"arm + strata({strata})")
    ]
    return f"c({', '.join(calls)})"


class Case(NamedTuple):
    table: str
    survfit: str
    test: str
    settings: dict
    times: tuple = (10, 20.5, 40)


COMPETING = {"competing": 2}
LATE = {"entry": "entry"}
SAMPLED = {"weights": "w", "robust": True}
CASES = {
    "plain": Case("cohort", "Surv(time, event) ~ arm", LOG_RANK, {"interval": "linear"}),
    "plateau": Case("plateau", "Surv(time, event) ~ arm", LOG_RANK, {}, (3, 6)),
    "entry": Case("cohort", "Surv(entry, time, event) ~ arm", "c()", LATE),
    "weights": Case(
        "cohort", "Surv(time, event) ~ arm, weights = w, robust = TRUE", score_test("time", "weights = w"), SAMPLED
    ),
    "weights and entry": Case(
        "split",
        "Surv(entry, time, event) ~ arm, weights = w, id = id, robust = TRUE",
        score_test("entry, time", "weights = w, cluster = id"),
        SAMPLED | LATE,
    ),
    "wards": Case(
        "cohort",
        "Surv(time, event) ~ arm, cluster = ward, robust = TRUE",
        score_test("time", "cluster = ward", "layer"),
        {"cluster": "ward", "strata": "layer"},
    ),
    "eyes in two groups": Case(
        "eyes", "Surv(time, event) ~ arm, cluster = id, robust = TRUE", score_test("time", "cluster = id"), {}
    ),
    "eyes in one group": Case(
        "pairs", "Surv(time, event) ~ arm, cluster = id, robust = TRUE", score_test("time", "cluster = id"), {}
    ),
    "recurrent": Case(
        "cgd",
        "Surv(entry, time, event) ~ arm, cluster = id, robust = TRUE",
        score_test("entry, time", "cluster = id"),
        LATE | {"grid": tuple(range(440))},
        (100, 200, 300),
    ),
    "split": Case("split", "Surv(entry, time, event) ~ arm", "c()", LATE),
    "mgus2": Case(
        "mgus2", "Surv(time, cause) ~ arm", LOG_RANK, COMPETING | {"grid": tuple(range(425))}, (12, 120, 240)
    ),
    "pbc": Case("pbc", "Surv(time, cause) ~ arm", LOG_RANK, COMPETING | {"interval": "linear"}, (1000, 2000, 4000)),
    "competing, entry": Case("cohort", "Surv(entry, time, cause) ~ arm, id = id", "c()", COMPETING | LATE),
    "competing, split": Case("split", "Surv(entry, time, cause) ~ arm, id = id", "c()", COMPETING | LATE),
    "competing, weights": Case(
        "cohort", "Surv(time, cause) ~ arm, weights = w", score_test("time", "weights = w"), COMPETING | SAMPLED
    ),
}


def make_query(case):
    query = Survival("time", event="status", by="arm", event_value=1, strata="site", interval="log-log")
    return replace(query, report_at=case.times, horizon=case.times[-1], median_method="midpoint", **case.settings)


@pytest.fixture(scope="module")
def from_r():
    calls = []
    for name, case in CASES.items():
        scale = make_query(case).interval.replace("linear", "plain")
        curves = f'survfit({case.survfit}, conf.type = "{scale}")'
        calls.append(
            f'"{name}" = analyse("{case.table}", quote({curves}), quote({case.test}), c{case.times}, {case.times[-1]})'
        )
    return run_r(SETUP + "list(" + ",\n".join(calls) + ")", cohort=COHORT)


@pytest.mark.parametrize("name", CASES)
def test_curves_and_tests_equal_r(name, from_r):
    expected = from_r[name]
    rows = pd.DataFrame(expected["rows"])
    answer = ask(make_query(CASES[name]), rows, secure=True, **({"person": "id"} if "id" in rows else {}))
    groups = [f"arm {arm}" for arm in sorted(set(rows.arm))]

    for series, values in expected["series"].items():
        shown = np.concatenate([answer.columns[f"{group} {series}"] for group in groups])
        np.testing.assert_allclose(shown, values, rtol=1e-7, err_msg=series)
    for column, values in expected["summary"].items():
        shown = [answer.tables["summary"][column][group] for group in groups]
        np.testing.assert_allclose(shown, np.array(values, float), rtol=1e-7, err_msg=column)

    if expected["tests"]:
        assert [answer.notes["chi_squared"], answer.notes["stratified chi_squared"]] == pytest.approx(expected["tests"])
    assert "independent" not in str(answer)
