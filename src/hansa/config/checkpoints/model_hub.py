"""The Hugging Face Hub and its local cache as sources of checkpoints, through ``huggingface_hub``."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Final, final

from hansa.config.checkpoints.hub_errors import explain_error
from hansa.config.checkpoints.manifest import INDEX, STANDARD_PATTERNS, list_shards
from hansa.config.checkpoints.names import split_repository
from hansa.errors import ConfigError, MissingExtra

_TIMEOUT: Final = 10.0
"""Seconds after which a silent model hub counts as unreachable."""


@final
class DownloadFailed(ConfigError):
    """Neither the model hub nor its cache has all files of a checkpoint. The message gives the remedy."""


def download(name: str, *, use_token: bool) -> Path:
    """Return a repository's folder in the Hugging Face cache, after downloading the checkpoint's files that it lacks.

    Raises:
        ConfigError: the name cannot be that of a repository.
        DownloadFailed: a file is not cached, and cannot be downloaded.
        MissingExtra: the model hub's library is not installed.
    """
    parts = split_repository(name)
    if parts is None:
        raise ConfigError("there is no such folder")

    hub = _import_library(name)
    try:
        return _download_snapshot(hub, *parts, token=None if use_token else False)
    except Exception as error:  # the errors of the library, its HTTP client and its storage client share no base class
        raise DownloadFailed(explain_error(error)) from error


def list_snapshots(name: str) -> list[Path]:
    """Return the revisions of a repository in the Hugging Face cache, if the named one is there; that is first.

    They may be incomplete, so this serves only to look for the files of a known digest.
    """
    parts = split_repository(name)
    if parts is None:
        return []

    repository, revision = parts
    hub = _import_library(name)
    try:
        named = Path(hub.snapshot_download(repository, revision=revision, allow_patterns=[], local_files_only=True))
    except OSError, ValueError:
        return []
    return [named, *(other for other in named.parent.iterdir() if other != named)]


def find_url(name: str) -> str | None:
    """Return the URL under which the model hub has a repository's files; None for a folder, and in offline mode."""
    parts = split_repository(name)
    if parts is None:
        return None

    repository, revision = parts
    hub = _import_library(name)
    if hub.is_offline_mode():
        return None
    return str(hub.hf_hub_url(repository, "", revision=revision)).rstrip("/")


def _download_snapshot(hub: ModuleType, repository: str, revision: str, *, token: bool | None) -> Path:
    # snapshot_download sets no time limit when it asks for a revision, and does not use the cache if a proxy refuses.
    unreachable = None
    try:
        hub.HfApi().model_info(repository, revision=revision, timeout=_TIMEOUT, token=token)
    except hub.utils.httpx.TransportError as error:
        unreachable = error
    except hub.errors.HfHubHTTPError, hub.errors.OfflineModeIsEnabled:
        pass  # snapshot_download meets the same error, and decides whether the cache will do

    fetch = partial(hub.snapshot_download, repository, token=token, local_files_only=unreachable is not None)
    try:
        # The index comes first, since it names the weight files. This also records which files the revision has.
        with hub.utils.disable_progress_bars():
            snapshot = Path(fetch(revision=revision, allow_patterns=[INDEX, "config.json", "tokenizer_config.json"]))

        patterns = [*STANDARD_PATTERNS, *list_shards(snapshot)]
        try:
            # The library would show progress bars even if it had nothing to download.
            return Path(fetch(revision=snapshot.name, allow_patterns=patterns, local_files_only=True))
        except hub.errors.LocalEntryNotFoundError:
            return Path(fetch(revision=snapshot.name, allow_patterns=patterns))
    except hub.errors.LocalEntryNotFoundError as error:
        raise error from unreachable or error.__cause__


def _import_library(name: str) -> ModuleType:
    os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")
    try:
        import huggingface_hub
    except ModuleNotFoundError as error:
        raise MissingExtra(f"the checkpoint {name!r}", "site") from error

    return huggingface_hub
