"""Plaintext contributions: each client sends its update unprotected, and the server validates each one.

A client calls :func:`send_contribution`, and the server :func:`collect_contributions`. The server decodes each message,
validates its weight, scalars and update, and passes it to a :class:`ContributionSink`, which does the aggregation. An
invalid message excludes only its sender.

An update has the trainable parameters first and the running statistics (BatchNorm) last. The clip norm covers only the
former.

The simulator can train many clients in one *batch*. Their updates are then rows of one implicit matrix
(:class:`~hansa.core.tensor.Rows`), and the server validates and adds them together, without building each row.

*Threat model*: the server sees each client's update, weight and scalars; no other party does. Use it with a trusted
server, or after a stage that protects the updates.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from types import MappingProxyType
from typing import Any, Final, Literal, Protocol, TypeAlias

import msgspec
import numpy as np

from hansa.aggregation.extra_tensors import read_extra
from hansa.core.extra_tensors import WithExtras
from hansa.core.message import MAX_SCALAR_NAME_LENGTH, MAX_SCALARS, check_scalar_count
from hansa.core.params import Layout
from hansa.core.party import Party
from hansa.core.patterns.phase import Arrived, at_least, gather
from hansa.core.protocol import CollectRequest, Numbered, RoundContext
from hansa.core.tensor import HALF_DTYPES, MAX_NORM, Dense, Rows, Tensor, all_finite, dtype_of
from hansa.core.update import Bounded, Encoded, Randomized, Update
from hansa.errors import MessageError, NonFinite, QuorumNotReached

Weights: TypeAlias = Literal["examples", "uniform"] | Mapping[str, float]
"""The clients' weights in an average: by example count, uniform, or explicit by name."""

_NORM_TOLERANCE: Final = 1e-4
"""The relative tolerance on the clip norm, for float32 rounding error at an honest client."""
MAX_WEIGHT: Final = 2.0**53
"""The maximum weight. It exceeds any real example count; a larger one would only overflow the sum."""
_MAX_SCALAR: Final = 1e280
"""The maximum magnitude of a scalar. It exceeds any real metric; a larger one could overflow once weighted."""
_MAX_STACKED_SIZE: Final = 4096
"""The maximum length of separate updates that are decoded and validated together."""
_AWAIT_PARTIES: Final = "keep the parties online, or raise the deadline"
_MAX_LISTED: Final = 5
"""A quorum error lists this many silent parties, and this many reasons for rejections."""
_MAX_QUOTED_CHARS: Final = 200
"""The number of characters of client-supplied text that an error quotes."""


class Contribution(Numbered, frozen=True, omit_defaults=True):
    """One client's update, in plaintext. With ``is_model``, which the server must request, ``delta`` is its model."""

    tag = "hansa.contribution/1"
    discloses = "one party's model update, its number of examples and its training metrics"
    summand_form = "readable"

    delta: Tensor
    weight: float
    scalars: Mapping[str, float]
    is_model: bool = False


class Coded(Numbered, frozen=True):
    """One client's update, encoded by the plan's codec."""

    tag = "hansa.coded/1"
    discloses = "one party's model update, as encoded by the codec, its number of examples and its training metrics"
    summand_form = "readable"

    parts: dict[str, Tensor]
    weight: float
    scalars: Mapping[str, float]


class EncodedExtra(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One extra tensor in a message, with the client's number of examples if its mean is weighted, and otherwise 1."""

    parts: dict[str, Tensor]
    weight: float


class ContributionWithExtras(Numbered, frozen=True):
    """One client's update and extra tensors. The update is ``parts`` if the plan has a codec, and otherwise ``delta``."""

    tag = "hansa.contribution-with-extras/1"
    discloses = "one party's model update and extra tensors, its number of examples and its training metrics"
    summand_form = "readable"

    delta: Tensor | None
    parts: dict[str, Tensor]
    weight: float
    scalars: Mapping[str, float]
    extras: dict[str, EncodedExtra]

    def without_extras(self) -> Contribution | Coded:
        """Return the message that would carry the update alone."""
        if self.delta is None:
            return Coded(self.round, self.parts, self.weight, self.scalars)
        return Contribution(self.round, self.delta, self.weight, self.scalars)


async def send_contribution(
    me: Party, to: str, context: RoundContext, value: Update | Bounded | Randomized | Encoded[Any] | WithExtras
) -> None:
    """Send a client's update: the client's side of :func:`collect_contributions`."""
    if isinstance(value, WithExtras):
        await me.send(to, _make_contribution_with_extras(context, value))
    elif isinstance(value, Encoded):
        await me.send(to, Coded(context.round, dict(value.parts), value.weight, value.scalars))
    else:
        await me.send(to, make_contribution(context.round, context.params.layout, value))


def _make_contribution_with_extras(context: RoundContext, contributed: WithExtras) -> ContributionWithExtras:
    extras = {sent.extra.name: EncodedExtra(dict(sent.parts), sent.weight) for sent in contributed.extras}
    value = contributed.value
    if isinstance(value, Encoded):
        return ContributionWithExtras(context.round, None, dict(value.parts), value.weight, value.scalars, extras)

    plain = make_contribution(context.round, context.params.layout, value)
    return ContributionWithExtras(context.round, plain.delta, {}, plain.weight, plain.scalars, extras)


def make_contribution(round: int, layout: Layout, value: Update | Bounded | Randomized) -> Contribution:
    """Return the message that carries an unencoded update, in the model's wire dtype."""
    update = value if isinstance(value, Update) else value.update
    half_dtype = HALF_DTYPES.get(layout.dtype)
    delta = update.delta
    if half_dtype is not None:
        delta = delta.cast(half_dtype)
        if isinstance(value, Bounded) and delta.rows is None:  # a lazy row is checked unrounded
            n_statistics = layout.size - layout.trained
            delta = _shrink_to_bound(delta, value.bound, delta.shape[0] - n_statistics)

    return Contribution(round, delta, update.weight, update.scalars)


def _shrink_to_bound(delta: Tensor, bound: float, trained: int) -> Tensor:
    """Return a 16-bit update whose first ``trained`` elements pass the server's check of the clip norm.

    Rounding can lengthen a clipped update. The server would then reject an honest client because of its data.
    """
    # Shrink by about 0.1%, and double that margin until the norm of the rounded result is within the bound.
    shrunk = delta
    margin = 2.0**-10
    while shrunk.norm(trained) > bound * (1 + _NORM_TOLERANCE) and margin <= 1:
        shrunk = delta.scaled(1 - margin, trained)
        margin = 2 * margin

    return shrunk


class _DivergedUpdate(MessageError):
    """The rejection of a contribution that holds NaN or infinity, which suggests that the training diverges."""


class ContributionSink(Protocol):
    """A consumer of validated contributions."""

    def add(self, sender: str, message: Contribution, weight: float, factor: float) -> None:
        """Add one valid contribution; the caller releases its buffer when this returns.

        ``weight`` is the client's weight in the average, and ``factor`` the staleness weight of its update.
        """
        ...

    def settled(self, sender: str, used: bool) -> None:
        """Record that this client's message was released; ``used`` is whether it had been added."""
        ...


async def collect_contributions(
    me: Party,
    request: CollectRequest,
    weights: Weights,
    sink: ContributionSink,
    *,
    add_rows: Callable[[Sequence[Contribution], Sequence[float]], None] | None = None,
    extra_sinks: Mapping[str, ContributionSink] = MappingProxyType({}),
) -> Arrived:
    """Add each valid contribution to ``sink`` as it arrives; return the contributors and the rejection reasons.

    Args:
        me: the server.
        request: who is invited, the deadline and the quorum, and what a valid update looks like.
        weights: how the clients are weighted.
        sink: the consumer of the valid contributions.
        add_rows: a fast path that adds a whole simulator batch with its weights, in place of the calls to ``sink``.
            It is used only if every row of the batch is valid. With it, ``sink`` may also get several separate vectors
            before one call to its ``settled``.
        extra_sinks: the consumer of each of the request's extras, by name. A client reaches all sinks or none.

    Raises:
        QuorumNotReached: fewer clients than the quorum contributed by the deadline.
    """
    rounds = dict(request.invited)
    has_codec = request.read is not None
    validator = _UpdateValidator(request)
    required = () if request.occasion is None else request.occasion.scalars
    diverged = False  # `take` sets this when it rejects NaN or infinity, so that a quorum error can name the cause.

    def take(sender: str, message: Contribution | Coded | ContributionWithExtras) -> str | None:
        """Validate one contribution and add it to the sink; return the reason if it is rejected."""
        nonlocal diverged
        extras = None
        try:
            if isinstance(message, ContributionWithExtras):
                extras = _read_extras(message, request)
                message = message.without_extras()
            if has_codec or isinstance(message, Coded):
                message = _decode(message, request)
            _check_scalars(message, required)
            if message.is_model:
                validator.check_model(message.delta)
            else:
                validator.check(message.delta)
            weight = get_weight(weights, sender, message.weight)
        except MessageError as error:
            diverged = diverged or isinstance(error, _DivergedUpdate)
            return str(error)

        staleness_weight = 1.0 if request.factor is None else request.factor(message.round)
        sink.add(sender, message, weight, staleness_weight)
        if extras:
            for name, extra in extras.items():
                extra_sinks[name].add(sender, extra, extra.weight, 1.0)
        if request.seen is not None:
            # The record of what the server has seen is keyed by the parties in a vector, which here is only the sender.
            request.seen[(sender,)] = (message.delta.array, weight)

        return None

    def take_all(senders: Sequence[str], messages: Sequence[Any]) -> bool:
        """Add a whole simulator batch at once. Return False, having added nothing, if it must go through `take`."""
        handles_updates_singly = request.factor is not None or request.seen is not None
        if add_rows is None or handles_updates_singly:
            return False

        all_have_weights = isinstance(weights, str) or all(sender in weights for sender in senders)
        if not all_have_weights:
            return False

        if has_codec:
            if request.size > _MAX_STACKED_SIZE:  # long updates are decoded one at a time, to save memory
                return False
            try:
                messages = [_decode(message, request) for message in messages]
            except MessageError:
                return False

        row_weights = [message.weight for message in messages]
        if not _are_valid_scalars(messages, row_weights, required):
            return False

        are_rows = messages[0].delta.rows is not None
        are_valid = validator.are_valid_rows(messages) if are_rows else validator.are_valid_vectors(messages)
        if not are_valid:
            return False

        if weights != "examples":
            # Uniform and explicit weights do not depend on the number of examples.
            row_weights = [get_weight(weights, sender, examples=0.0) for sender in senders]

        if are_rows:
            add_rows(messages, row_weights)
            return True

        for sender, message, weight in zip(senders, messages, row_weights, strict=True):
            sink.add(sender, message, weight, 1.0)
        sink.settled(senders[-1], True)  # this releases all of them
        return True

    def settle_all(sender: str, used: bool) -> None:
        """Tell every sink that a client's message was released."""
        for consumer in (sink, *extra_sinks.values()):
            consumer.settled(sender, used)

    kind: Any
    if request.extras:
        kind = ContributionWithExtras
    elif has_codec:
        kind = Coded
    else:
        kind = Contribution

    arrived = await gather(
        me,
        kind,
        rounds,
        round=rounds,
        until=request.deadline,
        take=take,
        enough=request.enough,
        after=settle_all if request.extras else sink.settled,
        has_quorum=at_least(request.quorum),
        take_all=None if request.extras else take_all,
    )

    # The mean of no updates is undefined, unless the sum is divided by a fixed cohort size.
    min_contributions = max(request.quorum, 0 if request.fixed else 1)
    if len(arrived.parties) < min_contributions:
        waiting = {party: rounds[party] for party in arrived.silent}
        raise make_quorum_error(me, request, list(arrived.parties), waiting, arrived.refused, diverged=diverged)
    return arrived


def get_weight(weights: Weights, party: str, examples: float) -> float:
    """Return a client's weight in the average; ``examples`` is the weight that it reported.

    >>> get_weight("examples", "north", 7.0), get_weight("uniform", "north", 7.0), get_weight({"north": 0.4}, "north", 7.0)
    (7.0, 1.0, 0.4)

    Raises:
        MessageError: the plan has explicit weights, but none for this client.
    """
    if isinstance(weights, str):
        return examples if weights == "examples" else 1.0
    if party not in weights:
        raise MessageError("an update without a weight, because the plan's mean gives this party none")
    return float(weights[party])


@np.errstate(over="ignore", invalid="ignore")  # the decoded vector is validated later
def _decode(message: Contribution | Coded, request: CollectRequest) -> Contribution:
    """Decode a compressed update with the plan's codec.

    Raises:
        MessageError: the message and the plan disagree on whether there is a codec, or the update cannot be decoded.
    """
    if not isinstance(message, Coded):
        raise MessageError("an unencoded update, but the plan has a codec")
    if request.read is None:
        raise MessageError("an encoded update, but the plan has no codec")

    try:
        delta = request.read(message.parts, message.round)
    except (KeyError, ValueError, IndexError) as error:
        raise MessageError(f"a coded update that cannot be read: {error}") from None

    return Contribution(message.round, delta, message.weight, message.scalars)


def _read_extras(message: ContributionWithExtras, request: CollectRequest) -> dict[str, Contribution]:
    """Validate a client's extras, and return each as a contribution of its own.

    Raises:
        MessageError: an extra is missing, not declared or invalid.
    """
    expected = [extra.name for extra in request.extras]
    if message.extras.keys() != set(expected):
        raise MessageError(f"other extras than the algorithm's ({', '.join(expected)})")

    contributions = {}
    for extra in request.extras:
        encoded = message.extras[extra.name]
        weight = encoded.weight if extra.declared.is_weighted else 1.0
        if not 0 < weight <= MAX_WEIGHT:
            raise MessageError(f"a weight of {weight} for the extra {extra.name!r}")

        values = read_extra(extra, encoded.parts, message.round)
        contributions[extra.name] = Contribution(message.round, Tensor(values), weight, {})

    return contributions


def _check_scalars(message: Contribution, required: Sequence[str]) -> None:
    """Validate the weight and the scalars. The scalars in ``required`` must be non-negative, except the loss.

    Raises:
        MessageError: one of them cannot be averaged.
    """
    if not 0 < message.weight <= MAX_WEIGHT:
        raise _reject_value(message.weight, f"a weight of {message.weight}")

    check_scalar_count(message.scalars)
    for name, value in message.scalars.items():
        if not -_MAX_SCALAR <= value <= _MAX_SCALAR:  # NaN fails this test too.
            raise _reject_value(value, f"a value of {value} for '{name[:_MAX_QUOTED_CHARS]}'")

    for name in required:
        if name != "loss" and message.scalars.get(name, 0.0) < 0:
            raise MessageError(f"a value of {message.scalars[name]} for '{name}'")


def _are_valid_scalars(messages: Sequence[Contribution], weights: Sequence[float], required: Sequence[str]) -> bool:
    """Return True only if :func:`_check_scalars` accepts every message. Near a limit it may return False regardless."""
    scalars_by_client = [message.scalars for message in messages]
    names = set(chain.from_iterable(scalars_by_client))
    if len(names) > MAX_SCALARS or max(map(len, names), default=0) > MAX_SCALAR_NAME_LENGTH:
        return False

    # An L2 norm bounds every magnitude and, unlike max, propagates NaN.
    weights_are_valid = math.hypot(*weights) <= MAX_WEIGHT / 2 and min(weights) > 0
    if not weights_are_valid:
        return False

    values = [value for scalars in scalars_by_client for value in scalars.values()]
    if not math.hypot(*values) <= _MAX_SCALAR / 2:
        return False

    non_negative_names = [name for name in required if name != "loss"]
    return not any(scalars.get(name, 0.0) < 0 for name in non_negative_names for scalars in scalars_by_client)


class _UpdateValidator:
    """Validates the updates of one round, computing the norms of each simulator batch only once.

    One comparison, ``norm <= max_norm``, decides whether an update's values are valid. For that purpose an update that
    is not finite has the norm NaN, which fails the comparison. If the plan does not clip, no norm is computed, and a
    finite update has the norm 0.
    """

    def __init__(self, request: CollectRequest) -> None:
        self.size = request.size
        self.trained = request.size - request.statistics
        dtype_names = [request.dtype] if request.dtype else ["float32", "float64"]
        self.dtypes = [dtype_of(name) for name in dtype_names]
        self.bound = request.bound
        self.accepts_model = request.accepts_model
        self.max_norm = math.inf if request.bound is None else request.bound * (1 + _NORM_TOLERANCE)
        # A norm shows NaN and infinity only in the coordinates that it covers. Otherwise they need a test of their own.
        self.needs_finite_test = self.bound is None or self.trained < self.size

        # A cache of the simulator batch that was seen last, and of the norm of each of its rows.
        self.rows: Rows | None = None
        self.norms: Sequence[float] = ()

    def check(self, delta: Tensor) -> None:
        """Validate an update's shape, dtype and values.

        Raises:
            MessageError: it does not match the model, contains NaN or infinity, or exceeds the clip norm.
        """
        rows = delta.rows
        if rows is None:
            self._check_shape_and_dtype(delta)
            norm = self._norm(delta)
        else:
            if rows is not self.rows:
                self._check_shape_and_dtype(delta)
                self._cache_norms(rows)
            norm = abs(delta.scale) * self.norms[delta.index]

        if norm <= self.max_norm:
            return
        if not math.isfinite(norm):
            raise _reject_update(delta)
        raise MessageError(f"an update of norm {norm:.6g}, above the bound {self.bound:g} of the plan")

    def are_valid_rows(self, messages: Sequence[Contribution]) -> bool:
        """Return whether the messages hold updates that are rows of one batch and that :meth:`check` accepts."""
        rows = messages[0].delta.rows
        if rows is None:
            return False

        # Checking the first row also covers the batch's shape and dtype, and caches its norms in `self.norms`.
        try:
            self.check(messages[0].delta)
        except MessageError:
            return False

        norms = self.norms
        limit = self.max_norm
        for message in messages:
            delta = message.delta
            if message.is_model or delta.rows is not rows:
                return False
            if not -limit <= delta.scale * norms[delta.index] <= limit:  # NaN fails this test too.
                return False

        return True

    def are_valid_vectors(self, messages: Sequence[Contribution]) -> bool:
        """Return whether the messages hold separate vectors that :meth:`check` accepts."""
        deltas = [message.delta for message in messages if not message.is_model and message.delta.rows is None]
        if len(deltas) < len(messages):
            return False

        # Short vectors of one form are cheaper to check together, as a matrix, than with NumPy calls for each.
        forms = {(delta.shape, delta.dtype) for delta in deltas}
        can_stack = self.bound is None and self.size <= _MAX_STACKED_SIZE and len(forms) == 1
        try:
            for delta in deltas[:1] if can_stack else deltas:
                self.check(delta)
        except MessageError:
            return False

        return not can_stack or bool(Dense(np.array([delta.array for delta in deltas])).finite().all())

    def check_model(self, model: Tensor) -> None:
        """Validate a trained model. It is never summed, so its norm is not limited.

        Raises:
            MessageError: it was not requested, does not match the global model, or contains NaN or infinity.
        """
        if not self.accepts_model:
            raise MessageError("a model, but the server asked for an update")
        self._check_shape_and_dtype(model)
        if not all_finite(model.array):
            raise _reject_update(model)

    def _check_shape_and_dtype(self, delta: Tensor) -> None:
        if delta.shape != (self.size,):
            raise MessageError(f"an update of shape {delta.shape}, expected ({self.size},)")
        if delta.dtype not in self.dtypes:
            raise MessageError(f"an update of dtype {delta.dtype}")

    def _cache_norms(self, rows: Rows) -> None:
        """Make ``rows`` the cached batch, and compute for each of its rows what :meth:`_norm` would return."""
        self.rows = rows
        norms = np.zeros(rows.count) if self.bound is None else rows.norms(self.trained)
        if self.needs_finite_test:
            norms = np.where(rows.finite(), norms, np.nan)
        self.norms = norms.tolist()

    def _norm(self, delta: Tensor) -> float:
        """Return the norm of the trainable parameters, 0 if the plan does not clip, or NaN if it cannot be summed."""
        if self.needs_finite_test and not delta.finite():
            return math.nan
        return 0.0 if self.bound is None else delta.norm(self.trained)


def _reject_value(value: float, reason: str) -> MessageError:
    """Return the error for a contribution with a number that is out of range."""
    return MessageError(reason) if math.isfinite(value) else _DivergedUpdate(reason)


def _reject_update(delta: Tensor) -> MessageError:
    """Return the error for an update that is not finite, or whose norm is too large to be summed."""
    if not all_finite(delta.array):
        return _DivergedUpdate("an update with NaN or infinity")

    norm = delta.norm()
    return _reject_value(
        norm, f"an update of norm {norm:.3g}, which exceeds the limit of {MAX_NORM:g} and would overflow the mean"
    )


def _summarize_rejections(refused: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Return a line for each of the first few rejection reasons, and the reason of each party that these lines name."""
    parties_by_reason: dict[str, list[str]] = {}
    for party, reason in refused.items():
        parties_by_reason.setdefault(reason, []).append(party)

    lines = []
    named_parties: dict[str, str] = {}
    for reason, parties in list(parties_by_reason.items())[:_MAX_LISTED]:
        if len(parties) <= 4:
            listed = parties
            names = ", ".join(listed)
        else:
            listed = parties[:3]
            names = f"{', '.join(listed)} and {len(parties) - len(listed)} more"
        lines.append(f"{names}: {reason}")
        named_parties |= dict.fromkeys(listed, reason)

    return lines, named_parties


def rule_out_lower_quorum(error: QuorumNotReached) -> None:
    """Correct the hint of a sum that needed all parties of the earlier sums, so that the plan's quorum did not apply."""
    has_silent_parties = "" in (error.missing or {}).values()
    if has_silent_parties and not error.diverged:
        error.set_remedy(f"{_AWAIT_PARTIES}, since every party of the first sum is needed to the end")


def make_quorum_error(
    me: Party,
    request: CollectRequest,
    contributors: list[str],
    waiting: Mapping[str, int],
    refused: Mapping[str, str],
    *,
    diverged: bool = False,
    min_quorum: int = 1,
) -> QuorumNotReached:
    """Build the error for a round that ended with fewer contributions than the quorum.

    Args:
        me: the server.
        request: the round's request.
        contributors: the parties whose contributions were accepted.
        waiting: the parties that did not answer, each with the round that it was invited to.
        refused: the reason for each party that withdrew or whose contribution was rejected.
        diverged: whether a contribution was rejected for NaN or infinity.
        min_quorum: the number of contributions that the aggregation needs, whatever the plan's quorum.
    """
    # The error names only the first few parties of each kind, and `missing` has exactly those.
    silent = list(waiting)[:_MAX_LISTED]
    missing = dict.fromkeys(silent, "")
    if len(waiting) > _MAX_LISTED:
        silent.append("...")

    rejections, rejected_parties = _summarize_rejections(refused)
    missing |= rejected_parties

    quorum = max(1, request.quorum)
    message = f"{len(contributors)} of {len(request.invited)} invited parties contributed, the quorum is {quorum}"
    if silent:
        message += f"; silent: {', '.join(silent)}"
    if rejections:
        message += f"; refused: {'; '.join(rejections)}"

    remedies = []
    if waiting or not refused:
        is_quorum_too_high = min_quorum <= len(contributors) < quorum
        remedies.append("raise the deadline, or lower the quorum" if is_quorum_too_high else _AWAIT_PARTIES)
    # A party withdraws with the name of its error's class, and an edge server passes on its children's.
    diverged = diverged or any(NonFinite.__name__ in reason for reason in refused.values())
    if diverged:
        remedies.append("the training diverges: lower the learning rate, or clip the gradients")

    error = QuorumNotReached(
        message,
        party=me.name,
        round=max(request.invited.values(), default=None),
        remedy=", and ".join(remedies) or "the owners of these parties see the whole errors",
        missing=missing,
    )
    error.diverged = diverged
    return error
