"""The web console: a live dashboard of runs that loads no third-party resources.

``hansa console`` serves the active and finished runs in a directory or a federation. It is a separate process that
reads run state. Its only write is a node owner's approval or rejection of a pending run.
"""

from hansa.errors import MissingExtra as _MissingExtra

try:
    from hansa.console.folders import Folders as Folders
    from hansa.console.server import Certificate as Certificate
    from hansa.console.server import Server as Server
except ModuleNotFoundError as error:
    raise _MissingExtra("the console", "site") from error

__all__ = ["Certificate", "Folders", "Server"]
