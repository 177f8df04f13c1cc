"""The parties with which each attempt at a run has started. A run's seats list only those of its latest attempt."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

import msgspec

from hansa.deployment.store.database import Database
from hansa.deployment.wire.data_shape import DataShape


@final
@dataclass(frozen=True)
class Attempt:
    """An attempt that has started.

    Args:
        number: 1 for the first attempt at a run.
        parties: the parties of the multi-party roles, in roster order. Each is named after its node.
        shape: their common data shape, if they have one.
        after_round: the last round that was reported before it started; None if there was none.
    """

    number: int
    parties: tuple[str, ...]
    shape: DataShape | None
    after_round: int | None


@final
class AttemptTable:
    """The started attempts of a hub's runs."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def add(self, run: str, attempt: Attempt) -> None:
        """Record that an attempt has started."""
        shape = None if attempt.shape is None else msgspec.json.encode(attempt.shape)
        self._db.write(
            "INSERT INTO attempts VALUES (?, ?, ?, ?, ?)",
            run,
            attempt.number,
            msgspec.json.encode(attempt.parties),
            shape,
            attempt.after_round,
        )

    def of(self, run: str) -> list[Attempt]:
        """Return a run's started attempts, the oldest first."""
        rows = self._db.read(
            "SELECT attempt, parties, shape, after_round FROM attempts WHERE run = ? ORDER BY attempt", run
        )
        return [_decode_attempt(*row) for row in rows]

    def last(self, run: str) -> Attempt | None:
        """Return the attempt whose parties have saved the run's checkpoints; None if the run has never started."""
        attempts = self.of(run)
        return attempts[-1] if attempts else None


def _decode_attempt(number: int, parties: bytes, shape: bytes | None, after_round: int | None) -> Attempt:
    return Attempt(
        number=number,
        parties=msgspec.json.decode(parties, type=tuple[str, ...]),
        shape=None if shape is None else msgspec.json.decode(shape, type=DataShape),
        after_round=after_round,
    )
