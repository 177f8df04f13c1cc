"""The ``hansa audit`` command group."""

from __future__ import annotations

from hansa.cli.audit import activity, log, timestamps, witness
from hansa.cli.groups import build_group

audit = build_group(
    "audit",
    """Inspect and verify audit logs.

    Without a subcommand, runs 'hansa audit summary'.
    """,
    {
        "Audit log": {
            "summary": activity.summarize,
            "records": activity.list_records,
            "verify": log.verify,
            "head": log.print_head,
            "export": log.export,
            "prove": log.prove,
            "verify-proof": log.verify_proof,
        },
        "Log transparency": {
            "watch": log.watch,
            "witness": witness.serve_witness,
            "anchor": timestamps.anchor,
        },
    },
)
