"""IID and non-IID partitioners: label skew (Dirichlet, shards), quantity skew, feature skew and natural partitions.

A partitioner's ``assign`` returns an :class:`~hansa.data.dataset.Assignment`, which it builds in one of two ways: from an
order of the rows with the ``offsets`` at which each party's rows start, or from ``owner``, the party of each row.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, final

import numpy as np
import numpy.typing as npt

from hansa.core.rng import Key
from hansa.data.conversion import is_missing
from hansa.data.dataset import Assignment, Dataset, Partitioner
from hansa.errors import DataError, nearest

IntArray = npt.NDArray[np.int64]
_POWER_ITERATIONS = 30


@final
@dataclass(frozen=True, slots=True)
class IID:
    """IID partition: every party gets a uniform sample, and sizes differ by at most one.

    Args:
        examples: rows per party, training and test together; None distributes all rows. If ``parties * examples``
            exceeds the dataset, rows are sampled with replacement, and a row is a test row either for all parties that
            hold it or for none. If the product is smaller, the remaining rows are unused.

    Source: McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data", AISTATS 2017,
    section 3.
    """

    examples: int | None = None

    def __post_init__(self) -> None:
        if self.examples is not None:
            _require_positive_int("IID.examples", self.examples)

    def assign(self, dataset: Dataset, parties: int | None, rng: Key) -> Assignment:
        """Split a random permutation of the rows evenly, or sample ``examples`` rows per party."""
        n_rows = len(dataset)
        generator = rng.generator()
        n_parties = _require_parties(parties, "IID")
        if self.examples is None:
            _require_enough_rows(dataset, n_parties, 1, "IID")
            return Assignment(generator.permutation(n_rows), split_evenly(n_rows, n_parties))

        offsets = np.arange(n_parties + 1, dtype=np.int64) * self.examples
        if n_parties * self.examples <= n_rows:
            return Assignment(generator.permutation(n_rows)[: n_parties * self.examples], offsets)

        dtype = np.int32 if n_rows < 2**31 else np.int64
        return Assignment(generator.integers(0, n_rows, n_parties * self.examples, dtype=dtype), offsets, drawn=True)


@final
@dataclass(frozen=True, slots=True)
class Dirichlet:
    """Dirichlet label skew: each class k is split among the parties in proportions p_k ~ Dir(alpha, ..., alpha).

    Parties with fewer than ``min_partition_size`` rows are topped up with random rows from the largest parties, so a small ``alpha``
    works with many parties. The original method instead resamples all proportions until every party is large enough.

    Args:
        alpha: the concentration, positive; small values give strong skew, and large values approach IID.
        min_partition_size: the minimum number of rows per party, training and test together.

    Source: Yurochkin et al., "Bayesian Nonparametric Federated Learning of Neural Networks", ICML 2019, section 4. Hsu et
    al. (arXiv:1909.06335), section 3, instead sample a class distribution per party, with equal party sizes.
    """

    alpha: float
    min_partition_size: int = 1

    def __post_init__(self) -> None:
        _require_positive("Dirichlet.alpha", self.alpha)
        _require_positive_int("Dirichlet.min_partition_size", self.min_partition_size)

    def assign(self, dataset: Dataset, parties: int | None, rng: Key) -> Assignment:
        """Sample each class's proportions, then top up parties that are too small."""
        n_parties = _require_parties(parties, "Dirichlet")
        labels = dataset.labels
        _require_enough_rows(dataset, n_parties, self.min_partition_size, "Dirichlet")

        generator = rng.generator()
        owner = np.empty(len(labels), np.int64)
        for rows in rows_by_class(labels, len(dataset.classes), generator):
            proportions = generator.dirichlet(np.full(n_parties, self.alpha))
            if not math.isclose(proportions.sum(), 1.0, rel_tol=1e-6):  # a degenerate draw goes to one party
                proportions = np.zeros(n_parties)
                proportions[generator.integers(n_parties)] = 1.0

            # Party p gets the rows up to cuts[p]. If rounding leaves some over, the last party gets them.
            cuts = np.floor(np.cumsum(proportions) * len(rows) + 0.5).astype(np.int64)
            party_by_position = np.searchsorted(cuts, np.arange(len(rows)), side="right")
            owner[rows] = np.minimum(party_by_position, n_parties - 1)

        return Assignment.by_owner(top_up_parties(owner, n_parties, self.min_partition_size, generator), n_parties)


@final
@dataclass(frozen=True, slots=True)
class Shards:
    """Pathological non-IID partition: sort by label, split into equal shards, and assign ``per_party`` to each party.

    Shards are assigned at random. Regression targets are sorted by value.

    Args:
        per_party: shards per party; 2 in the paper, so that most parties have two labels.

    Source: McMahan et al., AISTATS 2017, section 3.
    """

    per_party: int = 2

    def __post_init__(self) -> None:
        _require_positive_int("Shards.per_party", self.per_party)

    def assign(self, dataset: Dataset, parties: int | None, rng: Key) -> Assignment:
        """Sort the rows, split them into shards and assign the shards at random."""
        n_parties = _require_parties(parties, "Shards")
        _require_enough_rows(dataset, n_parties, self.per_party, "Shards")
        if dataset.y.ndim != 1:
            raise DataError(
                f"Shards needs one target per row to sort by, but {dataset.name} has targets of shape {dataset.y.shape[1:]}"
            )

        n_shards = n_parties * self.per_party
        shard_sizes = np.diff(split_evenly(len(dataset), n_shards))
        party_of_shard = np.empty(n_shards, np.int64)
        party_of_shard[rng.permutation(n_shards)] = np.repeat(np.arange(n_parties), self.per_party)

        rows_by_label = np.argsort(dataset.y, kind="stable")
        owner = np.empty(len(dataset), np.int64)
        owner[rows_by_label] = np.repeat(party_of_shard, shard_sizes)

        return Assignment.by_owner(owner, n_parties)


@final
@dataclass(frozen=True, slots=True)
class LabelLimited:
    """Quantity-based label skew: each party has at most ``classes`` labels, and a class is split evenly among its holders.

    With K classes, party ``i`` holds class ``i mod K`` and ``classes - 1`` random others, so every class is covered. With
    fewer than K parties, classes are assigned round-robin.

    Args:
        classes: labels per party.

    Source: Li et al., "Federated Learning on Non-IID Data Silos: An Experimental Study", ICDE 2022, IV-A (quantity-based
    label imbalance, #C = k).
    """

    classes: int

    def __post_init__(self) -> None:
        _require_positive_int("LabelLimited.classes", self.classes)

    def assign(self, dataset: Dataset, parties: int | None, rng: Key) -> Assignment:
        """Choose each party's labels, then divide each class among the parties that hold it."""
        n_parties = _require_parties(parties, "LabelLimited")
        labels = dataset.labels
        generator = rng.generator()
        present_classes = np.unique(labels)
        n_classes = len(present_classes)
        if self.classes > n_classes:
            raise DataError(f"LabelLimited.classes is {self.classes} but {dataset.name} has only {n_classes} classes")
        if n_parties * self.classes < n_classes:
            raise DataError(
                f"LabelLimited cannot cover {n_classes} classes with {n_parties} parties of {self.classes} classes each; use more parties"
            )

        _require_enough_rows(dataset, n_parties, 1, "LabelLimited")

        party_classes = self._choose_classes(n_parties, n_classes, generator)
        owner = np.empty(len(labels), np.int64)
        class_indices = np.searchsorted(present_classes, labels)
        for label, rows in enumerate(rows_by_class(class_indices, n_classes, generator)):
            holds_class = (party_classes == label).any(axis=1)
            holders = generator.permutation(np.flatnonzero(holds_class))
            shares = np.diff(split_evenly(len(rows), len(holders)))
            owner[rows] = np.repeat(holders, shares)

        return Assignment.by_owner(owner, n_parties)

    def _choose_classes(self, parties: int, n_classes: int, generator: np.random.Generator) -> IntArray:
        """Return each party's classes, shape (parties, self.classes), such that every class has a holder."""
        if parties < n_classes:
            class_order = generator.permutation(n_classes)
            turns = np.arange(parties * self.classes).reshape(parties, -1)
            return class_order[turns % n_classes]

        # Each party takes the classes with its smallest draws, and -1 makes class i mod K one of them.
        draws = generator.random((parties, n_classes))
        draws[np.arange(parties), np.arange(parties) % n_classes] = -1.0
        return np.argsort(draws, axis=1)[:, : self.classes]


@final
@dataclass(frozen=True, slots=True)
class QuantitySkew:
    """Quantity skew: parties hold uniform samples whose sizes follow a log-normal distribution or a power law.

    Args:
        distribution: ``"lognormal"`` (weights ``exp(sigma * z)``, z standard normal) or ``"power"`` (weights
            ``rank ** -exponent``, with ranks assigned at random).
        sigma: the log-normal's shape parameter; 0 gives equal sizes.
        exponent: the power law's exponent; 0 gives equal sizes.
        min_partition_size: the minimum number of rows per party.

    Source: log-normal sizes as in Li et al., "Federated Optimization in Heterogeneous Networks" (FedProx), MLSys 2020, 5.1
    and its code; power law as in Caldas et al., "LEAF", arXiv:1812.01097, and Kairouz et al., "Advances and Open Problems
    in Federated Learning", 2021, 3.1 (quantity skew).
    """

    distribution: str = "lognormal"
    sigma: float = 1.0
    exponent: float = 1.0
    min_partition_size: int = 1

    def __post_init__(self) -> None:
        if self.distribution not in ("lognormal", "power"):
            hint = nearest(str(self.distribution), ["lognormal", "power"])
            raise DataError(f"unknown QuantitySkew.distribution {self.distribution!r}: {hint}")

        _require_non_negative("QuantitySkew.sigma", self.sigma)
        _require_non_negative("QuantitySkew.exponent", self.exponent)
        _require_positive_int("QuantitySkew.min_partition_size", self.min_partition_size)

    def assign(self, dataset: Dataset, parties: int | None, rng: Key) -> Assignment:
        """Give each party ``min_partition_size`` rows and apportion the rest by sampled weights (largest remainder method)."""
        n_parties = _require_parties(parties, "QuantitySkew")
        _require_enough_rows(dataset, n_parties, self.min_partition_size, "QuantitySkew")

        generator = rng.generator()
        if self.distribution == "lognormal":
            log_weights = self.sigma * generator.standard_normal(n_parties)
        else:
            log_weights = -self.exponent * np.log(generator.permutation(n_parties) + 1.0)

        weights = np.exp(log_weights - log_weights.max())  # the shift prevents an overflow

        # Round each quota down, and give the rows that remain to the parties that lost most by that.
        spare_rows = len(dataset) - n_parties * self.min_partition_size
        quotas = weights / weights.sum() * spare_rows
        sizes = np.floor(quotas).astype(np.int64)
        remainder = spare_rows - int(sizes.sum())
        by_largest_remainder = np.argsort(sizes - quotas, kind="stable")
        sizes[by_largest_remainder[:remainder]] += 1

        offsets = np.concatenate([[0], np.cumsum(sizes + self.min_partition_size)])

        return Assignment(generator.permutation(len(dataset)), offsets)


@final
@dataclass(frozen=True, slots=True)
class FeatureSkew:
    """Feature skew (covariate shift): sort the rows along one direction and split them into equal contiguous ranges.

    Rows are reassigned but never modified; use :func:`from_function` for per-party noise or transforms. Without
    ``feature``, the order of nearly tied rows may depend on the machine's BLAS.

    Args:
        strength: 1 sorts fully and 0 is IID; values in between interpolate each row's rank with a uniform random draw.
        feature: the name or index of the feature to sort by; None uses the first principal component.

    Source: the setting of Kairouz et al., "Advances and Open Problems in Federated Learning", 2021, section 3.1 (feature
    distribution skew). For the noise and transform variants, see Li et al., ICDE 2022, IV-B.
    """

    strength: float = 1.0
    feature: str | int | None = None

    def __post_init__(self) -> None:
        _require_non_negative("FeatureSkew.strength", self.strength)
        if self.strength > 1:
            raise DataError(f"FeatureSkew.strength must be in [0, 1], not {self.strength!r}")

    def assign(self, dataset: Dataset, parties: int | None, rng: Key) -> Assignment:
        """Sort the rows by their perturbed ranks and split them evenly."""
        n_rows = len(dataset)
        generator = rng.generator()
        n_parties = _require_parties(parties, "FeatureSkew")
        _require_enough_rows(dataset, n_parties, 1, "FeatureSkew")

        values = self._sort_keys(dataset, generator)
        ranks = np.empty(n_rows)
        ranks[np.argsort(values, kind="stable")] = np.arange(n_rows) / n_rows
        noisy_ranks = self.strength * ranks + (1 - self.strength) * generator.random(n_rows)

        return Assignment(np.argsort(noisy_ranks, kind="stable"), split_evenly(n_rows, n_parties))

    def _sort_keys(self, dataset: Dataset, generator: np.random.Generator) -> npt.NDArray[Any]:
        """Return the value by which each row is sorted: its chosen feature, or its first principal component."""
        flat = dataset.x.reshape(len(dataset), -1)
        if self.feature is None:
            return project_on_first_component(flat, generator)

        if isinstance(self.feature, str):
            if self.feature not in dataset.features:
                hint = nearest(self.feature, dataset.features)
                raise DataError(f"FeatureSkew: {dataset.name} has no feature '{self.feature}'; {hint}")
            return flat[:, dataset.features.index(self.feature)]

        if not 0 <= self.feature < flat.shape[1]:
            raise DataError(
                f"FeatureSkew: feature index {self.feature} is out of range; {dataset.name} has {flat.shape[1]} features"
            )

        return flat[:, self.feature]


def project_on_first_component(x: npt.NDArray[Any], generator: np.random.Generator) -> npt.NDArray[np.float32]:
    """Project the rows onto the first principal component, estimated by power iteration."""
    x32: npt.NDArray[np.float32] = x.astype(np.float32, copy=False)
    mean: npt.NDArray[np.float32] = x32.mean(axis=0)
    direction = generator.standard_normal((x32.shape[1],)).astype(np.float32)
    for _ in range(_POWER_ITERATIONS):
        # With the centred data C = x - mean, this is direction = C^T C direction, computed without a copy of x.
        scores = np.asarray(x32 @ direction - mean @ direction)
        direction = np.asarray(scores @ x32 - scores.sum() * mean)
        norm = float(np.linalg.norm(direction))
        if norm == 0:
            return np.zeros(len(x32), np.float32)
        direction = direction / np.float32(norm)

    return np.asarray(x32 @ direction)


@final
@dataclass(frozen=True, slots=True)
class ByColumn:
    """Natural partition: one party per distinct value of a column, named after the value, in sorted order.

    Args:
        column: an entry of ``Dataset.columns`` (such as a table's ``party`` column), or a feature.

    Source: natural client partitions as in Caldas et al., "LEAF: A Benchmark for Federated Settings", arXiv:1812.01097.
    """

    column: str

    def assign(self, dataset: Dataset, parties: int | None, rng: Key) -> Assignment:
        """Group rows by value; ``parties`` must be None or the number of distinct values.

        The groups of ``split_by`` may outnumber the parties, and are then dealt to them in turn.
        """
        del rng
        if self.column in dataset.columns:
            column = dataset.columns[self.column]
        elif self.column in dataset.features:
            column = dataset.x[:, dataset.features.index(self.column)]
        else:
            hint = nearest(self.column, [*dataset.columns, *dataset.features])
            raise DataError(f"ByColumn: {dataset.name} has no column '{self.column}'; {hint}")

        party_names = _clean_party_names(column, f"column '{self.column}' of {dataset.name}")
        values, owner = np.unique(party_names, return_inverse=True)
        if parties is not None and 0 < parties < len(values) and dataset.split_by == f"group:{self.column}":
            return Assignment.by_owner(owner.reshape(-1) % parties, parties)
        if parties is not None and parties != len(values):
            raise DataError(
                f"column '{self.column}' of {dataset.name} defines {len(values)} parties, not {parties}; omit parties="
            )

        return Assignment.by_owner(owner.reshape(-1), len(values), [str(value) for value in values.tolist()])


def _clean_party_names(column: npt.NDArray[Any], where: str) -> npt.NDArray[Any]:
    """Return each row's party name, stripped of surrounding whitespace.

    Raises:
        DataError: a row's party is missing.
    """
    values = column.tolist()
    are_strings = set(map(type, values)) == {str}
    if are_strings and all(name and name == name.strip() for name in set(values)):  # no row needs a look of its own
        return np.array(values)

    missing_rows = [
        row for row, value in enumerate(values) if is_missing(value) or (isinstance(value, str) and not value.strip())
    ]
    if missing_rows:
        raise DataError(
            f"{where} has no party name in {len(missing_rows)} rows (first: row {missing_rows[0]}); fill in or drop these rows"
        )
    if column.dtype.kind not in "OU":
        return column
    if all(isinstance(value, int) for value in values):
        return np.array(values)

    return np.array([str(value).strip() for value in values])


def rows_by_class(labels: IntArray, classes: int, generator: np.random.Generator) -> list[IntArray]:
    """Return the rows of each class, each in random order."""
    order = generator.permutation(len(labels))
    order = order[np.argsort(labels[order], kind="stable")]
    return np.split(order, np.cumsum(np.bincount(labels, minlength=classes))[:-1])


def top_up_parties(owner: IntArray, parties: int, min_rows: int, generator: np.random.Generator) -> IntArray:
    """Move random rows from the largest parties to those with fewer than ``min_rows``, and return the new owners.

    Donors are reduced to a common size, so only the largest parties lose rows.
    """
    sizes = np.bincount(owner, minlength=parties)
    shortfalls = np.maximum(min_rows - sizes, 0)
    deficit = int(shortfalls.sum())
    if not deficit:
        return owner

    # Cutting all parties to the cap frees `surplus` more rows than are needed, so the first `surplus` donors each give
    # one row fewer.
    donated = np.maximum(sizes - _find_size_cap(sizes, deficit), 0)
    surplus = int(donated.sum()) - deficit
    donated[np.flatnonzero(donated > 0)[:surplus]] -= 1

    # Each donor gives its first rows in a random order.
    order = generator.permutation(len(owner))
    order = order[np.argsort(owner[order], kind="stable")]
    starts = np.concatenate([[0], np.cumsum(sizes)[:-1]])
    position_in_party = np.arange(len(owner)) - np.repeat(starts, sizes)
    moved = order[position_in_party < np.repeat(donated, sizes)]

    new_owner = owner.copy()
    new_owner[generator.permutation(moved)] = np.repeat(np.arange(parties), shortfalls)
    return new_owner


def _find_size_cap(sizes: IntArray, deficit: int) -> int:
    """Return the largest size cap at which the parties' excess rows total at least ``deficit``, by binary search."""
    low = 0
    high = int(sizes.max())
    while low < high:
        middle = (low + high + 1) // 2
        if int(np.maximum(sizes - middle, 0).sum()) >= deficit:
            low = middle
        else:
            high = middle - 1

    return low


def split_evenly(n: int, parts: int) -> IntArray:
    """Return the offsets that split ``n`` rows into ``parts`` ranges whose sizes differ by at most one.

    >>> split_evenly(7, 3).tolist()
    [0, 2, 4, 7]
    """
    return np.arange(parts + 1, dtype=np.int64) * n // parts


def _require_parties(parties: int | None, partitioner: str) -> int:
    if parties is None:
        raise DataError(f"{partitioner} needs the number of parties; set parties=")
    return parties


def _require_enough_rows(dataset: Dataset, parties: int, min_rows: int, partitioner: str) -> None:
    if parties * min_rows > len(dataset):
        each = "" if min_rows == 1 else f" with at least {min_rows} rows each"
        raise DataError(
            f"{partitioner} cannot make {parties} parties{each} from the {len(dataset)} rows of {dataset.name}"
        )


def _require_positive_int(setting: str, value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise DataError(f"{setting} must be a positive integer, not {value!r}")


def _require_positive(setting: str, value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value) or value <= 0:
        raise DataError(f"{setting} must be a positive number, not {value!r}")


def _require_non_negative(setting: str, value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value) or value < 0:
        raise DataError(f"{setting} must be a non-negative number, not {value!r}")


PARTITIONERS: dict[str, type[Partitioner]] = {
    "by_column": ByColumn,
    "dirichlet": Dirichlet,
    "feature_skew": FeatureSkew,
    "iid": IID,
    "label_limited": LabelLimited,
    "quantity_skew": QuantitySkew,
    "shards": Shards,
}
"""The partitioners by their names in plans; ``hansa.config.registry`` adds those of other packages."""
