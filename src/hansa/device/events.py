"""What a device tells its app."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, TypeAlias, final

from hansa.device.task import Privacy

OutcomeKind: TypeAlias = Literal["reported", "rejected", "waiting", "skipped", "refused", "failed"]


@final
@dataclass(frozen=True)
class Outcome:
    """The result of one check-in.

    Args:
        kind: one of these.

            - ``reported``: the gateway has the report. The code is ``accepted``, ``duplicate`` or ``pending``.
            - ``rejected``: the gateway has not counted it, for example with the code ``late``. The participation is spent.
            - ``waiting``: there is no task (``no_round``, ``full``, ``resting``), or the app wants none (``condition``).
            - ``skipped``: the task was dropped, with the code ``no_examples``, ``no_measurements``, ``round_closed``
              or ``stopped``.
            - ``refused``: the task is not authentic, or the policy or the participation limits exclude it.
            - ``failed``: the network, the gateway or the runtime has failed. A later check-in may succeed.
        code: the cause, on which a program may branch.
        retry_after: the seconds to wait before the next check-in.
        message: for a rejection, a refusal or a failure, the cause as a sentence.
        run, round: the task's, once its signatures are verified.
    """

    kind: OutcomeKind
    code: str
    retry_after: float
    message: str = ""
    run: str = ""
    round: int = 0

    def __str__(self) -> str:
        text = f"{self.kind} ({self.code})"
        if self.round:
            text = f"round {self.round}: {text}"
        if self.message:
            text += f": {self.message}"
        return text


@final
@dataclass(frozen=True)
class Trained:
    """The device has trained a task's model. These figures stay on the device.

    Args:
        run, round: the task's.
        examples: the number of training examples.
        seconds: the time of the training alone.
        update_norm: the L2 norm of the update before clipping.
    """

    run: str
    round: int
    examples: int
    seconds: float
    update_norm: float


@final
@dataclass(frozen=True)
class TrainingFailed:
    """Training or evaluation has failed. The report holds zeros in its place, so that only the app learns of it."""

    run: str
    round: int
    message: str


@final
@dataclass(frozen=True)
class Uploading:
    """A report is about to leave the device.

    Args:
        run, round: the task's.
        body: the exact bytes: 80 of the sealed seed, and 4 for each element of the masked vector.
        update_size: the number of elements of the model update in the vector; 0 if the device has not trained.
        statistics: the names of the statistics in the vector.
        privacy: the run's terms.
    """

    run: str
    round: int
    body: bytes = field(repr=False)
    update_size: int
    statistics: tuple[str, ...]
    privacy: Privacy


Event: TypeAlias = Trained | TrainingFailed | Uploading | Outcome
"""A step of a round, or the outcome of a check-in."""
