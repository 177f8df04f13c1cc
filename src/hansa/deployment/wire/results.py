"""The part of the hub's API that tells where a run's results are."""

from __future__ import annotations

from typing import Final

import msgspec

from hansa.core.message import Message

PERSONALIZED_MODEL: Final = "personalized model"
"""The value of :attr:`RoleResult.holds` for parties that keep a personalized model."""
MODEL_PART: Final = "model part"
"""The same for parties that keep their part of a model that is split across them."""
MODEL_KINDS: Final = ("model", PERSONALIZED_MODEL, MODEL_PART, "transfer learning result")
"""All values that stand for a trained model or a part of one."""


class ListResults(Message, frozen=True):
    """Request for the machines that keep a run's results.

    Args:
        run: the run ID.
    """

    tag = "hansa.api.list-results/1"
    discloses = "only the caller's identity"

    run: str


class RoleResult(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the parties of one role keep when a run completes.

    Args:
        role, hosts: the role's name, and the machines that run it.
        data: the name of its dataset; empty unless the caller may resume the run.
        holds: a noun for its result, such as "model part"; empty if it has none.
        fetchable: whether the result is on the hub and the caller may fetch it.
    """

    role: str
    hosts: tuple[str, ...]
    data: str
    holds: str
    fetchable: bool = False


class ResultList(Message, frozen=True):
    """The location of a run's results.

    Args:
        roles: one entry per role; none if the run's description does not say what they keep.
    """

    tag = "hansa.api.result-list/1"
    discloses = "the roles of a run's machines, and the kind of result that each keeps"

    roles: tuple[RoleResult, ...]
