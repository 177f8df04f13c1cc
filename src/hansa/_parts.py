"""The five optional parts of Hansa. Every module that is not listed here belongs to the core.

The wheel contains all parts, but the core works without them. It reaches a part only through :mod:`hansa.config.registry`
and :mod:`hansa.core.services`. The import contract ``parts`` enforces that from this table.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from types import ModuleType
from typing import Final, NamedTuple, final


class Part(NamedTuple):
    """An optional part.

    Args:
        name: its name in errors and in the manual.
        packages: the packages and modules that do its work.
        adapters: its commands, and its other modules that build on a package of the core and lie in that package.
    """

    name: str
    packages: tuple[str, ...]
    adapters: tuple[str, ...]

    @property
    def modules(self) -> tuple[str, ...]:
        """All its packages and modules."""
        return (*self.packages, *self.adapters)


PARTS: Final = (
    Part(
        name="ML libraries, scripts and drivers",
        packages=(
            "hansa.client",
            "hansa.driver",
            "hansa.learners.flower",
            "hansa.learners.jax",
            "hansa.learners.keras",
            "hansa.learners.lightgbm",
            "hansa.learners.pretrained",
            "hansa.learners.script",
            "hansa.learners.sklearn",
            "hansa.learners.torch",
            "hansa.learners.xgboost",
        ),
        adapters=(
            "hansa.artifacts.adapter_folder",
            "hansa.artifacts.chat_prediction",
            "hansa.artifacts.pretrained_folder",
            "hansa.artifacts.sklearn_estimator",
            "hansa.migrations.lora",
            "hansa.cli.local.flower",
            "hansa.cli.local.import_project",
            "hansa.deployment.worker.launcher_packages",
            "hansa.deployment.worker.own_chats",
            "hansa.learners.training.round_spec",
            "hansa.simulation.baselines.chats",
            "hansa.starter.chat_plan",
            "hansa.simulation.workers.torch_fork_check",
        ),
    ),
    Part(
        name="analytics",
        packages=(
            "hansa.analytics",
            "hansa.cross_validation",
        ),
        adapters=("hansa.remote.queries",),
    ),
    Part(
        name="vertical learning",
        packages=(
            "hansa.vertical",
            "hansa.crypto.ot",
            "hansa.crypto.mpc.beaver",
            "hansa.crypto.mpc.secure_comparison",
            "hansa.crypto.mpc.secure_exponential",
            "hansa.crypto.mpc.secure_sigmoid",
        ),
        adapters=("hansa.cli.demo.vertical",),
    ),
    Part(
        name="research tools",
        packages=(
            "hansa.attacks",
            "hansa.auditing",
            "hansa.benchmarks",
            "hansa.decentralized",
            "hansa.distillation",
            "hansa.incentives",
            "hansa.search",
            "hansa.unlearning",
        ),
        adapters=(
            "hansa.cli.local.benchmark",
            "hansa.cli.local.grid",
            "hansa.cli.local.payouts",
            "hansa.cli.local.robustness_audit",
            "hansa.cli.local.tune",
            "hansa.cli.model.unlearn",
            "hansa.cli.privacy_audit",
            "hansa.horizontal.engine.coalition_game",
            "hansa.simulation.adversaries",
        ),
    ),
    Part(
        name="fleets",
        packages=(
            "hansa.device",
            "hansa.fleet",
        ),
        adapters=(
            "hansa.cli.fleet",
            "hansa.remote.fleet_export",
            "hansa.remote.fleet_runs",
        ),
    ),
)


@final
class MissingPartFinder:
    """The last finder on ``sys.meta_path``, which is asked only for a module that no other has found.

    Plans, commands, services and public names all end in an import, so this one place explains a missing part to all.
    """

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> None:
        """Raise ``MissingPart`` for a module of a part, and leave any other to Python's own error."""
        for part in PARTS:
            if name in part.modules:
                from hansa._installation import describe_machine
                from hansa.errors import MissingPart

                raise MissingPart(
                    f"this needs Hansa's optional part '{part.name}', which {describe_machine()} lacks"
                    f" ({name} is missing); install the complete package"
                )


def explain_missing_parts() -> None:
    """Register the finder; ``import hansa`` calls this."""
    sys.meta_path.append(MissingPartFinder())
