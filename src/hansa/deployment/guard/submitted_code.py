"""The refusal of submitted code by a node on Windows, which has no sandbox. No setting lifts it.

A submitter's own coordinator is exempt, because it runs only its owner's driver, and has no data.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from hansa.config import registry
from hansa.core.initial_model import SCHEME
from hansa.core.platforms import WINDOWS
from hansa.deployment.guard.policy.table import abbreviate, is_allowlist_entry
from hansa.deployment.identity.coordinator_names import is_coordinator_name
from hansa.deployment.wire.reasons import NO_SANDBOX
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError, PolicyRefused

_MODEL_PREFIXES: Final = (registry.PRETRAINED, SCHEME)
"""A model with one of these prefixes is loaded as weights, never as code."""
_UNLISTED_IMPORT: Final = "[policy] allowed_imports does not allow "


def refuses_code(node: str) -> bool:
    """Return whether the node of this name refuses all submitted code on this machine."""
    return WINDOWS and not is_coordinator_name(node)


def explain_refused_code(plan: Described) -> str:
    """Return why a node that :func:`refuses_code` refuses a plan; empty if the plan has no code that it would run."""
    if plan.bundle:
        return _explain("comes with a code bundle")

    programs = plan.summary.safeguards.programs
    if programs:
        return _explain(f"starts the program {abbreviate(programs[0])}")

    references = list(plan.summary.code)
    if plan.stated_source:
        references += [str(plan.stated_source.options.get(name)) for name in ("transform", "test_transform")]
    for reference in references:
        if is_allowlist_entry(reference) and not reference.startswith(_MODEL_PREFIXES):
            return _explain(f"imports {abbreviate(reference)}")
    return ""


def remove_imports(allowed: Collection[str]) -> set[str]:
    """Return an allowlist's models and all installed plugins, so that parsing a plan imports nothing else."""
    models = {entry for entry in allowed if entry.startswith(_MODEL_PREFIXES)}
    if registry.ANY in allowed:
        models |= {prefix + registry.ANY for prefix in _MODEL_PREFIXES}
    return models | set(registry.installed())


def refuse_if_import(error: ConfigError) -> None:
    """Raise ``PolicyRefused`` if parsing failed at an import. The error itself names a setting that would not help."""
    _, is_import, rest = str(error).partition(_UNLISTED_IMPORT)
    if is_import:
        reference, _, _ = rest.partition(" on this machine")
        raise PolicyRefused(_explain(f"imports {reference}")) from None


def _explain(what_the_plan_does: str) -> str:
    return f"the plan {what_the_plan_does}, but {NO_SANDBOX}"
