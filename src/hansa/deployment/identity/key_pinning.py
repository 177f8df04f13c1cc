"""Trust-on-first-use (TOFU) pinning of peers' sealing keys (RFC 7435).

Whoever holds the CA key could certify different keys for a name and then decrypt messages sealed to it. Pinning
detects this: the first keys seen for a name are stored, and any others are rejected until a user removes the pin.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, final

import msgspec

from hansa.deployment.identity.files import read_private, write_private
from hansa.deployment.identity.keys import SealingPublic
from hansa.deployment.identity.names import HUB, party_name
from hansa.errors import IdentityError, StoreError

_MAX_PINS: Final = 1 << 24


@final
class Pins:
    """A store of pinned keys: one JSON file that maps each name to 128 hex digits. For one process at a time.

    Args:
        path: the file; if it does not exist, no keys are pinned yet.

    Raises:
        StoreError: the file is corrupt. It is never treated as empty.
    """

    __slots__ = ("_path", "_pins")

    def __init__(self, path: Path) -> None:
        self._path = path
        self._pins: dict[str, SealingPublic] = _read(path) if os.path.lexists(path) else {}

    def pin(self, name: str, sealing: SealingPublic) -> None:
        """Durably pin ``sealing`` for ``name``, or check it against the existing pin.

        Raises:
            IdentityError: different keys are pinned for this name.
            StoreError: the write failed, and nothing was pinned.
        """
        if name != HUB:
            party_name(name)

        pinned = self._pins.get(name)
        if pinned is None:
            self._write({**self._pins, name: sealing})
        elif not pinned.same_as(sealing):
            raise IdentityError(
                f"pinned key mismatch: '{name}' presents the sealing keys {sealing.fingerprint}, but "
                f"{pinned.fingerprint} is pinned; nothing was sent. Verify the fingerprint with its owner out of "
                f"band; if the keys were replaced, remove '{name}' from {self._path} and restart"
            )

    def get(self, name: str) -> SealingPublic | None:
        """Return the keys that are pinned for ``name``."""
        return self._pins.get(name)

    def _write(self, pins: dict[str, SealingPublic]) -> None:
        hex_keys = {name: sealing.raw.hex() for name, sealing in sorted(pins.items())}
        write_private(self._path, msgspec.json.format(msgspec.json.encode(hex_keys)) + b"\n", replace=True)
        self._pins = pins


def _read(path: Path) -> dict[str, SealingPublic]:
    data = read_private(path, _MAX_PINS)
    try:
        hex_keys = msgspec.json.decode(data, type=dict[str, str])
        pins = {_validate_name(name): SealingPublic.from_raw(bytes.fromhex(text)) for name, text in hex_keys.items()}
    except (msgspec.DecodeError, ValueError, IdentityError) as error:
        remedy = "correct the file if you have edited it, or else restore it from its backup"
        raise StoreError(f"the pins in {path} are damaged ({error}); {remedy}") from None

    return pins


def _validate_name(name: str) -> str:
    return name if name == HUB else party_name(name)
