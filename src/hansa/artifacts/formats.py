"""The formats of the files in a run folder; docs/reference/stored-formats.md describes them."""

from __future__ import annotations

from typing import Final

from hansa.core.file_format import FileFormat
from hansa.errors import ResumeError

RUN: Final = FileFormat("hansa.run", 1)
"""``status.json``. It also versions the files that have no place for a marker: ``plan.toml``, ``messages.json`` and the
CSV tables."""
MANIFEST: Final = FileFormat("hansa.run-manifest", 2)
METRICS: Final = FileFormat("hansa.metrics", 1)
ENVIRONMENT: Final = FileFormat("hansa.environment", 1)
FEATURES: Final = FileFormat("hansa.features", 1)
MODEL: Final = FileFormat("hansa.model", 2)
"""Version 1 has no layout."""
SCALED_MODEL: Final = FileFormat("hansa.model", 3)
"""A model with a scaling, which a reader of version 2 would ignore."""
WHOLE_MODEL: Final = FileFormat("hansa.model", 4)
"""A model of a plan with ``embed_whole``, for which a reader of version 3 would crop the images and cut the texts."""
BENT_MODEL: Final = FileFormat("hansa.model", 5)
"""A model with bends, which a reader of version 4 would take for further features."""
PART: Final = FileFormat("hansa.part", 1)
STATES: Final = FileFormat("hansa.states", 2)
"""Version 1 has no digest."""
CHECKPOINT: Final = FileFormat("hansa.checkpoint", 3, ResumeError)
"""Versions 1 and 2 have no header."""
