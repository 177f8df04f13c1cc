"""The app's privacy policy, and the checks of a task that need no stored state."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Final, final

from hansa.device.composition import understates_epsilon
from hansa.device.failures import Refusal
from hansa.device.task import Model, Privacy, Task
from hansa.errors import ConfigError

DEFAULT_TOTAL_EPSILON: Final = 16.0
DEFAULT_PERIOD_DAYS: Final = 90.0
"""The budget of an app that sets none. It holds three runs at the default epsilon of 8 and delta of 1e-8."""

_UNSET_EPSILON: Final = float("8")
_UNSET_DELTA: Final = float("1e-5")
"""These objects are made at run time, so their identity tells a default from an app's choice of the same number."""


@final
@dataclass(frozen=True, kw_only=True)
class Policy:
    """The tasks that an app allows. The device refuses all others, even if they are correctly signed.

    Args:
        max_epsilon: the largest ε of one run.
        max_total_epsilon: the largest ε of all runs together. If the app sets neither ``max_epsilon`` nor ``max_delta``, the
            default is 16, and otherwise it is ``max_epsilon``.
        max_delta: the largest δ of one run, and of all runs together.
        budget_period_days: the totals cover the runs for which the device has reported in this many days, composed as Gaussian
            mechanisms. It may be infinite, and is 90 if the app sets none of the three limits above. If the app sets one of
            them but no period, the totals are the plain sums over all runs that the installation ever joins.
        min_reports: the smallest batch of reports whose sum the helper may release.
        max_download_bytes: the largest size of a model with its graphs.
        allow_single_operator: whether the server's operator may also run the helper, and so could read single reports.
        allow_no_privacy: whether to join runs without differential privacy.
    """

    max_epsilon: float = _UNSET_EPSILON
    max_total_epsilon: float | None = None
    max_delta: float = _UNSET_DELTA
    min_reports: int = 100
    max_download_bytes: int = 50_000_000
    allow_single_operator: bool = False
    allow_no_privacy: bool = False
    budget_period_days: float | None = None

    _has_default_budget = False  # no field; see __post_init__

    def __post_init__(self) -> None:
        # A NaN, or a string such as "false", would switch a limit off silently.
        for field in fields(self):
            value = getattr(self, field.name)
            if field.name.startswith("allow_"):
                if not isinstance(value, bool):
                    raise ConfigError(f"Policy.{field.name} must be True or False, not {value!r}")
            elif value is not field.default and not (isinstance(value, int | float) and value >= 0):
                raise ConfigError(f"Policy.{field.name} must be a number of at least 0, not {value!r}")

        if self.budget_period_days == 0:
            raise ConfigError("Policy.budget_period_days must be above 0, or no earlier run would count")

        # The answer is stored, because a pickled copy has other objects.
        has_unset_limits = self.max_epsilon is _UNSET_EPSILON and self.max_delta is _UNSET_DELTA
        object.__setattr__(self, "_has_default_budget", has_unset_limits and self.max_total_epsilon is None)

    @property
    def total_epsilon(self) -> float:
        """The limit on the total ε that is in effect."""
        if self.max_total_epsilon is not None:
            return self.max_total_epsilon
        return DEFAULT_TOTAL_EPSILON if self._has_default_budget else self.max_epsilon

    @property
    def period_days(self) -> float | None:
        """The period that is in effect; None if the totals are sums over the installation's life."""
        return self.budget_period_days or (DEFAULT_PERIOD_DAYS if self._has_default_budget else None)

    def check_task(self, task: Task) -> None:
        """Check that the policy allows a task.

        Raises:
            Refusal: it does not.
        """
        refusals = self.list_refusals(task.privacy)
        if refusals:
            raise refusals[0]

        if task.work.model is not None:
            self.check_download(task.work.model)

    def list_refusals(self, privacy: Privacy) -> list[Refusal]:
        """Return every reason for which the policy excludes a run with these terms."""
        refusals = []
        if privacy.epsilon is None or privacy.delta is None:
            if not self.allow_no_privacy:
                message = "the run has no differential privacy, and Policy.allow_no_privacy is False"
                refusals.append(Refusal("no_privacy", message))
        else:
            if privacy.epsilon > self.max_epsilon:
                message = f"the run's epsilon is {privacy.epsilon:g}, and Policy.max_epsilon is {self.max_epsilon:g}"
                refusals.append(Refusal("epsilon_too_large", message))
            if privacy.delta > self.max_delta:
                message = f"the run's delta is {privacy.delta:g}, and Policy.max_delta is {self.max_delta:g}"
                refusals.append(Refusal("delta_too_large", message))
            if not refusals and understates_epsilon(privacy):
                message = f"the run's mu of {privacy.mu:g} exceeds its epsilon of {privacy.epsilon:g}"
                refusals.append(Refusal("malformed", message))

        if privacy.min_reports < self.min_reports:
            message = (
                f"the run releases sums of {privacy.min_reports} reports, and Policy.min_reports is {self.min_reports}"
            )
            refusals.append(Refusal("batch_too_small", message))

        if not privacy.has_independent_helper and not self.allow_single_operator:
            message = "the run has no independent helper, and Policy.allow_single_operator is False"
            refusals.append(Refusal("single_operator", message))
        return refusals

    def check_download(self, model: Model) -> None:
        """Check that a model with its graphs is no larger than the policy allows.

        Raises:
            Refusal: it is.
        """
        size = sum(blob.size for blob in model.blobs)
        if size > self.max_download_bytes:
            message = f"the model has {size:,} bytes, and Policy.max_download_bytes is {self.max_download_bytes:,}"
            raise Refusal("download_too_large", message)
