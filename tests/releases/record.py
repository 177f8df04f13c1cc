"""Records what the current code stores as the archive of a release, ``COMMIT/stored.tar.xz``.

It also keeps the versions of the formats for the manual's table.

python -m tests.releases.record COMMIT
"""

from __future__ import annotations

import hashlib
import sys

from docs.tools.format_versions import record_versions
from tests.releases.archive import write_archive
from tests.releases.harness import HERE


def hash_archive(commit: str) -> str:
    """Return the SHA-256 of a release's archive."""
    return hashlib.sha256((HERE / commit / "stored.tar.xz").read_bytes()).hexdigest()


def main(arguments: list[str]) -> int:
    """Write the archive if the release has none yet, and print its hash."""
    if len(arguments) != 1:
        print("usage: python -m tests.releases.record COMMIT", file=sys.stderr)
        return 2

    commit = arguments[0]
    archive = HERE / commit / "stored.tar.xz"
    if not archive.exists():
        archive.parent.mkdir(exist_ok=True)
        write_archive(archive)
        print(f"wrote {archive}")

    record_versions()
    print(f"hash for test_releases.py: {hash_archive(commit)}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
