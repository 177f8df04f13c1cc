"""Records every secret that a party draws, and every key that is expanded into a mask, coins or noise."""

import contextlib
import sys
from collections import Counter
from hashlib import blake2b, sha256
from typing import NamedTuple

import pytest

from hansa.crypto.mpc import shamir
from hansa.crypto.primitives import key_agreement, prg
from hansa.deployment.worker.party import DeployedParty
from hansa.simulation.engine import signing
from hansa.simulation.engine.runtime import Runtime

NOT_THE_PROTOCOL = ("hansa.simulation.", "hansa.deployment.", "hansa.testing.", "hansa.crypto.primitives.")


class Use(NamedTuple):
    """A key with its purpose, which is a secret's label or the function that expands it, and all calling lines."""

    key: bytes
    purpose: str
    callers: tuple


def find_callers():
    """Return the functions and lines of the protocol's code that is running, innermost first."""
    callers = []
    frame = sys._getframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        function = frame.f_code.co_name
        if module.startswith("hansa.") and not module.startswith(NOT_THE_PROTOCOL) and function.isidentifier():
            callers.append((f"{module.rpartition('.')[2]}.{function}", frame.f_lineno))
        frame = frame.f_back
    return tuple(callers)


@contextlib.contextmanager
def record_keys(entropy):
    """Yield a counter of the uses of keys.

    A simulation derives its secrets from the plan's seed. There, ``entropy`` stands for the operating system: it changes
    every secret, and nothing that is public.
    """
    uses = Counter()
    expand = prg._aes_ctr
    load_private_key = key_agreement.X25519PrivateKey.from_private_bytes
    derive_secret = Runtime.derive_secret
    sign = signing.sign
    draw_at_node = DeployedParty.secret

    def record(key, label=""):
        callers = find_callers()
        if callers:
            uses[Use(bytes(key), label or callers[0][0], callers)] += 1
        return key

    def draw_simulated(runtime, name, number, label, indices):
        secret = derive_secret(runtime, name, number, label, indices)
        return record(sha256(entropy + secret).digest(), label)

    def draw_deployed(party, label, *indices):
        return record(draw_at_node(party, label, *indices), label)

    def sign_simulated(key, name, label, data):
        # Noise on labels must outlast a restart, so its key is a signature that never leaves the party.
        return sign(key, name, label, data + entropy if label == "exchanged labels" else data)

    def derive_coefficient(power, *, key):
        coefficient = blake2b(power, key=key)
        record(coefficient.digest())
        return coefficient

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(prg, "_aes_ctr", lambda key: expand(record(key)))
        patch.setattr(key_agreement.X25519PrivateKey, "from_private_bytes", lambda key: load_private_key(record(key)))
        patch.setattr(shamir, "blake2b", derive_coefficient)
        patch.setattr(Runtime, "derive_secret", draw_simulated)
        patch.setattr(signing, "sign", sign_simulated)
        patch.setattr(DeployedParty, "secret", draw_deployed)
        yield uses
