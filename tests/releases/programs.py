"""Runs the programs and plans that were written against a release."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

from tests.releases.harness import TIMEOUT, Breaks, Broken, find_last_error, run_command, scratch_folder


def check_programs(release: Path, breaks: Breaks) -> None:
    """Run each program of a release, and explain and simulate each of its plans, in a copy of their folder."""
    if not (release / "programs").exists():
        return

    with scratch_folder() as folder:
        shutil.copytree(release / "programs", folder, dirs_exist_ok=True)
        plans = sorted(Path().glob("*.toml"))  # now, because a program may write a deliberately invalid plan

        for program in sorted(Path().glob("*.py")):
            with breaks.step(str(program)):
                _run_program(program)

        for plan in plans:
            with breaks.step(str(plan)):
                run_command("explain", plan)
                run_command("simulate", plan)


def _run_program(program: Path) -> None:
    done = subprocess.run([sys.executable, program], capture_output=True, text=True, timeout=TIMEOUT, check=False)
    if done.returncode:
        raise Broken(find_last_error(done.stderr) or f"exit code {done.returncode}")
