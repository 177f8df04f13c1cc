"""Gives a run's worker access to the gateway on its machine."""

from __future__ import annotations

from pathlib import Path

from hansa.deployment.worker.setup import OPEN_INTAKE
from hansa.fleet.intake.folder import IntakeFolder
from hansa.fleet.intake.program_side import DiskIntake


def _open_intake(home: Path, run: str, attempt: int) -> DiskIntake:
    return DiskIntake(IntakeFolder(home), run, attempt)


OPEN_INTAKE.provide(_open_intake)
