"""The stored format of a privacy statement: its fields, without the methods that interpret them.

Statements are kept in run folders and in the homes of nodes. Whatever code decides on has a field, and the sentences are only
for people. All other code uses :class:`~hansa.privacy.statement_record.Statement`.
"""

from __future__ import annotations

from typing import Any, final

import msgspec
from msgspec import UNSET, UnsetType

from hansa.core.message import ContentKind
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.construction import Construction
from hansa.core.privacy.facts import Fact
from hansa.privacy.lineage import Ancestor


@final
class Disclosure(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What one role learns from one message class.

    Args:
        receiver: the receiving role, or the observer (the run's owner).
        senders: the sending roles, as text.
        message: the name of the message class.
        discloses: what the receiver learns.
        models: the minimum number of model-sized vectors in one message.
        several: whether several parties have the receiving role.
        tag: the class's wire tag.
        small: whether the message has no tensors, whose size would depend on the model, the data or the settings.
        sender_roles: the sending roles.
        content_kind: what the message holds.
        contents: the things that it carries in this plan, in the words that a sender's owner reads; empty in a
            statement that was stored without them.
        is_masked: whether the receiver learns them only as a part of a secure sum.
    """

    receiver: str
    senders: str
    message: str
    discloses: str
    models: int
    # Programs read these three from stored statements, and a field with a factory is written even at its default.
    several: bool = msgspec.field(default_factory=bool)
    tag: str = msgspec.field(default_factory=str)
    small: bool = msgspec.field(default_factory=lambda: True)
    sender_roles: tuple[str, ...] | UnsetType = UNSET
    content_kind: ContentKind | UnsetType = UNSET
    contents: tuple[str, ...] = ()
    is_masked: bool = False


class StatementFields(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The fields of a privacy statement."""

    # Prose

    method: str
    """A short description of the protocol."""
    model: str
    """A short description of the learner; empty without one."""
    disclosures: tuple[Disclosure, ...]
    """Every message class, by receiver."""
    protections: tuple[tuple[str, str], ...]
    """The name and the effect of each stage that an update passes through, and then of the extra tensors."""
    guarantee: str
    """The guarantee against the participating parties, in prose."""
    threats: tuple[str, ...]
    """The threat models of the protocol and the stages, and then the sentences on ``leaks`` and ``leak_remedy``."""
    settings: dict[str, Any]
    """The plan with all defaults filled in."""

    # Claims

    dp: tuple[DPClaim, ...] = ()
    """The DP guarantees of this run alone."""
    visibility: str = ""
    """Who sees individual updates; empty if the threat model alone says so."""
    warnings: tuple[str, ...] = ()
    """Sentences that a user should read before running the plan."""
    constructions: tuple[Construction, ...] = ()
    """The cryptographic and DP constructions that the plan can use."""
    ancestors: tuple[Ancestor, ...] = ()
    """The runs and files that the run derives from, directly or not. ``dp`` does not cover them."""
    fingerprints: tuple[str, ...] = ()
    """Identify the run's data: two runs that share one used the same data.

    The data versions among them (:mod:`.data_versions`) are kept for reference, and link no runs.
    """

    # Facts

    facts: tuple[Fact, ...] | None = None
    """The names of the yes-or-no properties that hold for the run; None if they have not been derived."""
    leaks: tuple[str, ...] = ()
    """What each party can learn in this run, as clauses with the worst first."""
    leak_remedy: str = ""
    """What would protect the records from every party, as a noun phrase; empty if none is needed or offered."""
    two_site_leaks: tuple[str, ...] = ()
    """Those of the ``leaks`` that concern only a run of two sites."""
    idle_protections: tuple[int, ...] = ()
    """The positions of the ``protections`` that do nothing in this plan."""
    guarantee_alone: str = ""
    """The part of ``guarantee`` that describes this run without its ancestors; empty if that is all of it."""
