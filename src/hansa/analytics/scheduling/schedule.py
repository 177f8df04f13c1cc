"""The server's record of a compound query: which parts have started, how far each is, and what the finished ones gave.

The record is a tree with a :class:`PartRun` for each part. It holds only data, so it is also the checkpoint from which a run
resumes. :class:`Schedule` advances it by one exchange at a time.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import final

import msgspec
import numpy as np
from msgspec import UNSET, UnsetType

from hansa.analytics.agreed_codes import CODING_FLAGS
from hansa.analytics.compound.query import CompoundQuery, Outcomes
from hansa.analytics.compound.selected import Selected
from hansa.analytics.disclosure.footprints import Footprint
from hansa.analytics.disclosure.near_sums import Outcome, add_to_path, mark_incomplete, merge_groups
from hansa.analytics.disclosure.output_checks import PublicState
from hansa.analytics.fit import NoEstimate
from hansa.analytics.query import Answer, Sums
from hansa.analytics.rounds import server
from hansa.analytics.rounds.party import REFUSALS_SUM
from hansa.analytics.rounds.setup import QuerySetup
from hansa.analytics.scheduling.batch import MAX_PARTS, Phase, Request
from hansa.analytics.scheduling.fitted_rows import add_implied_sums
from hansa.analytics.scheduling.parts import PartName, ResolvedPart, resolve_part
from hansa.analytics.studies.study import Study
from hansa.core.disclosure import REFUSALS, DisclosureError, has_limits
from hansa.core.message import Message
from hansa.core.tensor import Tensor
from hansa.errors import RunError
from hansa.presentation.accounting import Accounting
from hansa.presentation.incomplete_answers import summarize_gaps


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """The error with which a part has ended, in a form that a checkpoint can hold."""

    what: str
    remedy: str
    is_withheld: bool
    has_no_estimate: bool = False

    @staticmethod
    def of(error: RunError) -> Failure:
        """Record an error."""
        return Failure(
            error.what,
            error.remedy,
            is_withheld=isinstance(error, DisclosureError),
            has_no_estimate=isinstance(error, NoEstimate),
        )

    def to_error(self) -> RunError:
        """Return the error again."""
        if self.has_no_estimate:
            return NoEstimate(self.what, remedy=self.remedy)

        error_class = DisclosureError if self.is_withheld else RunError
        return error_class(self.what, remedy=self.remedy)


class PartRun(msgspec.Struct, omit_defaults=True):
    """The progress of one part, or of the whole query.

    Args:
        step: its name and inputs.
        parts: for a compound query, those that have started.
        phase, state, accounting: for a plain query, its next exchange, and what it carries from round to round. The state of
            the whole query has only its agreement on labelled columns.
        answer, failure: its outcome, once it has finished.
        footprints: those of the sums that its answer gives away.
    """

    step: PartName
    parts: list[PartRun] = []
    phase: Phase = "consent"
    state: dict[str, Tensor] = {}
    accounting: Accounting | UnsetType = UNSET
    answer: Answer | None = None
    failure: Failure | None = None
    footprints: list[Footprint] = []

    @property
    def is_finished(self) -> bool:
        """Whether it has an answer or has failed."""
        return self.answer is not None or self.failure is not None

    def copy(self) -> PartRun:
        """Return a copy of the tree, which can be advanced without changing a saved checkpoint."""
        return msgspec.structs.replace(self, parts=[part.copy() for part in self.parts])

    def finish(self, outcome: Answer | RunError) -> None:
        """Record the outcome, and drop what only served to reach it."""
        self.parts = []
        self.state = {}
        if isinstance(outcome, Answer):
            self.answer = outcome
        else:
            self.failure = Failure.of(outcome)


class CompoundCheckpoint(Message, frozen=True):
    """The server's checkpoint between two exchanges of a compound query.

    Args:
        round: the last completed exchange.
        run: the progress of the query.
        parties: the contributors to every sum so far.
        memory: the state of the aggregation stages.
        agreement: identifies the run and the attempt.
    """

    tag = "hansa.compound-checkpoint/2"
    discloses = "nothing: it stays with the server"

    round: int
    run: PartRun
    parties: list[str]
    memory: dict[str, Tensor]
    agreement: bytes


@final
@dataclass(frozen=True)
class Schedule:
    """Advances the record of a compound query in place.

    Args:
        root: the setup of the compound query.
        run: its record.
        sites: the parties that answer.
        quorum: the number of parties that must have withheld nothing from a part, if the server sees each one's sums.
    """

    root: QuerySetup
    run: PartRun
    sites: Sequence[str]
    quorum: int

    def list_requests(self) -> list[tuple[PartRun, Request]]:
        """Start and conclude whatever needs no exchange, and return the next exchange of each running plain query."""
        self._settle(self.run, self.root)
        running = list(self._find_running(self.run, self.root, (), ()))[:MAX_PARTS]

        # The agreement on labelled columns holds for all parts, and the first one's consent carries its sums.
        whole = PublicState.from_tensors(self.run.state)
        for index, (run, request) in enumerate(running):
            state = replace(request.state, as_codes=whole.as_codes, asks_for_coding=whole.asks_for_coding and not index)
            running[index] = (run, replace(request, state=state))
        return running

    def record(self, run: PartRun, request: Request, total: Sums) -> None:
        """Advance a plain query by the totals of its exchange."""
        setup = request.setup
        state = PublicState.from_tensors(run.state)
        if CODING_FLAGS in total:
            self.run.state = PublicState({}, as_codes=setup.codes.settle(total)).to_tensors()

        try:
            if request.phase == "consent":
                _require_consent(total, len(self.sites))
                _prepare_exchange(run, setup, state)
            elif request.phase == "tallies":
                _judge_tallies(run, setup, state, total)
            else:
                self._finish_round(run, setup, state, total)
        except RunError as error:
            run.finish(error)

    def _settle(self, run: PartRun, setup: QuerySetup) -> None:
        """Start the parts of a compound query that can run, and combine their answers once all have finished."""
        query = setup.query
        if run.is_finished or not isinstance(query, CompoundQuery):
            return

        try:
            while True:
                for part in run.parts:
                    if not part.is_finished:
                        self._settle(part, resolve_part(setup, part.step).setup)
                if not self._start_parts(run, setup, query):
                    break

            if all(part.is_finished for part in run.parts):
                answer = query.combine(self._list_outcomes(run))
                run.footprints = _collect_footprints(run, setup, query)
                if answer.kind == "groups" and any(part.failure and part.failure.is_withheld for part in run.parts):
                    run.footprints = mark_incomplete(run.footprints)
                run.finish(_note_missing_sites(answer, run, query))
        except RunError as error:
            run.finish(error)

    def _start_parts(self, run: PartRun, setup: QuerySetup, query: CompoundQuery) -> bool:
        """Add the parts that can run now, and return whether there were any."""
        started = {part.step.name for part in run.parts}
        ready = query.list_parts(self._list_outcomes(run))
        steps = [PartName.of(name, inputs) for name, inputs in ready.items() if name not in started]

        for step in steps:
            part = PartRun(step)
            part_setup = resolve_part(setup, step).setup
            if not isinstance(part_setup.query, CompoundQuery):
                first_state = part_setup.make_first_state()
                part.state = server.begin_round(part_setup, first_state, UNSET).to_tensors()
            run.parts.append(part)

        return bool(steps)

    def _list_outcomes(self, run: PartRun) -> Outcomes:
        answers = {part.step.name: part.answer for part in run.parts if part.answer is not None}
        failures = {part.step.name: part.failure.to_error() for part in run.parts if part.failure is not None}
        return Outcomes(self.sites, answers, failures, checks_outputs=self.root.checks_outputs)

    def _find_running(
        self, run: PartRun, setup: QuerySetup, path: Sequence[PartName], parts: Sequence[ResolvedPart]
    ) -> Iterator[tuple[PartRun, Request]]:
        if run.is_finished:
            return

        if not isinstance(setup.query, CompoundQuery):
            state = PublicState.from_tensors(run.state)
            if run.phase == "tallies":
                state = server.request_tallies(setup.narrow(state.left_out), state) or state
            yield run, Request(path, parts, run.phase, state)

        for part in run.parts:
            if not part.is_finished:
                resolved = resolve_part(setup, part.step)
                yield from self._find_running(part, resolved.setup, (*path, part.step), (*parts, resolved))

    def _finish_round(self, run: PartRun, setup: QuerySetup, state: PublicState, total: Sums) -> None:
        result = server.finish_round(setup, state, run.accounting, total, sites=self.sites, quorum=self.quorum)
        run.footprints = server.update_footprints(setup, state, total, result, run.footprints)
        if isinstance(result, Answer):
            run.finish(result)
            return

        run.accounting = result.accounting
        setup = setup.narrow(result.state.left_out)
        _prepare_exchange(run, setup, server.begin_round(setup, result.state, result.accounting))


def _note_missing_sites(answer: Answer, run: PartRun, query: CompoundQuery) -> Answer:
    """Return the answer of a compound query with its parts' remarks on the sites that they lack."""
    remarks_by_part = {part.step.name: part.answer.sentences for part in run.parts if part.answer is not None}
    gaps = summarize_gaps(remarks_by_part, names_parts=query.has_independent_parts)
    return answer.with_remarks(*(gap for gap in gaps if gap not in answer.sentences))


def _collect_footprints(run: PartRun, setup: QuerySetup, query: CompoundQuery) -> list[Footprint]:
    """Return the footprints of those parts of a compound query that have an answer."""
    footprints = []
    groups = {}
    for part in run.parts:
        if part.answer is None or not part.footprints:
            continue

        if query.has_independent_parts:
            footprints += add_to_path(part.step.name, part.footprints)
        elif isinstance(query, Selected) or resolve_part(setup, part.step).part.rows is None:
            footprints += part.footprints
        else:
            groups[part.step.name] = Outcome(part.answer, part.footprints)

    if isinstance(query, Study):
        return add_implied_sums(query, footprints, setup.min_rows)
    return footprints + merge_groups(groups)


def _require_consent(total: Sums, sites: int) -> None:
    """Raise ``DisclosureError`` if some party's policy does not allow a part."""
    for (setting, reason), count in zip(REFUSALS.items(), np.rint(total[REFUSALS_SUM]), strict=True):
        if count:
            raise DisclosureError(f"at {count:.0f} of {sites} sites, the policy's {setting} {reason}")


def _prepare_exchange(run: PartRun, setup: QuerySetup, state: PublicState) -> None:
    """Choose between tallies and sums for the next exchange of a round."""
    if server.request_tallies(setup, state) is None:
        run.phase = "sums"
        state = server.add_findings(setup, state, {})
    else:
        run.phase = "tallies"
    run.state = state.to_tensors()


def _judge_tallies(run: PartRun, setup: QuerySetup, state: PublicState, tallies: Sums) -> None:
    """Record the findings. The parties are asked for their consent again if they have limits for one of them."""
    judged = server.add_findings(setup, state, tallies)
    if judged.is_restarted:
        setup = setup.narrow(judged.left_out)
        _prepare_exchange(run, setup, server.begin_round(setup, judged, run.accounting))
        return

    run.state = judged.to_tensors()
    tallied = [support for support in setup.list_supports(state) if support.name in tallies]
    if any(map(has_limits, tallied)):
        run.phase = "consent"
    else:
        run.phase = "tallies" if judged.requested else "sums"
