"""The name of the newest edition of the defaults, which plans and policies share.

The editions' values are in :mod:`hansa.plan.defaults` and :mod:`hansa.deployment.guard.policy.defaults`.
"""

from __future__ import annotations

from typing import Final

LATEST_EDITION: Final = "0.8"
"""The edition that starters and new nodes get, and that messages advise."""
