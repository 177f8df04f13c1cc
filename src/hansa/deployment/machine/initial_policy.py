"""Gives a home the template's policy if its owner wrote ``node.toml`` before joining.

A node behind a proxy needs that file in order to join. A missing list allows nothing, so without the template's lists of
protocols and learners, such a node would refuse every run.
"""

from __future__ import annotations

import contextlib
import tomllib
from pathlib import Path
from typing import Final

from hansa.config.toml import read_toml_text
from hansa.deployment.identity.files import write_private
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.errors import StoreError

_TEMPLATE: Final = Path(__file__).with_name("node.toml")
_NOTICE: Final = "\n\n# Hansa added this policy when the node joined.\n"


def add_initial_policy(file: Path) -> None:
    """Append the template's policy to an existing file that has none.

    Call this only before a home's first join, because an owner may later have deleted the policy on purpose.

    Raises:
        ConfigError: the file is invalid.
    """
    if not file.exists():
        return

    text = read_toml_text(file)
    if _has_policy(text, file):
        return

    # A container may mount the file read-only. The node then warns at its start that it allows no run.
    with contextlib.suppress(StoreError):
        write_private(file.resolve(), (text.rstrip() + _read_addition()).encode(), replace=True)


def strip_initial_policy(text: str) -> str:
    """Return the text of ``node.toml`` without the policy that :func:`add_initial_policy` appended, if that is unedited."""
    addition = _read_addition()
    if addition not in text:
        return text

    # Lines that follow the addition belong to its table, unless they begin another.
    before, _, after = text.partition(addition)
    remainder = f"{before}\n{after}"
    policy_is_unedited = tomllib.loads(text)["policy"] == tomllib.loads(addition)["policy"]
    return remainder if policy_is_unedited else text


def _has_policy(text: str, file: Path) -> bool:
    try:
        return "policy" in tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        parse(NodeSettings, text, file)  # raises the usual error, which names the file and the line
        raise


def _read_addition() -> str:
    return _NOTICE + _TEMPLATE.read_text(encoding="utf-8")
