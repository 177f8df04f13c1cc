"""The process from which a demo forks its hub and nodes: ``python -m hansa.cli.demo.daemons PARENT DESCRIPTOR``.

On a small table, a daemon spends most of its time on imports, and those of a demo all import the same. This process imports
them once. Each daemon is then the command ``hansa hub`` or ``hansa node`` in a process of its own.
"""

from __future__ import annotations

import contextlib
import gc
import io
import sys
from importlib import import_module
from typing import Final

from hansa.cli.app import application, main
from hansa.deployment.process.signals import die_with
from hansa.deployment.worker.command_server import fork_for_commands

_MODULES: Final = (
    "hansa.cli.needs",
    "hansa.deployment.daemon.hub",
    "hansa.deployment.daemon.node",
    "hansa.deployment.machine.granting",
)


def _import_daemons() -> None:
    gc.disable()  # the imports create many objects, but hardly any garbage
    for module in _MODULES:
        import_module(module)

    # Typer imports further libraries when it builds its first command.
    with contextlib.suppress(SystemExit), contextlib.redirect_stdout(io.StringIO()):
        application()(args=["hub", "--help"], prog_name="hansa")

    gc.freeze()
    gc.enable()


if __name__ == "__main__":
    parent, descriptor = map(int, sys.argv[1:])
    die_with(parent)
    _import_daemons()

    sys.argv[1:] = fork_for_commands(descriptor)
    main()
