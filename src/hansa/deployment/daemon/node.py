"""The node daemon: its settings, startup and shutdown.

This process holds the node's keys and runs its guard, so it imports no hub, reader or learner. Workers read the data.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, final

from hansa.config.checkpoints.lookup import make_worker_environment
from hansa.config.toml import read_toml_text
from hansa.core.platforms import require_posix
from hansa.core.services import Service
from hansa.core.site import EXCHANGE_FOLDER
from hansa.core.trusted_folder import open_exchange_folder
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
from hansa.deployment.guard.policy import describe_unbound, find_empty_allowlists
from hansa.deployment.identity.coordinator_names import is_coordinator_name
from hansa.deployment.identity.credentials import has_identity
from hansa.deployment.identity.files import private_folder, write_private
from hansa.deployment.machine.disk_usage import account_periodically
from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.machine.gpu_offer import add_gpu_offer, strip_gpu_offer
from hansa.deployment.machine.gpus import select_gpus
from hansa.deployment.machine.initial_policy import add_initial_policy, strip_initial_policy
from hansa.deployment.machine.reloading import Reload, SettingsReloader, list_secrets
from hansa.deployment.machine.settings import (
    NodeSettings,
    find_overrides,
    load_node,
    template_gateway,
    template_node,
)
from hansa.deployment.node import owner_socket
from hansa.deployment.node.node import Node
from hansa.deployment.operations.doctor.identity import require_pins
from hansa.deployment.operations.health_reporter import report_periodically
from hansa.deployment.operations.notifications.notifier import Notifier
from hansa.deployment.process.address import Address
from hansa.deployment.process.background import recording_failures, reporting
from hansa.deployment.process.cgroups import set_up_memory_groups
from hansa.deployment.process.logs import Log, write_logs
from hansa.deployment.process.malloc_tuning import tune_for_packets
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.process.signals import Ending, end_children_at_exit, run_until_signal
from hansa.deployment.transport.settings import make_proxy_environment
from hansa.deployment.worker.data.binding import missing_files
from hansa.deployment.worker.data.cache_folder import CacheFolder
from hansa.deployment.worker.process import Workers
from hansa.errors import ConfigError, IdentityError
from hansa.monitoring.spans import AddSpan

NODE_FILE = "node.toml"
"""The name of the settings file in a node's home."""


@final
@dataclass(frozen=True, kw_only=True)
class GatewayHosting:
    """What a node does for its gateway. Each path is the node's home.

    Args:
        prepare: runs before the node starts, and returns what to call once its workers have ended.
        supervise: keeps the gateway's server running, and yields its address.
        follow_releases: fetches each model that the hub releases.
        close_run: closes the rounds that an ended run has left open, up to an attempt.
        scrape: returns the gateway's metrics at a POSIX time.
    """

    prepare: Callable[[Path, GatewaySettings, Log], Callable[[], None]]
    supervise: Callable[[Path, NodeSettings], contextlib.AbstractAsyncContextManager[str]]
    follow_releases: Callable[[Node, Path], Coroutine[None, None, None]]
    close_run: Callable[[Path, str, int], None]
    scrape: Callable[[Path, float], str]


GATEWAY_HOSTING: Final[Service[GatewayHosting]] = Service("hansa.fleet.gateway.hosting")
"""Only a node whose ``[gateway]`` listens loads it."""


def node_settings(home: Path) -> NodeSettings:
    """Read the settings of the node in ``home``.

    Raises:
        IdentityError: no node has joined there.
        ConfigError: ``node.toml`` is invalid.
    """
    if not has_identity(home):
        raise IdentityError(f"no node has joined a federation in {home}; join with: hansa join - --home {home}")
    return load_node(home / NODE_FILE)


def prepare_node_file(home: Path) -> None:
    """Give a ``node.toml`` that was written before the home's first join the template's policy, unless it has one."""
    if not has_identity(home):
        add_initial_policy(private_folder(home) / NODE_FILE)


def write_node_file(home: Path) -> Path:
    """Write ``node.toml`` from the template unless it exists, and return its path."""
    file = home / NODE_FILE
    if not file.exists():
        write_private(file, template_node().encode())
    return file


def gateway_settings(home: Path, listen: str = "") -> NodeSettings:
    """Read the settings of the gateway in ``home``. If its owner has not edited ``node.toml``, first write a gateway's.

    Args:
        home: the home in which the node joined.
        listen: overrides ``[gateway] listen``, and is written to a new file.

    Raises:
        IdentityError: no node has joined there.
        ConfigError: ``node.toml`` or ``listen`` is invalid, or neither says where to listen.
    """
    address = Address.of(listen) if listen else None
    file = home / NODE_FILE
    if has_identity(home) and (not file.exists() or _is_unedited(file)):
        write_private(file, _make_gateway_document(address).as_string().encode(), replace=True)

    settings = node_settings(home)
    text = strip_gpu_offer(read_toml_text(file))
    owners_text = strip_initial_policy(text)
    if owners_text != text or "gateway.listen" in find_overrides(NodeSettings, file):
        _add_gateway_tables(file, owners_text, address)
        settings = node_settings(home)

    if address is not None:
        return replace(settings, gateway=replace(settings.gateway, listen=address))
    if settings.gateway.listen is None:
        raise ConfigError(
            f'{file} describes a node that is no gateway; set [gateway] listen = "127.0.0.1:7500" there, or delete the '
            "file to get a gateway's settings and policy"
        )
    return settings


def _is_unedited(file: Path) -> bool:
    """Return whether a file is still as a node got it when it joined. A line ``defaults`` has no effect, so it is no edit."""
    text = re.sub(r"(?m)^defaults = .*\n", "", file.read_bytes().decode(errors="replace"))
    return text in (template_node(), add_gpu_offer(template_node()))


def _add_gateway_tables(file: Path, text: str, address: Address | None) -> None:
    """Write ``text`` with those tables of a new gateway that it lacks. A container's file may be empty."""
    import tomlkit

    present = tomlkit.parse(text)
    missing = {name: table for name, table in _make_gateway_document(address).items() if name not in present}
    if "gateway.listen" in find_overrides(NodeSettings, file):
        missing.pop("gateway", None)

    if missing:
        write_private(file, f"{text}\n{tomlkit.dumps(missing)}".encode(), replace=True)


def _make_gateway_document(address: Address | None) -> Any:
    """Return a new gateway's file as a TOML document, with ``address`` in place of the template's."""
    import tomlkit

    document: Any = tomlkit.parse(template_gateway())
    if address is not None:
        document["gateway"]["listen"] = str(address)
    return document


def run_node(home: Path, settings: NodeSettings, on_start: OnStart, ready: Path | None = None) -> Ending:
    """Run the node in ``home`` until it receives a signal or the hub rejects it permanently.

    Args:
        home: the home in which the node joined.
        settings: see :func:`node_settings`.
        on_start: called after the first connection to the hub.
        ready: a file to which the hub's address is written at that point.

    Raises:
        HansaError: the node cannot start, the hub rejects it, or its storage failed.
    """
    if settings.gateway.listen is not None:
        require_posix("a gateway")

    end_children_at_exit()
    remove_ready_file(ready)
    os.environ.update(make_proxy_environment(settings.route, os.environ))
    with (
        write_logs(settings.log_format),
        recording_failures(home, Log("node")),
        export_traces(settings.otlp_endpoint, "hansa-node") as add_span,
    ):
        tune_for_packets()
        return asyncio.run(_serve_node(home, settings, on_start, ready, add_span))


async def _serve_node(
    home: Path, settings: NodeSettings, on_start: OnStart, ready: Path | None, add_span: AddSpan | None
) -> Ending:
    """Open the node, recover its runs, and serve until a signal or a failure."""
    require_pins(home)

    log = Log("node")
    hosting = None if settings.gateway.listen is None else GATEWAY_HOSTING.load()

    reloader = SettingsReloader(home / NODE_FILE, settings, log)
    table_cache = CacheFolder(home, settings.limits.table_cache)
    workers = _create_node_workers(home, settings, table_cache, log)
    _warn_of_settings(settings, log)
    node = Node(home, settings, workers, log, Metrics(), add_span=add_span)
    workers.name_machine("the submitter's machine" if is_coordinator_name(node.name) else node.name)
    node.offers.settle_settings = reloader.settle

    async def announce_start(health: str, gateway: str) -> None:
        await node.connected.wait()
        address = node.dialled
        if ready is not None:
            write_address(ready, address)
        on_start(Started(node.credentials.identity.federation, node.name, address, health, gateway=gateway))

    def reload(change: Reload[NodeSettings]) -> None:
        node.reload(change)
        _warn_of_settings(change.settings, log)

    def explain_unready() -> list[str]:
        return [] if node.connected.is_set() else ["not connected to the hub"]

    def scrape() -> str:
        return scrape_metrics(node) + (hosting.scrape(home, time.time()) if hosting else "")

    async def work(notifier: Notifier) -> None:
        async with (
            owner_socket.listening(home, node, log),
            serve_health(settings.metrics_listen, explain_unready, scrape, log) as health,
            hosting.supervise(home, settings) if hosting else contextlib.nullcontext("") as gateway,
        ):
            await run_until_either(
                node.run(),
                raise_result(node.disk_failure()),
                announce_start(health, gateway),
                report_periodically(node, home),
                table_cache.delete_idle_periodically(),
                reloader.watch(reload),
                notifier.run(),
                account_periodically(home, node.mailbox, node.metrics, node.supervisor.list_runs),
                *([hosting.follow_releases(node, home)] if hosting else []),
            )

    after_workers = contextlib.ExitStack()
    try:
        with (
            reporting("cleanup", "the scripts' exchange folder was not deleted"),
            contextlib.suppress(FileNotFoundError),
        ):
            open_exchange_folder(home / EXCHANGE_FOLDER).delete()  # left by a power failure
        table_cache.clear()  # left by a crash, and unreadable without the key of that process
        if hosting:
            after_workers.callback(hosting.prepare(home, settings.gateway, log))
            node.active_runs.after_workers = partial(hosting.close_run, home)
        notifier = Notifier(node, home)
        await node.start()
        workers.warm()
        return await run_until_signal(lambda: work(notifier), node.drain, within=SHUTDOWN_TIMEOUT, log=log)
    finally:
        await node.close()
        after_workers.close()
        table_cache.clear()


def _create_node_workers(home: Path, settings: NodeSettings, table_cache: CacheFolder, log: Log) -> Workers:
    """Return the pool of a node's workers, with the GPUs and the memory limit of its settings."""
    gpus = select_gpus(settings.limits.gpus)
    log.info("GPUs of the workers", gpus=str(gpus))
    if gpus.warning:
        log.warning("check the GPU settings", reason=gpus.warning)

    return Workers(
        environment={**gpus.environment, **make_worker_environment(home)},
        groups=set_up_memory_groups(home, settings.limits.memory, log),
        inherit=settings.limits.inherit_env,
        secrets=list_secrets(settings),
        table_cache=table_cache,
    )


def _warn_of_settings(settings: NodeSettings, log: Log) -> None:
    """Warn if the policy allows no run or data are missing. The node starts anyway, since data may be mounted later."""
    empty = find_empty_allowlists(settings.policy)
    if empty:
        log.warning("this node allows no run", reason=f"[policy] {', '.join(empty)} in {NODE_FILE} lists nothing")

    for warning in describe_unbound(settings.policy, settings.data):
        log.warning("check the policy", reason=warning)

    for name, binding in settings.data.items():
        missing = missing_files(binding)
        if missing:
            log.warning(
                "data are missing; runs that need them are refused until they are there",
                data=name,
                files=", ".join(missing),
            )
