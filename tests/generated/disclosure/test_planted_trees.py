"""No total that the hub receives in the default job, and that involves an outcome, covers only a few people.

One planted patient has values that nobody else has, so exact histograms give her a cell of her own in tree after tree. The
test reads each sum where the hub's program gets it, and counts the people behind it from the nodes' own rows.
"""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.deployment.guard.policy import Policy
from hansa.horizontal.engine.packed_totals import Packing
from hansa.horizontal.gbdt import compact
from hansa.horizontal.gbdt.proposals.messages import ProposalTask, Totals
from hansa.horizontal.gbdt.summation import Summation
from hansa.horizontal.gbdt.tasks import BinTask
from hansa.learners.boosting.bands import Bands
from hansa.learners.boosting.encoding import decode_trees
from hansa.learners.evaluation import pooled_totals
from tests.deployment.federation import ANYTHING, drive, federation

pytestmark = [pytest.mark.slow, pytest.mark.essential]

PLAN = """
[protocol]
name = "boosting"
{settings}
[learner]
name = "boosted_trees"
{learner}
[[aggregation]]
name = "secure_sum"
"""
EVALUATION = """
protocol = { name = "evaluate", rows = "all" }
learner = { name = "mlp" }
aggregation = [{ name = "secure_sum" }]
"""


def make_hospitals(blank=np.nan, has_times=False):
    rng = np.random.default_rng(3)
    hospitals = {}
    for name, rows in {"north": 500, "south": 400, "west": 300}.items():
        x = np.column_stack(
            [rng.normal(size=(rows, 3)), rng.lognormal(size=rows), rng.random(rows) < 0.3, np.zeros(rows)]
        )
        y = 1 * (x[:, 2] + 4 * (x[:, 0] > 0) * (x[:, 1] > 0) + rng.logistic(size=rows) > 2)
        if has_times:
            death, last_visit = rng.exponential(np.where(y, 3.0, 30.0)), rng.uniform(1, 14, rows)
            y = np.where(death < last_visit, death, -last_visit)
        if name == "north":
            x[0] = [6.0, -6.0, blank, 900.0, 1.0, 1.0]

        first_held_out = rows * 4 // 5
        hospitals[name] = (x[:first_held_out], y[:first_held_out], x[first_held_out:], y[first_held_out:])
    return hs.data.from_parties(hospitals, missing="keep")


def run_on_nodes(folder, monkeypatch, data, settings="", min_rows=Policy.min_rows, learner=""):
    """Return the model, each task of the training with its sum, and the sums of the evaluation."""
    sums = []
    score_totals = []
    aggregate = Summation.aggregate
    unpack = Packing.unpack

    async def record_sum(summation, state, task, size):
        total, state = await aggregate(summation, state, task, size)
        sums.append((task, total))
        return total, state

    def record_scores(packing, packed):
        score_totals.append(unpack(packing, packed))
        return score_totals[-1]

    async def run():
        policy = replace(ANYTHING, min_rows=min_rows)
        async with federation(folder, data, policy=policy) as fed:
            return await fed.run(PLAN.format(settings=settings, learner=learner))

    monkeypatch.setattr(Summation, "aggregate", record_sum)
    monkeypatch.setattr(Packing, "unpack", record_scores)
    return decode_trees(drive(run()), "log_loss"), sums, score_totals


def list_cells(task, total, model, x):
    """Return whether each patient is in each band and leaf of a sum, after checking that against the sum's own counts."""
    codes = model.bins.codes(x)
    bands = Bands(task.bands.array)
    patient_bands = np.take_along_axis(bands.numbers, codes.astype(int), axis=1)
    in_bands = [(patient_bands == band).any(axis=0) for band in range(bands.size)]

    trees = decode_trees(task.proposed, "log_loss", bins=model.bins.count).trees
    in_leaves = [tree.leaves(codes) == leaf for tree in trees for leaf in np.flatnonzero(tree.column < 0)]

    totals = Totals.from_vector(total, outputs=len(model.start), n_bands=bands.size)
    assert totals.leaves[:, 2].tolist() == [members.sum() for members in in_leaves]
    return np.array([*in_bands, *in_leaves])


def find_smallest_band_of_scores(score_totals):
    """Return the fewest rows in any band of scores that is counted by class."""
    histograms = [totals.get_tables(weighted=False)[0] for totals in score_totals]
    sizes = np.concatenate([by_class.sum(axis=1).ravel() for by_class in histograms if by_class[:, 1].any()])
    return sizes[sizes > 0].min()


@pytest.mark.parametrize(("min_rows", "has_times"), [(Policy.min_rows, False), (25, False), (Policy.min_rows, True)])
def test_every_total_covers_enough_people(tmp_path, monkeypatch, min_rows, has_times):
    data = make_hospitals(has_times=has_times)
    learner = 'loss = "survival"\nhorizon = 10' if has_times else ""
    model, sums, score_totals = run_on_nodes(tmp_path, monkeypatch, data, min_rows=min_rows, learner=learner)
    assert {type(task) for task, _ in sums} == {BinTask, ProposalTask}

    x = np.concatenate([data.shard(site).train.x for site in range(3)])
    rounds = [(task, total) for task, total in sums if isinstance(task, ProposalTask)]
    cells = np.concatenate([list_cells(task, total, model, x) for task, total in rounds])
    assert len(np.unique(cells, axis=0)) > Bands(rounds[0][0].bands.array).size + 20, "too few leaves were proposed"

    assert cells.sum(axis=1).min() >= max(10, min_rows)
    assert find_smallest_band_of_scores(score_totals) >= max(10, min_rows)

    # Nor does a subtraction single her out: no cell is another one without her.
    without_her = {members[1:].tobytes() for members in cells if not members[0]}
    assert not any(members[1:].tobytes() in without_her for members in cells if members[0])


@pytest.mark.parametrize("min_rows", [Policy.min_rows, 25])
def test_an_evaluation_keeps_her_in_a_band(tmp_path, monkeypatch, min_rows):
    score_totals = []
    unpack = Packing.unpack

    def record_scores(packing, packed):
        score_totals.append(unpack(packing, packed))
        return score_totals[-1]

    async def run():
        policy = replace(ANYTHING, min_rows=min_rows)
        async with federation(tmp_path, make_hospitals(blank=0.0), policy=policy) as fed:
            view = await fed.end(await fed.submit(EVALUATION))
            assert view.status == "completed", view.cause

    monkeypatch.setattr(Packing, "unpack", record_scores)
    drive(run())

    without_classes, by_class = (totals.get_tables(weighted=False)[0] for totals in score_totals)
    assert by_class.sum() == 1200
    assert (without_classes == 1).any(), "no patient has a score of her own"
    assert find_smallest_band_of_scores(score_totals) >= max(10, min_rows)


def test_a_site_that_evaluates_alone_keeps_her_in_a_band(tmp_path, monkeypatch):
    score_totals = []
    restore_cells = pooled_totals.restore_cells

    def record_scores(cells, layout):
        score_totals.append(restore_cells(cells, layout))
        return score_totals[-1]

    async def run():
        plan = EVALUATION.replace("secure_sum", "mean").replace('rows = "all"', 'rows = "all", site = "north"')
        policy = ANYTHING
        async with federation(tmp_path, make_hospitals(blank=0.0), policy=policy) as fed:
            view = await fed.end(await fed.submit(plan))
            assert view.status == "completed", view.cause

    monkeypatch.setattr(pooled_totals, "restore_cells", record_scores)
    drive(run())

    assert find_smallest_band_of_scores(score_totals) >= 10


def test_exact_histograms_break_the_rule(tmp_path, monkeypatch):
    histograms = []
    expand = compact.expand

    def record_histograms(*arguments):
        histograms.append(expand(*arguments))
        return histograms[-1]

    monkeypatch.setattr(compact, "expand", record_histograms)
    *_, score_totals = run_on_nodes(tmp_path, monkeypatch, make_hospitals(), "propose_trees = false\nrounds = 2")

    assert any((sums[..., 2] == 1).any() for sums in histograms)
    assert find_smallest_band_of_scores(score_totals) == 1
