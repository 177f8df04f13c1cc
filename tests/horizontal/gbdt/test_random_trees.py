"""Trees under a [privacy] budget: the sensitivity, the noise that is really sent, and the model's quality."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import RecordLevelDP
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.deployment.wire.plan_summary import summary_of
from hansa.horizontal.gbdt.dp_histograms import divide_ranges
from hansa.horizontal.gbdt.public_ranges import PublicRanges
from hansa.horizontal.gbdt.random_trees import RandomTrees
from hansa.learners import BoostedTrees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.plan import parse
from hansa.simulation.plan_data import load_data
from tests.analytics.gaussian_mechanism import gaussian_delta
from tests.horizontal.gbdt.tables import load_plan, write_sites

BUDGET = 'privacy = { epsilon = 3 }\ncodebook.kind.categories = ["a", "b", "c"]\n'
RANGE = "codebook.x.range = [-2, 2]\n"
CLASSES = "target=sign&drop=price,age,years"
NUMBERS = "target=price&drop=sign,age,years"


@pytest.mark.parametrize("rows_per_person", [1, 4])
@pytest.mark.parametrize(("loss", "outputs"), [("logistic", 1), ("softmax", 4), ("squared_error", 1)])
def test_the_noise_covers_any_row_and_any_person(loss, outputs, rows_per_person):
    noise = RandomTrees(RecordLevelDP(3.0, 1e-5), PublicRanges({"y": (0.0, 1.0)}, "y"), BoostedTrees(max_depth=2), 50)
    model = Trees(loss, divide_ranges([(0, 1)] * 2, 8), np.zeros(outputs), ())
    model = replace(model, trees=[noise.draw(model, np.ones(2), Key.root(seed)) for seed in range(outputs)])

    rng = np.random.default_rng(0)
    persons = np.arange(60) // rows_per_person
    data = Examples(rng.random((60, 2)), rng.choice([0, 1, 3, -1e9, np.nan], 60), persons=persons)
    scores = rng.choice([0, 1, -30, 30, 1e300, np.inf], (60, outputs))

    def add_up(rows):
        return noise.sum_leaves(model, data.subset(rows), model.bins.codes(data.x[rows]), scores[rows])

    neighbours = [ids != index for ids in (persons, np.arange(60)) for index in np.unique(ids)]
    sensitivity = np.max([np.linalg.norm(add_up(persons >= 0) - add_up(rows)) for rows in neighbours])
    assert 0 < sensitivity <= noise.compute_std(model) / noise.rows.deviation(1.0, noise.answers) + 1e-9


@pytest.mark.slow
def test_the_sums_have_the_noise_that_epsilon_needs(tmp_path, monkeypatch):
    write_sites(tmp_path)
    plan = load_plan(tmp_path, CLASSES, "max_depth = 8", rest=BUDGET + RANGE)
    noise = []
    stds = set()
    fit_leaves = RandomTrees.fit_leaves

    def record(self, model, tree, sums, parties):
        noise.append(sums[tree.column >= 0])  # no row ends at an inner node
        stds.add(self.compute_std(model))
        return fit_leaves(self, model, tree, sums, parties)

    monkeypatch.setattr(RandomTrees, "fit_leaves", record)
    run = hs.simulate(plan)

    (claim,) = run.statement.dp
    expense = summary_of(parse(plan.to_toml(), {})[0]).expense
    assert (claim.epsilon, claim.delta) == (expense.epsilon, expense.delta) == (3.0, 1e-5)

    # The calibration is tight, so the sampling error of a measured deviation would put it on either side of the budget.
    (std_per_party,) = stds
    standard_error = 1 / np.sqrt(2 * np.size(noise))
    assert np.std(noise) / np.sqrt(3) == pytest.approx(std_per_party, rel=3 * standard_error)
    assert 1e-9 < gaussian_delta(std_per_party / np.sqrt(expense.answers), 3.0) <= 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("entry", [RANGE, "codebook.x = { mean = 0.2, std = 1.2 }\n"])
@pytest.mark.parametrize("options", [CLASSES, NUMBERS])
def test_private_trees_learn(tmp_path, options, entry):
    write_sites(tmp_path, rows=600)
    target = "codebook.price.range = [50, 160]\n" if options == NUMBERS else ""
    run = hs.simulate(load_plan(tmp_path, options, protocol="rounds = 30", rest=BUDGET + entry + target))
    assert run.raise_if_failed().metrics["test_loss"] < run.history[0].metrics["test_loss"] / 2
    assert options == CLASSES or run.metrics["test_loss"] < pd.read_csv(tmp_path / "0.csv").price.var() / 10


@pytest.mark.parametrize(
    ("options", "rest", "learner", "words"),
    [
        (CLASSES, 'privacy = { epsilon = 3, unit = "example" }', "", r"range.*\[codebook\]"),
        (CLASSES, 'privacy = { epsilon = 3, unit = "client" }', "", "unit = 'example'"),
        (CLASSES, BUDGET, "", "range for 'x'"),
        (NUMBERS, BUDGET + RANGE, "", "target 'price'"),
        (CLASSES, BUDGET + RANGE, "subsample = 0.5", "remove subsample"),
    ],
)
def test_an_error_names_what_to_change(tmp_path, options, rest, learner, words):
    write_sites(tmp_path)
    with pytest.raises(hs.errors.HansaError, match=words):
        hs.simulate(load_plan(tmp_path, options, learner, rest=rest))


def test_rows_with_empty_cells_are_kept(tmp_path):
    write_sites(tmp_path)
    table = pd.read_csv(tmp_path / "0.csv")
    table.loc[::5, ["x", "kind"]] = None
    table.to_csv(tmp_path / "0.csv", index=False)

    budget = BUDGET.replace('"c"', '"c", "missing"')
    shard = load_data(load_plan(tmp_path, CLASSES, rest=budget + RANGE)).shard(0)
    assert len(shard.train) + len(shard.test) == len(table)
