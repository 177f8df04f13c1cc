"""A plan's digest: the SHA-256 of its canonical table.

A D-PSGD plan has two digests, because 0.1.0 included its unused aggregation in that table. So has a plan whose
privacy budget adds the clipping, which had a fixed norm up to 0.4.0. Policies and programs may have recorded either.

The table omits a setting that has its default. Up to 0.8.0 the default ``device`` was ``"cpu"``, so a plan that states
``"cpu"`` or ``"auto"`` had another table then.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final, final

_LEARNERS_WITH_DEVICE: Final = ("torch", "torch_loop", "lightning", "pretrained")


def digest_table(table: Mapping[str, Any]) -> str:
    """Return the SHA-256, in hex, of a plan's table as canonical JSON."""
    canonical = json.dumps(table, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    return sha256(canonical.encode()).hexdigest()


def former_table(table: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a plan's table as 0.1.0 wrote it."""
    if table["protocol"].get("name") == "dpsgd":
        return {"aggregation": [{"name": "mean"}], **table}
    return table


def list_former_device_tables(table: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the other tables that 0.8.0 may have written for a plan.

    >>> list_former_device_tables({"learner": {"name": "torch"}})
    [{'learner': {'name': 'torch', 'device': 'auto'}}]
    >>> list_former_device_tables({"learner": {"name": "torch", "device": "cpu"}})
    [{'learner': {'name': 'torch'}}]
    """
    _, *former_learners = _list_device_spellings(table.get("learner", {}))
    return [{**table, "learner": learner} for learner in former_learners]


def _list_device_spellings(learner: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return a learner's table, followed by those with the former spelling of its device or of its head's."""
    if learner.get("name") not in _LEARNERS_WITH_DEVICE:
        return [learner]

    tables = [learner]
    if "device" not in learner:
        tables.append({**learner, "device": "auto"})
    elif learner["device"] == "cpu":
        tables.append({key: value for key, value in learner.items() if key != "device"})

    if "head" not in learner:
        return tables
    return [{**table, "head": head} for table in tables for head in _list_device_spellings(learner["head"])]


def ignored_stages(protocol: str | None, *stages: str | None) -> bool:
    """Return whether 0.1.0 accepted these stages beside a protocol that does not aggregate."""
    return protocol == "dpsgd" and set(stages) <= {"clip", "mean"}


@final
class AliasedDigest(str):
    """The digest of a plan that two releases digested differently: the text of the later one, and equal to both.

    A program may have recorded either, so ``plan.digest == recorded`` must hold for both. The hash can only be that of
    the text, so a lookup in a set or dict needs ``Plan.digests``.
    """

    __slots__ = ("former",)
    former: str

    def __eq__(self, other: object) -> bool:
        return other in (str(self), self.former)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__


def alias_digest(digest: str, *former: str) -> str:
    """Return a digest that also equals the former one, if there is one."""
    if not former:
        return digest
    aliased = AliasedDigest(digest)
    (aliased.former,) = former
    return aliased
