"""The form in which a client answers each request of a boosting round with a single message, and then waits for nothing.

Under session keys, a client normally waits after its masked input in case the keys must be renewed, until the server excuses
it. That is a further message for each client and sum, and its node has to journal the waiting program. Exact histograms can
simply be asked for again, so their requests rule out a renewal instead; see :mod:`hansa.aggregation.secure.session`. If a client
then lacks its keys, the server repeats the request as a new sum that allows one. Noisy histograms never use this form,
because each answer spends privacy budget.
"""

from __future__ import annotations

from typing import Final

KEY: Final = "setup/single answers"
"""The entry of the server's checkpoint that says that the run uses this form."""
