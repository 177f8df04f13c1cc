"""quality/transfer: federated distillation and federated transfer learning, against local training.

*Distillation*: a quarter of the digits is the test set and another quarter is unlabelled public data. The rest is split
by Dirichlet(0.3) over five clients, with three architectures (one for FedDF and FedAvg). Means over three seeds.

*Transfer learning*: a guest has 3,000 labelled customers. A host has 100 of them and 2,000 others, on which its model is
measured. Each sample deals the columns out at random: three to both parties, or none, and half of the rest to each. The
baselines are scikit-learn's logistic regressions on the shared columns of all the guest's rows, and with ``alpha = 10`` on the
host's columns of the overlap, as if the host had its labels. Figures are means over 30 samples.

Data: FederatedAI/FATE v2.2, ``examples/data``, and IBM's Telco sample.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

import numpy as np

import hansa as hs
from bench.figure import Figure, Size
from bench.public_data import find_data
from bench.quality.vertical import read_features
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data import FederatedData
from hansa.distillation import Distillation, Distilling, FedDF, FedMD, OneShot
from hansa.learners import MLP, Softmax
from hansa.learners.metrics import roc_auc
from hansa.vertical import TransferLearning

SEEDS: Final = (0, 1, 2)
PARTIES = 5
ROUNDS = 10
EPOCHS = 5
FEW = 3
MANY = 20
LEARNER: Final = MLP(hidden=(64,), epochs=EPOCHS, classes=10)
GUEST_ROWS: Final = 3_000
OVERLAP: Final = 100
OTHERS: Final = 2_000
RARE_RATE: Final = 0.05
DRAWS: Final = range(100, 130)
"""The sampling seeds, disjoint from those on which the protocol's penalties were chosen."""


def digits(seed: int) -> tuple[Array, Array, Array, Array, Array]:
    """Return the parties' images and labels, the public images, and those of the test with their labels."""
    source = hs.data.load("sklearn:digits")
    test, public, private = np.split(
        Key.root(seed).permutation(len(source.y)), [len(source.y) // 4, len(source.y) // 2]
    )
    return source.x[private], source.y[private], source.x[public], source.x[test], source.y[test]


def public(seed: str) -> tuple[Array, Array]:
    """Return the public images without their labels."""
    images = digits(int(seed))[2]
    return images, np.zeros(len(images), np.int64)


def partition(seed: int) -> FederatedData:
    """Partition the private images among the clients."""
    x, y, _, test_x, test_y = digits(seed)
    return hs.data.arrays(x, y, test=(test_x, test_y)).partition(
        hs.data.Dirichlet(0.3), parties=PARTIES, seed=seed, test=0.0
    )


def learners(data: FederatedData, epochs: int = EPOCHS) -> Mapping[str, Learner]:
    """Assign three architectures to the clients."""
    kinds = (
        MLP(hidden=(64,), epochs=epochs, classes=10),
        MLP(hidden=(32, 32), epochs=epochs, classes=10),
        Softmax(epochs=epochs, classes=10),
    )
    return {name: kinds[index % len(kinds)] for index, name in enumerate(data.names)}


def run_distillation(protocol: Distilling, data: FederatedData, seed: int, learner: Learner = LEARNER) -> hs.Run:
    """Run a protocol with the public images."""
    source = f"python:{__name__}:public?seed={seed}"
    return hs.simulate(hs.Plan(protocol, learner, hs.mean()), data, seed=seed, public=source, progress=False)


def train_locally(learner: Learner, train: Examples, test: Examples) -> float:
    """Return the test accuracy of local training."""
    params = learner.init(Key.root(0), train)
    params += learner.fit(params, train, LocalWork(), Key.root(1)).delta.array
    return learner.evaluate(params, test)["accuracy"]


def measure_distillation(size: Size) -> Iterator[Figure]:
    """Measure the three protocols."""
    results: dict[str, list[tuple[float, float]]] = {"fedmd": [], "one_shot": [], "feddf": []}
    rounds = size.of(ROUNDS, 1)
    few = size.of(FEW, 1)
    distill = Distillation(epochs=size.of(10, 1), optimizer=hs.Adam(0.005))
    for seed in SEEDS[: size.of(len(SEEDS), 1)]:
        data = partition(seed)
        kinds = learners(data)
        long_learners = learners(data, EPOCHS * (rounds + 1))
        test = data.central_test
        local_accuracies = [
            train_locally(long_learners[name], data.shard(index).train, test) for index, name in enumerate(data.names)
        ]
        run = run_distillation(FedMD(rounds=rounds, learners=kinds, distillation=distill), data, seed)
        distilled_accuracies = [kinds[name].evaluate(run.personal(name), test)["accuracy"] for name in data.names]
        results["fedmd"].append((float(np.mean(distilled_accuracies)), float(np.mean(local_accuracies))))
        once = run_distillation(
            OneShot(learners=long_learners, distillation=replace(distill, epochs=size.of(60, 1))), data, seed
        )
        results["one_shot"].append((once.metrics["test_accuracy"], max(local_accuracies)))
        same = replace(LEARNER, epochs=size.of(MANY, 1))
        fedavg = hs.Plan(hs.FedAvg(rounds=few, cohort=PARTIES), same, hs.mean())
        plain = hs.simulate(fedavg, data, seed=seed, progress=False)
        fused = run_distillation(FedDF(rounds=few, distillation=distill), data, seed, same)
        results["feddf"].append((fused.metrics["test_accuracy"], plain.metrics["test_accuracy"]))

    baselines = {"fedmd": "local training, mean", "one_shot": "best local model", "feddf": "FedAvg"}
    for name, pairs in results.items():
        ours, others = np.mean(pairs, axis=0).tolist()
        yield Figure(f"quality/transfer/{name}", ours, "accuracy", baselines[name], others)


def read_churn() -> tuple[list[Array], Array]:
    """Return the features of each column of the Telco sample, and who left.

    Raises:
        Unavailable: the data set is missing.
    """
    file = find_data("telco-churn", "Telco-Customer-Churn.csv")
    table = hs.data.load(f"csv:{file}?target=Churn&drop=customerID&missing=mean")
    sources = np.array([name.partition("=")[0] for name in table.features])
    return [table.x[:, sources == name] for name in dict.fromkeys(sources)], table.y


def read_credit() -> tuple[list[Array], Array]:
    """Return each column of default_credit, and who defaulted."""
    bank, company, labels = read_features("default_credit")
    return [column[:, None] for column in np.hstack([bank, company]).T], labels.astype(np.int64)


def score_sample(columns: list[Array], y: Array, shared: int, is_rare: bool, seed: int) -> list[tuple[float, float]]:
    """Return the AUC and the relative log loss of transfer learning and of the two baselines, on one sample."""
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import StandardScaler

    rng = np.random.default_rng(seed)
    rows = rng.permutation(len(y))
    if is_rare:
        kept_share = RARE_RATE / (1 - RARE_RATE) * (1 - y.mean()) / y.mean()
        rows = rows[(y[rows] == 0) | (rng.random(len(y)) < kept_share)]
    rows = rows[: GUEST_ROWS + OTHERS]
    y = y[rows]

    # Features are named by their position, so the shared ones come first at both parties.
    dealt = [columns[index][rows] for index in rng.permutation(len(columns))]
    common = np.hstack([np.zeros((len(y), 0)), *dealt[:shared]])
    guest_x = np.hstack([common, *dealt[shared::2]])
    host_x = np.hstack([common, *dealt[shared + 1 :: 2]])

    guest = slice(GUEST_ROWS)
    both = slice(GUEST_ROWS - OVERLAP, GUEST_ROWS)
    host = slice(GUEST_ROWS - OVERLAP, None)
    others = slice(GUEST_ROWS, None)
    tables = {
        "guest": hs.data.arrays(guest_x[guest], y[guest], ids=rows[guest]),
        "host": hs.data.arrays(host_x[host], None, ids=rows[host]),
    }
    plan = hs.Plan(TransferLearning(security_level="toy"))  # the key length does not affect the model
    part = hs.simulate(plan, tables, seed=seed, progress=False).results["host"]

    def predict_baseline(x: Array, training: slice, penalty: float) -> Array:
        if not x.shape[1] or not y[training].any():
            return np.full(OTHERS, y[guest].mean())
        model = make_pipeline(StandardScaler(), LogisticRegression(alpha=penalty, max_iter=1000))
        probabilities: Array = model.fit(x[training], y[training]).predict_proba(x[others])[:, 1]
        return probabilities

    def compute_log_loss(probabilities: Array) -> float:
        return float(-np.log(np.where(y[others] == 1, probabilities, 1 - probabilities)).mean())

    constant_loss = compute_log_loss(np.full(OTHERS, y[others].mean()))
    predictions = [
        part.predict(host_x[others]),
        predict_baseline(common, guest, 1.0),
        predict_baseline(host_x, both, 10.0),
    ]
    return [(roc_auc(y[others], scores), compute_log_loss(scores) / constant_loss) for scores in predictions]


def measure_transfer_learning(size: Size) -> Iterator[Figure]:
    """Measure the host's model on customers that the guest does not have."""
    for table, (columns, y) in (("churn", read_churn()), ("credit", read_credit())):
        for setting, shared, is_rare in (("shared", 3, False), ("disjoint", 0, False), ("rare", 3, True)):
            seeds = DRAWS[: size.of(len(DRAWS), 1)]
            scores = np.array([score_sample(columns, y, shared, is_rare, seed) for seed in seeds])
            (auc, loss), (shared_auc, _), (overlap_auc, _) = scores.mean(axis=0).tolist()

            name = f"quality/transfer/{table}/{setting}"
            yield Figure(name, auc, "AUC", "shared columns", shared_auc)
            yield Figure(name, auc, "AUC", "labelled overlap", overlap_auc)
            yield Figure(f"{name}/log_loss", loss, "relative log loss", "a constant", 1.0)


def measure(size: Size) -> Iterator[Figure]:
    """Measure both.

    Raises:
        Unavailable: the data or scikit-learn are not there.
    """
    yield from measure_distillation(size)
    yield from measure_transfer_learning(size)
