"""Makes a node that joins on a machine with a GPU offer it to its runs.

The grant is a line of ``node.toml``, and not the default of ``[limits] gpus``. A node that has joined earlier thus
grants nothing new, and the owner of a new node sees what it grants.
"""

from __future__ import annotations

import asyncio
import re
import subprocess
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from hansa.config.hardware_probe import DRIVER_PROBE_COMMAND
from hansa.config.toml import read_toml_text
from hansa.core.platforms import MACOS, has_amd_driver
from hansa.deployment.identity.files import write_private
from hansa.deployment.machine import hardware
from hansa.deployment.machine.gpus import ALL
from hansa.deployment.machine.settings import load_node
from hansa.deployment.worker.launcher_request import Hardware
from hansa.errors import StoreError

_COMMENT: Final = "This machine has a GPU, which runs may use. To offer none, set gpus = []."
_TABLE: Final = f'[limits]\ngpus = ["{ALL}"] # {_COMMENT}\n\n'
_POLICY_HEADER: Final = re.compile(r"(?m)^(#.*\n)*\[policy\]")
"""Matches the header of ``[policy]`` with the comments above it."""


def offer_gpus(file: Path) -> list[str]:
    """Grant the machine's GPUs in a new node's ``node.toml``, unless it has that setting, and return what to tell the owner.

    Call this only after a home's first join.
    """
    text = read_toml_text(file)
    if "gpus" in tomllib.loads(text).get("limits", {}):
        return []

    has_nvidia_gpu = _has_nvidia_gpu()
    if not (has_nvidia_gpu or has_amd_driver() or MACOS):
        return []

    settings = load_node(file)
    limits = replace(settings.limits, gpus=(ALL,))
    probed = asyncio.run(hardware.probe_workers(file.parent, replace(settings, limits=limits)))

    # Many processors have a graphics unit of AMD or Apple that is not meant for training, so it counts only if it works.
    if not has_nvidia_gpu and (probed is None or not probed.gpus):
        return []

    try:
        write_private(file.resolve(), add_gpu_offer(text).encode(), replace=True)
    except StoreError:  # a container may mount the file read-only
        return [f'to offer this machine\'s GPU to runs, set [limits] gpus = ["{ALL}"] in {file}']

    report = hardware.describe_hardware("a worker", probed, limits)
    return [
        f"this node offers its GPU to runs; to offer none, set [limits] gpus = [] in {file}",
        f"warning: {report.text}" if report.is_warning else report.text,
    ]


def strip_gpu_offer(text: str) -> str:
    """Return ``node.toml`` without the table that :func:`offer_gpus` added, if that is unedited. A gateway needs no GPU."""
    if tomllib.loads(text).get("limits") != {"gpus": [ALL]}:
        return text
    return text.replace(_TABLE, "")


def _has_nvidia_gpu() -> bool:
    """Return whether NVIDIA's driver lists a GPU. The driver's files are no proof, since a container without a GPU has them too."""
    try:
        output = subprocess.check_output(DRIVER_PROBE_COMMAND, timeout=hardware.TIMEOUT)  # noqa: S603
    except OSError, subprocess.SubprocessError:
        return False
    return bool(msgspec.json.decode(output, type=Hardware).gpus)


def add_gpu_offer(text: str) -> str:
    """Return the text of ``node.toml`` with the grant."""
    import tomlkit

    document: Any = tomlkit.parse(text)
    if "limits" in document:
        document["limits"]["gpus"] = [ALL]
        return tomlkit.dumps(document)

    # The policy stays the last table, because owners add its settings to the end of the file.
    policy = _POLICY_HEADER.search(text)
    if policy is None:
        return f"{text}\n{_TABLE}"
    return text[: policy.start()] + _TABLE + text[policy.start() :]
