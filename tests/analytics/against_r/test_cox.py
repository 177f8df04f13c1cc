"""Cox models equal R's ``coxph``, ``cox.zph`` and ``concordance``, on sites that differ in case mix and follow-up."""

from dataclasses import dataclass, field

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Cox
from tests.analytics.cohorts import split_by_site
from tests.analytics.node_settings import TRUSTED, simulate_with_policy
from tests.analytics.r_oracle import run_r

pytestmark = pytest.mark.slow

PREPARE = """
library(survival)
divide <- function(score) as.character(cut(rank(score, ties.method = "min"), 3, c("a", "b", "c")))

first <- pbcseq[!duplicated(pbcseq$id), c("id", "futime", "status", "age", "sex")]
visits <- tmerge(first, first, id = id, died = event(futime, status == 2))
visits <- tmerge(visits, pbcseq, id = id, bili = tdc(day, bili), albumin = tdc(day, albumin))

tables <- list(
  veteran = with(veteran, data.frame(
    id = seq_along(time), site = divide(karno + age), entry = 0, time, event = status, trt, karno, age, prior,
    cell = as.character(celltype), w = 2.5 + diagtime %% 7
  )),
  cgd = with(cgd, data.frame(
    id, site = as.character(hos.cat), entry = tstart, time = tstop, event = status, treat = as.character(treat), age,
    inherit = as.character(inherit), center = as.character(center), w = 0.3 + id %% 4
  )),
  pbcseq = with(visits, data.frame(
    id, site = divide(id + 3 * age), entry = tstart, time = tstop, event = as.integer(died), age, bili, albumin,
    female = as.integer(sex == "f")
  ))
)

describe <- function(fit) list(
  coefficient = coef(fit), standard_error = sqrt(diag(vcov(fit))), log_likelihood = fit$loglik[2],
  concordance = concordance(fit)$concordance,
  chi_squared = cox.zph(fit, transform = "identity", terms = FALSE)$table[, "chisq"]
)

# The robust score test of the products of the covariates with time, on rows that are split at every event.
test_robustly <- function(rows) {
  fit <- coxph(Surv(entry, time, event) ~ treat + age + strata(stratum), rows, weights = w)
  rows <- survSplit(Surv(entry, time, event) ~ ., rows, cut = unique(rows$time[rows$event == 1]))
  extended <- coxph(
    Surv(entry, time, event) ~ treat + age + I((treat != "placebo") * time) + I(age * time) + strata(stratum), rows,
    weights = w, robust = FALSE, init = c(coef(fit), 0, 0), iter.max = 0, model = TRUE
  )
  information <- solve(vcov(extended))
  scores <- residuals(extended, "score", collapse = rows$id, weighted = TRUE)
  scores <- scores[, 3:4] - scores[, 1:2] %*% solve(information[1:2, 1:2], information[1:2, 3:4])
  u <- colSums(scores)
  c(u^2 / colSums(scores^2), u %*% solve(crossprod(scores), u))
}
"""
FORMULAS = {
    "veteran": "cell + age + trt * karno",
    "cgd": "treat + age",
    "pbcseq": "age + female + log(bili) + albumin",
}


@dataclass
class Case:
    data: str
    strata: tuple = ()
    arguments: str = "id = id"
    settings: dict = field(default_factory=dict)

    def write_call(self):
        terms = FORMULAS[self.data] + (f" + strata({', '.join(self.strata)})" if self.strata else "")
        return f"coxph(Surv(entry, time, event) ~ {terms}, tables${self.data}, {self.arguments}, eps = 1e-11)"

    def ask(self, oracle, *, node=None, **settings):
        columns = {"entry": "entry", "time": "time", "event": "event", "strata": self.strata}
        query = Cox(formula=FORMULAS[self.data], **columns, **self.settings, **settings)
        plan = hs.Plan(Analysis(query=query), aggregation=hs.secure_sum())
        data = hs.data.load(split_by_site(pd.DataFrame(oracle["tables"][self.data])), person="id")
        return simulate_with_policy(plan, data, node).raise_if_failed().results["server"]


WEIGHTED = ("id = id, weights = w, robust = TRUE", {"weights": "w", "robust": True})
BRESLOW = ('id = id, ties = "breslow"', {"ties": "breslow"})
CASES = {
    f"{name} {place}": case
    for place, strata in {"by site": ("site",), "pooled": ()}.items()
    for name, case in {
        "veteran": Case("veteran", strata),
        "veteran with strata": Case("veteran", (*strata, "prior"), *BRESLOW),
        "veteran with weights": Case("veteran", strata, *WEIGHTED),
        "cgd": Case("cgd", strata),
        "cgd with strata": Case("cgd", (*strata, "inherit"), *BRESLOW),
        "cgd with weights": Case("cgd", strata, *WEIGHTED),
        "cgd by hospital": Case("cgd", strata, "cluster = center", {"cluster": "center"}),
        "pbcseq": Case("pbcseq", strata),
        "pbcseq robust": Case("pbcseq", strata, "id = id, robust = TRUE", {"robust": True}),
    }.items()
}


@pytest.fixture(scope="module")
def oracle():
    fits = ",\n".join(f"`{name}` = describe({case.write_call()})" for name, case in CASES.items())
    return run_r(f"""{PREPARE}
        robust <- list(
          `by site` = test_robustly(transform(tables$cgd, stratum = site)),
          pooled = test_robustly(transform(tables$cgd, stratum = 1))
        )
        list(tables = tables, robust = robust, {fits})
    """)


def assert_equals_r(answer, expected):
    for column in ("coefficient", "standard_error"):
        assert answer.columns[column] == pytest.approx(expected[column], rel=1e-6)
    assert answer.notes["log_likelihood"] == pytest.approx(expected["log_likelihood"])
    tests = answer.tables["proportional hazards"].columns["chi_squared"]
    assert tests == pytest.approx(expected["chi_squared"], rel=1e-6, abs=1e-7)


@pytest.mark.parametrize("name", CASES)
def test_model_equals_r(oracle, name):
    # A new node rounds the errors if the plan chooses the clusters.
    node = TRUSTED if "cluster" in CASES[name].settings else None
    answer = CASES[name].ask(oracle, node=node)
    assert_equals_r(answer, oracle[name])
    if name.endswith("by site"):
        assert answer.notes["concordance"] == pytest.approx(oracle[name]["concordance"])


@pytest.mark.parametrize("place", ["by site", "pooled"])
def test_robust_test_of_proportional_hazards_equals_r(oracle, place):
    table = CASES[f"cgd with weights {place}"].ask(oracle).tables["proportional hazards"]
    assert table.columns["robust_chi_squared"] == pytest.approx(oracle["robust"][place], rel=1e-5)


def test_new_nodes_round_a_model_whose_clusters_the_plan_chooses(oracle):
    name = "cgd by hospital by site"
    answer = CASES[name].ask(oracle, likelihood_ratio_tests=("treat",))
    errors = oracle[name]["standard_error"]
    assert answer.columns["standard_error"] == [float(f"{error:.2g}") for error in errors]

    wald = (oracle[name]["coefficient"][0] / errors[0]) ** 2
    assert answer.tables["likelihood ratio tests"].columns["chi_squared"] == [float(f"{wald:.2g}")]


@pytest.mark.parametrize("name", ["veteran pooled", "pbcseq pooled"])
def test_daily_grid_is_exact_unless_the_answer_says_that_it_was_merged(oracle, name):
    expected = oracle[name]
    assert_equals_r(CASES[name].ask(oracle, grid=tuple(range(5300)), node=TRUSTED), expected)

    merged = CASES[name].ask(oracle, grid=tuple(range(5300)))
    assert "grid was merged" in str(merged)
    differences = np.subtract(merged.columns["coefficient"], expected["coefficient"])
    assert (np.abs(differences) < np.divide(expected["standard_error"], 2)).all()
