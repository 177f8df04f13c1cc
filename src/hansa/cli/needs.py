"""Determine which optional dependencies (extras) a command requires, from its TOML inputs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from hansa.config.extras import (
    CRYPTOGRAPHY,
    MODULES,
    Need,
    optional,
    part_needs,
    plan_needs,
    require,
    source_needs,
    subtable,
)
from hansa.config.respell import to_standard
from hansa.config.toml import read_toml_text, tables_of
from hansa.errors import ConfigError

NET: Final = Need("net", ("grpc", "cryptography"))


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
    require(str(file), [*plan_needs(read_tables(file)), *needs])


def simulation_needs(table: Mapping[str, Any], backend: str, trackers: Sequence[str], console: bool) -> Iterator[Need]:
    """Yield the extras that ``hansa simulate`` requires for a plan and its options."""
    yield from plan_needs(table)

    chosen_backend = str(backend or subtable(to_standard(table), "simulation").get("backend"))
    if chosen_backend.partition(":")[0] == "ray":
        yield Need("ray")

    yield from (Need(name) for name in trackers if name in MODULES)
    if console:
        yield Need("console")


def daemon_needs(file: Path) -> Iterator[Need]:
    """Yield the extras, other than ``net``, that a hub or node requires for the settings in ``file``."""
    settings = read_tables(file)
    store = subtable(settings, "store")
    used = {  # a renamed setting may be in either spelling
        "console": settings.get("console"),
        "otel": settings.get("otlp_endpoint") or settings.get("traces"),
        "postgresql": store.get("url"),
        "s3": store.get("object_store_url") or store.get("objects"),
    }
    yield from (Need(extra) for extra, value in used.items() if value)

    # Data and learners are loaded for a run, so the daemon starts without their libraries.
    data = subtable(settings, "data")
    for name in data:
        yield from optional(source_needs(subtable(data, name).get("source")))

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


def export_needs(run: Path, suffix: str, key: bool, home: bool) -> Iterator[Need]:
    """Yield the extras that ``hansa export`` requires for the format ``suffix``, signing with a key or as a member."""
    if suffix in (".onnx", ".skops"):
        # Only the format's own library is required. If it is missing, the error names the whole extra.
        yield Need("export", (suffix.removeprefix("."),))
        yield Need("export", optional=True)
        yield from model_needs(run)
    if home:
        yield NET
    elif key:
        yield CRYPTOGRAPHY
