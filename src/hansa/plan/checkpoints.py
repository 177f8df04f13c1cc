"""The ``[checkpoints]`` table of a plan, and the settings that load one of its entries."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any, Final

from hansa.config.bundles.format import DIGEST
from hansa.config.checkpoints.names import format_pinned, split_digest
from hansa.config.registry import PRETRAINED
from hansa.config.source_strings import Source

MAX_CHECKPOINTS: Final = 16
_MAX_NAME_CHARS: Final = 300


def check_checkpoints(checkpoints: object) -> list[str]:
    """Return the errors in a plan's ``checkpoints``."""
    if not isinstance(checkpoints, Mapping) or len(checkpoints) > MAX_CHECKPOINTS:
        return [
            f'[checkpoints] must be a table of at most {MAX_CHECKPOINTS} models, such as "microsoft/resnet-50" = ""'
        ]

    errors = []
    for name, digest in checkpoints.items():
        is_text = isinstance(name, str) and name.isprintable() and 0 < len(name) <= _MAX_NAME_CHARS
        if not is_text or split_digest(name) != (name, ""):
            errors.append(f"[checkpoints] {str(name)[:80]!r} must be a model's name or folder, without hf: or a digest")
        elif digest != "" and not DIGEST.fullmatch(str(digest)):
            errors.append(f'[checkpoints] {name}: write sha256: and 64 hexadecimal digits, or "" to have it pinned')
    return errors


def add_implied(parts: Mapping[str, Any]) -> dict[str, str]:
    """Return a plan's checkpoints with its learner's base and its source's tokenizer, given its fields or its tables."""
    references = list(_list_bases(parts.get("learner")))

    data = _get_settings(parts.get("data"))
    source = Source.parse(str(data.get("source")))
    if source.written_scheme == "text":
        tokenizer = {**source.options, **data.get("options", {})}.get("tokenizer")
        if tokenizer and isinstance(tokenizer, str):
            references.append(tokenizer)

    return {**dict(map(split_digest, references)), **parts.get("checkpoints", {})}


def bind_digests(component: Any, checkpoints: Mapping[str, str]) -> Any:
    """Return a learner whose pretrained base carries its digest from ``checkpoints``; the same object if it does."""
    if not is_dataclass(component) or isinstance(component, type):
        return component

    changes = {}
    for setting, value in _get_settings(component).items():
        if _is_base(setting, value):
            name, digest = split_digest(value)
            listed = checkpoints.get(name, digest)
            if listed != digest:
                changes[setting] = format_pinned(name, listed) if listed else PRETRAINED + name
        elif (bound := bind_digests(value, checkpoints)) is not value:
            changes[setting] = bound

    return replace(component, **changes) if changes else component


def _list_bases(component: Any) -> Iterator[str]:
    for setting, value in _get_settings(component).items():
        if _is_base(setting, value):
            yield value
        else:
            yield from _list_bases(value)


def _is_base(setting: str, value: Any) -> bool:
    return setting == "base" and isinstance(value, str) and value.startswith(PRETRAINED)


def _get_settings(component: Any) -> Mapping[str, Any]:
    """Return the settings of a table or a built-in component. Other code would not understand a digest in a name."""
    if is_dataclass(component) and type(component).__module__.startswith("hansa."):
        return {field.name: getattr(component, field.name) for field in fields(component) if field.init}
    return component if isinstance(component, Mapping) else {}
