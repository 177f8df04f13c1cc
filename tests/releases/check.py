"""Checks the current code against the recorded releases.

    python -m tests.releases.check [COMMIT] [surface|digests|programs|stored]

Prints one line per unexpected result. The exit code is 0 if there is none, 1 otherwise, and 2 for wrong arguments.
"""

from __future__ import annotations

import re
import sys
import tomllib
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.releases.digests import check_digests
from tests.releases.harness import HERE, Breaks
from tests.releases.programs import check_programs
from tests.releases.stored import check_stored
from tests.releases.surface import check_surface

PARTS: Final = {"surface": check_surface, "digests": check_digests, "programs": check_programs, "stored": check_stored}
RELEASES: Final = sorted(path.parent.name for path in HERE.glob("*/surface.json"))
_IMPROVED_DEFAULT: Final = re.compile(r"""\bdevice\)?: the default was ['"]cpu['"] and is ['"]auto['"]""")
"""A default that was changed on purpose, and that leaves a plan's text and digest as they were."""


def find_breaks(release: Path, part: str) -> list[str]:
    """Return every break of one part of a release, accepted or not."""
    breaks = Breaks()
    with warnings.catch_warnings(), breaks.step("it cannot be checked"):
        warnings.simplefilter("ignore", DeprecationWarning)  # the check uses former names on purpose
        PARTS[part](release, breaks)
    return [line for line in breaks.lines if not _IMPROVED_DEFAULT.search(line)]


def read_accepted(file: Path, part: str) -> dict[str, str]:
    """Return the reason for each accepted break of one part.

    Raises:
        ValueError: an entry has no reason.
    """
    entries = tomllib.loads(file.read_text(encoding="utf-8")).get(part, [])
    if not all(entry.get("reason", "").strip() for entry in entries):
        raise ValueError(f"{file.name}: every accepted break needs a reason")
    return {line: entry["reason"] for entry in entries for line in entry["breaks"]}


def compare(found: Sequence[str], accepted: Mapping[str, str]) -> list[str]:
    """Return the breaks that are not accepted, and the accepted ones that no longer occur."""
    new = [line for line in found if line not in accepted]
    stale = [f"accepted, but no longer occurs: {line}" for line in accepted if line not in found]
    return new + stale


def check(commit: str, part: str) -> list[str]:
    """Return the unexpected results of one part of a recorded release."""
    breaks = find_breaks(HERE / commit, part)
    accepted = read_accepted(HERE / "accepted" / f"{commit}.toml", part)
    return compare(breaks, accepted)


def main(arguments: Sequence[str]) -> int:
    """Check the named releases and parts, or all."""
    parts = [word for word in arguments if word in PARTS]
    commits = [word for word in arguments if word not in PARTS]
    if any(commit not in RELEASES for commit in commits):
        print(f"usage: python -m tests.releases.check [{'|'.join(RELEASES)}] [{'|'.join(PARTS)}]", file=sys.stderr)
        return 2

    count = 0
    for commit in commits or RELEASES:
        for part in parts or PARTS:
            for line in check(commit, part):
                print(f"{commit} {part}: {line}", flush=True)
                count += 1

    print(f"unexpected results: {count}")
    return 1 if count else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
