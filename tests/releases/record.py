"""Records the current code as a release: ``surface.json``, ``digests.json`` and ``stored.tar.xz`` in the folder COMMIT.

It also keeps the versions of the formats for the manual's table.

python -m tests.releases.record COMMIT
"""

from __future__ import annotations

import hashlib
import json
import sys
from pathlib import Path
from typing import Any

from docs.tools.format_versions import record_versions
from tests.releases import python_api, snapshot
from tests.releases.archive import write_archive
from tests.releases.digests import write_digests
from tests.releases.harness import HERE


def write_surface(file: Path) -> None:
    """Write the description of every public interface."""
    surface = {
        "names": python_api.describe_names(),
        "commands": snapshot.describe_commands(),
        "parts": snapshot.describe_parts(),
        "files": snapshot.describe_files(),
        "words": snapshot.describe_words(),
        "messages": snapshot.describe_messages(),
    }
    file.write_text(_format_json(surface) + "\n", encoding="utf-8")


def _format_json(value: Any, depth: int = 3, indent: str = "") -> str:
    """Return JSON with one line per entry of the first ``depth`` levels, so that grep finds a name with its signature."""
    if not isinstance(value, dict) or not value or not depth:
        return json.dumps(value)

    inner = indent + " "
    lines = [f"{inner}{json.dumps(key)}: {_format_json(item, depth - 1, inner)}" for key, item in value.items()]
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


def hash_folder(folder: Path) -> str:
    """Return a SHA-256 over the paths and contents of a release's files, except its ``corrected.txt``."""
    names = sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())

    hasher = hashlib.sha256()
    for name in names:
        if name != "corrected.txt" and "__pycache__" not in name:
            file_hash = hashlib.sha256((folder / name).read_bytes()).hexdigest()
            hasher.update(f"{file_hash}  {name}\n".encode())
    return hasher.hexdigest()


def main(arguments: list[str]) -> int:
    """Write the files that the release does not have yet, and print the hash of its folder."""
    if len(arguments) != 1:
        print("usage: python -m tests.releases.record COMMIT", file=sys.stderr)
        return 2

    folder = HERE / arguments[0]
    folder.mkdir(exist_ok=True)
    (HERE / "accepted" / f"{folder.name}.toml").touch()

    writers = {"surface.json": write_surface, "stored.tar.xz": write_archive}
    if (folder / "plans.toml").exists():
        writers["digests.json"] = write_digests

    for name, write in writers.items():
        file = folder / name
        if not file.exists():
            write(file)
            print(f"wrote {file}")

    record_versions()
    print(f"hash for test_releases.py: {hash_folder(folder)}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
