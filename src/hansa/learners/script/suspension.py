"""Limits the scripts that a simulation keeps alive to the clients of one round.

A simulation runs all its scripts from one process, one task at a time, so that process can count them.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from hansa.core.encoded_tensors import decode_tensors
from hansa.core.params import Params
from hansa.core.site import Site
from hansa.learners.script.process import ScriptProcess

_NOTICE: Final = (
    "only %d of the %d scripts stay alive, and the others are launched again when they are needed. What a script carries"
    " from round to round, such as an optimizer's momentum, must therefore be in keep=[...] of rounds(), or in task.state"
)

_log = logging.getLogger(__name__)


def make_room(processes: dict[Path, ScriptProcess], site: Site, model: Params) -> None:
    """Suspend the scripts that have been idle longest, until that of ``site`` may run.

    Args:
        processes: the scripts by their site's folder. This function keeps them in the order of their latest tasks.
        site: the site that gets the next task.
        model: the model of that task. A suspended script gets it too, unless it may be that site's personal one.
    """
    limit = site.run.clients_per_round
    if limit is None or site.partition is None:
        return

    _, n_clients = site.partition
    if limit >= n_clients:
        return

    # Inserting the script again moves it to the end, so the first of the others has been idle longest.
    own = processes.pop(site.folder)
    others = [process for process in processes.values() if process.is_running]
    processes[site.folder] = own

    while len(others) >= limit:
        is_first_suspension = not any(process.was_suspended for process in processes.values())
        if is_first_suspension:
            _log.warning(_NOTICE, limit, n_clients)
        others.pop(0).suspend({} if site.run.is_personalized else decode_tensors(model))
