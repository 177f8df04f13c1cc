"""Hansa's own components. Each is registered by one table in ``components/GROUP.toml``, under its name.

The tables are plain data, so that listings, reports and policies import no component, and also know those whose library is not
installed. :mod:`hansa.config.registry` adds the plugins.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Literal, final, get_args

import msgspec

Group = Literal[
    "protocols",
    "learners",
    "stages",
    "partitioners",
    "sources",
    "samplings",
    "topologies",
    "correlations",
    "queries",
    "metrics",
    "budgets",
    "attacks",
]


@final
class Component(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What is known of a built-in component without importing it.

    Args:
        path: its import path, ``package.module:Name``.
        family, summary: its heading and its line in ``hansa list``.
        evidence: how it was tested, with the keys of :class:`hansa.config.stability.Evidence` except ``names``; or the name
            of the component whose evidence covers this one too.
        extra, imports, extra_is_optional: what it imports only at run time; see :class:`hansa.config.extras.Need`.
        constructions: the constants of :mod:`hansa.core.privacy.construction` that a protocol or stage uses.
            :mod:`hansa.config.maturity` has those that depend on a setting.
        question: what a query asks, with its settings as fields.
        estimator: what a query estimates, as a noun phrase with the fields ``columns``, ``rows`` and ``by``. An estimator
            with variants has a function in :mod:`hansa.reporting.methods.estimators` instead.
        reveals: a sentence on what a query's sums reveal beyond its result. The field ``names`` stands for the analyses.
        is_model: whether a query fits the coefficients of a formula, and gives its answer its own name as the kind.
        has_own_groups: whether a query interprets ``by`` itself, and is not repeated in each group.
        bounds_persons: whether a learner's DP-SGD bounds the contribution of each person, and not only of each row.
        has_known_batches: whether a learner batches lazy data as its settings or the party's loader say.
        checked_settings: the settings whose import paths a learner validates itself, so that a policy need not list them.
        takes_arguments: whether a learner passes its setting ``args`` to the user's code as a command line.
    """

    path: str
    family: str
    summary: str
    evidence: dict[str, Any] | str
    extra: str = ""
    imports: tuple[str, ...] = ()
    extra_is_optional: bool = False
    constructions: tuple[str, ...] = ()
    question: str = ""
    estimator: str = ""
    reveals: str = ""
    is_model: bool = False
    has_own_groups: bool = False
    bounds_persons: bool = False
    has_known_batches: bool = False
    checked_settings: tuple[str, ...] = ()
    takes_arguments: bool = False


def _read_group(group: str) -> dict[str, Component]:
    """Return a group's components in the order of its file."""
    file = Path(__file__).with_name("components") / f"{group}.toml"
    tables = tomllib.loads(file.read_text(encoding="utf-8"))
    return msgspec.convert(tables, dict[str, Component])


COMPONENTS: Final = {group: _read_group(group) for group in get_args(Group)}
"""The components by group and name, in the order in which they are listed."""

ENTRIES: Final = {
    group: {name: component.path for name, component in components.items()} for group, components in COMPONENTS.items()
}
"""Their import paths."""

QUERIES: Final = COMPONENTS["queries"]

UNLISTED: Final[Mapping[str, Mapping[str, str]]] = {
    "learners": {"exported": "hansa.fleet.protocols.exported:Exported"},
}
"""The components that only Hansa itself writes into a plan. No listing or error suggests them."""

OFFLINE_NODE: Final = "hansa.deployment.offline_node:OfflineNode"
"""The implementation of :class:`hansa.simulation.rehearsal.Node`."""
