"""A node's decisions on a plan, without a hub or a network, for a rehearsal in the simulator.

Every decision is made by the function that a running node calls. Those that depend on a federation or on a node's history are
left out: other machines' keys, attestation, the budget that is already spent, and earlier queries.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import final

from hansa.config import schema
from hansa.config.toml import read_toml_text
from hansa.deployment.machine.policy import ANY
from hansa.deployment.machine.settings import NodeSettings, parse, template_node
from hansa.errors import ConfigError
from hansa.plan import Plan


@final
class OfflineNode:
    """Implements :class:`hansa.simulation.rehearsal.Node`.

    Args:
        plan: the plan.
        file: the node's ``node.toml``; None for the one that a new node gets.

    Raises:
        ConfigError: the file is invalid.
    """

    def __init__(self, plan: Plan, file: Path | None) -> None:
        self._plan = plan
        self._settings = _load_settings(file)

        # A simulation has neither a submitter nor a dataset name, so it takes the first that may run the protocol.
        policy = self._settings.policy
        protocol = schema.display_name(type(plan.protocol))
        grants = [grant for variant in policy.variants for grant in product(variant.data, variant.submitters)]
        usable = [grant for grant in grants if policy.select(*grant, protocol).covers(*grant, protocol)]
        self._data, self._submitter = (usable or grants)[0]

        self._policy = policy.select(self._data, self._submitter, protocol)
        self.checker = self._policy.output_checker


def _load_settings(file: Path | None) -> NodeSettings:
    """Return a node's settings as they are once it has joined, and its owner has allowed a submitter and a dataset."""
    try:
        text = template_node() if file is None else read_toml_text(file)
    except ConfigError as error:
        raise ConfigError(f"[simulation] node: {file}: {error}") from None

    settings = parse(NodeSettings, text, file or Path("node.toml"), will_join=True)
    policy = settings.policy
    if not policy.rules:
        datasets = policy.data or tuple(settings.data) or (ANY,)
        policy = replace(policy, submitters=policy.submitters or (ANY,), data=datasets)
    return replace(settings, policy=policy)
