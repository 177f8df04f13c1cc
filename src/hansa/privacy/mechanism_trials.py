"""The trials of the mechanism audit: two adjacent cohorts send the worst updates through a pipeline.

The audited client's update opposes the others', and all updates flip sign in the second round. In the difference of the
two rounds the client's contributions add up, while reused noise cancels.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
import numpy.typing as npt

from hansa.core.protocol import Aggregation
from hansa.core.rng import Key
from hansa.errors import ConfigError, RunError
from hansa.privacy.pipeline_harness import run_pipeline

Floats = npt.NDArray[np.float64]

ROUNDS: Final = 2
"""Rounds per trial: the minimum that detects noise reuse."""
_MODEL_SIZE: Final = 4
"""The dimension of the audited model."""
_UPDATE_NORM: Final = 1e12
"""The norm of an audited update. It exceeds any clip norm, so clipping is exercised."""
_DIRECTION: Final = np.full(_MODEL_SIZE, _MODEL_SIZE**-0.5)
_UPDATES: Final = _UPDATE_NORM * np.outer([1.0, -1.0], _DIRECTION)  # shape (rounds, size)


@final
@dataclass(frozen=True)
class MechanismTrials:
    """The distinguishing game for one number of clients per round.

    Args:
        pipeline: the stages.
        cohort: the number of clients that the stages are told to expect.
        is_local: whether the claim is local DP, under which adjacent cohorts differ in the audited client's data.
    """

    pipeline: Aggregation[Any, Any]
    cohort: int
    is_local: bool

    @property
    def n_senders(self) -> int:
        """The number of clients that run. Local noise must protect a lone update, if the server can see one."""
        return 1 if self.is_local and not self.pipeline.is_secure else self.cohort

    def can_run(self) -> bool:
        """Return whether the stages accept this number of clients."""
        return self._is_accepted(self._make_others() | {"audited": -_UPDATES})

    def run(self, draws: int, key: Key) -> tuple[Floats, Floats]:
        """Return the attack scores for each of the two adjacent cohorts, shape (draws,) each."""
        others = self._make_others()
        original = others | {"audited": -_UPDATES}
        if self.is_local:
            adjacent = others | {"audited": _UPDATES}
        elif others and self._is_accepted(others):
            adjacent = others
        else:
            # The round cannot do without the client, so a zero update stands for its absence.
            adjacent = others | {"audited": np.zeros_like(_UPDATES)}

        original_scores = [self._score(original, key.child("draw", 0, draw)) for draw in range(draws)]
        adjacent_scores = [self._score(adjacent, key.child("draw", 1, draw)) for draw in range(draws)]
        return np.array(original_scores), np.array(adjacent_scores)

    def _make_others(self) -> dict[str, Floats]:
        return {f"other-{number}": _UPDATES for number in range(self.n_senders - 1)}

    def _is_accepted(self, updates: Mapping[str, Floats]) -> bool:
        try:
            self._score(updates, Key.root(0))
        except ConfigError, RunError:
            return False
        return True

    def _score(self, updates: Mapping[str, Floats], key: Key) -> float:
        # The attacker sees only the aggregates, which are the same without the cryptography of a secure sum.
        first, second = run_pipeline(
            self.pipeline, updates, self.cohort, key, quorum=max(1, self.n_senders - 1), emulation="direct"
        )
        return float((first.astype(np.float64) - second) @ _DIRECTION)
