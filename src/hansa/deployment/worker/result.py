"""A party's final models, with the further tensors of their files, reduced to fit the machine's message limit."""

from __future__ import annotations

from base64 import b64encode

from msgspec import UNSET, UnsetType, json
from msgspec.structs import replace

from hansa.artifacts.classification import measure_central
from hansa.artifacts.model_file import collect_unshared, serialize_signature
from hansa.artifacts.result_table import Tabular, describe_answer, to_csv
from hansa.core.examples import Examples
from hansa.core.learner import Learner
from hansa.core.message import Message, encode, wire_size
from hansa.core.params import Params
from hansa.core.party import HasParams
from hansa.core.protocol import Role
from hansa.core.tensor import Tensor
from hansa.data.signature.signature import Signature
from hansa.deployment.wire.results import PERSONALIZED_MODEL
from hansa.deployment.wire.worker_messages import Result
from hansa.errors import ConfigError, MalformedMessage


def name_result(role: Role) -> str:
    """Return a noun for what ``hansa fetch`` writes for a role's party; empty if it writes nothing.

    A result class names itself with the attribute ``holds``.
    """
    if role.result is Params:
        return "model"
    if role.personal is not None or role.tuned is not None:
        return PERSONALIZED_MODEL

    default = "result table" if hasattr(role.result, "table") else ""
    return getattr(role.result, "holds", default)


def wrap_message(result: object, role: Role) -> Result:
    """Return the result of a program that returned no model; it is empty unless that is a message.

    A server's table is also rendered as CSV, because the hub's own process imports no protocol to decode it.
    """
    answer = describe_answer(result)
    if answer and isinstance(result, Message):
        answer["frame"] = b64encode(encode(result)).decode()
    if not answer and not role.owns_data and isinstance(result, Tabular):
        answer = {"csv": to_csv(result)}

    frame = encode(result) if isinstance(result, Message) else b""
    return Result(None, frame, answer=answer or UNSET)


def _fits(result: Result, max_bytes: int) -> bool:
    """Return whether a result is within the message limit, where 0 means no limit."""
    return wire_size(result) <= max_bytes or max_bytes <= 0


def fit_result(final: Params, best: Params | None, state: Message | None, max_bytes: int) -> Result:
    """Return the result, without the models' frozen parameters if it would otherwise exceed ``max_bytes`` (0: no limit).

    ``state``, the last checkpoint, has the layout without them; its fingerprint lets a reader rebuild them.
    """
    result = Result(final, best=best)
    if not max_bytes or _fits(result, max_bytes) or not isinstance(state, HasParams):
        return result

    # The final model can be cut down only if it starts with the checkpoint's tensors, and the frozen ones follow.
    layout = state.params.layout
    if not layout.frozen or final.layout.names[: len(layout.names)] != layout.names:
        return result

    def omit_frozen(params: Params) -> Params:
        return Params(params.flat[: layout.size], layout)

    return Result(omit_frozen(final), best=None if best is None else omit_frozen(best))


def add_unshared(result: Result, learner: Learner | None, max_bytes: int) -> Result:
    """Return the result with the tensors that a simulation's model files also hold, unless it would exceed ``max_bytes``."""

    def collect(params: Params | None) -> dict[str, Tensor] | UnsetType:
        tensors = {} if params is None else collect_unshared(params, learner)
        return {name: Tensor(tensor) for name, tensor in tensors.items()} or UNSET

    try:
        extended = replace(result, unshared=collect(result.params), best_unshared=collect(result.best))
        return extended if _fits(extended, max_bytes) else result
    except ConfigError, MalformedMessage:  # the trained tensors must not be lost with the optional ones
        return result


def add_signature(result: Result, signature: Signature | None, max_bytes: int) -> Result:
    """Return the result with the signature for its model files, if there is one and it fits."""
    if signature is None:
        return result

    extended = replace(result, metadata=serialize_signature(signature))
    return extended if _fits(extended, max_bytes) else result


def add_classification(
    result: Result, learner: Learner | None, final: Params, test: Examples, max_bytes: int
) -> Result:
    """Return the result with the model's assessment on the server's test set, if it fits."""
    if learner is None:
        return result

    measured = measure_central(learner, final, test)
    if measured is None:
        return result

    extended = replace(result, classification=json.encode(measured))
    return extended if _fits(extended, max_bytes) else result
