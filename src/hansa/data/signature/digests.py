"""Digests of a dataset's names and encodings, which parties compare without disclosing them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from hashlib import sha256
from typing import Final

_MAX_CODES: Final = 1 << 10
"""The number of per-column digests that a data shape may hold. A wider table has a single digest over all columns."""


def digest_names(features: Sequence[str], classes: Sequence[str]) -> str:
    """Return the digest with which parties check that their feature and class names match."""
    return sha256(json.dumps([list(features), list(classes)]).encode()).hexdigest()


def digest_codes(codes: Sequence[str]) -> tuple[str, ...]:
    """Return the digests with which parties check that each column has the same categories and scale."""
    digests = tuple(sha256(code.encode()).hexdigest()[:16] for code in codes)
    if len(digests) <= _MAX_CODES:
        return digests
    return (sha256("".join(digests).encode()).hexdigest()[:16],)


def digest_encoding(names: str, codes: Sequence[str], standardize: str) -> str:
    """Return one digest of :func:`digest_names`, :func:`digest_codes` and whether the features are standardized.

    A machine that has only the parties' digests can compute it, and thus check a signature against their data.
    """
    return sha256(json.dumps([names, list(codes), standardize != "none"]).encode()).hexdigest()[:32]
