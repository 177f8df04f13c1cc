"""The guest's reports of the boosting rounds."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET
from msgspec.structs import replace

from hansa.core.party import Party
from hansa.core.patterns.progress import add_notes, attach_assessments
from hansa.core.protocol import OBSERVER, Progress
from hansa.core.round_notes import RoundNote
from hansa.core.tensor import Array
from hansa.learners.boosting.losses import LOSSES
from hansa.learners.evaluation.metric_checks import note_withheld
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.assessment import assess_at_guest
from hansa.vertical.engine.metrics import check_guest_metrics, compute_metrics
from hansa.vertical.secureboost.model import GuestTrees


async def report_round(me: Party, part: GuestTrees, test: Aligned) -> None:
    """Report the test metrics of the round that has just ended."""
    predicted = LOSSES[part.loss].inverse_link(part.test_scores)
    await me.send(OBSERVER, _describe_round(me, part, test, predicted))


async def report_last_round(
    me: Party, part: GuestTrees, test: Aligned, best_round: int, label_epsilon: float | None
) -> None:
    """Report the last round. Its metrics are the run's result, so they describe the trees that early stopping keeps."""
    scores = part.test_scores
    assessed_round = part.rounds
    if part.best_test_scores is not UNSET:
        scores = part.best_test_scores.array
        assessed_round = best_round

    notes = []
    if assessed_round != part.rounds:
        text = f"the model and its metrics are those of round {best_round}, which the validation rows chose"
        notes.append(RoundNote("early stopping", text))

    predicted = LOSSES[part.loss].inverse_link(scores)
    assessments = [
        replace(assessment, round=assessed_round)
        for assessment in assess_at_guest(me, part.predicts, test.rows, test.y, predicted, label_epsilon)
    ]
    await me.send(OBSERVER, attach_assessments(_describe_round(me, part, test, predicted, notes), assessments))


def _describe_round(
    me: Party, part: GuestTrees, test: Aligned, predicted: Array, notes: Sequence[RoundNote] = ()
) -> Progress:
    metrics = compute_metrics(part.predicts, test.y, predicted, test.weights)
    progress = Progress(part.rounds, check_guest_metrics(me, metrics, test.rows, test.y))
    return note_withheld(add_notes(progress, notes))
