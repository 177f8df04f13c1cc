"""What a metric declares about itself, without its function, so that a run folder can store it."""

from __future__ import annotations

from typing import Literal, TypeAlias, final

import msgspec

Better: TypeAlias = Literal["larger", "smaller"]
Format: TypeAlias = Literal["number", "fraction", "percent"]


@final
class MetricTraits(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The declarations of a :class:`~hansa.learners.metrics.Metric`, which documents them. None means undeclared."""

    better: Better | None = None
    label: str | None = None
    long_label: str | None = None
    format: Format | None = None
    is_mean: bool | None = None
    is_primary: bool | None = None
    rank: int | None = None

    def with_defaults(self, defaults: MetricTraits) -> MetricTraits:
        """Return these traits, with those of ``defaults`` in place of the undeclared ones."""
        return msgspec.structs.replace(defaults, **msgspec.to_builtins(self))
