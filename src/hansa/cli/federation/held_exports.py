"""The exports that a prediction service holds back: ``hansa pending`` lists them, and ``hansa approve RUN`` accepts one."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from hansa.cli.home import hint, same_home
from hansa.cli.output import emit, show
from hansa.core.escaping import printable
from hansa.errors import ConfigError, HansaError

if TYPE_CHECKING:
    from hansa.deployment.node.held_exports import HeldExport

_MAX_CHARS: Final = 2000


def print_held_exports(home_dir: Path, home: Path | None, run: str = "") -> bool:
    """Print the held exports of one service or of all, and return whether there are any."""
    try:
        exports = _review(home_dir, run, accept=False)
    except HansaError as error:  # a service may end meanwhile
        hint(f"any exports that a service holds back are not listed: {error}")
        return False

    for export in exports:
        if not export.jumps:
            hint(f"the service {export.run} is still reading its rows; ask again to see whether it holds an export")

    held = [export for export in exports if export.jumps]
    for export in held:
        show(f"The service {export.run} gives no scores, because its export {export.version} differs from the last:")
        show(f"  {printable(export.jumps, _MAX_CHARS)}")
        show(f"Mend the export, or if it is right, accept it: hansa approve {export.run[:6]}{same_home(home)}")
    return bool(held)


def accept_export(home_dir: Path, run: str, json: bool) -> bool:
    """Accept the export that a service holds, and return whether there is one.

    Raises:
        ConfigError: the service had not yet reported that export, so the owner cannot have meant it.
    """
    exports = _review(home_dir, run, accept=True)
    if not exports:
        return False

    export = min(exports, key=lambda export: export.is_accepted)  # a node may be both the guest and a host
    jumps = printable(export.jumps, _MAX_CHARS)
    if not export.is_accepted:
        raise ConfigError(f"the service has only now read this export: {jumps}. To accept it, repeat the command")

    if json:
        emit({"approved": export.run, "missing": [], "data_version": export.version})
    else:
        show(f"Accepted the export {export.version} for the service {export.run}, although {jumps}")
    return True


def _review(home_dir: Path, run: str, *, accept: bool) -> tuple[HeldExport, ...]:
    from hansa.deployment.node import owner_socket
    from hansa.deployment.node.held_exports import HeldExportList, ReviewExports

    return owner_socket.ask(home_dir, ReviewExports(run, accept), HeldExportList).exports
