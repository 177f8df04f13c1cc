"""quality/proposal_attacks: what the hub can work out in a run with proposed trees.

The studies are generated: 300 to 3,000 patients at 3 to 10 sites, with 4 to 20 columns and an outcome of 20% to 50%.

*One patient.* An attacker knows one training patient's features, and guesses her outcome. It fits a logistic regression on
further studies whose outcomes it knows. One that has only the model uses her score and the residuals of her leaves. One at
the hub also uses those of her bands and of every leaf that was summed, and any two of one round that differ by her alone.
Unions of leaves or bands could isolate further patients, so that figure is a lower bound.

*Reconstruction.* An attacker at the hub knows every training patient's features, and so who is in each band and leaf. It
also knows the scores at which each sum was taken. A sum of gradients then gives the group's number of events, and
:mod:`bench.quality.outcome_solver` solves those for the outcomes. The same solver gets the first tree's sums of a run with exact
histograms, which shows that it succeeds where it should. It ignores the squared gradients, so its figures are lower bounds too.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import Any, Final, NamedTuple
from unittest import mock

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size
from bench.quality.outcome_solver import solve_outcomes
from hansa.core.tensor import Array
from hansa.horizontal.gbdt.histogram_round import HistogramRound
from hansa.horizontal.gbdt.proposals.messages import ProposalTask, Totals
from hansa.horizontal.gbdt.summation import GroveState, Summation
from hansa.horizontal.gbdt.tasks import SumTask
from hansa.learners import BoostedTrees
from hansa.learners.boosting.bands import Bands
from hansa.learners.boosting.encoding import decode_trees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree

_RECONSTRUCTED_COLUMNS: Final = 12


class Study(NamedTuple):
    """A finished run.

    Args:
        x, y: its training rows.
        model: its model.
        sums: with proposed trees, each task with the sum that answered it.
        histograms: with exact histograms, the tree so far, its leaf, and that leaf's gradients, shape (columns, bins).
    """

    x: Array
    y: Array
    model: Trees
    sums: list[tuple[ProposalTask, Totals]]
    histograms: list[tuple[Tree, int, Array]]

    @property
    def codes(self) -> Array:
        """The bin of each training value, shape (columns, rows)."""
        return self.model.bins.codes(self.x)


def run_study(seed: int, *, rows: int = 0, columns: int = 0, sites: int = 0, propose_trees: bool = True) -> Study:
    """Generate a study, and train the default model on it. Its size is drawn unless it is given.

    Without ``propose_trees``, it trains a single tree from exact histograms.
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

    histograms = []
    sum_histograms = HistogramRound._sum_histograms

    async def record_histograms(
        boosting_round: HistogramRound,
        state: GroveState,
        model: Trees,
        growing: Sequence[Tree],
        leaves: Array,
        *others: Any,
    ) -> tuple[Array | None, GroveState]:
        total, state = await sum_histograms(boosting_round, state, model, growing, leaves, *others)
        if total is not None:
            for (number, node), histogram in zip(leaves, total, strict=True):
                histograms.append((deepcopy(growing[number]), node, histogram[:, :, 0].copy()))
        return total, state

    # Plain sums give the same totals in less time.
    settings: dict[str, Any] = {} if propose_trees else {"rounds": 1}
    protocol = hs.FederatedGBDT(
        propose_trees=propose_trees, reveal_histograms=True, evaluation=hs.Evaluation(every=0), **settings
    )
    plan = hs.Plan(protocol, BoostedTrees())
    with (
        mock.patch.object(Summation, "aggregate", record),
        mock.patch.object(HistogramRound, "_sum_histograms", record_histograms),
    ):
        params = hs.simulate(plan, data, seed=seed, progress=False).params

    assert params is not None
    trains = [data.shard(site).train for site in range(sites)]
    train_x = np.concatenate([train.x for train in trains])
    train_y = np.concatenate([train.y for train in trains])
    return Study(train_x, train_y, decode_trees(params, "log_loss"), sums, histograms)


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


def count_events(groups: Array, scores: Array, gradients: Array) -> Array:
    """Return the events in each group. A patient's gradient is her predicted probability less her outcome."""
    from scipy.special import expit

    events = groups @ expit(scores) - gradients
    rounded: Array = np.rint(events)
    if np.abs(events - rounded).max(initial=0.0) > 0.25:
        raise RuntimeError("the numbers of events are not whole, so the attack has misread the sums")
    return rounded


def list_proposal_equations(study: Study) -> tuple[Array, Array]:
    """Return who is in each band and leaf that the hub has summed, and its number of events."""
    codes = study.codes
    scores = np.zeros(len(study.y))
    groups = []
    events = []

    for task, totals in study.sums:
        # A task carries either the whole additive model or the new trees, from which the sites update their scores.
        grown = decode_trees(task.grown, "log_loss", bins=study.model.bins.count)
        if task.additive is not None:
            effects = Bands(task.additive.leaves.array).look_up(task.additive.scores.array, codes)
            scores = grown.start[0] + effects[:, 0]
        for tree in grown.trees:
            scores = scores + tree.value[tree.leaves(codes)]

        cells = list_cells(study, task)
        gradients = np.concatenate([totals.bands[0, 0], totals.leaves[:, 0]]) * task.step

        # Every sum has the same bands, so they count only once.
        first = totals.bands.shape[2] if groups else 0
        groups.append(cells[first:])
        events.append(count_events(cells[first:], scores, gradients[first:]))

    return np.concatenate(groups), np.concatenate(events)


def list_histogram_equations(study: Study) -> tuple[Array, Array]:
    """Return who is in each occupied bin of each node that the hub has summed for one tree, and its number of events."""
    codes = study.codes
    scores = np.full(len(study.y), study.model.start[0])
    groups = []
    events = []

    for tree, node, gradients in study.histograms:
        is_in_node = tree.leaves(codes) == node
        for column, column_gradients in zip(codes, gradients, strict=True):
            bins = np.unique(column[is_in_node])
            groups.append(is_in_node & (column == bins[:, None]))
            events.append(count_events(groups[-1], scores, column_gradients[bins]))

    return np.concatenate(groups), np.concatenate(events)


class Reconstruction(NamedTuple):
    """The shares of a study's training outcomes that are guessed right, from the predictions and from each kind of sum."""

    predictions: float
    proposed_trees: float
    exact_histograms: float


def reconstruct_outcomes(seed: int, rows: int) -> Reconstruction:
    """Train on a generated study in both ways, and solve the hub's totals of each for the outcomes."""
    study = run_study(seed, rows=rows, columns=_RECONSTRUCTED_COLUMNS, sites=3)
    predictions = study.model.predict(study.x).ravel()
    from_proposals = solve_outcomes(*list_proposal_equations(study), predictions)

    exact = run_study(seed, rows=rows, columns=_RECONSTRUCTED_COLUMNS, sites=3, propose_trees=False)
    from_histograms = solve_outcomes(*list_histogram_equations(exact), exact.model.predict(exact.x).ravel())

    return Reconstruction(
        predictions=float(np.mean((predictions > 0.5) == study.y)),
        proposed_trees=float(np.mean(from_proposals == study.y)),
        exact_histograms=float(np.mean(from_histograms == exact.y)),
    )


def measure(size: Size) -> Figures:
    """Run both attacks."""
    name = "quality/proposal_attacks"
    guesses = guess_outcomes(size.of(200, 2), size.of(50, 2))
    figures = [
        Figure(f"{name}/outcomes", 100 * guesses.at_hub, "%", "the model alone", 100 * guesses.with_model),
        Figure(f"{name}/isolated", 100 * guesses.isolated, "%", "all patients", 100.0),
    ]

    for label, rows in (("small", size.of(300, 150)), ("large", size.of(3000, 200))):
        studies = [reconstruct_outcomes(seed, rows) for seed in range(size.of(6, 1))]
        predicted, proposed, exact = 100 * np.mean(studies, axis=0)
        n_solved = sum(study.proposed_trees == 1 for study in studies)
        figures += [
            Figure(f"{name}/{label}", proposed, "%", "the predictions alone", predicted),
            Figure(f"{name}/{label}/exact", exact, "%", "the predictions alone", predicted),
            Figure(f"{name}/{label}/solved", 100 * n_solved / len(studies), "%", "all studies", 100.0),
        ]
    return figures
