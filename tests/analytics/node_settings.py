"""Simulates a plan under the policy of a ``node.toml``, as a user does whose sites' owners have changed theirs."""

import tempfile
from pathlib import Path

from hansa.simulation.simulate import try_simulate

PER_SITE_OUTPUT = "per_site_output = true"
TRUSTED = 'profile = "trusted"'


def simulate_with_policy(plan, data, policy=None):
    """Return the run. ``policy`` has lines of the table ``[policy]``; without it, the sites follow a new node's rules."""
    if policy is None:
        return try_simulate(plan, data, progress=False)

    with tempfile.TemporaryDirectory() as folder:
        node = Path(folder, "node.toml")
        node.write_text(f'[policy]\nprotocols = ["analysis"]\n{policy}\n')
        return try_simulate(plan, data, node=str(node), progress=False)
