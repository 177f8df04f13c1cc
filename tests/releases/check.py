"""Checks that the current code opens what the recorded releases stored.

    python -m tests.releases.check [COMMIT ...]

Prints one line per break. The exit code is 0 if there is none, 1 otherwise, and 2 for wrong arguments.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.releases.harness import HERE, Breaks
from tests.releases.stored import check_stored

RELEASES: Final = sorted(path.parent.name for path in HERE.glob("*/stored.tar.xz"))


def find_breaks(release: Path) -> list[str]:
    """Return a line for each thing in a release's archive that does not open as it was stored."""
    breaks = Breaks()
    with breaks.step("it cannot be checked"):
        check_stored(release, breaks)
    return breaks.lines


def main(commits: Sequence[str]) -> int:
    """Check the named releases, or all."""
    if any(commit not in RELEASES for commit in commits):
        print(f"usage: python -m tests.releases.check [{'|'.join(RELEASES)}]", file=sys.stderr)
        return 2

    count = 0
    for commit in commits or RELEASES:
        for line in find_breaks(HERE / commit):
            print(f"{commit}: {line}", flush=True)
            count += 1

    print(f"breaks: {count}")
    return 1 if count else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
