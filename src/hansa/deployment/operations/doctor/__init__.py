"""Diagnostics for ``hansa doctor``: checks a hub's, node's or user's home, and explains why a run ended.

Each finding is one line and includes a remedy. The checks change nothing, and report only counts about data.

There are four entry points: :func:`diagnose` for a home, :func:`examine_plan` for a plan file, :func:`post_mortem`
for a run, and :func:`send_test_notification` for a webhook.
Each module holds the checks of one subject, and :mod:`~hansa.deployment.operations.doctor.home` lists those of a home.
"""

from hansa.deployment.operations.doctor.diagnostic import Diagnostic, Verdict
from hansa.deployment.operations.doctor.home import diagnose
from hansa.deployment.operations.doctor.loading import check_code, examine_plan
from hansa.deployment.operations.doctor.machine import MIN_FREE_BYTES, RECOMMENDED_FREE_BYTES
from hansa.deployment.operations.doctor.network import MAX_CLOCK_SKEW
from hansa.deployment.operations.doctor.notifications import send_test_notification
from hansa.deployment.operations.doctor.run import post_mortem

__all__ = [
    "MAX_CLOCK_SKEW",
    "MIN_FREE_BYTES",
    "RECOMMENDED_FREE_BYTES",
    "Diagnostic",
    "Verdict",
    "check_code",
    "diagnose",
    "examine_plan",
    "post_mortem",
    "send_test_notification",
]
