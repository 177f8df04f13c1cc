"""The ``hansa privacy-audit`` command group."""

from __future__ import annotations

from hansa.cli.groups import build_group
from hansa.cli.privacy_audit import attacks, differential_privacy

privacy_audit = build_group(
    "privacy-audit",
    "Audit a plan's privacy by attacking it in simulation.",
    {
        "Differential privacy": {
            "mechanism": differential_privacy.audit_dp_mechanism,
            "canaries": differential_privacy.audit_canaries,
            "end-to-end": differential_privacy.audit_whole_plan,
        },
        "Reconstruction and inference attacks": {
            "gradient-inversion": attacks.invert_gradients,
            "imprint": attacks.imprint,
            "membership": attacks.infer_membership,
            "property": attacks.infer_property,
            "vertical": attacks.attack_vertical,
        },
    },
)
