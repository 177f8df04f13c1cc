"""The ``[bundles]`` table of ``node.toml``."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Final, final

from hansa.config import schema
from hansa.config.bundles.format import DIGEST, MAX_BYTES, MAX_FILES
from hansa.config.programs import ENTRY, Program
from hansa.config.sandbox import NEEDS_LINUX, NOT_INSTALLED, Sandbox, find_sandbox_problem
from hansa.config.units import in_bytes
from hansa.deployment.wire.reasons import SANDBOX_REQUIRED
from hansa.errors import ConfigError

_SANDBOX_REMEDIES: Final = {
    NEEDS_LINUX: "run the node on Linux",
    NOT_INSTALLED: "install it with `sudo apt install bubblewrap` or `sudo dnf install bubblewrap`",
}
_MAX_PROBLEM_CHARS: Final = 300


@final
@dataclass(frozen=True)
class BundleSettings:
    """Whether and how a node runs code that comes with a plan.

    Args:
        enabled: whether the node accepts plans with a bundle.
        launcher: starts an approved bundle. ``{entry}`` in its command stands for a Python file. By default it is Hansa's
            own Python, in a sandbox without a network, and a machine that cannot make one refuses bundles. A launcher of
            your own has the settings of ``[programs.NAME]``, and is confined only if it has a ``sandbox``.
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
        if self.launcher is not None and not any(ENTRY in argument for argument in self.launcher.command):
            errors.append(f"launcher must pass {ENTRY} to Python, as in {example}")

        if not 1 <= self.max_size <= MAX_BYTES:
            errors.append(f"max_size must be between 1 and {MAX_BYTES}, not {self.max_size}")
        if not 1 <= self.max_files <= MAX_FILES:
            errors.append(f"max_files must be between 1 and {MAX_FILES}, not {self.max_files}")
        if errors:
            raise ConfigError("\n".join(errors))

    def choose_launcher(self) -> Program:
        """Return the owner's launcher, or else the default."""
        if self.launcher is not None:
            return self.launcher
        return Program(("{python}", ENTRY), sandbox=Sandbox())

    def explain_missing_sandbox(self) -> str:
        """Return why the launcher cannot have its sandbox, with the remedies; empty if it can, or if it needs none."""
        if self.choose_launcher().sandbox is None:
            return ""

        problem = find_sandbox_problem()
        if not problem:
            return ""

        remedy = _SANDBOX_REMEDIES.get(
            problem, "allow user namespaces, as `hansa doctor` explains, and restart the node"
        )
        return (
            f"{SANDBOX_REQUIRED}, but {problem[:_MAX_PROBLEM_CHARS]}; its owner can {remedy}. To run the code"
            " unconfined instead, with access to the node's keys and other datasets, the owner can set this under"
            f' [bundles] in node.toml: launcher = {{ command = ["{{python}}", "{ENTRY}"] }}'
        )

    def describe_confinement(self) -> str:
        """Tell the owner what approved code can reach."""
        sandbox = self.choose_launcher().sandbox
        if sandbox is None:
            return (
                "Unless your launcher confines it, the code can read and change everything that the node can,"
                " including its keys and other datasets."
            )

        readable = ", ".join(("its Python environment", *sandbox.read))
        network = "It can use the network, and so send the data anywhere." if sandbox.network else "It has no network."
        return f"The code runs in a sandbox, and can read only {readable} and the run's dataset. {network}"

    def resolve_paths(self, base: Path) -> BundleSettings:
        """Return the settings with the launcher's folders resolved against ``base``."""
        if self.launcher is None:
            return self
        return replace(self, launcher=self.launcher.resolve_paths(base))
