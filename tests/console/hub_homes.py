"""Prepares a hub's home for the console's audit page."""

from __future__ import annotations

import time
from pathlib import Path

from hansa.console.member import Member
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.hub.bootstrap import create
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.machine.settings import HubSettings


def hub_home(home: Path, records: int) -> Member:
    """Create a hub home whose audit log has ``records`` records, and return its operator."""
    create(home, "hearts", "ada", HubSettings(), time.time())
    credentials = Credentials.load(home, time.time())
    with AuditLog(home / "audit.log", time.time, key=credentials.sealing.sign, durable=False) as log:
        while log.head.n < records:
            log.append("refused", reason="<script>alert(1)</script>")
    operator = Credentials.load(home / "operator", time.time())
    return Member(home, lambda: operator)
