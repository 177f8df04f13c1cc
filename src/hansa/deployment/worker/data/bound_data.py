"""The one way in for data: every program, data review and local prediction gets its rows from :func:`read_bound_data`.

It is :func:`~hansa.data.site.preparation.prepare_site` with what only a machine needs: it puts the columns in the run's
order, fingerprints what it has read, and verifies that against the approval before the rows are divided.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, final

from hansa.config.checkpoints.names import is_pinned
from hansa.config.connection_strings import redact
from hansa.config.source_strings import Source
from hansa.data import Dataset
from hansa.data.embedding.cache import FeatureCache
from hansa.data.forms import add_plan_study
from hansa.data.lazy.parties import LocalDataset
from hansa.data.read_context import ReadContext, TableCache
from hansa.data.readers.table_digest import sort_columns
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import PreparedSite, prepare_site
from hansa.data.site.reading import make_context, read_site
from hansa.data.site.request import AS_BOUND, DataRequest
from hansa.data.sources import load_one
from hansa.deployment.wire.data_version import DataVersion, Scope, VersionCheck
from hansa.deployment.worker.data import fingerprints, source_cache
from hansa.errors import DataError, HansaError


@final
@dataclass(frozen=True)
class BoundData:
    """The data of a binding.

    Args:
        site: its own source, prepared for the plan.
        extras: its ``train`` and ``public`` sources, by the name of the setting.
        version: the version of all these; None if no version check was asked for.
        source_rows: the number of rows of its source, including those that were skipped; None for lazy data. Under
            DP, a source that names its persons counts those.
        source: its own source as it was read, before it is split or scaled.
    """

    site: PreparedSite
    extras: Mapping[str, Dataset]
    version: DataVersion | None
    source_rows: int | None
    source: Dataset | LocalDataset


@final
@dataclass(frozen=True)
class _Sources:
    """A binding's sources as they were read, with the digests of their content and the order of the table's columns."""

    own: Dataset | LocalDataset
    extras: Mapping[str, Dataset]
    digests: Sequence[str]
    scope: Scope
    columns: tuple[str, ...]
    rows: int | None


def read_bound_data(
    binding: Binding,
    check: VersionCheck | None = None,
    request: DataRequest = AS_BOUND,
    *,
    secret: bytes = b"",
    keep: bool = False,
    cache: TableCache | None = None,
    feature_cache: FeatureCache | None = None,
) -> BoundData:
    """Read, verify and prepare the data of a binding.

    Args:
        binding, request, secret: as for :func:`~hansa.data.site.preparation.prepare_site`.
        check: how to compute the version, and which one the run is bound to.
        keep: whether to cache the sources for the next call, as in :func:`source_cache.load`.
        cache, feature_cache: the node's caches of parsed tables and of embedded columns.

    Raises:
        DataChangedError: the run is bound to another version, and may not continue on this one.
        DataError: the data cannot be used; the message is one line.
    """
    if not all(is_pinned(backbone) for _, backbone in request.study.embeddings):  # a node looks up no submitter's name
        raise DataError("a backbone of [embeddings] has no digest under [checkpoints]; submit the plan again")

    column_order = () if check is None else tuple(check.columns)
    read = partial(_read_sources, binding.for_request(request), request, column_order, cache, feature_cache)
    cache_key = repr((binding.source, binding.options, binding.classes, binding.train, binding.public, request))

    with _naming_source(binding):
        sources = source_cache.load(cache_key, read, keep, is_usable=partial(_is_as_approved, binding, check))

        version = None
        if check is not None:
            version = _make_version(binding, check, sources)
            fingerprints.require_approved(check, version, may_change=_may_change(binding, sources, request))

        site = prepare_site(binding, request, secret=secret, source=sources.own)
        return BoundData(site, sources.extras, version, sources.rows, sources.own)


def _read_sources(
    binding: Binding,
    request: DataRequest,
    column_order: tuple[str, ...],
    cache: TableCache | None,
    feature_cache: FeatureCache | None,
) -> _Sources:
    """Read all sources of a binding, also those that this party's role does not use, so that all roles agree on the version."""
    context = replace(
        make_context(binding, request), column_order=column_order, cache=cache, feature_cache=feature_cache
    )
    own, report = read_site(binding, request, context)

    rows = None if isinstance(own, LocalDataset) else len(own) + report.skipped_rows
    if report.persons and isinstance(own, Dataset) and own.persons is not None:
        rows = len(report.persons)

    scope: Scope
    if isinstance(own, LocalDataset):
        digests, scope = fingerprints.digest_lazy(binding.parsed_source, own)
    else:
        digests = fingerprints.digest_dataset(binding.parsed_source, own, report.digests)
        scope = "rows"
    digests += fingerprints.digest_codebooks(binding)

    extras = {}
    for setting, (source, options) in _list_extras(binding).items():
        extra_context = ReadContext(
            is_private=False,
            allows_unlabelled=setting == "public",
            column_order=report.columns,
            cache=cache,
            uses_stand_ins=request.uses_stand_ins,
            feature_cache=feature_cache,
        )
        extras[setting], extra_report = load_one(source, options, extra_context)
        digests += fingerprints.digest_dataset(source, extras[setting], extra_report.digests)

    return _Sources(own, extras, digests, scope, report.columns, rows)


def _list_extras(binding: Binding) -> dict[str, tuple[Source, Mapping[str, Any]]]:
    """Return the binding's further sources with their options, by the name of the setting."""
    extras: dict[str, tuple[Source, Mapping[str, Any]]] = {}
    own = binding.parsed_source
    for setting, source in binding.extra_sources.items():
        shares_options = setting == "public" and own.is_table and source.scheme == own.scheme
        options = binding.options if shares_options else {}
        options = {key: value for key, value in options.items() if key not in ("person", "tables")}
        extras[setting] = (source, add_plan_study(source, options, binding.study))

    return extras


def _make_version(binding: Binding, check: VersionCheck, sources: _Sources) -> DataVersion:
    return fingerprints.make_version(check, binding.version, sources.digests, sources.scope, sources.columns)


def _is_as_approved(binding: Binding, check: VersionCheck | None, cached: _Sources) -> bool:
    """Return whether cached sources suit this run. The review of another run may have read them, before or after a change."""
    if check is None:
        return True

    has_run_order = list(cached.columns) == sort_columns(cached.columns, check.columns)
    return has_run_order and fingerprints.is_approved(check, _make_version(binding, check, cached))


def _may_change(binding: Binding, sources: _Sources, request: DataRequest) -> bool:
    """Return whether a started run may continue on other rows."""
    # The parties of a vertical training have agreed on their common rows once, and cannot do so again in mid-run.
    has_ids = isinstance(sources.own, Dataset) and sources.own.ids is not None
    trains_vertically = has_ids and not request.is_horizontal and request.form in ("features", "float64")
    return request.follows_source or (binding.on_change == "continue" and not trains_vertically)


@contextmanager
def _naming_source(binding: Binding) -> Iterator[None]:
    """Turn the exceptions of third-party sources and partitioners, which may raise anything, into a ``DataError``."""
    try:
        yield
    except HansaError:
        raise
    except Exception as error:
        cause = type(error).__name__
        lines = str(error).splitlines()
        if lines and lines[0]:
            cause += f": {lines[0]}"
        raise DataError(f"{redact(binding.source)} cannot be used: {cause}") from error
