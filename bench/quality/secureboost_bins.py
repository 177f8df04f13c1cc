"""quality/secureboost_bins: how much of a host's binned table SecureBoost's guest reconstructs, by ``bin_noise``.

The data are the first 1,000 rows of :mod:`bench.quality.split_learning`'s, of which 800 are trained on, with default
trees. ``/recovered`` is the fraction of the host's true bins that the attack returns; its baseline guesses each
feature's fullest bin. The model's AUC is measured on the 29,000 other rows; its baseline uses the guest's features.
"""

from __future__ import annotations

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size
from bench.quality.split_learning import read_tables
from hansa.attacks import bin_reconstruction_attack, observed_histograms
from hansa.data import Dataset
from hansa.learners import GradientBoosting
from hansa.learners.metrics import roc_auc
from hansa.vertical import GuestTrees, OwnSplits, SecureBoost


def measure(size: Size) -> Figures:
    """Measure each noise level.

    Raises:
        Unavailable: the data are not there.
    """
    tables = read_tables()
    figures = Figures()
    trees = GradientBoosting(rounds=size.of(30, 2), max_depth=6, max_bins=64, validation_fraction=0.0)
    bank = tables["guest"]
    company = tables["host"]
    assert isinstance(bank, Dataset) and isinstance(company, Dataset)
    order = np.argsort(company.ids)
    host_x = company.x[order[np.searchsorted(company.ids[order], bank.ids)]]
    ids = np.arange(1000)

    data = {
        "guest": hs.data.arrays(bank.x[ids], bank.y[ids], ids=ids),
        "host": hs.data.arrays(host_x[ids], None, ids=ids),
    }
    new = slice(len(ids), None)
    plans = {
        "": hs.Plan(SecureBoost(trees=trees)),
        "/bin_noise-0.25": hs.Plan(SecureBoost(trees=trees, bin_noise=0.25)),
        "/bin_noise-0.5": hs.Plan(SecureBoost(trees=trees, bin_noise=0.5)),
        "/defaults": hs.Plan(SecureBoost()),
    }
    for suffix, plan in list(plans.items())[: size.of(len(plans), 1)]:
        run = hs.simulate(plan, data, record=("guest", "host"))
        guest = run.results["guest"]
        host = run.results["host"]
        assert isinstance(guest, GuestTrees) and isinstance(host, OwnSplits)
        estimate = bin_reconstruction_attack(*observed_histograms(run.view("guest"), run.view("host")))
        rows = host.alignment.sort_training_first()[: estimate.shape[1]]
        true = host.codes(host_x[rows])
        guess = float(np.mean([np.bincount(column).max() for column in true])) / len(rows)
        auc = roc_auc(bank.y[new], guest.predict([guest.own.sides(bank.x[new]), host.sides(host_x[new])]))
        guest_auc = roc_auc(bank.y[new], trees.train(bank.x[rows], bank.y[rows]).predict(bank.x[new]))
        name = f"quality/secureboost_bins{suffix}"
        figures.append(Figure(name, auc, "AUC", "guest's features only", guest_auc))
        figures.append(Figure(f"{name}/recovered", float((estimate == true).mean()), "of 1", "fullest bin", guess))

    return figures
