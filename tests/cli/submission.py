"""What ``hansa submit`` would send for a plan file, without a hub."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from hansa.cli.home import hint
from hansa.deployment.placement import Deployment
from hansa.remote import plan_source


def load_submission(
    file: Path, overrides: Sequence[str], *, scratch: Path | None = None, build_model: bool = False
) -> tuple[str, str, Deployment, dict[str, Path]]:
    """Return a plan's text, its name, its placement, and the files to upload: initial models and the code bundle."""
    source = plan_source.read_source(file, overrides, hint)
    text, files = plan_source.pack(source, scratch, build_model, hint)
    return text, source.name, source.deployment, files
