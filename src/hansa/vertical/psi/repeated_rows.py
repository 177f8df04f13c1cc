"""Several rows of the guest for one ID, such as a customer's loans, which all refer to one row of a host.

PSI matches distinct IDs. For a training, the guest then tells the hosts how many rows it has of each, and they repeat their
own row as often. A prediction needs no such message, because the guest can use a host's answer for several rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

import numpy as np
from msgspec import structs

from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.tensor import Array, Tensor
from hansa.errors import DataError, MessageError
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.engine.receive import expect
from hansa.vertical.psi.byte_rows import as_byte_strings
from hansa.vertical.psi.ids import hash_ids

MAX_ROWS_PER_ID: Final = 1000
"""A guest could otherwise make a host allocate any amount of memory."""


class RowCounts(Message, frozen=True):
    """The guest's number of rows with each aligned ID; None if all have one."""

    tag = "hansa.row-counts/1"
    discloses = "how many rows the guest has of each shared person"
    plain_contents = ("how many rows it has of each shared person",)

    counts: Tensor | None


def find_all_rows(ids: Array, key: Sequence[str], aligned_rows: Array) -> tuple[Array, Array]:
    """Return every row whose ID is aligned, in the shared order, and that ID's position in ``aligned_rows``.

    >>> [part.tolist() for part in find_all_rows(np.array(["b", "a", "b", "c"]), ["text"], np.array([1, 0]))]
    [[1, 0, 2], [0, 1, 1]]
    """
    distinct, id_numbers = np.unique(as_byte_strings(hash_ids(ids, key)), return_inverse=True)
    place_of_id = np.full(len(distinct), -1)
    place_of_id[id_numbers[aligned_rows]] = np.arange(len(aligned_rows))

    places = place_of_id[id_numbers]
    matched = np.flatnonzero(places >= 0)
    rows = matched[np.argsort(places[matched], kind="stable")]
    return rows, places[rows]


async def repeat_rows(me: Party, alignment: Alignment, key: Sequence[str], deadline: float) -> Alignment:
    """Return an alignment of distinct IDs with one entry for each of the guest's rows.

    Raises:
        DataError: the guest has too many rows of one ID.
        MessageError: its counts are malformed.
    """
    (guest,) = me.roster["guest"]
    if me.name == guest:
        rows, places = await me.compute(find_all_rows, me.data.train.ids, key, alignment.rows.array)
        counts = np.bincount(places, minlength=alignment.common).astype(np.int64)
        if counts.max(initial=0) > MAX_ROWS_PER_ID:
            raise DataError(f"an id has over {MAX_ROWS_PER_ID:,} rows; if it is a placeholder, list it in na_values")
        await broadcast(me, me.roster["host"], RowCounts(None if len(rows) == alignment.common else Tensor(counts)))
    else:
        _, message = await expect(me, RowCounts, [guest], deadline)
        counts = np.ones(alignment.common, np.int64) if message.counts is None else message.counts.array
        has_form = counts.dtype == np.int64 and counts.shape == (alignment.common,)
        if not has_form or not ((counts >= 1) & (counts <= MAX_ROWS_PER_ID)).all():
            raise MessageError(
                f"malformed row counts from '{guest}': expected {alignment.common} small positive integers"
            )
        rows = np.repeat(alignment.rows.array, counts)

    if len(rows) == alignment.common:
        return alignment

    # The parties compare this digest next, which shows if they have other counts.
    order = blake2b(alignment.order + counts.tobytes(), digest_size=32, person=b"hansa.order").digest()
    return structs.replace(alignment, common=len(rows), rows=Tensor(rows), order=order)
