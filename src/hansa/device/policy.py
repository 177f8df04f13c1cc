"""The app's privacy policy, and the checks of a task that need no stored state."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import final

from hansa.device.failures import Refusal
from hansa.device.task import Model, Task
from hansa.errors import ConfigError


@final
@dataclass(frozen=True, kw_only=True)
class Policy:
    """The tasks that an app allows. The device refuses all others, even if they are correctly signed.

    Args:
        max_epsilon: the largest ε of one run.
        max_total_epsilon: the largest sum of ε over all runs that this installation ever joins; by default ``max_epsilon``.
        max_delta: the largest δ of one run, and the largest sum over all runs.
        min_reports: the smallest batch of reports whose sum the helper may release.
        max_download_bytes: the largest size of a model with its graphs.
        allow_single_operator: whether the server's operator may also run the helper, and so could read single reports.
        allow_no_privacy: whether to join runs without differential privacy.
    """

    max_epsilon: float = 8.0
    max_total_epsilon: float | None = None
    max_delta: float = 1e-5
    min_reports: int = 100
    max_download_bytes: int = 50_000_000
    allow_single_operator: bool = False
    allow_no_privacy: bool = False

    def __post_init__(self) -> None:
        # A NaN, or a string such as "false", would switch a limit off silently.
        for field in fields(self):
            value = getattr(self, field.name)
            if field.name.startswith("allow_"):
                if not isinstance(value, bool):
                    raise ConfigError(f"Policy.{field.name} must be True or False, not {value!r}")
            elif value is not field.default and not (isinstance(value, int | float) and value >= 0):
                raise ConfigError(f"Policy.{field.name} must be a number of at least 0, not {value!r}")

    @property
    def total_epsilon(self) -> float:
        """The limit on the sum of ε that is in effect."""
        return self.max_epsilon if self.max_total_epsilon is None else self.max_total_epsilon

    def check_task(self, task: Task) -> None:
        """Check that the policy allows a task.

        Raises:
            Refusal: it does not.
        """
        privacy = task.privacy
        if privacy.epsilon is None or privacy.delta is None:
            if not self.allow_no_privacy:
                raise Refusal("no_privacy", "the run has no differential privacy, and Policy.allow_no_privacy is False")
        elif privacy.epsilon > self.max_epsilon:
            message = f"the run's epsilon is {privacy.epsilon:g}, and Policy.max_epsilon is {self.max_epsilon:g}"
            raise Refusal("epsilon_too_large", message)
        elif privacy.delta > self.max_delta:
            message = f"the run's delta is {privacy.delta:g}, and Policy.max_delta is {self.max_delta:g}"
            raise Refusal("delta_too_large", message)

        if privacy.min_reports < self.min_reports:
            message = (
                f"the run releases sums of {privacy.min_reports} reports, and Policy.min_reports is {self.min_reports}"
            )
            raise Refusal("batch_too_small", message)

        if not privacy.has_independent_helper and not self.allow_single_operator:
            message = "the run has no independent helper, and Policy.allow_single_operator is False"
            raise Refusal("single_operator", message)

        if task.work.model is not None:
            self.check_download(task.work.model)

    def check_download(self, model: Model) -> None:
        """Check that a model with its graphs is no larger than the policy allows.

        Raises:
            Refusal: it is.
        """
        size = sum(blob.size for blob in model.blobs)
        if size > self.max_download_bytes:
            message = f"the model has {size:,} bytes, and Policy.max_download_bytes is {self.max_download_bytes:,}"
            raise Refusal("download_too_large", message)
