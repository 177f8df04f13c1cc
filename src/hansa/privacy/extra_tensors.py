"""What a privacy statement says about an algorithm's extra tensors."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from hansa.config import schema
from hansa.core.extra_tensors import Extra, Payload
from hansa.core.protocol import Role

_REDUCTIONS: Final = {
    "sum": "summed",
    "mean": "averaged with equal weights",
    "weighted_mean": "averaged by the parties' numbers of examples",
}


def find_payload(roles: Mapping[str, Role]) -> Payload | None:
    """Return what the clients among ``roles`` contribute, or None if that includes no extra tensors."""
    return next((role.payload for role in roles.values() if role.payload is not None), None)


def describe_message(discloses: str, payload: Payload) -> str:
    """Return the text ``discloses`` of a message class, with the names and meanings of the tensors that it carries.

    >>> payload = Payload({"counts": Extra((10,), "the size of each class")}, has_model=False)
    >>> describe_message("one party's model update and extra tensors, and its metrics", payload)
    "one party's 'counts' (the size of each class), and its metrics"
    """
    contents = [f"{name!r} ({extra.meaning})" for name, extra in payload.extras.items()]
    if payload.has_model:
        contents.insert(0, "model update")
    else:
        discloses = discloses.replace("the current model", "the initial model")
        discloses = discloses.replace("the compressed change in the global model", "a hash of the initial model")

    return discloses.replace("model update and extra tensors", " and ".join(contents))


def describe_extras(payload: Payload, is_secure: bool) -> list[tuple[str, str]]:
    """Return an entry of ``Statement.protections`` for each extra."""
    return [(f"extra tensor {name}", _describe_extra(name, extra, is_secure)) for name, extra in payload.extras.items()]


def _describe_extra(name: str, extra: Extra, is_secure: bool) -> str:
    """Describe one extra in a single sentence, because a node's review shows only the first of each entry."""
    steps = ["not clipped" if extra.clip is None else f"clipped to L2 norm {extra.clip:g}"]
    if extra.codec is not None:
        steps.append(f"compressed by {schema.display_name(type(extra.codec))}")
    steps.append(_REDUCTIONS[extra.reduce])

    if not is_secure:
        view = "the server sees each party's value"
    elif extra.is_weighted:
        view = "the server learns only the result and the total number of examples"
    else:
        view = "the server learns only the result"

    meaning = extra.meaning.replace(". ", "; ")
    return f"each party sends the extra tensor {name!r} ({meaning}), which is {', then '.join(steps)}; {view}"
