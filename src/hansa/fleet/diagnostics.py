"""Checks of a gateway's keys and intake."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from hansa.config.extras import GATEWAY, require
from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.operations.doctor.diagnostic import Diagnostic
from hansa.deployment.operations.doctor.home import CHECK_GATEWAY
from hansa.errors import HansaError
from hansa.fleet.gateway.tls import load_tls_context
from hansa.fleet.intake.folder import DATABASE, FOLDER, find_damage, require_usable_paths


def check_gateway(home: Path, settings: GatewaySettings) -> Iterator[Diagnostic]:
    """Report whether a node's HTTP server for devices can start, if it has one."""
    if settings.listen is None:
        return

    try:
        require("a gateway", [GATEWAY])
        load_tls_context(home, settings)
        require_usable_paths(home)
        admission = _describe_admission(home, settings)
    except HansaError as error:
        yield Diagnostic("problem", "gateway", str(error))
    else:
        yield Diagnostic("ok", "gateway", f"devices connect at {settings.listen}; {admission}")

    if not settings.listen.loopback and not settings.tls_certificate_file:
        text = (
            f"{settings.listen} serves plain HTTP, which exposes admission tokens; let only a TLS proxy reach it, or set "
            "[gateway] tls_certificate_file"
        )
        yield Diagnostic("warning", "gateway", text)

    damage = find_damage(home)
    if damage:
        text = f"{home / FOLDER / DATABASE} is damaged: {damage}; restart the gateway, which replaces it"
        yield Diagnostic("problem", "gateway", text)


def _describe_admission(home: Path, settings: GatewaySettings) -> str:
    from hansa.fleet.gateway.tokens import load_keys, needs_new_secret

    if needs_new_secret(home, settings):
        return "the first start creates the token secret"

    algorithms = dict.fromkeys(name for key in load_keys(home, settings) for name in key.algorithms)
    return f"their tokens are signed with {' or '.join(algorithms)}"


CHECK_GATEWAY.provide(check_gateway)
