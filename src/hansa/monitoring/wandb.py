"""Weights & Biases experiment tracking."""

from __future__ import annotations

import contextlib
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal, final

from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.config.toml import tables_of
from hansa.errors import ConfigError, MissingExtra


@final
class WandB:
    """A tracker that logs to Weights & Biases: the plan as configuration, metrics by round, the run's end as summary.

    Only what Hansa reports is logged: no source code, no console, no machine, packages or repository. Offline,
    everything stays in a folder until ``wandb sync`` sends it. A networked run keeps its ID in Weights & Biases, and
    following it again with the same folder continues after the last logged round.

    Args:
        project: the project's name.
        mode: "offline" writes to the folder, "online" sends to the service, "disabled" does nothing.
        folder: where the folder ``wandb`` goes; None is the working directory.

    Raises:
        MissingExtra: the library is not installed.
        ConfigError: the mode is unknown.
    """

    def __init__(
        self,
        project: str,
        mode: Literal["offline", "online", "disabled"] = "offline",
        folder: str | Path | None = None,
    ) -> None:
        if mode not in {"offline", "online", "disabled"}:
            raise ConfigError(f"WandB: mode must be 'offline', 'online' or 'disabled', not {mode!r}")

        try:
            import wandb
        except ImportError:
            raise MissingExtra("the Weights & Biases tracker", "wandb") from None

        self._library: Any = wandb
        self._project = project
        self._mode = mode
        self._folder = None if folder is None else Path(folder)
        self._run: Any = None

        # A networked run can be followed again. An offline run cannot be asked for its last round, so a file holds it.
        self._cursor_file: Path | None = None
        self._already_logged = -1

    def begin(self, info: RunInfo) -> None:
        """Start a run in Weights & Biases, with the plan as its configuration."""
        if self._folder is not None:
            self._folder.mkdir(parents=True, exist_ok=True)

        settings = self._library.Settings(
            silent=True,
            console="off",
            disable_git=True,
            save_code=False,
            host="-",
            x_disable_stats=True,
            x_disable_meta=True,
            x_save_requirements=False,
        )
        metadata = {
            "digest": info.digest,
            "parties": info.parties,
            "parameters": info.parameters,
            "first_round": info.first_round,
        }

        self._cursor_file = None
        self._already_logged = -1
        identity = {}
        if info.run_id and self._mode != "disabled":
            self._read_cursor(info.run_id)
            identity["id"] = info.run_id
            if self._mode == "online":
                identity["resume"] = "allow"

        self._run = self._library.init(
            project=self._project,
            name=info.name or None,
            mode=self._mode,
            dir=None if self._folder is None else str(self._folder),
            config={"plan": tables_of(info.plan), **metadata},
            settings=settings,
            reinit="create_new",
            **identity,
        )

    def _read_cursor(self, run_id: str) -> None:
        """Find the cursor file of a networked run, and read the last round that an earlier tracker logged, if any."""
        name = sha256(f"{self._project}/{self._mode}/{run_id}".encode()).hexdigest()[:16]
        self._cursor_file = (self._folder or Path()) / "wandb" / f"hansa-{name}.round"
        with contextlib.suppress(OSError, ValueError):
            self._already_logged = int(self._cursor_file.read_text(encoding="ascii"))

    def round(self, record: RoundRecord) -> None:
        """Log a round's metrics."""
        if record.round <= self._already_logged:
            return

        values = {**record.metrics, "virtual_seconds": record.time, "real_seconds": record.seconds}
        if self._cursor_file is None:
            self._run.log(values, step=record.round)
            return

        self._run.log(values, step=record.round, commit=True)  # else the round would show only when the next one ends
        self._cursor_file.parent.mkdir(parents=True, exist_ok=True)
        self._cursor_file.write_text(str(record.round), encoding="ascii")

    def end(self, end: RunEnd) -> None:
        """Write traffic, baselines and the cause into the summary, and end the run."""
        is_detached = self._cursor_file is not None and end.status == "interrupted"  # the networked run continues
        summary: dict[str, Any] = {"status": "running" if is_detached else end.status, "cause": end.cause}
        for kind, counts in end.traffic.items():
            summary |= {f"traffic/{kind}/{unit}": count for unit, count in counts.items()}
        for name, metrics in end.baselines.items():
            summary |= {f"baseline/{name}/{metric}": value for metric, value in metrics.items()}

        self._run.summary.update(summary)
        self._run.finish(exit_code=1 if end.status == "failed" else 0)
