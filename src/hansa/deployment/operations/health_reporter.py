"""A node's periodic health report to its hub.

It summarizes the checks of ``hansa doctor`` that read neither the node's data nor its privacy ledger. Only their subjects are
sent, because their texts contain paths.
"""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Final

from hansa.deployment.machine.settings import NodeLimits
from hansa.deployment.node.node import Node
from hansa.deployment.operations.backup_record import read_last_backup
from hansa.deployment.operations.doctor.identity import check_certificate
from hansa.deployment.operations.doctor.machine import (
    MIN_FREE_BYTES,
    check_disk,
    check_home,
    check_memory_limit,
    check_spool,
)
from hansa.deployment.operations.doctor.witness import check_witnessed_log
from hansa.deployment.process.background import reporting
from hansa.deployment.wire import api
from hansa.deployment.wire.health import REPORT_INTERVAL, ReportHealth

_DISK_RESOLUTION: Final = 100 * 10**6
"""Free space is rounded down to this many bytes, so that it does not show the size of an export or a message."""


async def report_periodically(node: Node, home: Path) -> None:
    """Report a node's health once it is connected, and then at intervals, until cancelled."""
    while True:
        await node.connected.wait()
        with reporting("health-report", "health not reported"):
            await send_report(node, home)
        await asyncio.sleep(REPORT_INTERVAL)


async def send_report(node: Node, home: Path) -> None:
    """Send one report."""
    async with node.attested_hub.calling(node.credentials, node.dialled) as hub:
        await hub.ask(_make_report(node, home), api.Done)


def _make_report(node: Node, home: Path) -> ReportHealth:
    limits = node.settings.limits
    findings = {
        "home": list(check_home(home)),
        "disk": [check_disk(home, MIN_FREE_BYTES), *check_spool(home, limits.spool, NodeLimits().spool)],
        "memory": list(check_memory_limit(home, limits.memory)),
        "certificate": [check_certificate(node.credentials)],
        "hub-audit-log": list(check_witnessed_log(home)),
    }
    verdicts = {subject: {finding.verdict for finding in found} for subject, found in findings.items()}
    problems = tuple(subject for subject in verdicts if "problem" in verdicts[subject])
    warnings = tuple(subject for subject in verdicts if "warning" in verdicts[subject] and subject not in problems)

    free_bytes = shutil.disk_usage(home).free // _DISK_RESOLUTION * _DISK_RESOLUTION
    return ReportHealth(node.clock(), free_bytes, read_last_backup(home), warnings, problems)
