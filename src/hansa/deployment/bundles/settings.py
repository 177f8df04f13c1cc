"""The ``[bundles]`` table of ``node.toml``."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, final

from hansa.config import schema
from hansa.config.bundles.format import DIGEST, MAX_BYTES, MAX_FILES
from hansa.config.programs import ENTRY, Program
from hansa.config.units import in_bytes
from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class BundleSettings:
    """Whether and how a node runs code that comes with a plan.

    Args:
        enabled: whether the node accepts plans with a bundle.
        launcher: starts an approved bundle, and is its only sandbox. ``{entry}`` in its command stands for a Python file.
        allow: the digests of bundles that count as approved, for every submitter and dataset.
        deny: the digests of bundles that are refused, even if they were approved before.
        max_size, max_files: the limits of one bundle.
    """

    enabled: bool = False
    launcher: Program | None = None
    allow: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()
    max_size: Annotated[int, schema.Text(in_bytes)] = MAX_BYTES
    max_files: int = MAX_FILES

    def __post_init__(self) -> None:
        errors = []
        for setting, digests in (("allow", self.allow), ("deny", self.deny)):
            for digest in digests:
                if not DIGEST.fullmatch(digest):
                    errors.append(
                        f"{setting} contains {digest[:80]!r}, but a bundle's digest is sha256: and 64 hexadecimal digits"
                    )

        example = f'launcher = {{ command = ["python", "{ENTRY}"] }}'
        if self.enabled and self.launcher is None:
            errors.append(f"enabled = true needs a launcher, such as {example}")
        if self.launcher is not None and not any(ENTRY in argument for argument in self.launcher.command):
            errors.append(f"launcher must pass {ENTRY} to Python, as in {example}")

        if not 1 <= self.max_size <= MAX_BYTES:
            errors.append(f"max_size must be between 1 and {MAX_BYTES}, not {self.max_size}")
        if not 1 <= self.max_files <= MAX_FILES:
            errors.append(f"max_files must be between 1 and {MAX_FILES}, not {self.max_files}")
        if errors:
            raise ConfigError("\n".join(errors))

    def resolve_paths(self, base: Path) -> BundleSettings:
        """Return the settings with the launcher's folders resolved against ``base``."""
        if self.launcher is None:
            return self
        return replace(self, launcher=self.launcher.resolve_paths(base))
