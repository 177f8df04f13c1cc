"""The checks that load a dataset or import a user's code, for ``hansa doctor`` and ``hansa node --data``.

Either may hang, crash or exhaust the memory, and a node's own process must load no data reader. So each check runs in a
subprocess, :mod:`hansa.deployment.operations.load_process`.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from hansa.deployment.worker.review.mapping_check import Finding

IMPORT_TIMEOUT: Final = 120.0
"""Timeout for importing one object, in seconds."""


class LoadResult(NamedTuple):
    """Whether a check failed, and a description of what it found, or else its findings, each with a verdict."""

    failed: bool
    text: str
    findings: Sequence[Finding] = ()


def try_import(reference: str, folder: Path | None) -> LoadResult:
    """Check that a ``"package.module:Name"`` reference can be imported, also from ``folder``."""
    search_path = None if folder is None else str(folder.resolve())
    return _run_in_subprocess({"code": reference, "folder": search_path}, IMPORT_TIMEOUT)


def try_load(table: Mapping[str, Any], is_node: bool, timeout: float | None) -> LoadResult:
    """Check that a data binding of a node, or else of the hub, can be loaded."""
    return _run_in_subprocess({"binding": table, "is_node": is_node}, timeout)


def try_publish(table: Mapping[str, Any], timeout: float | None) -> LoadResult:
    """Check that the catalogue gets the column names that a data binding means to publish."""
    return _run_in_subprocess({"published": table}, timeout)


def try_mapping(table: Mapping[str, Any], codebook: Mapping[str, Any], timeout: float | None) -> LoadResult:
    """Check a data binding's column mapping against its files, and against a codebook or else the binding's own."""
    return _run_in_subprocess({"mapped": table, "codebook": codebook}, timeout)


def find_person_column(table: Mapping[str, Any]) -> str:
    """Return the column that identifies the people of a binding's table; empty if none does, or it cannot be read."""
    result = _run_in_subprocess({"person_of": table}, None)
    return "" if result.failed else result.text


def _run_in_subprocess(request: Mapping[str, Any], timeout: float | None) -> LoadResult:
    """Run one check in a subprocess. A timeout or a crash is a failed result, not an exception."""
    try:
        process = subprocess.run(
            [sys.executable, "-m", "hansa.deployment.operations.load_process"],
            input=json.dumps(request),
            capture_output=True,
            encoding="locale",
            errors="replace",
            timeout=timeout,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return LoadResult(failed=True, text=f"loading timed out after {timeout:g} s; a run would stall on it too")

    # The user's code may print too, so only the last line is the result.
    lines = process.stdout.strip().splitlines()
    if lines:
        return LoadResult(**json.loads(lines[-1]))

    error_lines = process.stderr.strip().splitlines()
    reason = error_lines[-1] if error_lines else f"status {process.returncode}"
    return LoadResult(failed=True, text=f"the loader process exited: {reason[:300]}")
