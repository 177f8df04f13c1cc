"""The remaining functions of NVFlare's Client API."""

from __future__ import annotations

import os
from typing import Any

from hansa.client.session import get_session


def init(rank: str | int | None = None, config_file: str | None = None) -> None:
    """Connect to the node. It is optional, and the rank is read from the launcher."""
    get_session()


def is_running() -> bool:
    """Wait for the next task, and return whether there is one.

    Raises:
        RuntimeError: Hansa did not launch the script.
    """
    session = get_session()
    session.polls = True
    return session.poll(advance=True, is_receive=False) is not None


def get_task_name() -> str:
    """Return ``"train"`` or ``"validate"``; empty when the run is over."""
    session = get_session()
    task = session.last or session.fetch()
    if task is None:
        return ""
    return "train" if task.kind == "train" else "validate"


def is_train() -> bool:
    """Return whether the current task is training."""
    return get_task_name() == "train"


def is_evaluate() -> bool:
    """Return whether the current task is evaluation."""
    return get_task_name() == "validate"


def is_submit_model() -> bool:
    """Return False: no run asks a party for its local model outside the plan's aggregation."""
    return False


def get_site_name() -> str:
    """Return the party's name."""
    return os.environ.get("HANSA_PARTY", "local")


def get_job_id() -> str:
    """Return the run's ID."""
    return os.environ.get("HANSA_RUN", "local")


def system_info() -> dict[str, str]:
    """Return ``site_name`` and ``job_id``."""
    return {"site_name": get_site_name(), "job_id": get_job_id()}


def get_config() -> dict[str, Any]:
    """Return the plan's ``config``."""
    session = get_session()
    task = session.last or session.fetch()
    return {} if task is None else task.config


def shutdown() -> None:
    """Do nothing: the node ends the script."""
