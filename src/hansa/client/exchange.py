"""The exchange folder, through which a node and a script communicate. A shared file system is all that they need.

    N.task      node    the Nth task: the model's tensors, with a JSON header
    N.state/    node    the party's state, which the script may change until it answers
    N.taken     script  the script has received the task
    N.answer    script  its tensors, with a JSON header
    work/       script  its output, which the node keeps
    stop        node    no further task follows
    heartbeat   node    changes every second while the node is alive

Tasks and answers are safetensors files, published by an atomic rename. The task of the kind ``finish`` brings the final
model, and gets no answer.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from safetensors import safe_open
from safetensors.numpy import save, save_file

VERSION: Final = 1
FOLDER_VARIABLE: Final = "HANSA_EXCHANGE"
STOP: Final = "stop"
OUTPUT: Final = "work"
HEARTBEAT: Final = "heartbeat"
POLL_INTERVAL: Final = 0.01
_HEADER: Final = "hansa.exchange"


def write_message(path: Path, header: Mapping[str, Any], tensors: Mapping[str, Any]) -> None:
    """Publish a task or an answer. The tensors must be contiguous NumPy arrays."""
    temporary = path.with_name(f"{path.name}.new")
    save_file(dict(tensors), str(temporary), _make_metadata(header))
    temporary.chmod(0o644)  # a container may run as another user; the folder's mode keeps others out
    os.replace(temporary, path)


def encode_message(header: Mapping[str, Any], tensors: Mapping[str, Any]) -> bytes:
    """Return the content of the file that :func:`write_message` would publish."""
    return save(dict(tensors), _make_metadata(header))


def _make_metadata(header: Mapping[str, Any]) -> dict[str, str]:
    return {_HEADER: json.dumps({**header, "version": VERSION}, default=str)}


def open_message(path: Path) -> Any:
    """Open a task or an answer, as a context manager that loads tensors on demand."""
    return safe_open(str(path), framework="np")


def read_header(file: Any) -> dict[str, Any]:
    """Return the header of an open message.

    Raises:
        ValueError: the other side speaks another version.
    """
    header: dict[str, Any] = json.loads(file.metadata()[_HEADER])
    if header["version"] != VERSION:
        raise ValueError(
            "the script's hansa.client and the node's differ; uninstall Hansa from the script's environment"
        )

    return header
