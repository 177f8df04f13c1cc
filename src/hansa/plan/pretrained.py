"""Rewrites the learner ``pretrained``, on a checkpoint and a source of images or texts, as a plan with ``[embeddings]``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from hansa.config.source_options import RECIPES
from hansa.config.source_strings import Source, find_scheme
from hansa.core.capabilities import get_learner_facts
from hansa.errors import PlanError
from hansa.plan.data_spec import DataSpec

_PROCESSOR_OPTIONS: Final = (*RECIPES["folder"], *RECIPES["text"], "augment")


def expand_pretrained(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that change, for the arguments of :class:`~hansa.plan.Plan`; nothing for any other plan.

    Raises:
        PlanError: a setting would have no effect.
    """
    data = fields.get("data")
    if not isinstance(data, DataSpec) or fields.get("embeddings") or isinstance(fields.get("learner"), type | None):
        return {}

    source = data.parsed_source
    if source.scheme not in ("folder", "text", "images"):
        return {}

    base = get_learner_facts(fields["learner"]).frozen_base
    if base is None or not base.checkpoint:
        return {}

    options: dict[str, Any] = {**source.options, **data.options}
    if f"hf:{options.get('tokenizer')}" == base.checkpoint:
        del options["tokenizer"]

    stated = set(options).union(*data.sites.values())
    errors = [
        f"[data] the processor of {base.checkpoint!r} prepares each example, once; remove the option {option}"
        for option in _PROCESSOR_OPTIONS
        if option in stated
    ]
    if base.device not in ("cpu", "auto"):
        errors.append("[learner] a site embeds image files and texts on its GPU if it has one; remove device")
    if errors:
        raise PlanError(errors)

    if source.scheme == "text":
        column = options.pop("text", "text")
        target = options.pop("label", "label")
        scheme = _choose_table_scheme(options.pop("format", ""), source.location, data)
    else:
        column = "path"
        target = "label"
        scheme = "images"

    return {
        "learner": base.head,
        "embeddings": {column: base.checkpoint},
        "target": fields.get("target") or ("" if fields.get("targets") else target),
        "features": fields.get("features") or [column],
        "data": replace(data, source=str(Source(scheme, source.location)), options=options),
    }


def _choose_table_scheme(stated_format: str, location: str, data: DataSpec) -> str:
    """Return the scheme that reads the files of a ``text:`` source as tables."""
    paths = [f"texts.{stated_format}", location]
    paths += [str(site.get("path", "")) for site in data.sites.values()]
    return next(filter(None, map(find_scheme, paths)), "csv")
