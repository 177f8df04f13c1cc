"""The hub daemon: its settings, startup and shutdown.

Several hubs may share one database. One of them is then the *leader* and serves the federation, and the others *stand by*
until they can take over.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from hansa.config.checkpoints.lookup import make_worker_environment
from hansa.core.platforms import require_posix
from hansa.deployment.audit_log.reader import LOG_FILE
from hansa.deployment.client import ADDRESS, is_free, listens_at
from hansa.deployment.daemon.lifecycle import (
    SHUTDOWN_TIMEOUT,
    OnStart,
    Started,
    export_traces,
    raise_result,
    remove_ready_file,
    run_until_either,
    scrape_metrics,
    serve_health,
    write_address,
)
from hansa.deployment.hub.bootstrap import create, lock_bootstrap
from hansa.deployment.hub.cosigning import PUBLISH_INTERVAL
from hansa.deployment.hub.external_witnesses import WitnessClient
from hansa.deployment.hub.hub import Hub
from hansa.deployment.hub.leader_election import lead
from hansa.deployment.hub.service import serving
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.identity.files import private_folder, restrict_to_owner, write_private
from hansa.deployment.identity.names import party_name
from hansa.deployment.machine.disk_usage import account_periodically
from hansa.deployment.machine.reloading import SettingsReloader, list_secrets
from hansa.deployment.machine.settings import (
    HubSettings,
    load_hub,
    parse,
    template_hub,
)
from hansa.deployment.operations.console_process import get_socket_path, require_console, supervise_console
from hansa.deployment.operations.notifications.notifier import Notifier
from hansa.deployment.process.address import Address, parse_hub_address
from hansa.deployment.process.background import recording_failures, reporting
from hansa.deployment.process.cgroups import MemoryGroups, set_up_memory_groups
from hansa.deployment.process.logs import Log, write_logs
from hansa.deployment.process.malloc_tuning import tune_for_packets
from hansa.deployment.process.metrics import Metrics, format_standby_metrics
from hansa.deployment.process.signals import Ending, run_until_signal
from hansa.deployment.process.tcp_proxy import Relay
from hansa.deployment.worker.process import Workers
from hansa.errors import ConfigError, Unavailable
from hansa.migrations.home.settings import migrate_hub_file
from hansa.migrations.home.upgrade import upgrade_home
from hansa.monitoring.app import PATHS
from hansa.monitoring.spans import AddSpan

HUB_FILE = "hub.toml"
"""The name of the settings file in a hub's home."""
REELECTION_DELAY: Final = 1.0
"""Seconds before a hub that lost its database tries to become the leader again."""
HOUR: Final = 3600.0
"""The longest sleep between two checks whether a certificate is due, in seconds."""
RETRY_DELAY: Final = 60.0
"""Seconds before retrying a failed certificate renewal or checkpoint publication."""


def hub_settings(home: Path, listen: str = "", address: str = "", *, tunnel: str = "") -> HubSettings:
    """Read the settings of the hub in ``home``, or the template's if it has no file. Nothing is written.

    Args:
        home: the hub's home.
        listen, address: override the file's values, and those of variables.
        tunnel: overrides ``[tunnel] listen``.

    Raises:
        ConfigError: the file or an override is invalid.
    """
    overrides: dict[str, Any] = {}
    if listen:
        overrides["listen"] = Address.of(listen)
    if tunnel:
        overrides["tunnel"] = Address.of(tunnel)
    if address:
        overrides["address"] = parse_hub_address(address)

    file = home / HUB_FILE
    settings = load_hub(file) if file.exists() else parse(HubSettings, _hub_text(overrides), file)
    if tunnel:  # in the settings, this address is one field of the [tunnel] table
        overrides["tunnel"] = replace(settings.tunnel, listen=overrides["tunnel"])

    return replace(settings, **overrides) if overrides else settings


def _hub_text(overrides: Mapping[str, object]) -> str:
    """Return the ``hub.toml`` template with these addresses substituted."""
    import tomlkit

    document: Any = tomlkit.parse(template_hub())
    for name, address in overrides.items():
        if name == "tunnel":
            document["tunnel"] = {"listen": str(address)}
        else:
            document[name] = str(address)
    return tomlkit.dumps(document)


def found_federation(home: Path, federation: str, operator: str, settings: HubSettings) -> bool:
    """Create the federation and its settings file in ``home`` unless they exist. Return whether it was created now.

    *Guarantees*: a rejected call writes nothing, so it can be repeated with other arguments. If several hubs start
    concurrently on one empty home, one creates the federation and the others use it.

    Raises:
        ConfigError: there is no federation and none is named, or the existing one has a different operator or has lost
            its settings file.
        IdentityError: a name is invalid.
    """
    if not has_identity(home) and _create_federation(home, federation, operator or "operator", settings):
        return True

    if operator:
        _require_operator(home, operator)
    _require_settings(home)
    _write_hub_file(home, settings)
    return False


def _create_federation(home: Path, federation: str, operator: str, settings: HubSettings) -> bool:
    """Create a federation in a home that had none. Return False if another hub has created one meanwhile."""
    if not federation:
        raise ConfigError(
            f"{home} has no federation; create one with: hansa hub --federation NAME --operator YOUR-NAME"
        )

    # The names are validated before anything is written.
    party_name(federation, "federation")
    party_name(operator, "operator's name")

    with lock_bootstrap(home):
        if has_identity(home):
            return False
        _write_hub_file(home, settings)
        restrict_to_owner(home)
        create(home, federation, operator, settings, time.time())
        return True


def _require_operator(home: Path, operator: str) -> None:
    """Check that the founding operator of an existing federation has this name, if the home holds that identity."""
    if not has_identity(home / "operator"):
        return

    existing = Credentials.load(home / "operator", time.time(), even_expired=True).identity.name
    if existing != operator:
        raise ConfigError(
            f"the operator in {home} is '{existing}', not '{operator}'; omit --operator, and add another with: "
            f"hansa invite {operator} --kind operator"
        )


def _require_settings(home: Path) -> None:
    """Check that a hub that has run before still has its settings, because the defaults lack its policy and limits."""
    file = home / HUB_FILE
    if (home / LOG_FILE).exists() and not file.exists():
        raise ConfigError(
            f"{file} is missing, although this hub has run before, so it would start without its policy and limits;"
            " restore the file from a backup, or create an empty one to start with the default settings"
        )


def _write_hub_file(home: Path, settings: HubSettings) -> None:
    """Write ``hub.toml`` with the hub's addresses, unless it exists."""
    file = private_folder(home) / HUB_FILE
    if not file.exists():
        addresses = {"listen": settings.listen, "address": settings.address, "tunnel": settings.tunnel.listen}
        overrides = {name: value for name, value in addresses.items() if value is not None}
        write_private(file, _hub_text(overrides).encode())


def run_hub(
    home: Path, settings: HubSettings, on_start: OnStart, federation: str = "", ready: Path | None = None
) -> Ending:
    """Run the hub in ``home`` until it receives a signal.

    Args:
        home: a home initialized by :func:`found_federation`.
        settings: see :func:`hub_settings`.
        on_start: called once the hub is listening.
        federation: the expected federation name, if any.
        ready: a file to which the address is written once the hub is listening.

    Raises:
        HansaError: the hub cannot start, or its storage failed.
    """
    log = Log("hub")
    reloader = SettingsReloader(home / HUB_FILE, settings, log)
    require_console(home, settings)
    require_posix("a hub")
    remove_ready_file(ready)

    with (
        write_logs(settings.log_format),
        recording_failures(home, log),
        export_traces(settings.otlp_endpoint, "hansa-hub") as add_span,
    ):
        daemon = _HubDaemon(
            home=home,
            settings=settings,
            reloader=reloader,
            federation=federation,
            ready_file=ready,
            on_start=on_start,
            memory_groups=set_up_memory_groups(home, settings.limits.memory, log),
            add_span=add_span,
            log=log,
        )
        tune_for_packets()
        return asyncio.run(run_until_signal(daemon.run, daemon.drain, within=SHUTDOWN_TIMEOUT, log=log))


@dataclass
class _HubDaemon:
    """The hub's process. It outlives each :class:`Hub`, because it stands by whenever it loses its database.

    ``settings`` are those at the start, ``reloader`` has the current ones, and ``hub`` is None while on standby. See
    :func:`run_hub` for the other fields.
    """

    home: Path
    settings: HubSettings
    reloader: SettingsReloader[HubSettings]
    federation: str
    ready_file: Path | None
    on_start: OnStart
    memory_groups: MemoryGroups | None
    add_span: AddSpan | None
    log: Log
    hub: Hub | None = None

    async def run(self) -> None:
        """Serve the health endpoints and the console, and lead the federation whenever the database allows it."""
        health_address = self.settings.metrics_listen
        console_url = self.settings.console
        relay = None
        if console_url:
            relay = Relay(get_socket_path(self.home, health_address), PATHS, console_url)

        async with (
            serve_health(health_address, self._explain_unready, self._scrape, self.log, relay) as health,
            supervise_console(self.home, health_address, console_url),
        ):
            while True:
                try:
                    await self._lead_once(health)
                except Unavailable as error:
                    self.log.warning("stands by", reason=str(error))
                    await asyncio.sleep(REELECTION_DELAY)

    async def drain(self, _signal: str) -> None:
        """Tell the nodes that the hub is shutting down."""
        if self.hub is not None:
            await self.hub.drain()

    async def _lead_once(self, health: str) -> None:
        """Become the leader, and lead the federation until the database fails."""
        credentials = Credentials.load(self.home, time.time(), even_expired=True)
        federation = credentials.identity.federation
        if self.federation and federation != self.federation:
            raise ConfigError(f"{self.home} belongs to federation '{federation}', not '{self.federation}'")

        if upgrade_home(self.home, time.time()):
            self.log.info("home upgraded")
        migrate_hub_file(self.home, self.log)

        workers = Workers(
            environment=make_worker_environment(self.home),
            groups=self.memory_groups,
            inherit=self.settings.limits.inherit_env,
            secrets=list_secrets(self.settings),
        )
        workers.name_machine("the hub")
        if self.settings.store.url:
            workers.warm()  # a standby that takes over has runs to resume

        hub = await self._open_hub(workers, credentials.authority_pem)
        self.hub = hub
        try:
            await self._serve(hub, workers, health)
        finally:
            self.hub = None
            await hub.close()

    async def _open_hub(self, workers: Workers, authority_pem: bytes) -> Hub:
        """Wait until this process is the leader, and open the hub on its database."""
        try:
            database = await lead(self.home, self.settings, authority_pem, self.log)
        except BaseException:
            await workers.close()
            raise

        try:
            current_settings = self.reloader.settings
            return Hub(
                self.home, current_settings, workers, self.log, Metrics(), add_span=self.add_span, database=database
            )
        except BaseException:
            database.close()
            await workers.close()
            raise

    async def _serve(self, hub: Hub, workers: Workers, health: str) -> None:
        """Recover the hub's runs, listen, announce the start, and serve until the storage fails."""
        notifier = Notifier(hub, self.home)
        await hub.start()

        listen_address = await asyncio.to_thread(_choose_listen_address, self.home, self.settings.listen)
        async with serving(hub, listen_address) as address:
            write_address(self.home / ADDRESS, str(address))
            workers.warm()
            if self.ready_file is not None:
                write_address(self.ready_file, str(address))
            self.on_start(Started(hub.authority.federation, "hub", str(address), health))

            await run_until_either(
                self.reloader.watch(hub.reload),  # never returns, so only a failure ends the serving
                raise_result(hub.disk_failure()),
                notifier.run(),
                _renew_periodically(hub),
                _publish_periodically(hub),
                account_periodically(self.home, hub.mailbox, hub.metrics, hub.supervisor.list_runs),
            )

    def _explain_unready(self) -> list[str]:
        """Return the reasons for which the readiness check fails; none if the hub is ready."""
        if self.hub is None or self.hub.address is None:
            return ["this hub is on standby or starting"]
        return ["the hub is shutting down"] if self.hub.draining else []

    def _scrape(self) -> str:
        """Return the metrics. Only the leader knows the federation's state, so any other hub says only that it is none."""
        if self.hub is not None:
            self.hub.metrics.hub_leader.set(1)
            with contextlib.suppress(Unavailable):  # it has just lost its database
                return scrape_metrics(self.hub)
        return format_standby_metrics()


async def _renew_periodically(hub: Hub) -> None:
    """Renew the certificates of the hub and its founding operator whenever they are due."""
    # The operator's certificate is due for a third of its lifetime, so several checks fall into that time.
    check_interval = min(HOUR, hub.settings.certificates.user_lifetime / 12)
    while True:
        seconds_until_due = hub.credentials.renew_at() - hub.clock()
        await asyncio.sleep(min(check_interval, max(1.0, seconds_until_due)))

        # A failure of one renewal does not stop the other.
        has_renewed_operator = _try_renewal(hub.operator_renewal.renew)
        has_renewed_hub = _try_renewal(hub.renew)
        if not (has_renewed_operator and has_renewed_hub):
            await asyncio.sleep(RETRY_DELAY)


def _try_renewal(renew: Callable[[], object]) -> bool:
    """Call a function that renews a certificate if it is due. Report any error, and return whether there was none."""
    with reporting("certificate", "certificate not renewed"):
        renew()
        return True
    return False


async def _publish_periodically(hub: Hub) -> None:
    """Periodically have the external witnesses cosign the audit log's checkpoint, then publish it to the nodes."""
    if not hub.settings.witnesses.quorum:
        return

    witnesses = WitnessClient(hub.settings.witnesses, hub.audit.consistency)
    while True:
        delay = RETRY_DELAY
        with reporting("audit-checkpoint", "audit log checkpoint not published"):
            hub.cosigning.publish(await witnesses.countersigned(hub.audit.checkpoint()))
            delay = PUBLISH_INTERVAL

        await asyncio.sleep(delay)


def _choose_listen_address(home: Path, listen: Address) -> Address:
    """Return the address to bind. Port 0 reuses the last port if it is free, so that nodes can find the hub again."""
    last = listens_at(home)
    if listen.port or last is None:
        return listen
    if is_free(Address(listen.host, last.port)):
        return Address(listen.host, last.port)
    return listen
