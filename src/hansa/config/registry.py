"""The component registry, which maps the names used in plans to built-in and plugin classes.

Start reading at :func:`find`. When a plan says ``name = "fedavg"`` under ``[protocol]``, :mod:`hansa.config.schema`
calls ``find("protocols", "fedavg")`` to get the class. :func:`name_of` is the inverse, for writing a plan.

A *group* is a kind of component, such as ``protocols``, ``learners`` or ``stages``. An *entry* is a name in a group
with its import path, ``package.module:Name``, which arguments here call a ``place``. A plugin adds an entry by
declaring an entry point in its own ``pyproject.toml``::

    [project.entry-points."hansa.protocols"]
    fedmine = "fedmine:FedMine"

The built-in entries are listed in :mod:`hansa.config.built_in_entries`. Its ``UNLISTED`` entries are those that only
Hansa itself writes into a plan: they can be found, but no listing shows them.

Importing a module runs its code, so an entry is imported only when it is needed. For plans from other parties,
:func:`importing_only` also restricts imports to an allowlist.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Collection, Iterator, Mapping
from contextvars import ContextVar
from functools import cache
from importlib.metadata import EntryPoint, entry_points
from types import ModuleType
from typing import Any, Final, get_args

from hansa._installation import get_machine
from hansa.config import built_in_entries
from hansa.config.built_in_entries import ENTRIES, UNLISTED, Component, Group
from hansa.config.checkpoints import names as checkpoint_names
from hansa.errors import ConfigError, nearest
from hansa.migrations.removed_protocols import REMEDIES

GROUPS: Final[tuple[str, ...]] = get_args(Group)


BUILT_IN: Final[Mapping[str, Mapping[str, str]]] = ENTRIES
"""Import paths of the built-in entries, by group and name."""

ABSTRACT: Final[Mapping[str, str]] = {
    "hansa.core.protocol.base:Protocol": "protocols",
    "hansa.core.learner.interface:Learner": "learners",
    "hansa.horizontal.engine.sampling:Sampling": "samplings",
    "hansa.decentralized.topology:Topology": "topologies",
    "hansa.core.privacy.events:Correlation": "correlations",
    "hansa.analytics.query:Query": "queries",
    "hansa.data.dataset:Partitioner": "partitioners",
    "hansa.core.pipeline.stage:Codec": "stages",
    "hansa.aggregation.robust.rule:Tolerant": "stages",
    "hansa.plan.attack:Attack": "attacks",
}
"""Maps an abstract class to the registry group whose entries can fill a field of that type."""


ANY: Final = "*"
"""The allowlist wildcard."""
PRETRAINED: Final = checkpoint_names.PRETRAINED
"""The prefix of a pretrained model's name, used in place of ``package.module:``."""
_allowed: ContextVar[Collection[str]] = ContextVar("allowed", default=(ANY,))


@contextlib.contextmanager
def importing_only(allowed: Collection[str]) -> Iterator[None]:
    """Within this block, let a plan import only built-in entries and the objects in ``allowed``.

    Args:
        allowed: ``"package.module:Name"``, ``"package.module:*"`` for a whole module, or ``"*"`` for everything.

    >>> with importing_only(["hospital.models:*"]):
    ...     module_of("os:abort")
    Traceback (most recent call last):
    hansa.errors.ConfigError: [policy] allowed_imports does not allow 'os:abort' on this machine
    """
    token = _allowed.set(allowed)
    try:
        yield
    finally:
        _allowed.reset(token)


def is_listed(place: str, allowed: Collection[str]) -> bool:
    """Return whether an :func:`importing_only` allowlist covers the object ``"package.module:Name"``."""
    return ANY in allowed or place in allowed or f"{place.partition(':')[0]}:{ANY}" in allowed


def name_allowlist(reference: str) -> str:
    """Return the name of the allowlist in ``[policy]`` that must cover a plan's reference to an object or a model."""
    return "allowed_models" if reference.startswith((PRETRAINED, "sha256:")) else "allowed_imports"


def module_of(place: str) -> ModuleType:
    """Import and return the module of an object that a plan names, ``"package.module:Name"``.

    Raises:
        ConfigError: this machine does not allow it.
        ImportError: it cannot be imported.
    """
    require_listed(place)
    return _import_module(place.partition(":")[0])


def _import_module(name: str) -> ModuleType:
    """Import a module. If it or one of its imports is missing on a hub or node, the error names that machine."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if not get_machine():
            raise
        raise ModuleNotFoundError(f"{error} on {get_machine()}", name=error.name) from error


def require_listed(place: str) -> None:
    """Check that the active allowlist covers an object or pretrained model that a plan refers to.

    Raises:
        ConfigError: it does not.
    """
    if not is_listed(place, _allowed.get()):
        raise ConfigError(f"[policy] {name_allowlist(place)} does not allow {place[:200]!a} on this machine")


def installed() -> list[str]:
    """Return the import paths of all plugin entries, without importing them."""
    return [point.value for group in GROUPS for point in _entry_points(group)]


def find(group: str, name: str) -> Any:
    """Import and return the entry ``name`` of ``group``.

    Raises:
        ConfigError: the group has no such entry, and the message suggests the nearest; or this machine does not allow it.
        MissingExtra: the library of the entry is not installed.
    """
    entries = names(group)
    import_path = UNLISTED.get(group, {}).get(name) or entries.get(normalize_name(name))
    if import_path is None:
        raise ConfigError(_describe_unknown_entry(group, name))

    return _import_entry(group, name, import_path)


def _describe_unknown_entry(group: str, name: str) -> str:
    """Return the error message for a name that ``group`` lacks."""
    if is_removed(group, name):
        return f"no protocol is named {name!r}; {REMEDIES[normalize_name(name)]}"

    if ":" in name:  # an import path, which plans do not take here
        hint = f"register your own class with an entry point in the group 'hansa.{group}' of its package"
    else:
        hint = suggest(group, name)

    where = f" on {get_machine()}" if get_machine() else ""  # the submitter may have it as a plugin
    return f"no {_singular(group)} is named {name!r}{where}; {hint}"


def _import_entry(group: str, name: str, import_path: str) -> Any:
    """Import the object at ``import_path``. A failure is reported with the entry's group and name."""
    module, _, attribute = import_path.partition(":")
    try:
        if is_built_in(group, name):
            loaded = _import_module(module)
        else:
            loaded = module_of(import_path)  # checks the plugin against the allowlist
    except ConfigError:
        raise
    except Exception as error:
        if is_built_in(group, name) and not isinstance(error, ModuleNotFoundError):
            raise  # a bug in Hansa keeps its traceback; another package's module may raise anything
        cause = str(error) if isinstance(error, ImportError) else f"{type(error).__name__}: {error}"
        raise ConfigError(f"the {_singular(group)} {name!r} at {import_path} cannot be imported: {cause}") from error

    try:
        return getattr(loaded, attribute)
    except AttributeError as error:
        raise ConfigError(f"the {_singular(group)} {name!r} is declared at {import_path}, but {error}") from error


def names(group: str) -> dict[str, str]:
    """Map the names in ``group`` to import paths, built-in entries first and then plugins."""
    if group not in BUILT_IN:
        raise ConfigError(f"no group is named {group!r}; {nearest(group, BUILT_IN)}")

    entries = dict(BUILT_IN[group])
    for point in _entry_points(group):
        entries.setdefault(normalize_name(point.name), point.value)  # the first entry with a name keeps it

    return entries


def find_learner_entry(name: str) -> Component | None:
    """Return what is known of a built-in learner without importing its library; None for any other name."""
    return built_in_entries.COMPONENTS["learners"].get(normalize_name(name))


def suggest(group: str, name: str) -> str:
    """Return the suggestion that ends an error about an unknown entry."""
    return nearest(name, names(group))


def name_of(group: str, kind: type) -> str | None:
    """Return the name of the class ``kind`` in ``group``, or None if it is no entry of the group."""
    import_path = f"{kind.__module__}:{kind.__qualname__}"
    entries = names(group)
    for name, entry_path in (*entries.items(), *UNLISTED.get(group, {}).items()):
        if entry_path == import_path:
            return name

    # An entry may point to a package that re-exports the class. Importing is slow and runs code, so only the entries
    # whose names suggest this class are imported.
    for name, entry_path in entries.items():
        is_named_alike = kind.__name__.lower() == name.replace("_", "")
        is_built_in_class = entry_path.endswith(f":{kind.__name__}") and is_built_in(group, name)
        is_candidate = is_named_alike or is_built_in_class
        if is_candidate and may_find(group, name) and find(group, name) is kind:
            return name

    return None


def may_find(group: str, name: str) -> bool:
    """Return whether ``group`` has an entry ``name`` that the active allowlist permits."""
    import_path = names(group).get(normalize_name(name))
    return import_path is not None and (is_built_in(group, name) or is_listed(import_path, _allowed.get()))


def is_built_in(group: str, name: str) -> bool:
    """Return whether ``name`` is an entry of Hansa itself."""
    return normalize_name(name) in BUILT_IN[group] or name in UNLISTED.get(group, {})


def is_removed(group: str, name: str) -> bool:
    """Return whether ``name`` is an entry that Hansa no longer has."""
    return group == "protocols" and normalize_name(name) in REMEDIES


@cache
def _entry_points(group: str) -> tuple[EntryPoint, ...]:
    return tuple(_all_entry_points().select(group=f"hansa.{group}"))


@cache
def _all_entry_points() -> Any:
    """Return the entry points of all packages, whose metadata would otherwise be read once for each group."""
    return entry_points()


def normalize_name(name: str) -> str:
    """Return an entry's name in lower case and with underscores, as the registry has it."""
    return name.lower().replace("-", "_")


def _singular(group: str) -> str:
    return {"queries": "query", "topologies": "topology"}.get(group, group.removesuffix("s"))
