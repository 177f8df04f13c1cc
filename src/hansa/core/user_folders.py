"""The folders in which Hansa keeps a user's state and downloads by default."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from hansa.core.platforms import WINDOWS

_CONTAINER_HOME: Final = "/var/lib/hansa"


def get_default_home() -> Path:
    """Return the state directory of a user who names none."""
    if home := os.environ.get("HANSA_HOME"):
        # A volume that a container used without HANSA_HOME has its home one level down.
        nested_home = Path(home, ".hansa")
        if home == _CONTAINER_HOME and (nested_home / "identity").exists() and not Path(home, "identity").exists():
            return nested_home
        return Path(home)

    return _choose_folder(Path.home() / ".hansa", "home")


def get_default_cache() -> Path:
    """Return the folder for files that can be downloaded again."""
    if caches := os.environ.get("XDG_CACHE_HOME"):
        return Path(caches, "hansa")
    return _choose_folder(Path.home() / ".cache" / "hansa", "cache")


def _choose_folder(posix_folder: Path, name: str) -> Path:
    """On Windows, prefer the local application data, which a roaming profile does not copy to a server."""
    if not WINDOWS or posix_folder.exists():
        return posix_folder

    import platformdirs

    return platformdirs.user_data_path("hansa", appauthor=False) / name
