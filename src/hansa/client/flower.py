"""Serves a Flower ``ClientApp`` in its own environment. The command of its ``[programs.NAME]`` table runs this module:

    python -m hansa.client.flower my_app.client_app:app

The path of a script can take the place of the app's name; see :mod:`hansa.client.flower_script`.
"""

from __future__ import annotations

import pkgutil
import sys

from hansa.client.flower_app import Request, answer_task, is_script
from hansa.client.flower_versions import require_version
from hansa.client.session import get_session


def serve(reference: str) -> None:
    """Answer the node's tasks with the ``ClientApp`` ``"package.module:name"`` or with a script, until the run ends."""
    require_version("run a script" if is_script(reference) else "run an app")
    if is_script(reference):
        from hansa.client.flower_script.party import serve_script  # it imports flwr, whose version is checked first

        serve_script(reference)
        return

    app = pkgutil.resolve_name(reference)
    while (task := get_session().fetch()) is not None:
        answer_task(app, task, Request(**task.header["flower"]), task.tensors)


if __name__ == "__main__":
    if len(sys.argv) != 2 or not (":" in sys.argv[1] or is_script(sys.argv[1])):
        sys.exit("usage: python -m hansa.client.flower package.module:app")
    serve(sys.argv[1])
