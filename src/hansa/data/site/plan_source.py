"""Compares the options of a plan's source with an owner's, to find those that a node has yet to apply."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePath
from typing import Any, Final
from urllib.parse import unquote_plus

from hansa.config import registry
from hansa.config.checkpoints.names import format_pinned, is_pinned, split_digest
from hansa.config.source_options import RECIPES, USES, Use, format_value, get_use, is_explicit_path
from hansa.core.table.spelling import fold
from hansa.data import codebook
from hansa.data.key_names import is_person_name
from hansa.data.raw import Address
from hansa.errors import DataError
from hansa.plan.preparation import OUTCOME_OPTIONS, list_names
from hansa.plan.stated_source import StatedSource, get_loader_name

MAX_IMAGE_SIDE: Final = 1024
"""Every image of a batch is scaled to the plan's size, so only an owner may choose a larger one."""
_HUB_NAME: Final = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_DEFAULTS: Final = {"standardize": "none", "split_by": "random", "categories": "onehot"}
_DEFAULTS_BY_SCHEME: Final[Mapping[str, Mapping[str, Any]]] = {
    "folder": RECIPES["folder"],
    "text": {**RECIPES["text"], "task": "auto", "text": "text", "label": "label", "messages": "messages"},
    "hf": {"y": "label"},
}


def list_differences(stated: StatedSource, options: Mapping[str, Any], own: Address) -> dict[str, Any]:
    """Return those of a plan's ``options`` that neither the owner's source nor the plan's study puts into effect."""
    if stated.code and stated.code != get_loader_name(own.source):
        return {}  # they are arguments of the code that makes the sample

    scheme = own.source.scheme
    own_options = {**_DEFAULTS, **_DEFAULTS_BY_SCHEME.get(scheme, {}), **get_own_options(stated, own)}
    if not own.source.is_table:  # for a table, the learner decides the default
        own_options.setdefault("missing", "error")
    may_be_table = own.source.is_table or scheme not in (*USES, "loader", "site")

    differences = {}
    for option, value in options.items():
        if option in stated.in_study and may_be_table:
            continue

        if get_use(stated.scheme, option, value) is Use.EXCLUDES:
            excluded = [
                name for key in ("drop", "ids", "party", "person") for name in list_names(own_options.get(key, ()))
            ]
            is_in_effect = set(map(fold, list_names(value))) <= set(map(fold, excluded))
        else:
            is_in_effect = is_same(option, value, own_options.get(option))
        if not is_in_effect:
            differences[option] = value
    return differences


def get_own_options(stated: StatedSource, own: Address) -> dict[str, Any]:
    """Return the owner's options, without those that describe a target which the plan replaces."""
    options = own.all_options
    target = stated.target or stated.options.get("target")
    if stated.trains and target and not is_same("target", target, options.get("target")):
        return {option: value for option, value in options.items() if option not in OUTCOME_OPTIONS}
    return options


def is_same(option: str, stated: Any, own: Any) -> bool:
    """Return whether two values of an option mean the same, though one may come from a source string.

    >>> is_same("size", "8", [8, 8]), is_same("mean", "1", 1.0), is_same("tokenizer", "./bert", "/srv/models/bert")
    (True, True, True)
    """
    if option == "codebook" and isinstance(stated, Mapping):
        with suppress(DataError):  # its text would show the owner's file
            return codebook.read(stated) == codebook.read(own or {})
        return False
    if isinstance(stated, Mapping):
        return bool(stated == own)

    if option == "tokenizer":
        stated, _ = split_digest(str(stated))
        own, _ = split_digest(str(own))

    # Each machine has its own copy of a file, and the node cannot read the submitter's.
    if option == "codebook" or (option == "tokenizer" and is_explicit_path(str(own))):
        return PurePath(str(stated)).name == PurePath(str(own)).name
    return _normalize(option, stated) == _normalize(option, own)


def _normalize(option: str, value: Any) -> list[str | float]:
    text = format_value(value)
    if option == "size":
        text = text.replace("x", ",")
    if option in USES["csv"] or text in ("True", "False"):  # the case of a table's columns does not matter
        text = fold(text)

    parts: list[str | float] = []
    for part in list_names(text):
        try:
            parts.append(float(part))
        except ValueError:
            parts.append(part)
    return [*parts, *parts] if option == "size" and len(parts) == 1 else parts


def select_applicable(stated: StatedSource, own: Address) -> dict[str, Any]:
    """Return the plan's options that change how the owner's source is read. A node has refused any other difference."""
    if not stated.trains or stated.code:
        return {}

    uses = USES.get(own.source.scheme, {})
    applicable: dict[str, Any] = {}
    for option, value in list_differences(stated, stated.options, own).items():
        use = uses.get(option, Use.MATCHED)
        if use is Use.EXCLUDES:
            applicable["drop"] = [*applicable.get("drop", ()), *list_names(value)]
        elif use not in (Use.OWNER, Use.MATCHED):
            applicable[option] = value

    # The binding may name the same tokenizer, but only the digest says which files that is.
    if "tokenizer" in uses and is_pinned(str(stated.options.get("tokenizer"))):
        applicable["tokenizer"] = stated.options["tokenizer"]
    return applicable


def explain_unsafe(option: str, value: Any, allowed_code: Collection[str]) -> str:
    """Return why a machine does not take this value from a plan; empty if it does."""
    numbers = [part if isinstance(part, float) else 0.0 for part in _normalize(option, value)]
    if option == "size" and not all(1 <= side <= MAX_IMAGE_SIDE for side in numbers):
        return f"a plan may ask for 1 to {MAX_IMAGE_SIDE} pixels a side"

    # Whether a magnified value overflows would tell the submitter something about a single row.
    if option == "scale" and not all(divisor >= 1 for divisor in numbers):
        return "a plan may only divide by 1 or more"

    # The number of persons is public, so a plan could otherwise count the distinct values of any field.
    if option == "person" and not is_person_name(str(value)):
        return "a plan may name only a field whose name says that it identifies people, such as customer_id"

    if option in ("transform", "test_transform") and not registry.is_listed(str(value), allowed_code):
        return "[policy] allowed_imports does not list it"

    if option == "tokenizer" and is_pinned(str(value)):  # the policy judges it among the plan's checkpoints
        return ""
    if option == "tokenizer" and not _HUB_NAME.fullmatch(str(value)):
        return "a plan cannot name a folder on another machine"
    if option == "tokenizer" and not registry.is_listed(f"{registry.PRETRAINED}{value}", allowed_code):
        return f"[policy] allowed_models does not list {registry.PRETRAINED}{value}"
    return ""


def use_pinned_tokenizer(address: Address, checkpoints: Mapping[str, str]) -> Address:
    """Return a plan's own source with the digest of its tokenizer, so that a simulation reads the files that nodes get."""
    name = str(address.all_options.get("tokenizer")) if address.source.written_scheme == "text" else ""
    if not checkpoints.get(name):
        return address
    return override_options(address, {"tokenizer": format_pinned(name, checkpoints[name])}, ())


def override_options(own: Address, options: Mapping[str, Any], allowed_code: Collection[str]) -> Address:
    """Return the owner's source, which is no table, with some of a plan's options in place of its own.

    Raises:
        DataError: this machine does not take one of the values from a plan.
    """
    for option, value in options.items():
        reason = explain_unsafe(option, value, allowed_code)
        if option == "tokenizer" and not reason and os.path.exists(value):  # transformers would prefer the folder
            reason = "it is also the name of a local folder"
        if reason:
            raise DataError(f"the plan's option {option} cannot apply, because {reason}; set it in the binding")

    entries = own.source.query.split("&")
    kept = [entry for entry in entries if entry and unquote_plus(entry.partition("=")[0]) not in options]
    source = replace(own.source, query="&".join(kept))
    return Address(source, {**own.options, **options})
