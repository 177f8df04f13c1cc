"""Attempts to single out a planted patient through metrics and boosting, at nodes that check training."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.core.disclosure import DisclosureRules, OutputChecker
from hansa.core.examples import Examples
from hansa.horizontal.gbdt.site_checks import SiteChecks
from hansa.learners.boosting.grower import LeafRows
from hansa.learners.evaluation.metric_checks import check_metrics
from tests.deployment.federation import ANYTHING, drive, federation, rename_parties

pytestmark = pytest.mark.essential

CHECKER = OutputChecker(5, DisclosureRules())
HISTOGRAMS = "propose_trees = false"
BAGGING = "bagging = true"
PROPOSALS = ""  # the default
PLAN = """
aggregation = [{{ name = "clip", clip_norm = 1.0 }}, {{ name = "secure_sum" }}]
[protocol]
name = "boosting"
rounds = 2
{protocol}
[learner]
name = "boosted_trees"
max_depth = 2
max_bins = 256
min_samples_leaf = {leaf}
"""


def test_metrics_of_one_patient_are_withheld():
    metrics = {"accuracy": 0.9, "recall": 1.0}
    one_ill = Examples(np.zeros((20, 1)), (np.arange(20) == 0).astype(int))
    assert check_metrics(CHECKER, metrics, one_ill, 20) == ({"accuracy": 0.9, "metrics_withheld": 1.0}, 20)

    visits = one_ill.with_persons(np.ones(20, int))
    assert check_metrics(CHECKER, metrics, visits, 20) == ({"metrics_withheld": 1.0}, 0)


def test_visits_of_one_patient_do_not_fill_a_leaf():
    codes = np.zeros((1, 30), np.uint8)
    checks, persons = SiteChecks(5, False), np.ones(30, int)
    histograms = checks.build_histograms(
        codes, LeafRows.of([np.arange(30)]), np.ones((30, 2)), 3, persons, checks.select_counted(persons, 20)
    )
    assert histograms[0, 0, 0].tolist() == [30, 30, 4]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scope", "protocol"),
    [("pooled", HISTOGRAMS), ("site", HISTOGRAMS), ("pooled", BAGGING), ("pooled", PROPOSALS), ("site", PROPOSALS)],
)
def test_boosting_does_not_isolate_the_oldest_patient(tmp_path, scope, protocol):
    age = np.append(np.arange(199) % 20 + 40.0, 97.0)
    table = hs.data.arrays(age[:, None], (age > 50).astype(int))
    data = rename_parties(table.partition(hs.data.IID(), parties=4, test=0.02), [f"node-{n}" for n in range(4)])
    policy = replace(ANYTHING, disclosure=DisclosureRules(scope=scope))

    async def scenario():
        async with federation(tmp_path, data, policy=policy) as fed:
            run = await fed.submit(PLAN.format(protocol=protocol, leaf=5 if protocol == HISTOGRAMS else 1))
            assert (await fed.end(run)).status == "completed"
            assert fed.model(run)["edges"].max() < 60

            notes = " ".join(event.text for event in await fed.events(run, "round"))
            assert ("min_samples_leaf: 1 is raised to 10" if protocol == PROPOSALS else "merged") in notes
            assert "withheld" in notes

            if protocol == HISTOGRAMS:
                refused = await fed.end(await fed.submit(PLAN.format(protocol=protocol, leaf=1)))
                assert "min_samples_leaf" in repr(refused)

    drive(scenario(), 40)
