"""The missing-value policy: which rows are kept, and the values that are imputed."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hansa.data.readers.column_types import Column, Floats
from hansa.data.readers.encoding.provenance import Provenance, Rows
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError


def select_rows(
    feature_columns: Sequence[Column],
    required: Sequence[Column],
    provenance: Provenance,
    options: TableOptions,
    hint: str = "",
) -> Rows:
    """Apply the missing-value policy and return the indices of the remaining rows. Imputation happens later.

    Args:
        feature_columns, required: the feature columns, and other columns that can never be imputed.
        provenance: the rows' provenance.
        options: the options.
        hint: the hint to show for missing values when no option can resolve them.

    Raises:
        DataError: values are missing, or a party would lose all its rows.
    """
    required = [
        *([] if options.missing in ("mean", "keep") else feature_columns),
        *required,
        Column(options.party, provenance.owner_missing),
    ]
    empty = next(
        (column.name for column in feature_columns if column.absent.all() and column.name not in options.codebook), None
    )
    if empty is not None:
        raise DataError(f"column '{empty}' has no values; exclude it with drop={empty}")

    incomplete = [column for column in required if column.absent.any()]
    if not incomplete:
        return np.arange(len(provenance.origins))

    if options.missing != "drop":
        count = sum(int(column.absent.sum()) for column in incomplete)
        first = f"column '{incomplete[0].name}', {provenance.origins[int(np.argmax(incomplete[0].absent))]}"
        alternatives = " or missing=mean; for trees, missing=keep" if options.missing == "refuse" else ""
        raise DataError(f"{count} missing values, the first in {first}; {hint or f'choose missing=drop{alternatives}'}")

    keep = ~np.any([column.absent for column in incomplete], axis=0)
    if not (keep & ~provenance.is_test).any():
        raise DataError("every row has a missing value; exclude the incomplete columns with drop=")

    owned = ~provenance.is_test & ~provenance.owner_missing
    emptied = np.setdiff1d(provenance.owner[owned], provenance.owner[owned & keep])
    emptied_parties = sorted(provenance.parties[owner] for owner in emptied.tolist())
    if emptied_parties:
        party_rows = owned & (provenance.owners == emptied_parties[0])
        worst = max(incomplete, key=lambda column: int(column.absent[party_rows].sum())).name
        raise DataError(
            f"missing=drop removes every row of party '{emptied_parties[0]}', where '{worst}' is missing most often; "
            f"exclude that column with drop={worst}, or choose missing=mean"
        )

    return np.flatnonzero(keep)


def compute_fills(column: Column, numbers: Floats, provenance: Provenance) -> Floats:
    """Return the value to impute for each missing cell: the mean at the row's party.

    The means match what each party computes from its own table. Central test rows get the mean of all other rows.
    """
    present = ~column.absent & ~provenance.is_test
    owner = provenance.owner[column.absent]
    is_test = provenance.is_test[column.absent]
    present_owner = provenance.owner[present]
    values = numbers[present]
    counts = np.bincount(present_owner, minlength=len(provenance.parties))
    without_mean = owner[~is_test & (counts[owner] == 0)]
    if len(without_mean):
        raise DataError(
            f"column '{column.name}' has no values at party '{provenance.parties[without_mean[0]]}', so it has no mean to impute; "
            f"exclude it with drop={column.name}, or set its fill in a codebook="
        )

    means = np.bincount(present_owner, values, len(counts)) / np.maximum(counts, 1)
    if is_test.any():
        return np.where(is_test, values.mean(), means[owner])
    return means[owner]
