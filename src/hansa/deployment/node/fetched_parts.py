"""Loading a part of a vertical model from a fetched run's folder back into its node.

The part is decoded here, in the owner's command, because a node's own process imports no protocol.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from hansa.artifacts import part_file
from hansa.artifacts.saved_run import read_tail
from hansa.config import registry
from hansa.core.message import Message
from hansa.core.protocol import Role
from hansa.core.protocol.role import list_result_messages
from hansa.deployment.machine.supervisor import INLINE
from hansa.deployment.node import owner_socket
from hansa.deployment.node.owner_messages import KeptList, ShowKept, UnfinishedKeptList
from hansa.deployment.node.stored_run_messages import RestorePart
from hansa.deployment.process.spool import Spool
from hansa.deployment.wire.api import Done
from hansa.deployment.wire.bodies import store_message
from hansa.deployment.worker.result import wrap_message
from hansa.errors import ConfigError


def restore_part(home: Path, folder: Path) -> tuple[str, str]:
    """Give the node that runs in ``home`` its part from ``folder``, and return the run's ID and the part's party.

    Raises:
        ConfigError: the folder has no intact part of this node, or the node still has the run.
        HansaError: as for :func:`hansa.deployment.node.owner_socket.ask`.
    """
    files = list(folder.glob(part_file.PATTERN))
    if len(files) != 1:
        raise ConfigError(
            f"{folder} holds {len(files)} model parts, and not one; name the folder that hansa fetch wrote on this node"
        )

    saved = read_tail(folder)
    settings = saved.table("settings")
    if "run" not in settings or "owner" not in settings:
        raise ConfigError(f"{folder} was not fetched from a federation, so no run there can use its part")

    run = str(settings["run"])
    stored = owner_socket.ask(home, ShowKept(run), KeptList, subclasses=(UnfinishedKeptList,))
    with registry.importing_only(stored.code):
        plan = saved.parse_plan()
        roles = plan.protocol.roles(plan.learner, plan.aggregation)

    party, part = part_file.read(files[0], list_result_messages(roles.values()))
    role = _find_role(roles, party, part, stored.party)

    spool = Spool(home / "spool")
    request = RestorePart(
        run=run,
        name=saved.name,
        submitter=str(settings["owner"]),
        plan=plan.to_toml(),
        role=role,
        party=party,
        state=store_message(part, INLINE, spool, durable=True),
        result=store_message(wrap_message(part, roles[role]), INLINE, spool, durable=True),
    )
    owner_socket.ask(home, request, Done)
    return run, party


def _find_role(roles: Mapping[str, Role], party: str, part: Message, node: str) -> str:
    """Return a part's role. A party is named after its node, unless it is the only one of its role, such as the guest.

    Raises:
        ConfigError: the part is that of another node.
    """
    for name, role in roles.items():
        own_name = node if role.multi_party else name
        if party == own_name and isinstance(part, tuple(role.state_kinds)):
            return name

    raise ConfigError(f"this is the model part of '{party}', and this node is '{node}'; restore it there")
