"""A party's rows in a prediction service, which follow its source and may be unreadable or held for a while."""

from __future__ import annotations

import logging
from typing import final

import numpy as np

from hansa.core.examples import Shard
from hansa.core.party import Party
from hansa.core.protocol.messages import ExportRequest, ExportStatus
from hansa.errors import DataError
from hansa.vertical.inference.batch import get_schema
from hansa.vertical.inference.export_profile import Export, ExportProfile, list_jumps, make_profile
from hansa.vertical.inference.lookup import IdIndex
from hansa.vertical.inference.new_rows import NewRows
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.psi.ids import deduplicate, hash_ids
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.secureboost.model import GuestTrees, OwnSplits
from hansa.vertical.split_learning.protocol import NetworkPart


@final
class Table:
    """One version of a party's rows, which a service finds by their ids.

    Raises:
        DataError: the model cannot read the table, or it has duplicate ids.
    """

    def __init__(self, me: Party, part: GuestTrees | OwnSplits | RegressionPart | NetworkPart, settings: PSI) -> None:
        self.rows = NewRows(me, get_schema(part), accepts_nan=isinstance(part, GuestTrees | OwnSplits))
        self.rows.require_numbers()
        self.id_digests = hash_ids(self.rows.ids, settings.key)

        # An earlier run that the parties align by has already decided on duplicates.
        duplicates = "first" if me.inputs.keys() & {"alignment", "ids"} else settings.duplicates
        may_repeat = duplicates != "first" and me.name in me.roster["guest"]
        first_rows = deduplicate(self.id_digests, "first" if may_repeat else duplicates)
        self.index = IdIndex(self.id_digests, first_rows)

        # A request with only an ID would not say which of its rows it means.
        later_rows = np.setdiff1d(np.arange(len(self.id_digests)), first_rows) if may_repeat else first_rows[:0]
        self.repeated_rows = self.index.find(self.id_digests[later_rows])


@final
class ExportHeldError(DataError):
    """The party's export jumps from the last accepted one, as the message describes, and its owner has not accepted it."""


@final
class CurrentTable:
    """Follows a party's source, if the run's approval covers its later rows.

    An export without a jump is accepted at once, and the next one is compared with it. So slow drift never adds up to a jump.

    Attributes:
        accepted: the profile of the last accepted export, which the program keeps in its checkpoint; None before the
            first one.
        last_readable: the newest version that the program could read. It may be out of date, so nothing is predicted
            from its rows.
    """

    def __init__(
        self,
        me: Party,
        part: GuestTrees | OwnSplits | RegressionPart | NetworkPart,
        settings: PSI,
        accepted: ExportProfile | None,
    ) -> None:
        self._me = me
        self._part = part
        self._settings = settings
        self._shard: Shard | None = None
        self._ends_mid_line = False
        self._problem = ""  # why the model cannot read that shard
        self._held: Export | None = None
        self._shown: Export | None = None  # the held export that the owner was last told of
        self._jumps = ""  # why that export is held
        self.accepted = accepted
        self.last_readable: Table | None = None

    @property
    def is_held(self) -> bool:
        """Whether :attr:`last_readable` awaits the owner's acceptance."""
        return self._held is not None

    async def read(self) -> Table:
        """Return the party's rows as its source has them now.

        Raises:
            DataError: they cannot be read. The message may quote them, so only the party's owner may see it.
            ExportHeldError: they await the owner's acceptance.
        """
        table = await self.read_even_if_held()
        if self.is_held:
            raise ExportHeldError(self._jumps)
        return table

    async def read_even_if_held(self) -> Table:
        """Like :meth:`read`, for a caller that predicts nothing from the rows."""
        source_problem = await self._me.reload_data()
        if source_problem:
            raise DataError(source_problem)

        # A file that only gains its final line break has the same rows, but is no longer unfinished.
        if self._me.data is not self._shard or self._me.data_ends_mid_line != self._ends_mid_line:
            self._take_new_version()
        if self._problem:
            raise DataError(self._problem)

        assert self.last_readable is not None
        return self.last_readable

    async def review(self, request: ExportRequest) -> ExportStatus:
        """Tell the owner whether an export is held, and accept it if the owner asks for that."""
        reported = self._shown or self._held
        try:
            await self.read_even_if_held()
        except DataError:
            return ExportStatus(request.round)

        export = self._held
        if export is None:
            return ExportStatus(request.round)

        # The owner means the export that was reported. A database may have moved on since, but must not have jumped again.
        is_accepted = request.accept and reported is not None and not list_jumps(make_profile(reported), export)
        if is_accepted:
            self._accept(export)
        else:
            self._shown = export
        return ExportStatus(request.round, export.version, self._jumps, is_accepted)

    def _take_new_version(self) -> None:
        """Index the party's data, compare it with the accepted export, and log its faults, once for each version."""
        log = logging.getLogger(__name__)
        self._shard = self._me.data
        self._ends_mid_line = self._me.data_ends_mid_line
        try:
            table = Table(self._me, self._part, self._settings)
        except DataError as error:
            self._problem = str(error)
            log.warning("%s: the service cannot score the current rows: %s", self._me.name, error)
            return

        self._problem = ""
        self.last_readable = table

        version = "" if self._shard.data_version is None else self._shard.data_version.fingerprint
        export = Export(version, table.id_digests, table.index, table.rows.read_columns(), self._ends_mid_line)
        self._jumps = "; ".join(list_jumps(self.accepted, export))
        if self._jumps:
            self._held = export
            log.warning("%s: the service holds the new export back: %s; see: hansa pending", self._me.name, self._jumps)
        else:
            self._accept(export)

    def _accept(self, export: Export) -> None:
        self._held = self._shown = None

        # The same rows may return in a file that still lacks its final line break. A new profile would record that as
        # normal, and later cuts would then go unnoticed.
        if self.accepted is None or self.accepted.version != export.version or self.accepted.ends_mid_line:
            self.accepted = make_profile(export)
