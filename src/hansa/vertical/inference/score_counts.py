"""A host's bound on the number of its exports on which a prediction service scores one person.

The daily change of a person's score shows what has happened to her, such as a new delinquency. A host sees which of its
rows the guest queries, so it can limit the number of its exports on which it scores each. A further request on the same
export reveals nothing new, and is free. A new export counts even if the person's row is the same in it, because a
refusal would otherwise tell the guest the day on which that row changed.
"""

from __future__ import annotations

from typing import Any, Final, final

import numpy as np

from hansa.core.tensor import Array, Tensor
from hansa.core.terms import SCORE_WINDOW_DAYS

_RECORD: Final = np.dtype([("id", "V16"), ("version", "S16"), ("hour", "<i8")])
"""How a checkpoint stores one score."""


@final
class ScoreCounts:
    """The exports on which each id was scored within the window, each with the hour of its first score.

    Args:
        max_scores: the maximum number of exports for one id.
        saved: an earlier result of :meth:`pack`.
    """

    def __init__(self, max_scores: int, saved: Tensor | None = None) -> None:
        self._max_scores = max_scores
        self._scores: dict[bytes, dict[bytes, int]] = {}
        if saved is not None:
            records: list[Any] = np.frombuffer(saved.array.tobytes(), _RECORD).tolist()
            for id_digest, version, hour in records:
                self._scores.setdefault(id_digest, {})[version] = hour

    def charge(self, id_digests: Array, version: str, hour: int) -> Array:
        """Count a score of each id on the export with this fingerprint, and return a mask of the ids that have none left.

        >>> counts, ids = ScoreCounts(2), np.zeros((1, 16), np.uint8)
        >>> [bool(counts.charge(ids, version, hour)[0]) for hour, version in enumerate("aabbc")]
        [False, False, False, False, True]
        """
        export = version.encode()
        is_withheld = np.zeros(len(id_digests), bool)
        for position, id_digest in enumerate(map(bytes, id_digests)):
            scores = _drop_expired(self._scores.get(id_digest, {}), hour)
            if export in scores or len(scores) < self._max_scores:
                self._scores[id_digest] = {export: hour} | scores
            else:
                is_withheld[position] = True
        return is_withheld

    def pack(self, hour: int) -> Tensor | None:
        """Forget the scores that have left the window, and return the others for a checkpoint; None if there are none."""
        recent = {id_digest: _drop_expired(scores, hour) for id_digest, scores in self._scores.items()}
        self._scores = {id_digest: scores for id_digest, scores in recent.items() if scores}

        records = [(id_digest, *score) for id_digest, scores in self._scores.items() for score in scores.items()]
        return Tensor(np.array(records, _RECORD).view(np.uint8)) if records else None


def _drop_expired(scores: dict[bytes, int], hour: int) -> dict[bytes, int]:
    first_hour = hour - 24 * SCORE_WINDOW_DAYS
    return {version: scored_at for version, scored_at in scores.items() if scored_at >= first_hour}
