"""Write a run folder: the run's results and the checkpoint from which it can resume.

::

    plan.toml               the plan that ran
    manifest.json           everything that determined a simulated run
    status.json             the run's current status
    metrics.jsonl           one record per round, at full precision
    metrics.csv             the same as a table
    parties.csv             per-party evaluation metrics, by round
    features.json           the feature schema and preprocessing, reused for inference
    model.safetensors       the final model, or the unfinished one of a run that ended early
    best.safetensors        the best round's model, if it differs from the final one
    personal-PARTY.safetensors  a party's own model, if states.bin does not determine it
    result-PARTY.csv        a party's result, if it is tabular
    part-PARTY.safetensors  a party's part of a model that is split across parties
    states.bin              the other parties' final states; like the parts, input for later runs
    messages.json           message and byte counts by message type
    environment.json        package versions and machine details
    report.html             a single-page report
    checkpoint.bin          the latest checkpoint
    checkpoint-R.bin        the checkpoint of round R, if the simulation retains it
"""

from __future__ import annotations

import json
import math
import os
import platform
import sys
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from importlib.metadata import version
from pathlib import Path
from typing import Any, final

import msgspec

from hansa.artifacts import (
    checkpoint_file,
    formats,
    manifest_file,
    model_file,
    part_file,
    personal_models,
    prediction,
    result_table,
)
from hansa.artifacts.gains import Gains
from hansa.artifacts.manifest import Manifest
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo, plain
from hansa.artifacts.round_timing import RoundTiming
from hansa.artifacts.saved_run import read_tail
from hansa.artifacts.strict_json import dumps
from hansa.artifacts.unfinished_model import read_mark
from hansa.config.bundles.format import FILE as BUNDLE_FILE
from hansa.config.toml import to_toml
from hansa.core.csv_output import format_csv
from hansa.core.learner import Learner
from hansa.core.metric_names import read_figures
from hansa.core.params import Params
from hansa.core.platforms import fsync, write_atomically
from hansa.core.protocol import Verdict
from hansa.core.round_notes import RoundNote
from hansa.core.table.codebook_keys import to_file_keys
from hansa.core.tensor import Array
from hansa.core.update import Credit
from hansa.data import FederatedData
from hansa.errors import ConfigError, ResumeError
from hansa.privacy.lineage import Ancestor
from hansa.reporting.report import report

_RESULTS = (
    "status.json",
    "metrics.csv",
    "parties.csv",
    "model.safetensors",
    "best.safetensors",
    "states.bin",
    "messages.json",
    "report.html",
    manifest_file.FILE,
    checkpoint_file.FILE,
    BUNDLE_FILE,
    "codebook.toml",
)
"""Files that a new run must delete because it does not overwrite them at the start."""


@final
class RunFolder:
    """A tracker that writes a run's results and checkpoints to a folder.

    *Guarantees*: every file except ``metrics.jsonl`` is replaced atomically, so a crash leaves either the old or the new
    version. ``metrics.jsonl`` grows by one line per round, and a checkpoint records which prefix of it belongs to the
    checkpoint. A resumed run produces the same metrics as an uninterrupted one, except for wall-clock times.

    Args:
        path: the folder; created if missing.
        resume: whether to resume the run in the folder.
        replace: whether to overwrite the run in the folder. Only that run's files are deleted, when the new run starts.
        sync: whether to flush each file to stable storage, which a folder that can be written again does not need.

    Raises:
        ConfigError: the folder already holds a run and neither flag is set, or it cannot be created.
    """

    def __init__(
        self,
        path: Path,
        resume: bool = False,
        replace: bool = False,
        *,
        sync: bool = True,
    ) -> None:
        self._syncs = sync
        self.path = path
        self._resumes = resume
        if not resume and not replace and holds_run(path):
            raise ConfigError(
                f"{path} already holds a run: pass replace=True to overwrite it, folder='{path}-*' for a new numbered"
                f" folder, or resume=True to continue it"
            )

        try:
            path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"{path} cannot be created: {error.strerror}") from None

        self._records: list[RoundRecord] = []
        self._checkpoint_prefix = b""  # the lines of metrics.jsonl that a loaded checkpoint covers

        # The running hash and the size of metrics.jsonl, which each checkpoint records.
        self._hash = checkpoint_file.start_checksum(b"")
        self._size = 0

        self._status: dict[str, Any] = {}  # the content of status.json
        self._lineage = ""  # the model's ancestors, which `begin` sets and `write_model` records

    def begin(self, info: RunInfo) -> None:
        """Write the plan, environment and initial status."""
        if not self._resumes:
            self._delete_earlier_results()
        elif read_mark(self.path / model_file.FILE):  # the run's next end replaces its unfinished models
            for name in (model_file.FILE, model_file.BEST):
                (self.path / name).unlink(missing_ok=True)

        self._lineage = "" if info.statement is None else info.statement.dump_lineage(info.name)
        self._replace("plan.toml", info.plan.encode())
        if info.bundle:
            self._replace(BUNDLE_FILE, info.bundle)
        if info.learned_codebook:
            self._replace("codebook.toml", to_toml({"codebook": to_file_keys(info.learned_codebook)}).encode())

        self._replace("environment.json", _encode_json(formats.ENVIRONMENT.mark(environment())))
        self._status = _build_initial_status(info)

        # A resumed run repeats the rounds after its checkpoint.
        self._rewrite(self._checkpoint_prefix)
        self._checkpoint_prefix = b""
        self._replace("status.json", _encode_json(self._status))

    def _delete_earlier_results(self) -> None:
        files = [self.path / name for name in _RESULTS]
        table_patterns = (result_table.PATTERN, result_table.ACCOUNTING_FILE, *result_table.ANSWER_PATTERNS)
        for pattern in (*table_patterns, part_file.PATTERN, personal_models.PATTERN):
            files += self.path.glob(pattern)
        files += retained_checkpoints(self.path).values()

        for file in files:
            file.unlink(missing_ok=True)

    def annotate(self, entries: Mapping[str, Any]) -> None:
        """Add entries to the status that only the runtime knows, such as the machines of a networked run."""
        if entries:
            self._status |= entries
            self._replace("status.json", _encode_json(self._status))

    def round(self, record: RoundRecord) -> None:
        """Append a round."""
        self._records.append(record)
        line = _encode_record(record)
        self._hash.update(line)
        self._size += len(line)
        with (self.path / "metrics.jsonl").open("ab") as out:
            out.write(line)

    def end(self, end: RunEnd) -> None:
        """Write the CSV tables, the final status and the report."""
        self.write_end(end)
        self.write_report()

    def write_end(self, end: RunEnd) -> None:
        """Write the CSV tables and the final status."""
        self._replace("metrics.csv", _encode_csv(_round_rows(self._records)))
        self._replace("parties.csv", _encode_csv(_party_rows(self._records)))
        self._replace("messages.json", _encode_json(dict(sorted(end.traffic.items()))))

        self._status |= {
            "status": end.status,
            "cause": end.cause,
            "remedy": end.remedy,
            "seconds": end.seconds,
            "failures": dict(end.failures),
            "baselines": {name: dict(metrics) for name, metrics in end.baselines.items()},
        }
        if end.gains:
            self._status["gains"] = dict(end.gains)
        if end.answer:
            self._status["answer"] = dict(end.answer)
        self._replace("status.json", _encode_json(self._status))

    def write_report(self) -> None:
        """Write the report of what the folder holds now."""
        self._replace("report.html", report(self.path).encode())

    def write_manifest(self, manifest: Manifest) -> None:
        """Write the manifest of a simulated run."""
        self._replace(manifest_file.FILE, manifest_file.encode(manifest))

    def write_features(self, data: FederatedData) -> None:
        """Write the feature schema, so that inference can apply the same preprocessing."""
        self._replace(prediction.FILE, prediction.serialize_schema(data))

    def write_model(
        self,
        params: Params,
        learner: Learner | None = None,
        *,
        best: bool = False,
        unshared: Mapping[str, Array] = {},
        party: str = "",
        metadata: Mapping[str, str] = {},
    ) -> None:
        """Write the final model, the best one, or a party's own; see :func:`hansa.artifacts.model_file.write`."""
        path = self.path / (model_file.BEST if best else model_file.FILE)
        if party:
            path = personal_models.get_path(self.path, party)
            metadata = {**metadata, model_file.PARTY: party}

        lineage = "" if party else self._lineage  # the run's DP guarantee does not cover a personalized model
        model_file.write(path, params, learner, lineage=lineage, unshared=unshared, metadata=metadata)

    def write_checkpoint(
        self, snapshot: Sequence[bytes | memoryview], history: Sequence[RoundRecord], *, keep: bool = False
    ) -> None:
        """Write a checkpoint, with the length and hash of the matching ``metrics.jsonl`` prefix.

        Args:
            snapshot: the serialized snapshot, in chunks.
            history: the round records so far.
            keep: whether to also retain it as ``checkpoint-R.bin``.
        """
        # The checkpoint must cover exactly `history`, so the log is written again if it holds other rounds.
        if len(history) != len(self._records):
            self._records = list(history)
            self._rewrite(b"".join(_encode_record(record) for record in history))

        with (self.path / "metrics.jsonl").open("ab") as lines:  # Windows cannot fsync a read-only file
            fsync(lines.fileno())

        content = checkpoint_file.encode(snapshot, self._size, self._hash.digest())
        self._replace(checkpoint_file.FILE, *content)
        if keep:
            self._replace(f"checkpoint-{history[-1].round}.bin", *content)

    def checkpoint(self) -> tuple[memoryview, list[RoundRecord]]:
        """Load the latest snapshot and its records. :meth:`begin` then truncates ``metrics.jsonl`` to those records.

        Raises:
            ResumeError: the checkpoint is missing, corrupt or in a newer format.
        """
        checkpoint = checkpoint_file.load(self.path)
        try:
            with (self.path / "metrics.jsonl").open("rb") as lines:
                prefix = lines.read(checkpoint.log_size)
        except OSError:
            prefix = b""

        if checkpoint_file.start_checksum(prefix).digest() != checkpoint.log_checksum:
            raise ResumeError(
                f"metrics.jsonl in {self.path} does not match the checkpoint; restore the file, or restart the run from scratch"
            )

        self._checkpoint_prefix = prefix
        self._records = [_decode_record(line) for line in prefix.splitlines()]
        return checkpoint.snapshot, list(self._records)

    def _rewrite(self, lines: bytes) -> None:
        """Replace the content of ``metrics.jsonl`` with ``lines``."""
        self._hash = checkpoint_file.start_checksum(lines)
        self._size = len(lines)
        self._replace("metrics.jsonl", lines)

    def _replace(self, name: str, *content: bytes | memoryview) -> None:
        """Replace a file atomically."""
        write_atomically(self.path / name, *content, durable=self._syncs)


def _build_initial_status(info: RunInfo) -> dict[str, Any]:
    status: dict[str, Any] = {
        "status": "running",
        "cause": "",
        "name": info.name,
        "digest": info.digest,
        "rounds": info.rounds,
        "parties": info.parties,
        "parameters": info.parameters,
        "settings": dict(info.settings),
        "members": dict(info.members),
        "virtual": info.virtual,
        "began": info.began,
        "inputs": dict(info.inputs),
        "statement": msgspec.to_builtins(info.statement),
    }
    if info.examples:
        status["examples"] = info.examples
    if info.signature:
        status["signature"] = info.signature
    return formats.RUN.mark(status)


def add_baselines(folder: Path, baselines: Mapping[str, Mapping[str, float]], *, gains: Gains | None = None) -> None:
    """Add baseline metrics to a finished run and regenerate its report.

    Args:
        folder: the run folder.
        baselines: as in :class:`~hansa.artifacts.records.RunEnd`.
        gains: the comparison on each party's own test rows, if there is one.
    """
    status = json.loads((folder / "status.json").read_text(encoding="utf-8"))
    status["baselines"] = {name: dict(metrics) for name, metrics in baselines.items()}
    if gains is not None:
        status["gains"] = gains.to_dict()
    (folder / "status.json").write_bytes(_encode_json(status))
    (folder / "report.html").write_text(report(folder), encoding="utf-8")


def add_ancestors(folder: Path, ancestors: Iterable[Ancestor]) -> None:
    """Add ancestors to the privacy statement of the run in a folder, and regenerate its report."""
    statement = read_tail(folder).statement
    if statement is None:
        return

    linked = statement.with_lineage([*statement.ancestors, *ancestors], statement.fingerprints)
    if linked != statement:
        status = json.loads((folder / "status.json").read_text(encoding="utf-8"))
        files = RunFolder(folder, resume=True)
        files._replace("status.json", _encode_json(status | {"statement": msgspec.to_builtins(linked)}))
        record_lineage(folder)
        files.write_report()


def record_lineage(folder: Path) -> None:
    """Write the lineage of the run in a folder into its model files."""
    run = read_tail(folder)
    for path in (folder / model_file.FILE, folder / model_file.BEST):
        # A file without a layout is recognized by having no metadata at all, so it must not gain any.
        if run.statement is not None and path.is_file() and model_file.has_layout(path):
            model_file.replace_lineage(path, run.statement.dump_lineage(str(run.status.get("name") or "")))


def retained_checkpoints(path: Path) -> dict[int, Path]:
    """Return the retained checkpoints in a run folder, keyed by round."""
    by_suffix = {file.stem.removeprefix("checkpoint-"): file for file in path.glob("checkpoint-*.bin")}
    return {int(round): file for round, file in by_suffix.items() if round.isdecimal()}


def holds_run(path: Path) -> bool:
    """Return whether a folder holds a run."""
    return (path / "status.json").exists()


def numbered(path: Path) -> Path:
    """Replace a trailing ``-*`` in a path with the next run number; return other paths unchanged.

    A later plan can refer to the newest such run as ``run:NAME``.
    """
    if not path.name.endswith("-*"):
        return path

    stem = path.name.removesuffix("*")
    suffixes = [entry.name.removeprefix(stem) for entry in path.parent.glob(f"{stem}*")]
    last_number = max((int(suffix) for suffix in suffixes if suffix.isdecimal()), default=0)
    return path.with_name(f"{stem}{last_number + 1}")


def environment() -> dict[str, Any]:
    """Return the run's environment: versions, platform and cores, but no name of a user or a machine."""
    return {
        "python": platform.python_version(),
        "implementation": sys.implementation.name,
        "system": platform.system(),
        "machine": platform.machine(),
        "cores": os.cpu_count(),
        "packages": dict(_read_package_versions()),
    }


@cache
def _read_package_versions() -> Mapping[str, str]:
    """Return the versions of the main packages. Cached, because a hub writes a folder for every run that is fetched."""
    packages = {}
    for name in ("hansa", "numpy", "msgspec", "torch", "scikit-learn"):
        try:
            packages[name] = version(name)
        except ModuleNotFoundError:
            continue
    return packages


def _encode_record(record: RoundRecord) -> bytes:
    return dumps(formats.METRICS.mark(plain(record))).encode() + b"\n"


def _decode_record(line: bytes) -> RoundRecord:
    data = formats.METRICS.unmark(json.loads(line), "metrics.jsonl")
    parties = {name: _decode_metrics(values) for name, values in data.pop("parties").items()}
    verdicts = msgspec.convert(data.pop("verdicts", {}), dict[str, Verdict])
    credits = msgspec.convert(data.pop("credits", {}), dict[str, Credit])
    metrics = _decode_metrics(data.pop("metrics"))
    pace = msgspec.convert(data.pop("pace", {}), RoundTiming)
    data["notes"] = msgspec.convert(data.get("notes", ()), tuple[RoundNote, ...])

    return RoundRecord(metrics=metrics, parties=parties, verdicts=verdicts, credits=credits, pace=pace, **data)


def _decode_metrics(data: Mapping[str, float | None]) -> dict[str, float]:
    """Restore the NaN that JSON stores as null."""
    return {name: math.nan if value is None else value for name, value in data.items()}


def _encode_json(data: Mapping[str, Any]) -> bytes:
    return dumps(data, indent=2).encode() + b"\n"


def _round_rows(records: Iterable[RoundRecord]) -> list[dict[str, Any]]:
    return [
        {"round": record.round, "time": record.time, "seconds": record.seconds, **record.metrics, "note": record.note}
        for record in records
    ]


def _party_rows(records: Iterable[RoundRecord]) -> list[dict[str, Any]]:
    rows = []
    for record in records:
        for party, metrics in record.parties.items():
            rows.append({"round": record.round, "party": party, **metrics})
        if not record.parties and "examples" in record.sums:
            rows.append({"round": record.round, "party": "(all)", **_select_pooled(record)})
    return rows


def _select_pooled(record: RoundRecord) -> dict[str, float]:
    """Return the metrics of all parties together, under the names of a single party's."""
    figures = read_figures(record.metrics).values()
    pooled = {figure.name.without_split: figure.value for figure in figures if figure.spread is not None}
    return {**pooled, "examples": record.sums["examples"][0]}


def _encode_csv(rows: Sequence[Mapping[str, Any]]) -> bytes:
    """Render rows as CSV, with the union of their columns."""
    columns = dict.fromkeys(column for row in rows for column in row)
    text = format_csv(columns, ([row.get(column, "") for column in columns] for row in rows), "\r\n")
    return text.encode("utf-8", "backslashreplace")
