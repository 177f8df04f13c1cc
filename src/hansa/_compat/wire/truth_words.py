"""Nodes up to 0.5.0 do not know that Russian and Chinese truth words mean the same as other ones."""

from __future__ import annotations

from collections.abc import Mapping

from hansa.core.table.run_schema import RunSchema, Vocabulary
from hansa.core.table.spelling import fold, is_non_latin_boolean


def explain_unknown_truth_words(sites: Mapping[str, RunSchema], agreed: RunSchema) -> dict[str, str]:
    """Return, for each of these earlier nodes that could not encode its table by the agreed schema, the reason."""
    reasons = {}
    for node, site in sites.items():
        if site.names.identity != agreed.names.identity:
            continue

        vocabularies = [(agreed.target, site.classes, agreed.classes)]
        own_columns = site.order_columns(agreed.names.ranks)
        for name, own, common in zip(agreed.names.labels, own_columns, agreed.columns, strict=True):
            if not own.is_absent:
                vocabularies.append((name, own.levels, common.levels))

        for name, own_names, common_names in vocabularies:
            if common_names is not None and _needs_translation(own_names, common_names):
                reasons[node] = (
                    f"its column {name[:60]!r} has other words for yes and no than the other sites'; upgrade it to Hansa"
                    " 0.6.0, or recode them in the node's column mapping"
                )
    return reasons


def _needs_translation(own: Vocabulary | None, common: Vocabulary) -> bool:
    """Return whether matching a site's names takes such a word. A site without names holds the numbers 0 and 1."""
    names = ["0", "1"] if own is None else own.disclosed
    unmatched = set(map(fold, names)) - set(map(fold, common.disclosed))
    return bool(unmatched) and any(map(is_non_latin_boolean, (*unmatched, *common.disclosed)))
