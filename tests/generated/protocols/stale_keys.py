"""Finds the keys that a protocol reuses across parties, rounds, steps or runs."""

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


def find_stale_keys(run, *, has_secrets=True):
    """Call a function twice, and return the purposes of the keys that are not fresh."""
    with record_keys(b"first") as first:
        run()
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
