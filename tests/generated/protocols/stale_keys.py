"""Finds the keys that a protocol reuses across parties, rounds, steps or runs."""

from contextlib import contextmanager
from unittest.mock import patch

from hansa.aggregation.secure.secure_sum_base import SecureSumBase
from hansa.core.update import Bounded
from tests.generated.protocols.key_recorder import record_keys

PAIRWISE = {
    "session._mask",
    "pairwise_masks.mask",
    "pairwise_masks.mask_pairwise",
    "verifiable.mask_input",
    "masked_scores.mask_scores",
}
"""One party adds such a mask, and another subtracts it."""
REUSABLE = {
    "key": "a private key of homomorphic encryption serves a whole run; the coins of each ciphertext are checked",
    "choices": "the guest derives a subkey for each host, which is checked",
    "rlwe._multiply_by_key": "all clients expand the round's public polynomial",
    "two_server._derive_mask_key": "the second server agrees with each client by one private key",
}


@contextmanager
def record_public_seeds():
    """Yield the seeds with which the default secure sum rounds. They hide nothing, and repeat by design."""
    seeds = set()

    fit_range = SecureSumBase._fit_range

    def fit_and_record(stage, value, context):
        fitted = fit_range(stage, value, context)
        if isinstance(fitted, Bounded) and fitted.rounding_seed:
            seeds.add(fitted.rounding_seed)
        return fitted

    with patch.object(SecureSumBase, "_fit_range", fit_and_record):
        yield seeds


def find_stale_keys(run, *, has_secrets=True):
    """Call a function twice, and return the purposes of the secret keys that are not fresh."""
    with record_keys(b"first") as uses, record_public_seeds() as public_seeds:
        run()
    first = {use: count for use, count in uses.items() if use.key not in public_seeds}
    if not first:
        assert not has_secrets, "no key was recorded"
        return set()

    with record_keys(b"second") as second:
        run()

    second_keys = {use.key for use in second}
    stale = {f"{use.purpose}, across runs" for use in first if use.key in second_keys}
    for use, count in first.items():
        holders = 2 if use.purpose in PAIRWISE else 1
        if count > holders and use.purpose not in REUSABLE:
            stale.add(f"{use.purpose}, within a run")
    return stale
