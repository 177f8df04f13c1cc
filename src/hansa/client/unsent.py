"""The frozen weights, constants and counters that complete a received model, for a script that has not shown its own."""

from __future__ import annotations

import sys
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from hansa.client.description import Description
from hansa.client.frozen import compute_sketch, is_same_sketch
from hansa.client.generators import call_seeded
from hansa.client.initial import import_factory
from hansa.client.models.views import make_view
from hansa.client.tensors import to_array

LOCAL_TENSORS: Final = "local-tensors.safetensors"
"""The file in the state folder with the tensors that change at a party, but are not exchanged."""


def read_local_tensors(state: Path) -> dict[str, Any]:
    """Return the local tensors that the party's last update committed."""
    from safetensors.numpy import load_file

    path = state / LOCAL_TENSORS
    return load_file(str(path)) if path.exists() else {}


def supply_unsent(encoded: bytes, initial: str, state: Path) -> dict[str, Any]:
    """Return the values of the tensors that are not exchanged, as far as they are known.

    Args:
        encoded: the model's description, which holds the small tensors.
        initial: the import path of the plan's ``initial``, which builds the large ones; empty if it has none.
        state: the state folder, which holds those that the party has changed.
    """
    unsent = Description.decode(encoded).unsent
    tensors = {name: entry.read() for name, entry in unsent.items() if entry.values is not None}
    if len(tensors) < len(unsent):
        tensors |= _build_large_tensors(encoded, initial)

    for name, array in read_local_tensors(state).items():
        if name in unsent:
            tensors[name] = array.item() if unsent[name].is_number else array
    return tensors


@lru_cache(maxsize=1)
def _build_large_tensors(encoded: bytes, initial: str) -> dict[str, Any]:
    """Build the initial model as the server did, and return the tensors whose values the description lacks."""
    description = Description.decode(encoded)
    wanted = {name: entry for name, entry in description.unsent.items() if entry.values is None}

    built = {}
    reason = 'the plan has no initial = "module:name" that builds the same values here'
    if initial and description.seed is not None:
        try:
            built = make_view(call_seeded(import_factory(initial), description.seed)).get_all()
        except Exception as error:  # the factory may need the server's files, and the script may have the values itself
            reason = f"{initial} cannot be built here ({error!r})"

    tensors = {}
    for name, entry in wanted.items():
        if name in built and (entry.sketch is None or is_same_sketch(entry.sketch, compute_sketch(built[name]))):
            tensors[name] = to_array(built[name])[0]

    missing = [name for name in wanted if name not in tensors]
    if missing:
        sys.stderr.write(
            f"hansa.client: the received model lacks large frozen tensors such as {missing[0]!r}, because {reason}."
            " Load it with strict=False, or loop over rounds(model)\n"
        )
    return tensors
