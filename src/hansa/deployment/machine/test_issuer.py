"""A mock attestation program for hubs without TEE hardware. It claims any measurement and proves nothing.

**Experimental**: supported for compatibility, but not under further development.

In ``hub.toml``::

    [attestation]
    program = ["python", "-m", "hansa.deployment.machine.test_issuer", "KEY", "MEASUREMENT"]

``KEY`` is a key file, created if missing, and ``MEASUREMENT`` is 96 hex digits. Run without the 64 bytes of report data
that a hub appends, the program prints the public key to use as ``issuer`` in a node's policy.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.crypto.attestation.test_issuer import make_test_evidence
from hansa.deployment.identity.files import read_private, write_private
from hansa.deployment.wire.api import Evidence


def answer(arguments: Sequence[str]) -> str:
    """Return what the program prints for its arguments: the public key, or evidence as JSON."""
    file, measurement, *data = arguments
    if not Path(file).exists():
        write_private(Path(file), Ed25519PrivateKey.generate().private_bytes_raw())

    key = Ed25519PrivateKey.from_private_bytes(read_private(Path(file)))
    if not data:
        return key.public_key().public_bytes_raw().hex()

    report = make_test_evidence(key, bytes.fromhex(measurement), bytes.fromhex(data[0]))
    return msgspec.json.encode(Evidence("test-issuer", report)).decode()


if __name__ == "__main__":
    sys.stdout.write(answer(sys.argv[1:]) + "\n")
