"""How an owner's command or console gets the comparison of :mod:`hansa.deployment.node.own_comparisons`."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from hansa.artifacts import model_file, personal_models
from hansa.artifacts.comparison_file import write_own_comparison
from hansa.artifacts.saved_run import read_tail
from hansa.config.toml import tables_of
from hansa.core.assessment import OwnComparison
from hansa.core.platforms import WINDOWS, replace_file, write_atomically
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.node import local_models, owner_socket
from hansa.deployment.node.comparison_messages import ShowComparison, StartComparison, locate_compared_model
from hansa.deployment.outputs import fetching
from hansa.deployment.wire.worker_messages import ComparisonState
from hansa.errors import ConfigError, HansaError, StoreError, Unreachable
from hansa.reporting.facts import get_kind
from hansa.reporting.report import report

MAX_WAIT: Final = 60.0
"""The seconds for which a fetch waits for the comparison. The node then continues without it."""
_MAX_WAIT_FOR_TEXTS: Final = 600.0
"""The same for a model of texts, which takes minutes to train and to answer."""
_POLL_INTERVAL: Final = 0.2


def get_comparison(home: Path, run: str) -> OwnComparison:
    """Return the state of a run's comparison at the node in ``home``. Raises as :func:`owner_socket.ask` does."""
    return owner_socket.ask(home, ShowComparison(run), ComparisonState).own


def add_comparison(home: Path, run: str, folder: Path, notify: Callable[[str], None]) -> OwnComparison | None:
    """Add the owner's comparison to a fetched run and its report; return None if it has no model of this site's rows.

    The run is already fetched, so a failure is part of the result. ``notify`` is told before any wait.
    """
    model = _find_model(folder)
    if model is None and not _is_vertical_training(folder):
        return None

    try:
        comparison = get_comparison(home, run)
        if comparison.can_start:
            comparison = _start(home, run, model)
        if comparison.state == "running":
            seconds = _MAX_WAIT_FOR_TEXTS if _reads_texts(model) else MAX_WAIT
            notify(
                f"Training a model on this site's rows alone, for comparison; waiting up to {seconds:g} s (Ctrl-C skips)"
            )
            comparison = _wait(home, run, seconds)
    except HansaError as error:
        comparison = OwnComparison("failed", reason=str(error))

    if comparison.state == "none":
        return None

    try:
        _write_comparison(folder, comparison)
    except (HansaError, OSError) as error:
        notify(f"the comparison could not be added to the report: {error}")
    return comparison


def add_finished_comparison(home: Path, run: str, folder: Path) -> None:
    """Add the owner's comparison to a fetched run and its report if the node has made it, and start none."""
    try:
        comparison = get_comparison(home, run)
    except Unreachable:  # the hub's files need no running node
        return

    if comparison.state == "done":
        _write_comparison(folder, comparison)


def _write_comparison(folder: Path, comparison: OwnComparison) -> None:
    write_own_comparison(folder, comparison.without_quotes())
    write_atomically(folder / "report.html", report(folder).encode())


def request_comparison(home: Path, credentials: Credentials, run: str) -> None:
    """Fetch a run's model, and have the node begin its comparison.

    Raises:
        HansaError: the model cannot be fetched, or the node cannot be reached.
    """
    if not get_comparison(home, run).can_start:
        return

    with TemporaryDirectory(prefix="hansa-") as scratch:
        folder = Path(scratch, "run")
        fetching.fetch(credentials, run, folder, local_models.models(home, run), exports=False)
        local_models.write_personal(home, run, folder)

        model = _find_model(folder)
        if model is None and not _is_vertical_training(folder):
            raise ConfigError("the run has no model that this site may fetch, so there is nothing to compare")
        _start(home, run, model)


def _find_model(folder: Path) -> Path | None:
    """Return the model that the site would use: its personalized one, or else the global one.

    After a refit, the global model has trained on the site's held-out rows, so the model that the run scored stands in.
    """
    global_model = model_file.BEST if _has_refit(folder) else model_file.FILE
    candidates = (folder / personal_models.FETCHED, folder / global_model)
    return next(filter(Path.is_file, candidates), None)


def _reads_texts(model: Path | None) -> bool:
    signature = None if model is None else model_file.read_signature(model)
    return signature is not None and signature.preparation.get("scheme") == "text"


def _has_refit(folder: Path) -> bool:
    if not (folder / "plan.toml").is_file():
        return False
    protocol = tables_of((folder / "plan.toml").read_text(encoding="utf-8")).get("protocol")
    return isinstance(protocol, Mapping) and protocol.get("refit") is True


def _is_vertical_training(folder: Path) -> bool:
    """Return whether a fetched run has trained a model of which each node keeps a part."""
    if not (folder / "status.json").is_file():
        return False
    kind = get_kind(read_tail(folder))
    return kind.layout == "vertical" and kind.output == "model"


def _start(home: Path, run: str, model: Path | None) -> OwnComparison:
    """Begin the comparison of a model or, for None, of the one of which the node has a part."""
    if model is not None:
        _copy_into_home(home, run, model)

    request = StartComparison(run, is_personal=model is not None and model.name == personal_models.FETCHED)
    return owner_socket.ask(home, request, ComparisonState).own


def _copy_into_home(home: Path, run: str, model: Path) -> None:
    """Copy a model into the home, because a node that runs as a service may see no other folder."""
    target = locate_compared_model(home, run)
    try:
        owner = home.stat()
        for folder in (target.parent.parent, target.parent):
            folder.mkdir(mode=0o700, exist_ok=True)
            _hand_over(folder, owner)

        # A second fetch must not overwrite the file while a worker reads it.
        with TemporaryDirectory(dir=target.parent) as scratch:
            copy = shutil.copyfile(model, Path(scratch, target.name))
            _hand_over(copy, owner)
            replace_file(copy, target)
    except OSError as error:
        raise StoreError(f"{target} cannot be written: {error.strerror or error}") from None


def _hand_over(path: Path, owner: os.stat_result) -> None:
    """Give the node's user a file that root has written."""
    if not WINDOWS and os.geteuid() == 0:
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _wait(home: Path, run: str, seconds: float) -> OwnComparison:
    comparison = OwnComparison("running")
    deadline = time.monotonic() + seconds
    with suppress(KeyboardInterrupt):
        while comparison.state == "running" and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL)
            comparison = get_comparison(home, run)

    if comparison.state == "available":
        return OwnComparison("failed", reason="the node was restarted meanwhile; fetch the run again")
    return comparison
