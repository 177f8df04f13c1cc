"""Backward compatibility with the Python API of earlier releases. Nothing inside Hansa may use a former name."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable
from types import ModuleType

from hansa._compat import former_attributes, names, v0_1
from hansa._compat.importer import Finder


def install() -> None:
    """Register the import hook; ``import hansa`` calls this last."""
    patches = defaultdict[str, list[Callable[[ModuleType], None]]](list)
    for module in names.RENAMED:
        patches[module].append(names.attach_aliases)

    for module in names.RESPELLED:
        patches[module].append(names.attach_spellings)

    for package in names.PARENTS:
        patches[package].append(names.attach_submodules)

    for module in former_attributes.ATTRIBUTES:
        patches[module].append(former_attributes.attach_attributes)
    patches["hansa.core.learner"].append(former_attributes.attach_former_checks)
    patches["hansa.core.party.interface"].append(_attach_party_flags)

    for module in v0_1.MODULES:
        patches[module].append(v0_1.patch)

    for patch in patches["hansa"]:
        patch(sys.modules["hansa"])

    # First, or the path finder would load a module of an aliased package a second time under its former name.
    sys.meta_path.insert(0, Finder(dict(patches)))


def _attach_party_flags(module: ModuleType) -> None:
    from hansa._compat.wire.party_properties import (
        attach_flags,
    )  # here, so that `import hansa` does not load hansa.core

    attach_flags(module)
