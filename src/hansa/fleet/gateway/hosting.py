"""Provides the functions that a node calls to run its gateway, through which devices join runs."""

from __future__ import annotations

from hansa.deployment.daemon.node import GATEWAY_HOSTING, GatewayHosting
from hansa.fleet.gateway.metrics import scrape_gateway
from hansa.fleet.gateway.releases import follow_releases
from hansa.fleet.gateway.supervision import prepare_gateway, supervise_gateway
from hansa.fleet.intake.cleanup import close_run

GATEWAY_HOSTING.provide(
    GatewayHosting(
        prepare=prepare_gateway,
        supervise=supervise_gateway,
        follow_releases=follow_releases,
        close_run=close_run,
        scrape=scrape_gateway,
    )
)
