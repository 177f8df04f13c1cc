"""Seeds for the data of generated cases."""

import hashlib


def seed_of(*names):
    """Return a seed for a case's own data, which is the same in every run."""
    return int.from_bytes(hashlib.sha256(repr(names).encode()).digest()[:4])
