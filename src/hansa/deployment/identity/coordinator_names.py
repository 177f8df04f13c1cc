"""The names of submitters' coordinators.

A submitter's coordinator is a node without data that the hub enrols for one run, so that the run's driver can execute on
the submitter's machine. Its name says whose it is, as in ``ada--coordinator-3fa9c2d1``. The name is in its certificate,
and no invitation can have one of this form, so the hub and every node can tell without a record of their own.
"""

from __future__ import annotations

import re
import secrets
from hashlib import sha256
from pathlib import Path
from typing import Final

POLICY_PREFIX: Final = "coordinator/"
"""A policy cannot know a run's name in advance, so it calls all coordinators of the member ada ``coordinator/ada``."""

_INFIX: Final = "--coordinator"
_NAME: Final = re.compile(rf"([a-z0-9-]+){_INFIX}-[0-9a-f]{{8}}")
_MAX_STEM_LENGTH: Final = 41
"""With the rest of a coordinator's name, this makes the 63 characters that a node's name may have."""


def make_coordinator_name(member: str) -> str:
    """Return a new name for a coordinator of this member."""
    return f"{_to_stem(member)}{_INFIX}-{secrets.token_hex(4)}"


def is_coordinator_name(name: str) -> bool:
    """Return whether a name is that of any submitter's coordinator."""
    return _NAME.fullmatch(name) is not None


def is_coordinator_of(name: str, submitter: str) -> bool:
    """Return whether a name is that of a submitter's coordinator. The submitter may be spelled ``operator/NAME``.

    >>> is_coordinator_of(make_coordinator_name("ada"), "ada"), is_coordinator_of(make_coordinator_name("ada"), "bob")
    (True, False)
    """
    match = _NAME.fullmatch(name)
    return match is not None and match[1] == _to_stem(submitter.removeprefix("operator/"))


def to_policy_name(machine: str, submitter: str) -> str:
    """Return the name by which a policy refers to a machine in a run of this submitter.

    >>> to_policy_name("ada--coordinator-3fa9c2d1", "ada"), to_policy_name("north", "ada")
    ('coordinator/ada', 'north')
    """
    if is_coordinator_of(machine, submitter):
        return POLICY_PREFIX + submitter.removeprefix("operator/")
    return machine


def get_coordinator_home(submitter_home: Path, name: str) -> Path:
    """Return where the coordinator of this name has its home, inside the folder with its submitter's identity."""
    return submitter_home.resolve() / "coordinators" / name


def _to_stem(member: str) -> str:
    """Return a member's name, or for a long one its start and a hash."""
    if len(member) <= _MAX_STEM_LENGTH:
        return member

    digest = sha256(member.encode()).hexdigest()[:24]
    return member[: _MAX_STEM_LENGTH - len(digest)] + digest
