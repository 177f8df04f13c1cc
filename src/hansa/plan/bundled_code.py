"""Bind a plan's learner to the code bundle that comes with the plan."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, Protocol

from hansa.config.bundles.folder import collect_bundle
from hansa.config.bundles.format import DIGEST, Bundle, Code
from hansa.core.capabilities import get_learner_facts
from hansa.core.introspection import implements
from hansa.core.learner import Learner
from hansa.core.services import Service

_USER_CODE: Final = re.compile(r"(?!(hansa|sklearn|torch|hf|sha256)[.:])[A-Za-z_][\w.]*:[A-Za-z_][\w.]*|.+\.py")
"""Matches a script's file, or an import path outside the libraries that learners name in their ordinary settings."""


WRAP_LEARNER: Final[Service[Callable[[Learner | Mapping[str, Any], Code], Learner]]] = Service(
    "hansa.learners.script.bundled"
)
"""Implements :func:`wrap_learner`."""


def resolve_code(code: str | Path, bundle: Bundle | None, checkpoints: Mapping[str, str]) -> Code | None:
    """Return the bundle that a plan's ``code`` names, as a folder or a digest; None if ``code`` is empty.

    Args:
        code: a folder, which is read now, or a bundle's digest.
        bundle: the files that the plan already has. They are dropped unless they have that digest.
        checkpoints: the plan's pretrained models.

    Raises:
        ConfigError: the folder cannot be bundled.
    """
    if code == "":
        return None

    if not isinstance(code, str) or not DIGEST.fullmatch(code):
        collected = collect_bundle(code)
        return Code(collected.digest, collected, checkpoints=checkpoints)

    has_files = bundle is not None and bundle.digest == code
    return Code(code, bundle if has_files else None, checkpoints=checkpoints)


def names_user_code(setting: Any) -> bool:
    """Return whether a learner's table, or a value in it, names code that a bundle would hold.

    Beside a driver, this decides whether the learner runs from the bundle. A hub knows only the bundle's digest when it
    reads a plan, so the answer must not depend on the files.

    >>> names_user_code({"name": "torch", "model": "model:Net"}), names_user_code({"name": "script", "program": "train"})
    (True, False)
    """
    if isinstance(setting, Mapping):
        finds_its_app = setting.get("name") == "flower"  # it may take the name from the bundle's project file
        return finds_its_app or any(map(names_user_code, setting.values()))
    if isinstance(setting, list):
        return any(map(names_user_code, setting))
    return isinstance(setting, str) and _USER_CODE.fullmatch(setting) is not None


class SupportsBundles(Protocol):
    """A learner that can run the code of a bundle itself."""

    def with_code(self, code: Code | None) -> Learner:
        """Return the learner that is bound to this bundle, or with None to no bundle."""
        ...


def get_written_learner(learner: Learner) -> Learner | Mapping[str, Any]:
    """Return the learner as the user wrote it: for the stand-in of a bundle's learner, that is its table."""
    table = get_learner_facts(learner).bundled_table
    return learner if table is None else table


def bind_learner(learner: Any, code: Code | None) -> Any:
    """Return the learner that runs ``code``. With None, a learner that was bound to a bundle is released from it.

    Raises:
        ConfigError: the learner cannot run from a bundle.
    """
    if code is not None and not implements(learner, SupportsBundles):
        learner = wrap_learner(learner, code)
    return learner.with_code(code) if implements(learner, SupportsBundles) else learner


def wrap_learner(learner: Learner | Mapping[str, Any], code: Code) -> Any:
    """Return a learner that builds ``learner``, which may be its table, only where the bundle may run."""
    wrap = WRAP_LEARNER.load()
    return wrap(learner, code)
