"""The SDK's own errors. Their codes equal those of the TypeScript SDK, and programs may branch on them."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias, get_args

from hansa.errors import DataError, HansaError, LinkError, PolicyRefused

RefusalCode: TypeAlias = Literal[
    "bad_signature",
    "malformed",
    "unsupported_version",
    "wrong_population",
    "unfit",
    "no_privacy",
    "epsilon_too_large",
    "delta_too_large",
    "batch_too_small",
    "single_operator",
    "download_too_large",
    "budget_exhausted",
    "terms_changed",
    "resting",
]
DECLINE_CODES: Final[tuple[str, ...]] = (*get_args(RefusalCode), "no_examples", "no_measurements")
"""The reasons for dropping a task that a device tells the gateway."""

_TRANSIENT_STATUSES: Final = (408, 429)
_TRANSIENT_CODES: Final = ("unreachable", "token_unavailable", "unknown_task", "unknown_blob")
"""The last two are transient because one of several gateways may not yet have what another has announced."""


class Refusal(PolicyRefused):
    """A task or a model is not authentic, or the app's policy or the participation limits exclude it.

    Args:
        code: the reason, such as ``"epsilon_too_large"``.
        message: the reason as a sentence.
    """

    code: RefusalCode

    def __init__(self, code: RefusalCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class RequestFailed(LinkError):
    """A request to the gateway has failed.

    Args:
        code: the error code of the gateway's API, or else ``unreachable``, ``token_unavailable`` or ``bad_blob``.
        message: the cause and the remedy.
        status: the HTTP status of the gateway's error; 0 if it has sent none.
        retry_after: the seconds of its ``Retry-After`` header.
    """

    code: str

    def __init__(self, code: str, message: str, *, status: int = 0, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.code = code
        self.status = status
        self.retry_after = retry_after

    @property
    def is_transient(self) -> bool:
        """Whether the same request may succeed later."""
        return self.status >= 500 or self.status in _TRANSIENT_STATUSES or self.code in _TRANSIENT_CODES


class ComputationFailed(HansaError):
    """A model's graph has failed on the app's examples, or training has given parameters that are not finite."""


class UnfitValues(DataError):
    """Examples have a model's shapes, but a value that it cannot take, such as the index of a class that it lacks."""


class RuntimeUnavailable(HansaError):
    """This device's onnxruntime cannot load a model's graph. Unlike a failed computation, that depends on no examples."""


class TaskSkipped(Exception):
    """Ends the work on a task before anything is recorded or sent.

    Args:
        code: the reason, such as ``"no_examples"``.
    """

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code
