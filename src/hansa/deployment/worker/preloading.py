"""The work that a fork server does once, so that its workers need not do it for each run.

It uses only Hansa's own code and constants. Whatever is missing here costs a worker time, and changes no result.
"""

from __future__ import annotations

import contextlib
import importlib
import pkgutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from hansa.config import registry
from hansa.core.message import Message
from hansa.core.threads import limit_threads
from hansa.data.site.request import DataRequest
from hansa.deployment.process.malloc_tuning import release
from hansa.deployment.worker.data.binding import REQUEST
from hansa.deployment.worker.data.loading import load_serialized
from hansa.errors import HansaError

_MODULES: Final = (
    "hansa.crypto.secagg.pairwise_masks",
    # Their libraries import these on first use.
    "numpy.ma",
    "numpy.random",
    "encodings.ascii",
    "encodings.utf_8_sig",
    "cryptography.hazmat.backends.openssl",
)
_SAMPLE_TABLE: Final = "x,group\n1.5,a\n2,b\n,a\n"


def preload() -> None:
    """Import the modules that every run needs, and fill its caches."""
    for module in _MODULES:
        importlib.import_module(module)

    registry.names("protocols")  # reads the entry points of all installed packages
    _read_sample_table()
    _load_ciphers()
    _finish_imports()


def preload_paths(paths: Sequence[str]) -> None:
    """Import what :func:`~hansa.deployment.worker.preload_choice.list_preloads` has chosen."""
    for path in paths:
        with contextlib.suppress(Exception):  # a worker that needs it fails in the same way, and tells its run
            pkgutil.resolve_name(path)

    _finish_imports()


def _finish_imports() -> None:
    """Fill the caches that an import outdates."""
    _prepare_decoders()

    # The search for numerical libraries is cached until the next import, so it comes last.
    with limit_threads(1):
        release()


def _read_sample_table() -> None:
    """Read a table as a query does, which compiles the readers' regular expressions."""
    with contextlib.suppress(OSError), tempfile.TemporaryDirectory(prefix="hansa-") as folder:
        path = Path(folder, "sample.csv")
        path.write_text(_SAMPLE_TABLE, encoding="ascii")

        # The temporary folder's name may be one that a source cannot have.
        with contextlib.suppress(HansaError):
            table = load_serialized({"source": f"csv:{path}", REQUEST: DataRequest(form="table")}, many=True).table
            assert table is not None
            for column in ("x", "group"):
                table[column]


def _prepare_decoders() -> None:
    """Have msgspec resolve the annotations of every message class, which it then keeps with the class."""
    kinds: list[Any] = [Message]
    while kinds:
        kind = kinds.pop()
        kinds += kind.__subclasses__()
        with contextlib.suppress(TypeError, NameError):  # a class that is never decoded need not allow it
            msgspec.msgpack.Decoder(kind)


def _load_ciphers() -> None:
    """Have OpenSSL load its algorithms. The keys are constants, so nothing here draws a random number."""
    key = bytes(range(32))
    AESGCM(key).encrypt(bytes(12), b"", None)

    signing_key = Ed25519PrivateKey.from_private_bytes(key)
    signing_key.public_key().verify(signing_key.sign(b""), b"")

    agreement_key = X25519PrivateKey.from_private_bytes(key)
    agreement_key.exchange(agreement_key.public_key())
