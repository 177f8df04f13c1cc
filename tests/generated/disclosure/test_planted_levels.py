"""No combination of one categorical column's totals singles out the few patients who have a rare level, or none.

Each total is the inner product of the gradients with a group's membership vector. The hub can therefore compute their total
exactly if their own vector is a linear combination of the groups' vectors, which least squares decides.
"""

from dataclasses import replace

import msgspec
import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.core.tensor import Tensor
from hansa.deployment.machine.settings import HubSettings
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from hansa.horizontal.gbdt.proposals.messages import ProposalTask
from hansa.horizontal.gbdt.proposals.site import _Site
from hansa.learners.boosting.bands import Bands
from hansa.learners.boosting.encoding import decode_trees
from tests.deployment.federation import ANYTHING, drive
from tests.generated.disclosure.real_nodes import start_hospitals

pytestmark = [pytest.mark.slow, pytest.mark.essential]

PLAN = """
protocol = { name = "boosting", rounds = 8 }
learner = { name = "boosted_trees" }
aggregation = [{ name = "secure_sum" }]
"""
WARDS = ["medicine", "surgery", "cardiology"]


def make_tables(rare_ward, outcome="binary", shares=(0.4, 0.35, 0.25), blanks=0):
    rng = np.random.default_rng(1)
    table = pd.DataFrame({"ward": rng.choice(WARDS, 900, p=shares), "age": rng.normal(65, 10, 900).round(3)})
    table.loc[900 - blanks :, "ward"] = None

    # The ward changes the effect of age, so that the sites propose splits of it.
    risk = np.where(table.ward == "medicine", 1, -1) * (table.age - 65) / 5 + rng.logistic(size=900)
    outcomes = {"binary": 1 * (risk > 0), "classes": np.digitize(risk, [-1, 1]), "amount": risk}
    table["died"] = outcomes[outcome]

    table.loc[:3, "ward"] = rare_ward  # four rows, of which some are held out
    return {site: table.iloc[index::3] for index, site in enumerate(("north", "south", "west"))}


@pytest.fixture
def answers(monkeypatch):
    """The task and the binned rows of each site's answers, by round."""
    by_round = {}
    answer = _Site.answer

    def record(site, state, *arguments):
        by_round.setdefault(site.task.number, []).append((site.task, site.train.bin(state)))
        return answer(site, state, *arguments)

    monkeypatch.setattr(_Site, "answer", record)
    return by_round


def list_groups(task: ProposalTask, codes, features):
    """Return the membership vector of each band of these features, and of each leaf of a tree that reads only them."""
    bands = Bands(task.bands.array)
    groups = [
        bands.of_bin[feature][codes[feature]] == band for feature in features for band in range(bands.counts[feature])
    ]

    for tree in decode_trees(task.proposed, "log_loss", bins=bands.of_bin.shape[1]).trees:
        assert (bands.counts[tree.column[tree.column >= 0]] > 1).all(), "a tree splits a level whose total is withheld"
        if set(tree.column.tolist()) <= {-1, *features}:
            groups += [tree.leaves(codes) == leaf for leaf in np.flatnonzero(tree.column < 0)]
    return np.array(groups, float)


def find_smallest_exposed_group(answers):
    """Return the fewest people with equal indicators whose total follows from the ward's totals of some round."""
    sizes = []
    for parts in answers.values():
        task = parts[0][0]
        codes = np.hstack([site_codes for _, site_codes in parts])
        indicators = [feature for feature, column in enumerate(codes) if len(np.unique(column)) <= 3]
        groups = list_groups(task, codes, indicators)

        _, kinds = np.unique(codes[indicators], axis=1, return_inverse=True)
        assert np.bincount(kinds).min() <= 4, "a planted patient must be a training row"
        for kind in range(kinds.max() + 1):
            members = 1.0 * (kinds == kind)
            weights, *_ = np.linalg.lstsq(groups.T, members, rcond=None)
            if np.allclose(groups.T @ weights, members):
                sizes.append(members.sum())
    return min(sizes)


def simulate(tables):
    plan, _ = hs.plan.parse(PLAN, {})
    hs.simulate(plan, hs.data.load(tables, target="died", missing="keep"), progress=False, workers=1)


@pytest.mark.parametrize("outcome", ["binary", "classes", "amount"])
@pytest.mark.parametrize(
    ("rare_ward", "settings"),
    [("psychiatry", {}), (None, {}), ("psychiatry", {"blanks": 60}), (None, {"shares": (0.8, 0.1, 0.1)})],
)
def test_a_columns_totals_single_out_nobody(answers, outcome, rare_ward, settings):
    simulate(make_tables(rare_ward, outcome, **settings))
    assert find_smallest_exposed_group(answers) >= 10


def test_levels_that_are_rare_at_single_sites_do_not_pass_for_a_large_remainder(answers):
    """If the sites counted these few patients as lacking their ward, the remainder would seem large enough."""
    tables = make_tables("psychiatry")
    for site in ("south", "west"):
        table = tables[site] = tables[site].copy()
        table.loc[table.index[table.ward == "cardiology"][9:], "ward"] = "surgery"

    simulate(tables)
    assert find_smallest_exposed_group(answers) >= 10


def test_the_hub_of_real_nodes_knows_which_indicators_share_a_column(answers, tmp_path):
    async def run():
        async with start_hospitals(tmp_path, make_tables("psychiatry"), ANYTHING, missing="keep") as fed:
            await fed.stop_hub()
            fed.workers["hub"] = InlineWorkers(load_serialized)
            await fed.start_hub(HubSettings())  # it has no test set, as a new hub
            await fed.run(PLAN)

    drive(run())
    assert find_smallest_exposed_group(answers) >= 10


def test_bands_for_every_level_would_single_them_out(answers, monkeypatch):
    monkeypatch.setattr("hansa.learners.boosting.bands._hide_small_remainder", lambda *arguments: None)
    simulate(make_tables("psychiatry"))
    assert find_smallest_exposed_group(answers) <= 4


def test_the_server_drops_the_splits_of_a_site_that_ignores_the_bands(answers, monkeypatch):
    """A site of 0.7.0 splits any level. It is imitated by one that is told of bands for each."""
    propose = _Site._propose

    def propose_any_split(site, *arguments):
        of_bin = site.task.bands.array.copy()
        of_bin[of_bin.max(axis=1) == 0, 1:-1] = 1
        task = msgspec.structs.replace(site.task, bands=Tensor(of_bin))
        return propose(replace(site, task=task), *arguments)

    monkeypatch.setattr(_Site, "_propose", propose_any_split)
    simulate(make_tables("psychiatry"))
    assert find_smallest_exposed_group(answers) >= 10
