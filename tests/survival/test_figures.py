"""A survival model's figures at its horizon, against R on the same rows."""

import numpy as np
import pytest
from msgspec import structs

from hansa.core.horizon import Horizon
from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.score_bands import hide_classes
from hansa.learners.evaluation.score_totals import make_layout, sum_scores
from hansa.learners.evaluation.site_totals import SiteTotals, list_cells
from tests.analytics.r_oracle import run_r
from tests.survival.patients import HORIZON, load_r_table, make_patients, predict, train, write_sites

LAYOUT = structs.replace(make_layout(2, is_weighted=True), horizon=Horizon(HORIZON))

# The times are whole numbers, so a shift of the events puts them before the censorings of the same day.
R_FIGURES = """
library(survival)
figures <- function(rows, strata) {{
  rows$weight <- unsplit(lapply(split(rows, strata), function(part) {{
    fit <- survfit(Surv(time - 0.5 * (event > 0), event == 0) ~ 1, part)
    uncensored <- stepfun(fit$time, c(1, fit$surv))(pmin(part$time, {horizon}) - 0.25)
    ifelse(part$event == 0 & part$time < {horizon}, 0, 1 / uncensored)
  }}), strata)
  rows$case <- rows$event == 1 & rows$time <= {horizon}

  order <- outer(rows$risk[rows$case], rows$risk[!rows$case], "-")
  pairs <- outer(rows$weight[rows$case], rows$weight[!rows$case])
  list(
    auc = sum(pairs * ((order > 0) + (order == 0) / 2)) / sum(pairs),
    brier = weighted.mean((rows$case - rows$risk)^2, rows$weight),
    slope = coef(glm(case ~ qlogis(risk), quasibinomial, rows, weight))[[2]],
    benefit = I(sapply(thresholds$at, function(at) {{
      weighted.mean((rows$risk >= at) * ifelse(rows$case, 1, -at / (1 - at)), rows$weight)
    }}))
  )
}}

by_site <- split(rows, rows$site)
shares <- sapply(by_site, nrow) / nrow(rows)
incidence <- function(part) {{
  summary(survfit(Surv(time, factor(event, 0:2)) ~ 1, part), times = {horizon}, extend = TRUE)$pstate[, 2]
}}
fits <- lapply(by_site, function(part) {{
  at_risk <- ifelse(part$event == 2 | part$time > {horizon}, {horizon} + 1, part$time)
  concordance(Surv(at_risk, event == 1 & time <= {horizon}) ~ risk, part, reverse = TRUE)
}})
events <- sapply(by_site, function(part) sum(part$event == 1 & part$time <= {horizon}))
list(
  by_site = figures(rows, rows$site),
  pooled = figures(rows, rep(1, nrow(rows))),
  incidence = sum(shares * sapply(by_site, incidence)),
  c_index = sum(shares * sapply(fits, coef)),
  c_margin = qt(0.975, sum(events) - 1) * sqrt(sum(shares^2 * sapply(fits, vcov) * events / pmax(events - 1, 1)))
)
"""


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize(
    ("name", "horizon", "options"), [("rotterdam", 3652, ""), ("mgus2", 120, "&event_value=1&competing_value=2")]
)
def test_the_figures_of_a_training_equal_those_of_r(tmp_path, name, horizon, options):
    table = load_r_table(name)
    table["part"] = np.where(np.arange(len(table)) % 2, "test", "train")
    sites = write_sites(tmp_path, table)
    run = train(tmp_path, f"&horizon={horizon}&split_by=column:part{options}")
    (result,) = [each for each in run.assessments if each.source == "parties"]

    rows = table.assign(site=sites, risk=predict(run, table))[table.part == "test"]
    curve = [point for point in result.risks.net_benefit if point.threshold < 0.6]
    thresholds = {"at": [point.threshold for point in curve]}
    expected = run_r(R_FIGURES.format(horizon=horizon), rows=rows, thresholds=thresholds)

    assert result.rows == len(rows)
    assert result.class_shares[1] == pytest.approx(expected["incidence"], abs=1e-6)
    assert result.metrics["c_index"] == pytest.approx(expected["c_index"], abs=1e-6)
    assert np.ptp(result.c_index_interval) / 2 == pytest.approx(expected["c_margin"], rel=0.01)

    for estimator in ("by_site", "pooled"):
        figures = expected[estimator]
        errors = {
            "auc": result.metrics["roc_auc"] - figures["auc"],
            "brier": result.risks.brier - figures["brier"],
            "slope": result.risks.slope.value - figures["slope"],
            "benefit": np.subtract([point.model for point in curve], figures["benefit"]),
        }
        largest = {figure: float(np.abs(error).max()) for figure, error in errors.items()}
        assert largest["auc"] < (0.002 if estimator == "by_site" else 0.005), largest
        assert largest["brier"] < 0.002 and largest["slope"] < 0.03 and largest["benefit"] < 0.03, largest


def score_patients(count=400, seed=0):
    table, risk = make_patients(count, seed)
    return np.where(table.event, table.time, -table.time), risk


def test_the_histogram_of_all_scores_does_not_show_how_a_follow_up_ended():
    target, risk = score_patients()

    seen = []
    for her_target in (2.5, -2.5, -12.0):
        target[0] = her_target
        seen.append(list_cells(hide_classes(sum_scores(LAYOUT, target, risk), hides_weights=True)))
    assert seen[0] == seen[1] == seen[2]


def test_a_site_whose_follow_up_ends_early_does_not_raise_the_observed_risk():
    target, risk = score_patients()
    short_target, short_risk = score_patients(seed=1)
    complete = sum_scores(LAYOUT, target, risk)
    short = sum_scores(LAYOUT, np.where(np.abs(short_target) > 6, -6, short_target), short_risk)

    alone, together = assess(complete, "parties"), assess(complete + short, "parties")
    assert together.class_shares == pytest.approx(alone.class_shares)
    assert together.metrics["roc_auc"] == pytest.approx(alone.metrics["roc_auc"])
    assert "leave out the sites" in together.caveats[-1]
    assert assess(short, "file").metrics.keys() == {"c_index"}

    # In a federation, such a site must not count as one of those that hide each other.
    offer, released = SiteTotals(short, {}, None, [], withholds_others=False).release(is_summed=True)
    assert (offer.form, released) == ("withheld", None)
