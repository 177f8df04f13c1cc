"""What R estimates without the people whom an answer says that it leaves out.

An answer gives a reason and a count, but no identities. The people are therefore found again from the reason, without Hansa.
"""

import re

import numpy as np
import pandas as pd

from tests.analytics.r_oracle import run_r
from tests.generated.estimates.studies import OUTCOMES

MIN_ROWS = 5
MAX_LEVERAGE = 0.9

_FITS = {
    "linear": "lm(reformulate(terms, '{outcome}'), rows)",
    "logistic": "glm(reformulate(terms, '{outcome}'), binomial, rows, epsilon = 1e-12, maxit = 100)",
    "poisson": "glm(reformulate(terms, '{outcome}'), poisson, rows, epsilon = 1e-12, maxit = 100)",
    "cox": "library(survival); coxph(reformulate(c(terms, 'strata(centre)'), 'Surv({outcome}, died)'), rows)",
}

_SCRIPT = """
lines <- do.call(rbind, lapply(split(patients, patients$unit), function(rows) {{
  terms <- Filter(function(name) length(unique(rows[[name]])) > 1, covariates$name)
  fit <- suppressWarnings({{ {fit} }})
  names <- sub("stage(.)", "stage[T.\\\\1]", tolower(names(coef(fit))))
  data.frame(unit = rows$unit[1], term = names, value = coef(fit), variance = diag(vcov(fit)))
}}))

# Where an estimate is infinite, R stops at a large one with an enormous variance.
finite <- subset(lines, variance > 0 & variance < 1e4)
add <- function(unit, term, value) lines <<- rbind(lines, data.frame(unit, term, value, variance = NA))

if ("{design}" == "meta") {{
  methods <- c(fixed = "FE", "DerSimonian-Laird" = "DL", REML = "REML")
  for (label in names(methods)) {{
    pooled <- metafor::rma(value, variance, data = subset(finite, term == "treated"), method = methods[[label]],
                           control = list(threshold = 1e-9, stepadj = 0.5, maxiter = 1000))
    add(label, "treated", coef(pooled))
  }}
}}
if ("{design}" == "subgroups") {{
  for (groups in split(finite, finite$term)) {{
    q <- with(groups, sum((value - weighted.mean(value, 1 / variance))^2 / variance))
    add("interaction", groups$term[1], pchisq(q, nrow(groups) - 1, lower.tail = FALSE))
  }}
}}
lines
"""


def estimate_in_r(case, rows_by_unit):
    """Return the estimates by (unit, term), from a fit to the rows of each site or group."""
    fit = _FITS[case.family].format(outcome=OUTCOMES[case.family])
    patients = pd.concat([rows.assign(unit=unit) for unit, rows in rows_by_unit.items()])
    lines = run_r(_SCRIPT.format(fit=fit, design=case.design), patients=patients, covariates={"name": case.covariates})
    return dict(zip(zip(lines["unit"], lines["term"], strict=True), lines["value"], strict=True))


def remove_named_people(rows, covariates, remarks):
    """Return the complete rows of one fit, without the people of each kind that its remarks say are left out."""
    text = " ".join(remark for remark in remarks if re.search(r"left out|excluded|missing|omits", remark))
    while True:
        masks = (mask for word, mask in _list_kinds(rows, covariates) if re.search(word, text) and mask.any())
        is_left_out = next(masks, None)
        if is_left_out is None:
            return rows
        rows = rows[~is_left_out]


def _list_kinds(rows, covariates):
    """Yield the words by which a remark names a kind of people, with their mask."""

    def find_rare(column):
        return rows.groupby(column)[column].transform("size") < MIN_ROWS

    yield "stage", find_rare("stage")
    yield "dialysis", find_rare("dialysis")

    design = pd.get_dummies(rows[list(covariates)]).assign(intercept=1).to_numpy(float)
    yield "extreme", (design * np.linalg.pinv(design).T).sum(axis=1) > MAX_LEVERAGE
