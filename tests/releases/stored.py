"""Opens and restores everything in the ``stored.tar.xz`` of a release. README.md says what has to hold."""

from __future__ import annotations

import tarfile
from pathlib import Path
from typing import Any, Final

import hansa as hs
from hansa.errors import ConfigError, ResumeError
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

_SUMMED_COX_RUN: Final = "hazards"
"""Hansa no longer sums the Cox loss over sites, so this run keeps its records and its model, but cannot resume."""
_EXACT_DEFAULTS: Final = 'defaults = "0.8"'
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
                _check_command(_rename_command(command["words"]), command["answer"])

        with breaks.step("fetched/ada"):
            fetched = hs.read_run("fetched/ada")
            require_same(expected["federation"]["completed"]["metrics"], list_metrics(fetched.records), "metrics")
            fetched.model()

        check_homes(expected["federation"], breaks)


def _check_command(words: list[str], answer: Any) -> None:
    """Repeat a command that reads stored files. One that reads a plan file may answer for today's defaults."""
    if words[0] == "explain":
        run_command(*words)
    elif words[0] in ("tune", "grid"):
        for status in Path(words[-1]).rglob("status.json"):
            require_same(0, hs.read_run(status.parent).unread, "unread lines")
    elif words[:2] == ["predict", "runs/scorecard"]:
        _check_scores(answer, ask_json(*words), host="shop")
    else:
        require_same(answer, ask_json(*words))


def _check_scores(recorded: Table, found: Table, host: str) -> None:
    """Compare a card's answers. A release ranked the host's total among the reasons, and today it stands beside them."""
    columns = [name for name in recorded if name.startswith("reason_")]
    require_same({name: values for name, values in recorded.items() if name not in columns}, found)

    for row, shortfall in enumerate(found[f"shortfall_{host}"]):
        recorded_reasons = [recorded[name][row] for name in columns]
        named = [reason for reason in recorded_reasons if reason not in (host, "")]
        require_same(named, [found[name][row] for name in columns if found[name][row]], f"reasons[{row}]")
        require_same(host in recorded_reasons, shortfall > 1e-4, f"shortfall[{row}] > 0")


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

    # A plan file gets today's defaults, and so perhaps another digest. A run keeps the one that it has recorded.
    with breaks.step(f"{plan}: it can be read"):
        hs.Plan.load(plan)
    with breaks.step(f"{folder}: its recorded digest"):
        require_same(read_json(folder / "status.json")["digest"], hs.read_run(folder).status["digest"], "digest")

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
    """Check that the run resumes, or else is refused and leaves a model from which a new run starts.

    A run with the defaults of 0.8.0 must resume, and end as the uninterrupted run did.
    """
    plan = Path(f"{name}.toml")
    folder = Path("runs", f"{name}-interrupted")
    if not folder.exists():
        return

    with breaks.step(f"{folder}: resume"):
        is_exact = _EXACT_DEFAULTS in plan.read_text(encoding="utf-8") and name != _SUMMED_COX_RUN

        # The last recorded round may lie after the checkpoint, and is then made again.
        kept = list_metrics(hs.read_run(folder).records)[:-1]
        try:
            resumed = hs.simulate(plan, folder=folder, resume=True).raise_if_failed()
        except ResumeError as refusal:
            if is_exact:
                raise
            require_same(kept, list_metrics(hs.read_run(folder).records)[:-1], "metrics after the refusal")
            _check_warm_start(plan, folder, str(refusal), expected)
            return

        metrics = list_metrics(resumed.history)
        require_same("completed", resumed.status, "status")
        require_same(kept, metrics[: len(kept)], "metrics before the checkpoint")
        if is_exact and not is_corrected:
            require_same(expected["metrics"], metrics, "metrics")


def _check_warm_start(plan: Path, folder: Path, refusal: str, expected: Table) -> None:
    """Check that a run which cannot resume has its last model, and that the warm start works which its refusal offers."""
    has_driver = bool(
        hs.Plan.load(plan).protocol.driver
    )  # its checkpoint has a model only once the driver has returned
    if expected["model"] and not has_driver:
        require_same(True, hs.read_run(folder).params.size > 0, "whether it has a model")
    if "inputs.model=" not in refusal:
        return

    try:
        hs.simulate(plan, inputs={"model": folder / "model.safetensors"}).raise_if_failed()
    except ConfigError as error:
        # With today's defaults, the plan file may not suit its data at all. The model must not be the obstacle.
        require_same(_explain_rejection(plan), str(error), "why the plan is rejected")


def _explain_rejection(plan: Path) -> str:
    """Return why a plan cannot be simulated from scratch; empty if it can."""
    try:
        hs.simulate(plan).raise_if_failed()
    except ConfigError as error:
        return str(error)
    return ""
