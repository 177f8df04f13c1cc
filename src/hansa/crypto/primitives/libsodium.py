"""Imports ``rbcl``, the binding of libsodium, without executing a file in the temporary folder.

``rbcl`` installs no shared library. Its private module ``_sodium`` holds one as a hexadecimal string, and loads it from a
temporary file, which fails where ``/tmp`` is mounted ``noexec``. On Linux, this module loads the library in its place.
"""

from __future__ import annotations

import ctypes
import importlib.util
import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Final

_LOADER: Final = "rbcl._sodium"
_SYSTEM_LIBRARIES: Final = ("libsodium.so.26", "libsodium.so.23")
_MFD_CLOEXEC: Final = 1


def _create_memory_file() -> int:
    """Return the descriptor of a new file in memory. Portable builds of Python, such as uv's, lack ``os.memfd_create``.

    Raises:
        OSError: the system does not allow it.
    """
    create = getattr(ctypes.CDLL(None), "memfd_create", None)
    descriptor: int = -1 if create is None else create(b"libsodium", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError("no file can be created in memory")
    return descriptor


def _load_embedded_library() -> ctypes.CDLL | None:
    """Load the library that is installed within ``rbcl``, through a file in memory. Return None if that is impossible."""
    package = importlib.util.find_spec("rbcl")
    if package is None or package.origin is None:
        return None

    with suppress(OSError):
        source = Path(package.origin).with_name("_sodium.py").read_text(encoding="utf-8")
        if embedded := re.search(r"fromhex\('([0-9a-f]+)'\)", source):
            # The dynamic linker identifies a library by its path, so the descriptor must never be reused.
            path = Path(f"/proc/self/fd/{_create_memory_file()}")
            path.write_bytes(bytes.fromhex(embedded[1]))
            return ctypes.CDLL(str(path))

    return None


def _load_system_library() -> ctypes.CDLL | None:
    """Load the operating system's library, if it has ristretto255. A security policy may allow no other."""
    for name in _SYSTEM_LIBRARIES:
        with suppress(OSError):
            candidate = ctypes.CDLL(name)
            if hasattr(candidate, "crypto_scalarmult_ristretto255"):
                return candidate

    return None


def import_rbcl() -> tuple[Any, Any]:
    """Return the module ``rbcl``, and the library that it calls. That is None if its private names have changed."""
    if sys.platform == "linux" and _LOADER not in sys.modules:
        library = _load_embedded_library() or _load_system_library()
        if library is not None:
            substitute = ModuleType(_LOADER)
            vars(substitute)["_sodium"] = library
            sys.modules[_LOADER] = substitute

    import rbcl

    # If rbcl's own loader ran, it has left its temporary file behind. Only Windows needs that after loading.
    loader: Any = sys.modules.get(_LOADER)
    with suppress(OSError, AttributeError):
        os.unlink(loader.lib_path)

    return rbcl, getattr(loader, "_sodium", None)
