"""quality/transfer: federated distillation and federated transfer learning, against local training.

*Distillation*: a quarter of the digits is the test set and another quarter is unlabelled public data. The rest is split
by Dirichlet(0.3) over five clients, with three architectures (one for FedDF and FedAvg). Means over three seeds.

*Transfer learning*: in FATE's default_credit data, a bank has labelled customers, and a company has some of these and
9,600 others, on which its AUC is measured. The baselines are logistic regressions on the bank's features, trained on
all its rows, and on the company's features, trained on the intersection as if it had the labels. Figures are the mean
and minimum over 100 samples. They are computed in plaintext, and the first sample is checked against the protocol.

Data: FederatedAI/FATE v2.2, ``examples/data``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

import numpy as np
from msgspec import structs

import hansa as hs
from bench.figure import Disagreement, Figure, Size
from bench.quality.vertical import fit_logistic, read_features
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.data import FederatedData
from hansa.data.standardization import moments
from hansa.distillation import Distillation, Distilling, FedDF, FedMD, OneShot
from hansa.learners import MLP, Softmax
from hansa.learners.metrics import roc_auc
from hansa.learners.numpy import optimizer_step
from hansa.vertical import TransferLearning, TransferPart
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.transfer_learning.protocol import (
    apply_step,
    blend_targets,
    compute_guest_terms,
    compute_host_terms,
    compute_translator,
    init_weights,
)

SEEDS: Final = (0, 1, 2)
PARTIES = 5
ROUNDS = 10
EPOCHS = 5
FEW = 3
MANY = 20
LEARNER: Final = MLP(hidden=(64,), epochs=EPOCHS, classes=10)
CUSTOMERS: Final = ((4_000, 100, 1.0), (4_000, 100, 0.25), (100, 100, 1.0), (300, 60, 1.0), (300, 60, 0.0))
"""The bank's rows, the intersection's size and ``label_share`` of each setting."""
OTHERS: Final = 9_600
DRAWS: Final = range(40, 140)
"""The sampling seeds, disjoint from those used to tune the protocol's defaults and the settings above."""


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
    return hs.simulate(hs.Plan(protocol, learner), data, seed=seed, public=source, progress=False).raise_if_failed()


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
        plain = hs.simulate(hs.Plan(hs.FedAvg(rounds=few, cohort=PARTIES), same), data, seed=seed, progress=False)
        fused = run_distillation(FedDF(rounds=few, distillation=distill), data, seed, same)
        results["feddf"].append((fused.metrics["test_accuracy"], plain.metrics["test_accuracy"]))

    baselines = {"fedmd": "local training, mean", "one_shot": "best local model", "feddf": "FedAvg"}
    for name, pairs in results.items():
        ours, others = np.mean(pairs, axis=0).tolist()
        yield Figure(f"quality/transfer/{name}", ours, "accuracy", baselines[name], others)


def measure_transfer_learning(size: Size) -> Iterator[Figure]:
    """Measure the company's AUC on customers that the bank does not have.

    Raises:
        Disagreement: the encrypted protocol and its plaintext equivalent give different models.
    """
    # Toy keys suffice: the key length does not affect the weights.
    protocol = TransferLearning(
        epochs=size.of(40, 1),
        test=0.0,
        scheme="okamoto-uchiyama",
        security_level="toy",
    )
    bank, company, labels = read_features("default_credit")
    for known, common, share in CUSTOMERS:
        protocol = replace(protocol, label_share=share)
        aucs = []
        for seed in DRAWS[: size.of(len(DRAWS), 1)]:
            order = Key.root(seed).permutation(len(labels))[: known + OTHERS]
            x = bank[order]
            z = company[order]
            y = labels[order].astype(np.int64)
            both = slice(known - common, known)
            others = slice(known, None)
            customers = x[:known], y[:known], z[known - common :], common, seed
            part = train_plaintext(protocol, *customers)
            if seed == DRAWS[0] and not np.allclose(
                train_encrypted(protocol, *customers).predict(z), part.predict(z), atol=0.005
            ):
                raise Disagreement("encrypted and plaintext transfer learning give different models")

            single = (
                fit_logistic(x[:known], y[:known]).predict_proba(x),
                fit_logistic(z[both], y[both]).predict_proba(z),
            )
            scores = part.predict(z[others]), *(probs[others, 1] for probs in single)
            aucs.append([roc_auc(y[others], probs) for probs in scores])

        name = f"quality/transfer/few_customers/{known}-{common}" + (f"-{share}" if share < 1 else "")
        for detail, summary in (("", np.mean(aucs, axis=0)), ("/worst", np.min(aucs, axis=0))):
            ours, by_bank, by_company = summary.tolist()
            yield Figure(name + detail, ours, "AUC", "bank's features", by_bank)
            yield Figure(name + detail, ours, "AUC", "company's features, with labels", by_company)


def train_encrypted(protocol: TransferLearning, x: Array, y: Array, z: Array, common: int, seed: int) -> TransferPart:
    """Run transfer learning, and return the host's network.

    Args:
        protocol: the protocol.
        x, y: the guest's features and labels; the intersection is the last rows.
        z: the host's features; the intersection is the first rows.
        common: the intersection's size.
        seed: the run's seed.
    """
    first = len(x) - common
    tables = {
        "guest": hs.data.arrays(x, y, ids=np.arange(len(x))),
        "host": hs.data.arrays(z, None, ids=np.arange(first, first + len(z))),
    }
    part = hs.simulate(hs.Plan(protocol), tables, seed=seed, progress=False).raise_if_failed().results["host"]
    assert isinstance(part, TransferPart)

    return part


def train_plaintext(protocol: TransferLearning, x: Array, y: Array, z: Array, common: int, seed: int) -> TransferPart:
    """Compute the result of :func:`train_encrypted` in plaintext, equal up to rounding."""
    parts = []
    for name, table in (("guest", x), ("host", z)):
        weights = init_weights(table.shape[1], protocol.width, Key.root(seed).child(f"{name}/network"))
        slots = [Tensor(slot) for slot in optimizer_step.start(protocol.optimizer, weights.reshape(1, -1))]
        center, scale = moments(table)
        rows = Alignment(common, Tensor(np.arange(common)), b"", b"")
        parts.append(TransferPart(0, Tensor(weights), slots, Tensor(center), Tensor(scale), rows))

    guest, host = parts
    signs = 2.0 * y - 1.0
    both = np.arange(len(x) - common, len(x))
    targets = blend_targets(protocol, guest.columns(x), signs, both)
    for step in range(1, protocol.epochs + 1):
        terms = (
            compute_guest_terms(guest, x, signs, both, targets, protocol.alignment_loss_weight),
            compute_host_terms(host, z[:common]),
        )
        by_guest, by_host = (
            np.einsum("kra,rk->ak", local.factors, remote.statistics) / common + local.local_term
            for local, remote in (terms, terms[::-1])
        )
        guest = apply_step(protocol, guest, by_guest, step)
        host = apply_step(protocol, host, by_host, step)

    return structs.replace(host, translator=Tensor(compute_translator(guest.represent(x), signs)))


def measure(size: Size) -> Iterator[Figure]:
    """Measure both.

    Raises:
        Unavailable: the data or scikit-learn are not there.
    """
    yield from measure_distillation(size)
    yield from measure_transfer_learning(size)
