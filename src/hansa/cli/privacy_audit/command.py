"""The ``hansa privacy-audit`` command group."""

from __future__ import annotations

from hansa.cli.audit import privacy, vertical
from hansa.cli.groups import build_group

privacy_audit = build_group(
    "privacy-audit",
    "Audit a plan's privacy by attacking it in simulation.",
    {
        "Differential privacy": {
            "mechanism": privacy.audit_dp_mechanism,
            "canaries": privacy.audit_dp_run,
            "end-to-end": privacy.audit_neighbours,
        },
        "Reconstruction and inference attacks": {
            "gradient-inversion": privacy.invert_gradients,
            "imprint": privacy.imprint,
            "membership": privacy.infer_membership,
            "property": privacy.infer_property,
            "vertical": vertical.attack_vertical,
        },
    },
)
