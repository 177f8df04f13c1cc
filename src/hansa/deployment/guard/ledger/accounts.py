"""Accounts: a privacy budget belongs to the data, and not to the name of a binding.

Runs are charged under the name that they use, which is all that the hub knows. The ledger also keeps *keys* for what each
name has been bound to: the real path of each file, and a digest of the content. Names that have ever shared a key form one
*account*, which has the spend of all of them and the strictest of their limits.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from hansa.config.connection_strings import redact
from hansa.core.platforms import open_shared
from hansa.data.site.binding import Binding
from hansa.deployment.guard.ledger.copies import CONTENT_KEY, Ledger
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.worker.data.binding import stat_files

_SELECTORS: Final = ("sheet", "table", "query", "query_file")
"""The options that choose one of several tables in a workbook or a database."""
_SAMPLED_FILES: Final = 16
_SAMPLED_BYTES: Final = 1 << 16
"""A node compares content at each offer, so it reads only this much of the start and of the end of a file."""


def select_accounted(settings: NodeSettings) -> dict[str, Binding]:
    """Return the bindings that share budgets.

    Unless the policy names a profile, an owner may offer one file both with a limit and without one. The name without a
    limit is then left out.
    """
    policy = settings.policy
    unlimited = {data: binding for data, binding in settings.data.items() if policy.limit_of(data) is None}
    if policy.profile or not policy.max_epsilon or not unlimited:
        return dict(settings.data)

    keys = list_keys(settings.data)
    limited_keys = {key for data, key in keys if data not in unlimited}
    exempt = {data for data, key in keys if data in unlimited and key in limited_keys}
    return {data: binding for data, binding in settings.data.items() if data not in exempt}


def record_bindings(ledger: Ledger, bindings: Mapping[str, Binding]) -> None:
    """Enter what each name is bound to now."""
    ledger.add_keys(list_keys(bindings))

    # The audit log has no digests of content, so the links that follow from them get keys of their own.
    for data in bindings:
        names = ledger.data_keys.list_names(data)
        if len(names) > 1:
            ledger.add_keys({(name, f"account:{names[0]}") for name in names})


def share_limits(settings: NodeSettings, list_names: Callable[[str], Sequence[str]]) -> NodeSettings:
    """Return the settings in which each dataset has the strictest ``max_epsilon`` of all its names."""
    policy = settings.policy
    limits = dict(policy.max_epsilon)
    for data in select_accounted(settings):
        # A name that is no longer bound does not take the limit of "*".
        names = [name for name in list_names(data) if name in settings.data or name in policy.max_epsilon]
        strictest = min(filter(None, map(policy.limit_of, names)), default=None)
        if strictest is not None and strictest != policy.limit_of(data):
            limits[data] = strictest

    if limits == policy.max_epsilon:
        return settings
    return replace(settings, policy=replace(policy, max_epsilon=limits))


def list_keys(bindings: Mapping[str, Binding]) -> set[tuple[str, str]]:
    """Return each name with each key of the data that it is bound to now."""
    return {(data, key) for data, binding in bindings.items() for key in _make_keys(binding)}


def _make_keys(binding: Binding) -> list[str]:
    source = binding.parsed_source.without_query()
    location = source.location
    options = binding.source_options

    paths: list[str] = []
    with contextlib.suppress(OSError):  # no run can use a folder that the node may not read
        paths = [os.path.realpath(path) for path, _, _ in stat_files(Binding(str(source)))]

    # The options of a file say how it is read, whereas those of a site's own code may choose any data.
    is_stored = bool(paths) or source.is_table
    selection = sorted((name, str(value)) for name, value in options.items() if name in _SELECTORS or not is_stored)

    places = paths or [os.path.realpath(location) if os.path.isabs(location) else redact(str(source))]
    keys = [f"place:{_digest(place, selection)}" for place in places]

    samples = sorted(filter(None, map(_sample_content, paths[:_SAMPLED_FILES])))
    if samples:
        keys.append(CONTENT_KEY + _digest(samples, selection))
    return keys


def _sample_content(path: str) -> str:
    """Return a digest of a file's size, start and end; empty if it is unreadable or has no rows, which links no two files."""
    if not os.path.isfile(path):
        return ""

    with contextlib.suppress(OSError), open_shared(path) as file:
        start = file.read(_SAMPLED_BYTES)
        size = file.seek(0, os.SEEK_END)
        file.seek(max(size - _SAMPLED_BYTES, 0))

        is_only_header = size == len(start) and b"\0" not in start and len(start.strip().splitlines()) <= 1
        if not is_only_header:
            return f"{size}:{hashlib.sha256(start + file.read(_SAMPLED_BYTES)).hexdigest()}"

    return ""


def _digest(*parts: object) -> str:
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:32]
