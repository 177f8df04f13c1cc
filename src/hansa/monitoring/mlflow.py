"""MLflow experiment tracking."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable, Sequence
from functools import cache, partial
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from typing import Any, Final, final
from urllib.parse import quote, unquote

from hansa.artifacts.manifest import flatten
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.config.toml import tables_of
from hansa.errors import ConfigError, MissingExtra
from hansa.monitoring import delivery
from hansa.monitoring.delivery import Delivery, LocalDelivery, Point, Service

TIMEOUT = 10.0
"""Seconds after which a server counts as unavailable if it has not answered."""
_STATUS: Final = {"completed": "FINISHED", "stopped": "FINISHED", "interrupted": "KILLED", "failed": "FAILED"}
_MAX_VALUE_LENGTH: Final = 500
_MAX_KEY_BYTES: Final = 240
_PARAMS_PER_REQUEST: Final = 100
_METRICS_PER_REQUEST: Final = 1000
_MIN_SECRET_LENGTH: Final = 8
"""A shorter value in a URI's query is not masked, because masking one such as that of ssl=1 would garble the message."""
_FILE_STORE: Final = "MLFLOW_ALLOW_FILE_STORE"
_SECRET_VARIABLES: Final = ("MLFLOW_TRACKING_PASSWORD", "MLFLOW_TRACKING_TOKEN", "DATABRICKS_TOKEN")
_CLIENT_SETTINGS: Final = {
    "MLFLOW_HTTP_REQUEST_MAX_RETRIES": 0,  # they hide an outage for minutes, and may log a batch twice
    "MLFLOW_HTTP_REQUEST_TIMEOUT": 30,
    "MLFLOW_ENABLE_ASYNC_LOGGING": False,  # it would hide failures
    "MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": True,  # its links contain the password, and are no JSON
}
"""The settings of MLflow's client for the tracker's own calls."""
_LOGGERS: Final = (
    "mlflow.exceptions",
    "mlflow.store.db.utils",
    "mlflow.tracking._tracking_service.client",
    "urllib3.connectionpool",
)
"""The loggers that quote the tracking URI or a server's response."""


@final
class MLflow:
    """A tracker that logs to MLflow: settings as parameters, metrics by round, and the final status as tags.

    It uses its own client and does not touch MLflow's active run or tracking URI. MLflow accepts a file store only if
    ``MLFLOW_ALLOW_FILE_STORE`` is set, so the tracker sets that variable, if unset, when ``uri`` is a folder.
    Following a networked run again continues its MLflow run after the last logged round.

    A server is called in the background, so its outage gives one warning and never stalls or fails the run. Missed rounds
    are sent when it returns, or later by ``hansa track``. The end of a run waits 10 s for a server that makes no progress.
    A wrong setting is rejected before round 1 if the server answers within 5 s, but a mistyped address looks like an outage.

    Hansa retries by itself, so its calls have a timeout of 30 s and use none of MLflow's retries.
    ``MLFLOW_HTTP_REQUEST_TIMEOUT`` and ``MLFLOW_HTTP_REQUEST_MAX_RETRIES`` override that.

    Args:
        experiment: the experiment name; created if missing.
        uri: a tracking server, a database or a ``file:`` URI. Defaults to ``MLFLOW_TRACKING_URI``, then to ``./mlruns``.
            Nothing leaves the machine unless one of these names a server.
        clock: returns the Unix time in seconds.

    Raises:
        MissingExtra: MLflow is not installed.
        ConfigError: the tracking URI is unusable, or the server rejects the credentials or the experiment.
    """

    def __init__(self, experiment: str, uri: str | None = None, clock: Callable[[], float] = time.time) -> None:
        try:
            from mlflow.tracking import MlflowClient
        except ImportError:
            raise MissingExtra("the MLflow tracker", "mlflow") from None

        uri = uri or os.environ.get("MLFLOW_TRACKING_URI") or Path("mlruns").absolute().as_uri()
        if uri.startswith("file:") or "://" not in uri:
            os.environ.setdefault(_FILE_STORE, "true")

        self._clock = clock
        self._is_local = _is_local(uri)
        self._service = _describe_service(experiment, uri)
        self._delivery: Delivery | LocalDelivery | None = None

        # The client of a database connects when it is created, so even that may have to wait for the end of an outage.
        self._connect = cache(partial(_connect, MlflowClient, uri, experiment))
        _configure_client()
        error = delivery.try_call(self._connect, None if self._is_local else delivery.START_TIMEOUT)
        if error is not None and (self._is_local or _is_mistake(error)):
            address = delivery.mask(uri, self._service.secrets)
            reason = self._service.describe(error)
            raise ConfigError(f"MLflow cannot track the experiment {experiment!r} at {address}: {reason}")

    def begin(self, info: RunInfo) -> None:
        """Start a run in MLflow, and log the plan."""
        run = _Run(self._connect, info, self._clock, may_exist=bool(info.run_id))
        self._delivery = LocalDelivery(run) if self._is_local else Delivery(self._service, run, info)

    def round(self, record: RoundRecord) -> None:
        """Log a round's metrics."""
        assert self._delivery is not None
        self._delivery.add(Point.from_record(record, self._clock()))

    def end(self, end: RunEnd) -> None:
        """Log traffic, baselines and the cause, and end the run with its status."""
        assert self._delivery is not None
        self._delivery.finish(end)

    def send(self, info: RunInfo, points: Sequence[Point], end: RunEnd) -> str:
        """Log what MLflow lacks of a run that has ended, as ``hansa track`` does, and return where it went.

        Raises:
            LinkError: the server is unavailable.
        """
        run = _Run(self._connect, info, self._clock, may_exist=True)
        delivery.send_now(self._service, run, points, end)
        return self._service.name


@final
class _Run:
    """The :class:`~hansa.monitoring.delivery.Destination` of one run in MLflow.

    MLflow appends every metric that it is sent. An earlier tracker may have logged a part of the run, and a request that
    failed may have been stored nevertheless, so in both cases each metric's history is read before more of it is logged.

    Args:
        connect: returns the client and the experiment's ID.
        info: the run.
        clock: returns the Unix time in seconds.
        may_exist: whether an earlier tracker may have created the run.
    """

    def __init__(
        self, connect: Callable[[], tuple[Any, str]], info: RunInfo, clock: Callable[[], float], *, may_exist: bool
    ) -> None:
        self._entities: Any = import_module("mlflow.entities")
        self._connect = connect
        self._info = info
        self._clock = clock
        self._identity = delivery.identify_run(info)
        self._names_by_key: dict[str, str] = {}

        self._client: Any = None
        self._id = ""  # the ID of the MLflow run
        self._may_exist = may_exist
        self._was_reopened = False
        self._has_plan_file = False
        self._has_totals = False
        self._last_round = 0

        # The steps that the server had of each metric when it was asked; None while no question is necessary.
        self._stored_steps: dict[str, set[int]] | None = None

    def open(self) -> None:
        """Find or create the MLflow run, and log the plan."""
        self._client, experiment = self._connect()
        if not self._id:
            self._find_or_create(experiment)

        if self._was_reopened:
            self._client.update_run(self._id, status="RUNNING")
        self._log_settings()

        # Files go to another store than metrics, whose failure must not hold back the rounds. `close` tries again.
        with contextlib.suppress(Exception):
            self._log_plan_file()

    def _find_or_create(self, experiment: str) -> None:
        condition = f"tags.`hansa.run` = {self._identity!r}"
        matches = self._client.search_runs([experiment], condition, max_results=1) if self._may_exist else []
        if matches:
            self._id = matches[0].info.run_id
            self._was_reopened = True
            self._stored_steps = {}
            return

        tags = {
            "hansa.run": self._identity,
            "hansa.digest": self._info.digest,
            "hansa.first_round": str(self._info.first_round),
        }
        self._may_exist = True  # the server may create the run even if its response is lost
        self._id = self._client.create_run(experiment, tags=tags, run_name=self._info.name or None).info.run_id

    def _log_settings(self) -> None:
        """Log the plan's settings as parameters, except for those that the run has, which MLflow does not let change."""
        info = self._info
        settings = {**flatten(tables_of(info.plan)), "parties": info.parties, "parameters": info.parameters}
        values = {self._assign_key(name): str(value)[:_MAX_VALUE_LENGTH] for name, value in settings.items()}

        stored = self._client.get_run(self._id).data.params if self._was_reopened else {}
        params = [self._entities.Param(key, value) for key, value in values.items() if key not in stored]
        for start in range(0, len(params), _PARAMS_PER_REQUEST):
            self._client.log_batch(self._id, params=params[start : start + _PARAMS_PER_REQUEST])

    def _log_plan_file(self) -> None:
        if not self._has_plan_file:
            self._client.log_text(self._id, self._info.plan, "plan.toml")
            self._has_plan_file = True

    def log(self, points: Sequence[Point]) -> None:
        """Log the metrics that the server lacks."""
        metrics = []
        for point in points:
            for name, value in point.values.items():
                key = self._assign_key(name)
                if not self._is_stored(key, point.round):
                    metrics.append(self._entities.Metric(key, float(value), int(point.time * 1000), point.round))

        try:
            for start in range(0, len(metrics), _METRICS_PER_REQUEST):
                self._client.log_batch(self._id, metrics=metrics[start : start + _METRICS_PER_REQUEST])
        except Exception:
            self._stored_steps = {}
            raise

        self._last_round = points[-1].round

    def _is_stored(self, key: str, step: int) -> bool:
        if self._stored_steps is None:
            return False

        if key not in self._stored_steps:
            self._stored_steps[key] = {metric.step for metric in self._client.get_metric_history(self._id, key)}
        return step in self._stored_steps[key]

    def close(self, end: RunEnd) -> None:
        """Log traffic, baselines and the cause, and set the run's status."""
        if self._info.run_id and end.status == "interrupted":
            return  # only the client stopped following the networked run

        if not self._has_totals:
            self.log([Point(self._last_round, delivery.list_totals(end), self._clock())])
            self._has_totals = True

        self._client.set_tag(self._id, "hansa.status", end.status)
        if end.cause or self._was_reopened:  # an empty cause replaces that of a run's earlier end
            self._client.set_tag(self._id, "hansa.cause", end.cause[:_MAX_VALUE_LENGTH])
        self._client.set_terminated(self._id, _STATUS[end.status])
        self._log_plan_file()

    def _assign_key(self, name: str) -> str:
        """Return the key of a metric or parameter, with a digest appended if another name has the same one."""
        key = _sanitize_key(name)
        first_name = self._names_by_key.setdefault(key, name)
        if first_name == name:
            return key
        return f"{key}-{sha256(name.encode(errors='replace')).hexdigest()[:6]}"


def _connect(client_class: Any, uri: str, name: str) -> tuple[Any, str]:
    """Return a client, and the ID of the experiment, which is created if it is missing."""
    client = client_class(tracking_uri=uri)
    experiment = client.get_experiment_by_name(name)
    if experiment is None:
        try:
            return client, client.create_experiment(name)
        except Exception:
            experiment = client.get_experiment_by_name(name)  # another process may just have created it
            if experiment is None:
                raise

    if experiment.lifecycle_stage == "deleted":
        raise ConfigError("the experiment is deleted; restore it, or use another name")
    return client, experiment.experiment_id


@cache
def _configure_client() -> None:
    """Apply :data:`_CLIENT_SETTINGS` to the tracker's threads. The user's own retries and timeout prevail.

    MLflow takes them only from the environment. Setting them there would also change the user's own calls to MLflow.
    """
    variables = import_module("mlflow.environment_variables")
    for name, value in _CLIENT_SETTINGS.items():
        variable: Any = getattr(variables, name, None)  # older versions lack some
        if hasattr(variable, "get"):
            variable.get = partial(_read_setting, name, value, variable.get)

    delivery.drop_library_logs(_LOGGERS)


def _read_setting(name: str, value: object, read_environment: Callable[[], object]) -> object:
    may_be_changed = name.startswith("MLFLOW_HTTP_") and name in os.environ
    return value if delivery.is_tracker_thread() and not may_be_changed else read_environment()


def _is_local(uri: str) -> bool:
    """Return whether a tracking URI names a folder or a file of this machine.

    >>> [_is_local(uri) for uri in ("mlruns", "sqlite:///runs.db", "databricks", "https://mlflow.example.org")]
    [True, True, False, False]
    """
    if uri.startswith(("file:", "sqlite:")):
        return True
    return "://" not in uri and uri != "databricks" and not uri.startswith("arn:")


def _is_mistake(error: Exception) -> bool:
    """Return whether an error is due to the settings, and so will not pass as an outage does."""
    if isinstance(error, ConfigError | ImportError | ValueError):  # such as a missing driver, or a malformed URI
        return True
    if type(error).__name__ in ("InvalidUrlException", "ArgumentError", "NoSuchModuleError"):
        return True
    if delivery.is_certificate_error(error):
        return True

    get_status = getattr(error, "get_http_status_code", None)
    return get_status is not None and 400 <= get_status() < 500 and get_status() not in delivery.OUTAGE_STATUSES


def _describe_service(experiment: str, uri: str) -> Service:
    """Return the server's description for messages, in which credentials must not appear."""
    uri_secrets = _list_secrets(uri)
    secrets = [*uri_secrets, *(os.environ.get(name, "") for name in _SECRET_VARIABLES)]

    options = ["--tracker", "mlflow", "--experiment", experiment]
    hint = ""
    if uri_secrets:
        hint = ", with the server's URI in MLFLOW_TRACKING_URI"
    else:
        options += ["--uri", uri]

    return Service(f"MLflow at {delivery.mask(uri, secrets)}", options, TIMEOUT, secrets, hint)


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
    key = key.encode()[:_MAX_KEY_BYTES].decode(errors="ignore")

    # A key must also be a normalized relative path. That comes last, because the cut may leave a slash at the end.
    segments = [segment for segment in key.split("/") if segment not in ("", ".", "..")]
    return re.sub(r"^\.\.", "__", "/".join(segments)) or "_"
