"""The order in which a home is checked.

A new check is a function in the module for its subject, and one line in :func:`diagnose`, :func:`check_node` or
:func:`check_local_hub`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from hansa.core.services import Service
from hansa.deployment.audit_log.reader import LOG_FILE
from hansa.deployment.client import credentials_at
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.machine.settings import HubLimits, NodeLimits, load_hub, load_node
from hansa.deployment.operations.doctor.budgets import check_budgets
from hansa.deployment.operations.doctor.diagnostic import Diagnostic
from hansa.deployment.operations.doctor.identity import (
    check_certificate,
    check_hub_certificate,
    check_oidc,
    check_pins,
)
from hansa.deployment.operations.doctor.loading import check_code, check_data
from hansa.deployment.operations.doctor.machine import (
    MIN_FREE_BYTES,
    check_disk,
    check_hardware,
    check_home,
    check_memory_limit,
    check_software,
    check_spool,
)
from hansa.deployment.operations.doctor.network import check_clock_via_hub, check_port, check_remote_hub
from hansa.deployment.operations.doctor.policy import check_policy
from hansa.deployment.operations.doctor.sandbox import check_launcher
from hansa.deployment.operations.doctor.start import check_background_tasks, check_start
from hansa.deployment.operations.doctor.storage import check_storage
from hansa.deployment.operations.doctor.witness import check_cosigned_checkpoints, check_witnessed_log
from hansa.errors import ConfigError, HansaError, MissingPart
from hansa.migrations.home.upgrade import needs_upgrade

CHECK_GATEWAY: Final[Service[Callable[[Path, GatewaySettings], Iterator[Diagnostic]]]] = Service(
    "hansa.fleet.diagnostics"
)
"""Checks the gateway of the node in a home."""


def diagnose(home: Path, *, deep: bool = False, codebook: Mapping[str, Any] | None = None) -> Iterator[Diagnostic]:
    """Check a home, and its connection to the hub.

    Args:
        home: the home.
        deep: whether to verify all that a hub or a node stores.
        codebook: a codebook that each of a node's tables must fit.
    """
    yield from check_software()
    yield from check_home(home)
    if not home.is_dir():
        return

    yield check_disk(home, MIN_FREE_BYTES)
    yield from check_background_tasks(home)
    if needs_upgrade(home):
        text = "its files have an outdated format; the next start of its hub or node upgrades it, so run first: hansa backup FILE"
        yield Diagnostic("warning", "home", text)

    is_hub = has_identity(home / "operator") or (home / "authority").exists()
    if is_hub:
        yield from check_local_hub(home, deep=deep)
    elif (home / "node.db").exists() or (home / LOG_FILE).exists():
        yield from check_storage(home, "node", deep=deep)

    try:
        credentials = credentials_at(home, renew=False)
    except ConfigError:  # node.toml is invalid, so the route to the hub is unknown
        yield from check_node(home, codebook=codebook)
        return
    except HansaError as error:
        yield Diagnostic("problem", "identity", str(error))
        if not is_hub:
            yield from check_clock_via_hub(home)
        return

    yield check_certificate(credentials)
    yield from check_pins(credentials)
    if credentials.identity.kind == "node":
        yield from check_cosigned_checkpoints(credentials)
        yield from check_node(home, codebook=codebook)
    elif codebook:
        yield Diagnostic("problem", "codebook", f"{home} is not the home of a node, so it has no mapping to check")
    if not is_hub:
        yield from check_remote_hub(credentials)


def check_node(home: Path, *, codebook: Mapping[str, Any] | None = None) -> Iterator[Diagnostic]:
    """Check a node's settings file, and then everything that it configures."""
    try:
        settings = load_node(home / "node.toml")
    except HansaError as error:
        for line in str(error).splitlines():
            yield Diagnostic("problem", "settings", line)
        return

    yield Diagnostic("ok", "settings", f"{home / 'node.toml'}")
    yield from check_start(home, settings)
    yield from check_spool(home, settings.limits.spool, NodeLimits().spool)
    yield from check_memory_limit(home, settings.limits.memory)
    yield from check_hardware(home, settings)
    yield from check_policy(settings)
    yield from check_launcher(settings.bundles)
    yield from check_oidc(settings.oidc, home, settings.route)

    allowed = dict.fromkeys(reference for variant in settings.policy.variants for reference in variant.allowlist)
    without_wildcards = [reference for reference in allowed if not reference.endswith("*")]
    yield from check_code(without_wildcards, "[policy] allowed_imports")

    yield from check_witnessed_log(home)
    if settings.gateway.listen is not None:
        yield from _check_gateway(home, settings.gateway)

    if settings.data or settings.gateway.listen is None:  # a gateway needs no data
        yield from check_data(settings.data, is_node=True, timeout=settings.limits.data_load_timeout, codebook=codebook)
    yield from check_budgets(home, settings)


def check_local_hub(home: Path, *, deep: bool) -> Iterator[Diagnostic]:
    """Check the hub whose home this is: its settings, database, certificates, addresses and data."""
    try:
        settings = load_hub(home / "hub.toml")
        credentials = Credentials.load(home, time.time(), even_expired=True)
    except HansaError as error:
        for line in str(error).splitlines():
            yield Diagnostic("problem", "settings", line)
        return

    yield Diagnostic("ok", "settings", f"{home / 'hub.toml'}")
    yield from check_storage(home, "hub", settings.store, deep=deep)
    yield from check_spool(home, settings.limits.spool, HubLimits().spool)
    yield from check_memory_limit(home, settings.limits.memory)
    yield from check_oidc(settings.oidc, home, console=settings.console)

    yield from check_start(home, settings)
    yield check_hub_certificate(credentials)

    advertised = settings.address or settings.listen
    if advertised.loopback:
        text = (
            f"invitations point to the loopback address {advertised}; for remote nodes, set listen and address in "
            "hub.toml"
        )
        yield Diagnostic("warning", "address", text)

    yield from check_port(home, settings)
    yield from check_data(settings.data, is_node=False)


def _check_gateway(home: Path, settings: GatewaySettings) -> Iterator[Diagnostic]:
    try:
        check = CHECK_GATEWAY.load()
    except MissingPart as error:
        yield Diagnostic("problem", "gateway", str(error))
    else:
        yield from check(home, settings)
