"""Live reload of ``node.toml`` and ``hub.toml``.

The file is polled, which also works for a Kubernetes ConfigMap and on a network file system. A change applies once the
file has stayed the same for one interval, so that a half-written file is not taken for a policy. An invalid file leaves
the current settings in force.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Final, final

from hansa.config.source_variables import list_variables
from hansa.config.toml import read_toml_text
from hansa.core.platforms import read_file_version
from hansa.deployment.machine.settings import HubSettings, NodeSettings, find_overrides, parse
from hansa.deployment.process.background import report_failure
from hansa.deployment.process.logs import Log
from hansa.deployment.worker.process import select_environment
from hansa.errors import ConfigError, HansaError

POLL_INTERVAL: Final = 0.25
"""Seconds between two checks of the file."""
_MAX_SETTLE_POLLS: Final = 8
"""The number of intervals for which :meth:`SettingsReloader.settle` waits at most."""
RELOADED: Final = ("data", "policy", "programs", "bundles")
"""The tables that take effect without a restart."""
_STORE_SECRETS: Final = ("PGPASSWORD", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
"""The variables from which a hub takes the credentials of its database and its S3 bucket."""


@final
@dataclass(frozen=True)
class Reload[S: (HubSettings, NodeSettings)]:
    """A change of the settings in force.

    Args:
        settings: the new settings.
        changed: the tables that changed; empty if only line numbers did.
        digest: the SHA-256 of the file's text, for the audit log.
    """

    settings: S
    changed: tuple[str, ...]
    digest: str


@final
class SettingsReloader[S: (HubSettings, NodeSettings)]:
    """Watches a settings file.

    Args:
        path: the file.
        settings: the settings in force, which stay until the file changes.
        log: receives each reload, and each change that could not be applied.
    """

    def __init__(self, path: Path, settings: S, log: Log) -> None:
        self.settings: S = settings
        self._path = path
        self._log = log
        self._seen = self._stat()  # the file at the last poll
        self._applied = self._seen  # the file when it was last read

        # Changes are measured against the file as it was at the start, without the command line's overrides.
        self._at_start: S = settings
        with contextlib.suppress(HansaError):
            self._at_start, _ = self._read()

    async def watch(self, apply: Callable[[Reload[S]], None]) -> None:
        """Call ``apply`` after each valid change, until cancelled."""
        if overrides := find_overrides(type(self.settings), self._path):
            self._log.info("variables override the settings file", variables=", ".join(overrides.values()))

        while True:
            await asyncio.sleep(POLL_INTERVAL)
            reload = self.poll()
            if reload is not None:
                apply(reload)

    async def settle(self) -> None:
        """Wait until a change that has just been saved is in force, unless the file keeps changing."""
        for _ in range(_MAX_SETTLE_POLLS):
            if self._stat() == self._applied:
                return
            await asyncio.sleep(POLL_INTERVAL)

    def poll(self) -> Reload[S] | None:
        """Check the file once, and return the reload if a change has settled and is valid."""
        previous = self._seen
        self._seen = self._stat()
        is_still_changing = self._seen != previous
        if is_still_changing or self._seen == self._applied:
            return None

        self._applied = self._seen
        try:
            loaded, digest = self._read()
        except HansaError as error:
            report_failure("settings", "settings not reloaded; the previous ones stay in force", error)
            return None

        if self._stat() != self._seen:
            return None  # written again meanwhile

        settings, deferred = self._merge(loaded)  # The deferred changes take effect only after a restart.
        changed = tuple(
            name for name in RELOADED if getattr(settings, name, None) != getattr(self.settings, name, None)
        )
        self.settings = settings
        self._log.info("settings reloaded", changed=", ".join(changed) or None)
        if deferred:
            self._log.warning("some settings take effect only after a restart", settings=", ".join(deferred))

        return Reload(settings, changed, digest)

    def _merge(self, loaded: S) -> tuple[S, list[str]]:
        """Return the settings with the reloadable tables of ``loaded``, and the names of its other changes."""
        start: S = self._at_start
        names = [item.name for item in fields(loaded)]

        tables = {name: getattr(loaded, name) for name in names if name in RELOADED}
        deferred = [name for name in names if name not in tables and getattr(loaded, name) != getattr(start, name)]

        # This is the one setting of the policy that needs a restart, so its current value stays in force.
        if isinstance(loaded, NodeSettings):
            attestation = self.settings.policy.require_attestation
            if loaded.policy.require_attestation != attestation:
                deferred.append("policy.require_attestation")
                tables["policy"] = replace(loaded.policy, require_attestation=attestation)

        # The workers' environment is fixed at the start, when it may not have been known that a variable is a secret.
        inherited = select_environment(os.environ, start.limits.inherit_env, secrets=list_secrets(start))
        allowed = select_environment(os.environ, start.limits.inherit_env, secrets=list_secrets(loaded))
        exposed = inherited.keys() - allowed.keys()
        if exposed:
            deferred.append(f"withholding {', '.join(sorted(exposed))} from workers and scripts")

        return replace(self.settings, **tables), deferred

    def _read(self) -> tuple[S, str]:
        """Return the file's settings, and the SHA-256 of its text."""
        try:
            text = read_toml_text(self._path)
        except ConfigError as error:
            raise ConfigError(f"{self._path}: {error}") from None

        if not text.strip():  # truncated by a redirection; applying it would end every run
            raise ConfigError(f"{self._path} is empty")
        return parse(type(self.settings), text, self._path), hashlib.sha256(text.encode()).hexdigest()

    def _stat(self) -> tuple[int, ...]:
        """Return a value that changes whenever the file does."""
        try:
            return read_file_version(self._path)
        except OSError:
            return ()


def list_secrets(settings: HubSettings | NodeSettings) -> list[str]:
    """Return the environment variables that hold the credentials of a machine's data sets and services."""
    bindings = settings.data.values()
    sources = [source for binding in bindings for source in (binding.parsed_source, *binding.extra_sources.values())]
    sources += [linked.parsed_source for binding in bindings for linked in binding.linked.values()]
    variables = [*list_variables(sources), settings.notifications.secret_variable, settings.oidc.client_secret_variable]
    if isinstance(settings, NodeSettings):
        variables.append(settings.gateway.token_secret_variable)
    if isinstance(settings, HubSettings) and settings.store.url:
        variables += _STORE_SECRETS
    return [name for name in variables if name]
