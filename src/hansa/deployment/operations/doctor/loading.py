"""Checks that load a dataset or import a user's code.

Like a worker, they do so in a subprocess (:mod:`hansa.deployment.operations.load_checks`), so a library crash becomes a finding.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from hansa import plan as plans
from hansa.config import registry
from hansa.core.initial_model import SCHEME
from hansa.data.site.binding import Binding
from hansa.deployment.operations.doctor.diagnostic import Diagnostic
from hansa.deployment.operations.load_checks import try_import, try_load, try_mapping, try_publish
from hansa.deployment.wire.plan_summary import summary_of

_NOMINAL_PARTIES: Final = 120
"""Stands in for the roster of a plan with shares. The code that a plan references does not depend on it."""


def examine_plan(file: Path) -> Iterator[Diagnostic]:
    """Check the custom code that a plan references, and report what node owners must do to allow it.

    Raises:
        HansaError: the plan cannot be read.
    """
    plan, _ = plans.load(file, {})
    references = summary_of(plan.for_parties(_NOMINAL_PARTIES)).code
    if plan.bundles_learner:
        yield Diagnostic(
            "ok", "code", f"the learner's code is the bundle {plan.code}; each node needs [bundles] enabled"
        )

    if not references:
        text = "the plan references no other code" if plan.code else "the plan references no custom code"
        yield Diagnostic("ok", "code", text)
        return

    yield from check_code(references, "code", file.parent)

    by_setting: dict[str, list[str]] = {}
    for reference in references:
        by_setting.setdefault(registry.name_allowlist(reference), []).append(reference)
    settings = " and ".join(f"{setting} = {json.dumps(listed)}" for setting, listed in by_setting.items())
    yield Diagnostic("ok", "nodes", f"each node needs the modules installed, and [policy] {settings}")


def check_code(references: Sequence[str], about: str, folder: Path | None = None) -> Iterator[Diagnostic]:
    """Check in a subprocess that each referenced object can be imported.

    Args:
        references: ``"package.module:Name"`` references. Model file digests are skipped.
        about: the label of the findings.
        folder: an additional directory to import from.
    """
    for reference in references:
        if reference.startswith(SCHEME):
            continue
        result = try_import(reference, folder)
        yield Diagnostic("problem" if result.failed else "ok", about, f"{reference}: {result.text}")


def check_data(
    bindings: Mapping[str, Binding],
    *,
    is_node: bool,
    timeout: float | None = None,
    codebook: Mapping[str, Any] | None = None,
) -> Iterator[Diagnostic]:
    """Load each configured dataset in a subprocess, and report the result. Each table must fit ``codebook``, if given."""
    if is_node and not bindings:
        yield Diagnostic("warning", "data", "node.toml binds no dataset; a run that needs data cannot use this node")

    for name, binding in bindings.items():
        if binding.parsed_source.is_table and (codebook or "columns" in binding.source_options):
            mapping = try_mapping(binding.plain(), codebook or {}, timeout)
            for verdict, text in mapping.findings:
                yield Diagnostic(verdict, f"data.{name}", text)
            if mapping.text:
                yield Diagnostic("problem", f"data.{name}", mapping.text)
            if mapping.failed:  # loading would only repeat the first problem
                continue

        result = try_load(binding.plain(), is_node, timeout)
        yield Diagnostic("problem" if result.failed else "ok", f"data.{name}", result.text)
        for verdict, text in result.findings:
            yield Diagnostic(verdict, f"data.{name}", text)

        if binding.publish:
            names = try_publish(binding.plain(), timeout)
            if names.failed:
                yield Diagnostic("warning", f"data.{name}", names.text)
