"""Federated data whose shards a function generates on demand, for populations that are too large to store."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from functools import cached_property
from typing import final

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples, Shard, weights_of
from hansa.core.party import Roster
from hansa.core.rng import Key
from hansa.data.dataset import (
    Dataset,
    arrays,
    check_test_fraction,
)
from hansa.data.federated import TEST, TRAIN, FederatedData, Origin, Partition
from hansa.data.readers.torch_and_hf import convert_foreign
from hansa.data.row_hash import derive_key, hash_names, score_rows
from hansa.data.train_test_split import count_test_rows
from hansa.errors import DataError

MAX_EAGER_PARTIES = 10_000
"""The largest population of which all parties may be generated, to count their examples or pool their test sets."""


def from_function(
    make: Callable[[int], tuple[npt.ArrayLike, npt.ArrayLike] | Shard],
    *,
    parties: int | Sequence[str],
    sizes: int | Sequence[int] | None = None,
    central_test: tuple[npt.ArrayLike, npt.ArrayLike] | None = None,
    classes: Sequence[str] = (),
    features: Sequence[str] = (),
    seed: int = 0,
    test: float = 0.2,
) -> FederatedData:
    """Build federated data whose shards are generated on demand and not cached.

    Args:
        make: a deterministic function from a party's index to its (x, y) or ``Shard``.
        parties: the number of parties, or their names.
        sizes: the number of training examples, as one value for all parties or one per party. None counts them on
            first use by calling ``make`` for every party, which is limited to 10,000 parties.
        central_test: the central test set; None pools the parties' test sets, which is limited to 10,000 parties.
        classes, features: class and feature names.
        seed, test: control the train/test split of an (x, y); a ``Shard`` is used as is.

    Raises:
        DataError: ``make`` returned invalid data.

    >>> fed = from_function(lambda i: ([[float(i)]] * 4, [0, 1, 0, 1]), parties=1_000_000, sizes=3, test=0.25)
    >>> fed.shard(999_999).train.x.tolist()
    [[999999.0], [999999.0], [999999.0]]
    """
    check_test_fraction(test)
    names = _parse_names(parties)
    train_sizes = None if sizes is None else _parse_sizes(sizes, len(names))
    test_set = None if central_test is None else arrays(*central_test, classes=classes, name="central_test")
    return LazyFederatedData(
        make=make,
        names=names,
        sizes=train_sizes,
        central=test_set,
        classes=tuple(classes),
        features=tuple(features),
        seed=seed,
        test=test,
    )


def _parse_names(parties: int | Sequence[str]) -> Sequence[str]:
    """Return the parties' names. For a number of parties they are generated lazily, so that millions cost nothing."""
    if isinstance(parties, int):
        if isinstance(parties, bool) or parties < 1:
            raise DataError(f"parties must be a positive integer, not {parties!r}")
        return Roster("client", parties)

    names = tuple(parties)
    if not names or len(set(names)) < len(names):
        raise DataError("parties must be a non-empty list of unique names")
    return names


def _parse_sizes(sizes: int | Sequence[int], n_parties: int) -> npt.NDArray[np.int64]:
    """Return each party's declared number of training examples, shape (parties,)."""
    train_sizes = np.array(sizes, dtype=np.int64)
    if train_sizes.ndim == 0:
        train_sizes = np.broadcast_to(train_sizes, (n_parties,))
    if train_sizes.shape != (n_parties,) or train_sizes.min() < 1:
        raise DataError(f"sizes must be a positive integer, or one for each of the {n_parties} parties")
    return train_sizes


def _score_party_rows(data: Dataset, party_name: str, hash_key: bytes) -> npt.NDArray[np.float64]:
    """Return the pseudorandom score of each row of one party; see :func:`hansa.data.row_hash.score_rows`."""
    owner = np.zeros(len(data), np.int64)  # All rows belong to party 0 of a population of one.
    salts = hash_names(hash_key, [party_name])[owner]
    return score_rows(key=hash_key, x=data.x, y=data.y, rows=np.arange(len(data)), owner=owner, salts=salts)


@final
class LazyFederatedData(FederatedData):
    """Federated data generated lazily by a function; see :func:`from_function`."""

    def __init__(
        self,
        make: Callable[[int], tuple[npt.ArrayLike, npt.ArrayLike] | Shard],
        names: Sequence[str],
        sizes: npt.NDArray[np.int64] | None,
        central: Dataset | None,
        classes: tuple[str, ...],
        features: tuple[str, ...],
        seed: int,
        test: float,
    ) -> None:
        self.make = make
        self.names = names
        self.classes = classes
        self.features = features
        self.origin = Origin(partition=Partition(None, seed, test))
        self._sizes = sizes
        self._central = central
        self._rng = Key.root(seed).child("partition").child("order")
        self._test = test
        self._seed = seed
        self._hash_key: bytes | None = None  # Only `split_by_hash` sets this, on a copy.

    @property
    def has_predefined_test(self) -> bool:
        """Whether the central test set was given, rather than being pooled from the parties' test sets."""
        return self._central is not None

    def split_by_hash(self) -> LazyFederatedData:
        """Return the same population with each (x, y) split by a hash of its rows; declared ``sizes`` still hold.

        Without declared sizes, a row's side then does not depend on the party's other rows, as example-level DP needs.
        """
        population = copy(self)
        population._hash_key = derive_key(self._seed)

        # The copy has inherited the cached properties of the old split.
        for cached in ("sizes", "central_test", "example"):
            vars(population).pop(cached, None)
        return population

    def shard(self, party: int) -> Shard:
        """Generate a party's data by calling the user's function, and check it against the declared size."""
        if not 0 <= party < len(self.names):
            raise DataError(f"party index {party} is out of range for {len(self)} parties")

        name = self.names[party]
        value = convert_foreign(self.make(party), f"party '{name}'")
        if isinstance(value, Shard):
            shard = Shard(
                value.train.named((party, TRAIN)),
                value.test.named((party, TEST)),
                value.features,
                classes=value.classes or self.classes,
                mixed_by=value.mixed_by,
            )
        elif isinstance(value, tuple) and len(value) == 2:
            data = arrays(*value, classes=self.classes, features=self.features, name=f"party '{name}'")
            shard = self._split(data, party)
        else:
            raise DataError(f"party '{name}': the function must return (x, y) or a Shard, not {type(value).__name__}")

        if not len(shard.train):
            raise DataError(f"party '{name}' has no training rows")
        if self._sizes is not None and len(shard.train) != self._sizes[party]:
            raise DataError(
                f"party '{name}' has {len(shard.train)} training rows but sizes says {self._sizes[party]}; correct sizes"
            )

        return shard

    def _split(self, data: Dataset, party: int) -> Shard:
        """Split a party's rows at random, or by their hashes after :meth:`split_by_hash`."""
        size = len(data)
        train_size = size - int(count_test_rows(np.array([size]), self._test)[0])

        if self._hash_key is None or not self._test:
            order = self._rng.child("party", party).permutation(size)
        else:
            # Each row gets a pseudorandom score, and those below the test fraction are the test rows. With declared
            # sizes, the number of training rows stays as computed above, and they are those with the highest scores.
            score = _score_party_rows(data, self.names[party], self._hash_key)
            order = np.argsort(-score, kind="stable")
            if self._sizes is None:
                train_size = max(1, int((score >= self._test).sum()))

        train = Examples(data.x, data.y, order[:train_size], ref=(party, TRAIN))
        test = Examples(data.x, data.y, order[train_size:], ref=(party, TEST))
        return Shard(train, test, data.features, classes=data.classes)

    @cached_property
    def sizes(self) -> npt.NDArray[np.int64]:
        if self._sizes is None:
            self._require_small_population("counting the training examples", "sizes")
            return np.array([len(self.shard(i).train) for i in range(len(self))], dtype=np.int64)
        return self._sizes

    @cached_property
    def central_test(self) -> Examples:
        if self._central is not None:
            return self._show_last_class(Examples(self._central.x, self._central.y))

        self._require_small_population("pooling a central test set", "central_test")
        tests = [self.shard(i).test for i in range(len(self))]
        x = np.concatenate([part.x for part in tests])
        y = np.concatenate([part.y for part in tests])

        return self._show_last_class(Examples(x, y, weights=weights_of(tests)))

    @cached_property
    def example(self) -> Examples:
        return self._show_last_class(self.shard(0).train)

    def _show_last_class(self, examples: Examples) -> Examples:
        """Return the same examples, with the last declared class in their ``base``, from which learners count the classes."""
        last_class = len(self.classes) - 1
        _, labels = examples.base
        if labels.ndim != 1 or labels.dtype.kind not in "iu" or labels.max(initial=0) >= last_class:
            return examples

        x = np.concatenate([examples.x, np.zeros((1, *examples.shape), examples.x.dtype)])
        y = np.append(examples.y, last_class)
        weights = None if examples.weights is None else np.append(examples.weights, 0.0)
        return Examples(x, y, np.arange(len(examples)), weights=weights)

    def _require_small_population(self, operation: str, option: str) -> None:
        """Check that ``operation`` may generate every party; ``option`` is the argument that would avoid it."""
        if len(self) > MAX_EAGER_PARTIES:
            raise DataError(f"{operation} would generate all {len(self)} parties; pass {option}= to from_function")
