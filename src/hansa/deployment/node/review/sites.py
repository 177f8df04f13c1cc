"""The item of a review that names the other sites."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from hansa.core.escaping import unmistakable
from hansa.core.plurals import format_count
from hansa.deployment.guard.other_sites import OtherSites
from hansa.deployment.node.review.model import MAX_SHOWN_MACHINES, Item, join_words

_LABEL: Final = "Other sites"
_MEANING_OF_NEW: Final = "New means that this node has not met its key before."
_WITHOUT_PEERS: Final = "The hub could invent sites. Only listing their keys in [policy] peers prevents that."


def summarize_sites(sites: OtherSites) -> Iterator[Item]:
    """Yield the other sites for the first screen, if there are any."""
    if sites.n_named or sites.n_unnamed:
        yield Item(_LABEL, _name_sites(sites, MAX_SHOWN_MACHINES))


def describe_sites(sites: OtherSites) -> Iterator[Item]:
    """Yield the other sites in full, if there are any, and warn if only the hub vouches for them."""
    if sites.n_named or sites.n_unnamed:
        text = _name_sites(sites, len(sites.names))
        yield Item(_LABEL, text if sites.are_peers else f"{text} {_WITHOUT_PEERS}")


def _name_sites(sites: OtherSites, limit: int) -> str:
    """Name up to ``limit`` sites, mark the new ones, and count the rest."""
    shown = sites.names[:limit]
    parts = [unmistakable(name) + (" (new)" if index < sites.n_new else "") for index, name in enumerate(shown)]

    n_further = sites.n_named - len(shown)
    n_further_new = sites.n_new - len(shown)
    if n_further_new > 0:
        parts.append(f"{n_further:,} more ({n_further_new:,} new)")
    elif n_further:
        parts.append(f"{n_further:,} more")
    if sites.n_unnamed:
        parts.append(f"{format_count(sites.n_unnamed, 'site')} that the hub does not name")

    text = f"{join_words(parts)}."
    return f"{text} {_MEANING_OF_NEW}" if sites.n_new else text
