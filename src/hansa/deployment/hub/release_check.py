"""The comparison of a fleet's new model with the one that apps have, or else with its initial model, by the devices' metrics.

Classifiers are compared by accuracy, and other models by loss. The new model is worse if it falls short by more than

    min(2 sqrt(e_new^2 + e_served^2 + s^2 / n_new + s^2 / n_served), limit)

where e is the standard error from DP noise, and n the number of devices. A sum does not show how much devices differ,
so their standard deviation s is assumed. A model that waits in vain costs the operator one command, whereas a bad one
reaches every user. Hence s is small, and the limit keeps a noisy measurement from excusing a large drop.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from hansa.core.party.intake import DeviceScore

_ACCURACY_SPREAD: Final = 0.1
_ACCURACY_LIMIT: Final = 0.1
_RELATIVE_LOSS_SPREAD: Final = 0.5
_RELATIVE_LOSS_LIMIT: Final = 0.5
_FAILURE_DEVIATIONS: Final = 3.0
"""A number of devices, such as those that have failed, counts only if it exceeds its DP noise by this factor."""

_NO_METRICS: Final = "the devices have not measured it, which needs a metrics_share above 0"
_ONLY_INITIAL: Final = "the devices have measured only the initial model; train for two rounds or more"


class Objection(NamedTuple):
    """A reason against a release.

    Args:
        reason: what the submitter and the operator are told.
        is_doubt: the models cannot be compared, but nothing speaks against the new one.
        is_first: no model is served yet. A doubt then holds nothing back, because apps have no model that they could keep.
    """

    reason: str
    is_doubt: bool = False
    is_first: bool = False

    def holds_back(self, needs_comparison: bool) -> bool:
        """Return whether the model must wait for the operator, given whether its plan insists on a comparison."""
        return not self.is_doubt or (needs_comparison and not self.is_first)


def check_devices(score: DeviceScore | None) -> Objection | None:
    """Object if most devices have failed. Such a device reports zeros, so it counts as a report but has no metrics."""
    if score is None:
        return None

    n_failed = score.reports - score.devices
    if n_failed <= max((score.reports + 0.5) / 2, _FAILURE_DEVIATIONS * score.devices_error):
        return None

    return Objection(
        f"about {min(n_failed, score.reports):.0f} of the {score.reports} devices in round {score.round + 1} could not"
        " run it; check the app's labels and missing values"
    )


def compare_scores(new: DeviceScore | None, served: DeviceScore | None, served_round: int) -> Objection | None:
    """Object unless a trained model is shown to be no worse than the served one, which is that of ``served_round``."""
    if new is None:
        return Objection(_NO_METRICS, is_doubt=True)

    if new.value is None:
        is_doubt = served is None or served.value is None
        return Objection(_explain_unknown(new), is_doubt)

    unmeasured = Objection(
        "the devices have not measured the served model, which a run does if it starts from that", is_doubt=True
    )
    if served is None or served.value is None or served.metric != new.metric:
        return unmeasured

    # Devices measure a model before they train it, so a run of one round has only the score of its initial model.
    has_served_score = served.round > 0 or served_round == 0
    has_new_score = new.round > 0
    if (has_new_score or has_served_score) and _is_worse(new, served):
        return Objection(f"it has {new.describe()}, and the served model has {served.describe()}")

    if not has_new_score:
        return Objection(_ONLY_INITIAL, is_doubt=True)
    if not has_served_score:
        return unmeasured
    return None


def compare_with_initial(new: DeviceScore | None, initial: DeviceScore | None) -> Objection | None:
    """Object if a population's first model is worse than the one from which its training began, or is not measured."""
    if new is None:
        return Objection(_NO_METRICS, is_doubt=True, is_first=True)

    has_initial_score = initial is not None and initial.value is not None
    if new.value is None:
        # With a handful of devices, chance decides which round's metrics the noise hides. With more, only a regression's
        # score can be unknown, because its loss has reached max_loss.
        has_enough_devices = new.devices > _FAILURE_DEVIATIONS * new.devices_error
        has_diverged = has_initial_score and has_enough_devices
        return Objection(_explain_unknown(new), is_doubt=not has_diverged, is_first=True)

    if new.round == 0:
        return Objection(_ONLY_INITIAL, is_doubt=True, is_first=True)

    # An untrained model's loss may reach max_loss. Its score is then unknown, and any known one is better.
    if initial is None or not has_initial_score or not _is_worse(new, initial):
        return None
    return Objection(f"it has {new.describe()}, and the run's initial model had {initial.describe()}", is_first=True)


def _explain_unknown(score: DeviceScore) -> str:
    cause = "DP noise hides it" if score.metric == "accuracy" else "DP noise hides it, or it reaches max_loss"
    return f"its {score.metric} on devices is unknown, since {cause}"


def _is_worse(new: DeviceScore, served: DeviceScore) -> bool:
    assert new.value is not None
    assert served.value is not None
    if new.metric == "accuracy":
        shortfall = served.value - new.value
        spread = _ACCURACY_SPREAD
        limit = _ACCURACY_LIMIT
    else:
        shortfall = new.value - served.value
        spread = _RELATIVE_LOSS_SPREAD * served.value
        limit = _RELATIVE_LOSS_LIMIT * served.value

    variance = sum(score.standard_error**2 + spread**2 / score.devices for score in (new, served))
    return shortfall > min(2 * math.sqrt(variance), limit)
