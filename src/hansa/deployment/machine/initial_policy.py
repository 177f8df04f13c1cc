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
from hansa.deployment.machine.settings import load_node
from hansa.errors import ConfigError, StoreError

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

    try:
        text = read_toml_text(file)
        has_policy = "policy" in tomllib.loads(text)
    except ConfigError, tomllib.TOMLDecodeError:
        load_node(file)  # raises the usual error, which names the file and the line
        raise

    if has_policy:
        return

    # A container may mount the file read-only. The node then warns at its start that it allows no run.
    with contextlib.suppress(StoreError):
        write_private(file.resolve(), (text.rstrip() + _read_addition()).encode(), replace=True)


def strip_initial_policy(text: str) -> str:
    """Return the text of ``node.toml`` without the policy that :func:`add_initial_policy` appended, if that is unedited.

    A home that has joined may turn out to be a gateway, which needs another policy.
    """
    addition = _read_addition()
    if addition not in text:
        return text

    before, _, after = text.partition(addition)
    remainder = f"{before}\n{after}"

    # An owner can also edit the policy by appending lines, so the parsed tables are compared.
    policy_is_unedited = tomllib.loads(text)["policy"] == tomllib.loads(addition)["policy"]
    return remainder if policy_is_unedited else text


def _read_addition() -> str:
    return _NOTICE + _TEMPLATE.read_text(encoding="utf-8")
