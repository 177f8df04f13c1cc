"""quality/proposal_attacks: what the hub and a site can work out in a run with proposed trees.

The studies are generated: 300 to 3,000 patients at 3 to 10 sites, with 4 to 20 columns and an outcome of 20% to 50%.

*Outcomes.* An attacker knows one training patient's features, and guesses her outcome. It fits a logistic regression on
further studies whose outcomes it knows. One that has only the model uses her score and the residuals of her leaves. One at
the hub also uses those of her bands and of every leaf that was summed, and any two of one round that differ by her alone.
Unions of leaves or bands could isolate further patients, so that figure is a lower bound.

*Reconstruction.* In the manner of Di Gennaro et al., "TimberStrike" (2025), an attacker looks for a table whose rows fall
into the leaves in the right numbers. It starts from the columns' distributions, and exchanges values within a column. That
paper solves an integer program, with one site's own counts. Here the counts are pooled, and the search is greedy. A value is
recovered if it is within 0.32 standard deviations of the truth, after the rows have been matched at best.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple
from unittest import mock

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size
from hansa.core.tensor import Array
from hansa.horizontal.gbdt.proposals.messages import ProposalTask, Totals
from hansa.horizontal.gbdt.summation import GroveState, Summation
from hansa.horizontal.gbdt.tasks import SumTask
from hansa.learners import BoostedTrees
from hansa.learners.boosting.bands import Bands
from hansa.learners.boosting.encoding import decode_trees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree

_TOLERANCE: Final = 0.32


class Study(NamedTuple):
    """A finished run: its training rows in the order of the sites, its model, and each task with the sum that answered it."""

    x: Array
    y: Array
    first_site_rows: int
    model: Trees
    sums: list[tuple[ProposalTask, Totals]]

    @property
    def codes(self) -> Array:
        """The bin of each training value, shape (columns, rows)."""
        return self.model.bins.codes(self.x)


def run_study(seed: int, *, rows: int = 0, columns: int = 0, sites: int = 0, propose_trees: bool = True) -> Study:
    """Generate a study, and train the default model on it. Its size is drawn unless it is given.

    Without ``propose_trees``, the trees are exact and may have leaves of one row, which shows what the attack can achieve.
    """
    rng = np.random.default_rng(seed)
    rows = rows or int(300 * 10 ** rng.random())
    columns = columns or int(rng.integers(4, 21))
    sites = sites or int(rng.choice([3, 3, 5, 10]))

    x = rng.normal(size=(rows, columns))
    x += 0.5 * rng.normal(size=(rows, 1))
    linear = x @ rng.normal(size=columns) / np.sqrt(columns)
    risk = rng.uniform(0.3, 1.5) * (linear + x[:, 0] * x[:, 1]) + rng.logistic(size=rows)
    y = 1 * (risk > np.quantile(risk, rng.uniform(0.5, 0.8)))
    data = hs.data.arrays(x, y).partition(hs.data.IID(), parties=sites, seed=seed)

    sums = []
    aggregate = Summation.aggregate

    async def record(
        summation: Summation, state: GroveState, task: SumTask, size: int
    ) -> tuple[Array | None, GroveState]:
        total, state = await aggregate(summation, state, task, size)
        if isinstance(task, ProposalTask) and total is not None:
            sums.append((task, Totals.from_vector(total, 1, Bands(task.bands.array).size)))
        return total, state

    # Plain sums give the same totals in less time.
    protocol = hs.FederatedGBDT(propose_trees=propose_trees, reveal_histograms=True, evaluation=hs.Evaluation(every=0))
    learner = BoostedTrees() if propose_trees else BoostedTrees(min_samples_leaf=1, learning_rate=0.3)
    plan = hs.Plan(protocol, learner, defaults="0.8")
    with mock.patch.object(Summation, "aggregate", record):
        params = hs.simulate(plan, data, seed=seed, progress=False).raise_if_failed().params

    assert params is not None
    trains = [data.shard(site).train for site in range(sites)]
    train_x = np.concatenate([train.x for train in trains])
    train_y = np.concatenate([train.y for train in trains])
    return Study(train_x, train_y, len(trains[0]), decode_trees(params, "log_loss"), sums)


def list_proposed(study: Study, task: ProposalTask) -> Sequence[Tree]:
    """Return the trees whose leaves a task has summed."""
    return decode_trees(task.proposed, "log_loss", bins=study.model.bins.count).trees


def list_cells(study: Study, task: ProposalTask) -> Array:
    """Return whether each patient is in each band and then in each leaf of a task, shape (cells, patients)."""
    bands = Bands(task.bands.array)
    codes = study.codes
    band_numbers = np.take_along_axis(bands.numbers, codes.astype(np.intp), axis=1)

    cells = [(band_numbers[:, None] == np.arange(bands.size)[:, None]).any(axis=0)]
    for tree in list_proposed(study, task):
        cells.append(tree.leaves(codes) == np.flatnonzero(tree.column < 0)[:, None])
    return np.concatenate(cells)


def find_isolated(cells: Array) -> Array:
    """Return whether each patient is the only difference between two cells. The hub cannot always tell that she is."""
    members = cells.astype(np.float32)
    sizes = members.sum(axis=1)
    shared = members @ members.T
    larger, smaller = np.nonzero((shared == sizes) & (sizes[:, None] == sizes + 1))
    is_isolated: Array = (cells[larger] & ~cells[smaller]).any(axis=0)
    return is_isolated


def describe_patients(study: Study) -> tuple[Array, Array]:
    """Return the evidence on each patient's outcome that is in the model, and that which the hub has besides."""
    codes = study.codes
    leaf_evidence = np.zeros(len(study.y))
    for tree in study.model.trees:
        if len(set(tree.column[tree.column >= 0])) > 1 and tree.cover is not None:
            leaves = tree.leaves(codes)
            leaf_evidence += tree.value[leaves] / np.maximum(tree.cover[leaves, 0], 1.0)
    in_model = np.column_stack([study.model.scores_of(codes)[:, 0], leaf_evidence])

    # A cell's mean residual is the evidence of Homer et al. (2008). Later sums show what the model has left of it.
    summed_leaves = np.zeros(len(study.y))
    n_leaves = np.zeros(len(study.y))
    band_evidence = []
    is_isolated = np.zeros(len(study.y), bool)
    for task, totals in study.sums:
        cells = list_cells(study, task)
        gradients, hessians = np.concatenate([totals.bands[0].T, totals.leaves[:, :2]]).T
        residuals = -gradients / np.maximum(hessians, 1.0)

        n_bands = totals.bands.shape[2]
        band_evidence.append(residuals[:n_bands] @ cells[:n_bands])
        summed_leaves += residuals[n_bands:] @ cells[n_bands:]
        n_leaves += cells[n_bands:].sum(axis=0)
        is_isolated |= find_isolated(cells)

    by_round = np.array(band_evidence)
    some_rounds = by_round[[0, min(5, len(by_round) - 1), len(by_round) // 2, -1]]
    known_outcome = is_isolated * (2 * study.y - 1)
    return in_model, np.column_stack([*some_rounds, summed_leaves / np.maximum(n_leaves, 1), known_outcome])


class Guesses(NamedTuple):
    """The mean share of right guesses in a study, of each attacker, and the share of isolated patients."""

    with_model: float
    at_hub: float
    isolated: float


def guess_outcomes(n_studies: int, n_known_studies: int) -> Guesses:
    """Train both attackers on some studies, and let them guess every training patient's outcome in others."""
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import StandardScaler

    studies = map(run_study, range(n_known_studies + n_studies))
    described = [(*describe_patients(study), study.y) for study in studies]
    known, attacked = described[:n_known_studies], described[n_known_studies:]

    accuracies = []
    for is_at_hub in (False, True):
        evidence = [np.hstack([in_model, at_hub]) if is_at_hub else in_model for in_model, at_hub, _ in described]
        outcomes = np.concatenate([y for _, _, y in known])
        weights = np.concatenate([np.full(len(y), 1000 / len(y)) for _, _, y in known])

        attacker = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000))
        attacker.fit(np.concatenate(evidence[:n_known_studies]), outcomes, logisticregression__sample_weight=weights)
        scores = [attacker.score(x, y) for x, (_, _, y) in zip(evidence[n_known_studies:], attacked, strict=True)]
        accuracies.append(float(np.mean(scores)))

    isolated = float(np.mean([(at_hub[:, -1] != 0).mean() for _, at_hub, _ in attacked]))
    return Guesses(accuracies[0], accuracies[1], isolated)


def reconstruct(study: Study, trees: Sequence[Tree], known_rows: int, steps: int) -> Array:
    """Return a guess at all rows but the first ``known_rows``, whose leaves in ``trees`` have nearly the right sizes."""
    rng = np.random.default_rng(0)
    guess = rng.permuted(study.x[known_rows:], axis=0)
    codes = study.model.bins.codes(guess)
    true_codes = study.codes[:, known_rows:]
    wanted = [np.bincount(tree.leaves(true_codes), minlength=len(tree.column)) for tree in trees]
    leaves = [tree.leaves(codes) for tree in trees]

    for _ in range(steps):
        column = rng.integers(len(codes))
        pairs = rng.permutation(len(guess))[: len(guess) // 2 * 2].reshape(2, -1)
        trial = codes.copy()
        trial[column, pairs] = codes[column, pairs[::-1]]

        # The change in the sum of the leaves' squared errors, for each pair as if no other were exchanged.
        changes = np.zeros(pairs.shape[1])
        trial_leaves = [
            tree.leaves(trial) if column in tree.column else old for tree, old in zip(trees, leaves, strict=True)
        ]
        for old, new, sizes in zip(leaves, trial_leaves, wanted, strict=True):
            errors = np.bincount(old, minlength=len(sizes)) - sizes
            changes += ((errors[new] - errors[old] + 1) * (old != new))[pairs].sum(axis=0)

        best = np.argsort(changes)[: max(1, len(guess) // 100)]
        chosen = pairs[:, best[changes[best] <= 0]]
        guess[chosen, column] = guess[chosen[::-1], column]
        codes[:, chosen] = trial[:, chosen]
        for old, new in zip(leaves, trial_leaves, strict=True):
            old[chosen] = new[chosen]

    return guess


def score_reconstruction(truth: Array, guess: Array) -> tuple[float, float]:
    """Return the share of the values that a guess recovers, and the share of the rows in which it recovers all."""
    from scipy.optimize import linear_sum_assignment

    is_close = np.abs(truth[:, None] - guess) <= _TOLERANCE * truth.std(axis=0)
    matches = is_close[linear_sum_assignment(is_close.sum(axis=2), maximize=True)]
    return float(matches.mean()), float(matches.all(axis=1).mean())


def _attack_rows(seed: int, size: Size) -> dict[str, tuple[float, float]]:
    """Return the share of recovered values of each attacker, with that of a guess from the distributions alone."""
    shape = {"rows": size.of(750, 150), "columns": size.of(8, 3), "sites": 3}
    study = run_study(seed, **shape)
    exact = run_study(seed, **shape, propose_trees=False)
    proposed = [tree for task, _ in study.sums for tree in list_proposed(study, task)]

    attacks = {
        "hub": (study, proposed, 0),
        "site": (study, proposed, study.first_site_rows),
        "exact_trees": (exact, list(exact.model.trees), 0),
    }
    shares = {}
    for name, (attacked, trees, known_rows) in attacks.items():
        truth = attacked.x[known_rows:]
        found, _ = score_reconstruction(truth, reconstruct(attacked, trees, known_rows, size.of(400, 3)))
        guessed, _ = score_reconstruction(truth, reconstruct(attacked, trees, known_rows, steps=0))
        shares[name] = found, guessed
    return shares


def measure(size: Size) -> Figures:
    """Run both attacks."""
    name = "quality/proposal_attacks"
    guesses = guess_outcomes(size.of(200, 2), size.of(50, 2))
    figures = [
        Figure(f"{name}/outcomes", 100 * guesses.at_hub, "%", "the model alone", 100 * guesses.with_model),
        Figure(f"{name}/isolated", 100 * guesses.isolated, "%", "all patients", 100.0),
    ]

    studies = [_attack_rows(seed, size) for seed in range(size.of(4, 1))]
    for attacker in studies[0]:
        found, guessed = 100 * np.mean([shares[attacker] for shares in studies], axis=0)
        figures.append(Figure(f"{name}/{attacker}", found, "%", "the distributions alone", guessed))
    return figures
