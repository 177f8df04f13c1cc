"""Pin a checkpoint by its name, and find its files by its digest."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, final

from hansa.config.checkpoints import model_hub
from hansa.config.checkpoints.manifest import Manifest
from hansa.config.checkpoints.names import split_digest
from hansa.config.checkpoints.store import FOLDER, CheckpointStore, read_folder
from hansa.core.user_folders import get_default_cache, get_default_home
from hansa.errors import ConfigError, MissingExtra

STORE_VARIABLE: Final = "HANSA_CHECKPOINTS"
"""Names the only folder in which a process looks. A hub or node sets it for its workers, which must not act on a name that
a submitter has chosen."""
_USER_CAPACITY: Final = 50 * 10**9
"""The bytes above which a user's cache drops its least recently used checkpoints."""


@final
class CheckpointMissing(ConfigError):
    """This machine does not have a pinned checkpoint. At a node, that is normal until the run is approved."""


def open_store() -> CheckpointStore:
    """Return the store of this process."""
    cache = os.environ.get("HANSA_CACHE") or get_default_cache()
    root = os.environ.get(STORE_VARIABLE) or Path(cache, FOLDER)
    return CheckpointStore(Path(root).expanduser().absolute())


def make_worker_environment(home: Path) -> dict[str, str]:
    """Return the variables that confine the workers of a hub or node to the store in its home."""
    return {STORE_VARIABLE: str(home.absolute() / FOLDER), "HF_HUB_DISABLE_TELEMETRY": "1"}


def pin(name: str, *, folder: Path | None = None) -> str:
    """Store the checkpoint in a folder or on the model hub, and return its digest.

    Args:
        name: the checkpoint's name, with or without ``hf:``.
        folder: where a relative path is looked for before the working directory.

    Raises:
        ConfigError: the checkpoint cannot be read, or has no safetensors weights and no tokenizer.
    """
    name, digest = split_digest(name)
    if digest:
        return digest

    try:
        source = find_local_folder(name, folder) or model_hub.download(name, use_token=True)
        manifest = Manifest.scan(source)
        _keep(manifest, source)
    except MissingExtra:
        raise
    except model_hub.DownloadFailed as error:
        raise ConfigError(f"the checkpoint {name!r} cannot be pinned: {error}") from None
    except (ConfigError, OSError) as error:
        raise ConfigError(
            f"the checkpoint {name!r} cannot be pinned: {error}; give a Hugging Face Hub model name, or a folder with"
            " config.json and safetensors weights"
        ) from None
    return manifest.digest


def locate(name: str, digest: str, *, folder: Path | None = None) -> Path:
    """Return a verified folder with a checkpoint's files, which ``from_pretrained`` reads.

    A user's process gets a checkpoint that it lacks by its name, but a worker of a hub or node does not. ``folder`` is as
    for :func:`pin`.

    Raises:
        CheckpointMissing: no files with this digest can be found.
    """
    name, _ = split_digest(name)
    if stored := open_store().find(digest) or _find_in_view(digest):
        return stored

    subject = f"the checkpoint {name!r} ({digest[:19]})"
    if os.environ.get(STORE_VARIABLE):
        raise CheckpointMissing(
            f"{subject} is missing or damaged here; it is fetched when a run is approved or resumed"
        )
    if stored := CheckpointStore(get_default_home() / FOLDER).find(digest):
        return stored

    reason = "digest mismatch: the files of that name have changed since it was pinned"
    try:
        for source in _list_candidates(name, folder):
            manifest = Manifest.scan(source)
            if manifest.digest == digest:
                return _keep(manifest, source)
    except (ConfigError, OSError) as error:
        reason = str(error)

    raise CheckpointMissing(
        f"{subject} is not on this machine: {reason}. Set {STORE_VARIABLE} to the folder '{FOLDER}' of a home or cache"
        ' that has it, or write "" for its digest in a plan to pin it again'
    )


def make_cache_view(checkpoints: Mapping[str, str]) -> Path:
    """Return a folder for ``HF_HUB_CACHE`` with exactly these checkpoints, by name and digest. Do not change or delete it.

    Raises:
        ConfigError: one of them cannot be found.
    """
    folders = {name: locate(name, digest or pin(name)) for name, digest in checkpoints.items()}
    return open_store().make_view(folders)


def find_local_folder(name: str, folder: Path | None = None) -> Path | None:
    """Return the folder that a checkpoint's name stands for, if there is one."""
    path = Path(os.path.expanduser(name))
    candidates = [path] if folder is None else [folder / path, path]
    return next(filter(os.path.isdir, candidates), None)


def _find_in_view(digest: str) -> Path | None:
    """Return a checkpoint's folder in the result of :func:`make_cache_view`, which is all that a sandbox has."""
    view = os.environ.get("HF_HUB_CACHE")
    if not view:
        return None

    for reference in Path(view).glob(f"*/refs/{digest.removeprefix('sha256:')}"):
        snapshot = reference.parents[1] / "snapshots" / reference.read_text(encoding="ascii")
        if Manifest.scan(snapshot).digest == digest:
            return snapshot
    return None


def _list_candidates(name: str, folder: Path | None) -> Iterator[Path]:
    if local := find_local_folder(name, folder):
        yield local
    else:
        yield from model_hub.list_snapshots(name)
        yield model_hub.download(name, use_token=False)  # the name may come from someone else's model file


def _keep(manifest: Manifest, source: Path) -> Path:
    if not any(entry.name.endswith((".safetensors", "tokenizer.json", "vocab.txt")) for entry in manifest.entries):
        raise ConfigError("it has no model.safetensors")

    store = open_store()
    stored = store.add(manifest, read_folder(source))
    if not os.environ.get(STORE_VARIABLE):  # a hub or node has its own quota
        store.make_room(0, _USER_CAPACITY, in_use=[manifest.digest])
    return stored
