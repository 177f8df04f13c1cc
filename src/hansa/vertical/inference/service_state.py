"""What a party of a prediction service saves, and how it starts from that.

A node recovers other programs by replaying them. A service cannot be replayed, because its answers came from rows that
may be gone. Nor does it need to be: no answer depends on an earlier one. So a restarted party takes its checkpoint, skips
the rounds that it may have used since, and waits for the next message. The other parties need not know of the restart.
"""

from __future__ import annotations

from typing import Final, Protocol

import msgspec
import numpy as np

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import RENEWED_SERVICE
from hansa.errors import DataError
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.inference.export_profile import ExportProfile
from hansa.vertical.inference.lookup import TagList
from hansa.vertical.inference.service_table import CurrentTable
from hansa.vertical.psi.protocol import PSI

_CHECKPOINT_INTERVAL: Final = 256
"""Rounds between two checkpoints, at each of which a node discards the messages that the party has received."""
SECONDS_PER_DAY: Final = 86_400


class ServiceSettings(Protocol):
    """The settings of :class:`~hansa.vertical.PredictionService` that its programs read."""

    @property
    def align(self) -> PSI: ...
    @property
    def days(self) -> float: ...
    @property
    def idle(self) -> float: ...
    @property
    def deadline(self) -> float: ...
    @property
    def max_rows_per_day(self) -> int: ...
    @property
    def max_scores_per_id(self) -> int: ...
    @property
    def share_reasons(self) -> tuple[str, ...]: ...


class ServiceState(Message, frozen=True, omit_defaults=True, kw_only=True):
    """A party's checkpoint.

    Args:
        agreement: identifies the run and attempt that ``round`` and ``keys`` belong to.
        alignment: the PSI result.
        round: the sequence number of the last query.
        keys: a host's pairwise mask key with each other host, and whether this host subtracts that mask.
        served: the number of rows that a host served in each hour of its clock, up to a day back.
        aligned_ids: the digest of each aligned row's id, by which the party finds it after its table has changed.
        lists: at the guest, its copy of each host's list for lookups.
        ends: when the period of a service with ``days`` ends, on the party's clock.
        accepted: the profile of the party's last accepted export.
        scores: at a host, the packed :class:`~hansa.vertical.inference.score_counts.ScoreCounts`.
    """

    tag = "hansa.service-state/2"
    discloses = "nothing: it stays with the party"

    agreement: bytes
    alignment: Alignment
    round: int
    # The tag's encoding has these fields even if they are empty, and a lambda keeps a field in it despite omit_defaults.
    keys: list[tuple[bytes, bool]] = msgspec.field(default_factory=lambda: [])  # noqa: PIE807
    served: list[tuple[int, int]] = msgspec.field(default_factory=lambda: [])  # noqa: PIE807
    aligned_ids: Tensor
    lists: dict[str, TagList] = msgspec.field(default_factory=lambda: {})  # noqa: PIE807
    ends: float | None = None
    accepted: ExportProfile | None = None
    scores: Tensor | None = None

    def table(self) -> dict[str, Array]:
        """Return the number of rows that the host served in each hour of its clock."""
        return {
            "hour": np.array([hour for hour, _ in self.served]),
            "rows": np.array([rows for _, rows in self.served]),
        }

    def find_timeout(self, idle: float, now: float) -> float:
        """Return the seconds for which the party waits for the next request or query."""
        return idle if self.ends is None else max(self.ends - now, 0.0)

    def has_ended(self, now: float) -> bool:
        """Return whether the service's period is over."""
        return self.ends is not None and now >= self.ends


def is_checkpoint_due(earlier_round: int, round: int) -> bool:
    """Return whether a party saves its state after it has advanced from one round to another."""
    return round // _CHECKPOINT_INTERVAL > earlier_round // _CHECKPOINT_INTERVAL


def get_accepted_export(me: Party) -> ExportProfile | None:
    """Return the last export that the party has accepted, in any attempt at the run or in the service that it renews."""
    state = me.saved or me.inputs.get(RENEWED_SERVICE)
    return state.accepted if isinstance(state, ServiceState) else None


def recover_state(me: Party) -> ServiceState | None:
    """Return the party's checkpoint; None if this attempt at the run has none, and so has yet to align the rows."""
    saved = me.saved
    return saved if isinstance(saved, ServiceState) and saved.agreement == me.agreement else None


async def start_state(me: Party, source: CurrentTable, settings: PSI, days: float) -> ServiceState:
    """Align the party's rows for a new attempt at the run, which keeps the counts and the period of an earlier one."""
    saved = me.saved if isinstance(me.saved, ServiceState) else None

    # The owner can accept an export only once the service runs, so a held one must not fail the start.
    table = await source.read_even_if_held()

    # Without a period, only the aligned rows are ever served, so those that a cut export lacks would stay without a score.
    if source.is_held and saved is not None and not days:
        raise DataError(f"the new export of '{me.name}' is held; its owner should mend it, or submit a new service")

    # A new attempt uses fresh keys: an interrupted one may have used its own for queries after the last checkpoint.
    aligned = await table.rows.align(settings)
    table.rows.encode(aligned.rows)  # a value that the model cannot read fails the start, and not a request
    served = [] if saved is None else saved.served
    aligned_ids = Tensor(table.id_digests[aligned.rows])
    if not np.array_equal(table.index.find(aligned_ids.array), aligned.rows):
        raise DataError("align.key does not tell the aligned ids apart; use the key of the run in [inputs] alignment")

    ends = None if saved is None else saved.ends
    if days and ends is None:
        ends = me.now() + days * SECONDS_PER_DAY
    return ServiceState(
        agreement=me.agreement,
        alignment=aligned.alignment,
        round=0,
        served=served,
        aligned_ids=aligned_ids,
        ends=ends,
        accepted=source.accepted,
        scores=None if saved is None else saved.scores,
    )
