"""Signing on behalf of a machine's programs, and lookup of the keys that verify other machines' signatures."""

from __future__ import annotations

from collections.abc import Callable
from typing import final

from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.signed_statements import sign_statement


@final
class Signatures:
    """Signs for one machine's programs, so that workers never hold the private key.

    Args:
        credentials: returns the machine's current credentials.
        get_key: returns another machine's Ed25519 public key in a run, or None if it is unknown.
    """

    def __init__(self, credentials: Callable[[], Credentials], get_key: Callable[[str, str], bytes | None]) -> None:
        self._credentials = credentials
        self._get_key = get_key

    def sign(self, run: str, party: str, label: str, digest: bytes) -> bytes:
        """Sign the SHA-256 digest of data as one of this machine's parties."""
        return sign_statement(self._credentials().sealing, run, party, label, digest)

    def key(self, run: str, machine: str) -> bytes | None:
        """Return the public key of a machine, this one included."""
        credentials = self._credentials()
        if machine == credentials.identity.name:
            return credentials.sealing.public.sign
        return self._get_key(run, machine)
