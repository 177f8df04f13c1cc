"""Generates the gateway's reference from its settings, its OpenAPI description and its Prometheus metrics."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from prometheus_client.parser import text_string_to_metric_families

from docs.tools.plan_reference import render_settings
from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.fleet.gateway.metrics import scrape_gateway
from hansa.fleet.gateway.openapi import encode_description

ADDRESS: Final = "reference/gateway.md"
_PAGE: Final = """\
# The gateway

A [gateway](../devices/fleets.md#run-a-gateway-and-a-helper) is the node through which devices take part in a run.

## Settings

These are the keys of `[gateway]` in its `node.toml`. Sizes and durations may also be strings, such as `"8GB"` or
`"15min"`, and relative paths start at the home. `hansa doctor` checks the settings. A change needs a restart, and so
does a renewed TLS certificate.

{settings}

## HTTP routes

Each gateway serves its OpenAPI description at `/openapi.json`, and the repository has a copy in `sdk/openapi.json`. It
also specifies the signatures and a report's bytes, for [apps that cannot use an SDK](device-sdk.md#native-apps).

{routes}

## Metrics

With `metrics_listen`, the node serves these beside [its other metrics](../deploy/monitoring.md).
Keep that port private. Each has the label `population`, which is empty for requests that name no population of this
gateway.

{metrics}

A `duplicate` report was counted at another gateway. The [reasons for which devices decline](device-sdk.md#outcomes)
also appear in the gateway's log, and in a round's record as `declined_REASON`.

## Limits and failures

A gateway bounds what one request can cost:

- If a request stalls for `request_timeout`, or is slower than `min_transfer_rate`, the connection is closed or the
  upload gets 408 `slow_upload`.
- A report with the wrong length, a bad token, a seed that does not open or an invalid proof of its norm is rejected
  with its cause, and never enters the sum.
- A report that is sent again counts once, also if it reaches another gateway.
- If the helper falls behind, or `spool` is full, uploads get 503 `busy` and the devices retry.

A round survives most failures of the servers:

- If the HTTP server crashes, the node restarts it, and new connections wait meanwhile.
- If the gateway is killed, the round continues after its restart, with every report that was answered `accepted` or
  `pending`.
- If the gateway is shut down, the round also outlasts a reboot.
- After a power failure, damage to its database or an absence of more than 12 hours, the round goes on without this
  gateway's reports. With no other gateway, it is skipped.
- If the run is stopped, or the helper or the hub is down while reports wait, the gateway stops handing out tasks
  within 15 seconds. It keeps serving its releases.

## What a gateway stores

The folder `devices/` in the gateway's home holds the releases of the populations in `[policy] data`, the models of
recent tasks, the running sum, and the reports that wait for the helper.

It has no record per device. Of a report, it keeps the ID, the sealed seed, the verdict, and a hash of the token's
subject that differs in each round. It deletes these when two more rounds have ended, or when the run has been over
for 12 hours beyond its `deadline`.

`hansa backup` includes `token-secret`, but not this folder.

## Pace steering

Some devices never report, so a round invites more than it needs. A gateway hands the task to its share of `cohort` ×
`over_selection` devices, first come, first served. It hands out as many again in each twentieth of the `deadline`,
until the round is full.

A million devices that asked for work every second would overwhelm it, so every answer tells the device when to
return. The gateway spreads these times so that, whatever the population's size, about four times its share checks in
during the shortest of the last five rounds. A device that must rest returns about halfway to its next round.

Without a run, the delays grow to about ten minutes, and further if more than 100 devices per second would still
return. All delays have a jitter of ±50 %, and stay between the gateway's `min_retry_after` and `max_retry_after`.
"""


def render_routes() -> Iterator[str]:
    """Yield the table of the routes."""
    yield from ("| Route | Purpose | Needs a token | Errors |", "|---|---|---|---|")
    for path, operations in json.loads(encode_description())["paths"].items():
        for method, operation in operations.items():
            needs_token = "yes" if "security" in operation else "no"
            responses = operation["responses"].items()
            errors = [f"{status} {response['description']}" for status, response in responses if int(status) >= 400]
            yield f"| `{method.upper()} {path}` | {operation['summary']} | {needs_token} | {', '.join(errors)} |"


def render_metrics() -> Iterator[str]:
    """Yield the table of the metrics. A new gateway starts every counter at zero, so it shows all values of their labels."""
    with tempfile.TemporaryDirectory() as home:
        exposition = scrape_gateway(Path(home), now=0.0)

    yield from ("| Metric | Type | Meaning | Further labels |", "|---|---|---|---|")
    for family in text_string_to_metric_families(exposition):
        values_by_label: dict[str, set[str]] = {}
        for sample in family.samples:
            for label, value in sample.labels.items():
                if value:
                    values_by_label.setdefault(label, set()).add(f"`{value}`")

        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = "; ".join(f"`{label}`: {', '.join(sorted(values))}" for label, values in values_by_label.items())
        yield f"| `{name}` | {family.type} | {family.documentation} | {labels} |"


def pages() -> dict[str, str]:
    """Return the Markdown of the page by its address."""
    page = _PAGE.format(
        settings="\n".join(render_settings(GatewaySettings)),
        routes="\n".join(render_routes()),
        metrics="\n".join(render_metrics()),
    )
    return {ADDRESS: page}


def navigation() -> list[dict[str, Any]]:
    """Return the entry of the reference section."""
    return [{"The gateway": ADDRESS}]
