"""The ``hansa audit`` command group."""

from __future__ import annotations

from hansa.cli.audit import activity, log, privacy, timestamps, vertical, witness
from hansa.cli.groups import build_group

audit = build_group(
    "audit",
    """Inspect and verify audit logs, or audit a plan by attacking it.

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
            "check": log.check_proof,
        },
        "Log transparency": {
            "hub": log.print_hub_head,
            "watch": log.watch,
            "witness": witness.serve_witness,
            "anchor": timestamps.anchor,
        },
        "Privacy and robustness audits of a plan": {
            "mechanism": privacy.audit_dp_mechanism,
            "run": privacy.audit_dp_run,
            "neighbours": privacy.audit_neighbours,
            "leak": privacy.invert_gradients,
            "imprint": privacy.imprint,
            "membership": privacy.infer_membership,
            "property": privacy.infer_property,
            "vertical": vertical.attack_vertical,
            "attacks": privacy.run_attacks,
        },
    },
)
