"""The messages and states of protocols up to 0.8.0, when a run could have machines of several releases.

- A query's state said which release all machines had, and its checkpoint had a number for the layout of its sums. Both go,
  because only a run of 0.8.0 resumes, and that has today's layout.
- A site's evaluation was sent as ``Scores`` if it had nothing but metrics. It is now always a ``SiteEvaluation``, so the
  server's request no longer has an entry that asks for one.
- The answers that a study or a driver already has get today's column names.
- A progress report had another tag if it had codes or notes. Those are now optional fields of every report.
- The first messages of a vertical regression said whether the hosts count their features, which they now always do.
- The checkpoints of a prediction service up to 0.4.0, and of a valuation in 0.6.0, had classes of their own. Their runs do not
  resume, so they need only open.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.core.message import Frame, Message, decode, encode, from_fields, open_fields, tag_in
from hansa.core.patterns.progress import AssessedProgress, PooledProgress
from hansa.core.protocol import Progress
from hansa.core.tensor import Tensor
from hansa.errors import MalformedMessage
from hansa.migrations.answers import upgrade_answer

if TYPE_CHECKING:
    from hansa.analytics.scheduling.schedule import PartRun
    from hansa.simulation.engine.checkpoint import Standing

_Fields: TypeAlias = dict[str, Any]

_PEERS_ENTRIES: Final = ("@parties have 0.5", "@peers protocol")
_SCORES_TAG: Final = "hansa.scores/1"
_BEGIN_TAG: Final = "hansa.regression-begin/1"
_KEY_TAG: Final = "hansa.coordinator-key/1"
_REPORTS: Final[Mapping[str, type[Progress]]] = {
    "hansa.progress/2": Progress,
    "hansa.progress/3": Progress,
    "hansa.pooled-progress/2": PooledProgress,
    "hansa.pooled-progress/3": PooledProgress,
    "hansa.assessed-progress/2": AssessedProgress,
}
"""Today's class for each former tag of a progress report."""
_FORMER_OUTLINES: Final = tuple(f"{tag} ".encode() for tag in (_SCORES_TAG, _BEGIN_TAG, _KEY_TAG, *_REPORTS))
"""How a journal's entry begins for a sent message that has another tag and size today."""
_PREDECESSORS: Final = {
    "SiteEvaluation": ("Scores", "PeerScores", "Measured", "Examined"),
    "TreeRules": ("Scores",),
    "ModelEvaluated": ("ModelScored", "OpenScores"),
}
"""By today's class, the names under which a finished run's traffic may count its messages."""


def find_counted_name(name: str, counted: Collection[str]) -> str:
    """Return the name under which a run's stored traffic, which has the names ``counted``, counts a class of messages."""
    return next((known for known in (name, *_PREDECESSORS.get(name, ())) if known in counted), name)


def upgrade_message(frame: Frame) -> Frame:
    """Return a stored message or state in today's form; the frame itself if it has that already.

    Raises:
        MessageError: the frame is invalid.
    """
    tag = tag_in(frame)
    if tag not in _CONVERSIONS:
        return frame

    try:
        message = _CONVERSIONS[tag](frame)
    except (msgspec.MsgspecError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise MalformedMessage(f"{tag}: invalid stored frame: {error}") from None
    return frame if message is None else encode(message)


def upgrade_snapshot(content: memoryview) -> memoryview:
    """Return a simulation's snapshot of 0.8.0 with today's messages, in its table and wherever it names their classes.

    Raises:
        MessageError: the snapshot is invalid.
    """
    from hansa.simulation.engine.checkpoint import LENGTH_PREFIX_BYTES, Snapshot

    header_end = LENGTH_PREFIX_BYTES + int.from_bytes(content[:LENGTH_PREFIX_BYTES], "little")
    stored = decode(content[LENGTH_PREFIX_BYTES:header_end], Snapshot)
    stored_frames = [content[start:end] for start, end in pairwise(accumulate(stored.sizes, initial=header_end))]

    frames = [upgrade_message(frame) for frame in stored_frames]

    snapshot = replace(
        stored,
        sizes=[len(frame) for frame in frames],
        standing=[_upgrade_program(program) for program in stored.standing],
        traffic=_merge_evaluations(stored.traffic),
    )
    if snapshot == stored and all(new is old for new, old in zip(frames, stored_frames, strict=True)):
        return content

    header = encode(snapshot)
    return memoryview(b"".join([len(header).to_bytes(LENGTH_PREFIX_BYTES, "little"), header, *frames]))


def _upgrade_program(program: Standing) -> Standing:
    """Return a running program that no longer waits for a former class, and without the sizes of those that it has sent."""
    from hansa.simulation.engine.journal import ANY_OUTLINE

    sent = [(to, ANY_OUTLINE if outline.startswith(_FORMER_OUTLINES) else outline) for to, outline in program.sent]
    return replace(program, sent=sent, waits=re.sub(r" or (Scores|PeerScores)\b", "", program.waits))


def _merge_evaluations(traffic: Mapping[str, tuple[int, int]]) -> dict[str, tuple[int, int]]:
    """Return the numbers of messages and bytes by today's classes."""
    merged: dict[str, tuple[int, int]] = {}
    for stored_name, (messages, nbytes) in traffic.items():
        name = "SiteEvaluation" if stored_name == "Scores" else stored_name
        earlier_messages, earlier_bytes = merged.get(name, (0, 0))
        merged[name] = (earlier_messages + messages, earlier_bytes + nbytes)
    return merged


def _convert_report(frame: Frame) -> Message:
    kind = _REPORTS[tag_in(frame)]

    # These tags also wrote empty codes and notes, which a report now leaves out.
    fields = {name: value for name, value in open_fields(frame).items() if value or name not in ("details", "notes")}
    return from_fields(fields, kind)


def _convert_regression_start(frame: Frame) -> Message:
    from hansa.vertical.linear.he_messages import Begin, CoordinatorKey

    return Begin() if tag_in(frame) == _BEGIN_TAG else CoordinatorKey(open_fields(frame)["numbers"])


def _convert_service_state(frame: Frame) -> Message:
    from hansa.vertical.inference.service_state import ServiceState

    no_ids = Tensor(np.zeros(0, np.uint8))
    return from_fields({**open_fields(frame), "aligned_ids": no_ids}, ServiceState)


def _convert_valuation_state(frame: Frame) -> Message:
    from hansa.incentives.retraining import ValuationState

    fields = open_fields(frame)
    fields.pop("evidence", None)
    return from_fields(fields, ValuationState)


def _convert_scores(frame: Frame) -> Message:
    from hansa.learners.evaluation.site_evaluation import SiteEvaluation

    return from_fields(open_fields(frame), SiteEvaluation)


def _convert_evaluate_task(frame: Frame) -> Message | None:
    from hansa.horizontal.engine.scoring import EvaluateTask

    task = decode(frame, EvaluateTask)
    if "@typed" not in task.shared:
        return None
    return replace(task, shared={name: tensor for name, tensor in task.shared.items() if name != "@typed"})


def _convert_inquiry(frame: Frame) -> Message:
    from hansa.analytics.rounds.messages import Inquiry

    fields = open_fields(frame)
    fields.pop("layout", None)
    return from_fields({**fields, "state": _without_release(fields["state"])}, Inquiry)


def _convert_compound_checkpoint(frame: Frame) -> Message:
    from hansa.analytics.scheduling.schedule import CompoundCheckpoint

    fields = open_fields(frame)
    checkpoint = from_fields({**fields, "run": _convert_part(fields["run"])}, CompoundCheckpoint)
    return replace(checkpoint, run=_convert_answers(checkpoint.run))


def _convert_answers(part: PartRun) -> PartRun:
    answer = None if part.answer is None else upgrade_answer(part.answer)
    return replace(part, answer=answer, parts=[_convert_answers(child) for child in part.parts])


def _convert_coordinator_state(frame: Frame) -> Message | None:
    from hansa.driver.messages import CoordinatorState

    state = decode(frame, CoordinatorState)
    answers = {name: upgrade_answer(answer) for name, answer in state.answers.items()}
    return replace(state, answers=answers) if answers else None


def _convert_part(part: _Fields) -> _Fields:
    converted = {name: value for name, value in part.items() if name not in ("peers_have_0_5", "peers_protocol")}
    converted["state"] = _without_release(part.get("state", {}))
    converted["parts"] = [_convert_part(child) for child in part.get("parts", [])]
    return converted


def _without_release(state: _Fields) -> _Fields:
    return {name: value for name, value in state.items() if name not in _PEERS_ENTRIES}


_CONVERSIONS: Final[Mapping[str, Callable[[Frame], Message | None]]] = {
    **dict.fromkeys(_REPORTS, _convert_report),
    _SCORES_TAG: _convert_scores,
    _BEGIN_TAG: _convert_regression_start,
    _KEY_TAG: _convert_regression_start,
    "hansa.evaluate-task/2": _convert_evaluate_task,
    "hansa.inquiry/1": _convert_inquiry,
    "hansa.compound-checkpoint/1": _convert_compound_checkpoint,
    "hansa.driver.coordinator-state/1": _convert_coordinator_state,
    "hansa.service-state/1": _convert_service_state,
    "hansa.truncated-valuation-state/1": _convert_valuation_state,
}
"""By tag, the function that returns today's message, or None if the frame needs no change."""
