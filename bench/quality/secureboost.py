"""quality/secureboost: SecureBoost's AUC and label leakage, with and without label DP.

The data are those of :mod:`bench.quality.split_learning`: 30,000 rows, a fifth held out. The baseline is trees on the
guest's features only. In ``/leak``, a host that knows 300 training labels fits a logistic regression on leaf
membership to rank the other rows; its baseline is trees on the host's own features.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size, Unavailable
from bench.quality.split_learning import read_tables
from hansa.core.tensor import Array
from hansa.learners import GradientBoosting
from hansa.learners.metrics import roc_auc
from hansa.vertical import GuestTrees, SecureBoost
from hansa.vertical.secureboost.messages import HostSplits, Leaves

TREES: Final = GradientBoosting(rounds=30, max_depth=3, learning_rate=0.3, max_bins=32, validation_fraction=0.0)
KNOWN: Final = 300
DEFENCES: Final[Mapping[str, float | None]] = {"": None, "/label_epsilon-3": 3.0, "/label_epsilon-1": 1.0}


def measure(size: Size) -> Figures:
    """Measure each protection.

    Raises:
        Unavailable: the data or scikit-learn are not there.
    """
    data = read_tables(max_rows=2000 if size.quick else None)
    trees = replace(TREES, rounds=size.of(TREES.rounds, 2))

    # A toy key suffices: the key length does not affect the trees.
    plans = {
        name: hs.Plan(SecureBoost(trees=trees, label_epsilon=epsilon, security_level="toy"))
        for name, epsilon in DEFENCES.items()
    }
    plans["/defaults"] = hs.Plan(SecureBoost(security_level="toy"))

    figures = Figures()
    for name, plan in list(plans.items())[: size.of(len(plans), 1)]:
        auc, guest_auc, leak, host_auc = train_and_attack(data, plan)
        figures.append(Figure(f"quality/secureboost{name}", auc, "AUC", "guest's features only", guest_auc))
        figures.append(Figure(f"quality/secureboost{name}/leak", leak, "AUC", "host's features only", host_auc))

    return figures


def train_and_attack(data: Mapping[str, Any], plan: hs.Plan) -> tuple[float, float, float, float]:
    """Train, and return the AUC of the model, of the guest alone, of the host's attack, and of the attack's baseline."""
    assert isinstance(plan.protocol, SecureBoost)
    learner = plan.protocol.trees

    run = hs.simulate(plan, data, record=("host",))
    part = run.results["guest"]
    assert isinstance(part, GuestTrees)
    rows = part.own.alignment.sort_training_first()
    x = data["guest"].x[rows]
    y = data["guest"].y[rows]
    train = len(part.labels.array)
    guest_auc = roc_auc(y[train:], learner.train(x[:train], y[:train]).predict(x[train:]))
    host_x = data["host"].x[run.results["host"].alignment.sort_training_first()][:train]
    known = np.arange(KNOWN)
    others = np.arange(KNOWN, train)
    host_model = GradientBoosting(rounds=20, max_depth=2, min_samples_leaf=10, validation_fraction=0.0).train(
        host_x[known], y[known]
    )

    return (
        roc_auc(y[train:], part.scores.array[train:, 0]),  # with label_epsilon, the run scores randomized labels
        guest_auc,
        _infer_labels(run, y, known, others),
        roc_auc(y[others], host_model.predict(host_x[others])),
    )


def _infer_labels(run: hs.Run, y: Array, known: Array, others: Array) -> float:
    """Return the AUC of the host's label inference from leaf membership."""
    try:
        from sklearn.linear_model import LogisticRegression
    except ImportError as error:
        raise Unavailable("scikit-learn is not installed") from error

    indicators = []
    for kind in (Leaves, HostSplits):
        for message in run.view("host").of(kind):
            assert isinstance(message, Leaves | HostSplits)
            leaves = np.split(message.rows.array, message.ends.array[:-1])
            indicators += [np.isin(np.arange(len(y)), leaf) for leaf in leaves]

    membership = np.stack(indicators, axis=1).astype(np.float32)
    attack = LogisticRegression(alpha=10.0, max_iter=500).fit(membership[known], y[known])
    return roc_auc(y[others], attack.predict_proba(membership[others])[:, 1])
