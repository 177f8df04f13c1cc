"""The exchange folder, through which a node and a script communicate. A shared file system is all that they need.

    N.task      node    the Nth task: the model's tensors, with a JSON header
    N.state/    node    the party's state, which the script may change until it answers
    N.taken     script  the script has received the task
    N.answer    script  its tensors, with a JSON header
    N.sum-K     script  with shared noise, its sum of clipped gradients in step K of the task
    N.mean-K    node    the noisy mean of that sum over all sites
    spare       node    the file of an earlier task, which the next one overwrites
    work/       script  its output, which the node keeps
    failure     script  the class and the line of a bundle's exception
    running-ID  script  one of its processes has taken a task, and its code has not run to its end
    completed   script  the code of at least one of its processes has run to its end without an error
    site.json   node    the variables that name the party, its data, the run, the output folder and the steps of DP-SGD
    stop        node    no further task follows
    suspend     node    the script must end without the code after its loop, and will be launched again. It is a
                        message with the current global model, or without tensors
    heartbeat   node    changes every second while the node is alive
    task-bell   node    a named pipe, to which the node writes after each task
    answer-bell node    a named pipe, to which the script writes after each answer

Tasks and answers are safetensors files, published by an atomic rename. The task of the kind ``finish`` brings the final
model, and gets no answer. Both sides poll the folder, and a :class:`~hansa.client.doorbell.Doorbell` shortens their pauses.
The node removes the pipes' names after the first answer, so a process opens them when it starts.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from hansa._start_method import fork_by_default
from hansa.client.tensor_file import TensorFile, encode_tensors

VERSION: Final = 1
FOLDER_VARIABLE: Final = "HANSA_EXCHANGE"
PRIVATE_STEPS_VARIABLE: Final = "HANSA_DP_SGD_STEPS"
SITE: Final = "site.json"
STOP: Final = "stop"
SUSPEND: Final = "suspend"
RUNNING_PREFIX: Final = "running-"
COMPLETED: Final = "completed"
OUTPUT: Final = "work"
HEARTBEAT: Final = "heartbeat"
TASK_BELL: Final = "task-bell"
ANSWER_BELL: Final = "answer-bell"
POLL_INTERVAL: Final = 0.01
_HEADER: Final = "hansa.exchange"


def prepare_process() -> None:
    """Give a launched script its start method, and the site's variables, which a container engine does not pass on."""
    folder = os.environ.get(FOLDER_VARIABLE)
    if not folder:
        return

    fork_by_default()
    for name, value in read_site_variables(Path(folder)).items():
        os.environ.setdefault(name, value)


def read_site_variables(folder: Path) -> dict[str, str]:
    """Return the environment variables that the node has set for this launch."""
    variables: dict[str, str] = json.loads((folder / SITE).read_bytes())
    return variables


def write_message(
    path: Path, header: Mapping[str, Any], tensors: Mapping[str, Any], *, recycled: Path | None = None
) -> None:
    """Publish a task or an answer. The tensors must be NumPy arrays.

    Overwriting a large file costs much less than filling a new one, so the obsolete file ``recycled`` is used if it exists.
    """
    temporary = path.with_name(f"{path.name}.new")
    if recycled is not None:
        with contextlib.suppress(OSError):
            os.replace(recycled, temporary)

    with temporary.open("r+b" if temporary.exists() else "wb") as file:
        file.writelines(encode_message(header, tensors))
        file.truncate()
    temporary.chmod(0o644)  # a container may run as another user; the folder's mode keeps others out
    os.replace(temporary, path)


def encode_message(header: Mapping[str, Any], tensors: Mapping[str, Any]) -> list[Any]:
    """Return the buffers that make up the file of a task or an answer."""
    metadata = {_HEADER: json.dumps({**header, "version": VERSION}, default=str)}
    return encode_tensors(tensors, metadata)


@contextlib.contextmanager
def open_message(path: Path) -> Iterator[TensorFile]:
    """Open a task or an answer, whose tensors are then loaded on demand."""
    try:
        file = path.open("rb")
    except PermissionError:  # Windows shows the new name a moment before the rename lets go of the file
        time.sleep(1.0)
        file = path.open("rb")

    with file:
        yield TensorFile(file)


def read_header(file: TensorFile) -> dict[str, Any]:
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
