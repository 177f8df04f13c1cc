"""The model that a run leaves if it ends early: the one in its last checkpoint.

Its file says so in its metadata, so that every copy is recognized. Both runtimes decide here whether a checkpoint's
model is worth keeping; :mod:`hansa.deployment.hub.unfinished_runs` adds the release rules of a federation.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, final

from hansa.artifacts import model_file
from hansa.core.params import Params
from hansa.core.patterns.skipped_rounds import RoundReport, explain_untrained

STATUS_KEY: Final = "unfinished_model"
"""The entry of a fetched run's status that has either why the model is ``withheld``, or the ``hosts`` that have it."""


@final
@dataclass(frozen=True)
class UnfinishedModel:
    """The model of a run that ended early, after this ``round``."""

    params: Params
    round: int

    @property
    def metadata(self) -> dict[str, str]:
        """The entry that marks the model's file."""
        return {model_file.UNFINISHED: str(self.round)}

    def is_trained(self, reports: Iterable[RoundReport]) -> bool:
        """Return whether any of the run's reported rounds has changed this model."""
        included = [report for report in reports if 0 < report.round <= self.round]
        return bool(included) and explain_untrained(included) is None


def read_mark(path: Path) -> dict[str, str]:
    """Return the entry that marks a model file as unfinished; nothing for a finished model or a missing file."""
    metadata = model_file.read_metadata(path) if path.is_file() else {}
    round = metadata.get(model_file.UNFINISHED, "")
    return {model_file.UNFINISHED: round} if round.isdecimal() else {}


def describe_mark(mark: Mapping[str, str]) -> str:
    """Return the notice for the user of a model with this mark; empty if there is no mark."""
    if not mark:
        return ""
    return (
        f"this model is unfinished: its run ended early, and was last saved after round {mark[model_file.UNFINISHED]}"
    )
