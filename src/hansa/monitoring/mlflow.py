"""MLflow experiment tracking."""

from __future__ import annotations

import os
import re
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, final
from urllib.parse import quote, unquote

from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.config.toml import respell_text, tables_of
from hansa.errors import ConfigError, LinkError, MissingExtra
from hansa.reporting.compare import flat

_STATUS: Final = {"completed": "FINISHED", "stopped": "FINISHED", "interrupted": "KILLED", "failed": "FAILED"}
_MAX_VALUE_LENGTH: Final = 500
_MAX_KEY_BYTES: Final = 240
_BATCH: Final = 100
"""The number of parameters or metrics in one request."""
_MIN_SECRET_LENGTH: Final = 8
"""A shorter value in a URI's query is not masked, because masking one such as that of ssl=1 would garble the message."""
_FILE_STORE: Final = "MLFLOW_ALLOW_FILE_STORE"
_NOTHING_LOGGED: Final = -1
"""Stands for the last logged round if there is none. Round 0 is the evaluation of the initial model."""


@final
class MLflow:
    """A tracker that logs to MLflow: settings as parameters, metrics by round, and the final status as tags.

    It uses its own client and does not touch MLflow's global state. MLflow accepts a file store only if
    ``MLFLOW_ALLOW_FILE_STORE`` is set, so the tracker sets that variable, if unset, when ``uri`` is a folder.
    Following a networked run again continues its MLflow run after the last logged round.

    Args:
        experiment: the experiment name; created if missing.
        uri: a tracking server, a database or a ``file:`` URI. Defaults to ``MLFLOW_TRACKING_URI``, then to ``./mlruns``.
            Nothing leaves the machine unless one of these names a server.
        clock: returns the Unix time in seconds.

    Raises:
        MissingExtra: MLflow is not installed.
        ConfigError: the tracking URI is unreachable or unusable.
    """

    def __init__(self, experiment: str, uri: str | None = None, clock: Callable[[], float] = time.time) -> None:
        try:
            from mlflow.entities import Metric, Param, RunTag
            from mlflow.tracking import MlflowClient
        except ImportError:
            raise MissingExtra("the MLflow tracker", "mlflow") from None

        uri = uri or os.environ.get("MLFLOW_TRACKING_URI") or Path("mlruns").absolute().as_uri()
        if uri.startswith("file:") or "://" not in uri:
            os.environ.setdefault(_FILE_STORE, "true")

        self._secrets = _list_secrets(uri)
        self._clock = clock
        self._names_by_key: dict[str, str] = {}

        # MLflow is optional, so its classes are imported here and kept for the other methods.
        self._make_metric: Any = Metric
        self._make_param: Any = Param
        self._make_tag: Any = RunTag

        # This is the state of the current run. A networked run outlives the process that follows it, so an earlier
        # tracker may have logged a part of it, which ``_reopen`` reads back.
        self._run = ""  # the ID of the MLflow run
        self._is_remote = False
        self._last_round = 0
        self._already_logged = _NOTHING_LOGGED  # the last round that an earlier tracker logged
        self._has_traffic = False  # whether an earlier tracker logged the traffic up to the last round

        try:
            self._client: Any = MlflowClient(tracking_uri=uri)
            existing = self._client.get_experiment_by_name(experiment)
            self._experiment = existing.experiment_id if existing else self._client.create_experiment(experiment)
        except Exception as error:  # MLflow raises whatever its stores raise
            detail = self._mask(f"{uri}: {error}")
            cause = None if self._secrets else error  # a traceback would show the cause unmasked
            raise ConfigError(f"MLflow cannot track the experiment {experiment!r} at {detail}") from cause

    def _mask(self, text: str) -> str:
        """Return the first line of a text, without the secrets of the tracking URI."""
        for secret in self._secrets:
            text = text.replace(secret, "***")
        return text.split("\n", 1)[0]

    @contextmanager
    def _masking_errors(self) -> Iterator[None]:
        """Replace an error that quotes a secret, or whose cause does."""
        try:
            yield
        except Exception as error:
            shown = "".join(traceback.format_exception(error))
            if any(secret in shown for secret in self._secrets):
                raise LinkError(f"MLflow failed: {self._mask(str(error))}") from None
            raise

    def begin(self, info: RunInfo) -> None:
        """Start a run in MLflow, and log the plan."""
        with self._masking_errors():
            self._begin(info)

    def _begin(self, info: RunInfo) -> None:
        """Reopen the MLflow run of a networked run, which has a ``run_id``, or else create one."""
        self._is_remote = bool(info.run_id)
        self._already_logged = _NOTHING_LOGGED
        self._has_traffic = False
        if info.run_id and self._reopen(info.run_id):
            return

        identity = {"hansa.run": info.run_id} if info.run_id else None
        run = self._client.create_run(self._experiment, tags=identity, run_name=info.name or None)
        self._run = run.info.run_id
        self._log_plan(info)

    def _log_plan(self, info: RunInfo) -> None:
        """Log the plan's settings as parameters, its digest as a tag, and its text as a file."""
        settings = {**flat(tables_of(info.plan)), "parties": info.parties, "parameters": info.parameters}
        params = [
            self._make_param(self._assign_key(key), str(value)[:_MAX_VALUE_LENGTH]) for key, value in settings.items()
        ]
        for start in range(0, len(params), _BATCH):
            self._client.log_batch(self._run, params=params[start : start + _BATCH])

        tags = [self._make_tag("hansa.digest", info.digest), self._make_tag("hansa.first_round", str(info.first_round))]
        self._client.log_batch(self._run, tags=tags)
        self._client.log_text(self._run, respell_text(info.plan, "standard"), "plan.toml")

    def _reopen(self, run_id: str) -> bool:
        """Continue the MLflow run of a networked run; return False if there is none."""
        matches = self._client.search_runs([self._experiment], f"tags.`hansa.run` = {run_id!r}", max_results=1)
        if not matches:
            return False

        run = matches[0]
        self._run = run.info.run_id
        history = self._client.get_metric_history(self._run, "real_seconds")  # every round logs this metric
        self._already_logged = max((point.step for point in history), default=_NOTHING_LOGGED)
        self._last_round = max(self._already_logged, 0)
        self._has_traffic = any(name.startswith("traffic/") for name in run.data.metrics)
        self._client.update_run(self._run, status="RUNNING")

        return True

    def round(self, record: RoundRecord) -> None:
        """Log a round's metrics."""
        if record.round <= self._already_logged:
            return

        self._last_round = record.round
        self._has_traffic = False
        self._log({**record.metrics, "virtual_seconds": record.time, "real_seconds": record.seconds}, record.round)

    def end(self, end: RunEnd) -> None:
        """Log traffic, baselines and the cause, and end the run with its status."""
        if self._is_remote and end.status == "interrupted":
            return  # only the client stopped following it

        if not self._has_traffic:
            for kind, counts in end.traffic.items():
                self._log({f"traffic/{kind}/{unit}": float(count) for unit, count in counts.items()}, self._last_round)

        for name, metrics in end.baselines.items():
            self._log({f"baseline/{name}/{metric}": value for metric, value in metrics.items()}, self._last_round)

        with self._masking_errors():
            self._client.set_tag(self._run, "hansa.status", end.status)
            was_reopened = self._already_logged > _NOTHING_LOGGED
            if end.cause or was_reopened:  # an empty cause replaces that of a run's earlier end
                self._client.set_tag(self._run, "hansa.cause", end.cause[:_MAX_VALUE_LENGTH])
            self._client.set_terminated(self._run, _STATUS[end.status])

    def _assign_key(self, name: str) -> str:
        """Return the key of a metric or parameter, with a digest appended if another name has the same one."""
        key = _sanitize_key(name)
        first_name = self._names_by_key.setdefault(key, name)
        if first_name == name:
            return key
        return f"{key}-{sha256(name.encode(errors='replace')).hexdigest()[:6]}"

    def _log(self, values: Mapping[str, float], step: int) -> None:
        """Log metrics at the round ``step``."""
        now_ms = int(self._clock() * 1000)
        metrics = [
            self._make_metric(self._assign_key(name), float(value), now_ms, step) for name, value in values.items()
        ]
        with self._masking_errors():
            for start in range(0, len(metrics), _BATCH):
                self._client.log_batch(self._run, metrics=metrics[start : start + _BATCH])


def _list_secrets(uri: str) -> list[str]:
    """Return a URI's password, or token in place of the user, and its query, as libraries may spell them; longest first.

    >>> _list_secrets("https://ann:a%2Fb@host/?key=abcdefgh"), _list_secrets("file:///runs@work")
    (['key=abcdefgh', 'abcdefgh', 'a%2Fb', 'a/b'], [])
    """
    if "://" not in uri or uri.startswith(("file:", "sqlite:")):
        return []

    rest = uri.partition("://")[2]
    user_info = rest.rpartition("@")[0]
    user, colon, password = user_info.partition(":")
    query = rest.partition("?")[2]

    secrets = [query]
    if colon:
        secrets.append(password)
    elif uri.startswith("http"):
        secrets.append(user)

    for pair in query.split("&"):
        value = pair.partition("=")[2]
        if len(value) >= _MIN_SECRET_LENGTH:
            secrets.append(value)

    spellings = set()
    for secret in secrets:
        spellings |= {secret, unquote(secret), quote(unquote(secret), safe="=&")}
    return sorted(spellings - {""}, key=lambda spelling: (-len(spelling), spelling))


def _sanitize_key(name: str) -> str:
    """Return a name that MLflow accepts: letters of any script, digits and ``_ - . / space``, short enough for a file.

    >>> _sanitize_key("aggregation[0].bound"), _sanitize_key("准确率@5")
    ('aggregation.0.bound', '准确率_5')
    """
    key = re.sub(r"\[(\d+)\]", r".\1", name)
    key = re.sub(r"[^\w\-. /]", "_", key)
    return key.encode()[:_MAX_KEY_BYTES].decode(errors="ignore")
