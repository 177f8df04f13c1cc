"""Download of a run's files into one folder, combining those on the hub with results stored on the local node."""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from hansa.artifacts import result_table, saved_run
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.patterns.skipped_rounds import UNTRAINED
from hansa.core.platforms import WINDOWS, make_private_folder, replace_file
from hansa.core.tensor import Array
from hansa.deployment.blocking import run_blocking
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.node import local_models
from hansa.deployment.transport import hub_client
from hansa.errors import ConfigError, StoreError
from hansa.monitoring.run_folder import record_lineage
from hansa.presentation.plots.choice import reuse_drawings
from hansa.reporting.answer_files import write_answer_files
from hansa.reporting.report import render_report

_NONE: Final[Mapping[str, Params]] = {}


@reuse_drawings()
def fetch(
    credentials: Credentials,
    run: str,
    folder: Path,
    local_params: Mapping[str, Params] = _NONE,
    tables: Mapping[str, Message] = {},
    model: bool = True,
    *,
    unshared: Mapping[str, Mapping[str, Array]] = {},
    exports: bool = True,
) -> list[Path]:
    """Write a run's files into ``folder`` atomically. Only this user has access to the folder.

    Args:
        credentials: the caller's credentials.
        run: the full run ID.
        folder: the destination, which must be empty or not exist.
        local_params: locally stored models by party, used if the hub has no model for the run.
        tables: other locally stored results by party; see :func:`local_models.tables`.
        model: whether to download the model too.
        unshared: the further tensors of ``local_params``; see :func:`local_models.read_unshared`.
        exports: whether a fetch with the model also writes the folder ``answer/``, whose figures take time to draw.

    Raises:
        ConfigError: the folder exists and is not empty.
        StoreError: the files cannot be written.
        HansaError: as for :func:`hansa.deployment.client.ask`.
    """
    # The files are gathered in a hidden folder, which is renamed at the end.
    staging = folder.with_name(f".{folder.name}.fetching")
    try:
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
            raise ConfigError(f"{folder} already exists; choose another with --out")

        # A fetch that was killed may have left the folder behind, with other files and wider permissions.
        if staging.exists():
            shutil.rmtree(staging)
        make_private_folder(staging)

        # The report shows the same figures as the exports, so it is rendered here if they are.
        with_exports = model and exports
        names = _download(credentials, run, staging, model, report=not with_exports)
        if "status.json" in names and "report.html" not in names:
            page = render_report(saved_run.read_run(staging))
            (staging / "report.html").write_bytes(page.encode())
            names = sorted([*names, "report.html"])

        names += _write_local_results(staging, names, local_params, tables, unshared)

        if "status.json" in names:
            names = list(
                dict.fromkeys([*names, *_write_answer(staging, with_exports)])
            )  # The hub may have sent files of these names.

        if WINDOWS and folder.exists():  # there a rename does not replace even an empty folder
            folder.rmdir()
        replace_file(staging, folder)
    except OSError as error:
        raise StoreError(f"{folder} cannot be written: {error.strerror or error}") from None
    finally:
        shutil.rmtree(staging, ignore_errors=True)  # After a successful download it no longer exists.

    return [folder / name for name in names]


def read_without_model(credentials: Credentials, run: str) -> saved_run.SavedRun:
    """Return a run's status and rounds as the hub has them, and keep no file.

    Raises:
        HansaError: as for :func:`hansa.deployment.client.ask`.
    """
    with TemporaryDirectory(prefix="hansa-") as scratch:
        _download(credentials, run, Path(scratch), model=False, report=False)
        return saved_run.read_run(Path(scratch))


def _download(credentials: Credentials, run: str, folder: Path, model: bool, *, report: bool = True) -> list[str]:
    """Download the files that the hub has, and return their names."""

    async def download() -> list[Path]:
        async with hub_client.calling(credentials) as hub:
            return await hub.fetch(run, folder, model, report=report)

    return [path.name for path in run_blocking(download())]


def _write_local_results(
    folder: Path,
    downloaded: Sequence[str],
    local_params: Mapping[str, Params],
    tables: Mapping[str, Message],
    unshared: Mapping[str, Mapping[str, Array]],
) -> list[str]:
    """Add this node's results to the ``downloaded`` files, and return the new files' names; see :func:`fetch`."""
    # A server on this node has stored its model before the hub found that no round had trained it.
    status = saved_run.read_tail(folder).status if "status.json" in downloaded else {}
    if str(status.get("cause")).startswith(UNTRAINED):
        return []

    paths: list[Path] = []
    hub_has_model = any(name.endswith(".safetensors") for name in downloaded)
    if not hub_has_model:
        paths += local_models.write(local_params, folder, unshared=unshared)
        if local_params and "status.json" in downloaded:
            record_lineage(folder)

    paths += local_models.write_results(tables, folder)
    return [path.name for path in paths]


def _write_answer(folder: Path, exports: bool) -> list[str]:
    """Write the tables and figures of the answer in the run's status, and return their paths within the folder."""
    status = saved_run.read_tail(folder).status
    contents = {
        result_table.path(folder, "server").name: result_table.get_answer(status, "csv"),
        result_table.ACCOUNTING_FILE: result_table.get_answer(status, "accounting"),
    }

    names = [name for name, content in contents.items() if content]
    for name in names:
        (folder / name).write_text(contents[name], encoding="utf-8", newline="")

    if exports:
        names += [path.relative_to(folder).as_posix() for path in write_answer_files(folder)]
    return names
