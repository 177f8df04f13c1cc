"""The checks of the parties, settings and models that a driver passes to its calls."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, TypeAlias

from hansa.core.params import Params
from hansa.core.protocol import GONE
from hansa.core.tensor import all_finite
from hansa.driver.coordinator import Coordinator
from hansa.driver.local_settings import decode_settings, encode_settings
from hansa.errors import ConfigError, nearest

Settings: TypeAlias = Mapping[str, Any]


def prepare_settings(
    coordinator: Coordinator,
    parties: Sequence[str],
    settings: Settings,
    per_party: Mapping[str, Settings],
    *,
    is_training: bool,
) -> dict[str, bytes]:
    """Check a call's parties and settings, and return the encoded settings of each party that is still in the run."""
    if per_party:
        require_replies(coordinator, "gives single parties their own settings")
    if not parties or len(set(parties)) < len(parties):
        raise ConfigError("a driver's call must name at least one party, and each only once")

    roster = coordinator.me.roster["client"]
    for name in (*parties, *per_party):
        if name not in roster and name not in coordinator.state.parties:
            raise ConfigError(f"the driver names the unknown party {name!r}; {nearest(name, roster)}")

    encoded = {name: encode_settings(settings, per_party.get(name, {})) for name in parties if name in roster}
    for distinct in dict.fromkeys(encoded.values()):
        decode_settings(distinct, coordinator.limits.learner, is_training=is_training)
    return encoded


def list_departed(parties: Sequence[str], present: Collection[str]) -> dict[str, str]:
    """Return the failures of the parties without which the run was resumed."""
    return {name: GONE for name in parties if name not in present}


def require_replies(coordinator: Coordinator, action: str) -> None:
    """Reject what a driver may do only if it sees each reply."""
    if not coordinator.limits.shows_replies:
        raise ConfigError(
            f'the driver {action}, which visibility = "{coordinator.limits.visibility}" does not allow; that needs'
            ' "replies", and a plan without secure aggregation or client-level DP'
        )


def require_finite(model: Params) -> None:
    """Reject a model that the driver's own arithmetic has ruined."""
    if not all_finite(model.flat):
        raise ConfigError("the driver's model holds NaN or infinity")
