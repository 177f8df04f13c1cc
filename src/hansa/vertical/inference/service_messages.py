"""The messages between the guest and the hosts of a prediction service. That of a lookup is in :mod:`.lookup`."""

from __future__ import annotations

from typing import Final

from hansa.core.message import Message
from hansa.core.protocol import Numbered
from hansa.core.tensor import Tensor
from hansa.vertical.inference.lookup import TagList

UNREADABLE: Final = "it cannot read its current rows"
"""The reason with which a host withdraws from a query. The cause may quote its data, so only its owner gets that."""
HELD: Final = "its new export awaits its owner's acceptance"
"""The reason with which a host withdraws while its export is held. Only its owner learns what has jumped."""


class ServiceQuestion(Numbered, frozen=True):
    """The guest's query: indices of aligned rows, int64 of shape (n,)."""

    tag = "hansa.service-question/1"
    discloses = "which aligned rows the guest queries"

    rows: Tensor


class IdQuestion(Numbered, frozen=True):
    """The guest's query for ids that all hosts are known to have: their digests, uint8 of shape (n, 16)."""

    tag = "hansa.id-question/1"
    discloses = "which of the receiver's rows the guest queries"

    ids: Tensor


class _HostResponse(Numbered, frozen=True, kw_only=True, omit_defaults=True):
    """The optional fields of a host's response.

    Args:
        has_empty_column: never set. It is part of the tags' encoding, and stored journals hold it.
        withheld: a mask of the queried rows that the host has scored on too many exports; None if there are none.
    """

    has_empty_column: bool = False
    withheld: Tensor | None = None


class ServedRows(_HostResponse, frozen=True):
    """A host's partial result.

    Args:
        values: for a regression, its masked score of each row; for trees, the packed directions at all its splits; for
            a network, its embeddings, which ``secure_sum`` masks.
            Empty if the query exceeds the quota.
        left: the rows that remain in the host's 24-hour quota.
        answered: the number of rows in ``values``.
    """

    tag = "hansa.served-rows/1"
    discloses = (
        "the direction of each row at every split of a host, its embeddings, or the sum of all hosts' scores;"
        " the remaining quota, and which rows it has scored too often"
    )

    values: Tensor
    left: int
    answered: int


class ServedIds(ServedRows, frozen=True):
    """The answer to an :class:`IdQuestion`. ``known`` says whether the host can still predict each row."""

    tag = "hansa.served-ids/1"

    known: Tensor


class ServedLookup(ServedRows, frozen=True):
    """The answer to a lookup. ``values`` are the guest's points, and ``listed`` is None if the guest has the list."""

    tag = "hansa.served-lookup/1"
    discloses = "which of the looked-up ids a host has, how many ids it has, and the remaining quota"

    listed: TagList | None


class ServiceClosed(Message, frozen=True):
    """The end of the service."""

    tag = "hansa.service-closed/1"
    discloses = "only that the service has ended"
