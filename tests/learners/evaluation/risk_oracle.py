"""The figures of predicted risks as statsmodels and scikit-learn compute them."""

import numpy as np
from scipy.special import logit
from sklearn.metrics import brier_score_loss, roc_auc_score


def fit_calibration(events, risks, weights=None):
    import statsmodels.api as sm

    options = {"family": sm.families.Binomial(), "freq_weights": weights}
    slope = sm.GLM(1.0 * events, sm.add_constant(logit(risks)), **options).fit()
    return slope, sm.GLM(1.0 * events, np.ones(len(risks)), offset=logit(risks), **options).fit()


def compute_figures(events, risks):
    slope, intercept = fit_calibration(events, risks)
    return {
        "people": len(events),
        "events": events.sum(),
        "auc": roc_auc_score(events, risks),
        "brier": brier_score_loss(events, risks),
        "slope": slope.params[1],
        "intercept": intercept.params[0],
    }


def read_figures(assessment):
    risks = assessment["risks"]
    return {
        "people": assessment["people"],
        "events": assessment["events"],
        "auc": assessment["metrics"]["roc_auc"],
        "brier": risks["brier"],
        "slope": risks["slope"]["value"],
        "intercept": risks["intercept"]["value"],
    }
