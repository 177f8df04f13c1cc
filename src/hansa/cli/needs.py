"""Determine which optional dependencies (extras) a command requires, from its TOML inputs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from hansa.config.extras import (
    CONSOLE,
    MODULES,
    NET,
    Need,
    from_site,
    list_sources,
    optional,
    part_needs,
    plan_needs,
    require,
    source_needs,
    subtable,
    tracker_needs,
)
from hansa.config.file_patterns import match_tables
from hansa.config.plan_files import locate_source
from hansa.config.source_strings import TABLE_SCHEMES, Source
from hansa.config.toml import read_toml_text, tables_of
from hansa.errors import ConfigError, DataError
from hansa.migrations.settings_files import upgrade_machine_settings


def read_tables(file: Path) -> dict[str, Any]:
    """Parse a TOML file. Return an empty dict if it is unreadable; the real parser reports the error later."""
    try:
        return tables_of(read_toml_text(file))
    except ConfigError:
        return {}


def require_for_plan(file: Path, *needs: Need) -> None:
    """Check the extras of the plan in ``file``, together with the command's own ``needs``.

    Raises:
        MissingExtra: some are missing.
    """
    require(str(file), [*local_plan_needs(read_tables(file), file.parent), *needs])


def local_plan_needs(table: Mapping[str, Any], folder: Path) -> Iterator[Need]:
    """Yield the extras that a plan requires on this machine, including the readers of its data files.

    A table's format is recognized by its content, so the scheme of a source does not say which readers its files need.

    Args:
        table: the plan's tables.
        folder: the plan's folder, in which relative paths are looked up first.
    """
    yield from plan_needs(table)

    # Opening every file takes time, and finds nothing if all readers are installed.
    if all(from_site(scheme.library).met for scheme in TABLE_SCHEMES.values() if scheme.library):
        return

    for source in list_sources(table):
        if source.is_table:
            yield from _file_needs(locate_source(source, folder))


def _file_needs(source: Source) -> Iterator[Need]:
    """Yield the extras that read the files of a table source. An unreadable file is left for its reader to report."""
    from hansa.data.readers.formats.sniffing import sniff_scheme

    for path in match_tables(source.path):
        try:
            file_format = sniff_scheme(path)
        except DataError:
            continue

        if file_format:
            yield from source_needs(Source(file_format))


def simulation_needs(
    table: Mapping[str, Any], folder: Path, backend: str, trackers: Sequence[str], console: bool
) -> Iterator[Need]:
    """Yield the extras that ``hansa simulate`` requires for a plan in ``folder``, and for its options."""
    yield from local_plan_needs(table, folder)

    chosen_backend = str(backend or subtable(table, "simulation").get("backend"))
    if chosen_backend.partition(":")[0] == "ray":
        yield Need("ray")

    yield from tracker_needs(trackers)
    if console:
        yield CONSOLE


def daemon_needs(file: Path) -> Iterator[Need]:
    """Yield what a hub or node requires for the settings in ``file``."""
    settings = upgrade_machine_settings(read_tables(file))
    store = subtable(settings, "store")
    used = {
        "starlette": settings.get("console"),
        "opentelemetry": settings.get("otlp_endpoint"),
        "psycopg": store.get("url"),
        "obstore": store.get("object_store_url"),
    }
    yield from (from_site(module) for module, value in used.items() if value)

    # Data and learners are loaded for a run, so the daemon starts without their libraries.
    data = subtable(settings, "data")
    for name in data:
        source = Source.parse(str(subtable(data, name).get("source")))
        yield from optional(source_needs(source))

    learners = subtable(settings, "policy").get("learners")
    if isinstance(learners, list):
        for name in learners:
            if name in MODULES:
                yield Need(name, optional=True)


def model_needs(run: Path) -> Iterator[Need]:
    """Yield the extras required to load a run directory's learner."""
    from hansa.plan.exported_learner import restore_learner

    tables = restore_learner(read_tables(run / "plan.toml"))
    yield from part_needs("learners", subtable(tables, "learner").get("name"))


def export_needs(run: Path, suffix: str, home: bool) -> Iterator[Need]:
    """Yield the extras that ``hansa export`` requires for the format ``suffix``, and for signing as a member."""
    if suffix in (".onnx", ".skops"):
        # Only the format's own library is required. If it is missing, the error names the whole extra.
        yield Need("export", (suffix.removeprefix("."),))
        yield Need("export", optional=True)
        yield from model_needs(run)
    if home:
        yield NET
