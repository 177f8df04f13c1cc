"""Sites, plans and an oracle for the tests of the pooled evaluation."""

from dataclasses import replace
from importlib import import_module

import numpy as np
import pytest
from sklearn import metrics

import hansa as hs
from hansa.artifacts.prediction import probabilities
from hansa.core.disclosure import OutputChecker
from hansa.core.disclosure.checker import NEW_NODE_CHECKER
from hansa.learners.evaluation.site_evaluation import SiteEvaluation
from hansa.learners.evaluation.site_totals import restore_cells
from hansa.simulation.engine.message_log import MessageLog

SECURE = hs.clip(100.0) | hs.secure_sum()
FEDAVG = hs.FedAvg(rounds=2)
CHECKERS = {
    "none": None,
    "new": NEW_NODE_CHECKER,
    "consenting": replace(NEW_NODE_CHECKER, allows_per_site_output=True),
    "site scope": replace(NEW_NODE_CHECKER, rules=replace(NEW_NODE_CHECKER.rules, scope="site")),
    "0.3": OutputChecker(5, allows_per_site_output=True),
}


def make_data(classes=2, sizes=(400,) * 6, offset=0.0):
    """Return sites with different risks, so that the mean of their AUCs is not the pooled one."""
    rng = np.random.default_rng(0)
    sites = {}
    for index, size in enumerate(sizes):
        x = rng.normal(size=(size, max(classes, 2)))
        x[:, 0] += 0.0 if offset else 1.6 * (index % 2 - 0.5)
        noisy = x + rng.normal(size=x.shape)
        targets = {0: 1e4 * noisy[:, 0], 2: 1 * (noisy[:, 0] > offset)}
        sites[f"site-{index}"] = (x, targets.get(classes, noisy.argmax(axis=1)))
    return hs.data.from_parties(sites, test=0.25)


def predict(learner, params, test):
    scores = probabilities(learner, params, test.x, learner.predict(params, test.x))
    return scores[:, 1] if scores.shape[1] == 2 else scores


def compute_auc(run, data):
    test = data.central_test
    return metrics.roc_auc_score(test.y, predict(run.plan.learner, run.params, test), multi_class="ovr")


@pytest.fixture
def simulate(monkeypatch):
    """Return a function that runs a plan under a checker, and also returns the totals that the server could read."""
    seen = []
    note = MessageLog.note

    def record(log, time, sender, to, message, nbytes):
        if isinstance(message, SiteEvaluation) and message.offer is not None:
            seen.append(restore_cells(dict(message.cells), message.offer.layout))
        note(log, time, sender, to, message, nbytes)

    def run(plan, data, checker="new", **settings):
        monkeypatch.setattr(import_module("hansa.simulation.simulate"), "choose_checker", lambda *_: CHECKERS[checker])
        result = hs.simulate(plan, data, progress=False, **settings)
        assert not result.failures
        assert result.time < 1, "some party waited for a timeout"
        return result, [totals for totals in seen if totals is not None]

    monkeypatch.setattr(MessageLog, "note", record)
    return run
