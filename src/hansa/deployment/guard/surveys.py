"""The release of a node's survey for a private setup, which the hub requests once all sites of a run have accepted it.

Each data review draws new noise, and a hub can have a run reviewed and its survey requested any number of times. One charge
pays for one survey, so the node keeps the one that it has charged, and answers every later request with it.

That survey is written to a file before the charge is entered, and is sent only once it is stored and charged. It is not kept in the database,
because the audit log can hold a charge that the database has lost in a crash or a rollback.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, final

import msgspec

from hansa.core.site import SURVEY_FOLDER
from hansa.core.table.column_survey import Survey
from hansa.core.table.run_schema import MAX_SCHEMA_BYTES
from hansa.deployment.guard.ledger.copies import Ledger
from hansa.deployment.identity.files import private_folder, read_private, write_private
from hansa.deployment.wire.charges import Charge
from hansa.deployment.wire.packets import Offer
from hansa.errors import HansaError
from hansa.privacy.renyi_filter import Expense

_FILE: Final = "survey.msgpack"


@final
class Surveys:
    """The surveys that a node has charged to its ledger, at most one for each run.

    Args:
        home: the node's home.
        ledger: the node's ledger.
    """

    def __init__(self, home: Path, ledger: Ledger) -> None:
        self._folder = home / SURVEY_FOLDER
        self._ledger = ledger

    def release(self, offer: Offer, expense: Expense, reviewed: Survey) -> Survey | None:
        """Charge a run's ``reviewed`` survey and return it, or return the one for which the run is charged already.

        Returns None if that one is lost, since no other may leave.
        """
        if self._ledger.expenses.get_started(offer.run) is not None:
            return self._read(offer.run)

        folder = private_folder(private_folder(self._folder) / offer.run)
        write_private(folder / _FILE, msgspec.msgpack.encode(reviewed), replace=True)
        self._ledger.charge(offer.run, Charge(offer.data, expense))
        return reviewed

    def _read(self, run: str) -> Survey | None:
        try:
            return msgspec.msgpack.decode(read_private(self._folder / run / _FILE, MAX_SCHEMA_BYTES), type=Survey)
        except HansaError, msgspec.DecodeError:
            return None
