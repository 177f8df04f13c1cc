"""TensorBoard logging: scalars by round and the plan as text. Needs neither TensorFlow nor PyTorch."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, final

from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.errors import MissingExtra


@final
class TensorBoard:
    """A tracker that writes event files; show them with ``tensorboard --logdir FOLDER``.

    A run resumed in the same folder replaces the rounds that it repeats. Non-finite values are written as they are.
    Following a networked run again continues after the last round that the folder holds of it.

    Args:
        folder: the directory for the event files; created if missing.
        clock: returns the Unix time in seconds.

    Raises:
        MissingExtra: TensorBoard is not installed.
    """

    def __init__(self, folder: str | Path, clock: Callable[[], float] = time.time) -> None:
        try:
            from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
            from tensorboard.compat.proto import event_pb2, summary_pb2
            from tensorboard.plugins.text import metadata
            from tensorboard.summary.writer.event_file_writer import EventFileWriter
            from tensorboard.util import tensor_util
        except ImportError:
            raise MissingExtra("the TensorBoard tracker", "tensorboard") from None

        # The library is optional, so the parts that the other methods need are kept as attributes.
        self._event_pb2: Any = event_pb2
        self._summary_pb2: Any = summary_pb2
        self._text_metadata: Any = metadata
        self._tensor_util: Any = tensor_util
        self._writer_class: Any = EventFileWriter
        self._loader_class: Any = LegacyEventFileLoader

        self._writer: Any = None
        self._folder = Path(folder)
        self._clock = clock
        self._last_round = 0
        self._logged_steps: dict[str, int] = {}  # the last step of each tag that earlier trackers wrote
        self._is_remote = False

    def begin(self, info: RunInfo) -> None:
        """Open an event file and write the plan and run metadata."""
        # The files of a networked run end in its ID, so that a later tracker finds what is already logged.
        self._is_remote = bool(info.run_id)
        suffix = f".{info.run_id}" if self._is_remote else ""
        self._logged_steps = self._read_steps(suffix) if self._is_remote else {}

        self._writer = self._writer_class(str(self._folder), filename_suffix=suffix)
        if info.first_round:  # a start event makes TensorBoard discard the earlier events from this step on
            log = self._event_pb2.SessionLog(status=self._event_pb2.SessionLog.START)
            self._add(info.first_round + 1, session_log=log)

        self._last_round = info.first_round
        self._add_text("plan", f"```toml\n{info.plan}\n```", 0)
        metadata = {"digest": info.digest, "parties": info.parties, "parameters": info.parameters}
        self._add_text("run", "\n".join(f"- {name}: {value}" for name, value in metadata.items()), 0)

    def round(self, record: RoundRecord) -> None:
        """Write a round's metrics under their own names, and its clocks under ``time/``."""
        self._last_round = record.round
        self._add_scalars(
            {**record.metrics, "time/virtual_seconds": record.time, "time/real_seconds": record.seconds}, record.round
        )
        if record.note:
            self._add_text("notes", record.note, record.round)

        self._writer.flush()

    def end(self, end: RunEnd) -> None:
        """Write the run's status and cause, and close the file."""
        if self._is_remote and end.status == "interrupted":  # only the client stopped following it
            self._writer.close()
            return

        outcome = f"{end.status}: {end.cause}" if end.cause else end.status
        step = self._last_round
        self._add_text("end", outcome, step)
        for kind, counts in end.traffic.items():
            self._add_scalars({f"traffic/{kind}/{unit}": float(count) for unit, count in counts.items()}, step)
        for name, metrics in end.baselines.items():
            self._add_scalars({f"baseline/{name}/{metric}": value for metric, value in metrics.items()}, step)

        self._writer.close()

    def _read_steps(self, suffix: str) -> dict[str, int]:
        """Return the last step of each tag in the folder's event files that have this suffix."""
        steps: dict[str, int] = {}
        for file in self._folder.glob(f"events.out.tfevents.*{suffix}"):
            for event in self._loader_class(str(file)).Load():
                for value in event.summary.value:
                    steps[value.tag] = max(event.step, steps.get(value.tag, 0))
        return steps

    def _is_new(self, tag: str, step: int) -> bool:
        """Return whether no earlier tracker has logged a tag up to this step."""
        return step > self._logged_steps.get(tag, -1)

    def _add(self, step: int, **content: Any) -> None:
        self._writer.add_event(self._event_pb2.Event(wall_time=self._clock(), step=step, **content))

    def _add_scalars(self, values: Mapping[str, float], step: int) -> None:
        scalars = [
            self._summary_pb2.Summary.Value(tag=name, simple_value=value)
            for name, value in values.items()
            if self._is_new(name, step)
        ]
        if scalars:
            self._add(step, summary=self._summary_pb2.Summary(value=scalars))

    def _add_text(self, tag: str, content: str, step: int) -> None:
        if not self._is_new(tag, step):
            return

        value = self._summary_pb2.Summary.Value(
            tag=tag,
            metadata=self._text_metadata.create_summary_metadata(display_name=tag, description=""),
            tensor=self._tensor_util.make_tensor_proto(content.encode(), shape=()),
        )
        self._add(step, summary=self._summary_pb2.Summary(value=[value]))
