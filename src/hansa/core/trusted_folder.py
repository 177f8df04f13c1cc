"""The exchange folder of a script on Windows, which has no directory descriptors.

No node with data runs there, so a script is always the user's own and has the user's rights. Nothing needs protection
from it, and the folder is used through ordinary paths, without limits on its size.
"""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path
from typing import BinaryIO, final

from hansa.core.platforms import WINDOWS, remove_tree, retry_while_in_use, write_atomically
from hansa.core.untrusted_folder import UntrustedFolder


@final
class _TrustedFolder(UntrustedFolder):
    """The operations of an :class:`UntrustedFolder`, without its defences."""

    def has(self, name: str) -> bool:
        return (self.path / name).exists()

    def has_prefix(self, prefix: str) -> bool:
        return any(entry.name.startswith(prefix) for entry in self.path.iterdir())

    def is_empty(self, name: str) -> bool:
        return not any((self.path / name).iterdir())

    def open(self, name: str, max_bytes: float) -> BinaryIO:
        return retry_while_in_use(lambda: (self.path / name).open("rb"))

    def publish(self, name: str, *parts: bytes | memoryview) -> None:
        write_atomically(self.path / name, *parts, private=True)

    def rename(self, name: str, new_name: str) -> None:
        (self.path / name).replace(self.path / new_name)

    def overwrite(self, name: str, *parts: bytes | memoryview) -> None:
        with (self.path / name).open("r+b") as file:
            file.writelines(parts)
            file.truncate()

    def copy_in(self, name: str, source: Path | None) -> None:
        if source is None:
            (self.path / name).mkdir()
        else:
            shutil.copytree(source, self.path / name)

    def copy_out(self, name: str, target: Path, max_bytes: float, *, skips_links: bool = False) -> None:
        shutil.copytree(self.path / name, target, dirs_exist_ok=True)

    def remove(self, name: str) -> None:
        remove_tree(self.path / name)
        with contextlib.suppress(OSError):
            (self.path / name).unlink()

    def delete(self) -> None:
        remove_tree(self.path)


def open_exchange_folder(path: Path) -> UntrustedFolder:
    """Open a folder that is shared with a script, in the way that this system allows."""
    if WINDOWS:
        return _TrustedFolder(path, descriptor=-1)
    return UntrustedFolder(path)
