"""What a bundle's launcher runs in place of the script, to build the plan's ``initial`` on the submitter's machine."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Any

from hansa.client.session import get_session


def serve(submitter: Mapping[str, Any]) -> None:
    """Answer the request for the initial model, given the ``folder``, ``prefix`` and ``path`` of the submitter's Python.

    The model may need files and modules that only the submitter has, such as a checkpoint.
    """
    if os.path.isdir(submitter["folder"]):
        os.chdir(submitter["folder"])
    if sys.prefix == submitter["prefix"]:  # the packages of another Python would not fit this one
        sys.path += submitter["path"]

    get_session().fetch()
