"""The keys of a party's randomness."""

from __future__ import annotations

from hansa.core.examples import require_independent_rows
from hansa.core.learner import Learner, uses_dp_sgd
from hansa.core.party.interface import (
    Party,
)
from hansa.core.rng import Key


def public_rng(seed: int, party: str, label: str, *indices: int) -> Key:
    """Derive a party's :meth:`Party.rng` key, as anyone who knows the plan's ``seed`` can."""
    return Key.root(seed).child(f"{party}/{label}", *indices)


def fit_key(me: Party, learner: Learner, round: int) -> Key:
    """Return the key for this party's local training in a round.

    It is public, so that other parties can reproduce the training. Under DP-SGD it is secret, because anyone who holds
    it can recompute the noise and subtract it.

    Raises:
        ConfigError: DP-SGD is enabled, but preprocessing made each example's features depend on other examples.
    """
    if not uses_dp_sgd(learner):
        return me.rng("fit", round)
    require_independent_rows(me.data.mixed_by)
    return Key.of_secret(me.secret("fit", round))
