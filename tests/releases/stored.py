"""Opens, resumes and restores everything in the ``stored.tar.xz`` of a release."""

from __future__ import annotations

import tarfile
from pathlib import Path
from typing import Final

import hansa as hs
from tests.releases.harness import (
    Breaks,
    Table,
    ask_json,
    list_metrics,
    read_json,
    require_same,
    run_command,
    scratch_folder,
)
from tests.releases.stored_homes import check_homes

_RENAMED_COMMANDS: Final = {
    ("audit", "check"): ("audit", "verify-proof"),
    ("audit", "hub"): ("audit", "head", "--hub"),
    ("model", "check"): ("watermark", "detect"),
}
"""Today's words for the commands whose answers an archive recorded under another name."""


def check_stored(release: Path, breaks: Breaks) -> None:
    """Open all that a release stored, and compare it with what the release itself found in it."""
    corrected = _read_corrected(release)
    with scratch_folder() as folder:
        with tarfile.open(release / "stored.tar.xz") as archive:
            archive.extractall(folder, filter="tar")  # keeps the modes, which a home needs
        expected = read_json("expected.json")

        for name, run in expected["runs"].items():
            _check_ended_run(name, run, breaks)
            _check_interrupted_run(name, run, breaks, is_corrected=name in corrected)

        for command in expected["commands"]:
            with breaks.step(f"hansa {' '.join(command['words'])}"):
                require_same(command["answer"], ask_json(*_rename_command(command["words"])))

        with breaks.step("fetched/ada"):
            fetched = hs.read_run("fetched/ada")
            require_same(expected["federation"]["completed"]["metrics"], list_metrics(fetched.records), "metrics")
            fetched.model()

        check_homes(expected["federation"], breaks)


def _rename_command(words: list[str]) -> list[str]:
    command = (words[0], words[1])
    return [*_RENAMED_COMMANDS.get(command, command), *words[2:]]


def _read_corrected(release: Path) -> set[str]:
    """Return the names of the runs whose results a later bug fix has changed."""
    file = release / "corrected.txt"
    if not file.exists():
        return set()
    return {line.partition(":")[0].strip() for line in file.read_text(encoding="utf-8").splitlines()}


def _check_ended_run(name: str, expected: Table, breaks: Breaks) -> None:
    plan = Path(f"{name}.toml")
    folder = Path("runs", name)
    interrupted = Path("runs", f"{name}-interrupted")

    with breaks.step(f"{plan}: the same plan"):
        require_same(expected["digest"], hs.Plan.load(plan).digest, "digest")

        # A folder's plan has a number in place of a cohort such as "all", and then another digest.
        stored_digest = read_json(folder / "status.json")["digest"]
        require_same(stored_digest, hs.Plan.load(folder / "plan.toml").digest, "digest in the run's folder")

    with breaks.step(f"{folder}: its records"):
        saved = hs.read_run(folder)
        require_same(0, saved.unread, "unread lines")
        require_same(expected["metrics"], list_metrics(saved.records), "metrics")
        run_command("report", folder)
        run_command("compare", folder, interrupted if interrupted.exists() else folder)

    if expected["model"]:
        with breaks.step(f"{folder}: its model"):
            saved = hs.read_run(folder)
            require_same(expected["model"], saved.params.flat.tolist(), "parameters")
            if not expected.get("bare tensors"):
                saved.model()

    if expected["predictions"]:
        with breaks.step(f"{folder}: its predictions"):
            require_same(expected["predictions"], hs.read_run(folder).predict("tables/new.csv"), "predictions")


def _check_interrupted_run(name: str, expected: Table, breaks: Breaks, *, is_corrected: bool) -> None:
    """Check that the run resumes from its checkpoint, and ends as the uninterrupted run did."""
    folder = Path("runs", f"{name}-interrupted")
    if not folder.exists():
        return

    with breaks.step(f"{folder}: resume"):
        # The last recorded round may lie after the checkpoint, and is then made again.
        kept = list_metrics(hs.read_run(folder).records)[:-1]
        resumed = hs.simulate(Path(f"{name}.toml"), folder=folder, resume=True).raise_if_failed()
        metrics = list_metrics(resumed.history)

        require_same("completed", resumed.status, "status")
        require_same(kept, metrics[: len(kept)], "metrics before the checkpoint")
        if not is_corrected:
            require_same(expected["metrics"], metrics, "metrics")
