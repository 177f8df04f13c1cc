"""Keeps the state of an in-process trainer at its party's site, between rounds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, final

from hansa.client.torch.resuming import ResumePoint
from hansa.client.torch.state_file import read_state, write_state
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.learners.torch.loop.local_work import as_config_error


@final
class Continuation:
    """The position of one local training in its run, and the trainer state that the party's last one left.

    Attributes:
        elapsed: the rounds before this one, whether or not the party took part in them.
        rounds: the run's number of rounds; if that is unknown, the rounds so far.
    """

    def __init__(self, data: Examples, work: LocalWork) -> None:
        site = data.site
        self._round = work.round
        if site is not None and site.round is not None:  # evaluation follows the round's training
            self._round = site.round + 1

        self.elapsed = max(self._round - 1, 0)
        self.rounds = max(self._round, (site is not None and self._round and site.rounds) or 1)
        self._site = site if self._round else None  # fine-tuning outside any round starts afresh

    def read(self, name: str) -> dict[str, Any]:
        """Return one part of the saved state; empty if there is none."""
        folder = None if self._site is None else self._site.find_state(before=self._round)
        return {} if folder is None else dict(read_state(folder / f"{name}.safetensors"))

    def read_resume_point(self) -> ResumePoint:
        """Return the point from which the party's trainer continues."""
        return ResumePoint(self.elapsed, self.rounds, self.read("trainer"))

    def write(self, **parts: Mapping[str, Any]) -> None:
        """Commit the state after this training. Each part is a file, so that evaluation need not read the optimizer."""
        if self._site is not None:
            with as_config_error(), self._site.write_state(self._round) as folder:
                for name, part in parts.items():
                    write_state(folder / f"{name}.safetensors", part)
