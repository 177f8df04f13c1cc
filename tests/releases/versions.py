"""The releases, from the first to the newest."""

from typing import Final

COMMITS: Final = {
    "0.1.0": "d7f8cfc",
    "0.2.0": "386ca667",
    "0.3.0": "8f520e83",
    "0.4.0": "ebc13814",
    "0.5.0": "5e248edf",
    "0.6.0": "e3d40851",
    "0.7.0": "7861df2a",
    "0.8.0": "e5e592c6d",
}
PREVIOUS: Final = list(COMMITS)[-1]
"""The release that today's code follows."""
