"""Writes signatures as lists of texts, such as ``["plan", "*", "seed=0"]``, and compares two of them."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

OPAQUE_DEFAULT: Final = "..."
"""Stands for a default that is no plain value, and is therefore not compared."""


def is_plain(value: object) -> bool:
    """Return whether a default has the same ``repr`` in every environment."""
    if isinstance(value, tuple):
        return all(map(is_plain, value))
    if isinstance(value, str) and value == sys.executable:
        return False
    return value is None or type(value) in (bool, int, float, str, bytes)


def describe_signature(signature: inspect.Signature, is_bound: bool) -> list[str]:
    """Return the parameters as they are written, without types. ``is_bound`` leaves out the first one, ``self``."""
    parameters = list(signature.parameters.values())
    if is_bound:
        parameters = parameters[1:]

    texts: list[str] = []
    for parameter in parameters:
        if parameter.kind is parameter.KEYWORD_ONLY and not any(text.startswith("*") for text in texts):
            texts.append("*")
        texts.append(_describe_parameter(parameter))

    n_positional_only = sum(parameter.kind is parameter.POSITIONAL_ONLY for parameter in parameters)
    if n_positional_only:
        texts.insert(n_positional_only, "/")
    return texts


def _describe_parameter(parameter: inspect.Parameter) -> str:
    if parameter.kind is parameter.VAR_POSITIONAL:
        return f"*{parameter.name}"
    if parameter.kind is parameter.VAR_KEYWORD:
        return f"**{parameter.name}"
    if parameter.default is parameter.empty:
        return parameter.name
    default = repr(parameter.default) if is_plain(parameter.default) else OPAQUE_DEFAULT
    return f"{parameter.name}={default}"


@dataclass(frozen=True)
class _Parameters:
    """A parsed signature.

    Args:
        positional: the names that can be given by position, in order.
        positional_only: those among them that cannot be given by name.
        defaults: the default of every parameter, or None if it has none. ``*args`` and ``**kwargs`` keep their stars.
    """

    positional: list[str]
    positional_only: list[str]
    defaults: dict[str, str | None]

    @staticmethod
    def parse(texts: Sequence[str]) -> _Parameters:
        positional = []
        positional_only = []
        defaults = {}
        is_after_star = False
        for text in texts:
            name, equals, default = text.partition("=")
            if name.startswith("*"):
                is_after_star = True
            if name == "/":
                positional_only = list(positional)
            elif name != "*":
                defaults[name] = default if equals else None
                if not is_after_star:
                    positional.append(name)
        return _Parameters(positional, positional_only, defaults)

    def get_position(self, name: str) -> int | None:
        return self.positional.index(name) if name in self.positional else None

    def get_name_at(self, position: int | None) -> str | None:
        if position is None or position >= len(self.positional):
            return None
        return self.positional[position]

    def has_variadic(self, stars: int) -> bool:
        """Return whether there is a ``*args`` (one star) or a ``**kwargs`` (two)."""
        return any(name.count("*") == stars for name in self.defaults)


def compare_calls(old: Sequence[str] | None, new: Sequence[str] | None, function: Any, is_bound: bool) -> list[str]:
    """Return why a call that fitted ``old`` does not fit ``new``, or means something else there.

    One ``inspect.Signature`` cannot give a position two names. So an adapter in ``hansa._compat`` that also accepts an
    older call declares that in the ``former_signatures`` of ``function``, and tests/compat makes such calls.
    """
    if old is None:
        return []
    for former in getattr(function, "former_signatures", ()):
        if not list(_find_breaks(old, describe_signature(former, is_bound))):
            return []
    if new is None:
        return []
    return list(_find_breaks(old, new))


def _find_breaks(old_texts: Sequence[str], new_texts: Sequence[str]) -> Iterator[str]:
    old = _Parameters.parse(old_texts)
    new = _Parameters.parse(new_texts)

    for name in old.defaults:
        change = _describe_change(name, old, new)
        if change:
            yield f"({name}): {change}"

    for name, default in new.defaults.items():
        if name in old.defaults or default is not None or name.startswith("*"):
            continue
        # A parameter that takes the position of a lost one was reported with that one.
        predecessor = old.get_name_at(new.get_position(name))
        if predecessor is None or predecessor in new.defaults:
            yield f"({name}): new, and must be given"


def _describe_change(name: str, old: _Parameters, new: _Parameters) -> str:
    """Return how the parameter ``name`` of the old signature has broken; empty if it has not."""
    if name.startswith("*"):
        return "" if new.has_variadic(name.count("*")) else "gone"

    old_position = old.get_position(name)
    successor = new.get_name_at(old_position)
    new_name = name
    if name in old.positional_only and successor is not None:
        new_name = successor  # no caller could use its name

    if new_name not in new.defaults:
        if old_position is None and new.has_variadic(2):
            return ""
        if successor is not None and successor not in old.defaults:
            return f"gone; {successor} has its place"
        return "gone"

    if old_position is not None:
        new_position = new.get_position(new_name)
        if new_position is None:
            return "must now be given by name"
        if new_position != old_position:
            return f"moved from place {old_position + 1} to {new_position + 1}"

    old_default = old.defaults[name]
    new_default = new.defaults[new_name]
    if old_default is not None and new_default is None:
        return "lost its default"
    if old_default not in (None, OPAQUE_DEFAULT, new_default):
        return f"the default was {old_default} and is {new_default}"
    return ""
