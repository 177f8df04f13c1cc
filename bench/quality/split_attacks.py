"""quality/split_attacks: label inference and feature inversion against each split learning defence, on the digits.

Three parties hold vertical strips of each image, and the guest's label is whether it shows a 3 or an 8. An attacker
has auxiliary knowledge of 100 of the 1,438 training rows: the first host knows their labels, and the guest their pixels
at that host. Label attacks are scored by AUC, and inversion by the mean pixel correlation of the better of two
reconstructions. To print the table in ``bench/accuracy.md``::

    python -m bench.quality.split_attacks
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size
from bench.quality.split_learning import KNOWN, SMALL_NETWORK, attack_gradients, score_true_labels, train_guest_only
from hansa.attacks import (
    fit_few_shot_scores,
    model_completion_attack,
    model_inversion_attack,
    observed_representations,
)
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data import FederatedData
from hansa.learners.metrics import roc_auc
from hansa.vertical import NetworkPart, SplitLearning

EPOCHS = 20
SEEDS = (0, 1, 2)
STRIPS: Final = {"guest": slice(0, 3), "first": slice(3, 5), "second": slice(5, 8)}
"""Each party's image columns."""
UNDEFENDED: Final[Mapping[str, Any]] = {"label_defense": "none"}
DEFENCES: Final[Mapping[str, Mapping[str, Any]]] = {
    'none: `label_defense = "none"`': UNDEFENDED,
    '`label_defense = "max_norm"`, the default': {},
    '`label_defense = "marvell"`, `label_auc = 0.7`': {"label_defense": "marvell", "label_auc": 0.7},
    "`label_epsilon = 3`": {**UNDEFENDED, "label_epsilon": 3.0},
    "`label_epsilon = 1`": {**UNDEFENDED, "label_epsilon": 1.0},
    "`label_dcor_weight = 1`, with the default": {"label_dcor_weight": 1.0},
    "`embedding_clip_norm = 1`, `noise_multiplier = 0.5`": {
        **UNDEFENDED,
        "embedding_clip_norm": 1.0,
        "noise_multiplier": 0.5,
    },
    "`feature_dcor_weight = 5`": {**UNDEFENDED, "feature_dcor_weight": 5.0},
    "`secure_sum = true`": {**UNDEFENDED, "secure_sum": True},
}


class Scores(NamedTuple):
    """The model's test AUC, and each attack's score."""

    model: float
    norm: float
    direction: float
    unsigned: float
    spectral: float
    completion: float
    inversion: float


def digits(max_rows: int | None = None) -> tuple[dict[str, FederatedData], dict[str, Array], Array]:
    """Return the data by role, each party's pixels and the labels, for the first ``max_rows`` images."""
    dataset = hs.data.load("sklearn:digits")
    images = dataset.x[:max_rows].reshape(-1, 8, 8)
    labels = np.isin(dataset.y[:max_rows], (3, 8)).astype(np.int64)
    strips = {name: images[:, :, strip].reshape(len(labels), -1) for name, strip in STRIPS.items()}
    ids = np.arange(len(labels))
    tables = {name: hs.data.arrays(x, labels if name == "guest" else None, ids=ids) for name, x in strips.items()}
    hosts = {name: table for name, table in tables.items() if name != "guest"}

    return {"guest": hs.data.Columns({"guest": tables["guest"]}), "host": hs.data.Columns(hosts)}, strips, labels


def train_and_attack(epochs: int = EPOCHS, seed: int = 0, **settings: Any) -> tuple[Scores, Scores]:
    """Train with a defence, and return the attacks' scores and the baselines from each party's own features."""
    data, strips, labels = digits()
    protocol = SplitLearning(epochs=epochs, **SMALL_NETWORK, **settings)
    run = hs.simulate(hs.Plan(protocol), data, record=("guest", "first"), seed=seed)
    guest = run.results["guest"]
    host = run.results["first"]
    assert isinstance(guest, NetworkPart) and isinstance(host, NetworkPart)
    embeddings = observed_representations(run.view("guest"), guest)
    order = host.alignment.sort_training_first()
    key = Key.root(0)
    y = labels[order]
    x = strips["first"][order]
    guest_x = strips["guest"][order]
    known = np.arange(KNOWN)
    others = np.arange(KNOWN, len(embeddings))

    def label_auc(scores: Array) -> float:
        return float(roc_auc(y[others], (scores[:, 1] - scores[:, 0])[others]))

    def inversion_score(inputs: Array) -> float:
        estimates = (model_inversion_attack(inputs, known, x[known], key, decay) for decay in (0.0, 0.1))
        return max(mean_correlation(estimate[others], x[others]) for estimate in estimates)

    return Scores(
        score_true_labels(run, data, hs.data.arrays(strips["guest"], labels, ids=np.arange(len(y))), len(embeddings)),
        *attack_gradients(run.view("first"), host, y),
        label_auc(model_completion_attack(host, x, known, y[known], key)),
        inversion_score(embeddings),
    ), Scores(
        train_guest_only(guest_x, y, len(embeddings), epochs, protocol.batch_size),
        0.5,
        0.5,
        0.5,
        0.5,
        label_auc(fit_few_shot_scores(x, known, y[known], key)),
        inversion_score(guest_x),
    )


def mean_correlation(estimate: Array, true: Array) -> float:
    """Return the mean correlation over the non-constant columns."""
    varied = [column for column in range(true.shape[1]) if true[:, column].std() > 0]
    return float(np.mean([np.corrcoef(estimate[:, column], true[:, column])[0, 1] for column in varied]))


def measure(size: Size) -> Figures:
    """Score the attacks against the default defence."""
    scores, baselines = train_and_attack(size.of(EPOCHS, 1))
    return [
        Figure(f"quality/split_attacks/{name}", value, "of 1", "own features only", baseline)
        for name, value, baseline in zip(Scores._fields, scores, baselines, strict=True)
    ]


def main() -> None:
    """Print all defences and attacks, averaged over the seeds."""
    print(
        "| defence | model AUC | norm | direction | unsigned | spectral | model completion | inversion |\n|---|---|---|---|---|---|---|---|"
    )
    baselines = np.zeros(0)
    for name, settings in DEFENCES.items():
        scores, baselines = np.mean([train_and_attack(seed=seed, **settings) for seed in SEEDS], axis=0)
        print(_format_row(name, scores), flush=True)

    print(_format_row("own features only", baselines))


def _format_row(name: str, scores: Array) -> str:
    return f"| {name} | {' | '.join(f'{score:.3f}'.lstrip('0') for score in scores)} |"


if __name__ == "__main__":
    main()
