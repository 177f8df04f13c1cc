"""The schema of a training (its hosts and features), which inference must match, and the result of feature selection."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Final, final

import msgspec
import numpy as np

from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError, DataError
from hansa.learners.boosting.binning import Bins
from hansa.vertical.engine.aligned_rows import Aligned, SplitRecord
from hansa.vertical.engine.checkpoint import Resumable
from hansa.vertical.engine.feature_bins import FeatureBins, encode_woe, locate_all, tabulate_bins
from hansa.vertical.engine.frames import HasTables
from hansa.vertical.engine.preprocessing import PartyPreprocessor, fit_preprocessor

_MAX_LISTED_NAMES: Final = 5


@final
class WeightedBins(msgspec.Struct, frozen=True, omit_defaults=True):
    """A weight-of-evidence (WoE) encoding of a party's features, as some stored selections and models have it.

    Args:
        bins, edges, categorical: as in :class:`~hansa.learners.boosting.binning.Bins`.
        weights: the WoE of each bin, shape (columns, bins).
        float64: whether the bins were fitted to unrounded features; otherwise they read float32.
    """

    bins: int
    edges: list[Tensor]
    categorical: list[int]
    weights: Tensor
    float64: bool = False

    def read(self, x: Array) -> Array:
        """Replace each value of ``x`` by the WoE of its bin."""
        edges = tuple(column_edges.array for column_edges in self.edges)
        reads_float32 = not self.float64
        codes = Bins(self.bins, edges, tuple(self.categorical), reads_float32).codes(x)  # shape (features, rows)
        return np.take_along_axis(self.weights.array, codes.astype(np.intp), axis=1).T


@final
class TrainedOn(msgspec.Struct, frozen=True, omit_defaults=True):
    """The schema on which a party's part of a model was trained.

    Args:
        hosts: the names of all hosts, in the model's order.
        columns: a digest of each local feature's name and categorical encoding; empty for non-tabular data.
        weighted: the WoE encoding of these features in a stored part that has no ``bins``.
        names: the names of the model's features. With ``bins``, all indicators of a column become one feature.
        classes: the class names, if the party has class labels.
        target: in split learning, the center and scale of standardized real targets, shape (2, outputs).
        preprocessor: the fitted preprocessing of the party's table; None for non-tabular data. A stored part may lack it.
        bins: the WoE encoding or the bands of each of the model's columns; empty if they have none.
        test_predictions: at the guest of a finished regression or network, the joint predictions of the test rows.
    """

    hosts: list[str]
    columns: list[bytes]
    weighted: WeightedBins | None = None
    names: list[str] = []
    classes: list[str] = []
    target: Tensor | None = None
    preprocessor: PartyPreprocessor | None = None
    bins: list[FeatureBins] = []
    test_predictions: Tensor | None = None

    @property
    def is_woe_encoded(self) -> bool:
        """Whether the model reads weights of evidence."""
        return bool(self.bins) or self.weighted is not None

    @property
    def inputs(self) -> list[str]:
        """The names of the table's encoded features from which the model's features are computed."""
        if not self.bins:
            return self.names
        return [name for feature in self.bins for name in feature.inputs]

    @classmethod
    def of(cls, me: Party, train: Aligned | None = None) -> TrainedOn:
        """Return the schema of this run: its hosts, and the party's features or those that an earlier run selected.

        With the training rows ``train``, the preprocessor imputes as the training did, without the test rows.
        """
        selection = get_selection(me)
        schema = cls._describe_table(me) if selection is None else selection.read
        return msgspec.structs.replace(
            schema,
            hosts=list(me.roster["host"]),
            classes=list(me.data.classes),
            preprocessor=fit_preprocessor(
                me.data, None if train is None else train.later_rows, bins_gaps=schema.is_woe_encoded
            ),
        )

    @classmethod
    def _describe_table(cls, me: Party) -> TrainedOn:
        """Return the schema of all features of the party's current table."""
        names = me.data.features
        # A feature's code describes its categorical encoding. The name's length marks where the code begins.
        codes = me.data.codes or ("",) * len(names)
        columns = [f"{len(name)} {name}{code}" for name, code in zip(names, codes, strict=True)]
        digests = [blake2b(column.encode(), digest_size=16).digest() for column in columns]
        return cls(hosts=list(me.roster["host"]), columns=digests, names=list(names), classes=list(me.data.classes))

    def part(self, columns: Array, bins: list[FeatureBins]) -> TrainedOn:
        """Return the schema restricted to the features with these indices, and encoded by ``bins`` unless it is empty."""
        indices = columns.tolist()
        return TrainedOn(
            hosts=self.hosts,
            columns=[self.columns[index] for index in indices],
            names=[feature.name for feature in bins] or [self.names[index] for index in indices],
            bins=bins,
        )

    def with_predictions(self, predicted: Array) -> TrainedOn:
        """Return the schema with the joint predictions of the test rows, which the guest could not compute again alone."""
        return msgspec.structs.replace(self, test_predictions=Tensor(np.ascontiguousarray(predicted)))

    def check_hosts(self, me: Party) -> None:
        """Check that this run has exactly the hosts of the training.

        With a host missing, the predictions would be wrong, and a sole remaining host's scores would be unmasked.

        Raises:
            DataError: the hosts differ.
        """
        hosts = me.roster["host"]
        if set(self.hosts) != set(hosts):
            raise DataError(
                f"the model was trained with the hosts {', '.join(self.hosts)}, "
                f"but this run has {', '.join(hosts)}; use the same hosts"
            )

    def check_resumable(self, me: Party) -> None:
        """Check that the party's table is encoded as it was when this training began.

        Raises:
            DataError: a column, a class or a fitted statistic differs.
        """
        current = TrainedOn.of(me)
        if self.bins and not current.bins:  # the training has made bands of some columns itself
            current = current.part(np.flatnonzero(np.isin(current.names, self.inputs)), self.bins)
            current = msgspec.structs.replace(current, names=self.names, classes=list(me.data.classes))

        if self.names and current.names != self.names:
            changed = sorted(set(current.names) ^ set(self.names))
            reason = f"other columns ({_list_first(changed) or 'their order'})"
        elif self.classes and current.classes != self.classes:
            reason = f"other classes ({_list_first(current.classes)}, not {_list_first(self.classes)})"
        elif self.preprocessor is not None and current.columns != self.columns:
            reason = "another encoding or standardization of its columns"
        else:
            return

        raise DataError(
            f"the table of '{me.name}' has {reason} than when this training began; restore it, or start a new run"
        )

    def chosen(self, me: Party, x: Array) -> Array:
        """Select the training features from rows of the party's current table, and encode them as in training.

        Raises:
            DataError: a feature is missing or encoded differently.
        """
        return self.encode(self.select_inputs(me, x))

    def encode(self, inputs: Array) -> Array:
        """Return the model's features for rows of its :attr:`inputs`: their weights of evidence, if it reads those."""
        if self.bins:
            return encode_woe(self.bins, locate_all(self.bins, inputs))
        return inputs if self.weighted is None else self.weighted.read(inputs)

    def select_inputs(self, me: Party, x: Array) -> Array:
        """Do as :meth:`chosen` does, without the last step of :meth:`encode`."""
        table_columns = TrainedOn._describe_table(me).columns
        if not self.columns:  # non-tabular data, such as images
            return x
        if me.data.dataset is not None and me.data.dataset.raw.error:
            raise DataError(me.data.dataset.raw.error)

        n_missing = len(set(self.columns) - set(table_columns))
        if n_missing:
            differing = [
                name for name, column in zip(self.inputs, self.columns, strict=False) if column not in table_columns
            ]
            raise DataError(
                f"the table of '{me.name}' lacks {n_missing} of the {len(self.columns)} columns that its part of the "
                f"model was trained on, or encodes them differently ({_list_first(differing)}); use the same column "
                "names, remove standardize=, and give both tables the same codebook="
            )

        if table_columns != self.columns:
            x = x[:, [table_columns.index(column) for column in self.columns]]
        return x


class SelectedColumns(HasTables, Resumable, frozen=True):
    """A party's result of feature selection.

    Args:
        read: the schema of the selected features.
        places: their indices among the party's encoded features.
        values: the information value of each column of the party's table, selected or not. A selection without ``bins`` has one
            for each encoded feature instead.
        seen: at the guest, the :func:`digest_each_id` of the rows on which the selection was fitted. None at a host, and
            in a stored selection that was fitted on all aligned rows.
        split: the settings of the selection's split, which a later training takes over; None for the default split.
        bins: the bins of each column, selected or not. A stored selection may lack them.
    """

    tag = "hansa.selected-columns/1"
    discloses = "nothing: it stays with the party"
    holds = "feature selection"

    read: TrainedOn
    places: Tensor
    values: Tensor
    seen: Tensor | None = None
    split: SplitRecord | None = None
    bins: list[FeatureBins] = []

    def has_seen(self, ids: Array) -> Array:
        """Return whether the selection was fitted on the row with each of the guest's ``ids``."""
        if self.seen is None:
            return np.ones(len(ids), np.bool_)
        return np.isin(digest_each_id(ids), self.seen.array)

    def table(self) -> dict[str, Array]:
        """Return each column's index and information value, whether it was selected, its name and its stability index.

        The last is the population stability index of the held-out rows against the training rows, in the column's bins.
        """
        numbers = np.arange(self.values.shape[0])
        table = {"column": numbers, "value": self.values.array, "kept": np.isin(numbers, self.places.array)}
        if not self.bins:
            return table

        widths = np.array([len(feature.inputs) for feature in self.bins])
        table["kept"] = np.isin(widths.cumsum() - widths, self.places.array)
        table["name"] = np.array([feature.name for feature in self.bins], object)
        table["stability_index"] = np.array([feature.stability_index for feature in self.bins])
        return table

    def further_tables(self) -> Mapping[str, Mapping[str, Array]]:
        """Return the table ``bins``, with the counts and the weight of evidence of every column's bins."""
        return {"bins": tabulate_bins(self.bins)} if self.bins else {}


def digest_each_id(ids: Array) -> Array:
    """Return a 64-bit digest of each id, by which a party recognizes a row after its table has grown or been reordered."""
    texts = ("\0".join(str(cell).strip().casefold() for cell in cells) for cells in ids.reshape(len(ids), -1).tolist())
    digests = b"".join(blake2b(text.encode(), digest_size=8, person=b"hansa.seen").digest() for text in texts)
    return np.frombuffer(digests, "<u8")


def _list_first(names: Sequence[str]) -> str:
    """Join the first few names, for an error message."""
    return ", ".join(names[:_MAX_LISTED_NAMES])


def get_party_columns(me: Party, columns_by_party: Mapping[str, tuple[int, ...]]) -> tuple[int, ...]:
    """Return this party's entry in a setting that lists columns by party, or an empty tuple if it has none.

    Raises:
        ConfigError: the setting names a party that is neither the guest nor a host.
    """
    parties = [*me.roster["guest"], *me.roster["host"]]
    unknown = sorted(set(columns_by_party) - set(parties))
    if unknown:
        raise ConfigError(f"the plan names columns of {', '.join(unknown)}, and the parties are {', '.join(parties)}")
    return tuple(columns_by_party.get(me.name, ()))


def get_selection(me: Party) -> SelectedColumns | None:
    """Return the feature selection that the plan names in ``[inputs] columns``, if any.

    Raises:
        DataError: that run is not a feature selection.
    """
    selection = me.inputs.get("columns")
    if selection is not None and not isinstance(selection, SelectedColumns):
        raise DataError(f"[inputs] columns: '{me.name}' selected no columns in that run; name a feature_selection run")
    return selection


def check_no_selection(me: Party) -> None:
    """Check that the plan names no feature selection.

    Raises:
        ConfigError: it names one.
    """
    if "columns" in me.inputs:
        raise ConfigError(
            "[inputs] columns is for training only: here it would select features a second time; remove it"
        )
