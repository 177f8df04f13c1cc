"""quality/split_learning: split learning's AUC and label leakage under each defence.

FATE's default_credit data has 30,000 rows, with 13 features at the guest and 10 at the host; a fifth of the
intersection is held out. The baseline is the same network on the guest's features only. ``/leak`` is the AUC of the
host's strongest label attack on the gradients at its worst epoch, with 100 known labels; 0.5 is chance.

Data: FederatedAI/FATE v2.2, ``examples/data``; Yeh and Lien, "The comparisons of data mining techniques for the
predictive accuracy of probability of default of credit card clients", Expert Systems with Applications 2009.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size
from bench.quality.fate_tables import read_fate_table
from hansa.auditing import vertical as audit
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.protocol import View
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data import Dataset, FederatedData
from hansa.learners import MLP
from hansa.learners.metrics import roc_auc, values
from hansa.vertical import JointPrediction, NetworkPart, Predictions, SplitLearning
from hansa.vertical.split_learning.batches import count_fitted_rows

EPOCHS = 5
BATCH = 256
KNOWN = 100
SMALL_NETWORK: Final[Mapping[str, Any]] = {
    "bottom": MLP(hidden=(16,), loss="mse"),
    "top": MLP(hidden=(16,), metrics=("roc_auc",)),
    "optimizer": hs.Adam(0.01),
    "ridge": 0.0,
    "compress_outliers": False,
    "validation_fraction": 0.0,
}
"""The settings under which a split network trains as the guest's own one of :func:`train_guest_only` does."""
DEFENCES: Final[Mapping[str, Mapping[str, Any]]] = {
    "max_norm": {},
    "marvell-0.7": {"label_defense": "marvell", "label_auc": 0.7},
    "none": {"label_defense": "none"},
    "label_epsilon-1": {"label_defense": "none", "label_epsilon": 1.0},
    "label_epsilon-3": {"label_defense": "none", "label_epsilon": 3.0},
    "noise-0.5": {"embedding_clip_norm": 1.0, "noise_multiplier": 0.5},
}


def read_tables(max_rows: int | None = None) -> dict[str, Dataset | FederatedData]:
    """Read the first ``max_rows`` rows of the guest's and the host's table."""
    by_role: dict[str, Dataset | FederatedData] = {}
    for role in ("guest", "host"):
        header, table = read_fate_table(f"default_credit_hetero_{role}")
        table = table[:max_rows]
        first = header.index("x0")
        labels = table[:, header.index("y")].astype(np.int64) if role == "guest" else None
        by_role[role] = hs.data.arrays(table[:, first:], labels, ids=table[:, 0].astype(np.int64))

    return by_role


def measure(size: Size) -> Figures:
    """Measure each protection."""
    data = read_tables(max_rows=2000 if size.quick else None)
    figures = Figures()
    for name, settings in list(DEFENCES.items())[: size.of(len(DEFENCES), 1)]:
        auc, leak, guest_auc = train_and_attack(data, size.of(EPOCHS, 1), **settings)
        suffix = "" if name == "max_norm" else f"/{name}"
        figures.append(Figure(f"quality/split_learning{suffix}", auc, "AUC", "guest's features only", guest_auc))
        figures.append(Figure(f"quality/split_learning{suffix}/leak", leak, "AUC", "chance", 0.5))

    if not size.quick:
        auc, leak = attack_defaults(data)
        figures.append(Figure("quality/split_learning/defaults", auc, "AUC", "guest's features only", guest_auc))
        figures.append(Figure("quality/split_learning/defaults/leak", leak, "AUC", "chance", 0.5))

    return figures


def attack_defaults(data: Mapping[str, Any]) -> tuple[float, float]:
    """Train with the defaults, and return the test AUC and the strongest label attack's AUC."""
    plan = hs.Plan(SplitLearning())
    run = hs.simulate(plan, data, record=("host",))
    guest = run.results["guest"]
    host = run.results["host"]
    assert isinstance(guest, NetworkPart) and isinstance(host, NetworkPart) and isinstance(plan.protocol, SplitLearning)

    n_fitted = count_fitted_rows(plan.protocol, guest.alignment)  # validation rows get no gradients
    labels = data["guest"].y[guest.alignment.sort_training_first()[:n_fitted]]
    attacks = audit.attack_gradients(run.view("host"), host, labels)

    return run.metrics["test_roc_auc"], max(attack.score for attack in attacks)


def train_and_attack(data: Mapping[str, Any], epochs: int, **settings: Any) -> tuple[float, float, float]:
    """Train, and return the test AUC, the strongest label attack's AUC, and the guest-only AUC."""
    plan = hs.Plan(SplitLearning(epochs=epochs, batch_size=BATCH, **SMALL_NETWORK, **settings))
    run = hs.simulate(plan, data, record=("host",))
    part = run.results["guest"]
    host = run.results["host"]
    assert isinstance(part, NetworkPart) and isinstance(host, NetworkPart)
    table = data["guest"]
    x = table.x[part.alignment.sort_training_first()]
    y = table.y[part.alignment.sort_training_first()]
    rows = part.alignment.count_training_rows(part.network.test)
    leak = max(attack_gradients(run.view("host"), host, y))

    return score_true_labels(run, data, table, rows), leak, train_guest_only(x, y, rows, epochs)


def score_true_labels(run: hs.Run, data: Mapping[str, Any], guest: Dataset, train_rows: int) -> float:
    """Return the AUC on the true labels of the test rows; with ``label_epsilon``, the run's own uses randomized ones."""
    part = run.results["guest"]
    assert isinstance(part, NetworkPart)
    if part.network.label_epsilon is None:
        return run.metrics["test_roc_auc"]

    rows = part.alignment.sort_training_first()[train_rows:]
    test = hs.data.arrays(guest.x[rows], None, ids=guest.ids[rows])
    plan = hs.Plan(JointPrediction(), inputs={"model": "run:training"})
    predictions = hs.simulate(plan, {**data, "guest": test}, inputs={"model": run}).results["guest"]
    assert isinstance(predictions, Predictions)

    return float(roc_auc(guest.y[rows][predictions.rows.array], predictions.values.array))


def attack_gradients(view: View, host: NetworkPart, y: Array) -> list[float]:
    """Return the AUCs of the norm, direction, unsigned direction and spectral attacks, each at its worst epoch."""
    attacks = audit.attack_gradients(view, host, y[: count_fitted_rows(host.network, host.alignment)])
    return [attack.score for attack in attacks]


def train_guest_only(x: Array, y: Array, rows: int, epochs: int, batch_size: int = BATCH) -> float:
    """Train the same network without a host on the first ``rows`` rows, and return its AUC on the rest."""
    learner = MLP(hidden=(16, 16), optimizer=hs.Adam(0.01), batch_size=batch_size, epochs=epochs, metrics=("roc_auc",))
    x = ((x - x[:rows].mean(0)) / np.maximum(x[:rows].std(0), 1e-9)).astype(np.float32)
    train = Examples(x[:rows], y[:rows])
    test = Examples(x[rows:], y[rows:])
    params = learner.init(Key.root(0), train)
    params += learner.fit(params, train, LocalWork(), Key.root(1)).delta.array

    return float(values(learner.evaluate(params, test))["roc_auc"])
