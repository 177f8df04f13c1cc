"""The version of a machine's data, and what its owner process tells a worker about it.

A version is a keyed fingerprint of a dataset's content and of the settings with which it is read. The key is a secret of
the machine, so the hub can compare two versions of one site, but cannot test a guess about the rows against them.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias, final

import msgspec

from hansa.core.table.run_schema import MAX_LABEL_CHARS
from hansa.deployment.wire.data_shape import DataShape

MAX_VERSION_CHARS: Final = MAX_LABEL_CHARS + 32
"""Maximum length of a version as text."""

Scope: TypeAlias = Literal["rows", "file", "listing", "settings"]
"""What a version covers besides the binding's settings.

``rows``: every value, as it was read into memory. The other scopes are those of lazy data, which the learner reads later.
``file``: the bytes of its file. ``listing``: the names and sizes of the files in its folder. ``settings``: only its
location, and its number of examples if it has one.
"""
VersionText = Annotated[str, msgspec.Meta(max_length=MAX_VERSION_CHARS)]
"""A :class:`DataVersion` as :meth:`~DataVersion.disclose` words it."""


@final
class DataVersion(msgspec.Struct, frozen=True):
    """The version of a dataset, as a worker has read it.

    Args:
        fingerprint: 16 hexadecimal digits that cover the content, the settings and the label.
        label: the binding's ``version``; empty if its owner set none.
        scope: how much of the content the fingerprint covers.
        settings: a digest of the binding's settings, which no run outlasts a change of.
        columns: the order in which a table's columns were used; empty for other data.
    """

    fingerprint: str
    label: str
    scope: Scope
    settings: str
    columns: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.fingerprint} ({self.label})" if self.label else self.fingerprint

    def disclose(self, *, under_dp: bool) -> str:
        """Return the version as the hub may see it.

        Comparing two fingerprints shows whether one row has changed, and no noise covers that. A run with differential
        privacy therefore discloses only the owner's label.
        """
        if under_dp:
            return self.label or "withheld under DP"
        return str(self)


@final
class VersionCheck(msgspec.Struct, frozen=True):
    """How a worker computes and verifies the version of the data that it reads.

    Args:
        key: the key of the fingerprint, in hexadecimal.
        settings: see :attr:`DataVersion.settings`. The worker's copy of the binding also holds the plan's codebook, so
            the owner process computes it.
        columns: the order in which the run has used the table's columns so far.
        approved: the version that the run is bound to; None accepts any.
        shape: the shape that this node has reported for the run; None if it has reported none.
        required: the fingerprint of the only data for which the run's state or journal is valid; None if there is none.
    """

    key: str
    settings: str
    columns: tuple[str, ...] = ()
    approved: DataVersion | None = None
    shape: DataShape | None = None
    required: str | None = None
