"""Time :mod:`bench.protection.secure_aggregation` with Flower's SecAgg+, in its own environment; print one JSON object.

One client's two stages run in Flower's own functions. The server's last stage is its workflow's loop, without messages.

    python bench/peers/flower_sum_run.py PARTIES DROPOUTS THRESHOLD LENGTH
"""

from __future__ import annotations

import json
import os
import sys
from importlib import import_module
from time import process_time
from typing import Any

os.environ.update(FLWR_TELEMETRY_ENABLED="0", OMP_NUM_THREADS="1")

import flwr
import numpy as np
from flwr.common import ndarrays_to_parameters
from flwr.common.secure_aggregation.crypto.shamir import combine_shares, create_shares
from flwr.common.secure_aggregation.crypto.symmetric_encryption import encrypt, generate_shared_key
from flwr.common.secure_aggregation.ndarrays_arithmetic import (
    get_parameters_shape,
    parameters_mod,
    parameters_subtraction,
)
from flwr.common.secure_aggregation.secaggplus_constants import Key
from flwr.common.secure_aggregation.secaggplus_utils import pseudo_rand_gen, share_keys_plaintext_concat
from flwr.supercore.primitives.asymmetric import bytes_to_private_key, bytes_to_public_key

# The package has a function of the module's name.
client = import_module("flwr.client.mod.secure_aggregation.secaggplus_mod")
MODULUS = 2**32


def main(parties: int, dropouts: int, threshold: int, length: int) -> None:
    settings = {
        Key.SAMPLE_NUMBER: parties,
        Key.SHARE_NUMBER: parties,
        Key.THRESHOLD: threshold,
        Key.CLIPPING_RANGE: 8.0,
        Key.TARGET_RANGE: 2**22,
        Key.MOD_RANGE: MODULUS,
        Key.MAX_WEIGHT: 1000.0,
    }
    states = [client.SecAggPlusState(nid=number) for number in range(parties)]
    for state in states:
        client._setup(state, settings)
    local = states[0]
    others = states[1:]
    vector = np.random.default_rng(0).uniform(-1, 1, length).astype(np.float32)

    start = process_time()
    client._share_keys(local, {str(state.nid): (state.pk1, state.pk2) for state in states})
    shared = process_time() - start
    # The client's own shares stand in for the others', which take as long to decrypt.
    seed = local.rd_seed_share_dict[0]
    key = local.sk1_share_dict[0]
    sealed = [
        encrypt(
            generate_shared_key(bytes_to_private_key(state.sk2), bytes_to_public_key(local.pk2)),
            share_keys_plaintext_concat(state.nid, 0, seed, key),
        )
        for state in others
    ]
    received = {Key.CIPHERTEXT_LIST: sealed, Key.SOURCE_LIST: [state.nid for state in others]}
    start = process_time()
    sent = client._collect_masked_vectors(local, received, 10, ndarrays_to_parameters([vector]))
    party = shared + process_time() - start

    survivors = parties - dropouts
    seeds = [create_shares(os.urandom(32), threshold, parties)[:survivors]] * survivors
    keys = [create_shares(state.sk1, threshold, parties)[:survivors] for state in states[:dropouts]]
    total = [np.zeros(1, np.int64), np.zeros(length, np.int64)]
    start = process_time()
    unmask(total, seeds, keys, [state.pk1 for state in states[dropouts:]])
    aggregator = process_time() - start
    size = sum(map(len, sent[Key.MASKED_PARAMETERS]))
    print(json.dumps({"version": flwr.__version__, "party": party, "collector": aggregator, "bytes": size}))


def unmask(total: Any, seeds: Any, keys: Any, neighbours: Any) -> Any:
    """Remove the masks from ``total``, as the workflow's ``unmask_stage`` does."""
    for shares in seeds:
        mask = pseudo_rand_gen(combine_shares(shares), MODULUS, get_parameters_shape(total))
        total = parameters_subtraction(total, mask)

    for shares in keys:
        secret = combine_shares(shares)
        for public in neighbours:
            common = generate_shared_key(bytes_to_private_key(secret), bytes_to_public_key(public))
            total = parameters_subtraction(total, pseudo_rand_gen(common, MODULUS, get_parameters_shape(total)))

    return parameters_mod(total, MODULUS)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
