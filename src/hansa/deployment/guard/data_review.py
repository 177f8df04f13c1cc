"""The data review: a node loads the dataset of an offered run, and checks that the plan can use it.

The submitter chooses the plan, so whether these checks pass, and how long they take, would answer a question of the
submitter's choice about the rows. The review therefore sends nothing. It stores what it finds for the owner's screens, and
``offers.py`` acts on that only after the run is approved.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, final

from msgspec import UnsetType, to_builtins
from msgspec.structs import replace

from hansa.core.examples import require_independent_rows
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.audit_fields import describe_data_use, describe_sharing
from hansa.deployment.guard.data_floors import require_floors
from hansa.deployment.guard.ledger.query_history import QueryHistory
from hansa.deployment.guard.ledger.row_history import involves_model
from hansa.deployment.guard.offer_checks import find_data_owner, select_policy
from hansa.deployment.guard.policy import Policy, importable
from hansa.deployment.guard.policy.definition_checks import find_threshold, follows_plan_source, has_exact_model
from hansa.deployment.machine.data_guard import DataGuard, audit_change
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.machine.supervisor import Workers
from hansa.deployment.process.logs import Log
from hansa.deployment.store import NodeRunTable
from hansa.deployment.store.tables.node_runs import DataReview
from hansa.deployment.wire.data_shape import DataShape
from hansa.deployment.wire.definitions import Concern
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.plan_summary import Answered
from hansa.deployment.wire.row_sketches import EarlierQuery, SketchRequest
from hansa.deployment.wire.worker_messages import DataUse, Described, Measured
from hansa.deployment.worker.data import output_checks
from hansa.deployment.worker.data.binding import (
    COMPARISON,
    DECLARED_ONLY,
    ENCODING_ONLY,
    PARTY,
    PLAN,
    UNAPPROVED,
    make_signature_entries,
)
from hansa.errors import DataError, HansaError

_STATE_OUTDATED: Final = (
    "the data has changed, and the run's saved state is valid only for the earlier rows; restore them, or ask the"
    " submitter to submit the plan again"
)


@final
class DataReviewer:
    """Reviews the data of a node's offers.

    Args:
        settings: returns the node's current settings.
        workers: load the data.
        runs: stores the reviews.
        audit, log: receive the findings.
        home: the node's home, which holds the model signatures of earlier runs.
        data_guard: has the key of the data's version.
        query_history: has the sketches of earlier queries and models.
        name: the node's name.
    """

    def __init__(
        self,
        settings: Callable[[], NodeSettings],
        workers: Workers,
        runs: NodeRunTable,
        audit: AuditLog,
        log: Log,
        home: Path,
        data_guard: DataGuard,
        query_history: QueryHistory,
        name: str,
    ) -> None:
        self._name = name
        self._query_history = query_history
        self._data_guard = data_guard
        self._settings = settings
        self._workers = workers
        self._runs = runs
        self._audit = audit
        self._log = log
        self._home = home

    async def review(self, offer: Offer, *, is_approved: bool) -> bool:
        """Load the dataset of an examined offer, and store the review, the data's shape and what the run reads of it.

        The caller cancels this if the offer is withdrawn or its terms change, and then nothing is stored.

        Returns:
            Whether an approval that was given on the run's previous review covers this data too.
        """
        described = self._runs.described(offer.run)
        assert described is not None
        settings = self._settings()
        policy = select_policy(settings, offer, described)
        earlier = self._runs.review(offer.run)
        earlier_shape = self._runs.shape(offer.run)

        claims = described.statement.dp if described.statement else ()
        threshold = find_threshold(policy, described.summary, claims)
        has_model = has_exact_model(policy, described.summary, claims)
        needs_sketches = (bool(described.summary.queries) or has_model) and threshold > 1
        unsketched = self._query_history.list_unsketched(offer.data) if needs_sketches else {}
        earlier_queries = tuple(dict.fromkeys(map(_to_earlier_query, unsketched.values())))
        answered_version = self._query_history.rows.get_answered_version(offer)
        comparison = SketchRequest(threshold, earlier_queries, answered_version, has_model) if needs_sketches else None

        try:
            binding = self._build_binding(offer, described, settings, policy)
            measured = await self._measure(
                {**binding, COMPARISON: to_builtins(comparison), UNAPPROVED: not is_approved}, is_approved
            )
        except HansaError as error:
            self._record(offer, DataReview(problem=str(error)), shape=None)
            return self._is_covered(offer, earlier, has_same_shape=False)

        shape = measured.shape
        self._runs.keep_shape(offer.run, shape)
        self._runs.keep_described(
            offer.run, replace(described, data_use=self._add_model_columns(offer, described, measured.use))
        )

        # Nothing is awaited from here until the run is accepted, so no other run can pass it unseen.
        concerns: tuple[Concern, ...] = ()
        if measured.sketches:
            own, *of_earlier = measured.sketches
            if of_earlier:  # data without a table cannot supply them
                by_query = dict(zip(earlier_queries, of_earlier, strict=True))
                for run, queries in unsketched.items():
                    self._query_history.rows.add(run, offer.data, queries, by_query[_to_earlier_query(queries)])
            concerns = self._query_history.rows.compare(offer, policy, own)

        is_state_outdated = self._is_state_outdated(offer, described, measured)
        problem = _STATE_OUTDATED if is_state_outdated else _find_problem(policy, offer, described, measured)
        self._record(
            offer,
            DataReview(
                problem=problem,
                version=measured.version or None,
                may_change=settings.data[offer.data].on_change == "continue" or bool(described.summary.terms.period),
                shared=measured.shared or None,
                warnings=measured.warnings,
                people=measured.people,
                most_rows=measured.most_rows,
                definitions=measured.definitions or None,
                concerns=concerns,
                accepted=earlier.accepted if earlier else (),
                is_state_outdated=is_state_outdated,
            ),
            shape,
        )

        return self._is_covered(offer, earlier, has_same_shape=shape == earlier_shape)

    def _is_state_outdated(self, offer: Offer, described: Described, measured: Measured) -> bool:
        """Return whether the run's worker would refuse this data. The node then says so before the attempt starts."""
        if not measured.version:
            return False

        party = find_data_owner(offer, described, self._name)
        return self._data_guard.find_required(offer.run, offer.attempt, party) not in (
            None,
            measured.version.fingerprint,
        )

    def _is_covered(self, offer: Offer, earlier: DataReview | None, *, has_same_shape: bool) -> bool:
        """Return whether an approval of the ``earlier`` review covers the one that was just stored, and audit any change."""
        current = self._runs.review(offer.run)
        assert current is not None
        if earlier is None or str(earlier.version) == str(current.version):
            return True

        has_same_settings = earlier.version and current.version and earlier.version.settings == current.version.settings
        continues = bool(earlier.may_change and current.may_change and has_same_settings and has_same_shape)
        outcome = "continued" if continues else "examined-again"
        audit_change(self._audit, offer.run, earlier.version, current.version, outcome)
        return continues

    def _build_binding(
        self, offer: Offer, described: Described, settings: NodeSettings, policy: Policy
    ) -> Mapping[str, Any]:
        """Return the dataset's settings as plain data, with the entries that tell a worker how this run loads it."""
        binding = settings.data[offer.data].plain(described.codebook)
        if described.dp_unit:
            binding[DECLARED_ONLY] = settings.policy.limit_of(offer.data) is not None
        binding[ENCODING_ONLY] = not follows_plan_source(policy)
        binding |= make_signature_entries(self._home, offer.run, offer.inputs)
        binding |= output_checks.make_entries(policy.output_checker)

        # The columns keep the order of the first review.
        columns = described.data_use.columns if described.data_use else ()
        binding |= self._data_guard.make_entries(offer.run, offer.data, settings.data[offer.data], columns=columns)

        party = find_data_owner(offer, described, self._name)
        binding[PARTY] = [described.cast.get(party, ""), party]
        binding[PLAN] = [offer.plan, list(importable(policy))]
        return binding

    async def _measure(self, binding: Mapping[str, Any], is_approved: bool) -> Measured:
        """Load a dataset in a worker, for as long as ``[limits] data_load_timeout`` allows.

        Raises:
            HansaError: the data cannot be used, or loading timed out.
        """
        # A spare worker that is busy or was lost would delay the answer to the submitter's next offer.
        measure = self._workers.measure if is_approved else self._workers.measure_in_isolation

        limit = self._settings().limits.data_load_timeout
        try:
            async with asyncio.timeout(limit):
                return await measure(binding)
        except TimeoutError:
            raise DataError(f"loading timed out after {limit:g} s; raise [limits] data_load_timeout") from None

    def _add_model_columns(self, offer: Offer, described: Described, use: DataUse | UnsetType) -> DataUse | UnsetType:
        """Return what a run reads. A vertical prediction reads the columns of its model, and not those of the binding."""
        is_prediction = described.summary.terms.rows_a_day is not None
        training = self._runs.described(offer.inputs.get("model", "")) if is_prediction else None
        if not use or training is None or not training.data_use or not training.data_use.columns:
            return use
        return replace(use, columns=training.data_use.columns)

    def _record(self, offer: Offer, review: DataReview, shape: DataShape | None) -> None:
        """Store a review, and write it to the node's logs. The audit log has the shape, which an acceptance sends."""
        self._runs.keep_review(offer.run, review)
        if review.version is not None:
            self._runs.data_versions.bind(offer.run, offer.attempt, review.version)

        if review.problem:
            self._log.warning("data cannot be used", run=offer.run, data=offer.data, reason=review.problem)
        value_problems = review.definitions.problems if review.definitions else ()
        for warning in (*review.warnings, *value_problems):
            self._log.warning("warning about the data", run=offer.run, data=offer.data, reason=warning)

        # Under automatic approval without hold_retraining, no screen shows these.
        for concern in review.concerns:
            if involves_model(concern.key):
                reason = f"comparing the two results could reveal {concern.text}"
                self._log.warning("close to an earlier run", run=offer.run, data=offer.data, reason=reason)

        # The problem may quote a cell, and the audit log is meant to be handed to auditors.
        self._audit.append(
            "data-reviewed",
            run=offer.run,
            data=offer.data,
            usable=not review.problem,
            data_version=str(review.version or ""),
            shape=None if review.problem else str(shape),
            **describe_data_use(self._runs.described(offer.run), self._settings().data.get(offer.data)),
            **describe_sharing(None if review.problem else review.shared),
        )


def _to_earlier_query(queries: Sequence[Answered]) -> EarlierQuery:
    """Return what a worker needs to sketch the queries of one run, which share their definitions."""
    definitions = queries[0].definitions
    columns = sorted({column for query in queries for column in query.columns})
    return EarlierQuery(definitions.encoded if definitions else "", tuple(columns))


def _find_problem(policy: Policy, offer: Offer, described: Described, measured: Measured) -> str:
    """Return why the plan cannot use the data that was loaded; empty if it can."""
    try:
        _require_data_allowed(policy, offer, described, measured)
    except HansaError as error:
        return str(error)
    return ""


def _require_data_allowed(policy: Policy, offer: Offer, described: Described, measured: Measured) -> None:
    """Check the loaded data against the policy's floors, and against what the plan's DP guarantee assumes."""
    require_floors(policy, offer.data, described, measured)

    summary = described.summary
    if summary.hides_rows:
        unstable_split = measured.unstable_split if summary.learner else ""
        require_independent_rows(measured.mixed_by or unstable_split)
