"""The agreement that a client answers each request of a boosting round with a single message, and then waits for nothing.

Under session keys, a client normally waits after its masked input in case the keys must be renewed, until the server excuses
it. That is a further message for each client and sum, and its node has to journal the waiting program. Exact histograms can
simply be asked for again, so their requests rule out a renewal instead; see :mod:`hansa.aggregation.secure.session`. If a client
then lacks its keys, the server repeats the request as a new sum that allows one. Noisy histograms never use this form,
because each answer spends privacy budget.

A client before 0.6.0 would wait in vain, so the server makes an offer in the setup. A client accepts it by adding to its row
count, as for the :mod:`~hansa.horizontal.gbdt.compact` form. It counts as ``parties + 1`` acceptances of that form, which is
more than all clients together can give, so the server can tell the two counts apart.
"""

from __future__ import annotations

from typing import Any, Final

from hansa.core.protocol import Aggregation
from hansa.horizontal.gbdt.compact import ACCEPTANCE
from hansa.horizontal.gbdt.tasks import BinTask

KEY: Final = "setup/single answers"
"""The entry of a request's ``told`` that makes the offer. The server's checkpoint has it until a client has declined."""
_MAX_PARTIES: Final = 1000
"""The number of clients up to which the sum of their acceptances is exact in float64."""


def is_worth_offering(aggregation: Aggregation[Any, Any], n_parties: int) -> bool:
    """Return whether the clients of a run with exact histograms may have to wait for the end of each sum."""
    return aggregation.is_secure and n_parties <= _MAX_PARTIES


def make_acceptance(task: BinTask) -> int:
    """Return what a client adds to its row count: nothing unless the task makes the offer."""
    return (task.parties + 1) * ACCEPTANCE if KEY in task.told else 0


def split_acceptances(total: int, n_parties: int) -> tuple[int, int]:
    """Return how many clients have accepted single answers, and how many the compact form.

    >>> split_acceptances(2 * (3 + 1) + 3, n_parties=3)
    (2, 3)
    """
    return divmod(total, n_parties + 1)
