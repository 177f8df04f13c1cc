"""What a user is told when a library cannot get files from the Hugging Face Hub."""

from __future__ import annotations

import textwrap
from typing import Final

_MAX_CHARS: Final = 500
"""Some errors of ``transformers`` end in a list of all its architectures."""
_LOG_IN: Final = "run `hf auth login` or set HF_TOKEN"


def explain_error(error: BaseException) -> str:
    """Return, on one line, why ``huggingface_hub`` or a library that uses it has failed to load a model."""
    return explain_hub_error(error) or _join_lines(error)


def explain_hub_error(error: BaseException) -> str | None:
    """Return the cause and the remedy if an error comes from the model hub, also through another library; else None."""
    from huggingface_hub import errors
    from huggingface_hub.utils import httpx  # type: ignore[attr-defined]

    match error:
        case errors.GatedRepoError():
            return f"it is gated, so accept its terms on its page at the Hugging Face Hub, and then {_LOG_IN}"
        case errors.RepositoryNotFoundError():
            return (
                "it is no folder, and the Hugging Face Hub has no public repository of that name; check the spelling,"
                f" or {_LOG_IN} if it is private"
            )
        case errors.RevisionNotFoundError():
            return "the Hugging Face Hub has no such revision of it; write one of its branches, tags or commits after @"
        case errors.IncompleteSnapshotError():
            return f"the Hugging Face cache lacks some of its files, and {_explain_unavailable(error.__cause__)}"
        case errors.LocalEntryNotFoundError():
            return f"it is no folder, its files are not cached, and {_explain_unavailable(error.__cause__)}"
        case httpx.HTTPError() | errors.OfflineModeIsEnabled() | errors.XetDownloadError():
            return _explain_unavailable(error)

    if error.__cause__ is None:
        return None
    return explain_hub_error(error.__cause__)


def _explain_unavailable(error: BaseException | None) -> str:
    """Return why the model hub gave no files. ``error`` is None if the library did not ask it, as in offline mode."""
    from huggingface_hub import errors

    match error:
        case None | errors.OfflineModeIsEnabled():
            return "the Hugging Face Hub is not asked in offline mode; unset HF_HUB_OFFLINE to download the files"
        case errors.HfHubHTTPError() if error.response.status_code == 401:
            return f"the Hugging Face Hub does not accept your token; {_LOG_IN}"
        case errors.HfHubHTTPError():
            status = error.response.status_code
            return f"the Hugging Face Hub answered with the status {status} ({_join_lines(error)}); try again later"
        case _:
            return f"the Hugging Face Hub cannot be reached ({_join_lines(error)}); check the connection, and try again"


def _join_lines(error: BaseException) -> str:
    """Return an error's whole text, because these libraries often put the explanation on a later line."""
    return textwrap.shorten(str(error), _MAX_CHARS, placeholder=" ...") or type(error).__name__
