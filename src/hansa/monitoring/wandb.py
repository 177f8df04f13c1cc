"""Weights & Biases experiment tracking."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, Literal, final
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit
from urllib.request import Request, build_opener

from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.config.toml import tables_of
from hansa.core.urllib_proxies import ProxySelector
from hansa.errors import ConfigError, MissingExtra
from hansa.monitoring import delivery
from hansa.monitoring.delivery import Delivery, LocalDelivery, Point, Service

TIMEOUT = 20.0
"""Seconds for which the service may take to start a run, or to receive the rest of one that has ended."""
_SEND_TIMEOUT: Final = 120.0
"""The same for ``hansa track``, which uploads a whole run at once."""
_REJECTION: Final = re.compile(r"\berror 40[0134]\b")
"""How the library reports that the service has rejected a request."""


@final
class WandB:
    """A tracker that logs to Weights & Biases: the plan as configuration, metrics by round, the run's end as summary.

    Only what Hansa reports is logged: no source code, no console, no machine, packages or repository. Offline,
    everything stays in a folder until ``wandb sync`` sends it. A networked run keeps its ID in Weights & Biases, and
    following it again with the same folder continues after the last logged round.

    Online, the service is called in the background, so its outage never stalls or fails the run. Missed rounds are sent
    when it returns, or later by ``hansa track``. The end of a run waits 20 s for the service. A wrong API key or project is
    rejected before round 1 if the service answers within 5 s.

    The library queues rounds by itself, so an outage that begins and ends during a run gives no warning. A version without
    the setting ``finish_timeout`` keeps the process from exiting until the service returns. The library cannot start a run
    twice in one process, so if the service fails just as the run starts, only ``hansa track`` can send it.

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
        self._delivery: Delivery | LocalDelivery | None = None

    def begin(self, info: RunInfo) -> None:
        """Start a run in Weights & Biases, with the plan as its configuration.

        Raises:
            ConfigError: there is no API key, or the service rejects it or the project.
        """
        run = self._create_run(info, TIMEOUT)
        if self._mode != "online":
            self._delivery = LocalDelivery(run)
            return

        service = self._describe_service()
        self._delivery = Delivery(service, run, info)
        error = self._delivery.wait_until_open()
        if error is not None and self._is_mistake(error):
            self._delivery.abandon()
            raise ConfigError(f"{service.name} cannot track the project {self._project!r}: {service.describe(error)}")

    def round(self, record: RoundRecord) -> None:
        """Log a round's metrics."""
        assert self._delivery is not None
        self._delivery.add(Point.from_record(record, time.time()))

    def end(self, end: RunEnd) -> None:
        """Write traffic, baselines and the cause into the summary, and end the run."""
        assert self._delivery is not None
        self._delivery.finish(end)

    def send(self, info: RunInfo, points: Sequence[Point], end: RunEnd) -> str:
        """Log what the service lacks of a run that has ended, as ``hansa track`` does, and return where it went.

        Raises:
            LinkError: the service is unavailable, or rejects the run.
        """
        service = self._describe_service()
        delivery.send_now(service, self._create_run(info, _SEND_TIMEOUT), points, end)
        return service.name

    def _create_run(self, info: RunInfo, timeout: float) -> _Run:
        if self._folder is not None:
            self._folder.mkdir(parents=True, exist_ok=True)
        return _Run(self._library, self._project, self._mode, self._folder, info, timeout)

    def _describe_service(self) -> Service:
        options = ["--tracker", "wandb", "--experiment", self._project]
        return Service("Weights & Biases", options, TIMEOUT, secrets=[os.environ.get("WANDB_API_KEY", "")])

    def _is_mistake(self, error: Exception) -> bool:
        """Return whether an error is due to the settings, and so will not pass as an outage does."""
        errors = self._library.errors
        if isinstance(error, errors.UsageError | errors.AuthenticationError | ValueError):
            return True
        return _REJECTION.search(str(error)) is not None


@final
class _Run:
    """The :class:`~hansa.monitoring.delivery.Destination` of one run in Weights & Biases.

    Between a run's start and its end, the library's own process queues the rounds and retries their upload. So only
    :meth:`open` and :meth:`close` notice an outage.

    Args:
        library: the module ``wandb``.
        project, mode, folder: as for :class:`WandB`.
        info: the run.
        timeout: the seconds after which opening or closing the run fails.
    """

    def __init__(
        self, library: Any, project: str, mode: str, folder: Path | None, info: RunInfo, timeout: float
    ) -> None:
        self._library = library
        self._project = project
        self._mode = mode
        self._folder = folder
        self._info = info
        self._timeout = timeout

        self._id = info.run_id
        if mode == "online":
            self._id = info.run_id or os.environ.get("WANDB_RUN_ID") or delivery.identify_run(info)

        self._run: Any = None
        self._next_round = 0  # earlier ones were logged before the run was opened
        self._points: list[Point] = []  # all so far, because a failed upload is repeated from where the service stopped

        # A networked run can be followed again. An offline run cannot be asked for its last round, so a file holds it.
        self._cursor_file: Path | None = None
        if info.run_id and mode == "offline":
            name = sha256(f"{project}/{mode}/{info.run_id}".encode()).hexdigest()[:16]
            self._cursor_file = (folder or Path()) / "wandb" / f"hansa-{name}.round"

    def open(self) -> None:
        """Start or resume the run, and find out which rounds it has."""
        info = self._info
        metadata = {
            "digest": info.digest,
            "parties": info.parties,
            "parameters": info.parameters,
            "first_round": info.first_round,
        }

        identity = {}
        if self._id and self._mode != "disabled":
            identity["id"] = self._id
        if self._mode == "online":
            identity["resume"] = "allow"
            _require_service(self._library.setup().settings, self._timeout)

        self._run = self._library.init(
            project=self._project,
            name=info.name or None,
            mode=self._mode,
            dir=None if self._folder is None else str(self._folder),
            config={"plan": tables_of(info.plan), **metadata},
            settings=self._build_settings(),
            reinit="create_new",
            **identity,
        )

        if self._mode == "online":
            self._next_round = self._run.step
        elif self._cursor_file is not None:
            with contextlib.suppress(OSError, ValueError):
                self._next_round = int(self._cursor_file.read_text(encoding="ascii")) + 1

    def _build_settings(self) -> Any:
        """Return settings under which the library records nothing about the machine, and waits for a limited time."""
        settings: dict[str, Any] = {
            "silent": True,
            "console": "off",
            "disable_git": True,
            "save_code": False,
            "host": "-",
            "x_disable_stats": True,
            "x_disable_meta": True,
            "x_save_requirements": False,
        }
        if self._mode == "online":
            settings["init_timeout"] = self._timeout

            # Without this limit, the library keeps the process from exiting until the service returns.
            if "finish_timeout" in getattr(self._library.Settings, "model_fields", ()):
                settings |= {"finish_timeout": self._timeout, "finish_timeout_raises": True}

        return self._library.Settings(**settings)

    def log(self, points: Sequence[Point]) -> None:
        """Log the rounds that the run did not have when it was opened."""
        for point in points:
            self._log_point(point)
        self._points += points

    def _log_point(self, point: Point) -> None:
        if point.round < self._next_round:
            return

        if self._info.run_id:
            self._run.log(point.values, step=point.round, commit=True)  # else it would show only after the next round
        else:
            self._run.log(point.values, step=point.round)

        if self._cursor_file is not None:
            self._cursor_file.parent.mkdir(parents=True, exist_ok=True)
            self._cursor_file.write_text(str(point.round), encoding="ascii")

    def close(self, end: RunEnd) -> None:
        """Write the summary, and wait for the upload."""
        if self._run is None:  # an earlier attempt has ended the run with an incomplete upload
            self.open()
            for point in self._points:
                self._log_point(point)

        run = self._run
        self._run = None

        is_detached = bool(self._info.run_id) and end.status == "interrupted"  # the networked run continues
        status = "running" if is_detached else end.status
        run.summary.update({"status": status, "cause": end.cause, **delivery.list_totals(end)})
        run.finish(exit_code=1 if end.status == "failed" else 0)


def _require_service(settings: Any, timeout: float) -> None:
    """Check that the service answers, before the library is asked to start a run.

    After a failed start, the library counts the run's ID as in use until the process ends, so that cannot be retried.

    Args:
        settings: the library's global settings.
        timeout: the seconds to wait for an answer.

    Raises:
        OSError: the service is unavailable.
    """
    has_own_proxy = any(getattr(settings, name, None) for name in ("http_proxy", "https_proxy", "x_proxies"))

    # Without credentials, the library asks for a key, or reports that it is missing.
    if has_own_proxy or not _has_credentials(settings):
        return

    query = b'{"query": "query { __typename }"}'
    request = Request(f"{settings.base_url}/graphql", query, {"content-type": "application/json"})  # noqa: S310
    try:
        build_opener(ProxySelector()).open(request, timeout=timeout).close()
    except HTTPError as error:
        error.close()
        if error.code >= 500 or error.code in delivery.OUTAGE_STATUSES:
            raise
    except URLError as error:
        # The library may trust other certificates, and support other kinds of proxy.
        if not delivery.is_certificate_error(error) and not isinstance(error.reason, ConfigError):
            raise


def _has_credentials(settings: Any) -> bool:
    """Return whether the library has a key or a token, or will find one where ``wandb login`` stores it."""
    if settings.api_key or settings.identity_token_file:
        return True

    host = urlsplit(settings.base_url).netloc
    for name in (os.environ.get("NETRC", ""), "~/.netrc", "~/_netrc"):
        with contextlib.suppress(OSError):
            if host in Path(name).expanduser().read_text(encoding="utf-8", errors="replace"):
                return True
    return False
