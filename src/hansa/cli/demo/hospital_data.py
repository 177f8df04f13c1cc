"""The data of the horizontal demo: handwritten digits, divided among four hospitals and a public test set."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import numpy as np

from hansa.core.examples import Examples, Shard
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data import Dirichlet, FederatedData, arrays, from_parties, load

HOSPITALS: Final = ("hospital-a", "hospital-b", "hospital-c", "hospital-d")


def format_frequent_digits(labels: Array) -> str:
    """Return the digits that make up more than a tenth of the labels."""
    counts = np.bincount(labels, minlength=10)
    frequent = np.flatnonzero(counts > 0.1 * len(labels))
    return " ".join(str(digit) for digit in frequent)


def partition_digits() -> FederatedData:
    """Partition the digits with Dirichlet label skew, holding out a fifth as a public test set."""
    digits = load("sklearn:digits")
    order = Key.root(0).child("demo").permutation(len(digits.y))
    public_rows = order[: len(order) // 5]
    private_rows = order[len(order) // 5 :]
    pool = arrays(digits.x[private_rows], digits.y[private_rows], classes=digits.classes)

    partitioned = pool.partition(Dirichlet(alpha=0.2), parties=len(HOSPITALS), seed=1, test=0.0)
    parties = {}
    for index, name in enumerate(HOSPITALS):
        train = partitioned.shard(index).train
        # The central test set is the union of the parties' test sets, so one party holds all of it.
        test_rows = public_rows if index == 0 else public_rows[:0]
        parties[name] = (train.x, train.y, digits.x[test_rows], digits.y[test_rows])

    return from_parties(parties)


def write_datasets(work_dir: Path, data: FederatedData) -> None:
    """Write each machine's dataset to its own file."""
    for index, name in enumerate(HOSPITALS):
        train = data.shard(index).train
        np.savez(work_dir / f"{name}.npz", x=train.x, y=train.y)
    public = data.central_test
    np.savez(work_dir / "public.npz", x=public.x, y=public.y, x_test=public.x, y_test=public.y)


def pool_node_datasets(work_dir: Path, public: Examples) -> FederatedData:
    """Pool the datasets that the nodes bind, for the baselines. A real federation could not do this."""
    from hansa.deployment import daemon
    from hansa.deployment.worker import loading

    # The central test set is the union of the parties' test sets, so the first party holds all of it.
    no_examples = Examples(public.x[:0], public.y[:0])
    shards = {}
    for index, name in enumerate(HOSPITALS):
        dataset = daemon.node_settings(work_dir / name).data["digits"]
        train = loading.load(dataset, many=True).train
        test = public if index == 0 else no_examples
        shards[name] = Shard(train, test)

    return from_parties(shards)
